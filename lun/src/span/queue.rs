//! The data queue of a volume over several LUNs.
//!
//! As with one LUN, the submitting threads also receive the replies of NBD servers (see [`DataQueue`]), here from all servers at once.
//!
//! Invariant: a completion can submit requests, and the thread that it runs in goes on to receive. If that thread does not receive from the
//! LUN of the new request, [`Luns::attend`](super::luns::Luns::attend) makes another one do it: it may run the completion of a SAN device, or have begun before the LUN was
//! opened.

use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use luna_format::map::Place;
use parking_lot::Mutex;

use super::luns::Receives;
use super::{Chunk, Era, Span, chunks};
use crate::join::Join;
use crate::nbd::receiver;
use crate::space::{given_back, is_recalled, recalled_as_whole, take_back};
use crate::{DataQueue, Durability, LunError, ReadDone, Result, WriteDone};

impl Era {
    /// `done` for a write to this address. What waited for space while the map changed goes where the newest map says.
    fn following(self: &Arc<Self>, offset: u64, durability: Durability, done: WriteDone) -> WriteDone {
        let era = Arc::clone(self);
        Box::new(move |result| {
            let _receives = Receives::at_least_other();
            let parts = match result.map_err(take_back) {
                Err(Ok(parts)) => parts,
                Err(Err(error)) => return done(Err(error)),
                Ok(()) => return done(Ok(())),
            };
            let span = era.span.upgrade();
            drop(era);
            let Some(span) = span else {
                return done(Err(LunError::io("write", offset, std::io::Error::from_raw_os_error(libc::ENOSPC))));
            };
            if let [(0, data)] = &parts[..] {
                // it can be called back many times, and `done` must not become longer each time
                return span.write(offset, data, durability, done);
            }
            let join = Join::new(parts.len(), done);
            for (start, data) in parts {
                span.write(offset + start as u64, &data, durability, join.part(start));
            }
        })
    }

    fn write(&self, place: Place, chunk: &Chunk, data: &[u8], durability: Durability, done: WriteDone) {
        match self.lun(usize::from(place.lun)) {
            Ok(lun) => {
                lun.queue.write(chunk.offset(place), data, durability, done);
                self.luns.attend(lun);
            }
            Err(error) => done(Err(error)),
        }
    }

    /// Writes to one place of a chunk that has two. A part could be in one of them alone, and then only the write itself makes them equal. So the
    /// owner does not get it back while it waits for space, and the span gets back the whole.
    fn write_whole(self: &Arc<Self>, place: Place, chunk: Chunk, data: Arc<Vec<u8>>, durability: Durability, done: WriteDone) {
        let era = Arc::clone(self);
        let copy = Arc::clone(&data);
        let end = move |result: Result<()>| match result.map_err(given_back) {
            Err(Ok(_)) => era.write_whole(place, chunk, copy, durability, done),
            Err(Err(error)) if is_recalled(&error) => done(Err(recalled_as_whole(&copy))),
            Err(Err(error)) => done(Err(error)),
            Ok(()) => done(Ok(())),
        };
        self.write(place, &chunk, &data, durability, Box::new(end));
    }
}

impl Span {
    /// `done`, which also keeps `era` alive and counts the request until it is complete.
    fn counted(&self, era: Option<Arc<Era>>, done: WriteDone) -> impl FnOnce(Result<()>) + Send + 'static {
        self.in_steps.fetch_add(1, Ordering::SeqCst);
        let count = Arc::clone(&self.in_steps);
        move |result| {
            let _receives = Receives::at_least_other();
            done(result);
            count.fetch_sub(1, Ordering::SeqCst);
            drop(era);
        }
    }

    fn write_in_steps(&self, era: &Arc<Era>, (offset, data): (u64, &[u8]), all: &[Chunk], durability: Durability, done: WriteDone) {
        if let [chunk] = all {
            // Each recall passes `done` to this function again. Wrapping it would make the chain of completions longer every time.
            let done = self.counted(None, era.following(offset, durability, done));
            return self.write_chunk(era, *chunk, (offset, data), durability, Box::new(done));
        }
        // each part keeps its own era, because it can go on by a newer map
        let join = Join::new(all.len(), self.counted(None, done));
        let mut start = 0;
        for chunk in all.iter().copied() {
            let at = offset + start as u64;
            let done = era.following(at, durability, join.part(start));
            self.write_chunk(era, chunk, (at, &data[start..start + chunk.len]), durability, done);
            start += chunk.len;
        }
    }

    /// Writes to each place of one chunk, one after the other.
    fn write_chunk(&self, era: &Arc<Era>, chunk: Chunk, (offset, bytes): (u64, &[u8]), durability: Durability, done: WriteDone) {
        let entry = chunk.part.entry;
        if entry.second.flags == 0 {
            return era.write(entry.first, &chunk, bytes, durability, done);
        }
        let data = Arc::new(bytes.to_vec());
        let era = Arc::clone(era);
        let run = move |turn| {
            let next = Arc::clone(&era);
            let copy = Arc::clone(&data);
            let second = move |result: Result<()>| {
                let _receives = Receives::at_least_other();
                let end = move |result| {
                    let _receives = Receives::at_least_other();
                    // the next write to these blocks begins here
                    drop(turn);
                    done(result);
                };
                match result {
                    Ok(()) => next.write_whole(entry.second, chunk, copy, durability, Box::new(end)),
                    Err(error) => end(Err(error)),
                }
            };
            era.write_whole(entry.first, chunk, data, durability, Box::new(second));
        };
        self.line.enter(offset..offset + bytes.len() as u64, Box::new(run));
    }

    fn read_in_parts(&self, era: &Arc<Era>, all: &[Chunk], len: usize, done: ReadDone) {
        let buffer = Arc::new(Mutex::new(vec![0; len]));
        let whole = Arc::clone(&buffer);
        let end = move |result: Result<()>| match result {
            Ok(()) => done(Ok(&whole.lock())),
            Err(error) => done(Err(error)),
        };
        let join = Join::new(all.len(), self.counted(Some(Arc::clone(era)), Box::new(end)));
        let mut start = 0;
        for chunk in all {
            let range = start..start + chunk.len;
            start += chunk.len;
            let place = chunk.part.entry.first;
            let part = join.part(range.start);
            let buffer = Arc::clone(&buffer);
            let copy = move |result: Result<&[u8]>| {
                part(result.map(|bytes| buffer.lock()[range].copy_from_slice(bytes)));
            };
            match era.lun(usize::from(place.lun)) {
                Ok(lun) => {
                    lun.queue.read(chunk.offset(place), chunk.len as u32, Box::new(copy));
                    era.luns.attend(lun);
                }
                Err(error) => copy(Err(error)),
            }
        }
    }
}

impl DataQueue for Span {
    fn read(&self, offset: u64, len: u32, done: ReadDone) {
        let era = self.era();
        let all = era.map.as_ref().map(|map| chunks(map, offset, u64::from(len))).transpose();
        let (number, at) = match all.as_ref().map(|all| all.as_deref()) {
            Ok(None) => (0, offset),
            Ok(Some([one])) => (usize::from(one.part.entry.first.lun), one.offset(one.part.entry.first)),
            Ok(Some(many)) => return self.read_in_parts(&era, many, len as usize, done),
            Err(error) => return done(Err(error.duplicate())),
        };
        let lun = match era.lun(number) {
            Ok(lun) => lun,
            Err(error) => return done(Err(error)),
        };
        let request = Arc::clone(&era);
        let end = move |result: Result<&[u8]>| {
            let _receives = Receives::at_least_other();
            done(result);
            drop(request);
        };
        lun.queue.read(at, len, Box::new(end));
        era.luns.attend(lun);
    }

    fn write(&self, offset: u64, data: &[u8], durability: Durability, done: WriteDone) {
        let era = self.era();
        if era.is_frozen {
            drop(era);
            return self.write_after_barrier(offset, data, durability, done);
        }
        let all = era.map.as_ref().map(|map| chunks(map, offset, data.len() as u64)).transpose();
        let (number, at) = match all.as_ref().map(|all| all.as_deref()) {
            Ok(None) => (0, offset),
            Ok(Some([one])) if one.part.entry.second.flags == 0 => {
                (usize::from(one.part.entry.first.lun), one.offset(one.part.entry.first))
            }
            Ok(Some(many)) => return self.write_in_steps(&era, (offset, data), many, durability, done),
            Err(error) => return done(Err(error.duplicate())),
        };
        let lun = match era.lun(number) {
            Ok(lun) => lun,
            Err(error) => return done(Err(error)),
        };
        lun.queue.write(at, data, durability, era.following(offset, durability, done));
        era.luns.attend(lun);
    }

    fn flush(&self, done: WriteDone) {
        let era = self.era();
        let luns = match era.used() {
            Ok(luns) => luns,
            Err(error) => return done(Err(error)),
        };
        let join = Join::new(luns.len(), self.counted(Some(Arc::clone(&era)), done));
        for lun in luns {
            lun.queue.flush(join.part(0));
            era.luns.attend(lun);
        }
    }

    /// Does not receive in this thread, which would have to go on for as long as other threads submit requests.
    fn poll_completions(&self, _more: &dyn Fn() -> bool) {
        let luns = Arc::clone(&self.era.read().luns);
        luns.all().for_each(|lun| lun.queue.send_buffered());
        luns.call_helper();
    }

    fn needs_receiver(&self) -> bool {
        self.era.read().luns.all().any(|lun| lun.queue.needs_receiver())
    }

    fn poll_completions_until(&self, wake: BorrowedFd<'_>) -> bool {
        // without the era: a thread can receive for long, and a new map waits for the end of the last one
        let luns = Arc::clone(&self.era.read().luns);
        let mut is_readable = false;
        for lun in luns.all().filter(|lun| lun.queue.nbd().is_none()) {
            is_readable |= lun.queue.poll_completions_until(wake);
        }
        let _receives = Receives::from(luns.id());
        receiver::poll_until(luns.servers(), wake) || is_readable
    }

    fn give_back(&self) {
        self.era().all().for_each(|lun| lun.queue.give_back());
    }

    fn send_buffered(&self) {
        self.era().all().for_each(|lun| lun.queue.send_buffered());
    }

    fn is_drained(&self) -> bool {
        self.in_steps.load(Ordering::SeqCst) == 0 && self.is_settled() && self.era().all().all(|lun| lun.queue.is_drained())
    }
}

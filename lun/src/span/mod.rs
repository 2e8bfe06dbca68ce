//! A volume over several LUNs as one disk.
//!
//! A [`Map`] says where each address lies. A chunk that moves has two places, and a write goes to both: first to the one that is read, and
//! when it is complete, to the other one. Because of this order, [`copy`] can fill the second place while hosts write, without any lock.
//!
//! The map can be exchanged at any time ([`Span::adopt`]). No request waits for that: requests that have begun go on by the old map, and
//! [`Span::is_settled`] says when they are over. Before the file system has a map, a span passes all requests to its only LUN.
//!
//! Invariants
//! * A write is complete when it is complete on all places of its map.
//! * Writes to the same blocks of a chunk with two places run one after the other. Otherwise the places could differ for ever.
//! * A flush covers all LUNs.

mod barrier;
mod blocked;
mod copy;
mod line;
mod luns;
mod queue;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use luna_format::map::{MAX_LUNS, Map, Part, Place};
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;

use crate::gate::InFlight;
use crate::space::{is_recalled, take_back};
use crate::{BLOCK_BYTES, Disk, Durability, FenceOutcome, Geometry, Lun, LunError, Result};
pub use barrier::WriteBarrier;
use blocked::BlockedWrites;
pub use copy::{Copied, copy, copy_with_space};
use line::Line;
pub use line::Wait;
use luns::Luns;

/// The map and the LUNs by which requests are sent. Each request keeps a reference until it is over.
struct Era {
    map: Option<Arc<Map>>,
    luns: Arc<Luns>,
    span: Weak<Span>,
    /// No write is sent in this era: see [`WriteBarrier`].
    is_frozen: bool,
}

impl Era {
    fn new(map: Option<Arc<Map>>, luns: Vec<Option<Lun>>, span: Weak<Span>, is_frozen: bool) -> Arc<Self> {
        Arc::new(Self { map, luns: Luns::new(luns), span, is_frozen })
    }

    fn lun(&self, number: usize) -> Result<&Lun> {
        let lun = self.luns.by_number.get(number).and_then(Option::as_ref);
        lun.ok_or_else(|| LunError::Gone(format!("LUN {number} of the volume is not open on this host")))
    }

    /// The LUNs that may have data of the volume.
    fn used(&self) -> Result<Vec<&Lun>> {
        match &self.map {
            Some(map) => map.used_luns().map(|n| self.lun(n)).collect(),
            None => Ok(self.luns.all().collect()),
        }
    }

    fn all(&self) -> impl Iterator<Item = &Lun> {
        self.luns.all()
    }
}

/// Keeps a map in use, like a request that stays in flight: [`Span::is_settled`] is false from the next change until this is dropped.
pub struct MapPin(Arc<Era>);

impl MapPin {
    /// The map. `None`: the volume has always been on one LUN.
    pub fn map(&self) -> Option<&Arc<Map>> {
        self.0.map.as_ref()
    }

    /// Whether the map, the set of open LUNs or the [`WriteBarrier`] has changed, so that the pin must be dropped.
    pub fn is_outdated(&self) -> bool {
        self.0.span.upgrade().is_none_or(|span| !Arc::ptr_eq(&span.era.read(), &self.0))
    }
}

impl std::fmt::Debug for MapPin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("MapPin").field(&self.0.map).finish()
    }
}

/// Where a part of a request lies, in bytes.
#[derive(Clone, Copy)]
struct Chunk {
    part: Part,
    /// Start inside the first block.
    within: u64,
    len: usize,
}

impl Chunk {
    fn offset(&self, place: Place) -> u64 {
        self.part.address(place) * BLOCK_BYTES + self.within
    }
}

/// Nearly all requests have one part.
fn chunks(map: &Map, offset: u64, len: u64) -> Result<SmallVec<Chunk, 1>> {
    let outside = || LunError::Usage(format!("{len} bytes at byte {offset} lie outside the volume"));
    let mut all = SmallVec::new();
    let mut at = offset;
    let mut left = len;
    while left > 0 {
        let within = at % BLOCK_BYTES;
        let part = map.part(at / BLOCK_BYTES, (within + left).div_ceil(BLOCK_BYTES)).ok_or_else(outside)?;
        let size = (part.blocks * BLOCK_BYTES - within).min(left);
        all.push(Chunk { part, within, len: size as usize });
        at += size;
        left -= size;
    }
    Ok(all)
}

/// A volume over one or several LUNs. See the module.
pub struct Span {
    era: RwLock<Arc<Era>>,
    /// Earlier eras whose requests may be in flight.
    earlier: Mutex<Vec<Weak<Era>>>,
    /// Requests that are sent in several steps.
    in_steps: Arc<AtomicU64>,
    line: Arc<Line>,
    blocked: BlockedWrites,
    /// How a call waits for another one, if it must not block its thread.
    wait: OnceLock<Wait>,
    /// Since when a synchronous write to each LUN is under way or has failed. 0: the last one was successful. Reads do not count: an array
    /// can go on to answer them when it takes no more data.
    silent_since: [AtomicU64; MAX_LUNS],
    /// The LUNs that have refused their last synchronous write, although they respond (bit = number).
    write_protected: AtomicU64,
}

impl Span {
    /// A volume without a map, on one LUN.
    pub fn of_one(lun: Lun) -> Arc<Self> {
        Self::with(None, vec![Some(lun)])
    }

    /// A volume with a map. `luns` are in the order of their numbers.
    pub fn new(map: Arc<Map>, luns: Vec<Option<Lun>>) -> Arc<Self> {
        Self::with(Some(map), luns)
    }

    fn with(map: Option<Arc<Map>>, luns: Vec<Option<Lun>>) -> Arc<Self> {
        Arc::new_cyclic(|me| Self {
            era: RwLock::new(Era::new(map, luns, Weak::clone(me), false)),
            earlier: Mutex::default(),
            in_steps: Arc::default(),
            line: Arc::default(),
            blocked: BlockedWrites::default(),
            wait: OnceLock::new(),
            write_protected: AtomicU64::new(0),
            silent_since: Default::default(),
        })
    }

    fn era(&self) -> Arc<Era> {
        Arc::clone(&self.era.read())
    }

    /// For simulations with one thread: calls wait in this way, and use no other threads.
    pub fn wait_by(&self, wait: Wait) {
        let _ = self.wait.set(wait);
    }

    /// The same volume as a [`Lun`].
    pub fn as_lun(self: &Arc<Self>) -> Lun {
        let reservation = self.era().all().next().and_then(|lun| lun.reservation.clone());
        Lun { disk: Arc::clone(self) as _, queue: Arc::clone(self) as _, reservation }
    }

    /// The map by which new requests are sent.
    pub fn map(&self) -> Option<Arc<Map>> {
        self.era.read().map.clone()
    }

    /// Pins the current map, for I/O that the kernel sends to the LUNs by itself.
    pub fn pin_map(&self) -> MapPin {
        MapPin(self.era())
    }

    /// The open LUN with this number.
    pub fn lun(&self, number: usize) -> Option<Lun> {
        self.era.read().lun(number).ok().cloned()
    }

    /// Opens or closes the LUN with this number for new requests.
    pub fn set_lun(&self, number: usize, lun: Option<Lun>) {
        let mut era = self.era.write();
        self.silent_since[number].store(0, Ordering::Relaxed);
        let mut luns = era.luns.by_number.clone();
        luns.resize(luns.len().max(number + 1), None);
        luns[number] = lun;
        self.change(&mut era, |old| Era::new(old.map.clone(), luns, Weak::clone(&old.span), old.is_frozen));
    }

    /// From now on, requests are sent by this map. The LUNs that it uses must be open.
    pub fn adopt(&self, map: Arc<Map>) {
        let mut era = self.era.write();
        self.change(&mut era, |old| {
            Arc::new(Era { map: Some(map), luns: Arc::clone(&old.luns), span: Weak::clone(&old.span), is_frozen: old.is_frozen })
        });
    }

    fn change(&self, era: &mut Arc<Era>, next: impl FnOnce(&Era) -> Arc<Era>) {
        let new = next(era);
        self.earlier.lock().push(Arc::downgrade(&std::mem::replace(era, new)));
    }

    /// Whether all requests are over that were sent by an earlier map. If not, those that wait for space are sent again by the newest one.
    pub fn is_settled(&self) -> bool {
        let earlier = self.unsettled();
        for lun in earlier.iter().flat_map(|era| era.all()) {
            lun.queue.recall();
            lun.disk.recall();
        }
        earlier.is_empty()
    }

    /// The earlier eras whose requests are not over.
    fn unsettled(&self) -> Vec<Arc<Era>> {
        let mut earlier = self.earlier.lock();
        earlier.retain(|era| era.strong_count() > 0);
        earlier.iter().filter_map(Weak::upgrade).collect()
    }

    /// Runs a synchronous request, and again by the newest map if it waited for space while the map changed.
    fn follow_map(&self, request: impl Fn() -> Result<()>) -> Result<()> {
        loop {
            match request().map_err(take_back) {
                Ok(()) => return Ok(()),
                Err(Ok(_)) => {}
                Err(Err(error)) => return Err(error),
            }
        }
    }

    /// For how long this LUN has completed no synchronous write, although there was one.
    pub fn silent_for(&self, number: usize) -> Duration {
        let since = self.silent_since.get(number).map_or(0, |since| since.load(Ordering::Relaxed));
        Duration::from_millis(if since == 0 { 0 } else { crate::boottime_ms().saturating_sub(since) })
    }

    /// Whether this LUN has refused its last synchronous write, although it responds.
    pub fn is_write_protected(&self, number: usize) -> bool {
        self.write_protected.load(Ordering::Relaxed) >> number & 1 == 1
    }

    /// Sends a synchronous write to a LUN, and notes whether the LUN completes it.
    fn ask(&self, era: &Era, number: usize, request: impl FnOnce(&Lun) -> Result<()>) -> Result<()> {
        let lun = era.lun(number)?;
        let since = &self.silent_since[number];
        if since.load(Ordering::Relaxed) == 0 {
            since.store(crate::boottime_ms(), Ordering::Relaxed);
        }
        let result = request(lun);
        if result.is_ok() {
            since.store(0, Ordering::Relaxed);
        }
        if result.as_ref().is_err_and(|error| shows_write_protection(error, &*lun.disk)) {
            self.write_protected.fetch_or(1 << number, Ordering::Relaxed);
        } else if self.is_write_protected(number) {
            self.write_protected.fetch_and(!(1 << number), Ordering::Relaxed);
        }
        result
    }

    /// Writes a block of the front to all LUNs of the volume at the same address, and to the front itself last. A host that does not reach
    /// one of them leaves the front unchanged.
    pub fn write_everywhere(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        let era = self.era();
        if let Some(map) = &era.map {
            let is_front = |n: usize| map.front.places().any(|p| usize::from(p.lun) == n);
            let mut others = map.used_luns().filter(|n| !is_front(*n));
            others.try_for_each(|n| self.ask(&era, n, |lun| lun.disk.write_at(buf, offset, durability)))?;
        }
        drop(era);
        self.write_at(buf, offset, durability)
    }

    /// Reads from the front, if all LUNs of the volume answer. Otherwise a host that still reads the heartbeats would take the silence of the
    /// others for their failure, although a LUN is away for all.
    pub fn read_everywhere(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        let era = self.era();
        if let Some(map) = &era.map {
            let front = usize::from(map.front.first.lun);
            let mut block = [0; BLOCK_BYTES as usize];
            let mut others = map.used_luns().filter(|n| *n != front);
            others.try_for_each(|n| era.lun(n)?.disk.read_at(&mut block, offset))?;
        }
        drop(era);
        self.read_at(buf, offset)
    }

    /// Runs `work` for each place of each part of the range, in the order in which they must be written.
    fn at_places(&self, offset: u64, len: u64, work: &mut dyn FnMut(&Lun, u64, usize, usize) -> Result<()>) -> Result<()> {
        let era = self.era_for_write();
        let Some(map) = &era.map else { return self.ask(&era, 0, |lun| work(lun, offset, 0, len as usize)) };
        let _counted = InFlight::with(&self.in_steps);
        let mut done = 0;
        for chunk in chunks(map, offset, len)? {
            // a heartbeat must not wait for the last one, which may be stuck on a failed path; each block of the front has one writer
            let two = chunk.part.entry.second.flags != 0 && offset >= map.start * BLOCK_BYTES;
            let start = offset + done as u64;
            let _turn = two.then(|| self.line.wait(start..start + chunk.len as u64, self.wait.get()));
            for place in chunk.part.entry.places() {
                self.ask(&era, usize::from(place.lun), |lun| work(lun, chunk.offset(place), done, chunk.len))?;
            }
            done += chunk.len;
        }
        Ok(())
    }

    /// The only place of a range, as a LUN and an offset, if it has one.
    fn one_place(era: &Era, offset: u64, bufs: &[&[u8]]) -> Result<Option<(usize, u64)>> {
        let Some(map) = &era.map else { return Ok(Some((0, offset))) };
        Ok(match chunks(map, offset, bufs.iter().map(|b| b.len() as u64).sum())?.as_slice() {
            [one] if one.part.entry.second.flags == 0 => Some((usize::from(one.part.entry.first.lun), one.offset(one.part.entry.first))),
            _ => None,
        })
    }

    fn write_parts(&self, bufs: &[&[u8]], offset: u64, durability: Durability) -> Result<()> {
        let era = self.era_for_write();
        if let Some((lun, at)) = Self::one_place(&era, offset, bufs)? {
            return era.lun(lun)?.disk.write_vectored_at(bufs, at, durability);
        }
        // the next call may wait for another map, and that one for the end of this era
        drop(era);
        self.write_at(&bufs.concat(), offset, durability)
    }

    fn write_parts_and_flush(&self, bufs: &[&[u8]], offset: u64) -> Result<()> {
        let era = self.era_for_write();
        let Some(map) = &era.map else { return era.lun(0)?.disk.write_and_flush(bufs, offset) };
        // the disk can repeat both parts if its target has lost its cache between them
        if let Some((number, at)) = Self::one_place(&era, offset, bufs)? {
            let all = map.used_luns().map(|n| Ok((n, era.lun(n)?)));
            let at_once = |(n, lun): (usize, &Lun)| if n == number { lun.disk.write_and_flush(bufs, at) } else { lun.disk.flush() };
            return self.at_all(&all.collect::<Result<Vec<_>>>()?, &at_once);
        }
        drop(era);
        // a disk repeats only one request at a time: it must not confirm a flush after its target has lost the write
        self.write_vectored_at(bufs, offset, Durability::Fua)?;
        self.flush()
    }

    /// Runs `work` for all at the same time, the first one in this thread. Returns the first error.
    fn at_all<T: Copy + Send + Sync>(&self, all: &[T], work: &(dyn Fn(T) -> Result<()> + Sync)) -> Result<()> {
        let Some((first, rest)) = all.split_first() else { return Ok(()) };
        if rest.is_empty() || self.wait.get().is_some() {
            return all.iter().try_for_each(|one| work(*one));
        }
        std::thread::scope(|scope| {
            let others: Vec<_> = rest.iter().map(|one| scope.spawn(|| work(*one))).collect();
            let own = work(*first);
            let joined = others.into_iter().map(|t| t.join().unwrap_or_else(|e| std::panic::resume_unwind(e)));
            joined.fold(own, |all, one| match (all, one) {
                // the caller repeats a recalled write, and must not miss that a flush has failed
                (Err(first), Err(other)) if is_recalled(&first) => Err(other),
                (all, one) => all.and(one),
            })
        })
    }
}

impl std::fmt::Debug for Span {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Span")
            .field("map", &self.map())
            .field("unsettled", &self.unsettled().len())
            .field("in_steps", &self.in_steps)
            .field("line", &self.line)
            .finish_non_exhaustive()
    }
}

/// A device without paths fails a write with the same error as some write-protected ones, but it fails reads too.
fn shows_write_protection(error: &LunError, disk: &dyn Disk) -> bool {
    let is_refusal = || error.may_be_write_protected(disk) && disk.read_at(&mut [0; BLOCK_BYTES as usize], 0).is_ok();
    error.is_write_protected() || is_refusal()
}

impl Disk for Span {
    fn geometry(&self) -> Geometry {
        let era = self.era();
        let mut all = era.all().map(|lun| lun.disk.geometry());
        let Some(first) = all.next() else { return Geometry { read_only: true, ..Geometry::able(0) } };
        let both = |a: Geometry, b: Geometry| Geometry {
            size_bytes: a.size_bytes,
            block_bytes: a.block_bytes.max(b.block_bytes),
            max_io_bytes: a.max_io_bytes.min(b.max_io_bytes),
            can_fua: a.can_fua && b.can_fua,
            can_flush: a.can_flush || b.can_flush,
            can_trim: a.can_trim || b.can_trim,
            can_write_zeroes: a.can_write_zeroes || b.can_write_zeroes,
            multi_conn: a.multi_conn && b.multi_conn,
            read_only: a.read_only || b.read_only,
        };
        let joined = all.fold(first, both);
        Geometry { size_bytes: era.map.as_ref().map_or(joined.size_bytes, |map| map.blocks * BLOCK_BYTES), ..joined }
    }

    fn describe(&self) -> String {
        let names: Vec<String> = self.era().all().map(|lun| lun.disk.describe()).collect();
        names.join(" + ")
    }

    fn refresh_size(&self, rescan: bool, needed: u64) -> Result<u64> {
        let era = self.era();
        let Some(map) = &era.map else { return era.lun(0)?.disk.refresh_size(rescan, needed) };
        for (lun, entry) in era.luns.by_number.iter().zip(&map.luns).filter_map(|(lun, entry)| Some((lun.as_ref()?, entry))) {
            lun.disk.refresh_size(rescan, entry.blocks * BLOCK_BYTES)?;
        }
        Ok(map.blocks * BLOCK_BYTES)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        let era = self.era();
        let Some(map) = &era.map else { return era.lun(0)?.disk.read_at(buf, offset) };
        let mut done = 0;
        for chunk in chunks(map, offset, buf.len() as u64)? {
            let place = chunk.part.entry.first;
            era.lun(usize::from(place.lun))?.disk.read_at(&mut buf[done..done + chunk.len], chunk.offset(place))?;
            done += chunk.len;
        }
        Ok(())
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        self.follow_map(|| {
            self.at_places(offset, buf.len() as u64, &mut |lun, at, start, len| lun.disk.write_at(&buf[start..start + len], at, durability))
        })
    }

    fn write_at_once(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        self.at_places(offset, buf.len() as u64, &mut |lun, at, start, len| {
            lun.disk.write_at_once(&buf[start..start + len], at, durability)
        })
    }

    fn write_vectored_at(&self, bufs: &[&[u8]], offset: u64, durability: Durability) -> Result<()> {
        self.follow_map(|| self.write_parts(bufs, offset, durability))
    }

    fn write_and_flush(&self, bufs: &[&[u8]], offset: u64) -> Result<()> {
        self.follow_map(|| self.write_parts_and_flush(bufs, offset))
    }

    fn permanent_error(&self) -> Option<LunError> {
        // a LUN that the volume has left may be gone
        let era = self.era();
        match &era.map {
            Some(map) => map.used_luns().filter_map(|n| era.lun(n).ok()).find_map(|lun| lun.disk.permanent_error()),
            None => era.all().find_map(|lun| lun.disk.permanent_error()),
        }
    }

    fn is_drained(&self) -> bool {
        self.in_steps.load(Ordering::SeqCst) == 0 && self.is_settled() && self.era().all().all(|lun| lun.disk.is_drained())
    }

    fn max_outage(&self) -> Option<std::time::Duration> {
        self.era().all().filter_map(|lun| lun.disk.max_outage()).min()
    }

    fn cache_losses(&self) -> u64 {
        self.era().all().map(|lun| lun.disk.cache_losses()).sum()
    }

    fn ends_failed_requests(&self) -> bool {
        self.era().all().all(|lun| lun.disk.ends_failed_requests())
    }

    fn fence_others(&self) -> FenceOutcome {
        all_fenced(self.era().all().map(|lun| lun.disk.fence_others()))
    }

    fn is_quick(&self, durability: Durability) -> bool {
        let era = self.era();
        // A thread that must not wait for long would otherwise send a synchronous write into a barrier.
        !era.is_frozen && era.all().all(|lun| lun.disk.is_quick(durability))
    }

    fn is_full(&self) -> bool {
        self.era().all().any(|lun| lun.disk.is_full())
    }

    fn flush(&self) -> Result<()> {
        self.at_all(&self.era().used()?, &|lun| lun.disk.flush())
    }

    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        self.at_places(offset, len, &mut |lun, at, _, len| lun.disk.discard(at, len as u64))
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        self.follow_map(|| self.at_places(offset, len, &mut |lun, at, _, len| lun.disk.write_zeroes(at, len as u64)))
    }

    fn allocate(&self, offset: u64, len: u64) -> Result<()> {
        self.at_places(offset, len, &mut |lun, at, _, len| lun.disk.allocate(at, len as u64))
    }
}

/// The result of fencing a client at several LUNs: the weakest one.
///
/// Stops at the first [`FenceOutcome::MayStillRun`]. A process that has lost one LUN to a rival would otherwise fence that rival at the
/// next LUN, and neither could continue.
pub fn all_fenced(all: impl Iterator<Item = FenceOutcome>) -> FenceOutcome {
    let mut worst = FenceOutcome::Fenced;
    for one in all {
        match one {
            FenceOutcome::Fenced => {}
            FenceOutcome::CannotFence(_) => worst = one,
            FenceOutcome::MayStillRun(_) => return one,
        }
    }
    worst
}

#[cfg(test)]
mod tests;

//! Overwrites: data for blocks that were written before. No message, no journal record.

use super::pending::{LockedWrite, WriteReply};
use super::request::WriteRequest;
use crate::error::FsError;
use crate::file::extent_cache::Coverage;
use crate::file::io::FileIo;
use crate::file::mapping::FileMapping;
use crate::file::open_inode::OpenInode;
use crate::file::payload::WriteData;
use crate::metadata::extent::{Run, RunKind};
use crate::metadata::lock_names;
use luna_format::{BLOCK_U64, Ino};
use luna_journal::Sequence;
use luna_lun::{Durability, Join, Parts, given_back};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The byte of the LUN at which a write begins that lies in one run.
fn place(request: &WriteRequest, mapping: &FileMapping) -> Option<u64> {
    let Coverage::One(Run { kind: RunKind::Written(at), .. }) = mapping.coverage else { return None };
    Some(at * BLOCK_U64 + request.offset % BLOCK_U64)
}

impl FileIo {
    /// Gives the data to the LUN's queue. The completion sends the reply.
    pub(super) fn submit_overwrite(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        (write, data): (LockedWrite<impl WriteReply>, WriteData<'_>),
        mapping: &FileMapping,
    ) {
        let (io, ino, durability) = (Arc::clone(self), inode.ino, write.request.durability());
        inode.note_write(self.volume.now_ns());
        if let Some(at) = place(&write.request, mapping) {
            self.counters.fast.fetch_add(1, Ordering::Relaxed);
            self.in_flight.fetch_add(1, Ordering::AcqRel);
            return self.queue.write(
                ino,
                at,
                data.bytes(),
                durability,
                Box::new(move |got| io.end_overwrite(ino, write, (at, Vec::new()), got)),
            );
        }
        let inode = Arc::clone(inode);
        self.submit_runs(ino, (&mapping.runs(), data.bytes()), durability, move |got| match got {
            Ok(rest) if !rest.is_empty() => io.write_rest(&inode, write.access().for_wait(), (write.request, rest), Box::new(write.reply)),
            got => write.finish(got.map(drop)),
        });
    }

    /// The LUN has answered a request of an overwrite, which was sent to byte `at`. `rest` must still be written.
    fn end_overwrite(
        self: Arc<Self>,
        ino: Ino,
        write: LockedWrite<impl WriteReply>,
        (at, mut rest): (u64, Vec<(u64, Vec<u8>)>),
        got: luna_lun::Result<()>,
    ) {
        let durability = write.request.durability();
        let got = match got.map_err(given_back) {
            Err(Ok(_)) if self.has_ended() => Err(FsError::ended()),
            Err(Ok(parts)) => {
                rest.extend(parts.into_iter().map(|(start, data)| (at + start as u64, data)));
                Ok(())
            }
            Err(Err(e)) => Err(e.into()),
            Ok(()) => Ok(()),
        };
        // Only storage that writes each change to a new place has no space for an overwrite. It waits again, with its locks.
        if got.is_ok()
            && let Some((at, data)) = rest.pop()
        {
            let io = Arc::clone(&self);
            return self.queue.write(ino, at, &data, durability, Box::new(move |got| io.end_overwrite(ino, write, (at, rest), got)));
        }
        self.in_flight.fetch_sub(1, Ordering::AcqRel);
        if durability == Durability::Plain || got.is_err() {
            self.volume.note_data_write_of(ino);
        }
        write.finish(got);
    }

    /// Sends the data of several allocated runs of file `ino`. Calls `done` after the last completion, with the parts that had to give up their wait
    /// for space.
    pub(super) fn submit_runs(
        self: &Arc<Self>,
        ino: Ino,
        (runs, data): (&[Run], &[u8]),
        durability: Durability,
        done: impl FnOnce(Result<Parts, FsError>) + Send + 'static,
    ) {
        let (io, mut start) = (Arc::clone(self), 0);
        self.in_flight.fetch_add(1, Ordering::AcqRel);
        let join = Join::new(runs.len(), move |got| {
            io.volume.note_data_write_of(ino);
            done(got.map_or_else(given_back, |()| Ok(Parts::new())).map_err(FsError::from));
            // An unmount waits for this, and then for the job that `done` may have started.
            io.in_flight.fetch_sub(1, Ordering::AcqRel);
        });
        for (at, len) in runs.iter().filter_map(|r| Some((r.kind.place()?, (r.len * BLOCK_U64) as usize))) {
            self.queue.write(ino, at * BLOCK_U64, &data[start..start + len], durability, join.part(start));
            start += len;
        }
    }

    /// Overwrites the data and waits for the LUN, but not for space on it.
    pub(super) fn overwrite(&self, inode: &OpenInode, request: &WriteRequest, mapping: &FileMapping, data: &[u8]) -> Result<u32, FsError> {
        inode.note_write(self.volume.now_ns());
        match place(request, mapping) {
            Some(at) => self.write_at(inode.ino, at, data, request.durability())?,
            None => self.write_runs(inode.ino, &mapping.runs(), data, request.durability())?,
        }
        if let Some(seq) = request.sync.then(|| self.last_change_to_sync(inode)).flatten() {
            self.volume.sync_to(seq)?;
        }
        Ok(request.len)
    }

    /// The last change of the metadata that leads to the file's blocks, if it is not durable.
    pub(super) fn last_change_to_sync(&self, inode: &OpenInode) -> Option<Sequence> {
        self.volume.last_change(&lock_names::inode(inode.ino)).filter(|seq| *seq > self.volume.journal.durable())
    }
}

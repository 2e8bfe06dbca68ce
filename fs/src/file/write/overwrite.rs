//! Overwrites of blocks that are already written. They need no message to another host and no journal record.

use super::pending::{LockedWrite, WriteReply};
use super::request::WriteRequest;
use crate::error::{Fetch, FsError};
use crate::file::extent_cache::Coverage;
use crate::file::io::FileIo;
use crate::file::open::mapping::FileMapping;
use crate::file::open::open_inode::OpenInode;
use crate::file::write::payload::WriteData;
use crate::metadata::extent::{Run, RunKind};
use crate::metadata::lock_names;
use luna_dlm::Mode;
use luna_format::{BLOCK_U64, Ino};
use luna_journal::Sequence;
use luna_lun::{Durability, Join, Parts, given_back};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The byte offset of a write on the LUN, if the write lies within a single written run.
fn lun_offset(request: &WriteRequest, mapping: &FileMapping) -> Option<u64> {
    let Coverage::One(Run { kind: RunKind::Written(at), .. }) = mapping.coverage else { return None };
    Some(at * BLOCK_U64 + request.offset % BLOCK_U64)
}

/// Divides the bytes from `offset` of a file on among their allocated `runs`. Yields the byte offset of each part on the LUN, and its range in
/// the data.
fn divide(runs: &[Run], offset: u64, len: usize) -> impl Iterator<Item = (u64, Range<usize>)> {
    runs.iter().filter_map(move |run| {
        let run_start = run.logical * BLOCK_U64;
        let start = run_start.max(offset);
        let end = (run_start + run.len * BLOCK_U64).min(offset + len as u64);
        debug_assert!(matches!(run.kind, RunKind::Written(_)) || end - start == run.len * BLOCK_U64, "a new block must be filled: {run:?}");
        Some((run.kind.write_target()? * BLOCK_U64 + (start - run_start), (start - offset) as usize..(end - offset) as usize))
    })
}

impl FileIo {
    /// Submits the data to the LUN's queue. The completion sends the reply.
    pub(super) fn submit_overwrite(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        (write, data): (LockedWrite<impl WriteReply>, WriteData<'_>),
        mapping: &FileMapping,
    ) {
        let io = Arc::clone(self);
        let ino = inode.ino;
        let durability = write.request.durability();
        debug_assert!(write.access().mode().covers(Mode::Cw), "an overwrite needs CW");
        inode.note_write(self.volume.now_ns());
        if let Some(at) = lun_offset(&write.request, mapping) {
            self.counters.fast.fetch_add(1, Ordering::Relaxed);
            self.in_flight.fetch_add(1, Ordering::AcqRel);
            return self.queue.write(
                ino,
                at,
                data.bytes(),
                durability,
                Box::new(move |result| io.complete_overwrite(ino, write, at, Vec::new(), result)),
            );
        }
        let inode = Arc::clone(inode);
        self.submit_runs(ino, (&mapping.runs(), None), (write.request.offset, data.bytes()), durability, move |result| match result {
            Ok(rest) if !rest.is_empty() => io.write_rest(&inode, write.access().for_wait(), write.request, rest, Box::new(write.reply)),
            result => write.finish(result.map(drop)),
        });
    }

    /// Handles the completion of an overwrite I/O at byte offset `at`. `rest` holds the parts that must still be written.
    fn complete_overwrite(
        self: Arc<Self>,
        ino: Ino,
        write: LockedWrite<impl WriteReply>,
        at: u64,
        mut rest: Vec<(u64, Vec<u8>)>,
        result: luna_lun::Result<()>,
    ) {
        let durability = write.request.durability();
        let result = match result.map_err(given_back) {
            Err(Ok(_)) if self.has_ended() => Err(FsError::ended()),
            Err(Ok(parts)) => {
                rest.extend(parts.into_iter().map(|(start, data)| (at + start as u64, data)));
                Ok(())
            }
            Err(Err(e)) => Err(e.into()),
            Ok(()) => Ok(()),
        };
        // Only copy-on-write storage can run out of space on an overwrite. The write is resubmitted, and keeps its locks while it waits.
        if result.is_ok()
            && let Some((at, data)) = rest.pop()
        {
            let io = Arc::clone(&self);
            return self.queue.write(
                ino,
                at,
                &data,
                durability,
                Box::new(move |result| io.complete_overwrite(ino, write, at, rest, result)),
            );
        }
        self.in_flight.fetch_sub(1, Ordering::AcqRel);
        self.note_write_of(ino, durability, result.is_ok());
        write.finish(result);
    }

    /// Submits `data`, which belongs at `offset` of file `ino`, to its allocated runs. Calls `done` after the last completion, with the parts
    /// whose wait for space was canceled. `leaf` is read into the cache in the same round trip.
    pub(super) fn submit_runs(
        self: &Arc<Self>,
        ino: Ino,
        (runs, leaf): (&[Run], Option<Fetch>),
        (offset, data): (u64, &[u8]),
        durability: Durability,
        done: impl FnOnce(Result<Parts, FsError>) + Send + 'static,
    ) {
        debug_assert!(runs.iter().all(|run| run.kind.write_target().is_some()), "a write to a hole or to shared blocks: {runs:?}");
        debug_assert_eq!(
            divide(runs, offset, data.len()).map(|(_, part)| part.len()).sum::<usize>(),
            data.len(),
            "the runs must cover the data"
        );
        let io = Arc::clone(self);
        self.in_flight.fetch_add(1, Ordering::AcqRel);
        let join = Join::new(runs.len() + usize::from(leaf.is_some()), move |result| {
            io.note_write_of(ino, durability, result.is_ok());
            done(result.map_or_else(given_back, |()| Ok(Parts::new())).map_err(FsError::from));
            // An unmount waits for this counter, and then for the job that `done` may have started.
            io.in_flight.fetch_sub(1, Ordering::AcqRel);
        });
        if let Some(leaf) = leaf {
            self.submit_leaf_read(ino, leaf, join.part(0));
        }
        for (at, part) in divide(runs, offset, data.len()) {
            self.queue.write(ino, at, &data[part.clone()], durability, join.part(part.start));
        }
    }

    /// Overwrites the data and waits for the LUN, but not for space on it.
    pub(super) fn overwrite(&self, inode: &OpenInode, request: &WriteRequest, mapping: &FileMapping, data: &[u8]) -> Result<u32, FsError> {
        inode.note_write(self.volume.now_ns());
        for (at, part) in divide(&mapping.runs(), request.offset, data.len()) {
            self.write_at(inode.ino, at, &data[part], request.durability())?;
        }
        if let Some(seq) = request.is_sync().then(|| self.last_change_to_sync(inode)).flatten() {
            self.volume.sync_to(seq)?;
        }
        Ok(request.len)
    }

    /// The last change of the metadata that leads to the file's blocks, if it is not durable.
    pub(super) fn last_change_to_sync(&self, inode: &OpenInode) -> Option<Sequence> {
        self.volume.last_change(&lock_names::inode(inode.ino)).filter(|seq| *seq > self.volume.journal.durable())
    }
}

//! Writes to an attached image that consist only of zeroes. Its device does not offer write-zeroes, so the kernel sends pages of zeroes
//! instead, and these must not fill a thin-provisioned image.
//!
//! | the zeroes meet | what happens |
//! |---|---|
//! | holes and unwritten blocks | nothing: no exclusive lock, no transaction, no free space and no new modification time |
//! | written blocks of the file itself | an ordinary overwrite |
//! | whole inherited blocks | they become holes |
//! | other inherited blocks | an ordinary copy-on-write |
//!
//! Invariants:
//! - Zeroes over a hole take effect when the mapping is read, under the inode lock. An allocating write to the same blocks has not been
//!   acknowledged at that moment, because it would be in the mapping. So it may take effect afterwards. Another host can fill a hole only
//!   under EX, which this lock excludes.
//! - The hole is durable before the reply if the write is synchronous, or if flushes bypass the file (`guest.rs`).
//! - Inherited blocks are unmapped under the shared I/O lock, like those that a copy-on-write replaces: a direct mapping is notified first,
//!   and the old blocks keep their data for the reads in flight.
//! - A copy-on-write that is in flight to such a block finds it no longer inherited, and counts as the earlier write (`extent::Adoption`).

use super::pending::{BoxedReply, Guards, LockedWrite, PendingWrite, WriteReply};
use super::plan::inherited_whole_blocks;
use super::request::{Origin, WriteRequest};
use crate::error::{FsError, Step};
use crate::file::allocation::ahead::PUNCH_STEP;
use crate::file::allocation::allocate::update_inode_after_write;
use crate::file::extent_cache::Coverage;
use crate::file::io::FileIo;
use crate::file::open::mapping::FileMapping;
use crate::file::open::open_inode::OpenInode;
use crate::file::open::privileges::Privileges;
use crate::file::pages::InodeAccess;
use crate::file::write::payload::WriteData;
use crate::metadata::extent::{self, Run, RunKind};
use crate::metadata::transaction::Tx;
use crate::volume::{Ticket, Wait};
use luna_format::{BLOCK_U64, Ino};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A write that was divided into parts. The last part to end sends the reply.
struct DividedWrite {
    parts_left: usize,
    /// The length of the whole write, or the first error.
    result: Result<u32, FsError>,
    reply: BoxedReply,
}

impl FileIo {
    /// Starts an ordinary write for each part of the range that contains data. Never waits for another host.
    pub(super) fn write_zeroes_over_data(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        write: LockedWrite<impl WriteReply>,
        mapping: &FileMapping,
    ) {
        let parts = ranges_with_data(&write.request, mapping);
        if parts.is_empty() {
            return write.finish(Ok(()));
        }
        let LockedWrite { request, guards: Guards { no_pages, access, blocks, io_guard, admission }, reply } = write;
        // Each part takes its own guards, and may need the exclusive I/O lock.
        drop((no_pages, blocks, io_guard, admission));
        let whole = Arc::new(Mutex::new(Some(DividedWrite { parts_left: parts.len(), result: Ok(request.len), reply: Box::new(reply) })));
        let origin = match request.origin {
            Origin::AttachmentZeroes(handle) => Origin::Attachment(handle),
            other => other,
        };
        for part in parts {
            let len = (part.end - part.start) as u32;
            let request = WriteRequest { origin, ..request.part(part.start, len) };
            let data = WriteData::Zeroes(len as usize);
            self.start(inode, PendingWrite { request, data, ticket: Ticket::default(), reply: reply_for_part(Arc::clone(&whole)) });
        }
        // A part that gets the inode lock without waiting does not check whether the mount has ended, so the lock is kept until here.
        drop(access);
    }

    /// Makes holes of the inherited blocks that the write covers completely, and returns the new mapping of its range. The caller holds EX
    /// and the shared I/O lock.
    pub(super) fn punch_inherited(
        &self,
        inode: &OpenInode,
        access: &InodeAccess,
        request: &WriteRequest,
        mapping: &FileMapping,
    ) -> Result<FileMapping, FsError> {
        let runs: Vec<Run> = inherited_whole_blocks(request, mapping).collect();
        if let Some(first) = runs.first()
            && let Some(last) = runs.last()
        {
            let step = |tx: &mut Tx<'_>, from| punch_first_inherited(tx, inode.ino, from, last.logical + last.len);
            inode.bypass.move_blocks(runs.iter(), || self.run_in_steps(inode, access, Wait::Yes, first.logical, step))?;
            inode.recently_written.store(true, Ordering::Relaxed);
        }
        let (first, end) = request.blocks();
        self.map_range(inode, access, first, end)
    }
}

/// Unmaps the first inherited run in `start..end`. Returns where the next transaction must continue.
fn punch_first_inherited(tx: &mut Tx<'_>, ino: Ino, start: u64, end: u64) -> Step<Option<u64>> {
    let runs = extent::map_all(tx, ino, start, end)?;
    let Some(run) = runs.iter().find(|run| matches!(run.kind, RunKind::Inherited(_))) else { return Ok(None) };
    let run_end = run.logical + run.len;
    let next = extent::punch(tx, ino, run.logical, run_end, PUNCH_STEP)?.unwrap_or(run_end);
    update_inode_after_write(tx, ino, None, Privileges::NONE)?;
    Ok((next < end).then_some(next))
}

/// The byte ranges of a write that may not read as zeroes yet. Each lies within one run, so that whole sectors can be overwritten in place.
fn ranges_with_data(request: &WriteRequest, mapping: &FileMapping) -> Vec<Range<u64>> {
    let whole = request.offset..request.end();
    let unknown = (mapping.coverage == Coverage::Unknown).then(|| whole.clone());
    let inline = mapping.inline.as_ref().filter(|bytes| !bytes.is_empty()).map(|_| 0..BLOCK_U64);
    let runs = mapping.runs().into_iter().filter(|run| run.kind.data().is_some());
    let all = runs.map(|run| run.logical * BLOCK_U64..(run.logical + run.len) * BLOCK_U64).chain(inline).chain(unknown);
    all.map(|range| range.start.max(whole.start)..range.end.min(whole.end)).filter(|range| !range.is_empty()).collect()
}

fn reply_for_part(whole: Arc<Mutex<Option<DividedWrite>>>) -> BoxedReply {
    Box::new(move |result| {
        let mut state = whole.lock();
        if let Some(write) = state.as_mut() {
            write.parts_left -= 1;
            if write.result.is_ok() && result.is_err() {
                write.result = result;
            }
        }
        let ended = state.take_if(|write| write.parts_left == 0);
        drop(state);
        if let Some(write) = ended {
            (write.reply)(write.result);
        }
    })
}

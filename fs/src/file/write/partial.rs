//! Allocating writes that begin or end inside a block, as a guest with a misaligned partition sends them. Such a write is padded with the
//! current content of its end blocks, which are read in parallel, and then continues as an ordinary allocating write. The next stretch of a log
//! (`log_ahead.rs`) is a longer padding of the same kind.
//!
//! An end in a block that the file owns and has written needs no padding, because the LUN preserves the other sectors. The exception is a LUN
//! whose sectors are larger than those of the write.
//!
//! Invariants:
//! - Padding is written only while the write holds the lock of its blocks (`block_locks.rs`). A retry strips it first.
//! - Inherited data was durable, so its copy is written with FUA.

use super::payload::WriteData;
use super::pending::{AllocatingWrite, LockedWrite, WriteReply};
use super::request::{Padding, WriteRequest};
use crate::file::extent_cache::clip;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::metadata::extent::{Run, RunKind};
use luna_format::BLOCK_U64;
use luna_lun::Join;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The padding for a write whose blocks have the mapping `runs`, and the runs that have its data. The rest of the padding is zeroes. It
/// includes all runs after the end of the write.
fn plan_padding(request: &WriteRequest, runs: &[Run]) -> (Padding, Vec<Run>) {
    let needs_padding = |run: &&Run| !request.alignment.overwrites_in_place() || !matches!(run.kind, RunKind::Written(_));
    let head_bytes = runs.first().filter(needs_padding).map_or(0, |_| request.offset % BLOCK_U64);
    let tail_bytes = runs.last().filter(needs_padding).map_or(0, |last| (last.logical + last.len) * BLOCK_U64 - request.end());
    let first_block = request.offset / BLOCK_U64;
    let tail_start = if tail_bytes > 0 { request.end() / BLOCK_U64 } else { u64::MAX };
    let head_end = if head_bytes > 0 { tail_start.min(first_block + 1) } else { first_block };
    let parts = runs.iter().flat_map(|run| [clip(run, first_block, head_end), clip(run, tail_start, u64::MAX)]).flatten();
    let sources: Vec<Run> = parts.filter(|run| run.kind.data().is_some()).collect();
    let is_inherited = sources.iter().any(|run| matches!(run.kind, RunKind::Inherited(_)));
    (Padding { head_bytes: head_bytes as u16, tail_bytes: tail_bytes as u32, is_inherited }, sources)
}

/// Copies those bytes of `old`, which begins at `old_offset` of the file, that belong to the padding of a write.
fn fill_padding(request: &WriteRequest, padded: &mut [u8], old: &[u8], old_offset: u64) {
    let padded_offset = request.padded_offset();
    for range in [padded_offset..request.offset, request.end()..padded_offset + padded.len() as u64] {
        let start = range.start.max(old_offset);
        let len = range.end.min(old_offset + old.len() as u64).saturating_sub(start) as usize;
        if len > 0 {
            padded[(start - padded_offset) as usize..][..len].copy_from_slice(&old[(start - old_offset) as usize..][..len]);
        }
    }
}

impl FileIo {
    /// Starts an allocating write whose blocks have the mapping `runs`, with padding if it needs any. Never blocks.
    pub(super) fn start_padded_write(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        (write, data): (LockedWrite<impl WriteReply>, WriteData<'_>),
        mut runs: Vec<Run>,
    ) {
        let mut write = AllocatingWrite { request: write.request, guards: write.guards, reply: Box::new(write.reply) };
        self.add_stretch_of_log(inode, &mut write, &mut runs);
        let (padding, sources) = plan_padding(&write.request, &runs);
        write.request.padding = padding;
        if padding == Padding::default() {
            return self.start_allocating_write(inode, (write, data), runs);
        }
        let padded = self.copies.copy_padded(padding.head_bytes.into(), data.bytes(), padding.tail_bytes as usize);
        if sources.is_empty() {
            return self.start_allocating_write(inode, (write, WriteData::Copy(padded, None)), runs);
        }
        let request = write.request;
        let buffer = Arc::new(Mutex::new(Some(padded)));
        let filled = Arc::clone(&buffer);
        let io = Arc::clone(self);
        let job_inode = Arc::clone(inode);
        self.in_flight.fetch_add(1, Ordering::AcqRel);
        let join = Join::new(sources.len(), move |result| {
            let padded = filled.lock().take().map(|padded| WriteData::Copy(padded, None));
            let has_stretch = u64::from(padding.tail_bytes) >= BLOCK_U64;
            match (padded, result) {
                (Some(padded), Ok(())) => io.start_allocating_write(&job_inode, (write, padded), runs),
                (Some(padded), Err(_)) if has_stretch => {
                    job_inode.allocating_writes.has_failed_stretch.store(true, Ordering::Relaxed);
                    io.retry_unbatched(&job_inode, write, padded);
                }
                (_, result) => write.finish(result.map_err(Into::into)),
            }
            // An unmount waits for this counter.
            io.in_flight.fetch_sub(1, Ordering::AcqRel);
        });
        for (source, block) in sources.iter().filter_map(|run| Some((*run, run.kind.data()?))) {
            let buffer = Arc::clone(&buffer);
            let part = join.part(0);
            let fill = move |old: &[u8]| {
                if let Some(padded) = buffer.lock().as_mut() {
                    fill_padding(&request, padded.bytes_mut(), old, source.logical * BLOCK_U64);
                }
            };
            let done = move |old: luna_lun::Result<&[u8]>| part(old.map(fill));
            self.queue.read(inode.ino, block * BLOCK_U64, (source.len * BLOCK_U64) as u32, Box::new(done));
        }
    }
}

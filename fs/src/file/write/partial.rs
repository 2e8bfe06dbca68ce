//! Allocating writes that begin or end inside a block, as a guest with a misaligned partition sends them. Such a write is padded with the
//! current content of its end blocks, which are read in parallel, and then continues as an ordinary allocating write.
//!
//! An end in a block that the file owns and has written needs no padding, because the LUN preserves the other sectors. The exception is a LUN
//! whose sectors are larger than those of the write.
//!
//! Invariants:
//! - Padding is written only while the write holds the lock of that block (`block_locks.rs`). A retry strips it first.
//! - Inherited data was durable, so its copy is written with FUA.

use super::payload::WriteData;
use super::pending::{AllocatingWrite, LockedWrite, WriteReply};
use super::request::{Padding, WriteRequest};
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::metadata::extent::{Run, RunKind};
use luna_format::{BLOCK_U64, BlockNo};
use luna_lun::Join;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const BLOCK_BYTES: usize = BLOCK_U64 as usize;

/// A block of the volume that has the data for the head of the padding, its tail, or both.
struct Source {
    block: BlockNo,
    head_bytes: usize,
    tail_bytes: usize,
}

/// The padding for a write whose blocks have the mapping `runs`, and where its data is. The rest of the padding is zeroes.
fn plan_padding(request: &WriteRequest, runs: &[Run]) -> (Padding, Vec<Source>) {
    let mut padding = Padding::default();
    let mut sources = Vec::new();
    let needs_padding = |run: &&Run| !request.has_whole_sectors || !matches!(run.kind, RunKind::Written(_));
    if let Some(run) = runs.first().filter(needs_padding).filter(|_| !request.offset.is_multiple_of(BLOCK_U64)) {
        padding.head_bytes = (request.offset % BLOCK_U64) as u16;
        padding.is_inherited = matches!(run.kind, RunKind::Inherited(_));
        sources.extend(run.kind.data().map(|block| Source { block, head_bytes: padding.head_bytes.into(), tail_bytes: 0 }));
    }
    if let Some(run) = runs.last().filter(needs_padding).filter(|_| !request.end().is_multiple_of(BLOCK_U64)) {
        padding.tail_bytes = (BLOCK_U64 - request.end() % BLOCK_U64) as u16;
        padding.is_inherited |= matches!(run.kind, RunKind::Inherited(_));
        let tail_bytes = padding.tail_bytes.into();
        match (run.kind.data().map(|start| start + run.len - 1), sources.last_mut()) {
            (Some(block), Some(head)) if head.block == block => head.tail_bytes = tail_bytes,
            (Some(block), _) => sources.push(Source { block, head_bytes: 0, tail_bytes }),
            (None, _) => {}
        }
    }
    (padding, sources)
}

impl FileIo {
    /// Starts an allocating write whose blocks have the mapping `runs`, with padding if it needs any. Never blocks.
    pub(super) fn start_padded_write(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        (mut write, data): (LockedWrite<impl WriteReply>, WriteData<'_>),
        runs: Vec<Run>,
    ) {
        let (padding, sources) = plan_padding(&write.request, &runs);
        write.request.padding = padding;
        let write = AllocatingWrite { request: write.request, guards: write.guards, reply: Box::new(write.reply) };
        if padding == Padding::default() {
            return self.start_allocating_write(inode, (write, data), runs);
        }
        let padded = self.copies.copy_padded(padding.head_bytes.into(), data.bytes(), padding.tail_bytes.into());
        if sources.is_empty() {
            return self.start_allocating_write(inode, (write, WriteData::Copy(padded, None)), runs);
        }
        let buffer = Arc::new(Mutex::new(Some(padded)));
        let filled = Arc::clone(&buffer);
        let io = Arc::clone(self);
        let job_inode = Arc::clone(inode);
        self.in_flight.fetch_add(1, Ordering::AcqRel);
        let join = Join::new(sources.len(), move |result| {
            let padded = filled.lock().take();
            match padded.filter(|_| result.is_ok()) {
                Some(padded) => io.start_allocating_write(&job_inode, (write, WriteData::Copy(padded, None)), runs),
                None => write.finish(result.map_err(Into::into)),
            }
            // An unmount waits for this counter.
            io.in_flight.fetch_sub(1, Ordering::AcqRel);
        });
        for source in sources {
            let buffer = Arc::clone(&buffer);
            let part = join.part(0);
            let fill = move |old: &[u8]| {
                if let Some(padded) = buffer.lock().as_mut() {
                    let bytes = padded.bytes_mut();
                    let tail_start = bytes.len() - source.tail_bytes;
                    bytes[..source.head_bytes].copy_from_slice(&old[..source.head_bytes]);
                    bytes[tail_start..].copy_from_slice(&old[BLOCK_BYTES - source.tail_bytes..]);
                }
            };
            let done = move |old: luna_lun::Result<&[u8]>| part(old.map(fill));
            self.queue.read(inode.ino, source.block * BLOCK_U64, BLOCK_BYTES as u32, Box::new(done));
        }
    }
}

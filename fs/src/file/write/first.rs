//! First writes: whole blocks that are holes, that were allocated and never written, or that belong to another version of the disk (after a
//! snapshot). Virtual machines write most blocks of a thin disk in this way.
//!
//! A first write needs two transactions: one allocates the blocks, the other one marks them as written. Each is made for many writes of the
//! file at a time, and between them no thread waits for the LUN:
//!
//! | step | thread |
//! |---|---|
//! | allocate the blocks, submit the data | one worker per file; the caller only submits, if the blocks are allocated already |
//! | the LUN completes the data | the one that receives the completion |
//! | mark the blocks as written, reply | another worker per file |
//!
//! Invariants:
//! - Blocks are marked as written only after the LUN has completed their data, and after that was noted for the next flush (R9).
//! - A write keeps its locks until its reply. So a truncation, a new hole and the release of the inode's lock wait for it.
//! - Only here does data get a new place under the shared I/O lock. The kernel may read an attached disk meanwhile, so it is told first.
//! - Writes that make the file longer run at the same time. The size grows over all that are complete; what another one has not written yet
//!   reads as zeroes until then.

use super::pending::{FirstWrite, LockedWrite, PendingWrite, WriteReply};
use super::request::WriteRequest;
use crate::error::FsError;
use crate::file::ahead::range_to_allocate;
use crate::file::allocate::{convert_runs, update_inode_after_write};
use crate::file::blocks_of;
use crate::file::extent_cache::clip;
use crate::file::io::FileIo;
use crate::file::mapping::FileMapping;
use crate::file::open_inode::OpenInode;
use crate::file::payload::WriteData;
use crate::metadata::extent::{self, Run, RunKind};
use crate::metadata::rule::Rule;
use crate::metadata::transaction::{MAX_CHANGED_BLOCKS, Tx};
use crate::metadata::{inode, lock_names};
use crate::volume::{Needs, RunResult, Wait, forget_groups};
use luna_dlm::Mode;
use luna_format::inode::STAGED;
use luna_format::{BLOCK_U64, Ino};
use luna_journal::Sequence;
use luna_lun::{Durability, Parts};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Locks of groups that are kept in mind for the next allocation.
const MANY_GROUPS: usize = 4;

impl FileIo {
    /// Starts a first write. `mapping` is that of its range. Never waits.
    pub(super) fn start_first_write(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        (write, data): (LockedWrite<impl WriteReply>, WriteData<'_>),
        mapping: &FileMapping,
    ) {
        let write = FirstWrite { request: write.request, guards: write.guards, reply: Box::new(write.reply) };
        if let Some(runs) = cached_places(inode, mapping) {
            inode.reserve.take(runs.iter().filter(|r| matches!(r.kind, RunKind::Staged(_))).map(|r| r.len).sum());
            return self.submit_first_write(inode, write, runs, data.bytes());
        }
        if inode.first_writes.unallocated.push((write, data.into_copy())) {
            let (io, inode) = (Arc::clone(self), Arc::clone(inode));
            self.pool.spawn_transaction(move || io.allocate_first_writes(&inode));
        }
    }

    fn submit_first_write(self: &Arc<Self>, inode: &Arc<OpenInode>, mut write: FirstWrite, runs: Vec<Run>, data: &[u8]) {
        let (io, inode, ino) = (Arc::clone(self), Arc::clone(inode), inode.ino);
        let to = runs.clone();
        if self.disabled.contains(Rule::ReplyAfterMapping) {
            std::mem::replace(&mut write.reply, Box::new(drop))(Ok(write.request.len));
        }
        // another write has filled its blocks in the meantime
        let is_new = runs.iter().any(|r| matches!(r.kind, RunKind::Unwritten(_) | RunKind::Staged(_)));
        if !is_new {
            inode.note_write(self.volume.now_ns());
        }
        self.submit_runs(ino, (&to, data), Durability::Plain, move |got| {
            let (write, runs) = match got {
                Ok(rest) => io.without_rest(&inode, write, runs, rest),
                Err(e) => return write.finish(Err(e)),
            };
            if runs.is_empty() || !is_new && !write.request.sync {
                return write.finish(Ok(()));
            }
            if !is_new {
                let seq = io.volume.last_change(&lock_names::inode(ino)).unwrap_or(0);
                return io.finish_first_writes(ino, vec![write], seq);
            }
            if inode.first_writes.unconverted.push((write, runs)) {
                let job = Arc::clone(&io);
                io.pool.spawn_transaction(move || job.convert_first_writes(&inode));
            }
        });
    }

    /// Takes out the parts of a write for which the LUN had no space. They are written again when the others are complete and the locks are free.
    fn without_rest(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        mut write: FirstWrite,
        mut runs: Vec<Run>,
        rest: Parts,
    ) -> (FirstWrite, Vec<Run>) {
        if !rest.is_empty() {
            for (start, data) in &rest {
                // the LUN divides a request of whole blocks into whole blocks
                let (first, last) = blocks_of(write.request.offset + *start as u64, data.len() as u64);
                runs = runs.iter().flat_map(|run| [clip(run, 0, first), clip(run, last, u64::MAX)]).flatten().collect();
            }
            let (io, inode, kept, request) = (Arc::clone(self), Arc::clone(inode), write.access().for_wait(), write.request);
            let reply = std::mem::replace(&mut write.reply, Box::new(drop));
            write.reply = Box::new(move |got| match got {
                Ok(_) => io.write_rest(&inode, kept, (request, rest), reply),
                Err(e) => reply(Err(e)),
            });
        }
        (write, runs)
    }

    /// The job of the thread that allocates blocks.
    fn allocate_first_writes(self: &Arc<Self>, inode: &Arc<OpenInode>) {
        let mut needs = std::mem::take(&mut *inode.first_writes.needs.lock());
        loop {
            // a group that another host has taken meanwhile should stay there
            needs.retain(|name, mode| self.volume.locks.mode(name).covers(*mode));
            if needs.len() > MANY_GROUPS {
                needs.clear();
            }
            // store them before the last look: another thread may start right after it
            (*inode.first_writes.needs.lock()).clone_from(&needs);
            let mut batch = inode.first_writes.unallocated.take();
            if batch.is_empty() {
                break;
            }
            if self.has_transfers() {
                // the next transaction may wait, and a thread must receive the completions of the writes before it
                let io = Arc::clone(self);
                self.pool.spawn_disk(move || io.poll_completions());
            }
            while !batch.is_empty() {
                match self.allocate_for(inode, &batch, &mut needs) {
                    Ok(runs) => {
                        for ((write, data), runs) in batch.drain(..runs.len()).zip(runs) {
                            self.submit_first_write(inode, write, runs, data.bytes());
                        }
                    }
                    Err(_) => {
                        forget_groups(&mut needs);
                        batch.drain(..).for_each(|(write, data)| self.write_alone(inode, write, data));
                    }
                }
                self.volume.queue.send_buffered();
            }
        }
        self.poll_completions();
    }

    /// Allocates the holes of these writes in one transaction. Returns the runs of the first ones; of none, if a transaction was not enough.
    fn allocate_for(
        &self,
        inode: &OpenInode,
        batch: &[(FirstWrite, WriteData<'static>)],
        needs: &mut Needs,
    ) -> Result<Vec<Vec<Run>>, FsError> {
        let Some(held) = batch.first().map(|(w, _)| w.access().held_locks(&inode.handle)) else { return Ok(Vec::new()) };
        let (ino, limit) = (inode.ino, self.transaction_limit());
        let (ahead, mut reserved) = (inode.reserve.may_grow(|| self.volume.space().1), 0);
        let ran = self.volume.run_given(&held, needs, Wait::Yes, |tx| {
            reserved = 0;
            let size = inode::get(tx, ino)?.size;
            let mut all = Vec::with_capacity(batch.len());
            for (write, _) in batch {
                if !all.is_empty() && tx.changed() >= limit {
                    break;
                }
                let (first, last) = write.request.blocks();
                let mut runs = extent::places(tx, ino, first, last)?;
                if runs.iter().any(|r| r.kind == RunKind::Hole) {
                    let (from, to) = range_to_allocate(inode, size, write.request.blocks());
                    extent::allocate(tx, ino, from, to - from, to.max(size.div_ceil(BLOCK_U64)))?;
                }
                if !has_places(&runs) {
                    reserved += extent::stage(tx, ino, &runs, ahead)?;
                    runs = extent::places(tx, ino, first, last)?;
                    // the last close frees the places that were not used
                    inode.allocated_ahead.fetch_or(runs.iter().any(|r| matches!(r.kind, RunKind::Staged(_))), Ordering::AcqRel);
                }
                if !has_places(&runs) {
                    break;
                }
                all.push(runs);
            }
            Ok(all)
        })?;
        match ran {
            RunResult::Done(runs, _) => {
                inode.reserve.add(reserved);
                Ok(runs)
            }
            RunResult::WouldWait => Err(FsError::WouldBlock),
        }
    }

    /// Blocks that a transaction for several writes may change. The journals of the simulator are short.
    fn transaction_limit(&self) -> usize {
        (self.volume.journal.max_transaction() / 8).clamp(1, MAX_CHANGED_BLOCKS as u64) as usize
    }

    /// Writes without the others. So only the write that causes an error gets it, and a volume that is nearly full is searched for each.
    fn write_alone(self: &Arc<Self>, inode: &Arc<OpenInode>, write: FirstWrite, data: WriteData<'static>) {
        let FirstWrite { request, guards: (no_pages, access, io_guard), reply } = write;
        // the next attempt takes both again, and would wait for itself
        drop((no_pages, io_guard));
        let request = WriteRequest { alone: true, ..request };
        self.continue_on_worker(inode, PendingWrite { request, data, reply }, (Mode::Ex, Some(access)));
    }

    /// The job of the thread that marks blocks as written.
    fn convert_first_writes(self: &Arc<Self>, inode: &Arc<OpenInode>) {
        loop {
            let batch = inode.first_writes.unconverted.take();
            if batch.is_empty() || !self.convert_all(inode, batch) {
                return;
            }
        }
    }

    /// Marks the blocks of these writes as written. Returns `false` if that waits for space on the LUN. Then another job does the rest, and goes
    /// on with the next writes.
    fn convert_all(self: &Arc<Self>, inode: &Arc<OpenInode>, mut batch: Vec<(FirstWrite, Vec<Run>)>) -> bool {
        while !batch.is_empty() {
            let converted = self.convert_batch(inode, &batch).or_else(|e| {
                // one write may have failed because of another one: the first one tries again alone
                if batch.len() > 1 { self.convert_batch(inode, &batch[..1]) } else { Err(e) }
            });
            match converted {
                Ok((count, seq)) => self.finish_first_writes(inode.ino, batch.drain(..count).map(|(w, _)| w).collect(), seq),
                Err(e) if self.volume.may_wait_for_space(&e) => {
                    // another one may need no new tree node
                    batch.rotate_left(1);
                    self.convert_later(Arc::clone(inode), batch);
                    return false;
                }
                Err(e) => batch.remove(0).0.finish(Err(e)),
            }
            inode.recently_written.store(true, Ordering::Relaxed);
        }
        true
    }

    fn convert_later(self: &Arc<Self>, inode: Arc<OpenInode>, batch: Vec<(FirstWrite, Vec<Run>)>) {
        let io = Arc::clone(self);
        self.when_space(move || {
            let job = Arc::clone(&io);
            io.pool.spawn_transaction(move || {
                if job.convert_all(&inode, batch) {
                    job.convert_first_writes(&inode);
                }
            });
        });
    }

    /// Marks the blocks of some of these writes as written, in one transaction. Returns how many writes are complete (0: call again).
    fn convert_batch(&self, inode: &Arc<OpenInode>, batch: &[(FirstWrite, Vec<Run>)]) -> Result<(usize, Sequence), FsError> {
        let Some(access) = batch.first().map(|(w, _)| w.access()) else { return Ok((0, 0)) };
        let (ino, limit) = (inode.ino, self.transaction_limit());
        let body = |tx: &mut Tx<'_>| {
            let size = inode::get(tx, ino)?.size;
            let before = size.div_ceil(BLOCK_U64);
            let (mut count, mut end) = (0, before);
            for (write, runs) in batch {
                if count > 0 && tx.changed() >= limit {
                    break;
                }
                if write.request.blocks().1 > end {
                    // written blocks past the end are left over from a crash during a truncation
                    let is_clean = !extent::map_all(tx, ino, end, write.request.blocks().1)?.iter().any(|r| r.kind.data().is_some());
                    match (is_clean, count) {
                        (true, _) => end = write.request.blocks().1,
                        (false, 0) => return Ok((0, Some((size, write.request.blocks().1)))),
                        (false, _) => break,
                    }
                }
                convert_runs(tx, ino, runs)?;
                count += 1;
            }
            update_inode_after_write(tx, ino, (end > before).then_some(end * BLOCK_U64), false)?;
            Ok((count, None))
        };
        let ran = inode.bypass.move_blocks(batch.iter().flat_map(|(_, runs)| runs), || self.transact(inode, access, Wait::Yes, body))?;
        let ((count, gap), seq) = ran.ok_or(FsError::WouldBlock)?;
        if let Some((size, end)) = gap {
            self.zero_gap(inode, access, size, end, Wait::Yes)?;
        }
        Ok((count, seq))
    }

    /// Sends the replies. Those of synchronous writes wait until `seq` is durable.
    fn finish_first_writes(self: &Arc<Self>, ino: Ino, writes: Vec<FirstWrite>, seq: Sequence) {
        let (sync, plain): (Vec<_>, Vec<_>) = writes.into_iter().partition(|w| w.request.sync);
        plain.into_iter().for_each(|w| w.finish(Ok(())));
        if !sync.is_empty() {
            let io = Arc::clone(self);
            self.pool.spawn_transaction(move || {
                let failed = io.volume.sync_file_to(ino, seq).err().map(|e| e.to_string());
                sync.into_iter().for_each(|w| w.finish(failed.clone().map_or(Ok(()), |e| Err(FsError::Withdrawn(e)))));
            });
        }
    }
}

/// The runs of a mapping, if all have places for new data that are cached. Those of inherited data stay while the caller has the I/O lock, or
/// until another write has filled the same blocks.
fn cached_places(inode: &OpenInode, mapping: &FileMapping) -> Option<Vec<Run>> {
    let mut all = Vec::new();
    for run in mapping.runs() {
        match run.kind {
            RunKind::Hole => return None,
            RunKind::Inherited(_) => {
                let from = STAGED + run.logical;
                let places = inode.cache.read().extents.lookup(from, from + run.len).runs();
                if places.is_empty() {
                    return None;
                }
                for r in places {
                    let RunKind::Unwritten(at) = r.kind else { return None };
                    all.push(Run { logical: r.logical - STAGED, len: r.len, kind: RunKind::Staged(at) });
                }
            }
            _ => all.push(run),
        }
    }
    (!all.is_empty()).then_some(all)
}

fn has_places(runs: &[Run]) -> bool {
    runs.iter().all(|r| r.kind.place().is_some())
}

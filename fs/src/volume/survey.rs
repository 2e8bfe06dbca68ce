//! A survey reads the headers of all groups without taking their locks: at mount, and before an operation fails with
//! ENOSPC.
//!
//! A header on the LUN may be older than the one in the cache of the host that has the lock of the group. But ENOSPC is
//! wrong if another host has freed blocks. So a host frees blocks only while it has [`lock_names::space`] in CW, and
//! writes back its group headers before it releases this lock. The host without free blocks takes it in PR. Then the
//! LUN shows everything that was freed before. The host keeps the lock in its cache. Until another host requests it, no
//! other host can free blocks, and the next ENOSPC costs no I/O.
//!
//! Invariant: a survey reads each group at most once, locks no group, and serves all operations that wait for it.

use super::free_space::usable_blocks;
use crate::error::FsError;
use crate::metadata::alloc::{check_header, is_cached};
use crate::metadata::group_hints::Hints;
use crate::metadata::lock_names;
use crate::volume::Volume;
use luna_dlm::{Answer, Mode};
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_BYTES, BLOCK_U64, Block, Expect, Kind};
use std::sync::Arc;
use std::time::Duration;

/// Number of headers read in parallel.
const QUEUE_DEPTH: usize = 32;
/// Interval at which an operation checks whether the survey of another thread has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Reads the headers of all groups that are not cached, and updates the hints.
pub fn refresh_hints(vol: &Volume) {
    read_headers(vol, 0..vol.sb().ag_count);
    vol.meta.lock().hints.retry_lost();
}

impl Volume {
    /// Reads the headers of the groups that this host knows nothing about, and that therefore count as full. Does not wait for other hosts.
    pub fn read_unknown_groups(&self) {
        // A survey may be running, and it begins at the other end.
        read_headers(self, (0..self.sb().ag_count).rev().filter(|ag| self.meta.lock().hints.free(*ag).is_none()));
    }

    /// The volume has grown: accepts addresses up to the new end, and uses the new groups.
    pub fn use_grown_layout(&self, sb: &Superblock) {
        // Extend the hints first: a search covers all groups in the superblock.
        let mut meta = self.meta.lock();
        meta.hints.grow(sb.ag_count);
        let before = std::mem::replace(&mut *self.superblock.write(), Arc::new(*sb));
        let added_blocks = usable_blocks(sb).saturating_sub(usable_blocks(&before));
        meta.hints.unread_blocks += added_blocks;
        drop(meta);
        // The former last group may be longer now. Read its header again, too.
        read_headers(self, before.ag_count.saturating_sub(1)..sb.ag_count);
        self.meta.lock().hints.unread_blocks -= added_blocks;
    }
}

/// Reads the headers of these groups, except cached ones, and updates the hints.
fn read_headers(vol: &Volume, groups: impl Iterator<Item = u64>) {
    let sb = &*vol.sb();
    let mut uncached = groups.filter(|ag| !is_cached(&mut vol.meta.lock(), sb, *ag));
    loop {
        let unknown: Vec<u64> = uncached.by_ref().take(QUEUE_DEPTH).collect();
        if unknown.is_empty() {
            return;
        }
        let answers: Vec<_> = unknown.iter().map(|ag| read_header(vol, *ag)).collect();
        vol.queue.poll_completions(&|| false);
        for (ag, answer) in unknown.into_iter().zip(answers) {
            let block = answer.take(vol.threads());
            let mut meta = vol.meta.lock();
            if is_cached(&mut meta, sb, ag) {
                continue;
            }
            let expect = Expect { kind: Kind::AgHeader, volume: vol.id, block: sb.ag_region(ag).0, owner: Some(ag) };
            match block.filter(|b| luna_format::open(b, &expect).is_ok() && check_header(sb, ag, b).is_ok()) {
                Some(b) => meta.hints.update_from_header(&b, false),
                // The owner of the group may have been writing the header.
                None => meta.hints.mark_unreadable(ag),
            }
        }
    }
}

fn read_header(vol: &Volume, ag: u64) -> Arc<Answer<Option<Box<Block>>>> {
    let answer = Arc::new(Answer::default());
    let theirs = Arc::clone(&answer);
    let done = move |got: luna_lun::Result<&[u8]>| {
        let mut block = Box::new(Block::zeroed());
        theirs.give(got.ok().filter(|bytes| bytes.len() == BLOCK_BYTES).map(|bytes| {
            block.0.copy_from_slice(bytes);
            block
        }));
    };
    vol.queue.read(vol.sb().ag_region(ag).0 * BLOCK_U64, BLOCK_BYTES as u32, Box::new(done));
    answer
}

impl Volume {
    /// For an operation that found no free blocks. When this function returns, the hints include everything that was
    /// free when it was called. Concurrent callers share one survey. The caller must hold no locks except those that
    /// were passed in.
    pub(crate) fn refresh_free_space(&self) -> Result<(), FsError> {
        // Blocks in a segment that is being zeroed are not usable until then.
        drop(self.zeroing.take());
        if !self.meta.lock().pending_free.is_empty() {
            self.reclaim_all()?;
        }
        let wanted = self.meta.lock().hints.surveys_started + 1;
        loop {
            self.check_active()?;
            {
                let hints: &mut Hints = &mut self.meta.lock().hints;
                let begun = hints.surveys_started;
                let ended = hints.surveys_finished;
                if hints.is_complete() || ended >= wanted {
                    return Ok(());
                }
                hints.surveys_started += u64::from(begun == ended);
                if begun == ended {
                    break;
                }
            }
            self.sleep(POLL_INTERVAL);
        }
        // Drop the hold before reading. The lock stays cached, and a host that wants to free blocks need not wait for
        // the reads.
        let hold = self.locks.hold(&lock_names::space(), Mode::Pr).map_err(|e| FsError::Withdrawn(e.to_string()))?;
        let remote_frees = self.meta.lock().hints.remote_frees();
        drop(hold);
        refresh_hints(self);
        self.meta.lock().hints.finish_survey(remote_frees);
        Ok(())
    }

    /// This host downgrades the lock [`lock_names::space`].
    pub(crate) fn downgrade_space_lock(&self, from: Mode, to: Mode) -> Result<(), FsError> {
        if from.covers(Mode::Cw) && !to.covers(Mode::Cw) {
            self.write_back_headers()?;
        }
        if !to.covers(Mode::Pr) {
            self.meta.lock().hints.note_remote_frees();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::testkit::{Request, kit_watched};
    use std::sync::Arc;

    #[test]
    fn a_growing_volume_does_not_look_full_while_its_new_groups_are_unread() {
        let (kit, lun) = kit_watched(8 << 30, 2);
        let grown = kit.sb();
        Arc::make_mut(&mut kit.vol.superblock.write()).ag_count = 1;
        kit.vol.read_unknown_groups();
        let before = kit.vol.space();
        let volume = Arc::clone(&kit.vol);
        lun.once(|request| matches!(request, Request::Read(..)), move || assert_eq!(volume.space(), before));
        kit.vol.use_grown_layout(&grown);
        let (blocks, free) = kit.vol.space();
        assert!(lun.is_done() && blocks > 1 << 20 && blocks - free < 100);
    }
}

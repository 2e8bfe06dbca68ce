//! Runs the transactions that shrink an extent tree (`metadata/extent/compact.rs`), and finds the ancestors that they need to know.

use super::Defragmenter;
use crate::error::FsError;
use crate::file::open::open_inode::OpenInode;
use crate::metadata::extent::Compaction;
use crate::metadata::inode;
use crate::metadata::transaction::LockModes;
use crate::volume::{Needs, RunResult, Wait};
use luna_dlm::Mode;
use luna_format::Ino;
use luna_format::inode::Inode;
use std::ops::Range;

/// Several times the leaves that one step of defragmentation surveys.
const MAX_COMPACTIONS_PER_STEP: usize = 512;

impl Defragmenter<'_> {
    pub(super) fn fields_of(&self, ino: Ino) -> Result<Inode, FsError> {
        self.fs.run_reading([ino], |tx| inode::get(tx, ino))
    }

    pub(super) fn plan_compaction(&self, ino: Ino, may_unshare: bool) -> Result<Compaction, FsError> {
        let image = self.fields_of(ino)?;
        let line = std::iter::successors(Some((ino, image)), |(child, fields)| Some((fields.origin, self.origin_of(*child, fields)?)));
        Ok(Compaction { ino, image, ancestors: line.skip(1).map(|(_, fields)| fields.own_from).collect(), may_unshare })
    }

    /// Holds one lock at a time, so that the guest never waits for the host that has a snapshot's lock. The origin may be deleted and its
    /// inode reused in between, which the second read of the child shows.
    fn origin_of(&self, child: Ino, before: &Inode) -> Option<Inode> {
        let origin = (before.origin != 0).then(|| self.fields_of(before.origin))?.ok()?;
        let place = |version: &Inode| (version.generation, version.birth, version.own_from, version.origin, version.children > 0);
        let is_plausible = origin.children > 0 && origin.own_from <= origin.birth && origin.birth < before.own_from;
        (is_plausible && place(&self.fields_of(child).ok()?) == place(before)).then_some(origin)
    }

    /// Shrinks the part of the extent tree for these blocks. It ends early if it would have to wait for longer than `wait` allows.
    pub(super) fn compact_tree(&self, compaction: &Compaction, blocks: Range<u64>, wait: Wait) -> Result<(), FsError> {
        let inode = self.fs.inodes.get_or_insert(compaction.ino, &self.fs.volume.locks);
        // The leaf before these blocks may be able to absorb the first one now.
        let mut next = Some(blocks.start.saturating_sub(1));
        for _ in 0..MAX_COMPACTIONS_PER_STEP {
            let Some(logical) = next.filter(|next| *next < blocks.end) else { break };
            next = self.compact_leaf(&inode, compaction, logical, wait)?;
        }
        if wait == Wait::Yes {
            // A VM on another host may be waiting for the lock.
            inode.handle.finished();
        }
        Ok(())
    }

    fn compact_leaf(&self, inode: &OpenInode, compaction: &Compaction, logical: u64, wait: Wait) -> Result<Option<u64>, FsError> {
        let volume = &self.fs.volume;
        let name = *inode.handle.name();
        // A snapshot command has the turn while it needs a tree without changes in the cache.
        let ran = if wait == Wait::Yes {
            drop(inode.take_version_turn());
            volume.run_with(&mut Needs::from([(name, Mode::Cr)]), wait, |tx| compaction.step(tx, logical))?
        } else {
            // A queued request would take the lock from a VM on another host.
            let hold = inode.handle.try_hold(Mode::Ex).or_else(|| volume.locks.try_upgrade(&name).ok());
            let Some(_held) = hold.zip(inode.version_turn.try_take()) else { return Ok(None) };
            volume.run_given(&LockModes::from_iter([(name, Mode::Ex)]), &mut Needs::new(), wait, |tx| compaction.step(tx, logical))?
        };
        Ok(if let RunResult::Done(next, _) = ran { next } else { None })
    }
}

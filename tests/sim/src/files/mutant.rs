//! The places where rules are disabled, to show that the oracle would notice; and the reports that the checkers need from there.
//!
//! If no rule is disabled, [`hooks`] only reports the locks that the production cache holds, and [`replay_disk`] returns the disk of
//! the host. Some rules are disabled elsewhere: in the disk, the fence, the router and the kernel.

use super::VOLUME;
use super::report::JobReport;
use super::runtime::{HostOutput, SimRuntime};
use super::sim_disk::SimDisk;
use crate::Broken;
use luna_dlm::{DowngradeError, Hooks, Mode, Name, ValueBlock};
use luna_format::{BLOCK_BYTES, BLOCK_U64, Block, BlockNo, peek};
use luna_fs::Fs;
use luna_fs::metadata::lock_names::{self, Class};
use luna_fs::metadata::rule::Rule;
use luna_lun::{Disk, Durability, Geometry, Result};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

/// Applies some disabled rules each time a stack of the host has run.
pub(super) fn apply_after_step(broken: Broken, fs: &Fs, disk: &SimDisk) {
    match broken {
        Broken::ReusesFreedBlocksAtOnce => fs.volume.forget_freed(),
        Broken::AnswersBeforeTheMap => fs.disable_rule(Rule::ReplyAfterMapping),
        Broken::PadsWithoutLocks => fs.disable_rule(Rule::LockPartialBlocks),
        Broken::PreparesWithoutLocks => fs.disable_rule(Rule::LockPreparedBlocks),
        Broken::WritesThroughOnlyData => fs.disable_rule(Rule::JournalWriteThrough),
        Broken::KeepsAppends => fs.disable_rule(Rule::FlushAppendsOnRelease),
        Broken::SyncsNoAppends => fs.disable_rule(Rule::FlushAppendsOnFsync),
        Broken::AnswersGuestsBeforeTheJournal => fs.disable_rule(Rule::JournalBeforeGuestReply),
        Broken::SyncsNoDirectWrites => fs.disable_rule(Rule::FlushDirectWritesOnFsync),
        Broken::PassesAMapInMemory => fs.disable_rule(Rule::MapDurableBeforeBypass),
        Broken::RetiresTooEarly => fs.volume.forget_older_batches(),
        Broken::RevealsNothing => fs.volume.journal.forget_needed_data(),
        Broken::ForgetsWhatItWrote => fs.volume.forget_unflushed_writes(),
        Broken::CountsWritesLate if disk.flushed.swap(false, Ordering::Relaxed) => fs.volume.journal.assume_data_durable(),
        _ => {}
    }
}

/// The rule for versions that the hosts do not follow.
pub(crate) fn version_rule(broken: Broken) -> Option<Rule> {
    Some(match broken {
        Broken::ChangesInheritedNodes => Rule::CopyInheritedNodes,
        Broken::NotesNothingDropped => Rule::NoteDropped,
        Broken::OwnsWhatItLends => Rule::RaiseOwnFrom,
        Broken::LosesTheListOfDropped => Rule::HandOverList,
        Broken::FreesInheritedBlocks => Rule::SweepOwnOnly,
        Broken::WritesDuringSnapshots => Rule::KeepWritesAway,
        Broken::SnapshotsBeforeTheTree => Rule::WriteTreeBefore,
        Broken::SnapshotsInMemory => Rule::SyncAtEnd,
        Broken::KeepsCachedOwnership => Rule::RefreshCachedOwnership,
        Broken::MovesOverNewerWrites => Rule::KeepBlocksWrittenDuringMove,
        Broken::MovesAfterAnInterruption => Rule::AbandonInterruptedMove,
        Broken::MovesBeforeTheFlush => Rule::FlushBeforeMove,
        _ => return None,
    })
}

struct ReportingHooks {
    inner: Arc<dyn Hooks>,
    fs: Weak<Fs>,
    runtime: Arc<SimRuntime>,
    broken: Option<Broken>,
    /// The locks that have had an early write-back since their last release.
    prepared: Mutex<BTreeSet<Name>>,
}

/// Wraps the hooks of the volume, to report granted locks and to disable rules.
pub(super) fn hooks(inner: Arc<dyn Hooks>, fs: &Arc<Fs>, runtime: &Arc<SimRuntime>, broken: Option<Broken>) -> Arc<dyn Hooks> {
    Arc::new(ReportingHooks { inner, fs: Arc::downgrade(fs), runtime: Arc::clone(runtime), broken, prepared: Mutex::default() })
}

impl Hooks for ReportingHooks {
    fn preparation(&self, name: &Name) -> Option<luna_dlm::Job> {
        match self.broken {
            None => self.inner.preparation(name),
            Some(Broken::TrustsTheEarlyWriteBack) => {
                let job = self.inner.preparation(name)?;
                self.prepared.lock().insert(*name);
                Some(job)
            }
            Some(_) => None,
        }
    }

    fn downgrade(&self, name: &Name, from: Mode, to: Mode) -> std::result::Result<Option<ValueBlock>, DowngradeError> {
        match (self.broken, self.fs.upgrade()) {
            (Some(Broken::GivesLocksBackDirty), Some(fs)) => {
                // Only invalidates, without write-back.
                if !to.covers(Mode::Cr) {
                    fs.volume.invalidate_lock(name);
                }
                Ok(None)
            }
            // A clean lock takes the usual way, so only a change during the early write-back can be lost.
            (Some(Broken::TrustsTheEarlyWriteBack), Some(fs)) if self.prepared.lock().remove(name) && fs.volume.has_dirty_blocks(name) => {
                Ok(None)
            }
            (Some(Broken::RemembersWithoutALock), Some(fs)) => {
                // Only writes back, without invalidation.
                fs.volume.write_back(name).map_err(|e| e.to_string())?;
                Ok(None)
            }
            (Some(Broken::WritesHomeTwiceAtOnce), Some(fs)) => {
                fs.volume.write_back_out_of_turn(name).map_err(|e| e.to_string())?;
                self.inner.downgrade(name, from, to)
            }
            _ => {
                let value = self.inner.downgrade(name, from, to)?;
                if from == Mode::Ex
                    && let Some((Class::Inode, ino)) = lock_names::split(name)
                {
                    self.runtime.report(JobReport::WrittenBack(ino));
                }
                Ok(value)
            }
        }
    }

    fn granted(&self, name: &Name, from: Mode, to: Mode, value: &ValueBlock) {
        self.runtime.emit(HostOutput::Granted(*name, to));
        self.inner.granted(name, from, to, value);
    }

    fn value(&self, name: &Name) -> Option<ValueBlock> {
        self.inner.value(name)
    }
}

/// The LUN as a replay sees it.
/// `journal`: address and length of the journal.
pub(crate) fn replay_disk(disk: Arc<dyn Disk>, journal: (BlockNo, u64), broken: Option<Broken>) -> Arc<dyn Disk> {
    match broken {
        Some(b @ (Broken::ReplaysWithoutVersions | Broken::LeavesTornBlocks | Broken::LeavesTheJournalDirty)) => {
            Arc::new(FaultyReplayDisk { disk, journal: journal.0..journal.0 + journal.1, broken: b })
        }
        _ => disk,
    }
}

struct FaultyReplayDisk {
    disk: Arc<dyn Disk>,
    /// The header, then the records.
    journal: std::ops::Range<BlockNo>,
    broken: Broken,
}

impl FaultyReplayDisk {
    fn is_header(&self, offset: u64) -> bool {
        offset / BLOCK_U64 == self.journal.start
    }
}

impl Disk for FaultyReplayDisk {
    fn geometry(&self) -> Geometry {
        self.disk.geometry()
    }

    fn describe(&self) -> String {
        self.disk.describe()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        self.disk.read_at(buf, offset)?;
        // All home blocks look empty.
        if self.broken == Broken::ReplaysWithoutVersions && buf.len() == BLOCK_BYTES && !self.journal.contains(&(offset / BLOCK_U64)) {
            buf.fill(0);
        }
        Ok(())
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        if self.broken == Broken::LeavesTheJournalDirty && self.is_header(offset) {
            return Ok(());
        }
        if self.broken == Broken::LeavesTornBlocks && !self.is_header(offset) {
            let mut bytes = buf.to_vec();
            let mut there = Block::zeroed();
            for (at, block) in (offset / BLOCK_U64..).zip(bytes.as_chunks_mut::<BLOCK_BYTES>().0) {
                self.disk.read_at(&mut there.0, at * BLOCK_U64)?;
                if there.0.iter().any(|b| *b != 0) && peek(&there, &VOLUME, at).is_err() {
                    block.copy_from_slice(&there.0);
                }
            }
            return self.disk.write_at(&bytes, offset, durability);
        }
        self.disk.write_at(buf, offset, durability)
    }

    fn flush(&self) -> Result<()> {
        self.disk.flush()
    }

    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        self.disk.discard(offset, len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        self.disk.write_zeroes(offset, len)
    }
}

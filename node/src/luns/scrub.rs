//! Finds unreadable blocks in the redundant structures of a mounted volume, rewrites them, and reports them as events.
//!
//! Invariant: a block is rewritten only if that cannot undo the write of another host. The others are reported, and heal when their owner
//! next writes them. The membership core repairs the end of the log, and this host's heartbeat and register.

use crate::reports::history::tell;
use crate::state::MountState;
use luna_dlm::Mode;
use luna_format::cluster::{EVENT_BAD_BLOCK, EVENT_BAD_BLOCK_REWRITTEN};
use luna_format::map::{LABEL_BLOCK, LABEL_COPY_BLOCK, MAX_LUNS};
use luna_format::{BLOCK_U64, Block, BlockNo, Slot};
use luna_fs::Volume;
use luna_fs::metadata::lock_names;
use luna_label::superblock::newest_superblock;
use luna_lun::span::Span;
use luna_lun::{Disk, Durability, bad_blocks};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Interval for checking whether a read has met a bad block. This reads nothing from the LUN.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The pause between passes doubles from the first to the second value while bad blocks keep turning up.
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_mins(10);
/// A failing LUN must not displace all other events.
const MAX_REPORTS: usize = 64;
/// Zeroing a log block this far ahead of the newest record cannot race with the write of its own record.
const MIN_LOG_DISTANCE: u64 = 256;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Finding {
    structure: &'static str,
    address: BlockNo,
    is_rewritten: bool,
}

impl Finding {
    fn report(self, mount: &MountState) {
        let (kind, line) = if self.is_rewritten {
            (EVENT_BAD_BLOCK_REWRITTEN, "an unreadable block was rewritten")
        } else {
            (EVENT_BAD_BLOCK, "a block is unreadable")
        };
        tracing::warn!(structure = self.structure, block = self.address, "{line}; check the storage");
        tell(mount, kind, self.address, self.structure, line);
    }
}

/// Runs until the mount ends: after any read has met a bad block, and otherwise every [`MAX_PAUSE`].
pub(crate) fn run(mount: &MountState) {
    let Some(data) = mount.data.get() else { return };
    let Some(volume) = mount.volume() else { return };
    let mut reported = BTreeSet::new();
    let mut handled = 0;
    let mut last_pass = Instant::now();
    let mut pause = MIN_PAUSE;
    while !mount.options.read_only && !mount.is_leaving() && !mount.host.gate().is_closed_forever() {
        let encounters = bad_blocks::encounters();
        if last_pass.elapsed() >= if encounters == handled { MAX_PAUSE } else { pause } && !mount.restarts.is_running() {
            let mut pass = Pass { mount, volume, data, findings: Vec::new() };
            match pass.run() {
                Ok(()) => handled = encounters,
                Err(error) => tracing::debug!(%error, "the search for bad blocks will be repeated"),
            }
            pause = if handled == bad_blocks::encounters() { MIN_PAUSE } else { (2 * pause).min(MAX_PAUSE) };
            last_pass = Instant::now();
            for finding in pass.findings {
                if reported.len() < MAX_REPORTS && reported.insert(finding) {
                    finding.report(mount);
                }
            }
        }
        mount.host.changes.pause(POLL_INTERVAL);
    }
}

/// Rewrites the header of this host's journal if it is unreadable. Only this process has a copy, and a successor or a recovery needs it.
pub(crate) fn repair_journal_header(mount: &MountState, volume: &Volume) -> luna_journal::Result<()> {
    if let Some(address) = volume.journal.repair_header()? {
        report_journal_header(mount, address);
    }
    Ok(())
}

pub(crate) fn report_journal_header(mount: &MountState, address: BlockNo) {
    Finding { structure: "journal header", address, is_rewritten: true }.report(mount);
}

struct Pass<'a> {
    mount: &'a MountState,
    volume: &'a Volume,
    data: &'a Span,
    findings: Vec<Finding>,
}

impl Pass<'_> {
    fn run(&mut self) -> Result<()> {
        let sb = &self.mount.sb;
        let slots = u64::from(sb.slots);
        repair_journal_header(self.mount, self.volume)?;
        self.heartbeats()?;
        self.log()?;
        for (structure, start, count) in [("Paxos register", sb.px_start, slots), ("mailbox", sb.mail_start, slots * sb.mail_blocks)] {
            let bad = bad_blocks::find(self.data, start, count)?;
            self.findings.extend(bad.into_iter().map(|address| Finding { structure, address, is_rewritten: false }));
        }
        if self.copies(false)? {
            let _local_lock = self.mount.layout_change.try_lock().ok_or("the LUNs are being changed")?;
            let _cluster_lock = self.volume.locks.try_want(&lock_names::shape(), Mode::Ex).map_err(|_| "the LUNs are being changed")?;
            if self.data.map().map_or(0, |map| map.version) == self.mount.host.inspect(|core, _, _| core.map().version) {
                self.copies(true)?;
            }
        }
        Ok(())
    }

    fn luns(&self) -> Vec<luna_lun::Lun> {
        let map = self.data.map();
        let is_used = |number: &usize| map.as_ref().is_none_or(|map| map.used_luns().any(|used| used == *number));
        (0..MAX_LUNS).filter(is_used).filter_map(|number| self.data.lun(number)).collect()
    }

    fn rewrite(&mut self, disk: &dyn Disk, structure: &'static str, address: BlockNo, content: &Block) -> Result<()> {
        let written = disk.write_at_once(&content.0, address * BLOCK_U64, Durability::Plain);
        let is_rewritten = written.is_ok() && !bad_blocks::read_block(disk, address)?.is_unreadable();
        self.findings.push(Finding { structure, address, is_rewritten });
        Ok(())
    }

    /// Clears the heartbeat of a free slot. A host that asks for the slot meanwhile writes again, as it does after a rival's request.
    fn heartbeats(&mut self) -> Result<()> {
        let sb = &self.mount.sb;
        for lun in self.luns() {
            for address in bad_blocks::find(&*lun.disk, sb.beat_start, sb.slots.into())? {
                let slot = (address - sb.beat_start) as Slot;
                // Pinning waits for the end of a freeze, during which a host may have taken the slot.
                let clear = |disk: &dyn Disk| {
                    let _no_freeze = self.data.pin_for_write();
                    self.mount.host.inspect(|core, _, _| core.is_vacant(slot))
                        && disk.write_at_once(&Block::zeroed().0, address * BLOCK_U64, Durability::Fua).is_ok()
                };
                // The front comes first, because a LUN that lacks one of its heartbeats looks like an old copy.
                let front = self.data.map().map_or(vec![0], |map| map.front.places().map(|place| usize::from(place.lun)).collect());
                let is_front_clear = front.into_iter().all(|number| self.data.lun(number).is_some_and(|front| clear(&*front.disk)));
                let is_rewritten = is_front_clear && clear(&*lun.disk);
                self.findings.push(Finding { structure: "heartbeat", address, is_rewritten });
            }
        }
        Ok(())
    }

    /// Clears only blocks that never had a record. A host that wakes up would take a cleared record for the end of the log.
    fn log(&mut self) -> Result<()> {
        let sb = &self.mount.sb;
        for address in bad_blocks::find(self.data, sb.log_start, sb.log_blocks)? {
            if address - sb.log_start >= self.mount.host.inspect(|core, _, _| core.epoch()) + MIN_LOG_DISTANCE {
                self.rewrite(self.data, "membership log", address, &Block::zeroed())?;
            } else {
                self.findings.push(Finding { structure: "membership log", address, is_rewritten: false });
            }
        }
        Ok(())
    }

    /// Returns whether a copy of the superblock or of a label was unreadable. Rewriting them needs the lock `lock_names::shape`.
    fn copies(&mut self, has_lock: bool) -> Result<bool> {
        let data = self.data;
        let (volume_id, version, sb) = newest_superblock(data)?;
        let mut has_found = false;
        let mut restore = |pass: &mut Self, disk: &dyn Disk, structure, address, content: &Block| -> Result<()> {
            let is_bad = !content.is_unreadable() && bad_blocks::read_block(disk, address)?.is_unreadable();
            has_found |= is_bad;
            if is_bad && has_lock { pass.rewrite(disk, structure, address, content) } else { Ok(()) }
        };
        for address in sb.copies() {
            restore(self, data, "superblock", address, &sb.seal(volume_id, address, version))?;
        }
        for lun in self.luns() {
            // Writes to a single LUN would get past the barrier of `luna freeze`.
            let _no_freeze = has_lock.then(|| data.pin_for_write());
            restore(self, &*lun.disk, "superblock", 0, &sb.seal(volume_id, 0, version))?;
            for (address, twin) in [(LABEL_BLOCK, LABEL_COPY_BLOCK), (LABEL_COPY_BLOCK, LABEL_BLOCK)] {
                restore(self, &*lun.disk, "LUN label", address, &bad_blocks::read_block(&*lun.disk, twin)?)?;
            }
        }
        Ok(has_found)
    }
}

//! The state of a simulation of files, and the new volume with which it begins.

use super::direct_disk::DirectDisk;
use super::maps::Luns;
use super::medium::{Medium, Shared};
use super::oracle::Oracle;
use super::oracle::data::File;
use super::{SIZE, VOLUME};
use crate::check::HostId;
use luna_cluster::ClusterLayout;
use luna_format::quota::{Amount, NO_LIMIT};
use luna_format::superblock::Superblock;
use luna_format::{Block, BlockNo};
use luna_fs::Volume;
use luna_fs::metadata::quota;
use luna_fsck::mkfs::{self, MkfsOptions};
use luna_journal::Journal;
use luna_lun::{Disk, Durability};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// The state of this simulation, in addition to that of the hosts.
pub(crate) struct Files {
    pub(crate) oracle: Oracle,
    pub(crate) medium: Shared,
    pub(crate) sb: Superblock,
    pub(crate) clock: Arc<AtomicU64>,
    pub(crate) ids: Arc<AtomicU64>,
    /// The target can fence hosts.
    pub(crate) exact: bool,
    /// Whether this run uses a volume that is almost full, and whether it was filled already.
    pub(crate) full: (bool, bool),
    /// Number of power failures of the target.
    pub(crate) power: u64,
    /// The target refuses to fence until this time.
    pub(crate) refuses_until: u64,
    /// It refuses because it is busy: until then, it also holds the writes of hosts that fail.
    pub(crate) is_busy: bool,
    /// Guests may start new work.
    pub(crate) guests: bool,
    pub(crate) sessions: BTreeMap<u64, (HostId, File)>,
    pub(crate) marks: BTreeMap<u64, u64>,
    pub(crate) walked: bool,
    /// Set if the volume is on two LUNs.
    pub(crate) luns: Option<Luns>,
    pub(crate) stats: Stats,
}

/// Statistics of runs over files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Completed operations of guests.
    pub operations: u64,
    /// Operations that were lost with their hosts.
    pub lost: u64,
    /// Cells of 512 bytes that were read and compared.
    pub cells: u64,
    /// Hosts that crashed in the middle of a request.
    pub crash_points: u64,
    /// Power failures of the target.
    pub power_cuts: u64,
    /// Hosts that withdrew because the target had lost their writes.
    pub withdrawals: u64,
    /// Refused attempts to fence.
    pub refused_fences: u64,
    /// Journals replayed.
    pub replays: u64,
    /// Requests to the LUN.
    pub requests: u64,
    /// Requests that were sent while others of their host were in flight.
    pub beside: u64,
    /// Writes that reached the disk after the crash of their host.
    pub late_writes: u64,
    /// Snapshots, clones and rollbacks that succeeded.
    pub versions: u64,
    /// Retained images that were restored.
    pub undeletes: u64,
    /// Retained images that were freed for their space.
    pub early_purges: u64,
    /// Hosts that came to rest as for `luna freeze`.
    pub quiesces: u64,
    /// Completed splits of images that shared blocks.
    pub splits: u64,
    /// Verified comparisons of two snapshots that differ.
    pub exports: u64,
    /// Passes of automatic defragmentation that moved data.
    pub defrag_passes: u64,
    /// Defragmentations that moved data.
    pub defrags: u64,
    /// Maps that became valid, and chunks that were copied.
    pub maps: u64,
    /// See `maps`.
    pub copies: u64,
    /// Attached disks: writes that the kernel sent to the LUN.
    pub direct_writes: u64,
    /// Attached disks: flushes that the kernel sent to the LUN.
    pub direct_flushes: u64,
    /// Attached disks: reads of inherited blocks that the kernel sent to the LUN.
    pub inherited_reads: u64,
    /// Attached disks: changes of a switch, because inherited blocks moved.
    pub diversions: u64,
    /// Attached disks: shortcuts that replaced one that still led to the LUN.
    pub folds: u64,
    /// Attached disks: how often shortcuts were taken back because they were wanted.
    pub take_backs: u64,
}

/// A new volume. It is created once and then copied.
fn template(kind: VolumeKind) -> (Superblock, BTreeMap<BlockNo, Arc<Block>>) {
    type Made = BTreeMap<VolumeKind, (Superblock, BTreeMap<BlockNo, Arc<Block>>)>;
    static MADE: Mutex<Made> = Mutex::new(BTreeMap::new());
    let mut made = MADE.lock();
    let VolumeKind { slots, journal, quota } = kind;
    let one = made.entry(kind).or_insert_with(|| {
        let medium = Shared::default();
        let disk = Arc::new(DirectDisk(Arc::clone(&medium), SIZE));
        let options = MkfsOptions {
            label: "sim".into(),
            slots,
            volume: VOLUME,
            hash_key: [3; 16],
            link_secret: [4; 32],
            now_ns: 1_780_000_000 << 30,
        };
        let sb = mkfs::run(&*disk as &dyn Disk, &options, &mut |_, _| {}).map(|s| s.sb);
        let mut sb = sb.expect("the LUN is large enough");
        if let Some(part) = quota {
            limit_root(disk.clone(), &sb, part);
        }
        if journal.is_some() || quota.is_some() {
            sb.journal_blocks = journal.unwrap_or(sb.journal_blocks);
            shorten_journals(&*disk, &sb).expect("a disk in memory does not fail");
        }
        (sb, std::mem::take(&mut *medium.lock()).into_blocks())
    });
    (one.0, one.1.clone())
}

/// What the volume of a run is like.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct VolumeKind {
    pub(crate) slots: u32,
    /// Blocks per journal; `None`: the default.
    pub(crate) journal: Option<u64>,
    /// All files count for a quota with this part of the free space; 0: without a limit.
    pub(crate) quota: Option<u64>,
}

/// Gives the root directory a quota. Its journal is empty afterwards.
fn limit_root(disk: Arc<dyn Disk>, sb: &Superblock, part: u64) {
    let volume = Volume::standalone(Arc::clone(&disk), (VOLUME, *sb), 0, 1).expect("a new volume");
    let blocks = volume.space().1.checked_div(part).map_or(NO_LIMIT, |n| n as i64);
    volume.run(|tx| quota::set(tx, tx.sb.root_ino, Amount { blocks, files: NO_LIMIT })).expect("quota");
    volume.run(|tx| quota::end_counting(tx, tx.sb.root_ino)).expect("quota");
    volume.checkpoint().expect("checkpoint");
    volume.journal.close().expect("unmount");
    let (start, blocks) = sb.journal_region(0);
    disk.write_zeroes(start * luna_format::BLOCK_U64, blocks * luna_format::BLOCK_U64).expect("a disk in memory does not fail");
}

/// Short journals wrap around within a run, so their space is reused, and they become full.
fn shorten_journals(disk: &dyn Disk, sb: &Superblock) -> Result<(), luna_journal::JournalError> {
    for slot in 0..sb.slots as luna_format::Slot {
        Journal::format(disk, VOLUME, sb.journal_region(slot), slot)?;
    }
    for copy in sb.copies() {
        let written = disk.write_at(&sb.seal(VOLUME, copy, 1).0, copy * luna_format::BLOCK_U64, Durability::Fua);
        written.map_err(|source| luna_journal::JournalError::Lun { slot: 0, what: "writing the superblock", source })?;
    }
    Ok(())
}

impl Files {
    /// Creates a volume for a run.
    pub(crate) fn new(kind: VolumeKind, exact: bool, full: bool) -> (Self, ClusterLayout) {
        let (sb, blocks) = template(kind);
        let mut medium = Medium::of(blocks, (sb.journal_start, VOLUME), sb.px_start..sb.log_start);
        medium.journals = (sb.journal_start, sb.journal_blocks);
        let files = Self {
            oracle: Oracle::new(sb.root_ino),
            medium: Arc::new(Mutex::new(medium)),
            sb,
            clock: Arc::default(),
            ids: Arc::new(AtomicU64::new(1)),
            exact,
            full: (full, false),
            power: 0,
            refuses_until: 0,
            is_busy: false,
            guests: true,
            sessions: BTreeMap::new(),
            marks: BTreeMap::new(),
            walked: false,
            luns: None,
            stats: Stats::default(),
        };
        (files, ClusterLayout::of(VOLUME, &sb))
    }
}

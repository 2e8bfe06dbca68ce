//! Checks a volume: reads it without locks and caches, and reports where it is inconsistent. Never writes.
//!
//! Every length, depth, count and address is checked before it is used. Trees are walked to a limited depth, and directories are read from
//! a queue, without recursion. A block or directory that is reached twice is reported and not entered again. So a check terminates on any
//! content. The images in dirty journals replace the home blocks in memory, so a crashed volume is checked as it will be after replay.
//!
//! Memory: three bitmaps per group (in use, reached, inodes), which are small unless the group is fragmented; a few bytes for each directory
//! and each file with several names; and the images in dirty journals that are not written back yet.
//!
//! Invariants
//! 1. A finding has a permanent [`Code`], a location, and the expected and the found value.
//! 2. If metadata is unreadable, blocks that it may own are not reported as lost. Blocks without an owner are then only counted (U08).

pub(crate) mod bits;
mod codes;
pub mod explanations;
pub(crate) mod family;
pub(crate) mod finding;
mod fingerprint;
pub(crate) mod inodes;
mod lost;
mod name_state;
mod names;
pub mod online;
mod passes;
mod quick;
mod quota_state;
pub(crate) mod quotas;
pub(crate) mod read;
mod slots;
mod space;
mod space_state;
#[cfg(test)]
mod tests;
mod tree;
mod versions;
mod view;
mod volume;

pub use codes::{Code, Repair, Severity, Step};
pub use finding::{Finding, Place};
pub(crate) use name_state::LinkCount;
pub use passes::run;
pub(crate) use passes::run_for_repair;
pub use quick::{Quick, quick};
pub(crate) use space::is_not_extended_yet;
pub(crate) use space_state::MAX_CLAIM_FACTOR;

use finding::Reporter;
use luna_format::superblock::Superblock;
use luna_format::{Block, BlockNo, CheckError, Expect, Header, Kind, Slot, VolumeId, open};
use luna_label::superblock::SuperblockError;
use luna_lun::{Disk, LunError};
use read::{Fetched, Reader};
use std::collections::BTreeMap;

/// Progress of a check or repair.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    /// Name of the current pass.
    pub pass: &'static str,
    /// Completed units of the pass.
    pub done: u64,
    /// All units of the pass.
    pub total: u64,
}

/// Options of a check.
#[derive(Clone, Copy)]
pub struct CheckOptions<'a> {
    /// Check the volume as it will be after replay of the dirty journals.
    pub overlay_journals: bool,
    /// Hosts have mounted the volume only as members of its cluster, so a used journal without a membership record is damage. False for
    /// the volumes of tests that mount without a cluster.
    pub is_clustered: bool,
    /// Maximum number of findings to report per code; further ones are only counted.
    pub max_per_code: u64,
    /// Called when the check makes progress.
    pub progress: Option<&'a dyn Fn(Progress)>,
}

impl Default for CheckOptions<'_> {
    fn default() -> Self {
        Self { overlay_journals: true, is_clustered: false, max_per_code: 1000, progress: None }
    }
}

/// Result of a check.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Directories that were read, including orphan directories.
    pub directories: u64,
    /// Inodes of all types that an entry refers to, including directories and orphans.
    pub inodes: u64,
    /// Inodes listed in orphan directories.
    pub orphans: u64,
    /// Files that are part of a snapshot or clone.
    pub versions: u64,
    /// Blocks in all groups.
    pub blocks: u64,
    /// Blocks for which an owner was found.
    pub reached: u64,
    /// Number of findings per code, including those that were only counted.
    pub counts: BTreeMap<Code, u64>,
    /// Some metadata was unreadable, so there may be more damage behind it.
    pub has_skipped_metadata: bool,
}

impl Summary {
    /// Number of findings of this severity.
    pub fn of(&self, severity: Severity) -> u64 {
        self.counts.iter().filter(|(c, _)| c.severity() == severity).map(|(_, n)| n).sum()
    }

    /// Whether no finding needs a repair. There may be notes.
    pub fn is_clean(&self) -> bool {
        self.of(Severity::Error) == 0 && self.of(Severity::Minor) == 0
    }
}

/// Why a check has no result.
#[derive(Debug, thiserror::Error)]
pub enum FsckError {
    /// No superblock was read.
    #[error(transparent)]
    Super(#[from] SuperblockError),
    /// The LUN failed. (If single blocks are unreadable, the check continues and reports B09.)
    #[error("the LUN failed during the check: {0}")]
    Lun(#[from] LunError),
}

type Result<T> = std::result::Result<T, FsckError>;

/// State of a check, shared by all passes.
struct Check<'a> {
    reader: Reader<'a>,
    sb: Superblock,
    id: VolumeId,
    options: &'a CheckOptions<'a>,
    reporter: Reporter<'a>,
    space: space_state::SpaceCheck,
    names: name_state::Names,
    /// The snapshots and clones that were found, by family.
    versions: BTreeMap<u64, BTreeMap<luna_format::Ino, name_state::Reference>>,
    /// Set while the trees of a family are walked.
    known: Option<fingerprint::KnownBlocks>,
    quotas: quota_state::Quotas,
    summary: Summary,
    /// Some metadata was unreadable, so blocks without an owner are not necessarily lost.
    incomplete: bool,
    /// The newest membership record. The journals are compared with it.
    record: Option<Box<luna_format::cluster::Record>>,
    /// The first slot whose journal says that a host met damaged metadata.
    met_damage: Option<Slot>,
}

impl<'a> Check<'a> {
    fn new(
        disk: &'a dyn Disk,
        (id, sb): (VolumeId, Superblock),
        options: &'a CheckOptions<'a>,
        report: &'a mut dyn FnMut(Finding),
    ) -> Self {
        Self {
            reader: Reader::new(disk, sb.total_blocks),
            space: space_state::SpaceCheck::new(&sb),
            names: name_state::Names::default(),
            versions: BTreeMap::new(),
            known: None,
            quotas: quota_state::Quotas::default(),
            sb,
            id,
            options,
            reporter: Reporter::new(report, options.max_per_code),
            summary: Summary::default(),
            incomplete: false,
            record: None,
            met_damage: None,
        }
    }
}

impl Check<'_> {
    fn progress(&self, pass: &'static str, done: u64, total: u64) {
        if let Some(report) = self.options.progress {
            report(Progress { pass, done, total });
        }
    }

    fn add_finding(&mut self, code: Code, place: impl Into<Place>, text: impl Into<String>) {
        self.reporter.add(code, place.into(), text.into());
    }

    /// Reports an invalid block. The check cannot see what is below it.
    fn reject_block(&mut self, place: Place, e: &CheckError) {
        self.incomplete = true;
        let (code, text) = finding::describe_check_error(e);
        self.add_finding(code, place, text);
    }

    /// Verifies the header and checksum of a block. Reports a finding and returns `None` if they are wrong.
    fn open_block<'b>(
        &mut self,
        fetched: &'b Fetched,
        kind: Kind,
        block: BlockNo,
        owner: u64,
        place: Place,
    ) -> Option<(&'b Block, Header)> {
        match fetched {
            Err(why) => {
                self.incomplete = true;
                self.add_finding(Code::B09, place.at_block(block), format!("expected a readable {kind:?} block, found: {why}"));
                None
            }
            Ok(b) => match open(b, &Expect { kind, volume: self.id, block, owner: Some(owner) }) {
                Ok(h) => Some((b, h)),
                Err(e) => {
                    self.reject_block(place.at_block(block), &e);
                    None
                }
            },
        }
    }
}

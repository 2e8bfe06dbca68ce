//! Repairs a volume: makes it consistent with the smallest possible loss, and reports each change.
//!
//! A repair does not handle the findings one by one, because one damage causes several findings, and the right repair of one depends on the
//! others (`docs/decisions.md`, 12). Instead, a round walks the whole volume in the order of the check, and gives each object the one form that its
//! readable content allows. A valid object already has this form and is not written. All decisions of a round are made before its first
//! write. The order of the writes allows a crash at any point (`apply`). Then the check runs again; if it has findings, another round
//! follows. So the check decides whether the volume is clean, not the repair.
//!
//! Order: superblock copies, slots, journals (replayed first: everything else is repaired as it is after replay). Then, planned in memory:
//! directories and inodes with names, lost inodes, link counts, extents of files. Then the groups, which are rebuilt from the blocks in
//! use. Last, when all else is consistent, what is used of quotas.
//!
//! Invariants
//! 1. No host and no other repair writes to the volume. The caller ensures this with [`mark`] and [`repair_lock`].
//! 2. Repairing a repaired volume writes nothing. Repairing after an interrupted repair leads to the same result.
//! 3. An unreadable block (B09) or a block of a newer format (B07) ends the repair before anything is written.
//! 4. The number of rounds is limited, and each round reads a limited multiple of the volume's metadata.

mod apply;
mod block_io;
mod extents;
mod family;
mod family_plan;
mod family_write;
mod inodes;
mod journals;
mod lost;
pub mod mark;
mod names;
mod quotas;
mod records;
pub mod repair_lock;
mod slots;
mod space;
#[cfg(test)]
mod tests;

use crate::check::{self, CheckOptions, Code, Finding, FsckError, Place, Progress, Summary};
use block_io::BlockIo;
use extents::NewExtent;
use luna_format::superblock::Superblock;
use luna_format::{Block, BlockNo, Ino, Kind, VolumeId};
use luna_journal::JournalError;
use luna_label::copies::CopiesError;
use luna_lun::{Disk, LunError};
use records::NameRecord;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum number of rounds. One is enough for all known damage; a second one repairs what only the first one made visible.
const ROUNDS: u32 = 6;

/// Which repairs are allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Repair only if every repair is without loss and without a choice (`fsck -p`). Otherwise change nothing.
    Safe,
    /// Make all repairs (`fsck -y`).
    All,
}

/// Options of a repair.
#[derive(Clone, Copy)]
pub struct RepairOptions<'a> {
    /// Which repairs are allowed.
    pub level: Level,
    /// Current time in nanoseconds since 1970, for a new `lost+found`.
    pub now_ns: i64,
    /// Called when the repair makes progress.
    pub progress: Option<&'a dyn Fn(Progress)>,
}

/// One repair that was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Did {
    /// Code of the finding that it repairs.
    pub code: Code,
    /// What was repaired.
    pub place: Place,
    /// What was changed.
    pub text: String,
    /// What was lost, if anything.
    pub lost: Option<String>,
}

impl Did {
    fn new(code: Code, place: Place, text: impl Into<String>) -> Self {
        Self { code, place, text: text.into(), lost: None }
    }

    fn lost(code: Code, place: Place, text: impl Into<String>, lost: impl Into<String>) -> Self {
        Self { lost: Some(lost.into()), ..Self::new(code, place, text) }
    }
}

impl std::fmt::Display for Did {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} repaired {}: {}", self.code, self.place, self.text)?;
        if let Some(lost) = &self.lost {
            write!(f, "; lost: {lost}")?;
        }
        Ok(())
    }
}

/// Reported while a repair runs.
#[derive(Clone, Debug)]
pub enum Event {
    /// A finding of the first or the last check.
    Found(Finding),
    /// A repair that was made.
    Did(Did),
}

/// Result of a repair.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// Result of the first check.
    pub before: Summary,
    /// Result of the last check.
    pub after: Summary,
    /// Number of repairs.
    pub repairs: u64,
    /// Number of metadata blocks written.
    pub written: u64,
    /// Number of rounds.
    pub rounds: u32,
    /// Why not everything was repaired. `None` if the volume is clean.
    pub refused: Option<String>,
}

/// Why a repair stopped.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// The volume cannot be checked.
    #[error(transparent)]
    Check(#[from] FsckError),
    /// A read or write failed.
    #[error("the repair stopped; run it again when the cause is removed: {0}")]
    Lun(#[from] LunError),
    /// A block cannot be read.
    #[error("cannot read block {block} ({why}); copy the failing LUN to a working one, and repair the copy [B09]")]
    Unreadable {
        /// Address of the block.
        block: BlockNo,
        /// The error of the LUN.
        why: String,
    },
    /// A block has a newer format.
    #[error("block {block} was written by a newer luna ({why}); repair the volume with that version [B07]")]
    Newer {
        /// Address of the block.
        block: BlockNo,
        /// What is newer.
        why: String,
    },
    /// A journal was not replayed or created.
    #[error("the repair stopped; run it again when the cause is removed: {0}")]
    Journal(#[from] JournalError),
    /// There is no free block for a new tree node.
    #[error("the volume has no free blocks to rebuild a tree; only journals and slots were changed")]
    NoSpace,
}

impl From<CopiesError> for RepairError {
    fn from(error: CopiesError) -> Self {
        match error {
            CopiesError::Superblock(error) => Self::Check(error.into()),
            CopiesError::Lun(error) => Self::Lun(error),
        }
    }
}

/// The new content of an inode's body.
enum Body {
    /// Unchanged.
    AsIs,
    /// Directory entries, written to new nodes.
    Names(Vec<NameRecord>),
    /// Extents, written to new nodes.
    Extents(Vec<NewExtent>),
}

/// An inode that will be written at the end of the round.
struct Plan {
    block: Block,
    body: Body,
}

/// State of one round: what was read, and what will be written.
struct Repair<'a> {
    io: BlockIo<'a>,
    sb: Superblock,
    space: space::SpaceRebuild,
    now_ns: i64,
    options: &'a RepairOptions<'a>,
    report: &'a mut dyn FnMut(Did),
    /// Do not report repairs: a directory is read for the second time.
    is_silent: bool,
    /// Parent and name of each directory, for paths.
    paths: BTreeMap<Ino, (Ino, Box<[u8]>)>,
    current: Option<(Ino, Ino, Box<[u8]>)>,
    queue: VecDeque<names::Dir>,
    /// Files with extents, and whether the checksums of their inodes are wrong.
    files: Vec<(Ino, bool)>,
    /// The files of each family of versions, and whether the checksums of their inodes are wrong.
    versions: BTreeMap<u64, Vec<(Ino, bool)>>,
    /// Families that are written again.
    families: Vec<family_plan::FamilyPlan>,
    /// Files of unknown size: they end with their last extent.
    resize: BTreeSet<Ino>,
    /// Link count in the inode and number of names found, for files that do not have exactly one.
    links: BTreeMap<Ino, (u32, u32)>,
    plans: BTreeMap<Ino, Plan>,
    /// Attribute blocks that will be written in place.
    rewrites: Vec<(BlockNo, Kind, Ino, Block)>,
    /// Inodes created by the repair.
    created: BTreeSet<Ino>,
    /// Directories that get new entries. They are written before other inodes.
    written_first: BTreeSet<Ino>,
    /// The directory `lost+found`, if it exists.
    lost_found: Option<Ino>,
    /// Entries that `lost+found` will get.
    lost_names: Vec<NameRecord>,
}

impl Repair<'_> {
    fn did(&mut self, d: Did) {
        if !self.is_silent {
            (self.report)(d);
        }
    }

    fn progress(&self, pass: &'static str, done: u64, total: u64) {
        if let Some(report) = self.options.progress {
            report(Progress { pass, done, total });
        }
    }

    /// The place of an inode, with its path if it is known.
    fn place(&self, ino: Ino) -> Place {
        let mut parts: Vec<&[u8]> = Vec::new();
        let mut at = ino;
        if let Some((_, dir, name)) = self.current.as_ref().filter(|n| n.0 == ino) {
            parts.push(name);
            at = *dir;
        }
        while let Some((parent, name)) = self.paths.get(&at).filter(|_| at != self.sb.root_ino && parts.len() < 256) {
            parts.push(name);
            at = *parent;
        }
        let text: Vec<String> = parts.iter().rev().map(|p| p.escape_ascii().to_string()).collect();
        Place { ino: Some(ino), path: (at == self.sb.root_ino).then(|| format!("/{}", text.join("/"))), ..Place::default() }
    }

    /// The block of an inode, including planned changes.
    fn planned_inode(&self, ino: Ino) -> Result<Block, RepairError> {
        self.plans.get(&ino).map_or_else(|| self.io.read_block(ino), |p| Ok(p.block.clone()))
    }

    /// Plans to write an inode. `Body::AsIs` does not replace a body that was planned before.
    fn plan(&mut self, ino: Ino, block: Block, body: Body) {
        let old = self.plans.remove(&ino).map(|p| p.body);
        let body = match (body, old) {
            (Body::AsIs, Some(old)) => old,
            (body, _) => body,
        };
        self.plans.insert(ino, Plan { block, body });
    }

    fn run_round(&mut self) -> Result<(), RepairError> {
        self.walk()?;
        self.name_lost_inodes()?;
        self.repair_link_counts()?;
        self.repair_files()?;
        self.fill_lost_found()?;
        self.apply()
    }
}

/// The first code whose repair needs a decision.
fn first_unsafe_code(s: &Summary) -> Option<Code> {
    let bad = |c: &Code| c.severity() > check::Severity::Note && !c.repair().is_safe();
    s.counts.keys().copied().find(bad)
}

/// Why the volume cannot be repaired, if it has an error without a repair.
fn reason_not_repairable(s: &Summary) -> Option<String> {
    let why = |c: &Code| match c.repair() {
        check::Repair::Nothing(why) if c.severity() == check::Severity::Error => Some(format!("{c}: {why}")),
        _ => None,
    };
    s.counts.keys().find_map(why)
}

/// Repairs the volume on `disk`. No host has it mounted, and none can mount it (see [`mark`]).
pub fn run(disk: &dyn Disk, options: &RepairOptions<'_>, tell: &mut dyn FnMut(Event)) -> Result<Outcome, RepairError> {
    let check_options = CheckOptions { progress: options.progress, ..CheckOptions::default() };
    let before = check::run(disk, &check_options, &mut |f| tell(Event::Found(f)))?;
    let mut out = Outcome { after: before.clone(), before, ..Outcome::default() };
    out.refused = reason_not_repairable(&out.before);
    if options.level == Level::Safe
        && out.refused.is_none()
        && let Some(code) = first_unsafe_code(&out.before)
    {
        out.refused = Some(format!("{code} ({}) needs a decision: run `luna fsck -y`", code.line()));
    }
    let dirty = out.before.counts.contains_key(&Code::J05);
    if out.refused.is_some() {
        return Ok(out);
    }
    let (id, sb) = luna_label::superblock::read_superblock(disk).map_err(FsckError::from)?;
    if out.before.is_clean() && !dirty {
        journals::clear_damage(disk, id, &sb)?;
        return Ok(out);
    }
    let mut count = 0;
    let mut did = |d: Did| {
        count += 1;
        tell(Event::Did(d));
    };
    let mut io = BlockIo::new(disk, id, sb.total_blocks);
    mark::copies(disk, &mut did)?;
    slots::repair_slots(&mut io, id, &sb, &mut did)?;
    journals::repair_journals(&mut io, id, &sb, &mut did)?;
    out.written += io.written;
    let mut left = Vec::new();
    loop {
        left.clear();
        let fixes;
        (out.after, fixes) = check::run_for_repair(disk, &check_options, &mut |f| left.push(f))?;
        if out.after.is_clean() || out.rounds == ROUNDS {
            break;
        }
        out.rounds += 1;
        let written = if quotas::are_only_wrong(&out.after) {
            let mut io = BlockIo::new(disk, id, sb.total_blocks);
            quotas::write(&mut io, &sb, &fixes, &mut did)?;
            io.written
        } else {
            one_round(disk, id, &sb, options, &mut did)?
        };
        out.written += written;
        // another check would find the same
        if written == 0 {
            break;
        }
    }
    out.repairs = count;
    if out.after.is_clean() {
        journals::clear_damage(disk, id, &sb)?;
    } else {
        left.into_iter().for_each(|f| tell(Event::Found(f)));
        out.refused = Some(format!("not everything could be repaired in {} rounds; please report it with the findings", out.rounds));
    }
    Ok(out)
}

fn one_round<'a>(
    disk: &'a dyn Disk,
    id: VolumeId,
    sb: &Superblock,
    options: &'a RepairOptions<'a>,
    did: &'a mut dyn FnMut(Did),
) -> Result<u64, RepairError> {
    let mut io = BlockIo::new(disk, id, sb.total_blocks);
    let space = space::SpaceRebuild::read(&mut io, sb)?;
    let mut r = Repair {
        io,
        sb: *sb,
        space,
        now_ns: options.now_ns,
        options,
        report: did,
        is_silent: false,
        paths: BTreeMap::new(),
        current: None,
        queue: VecDeque::new(),
        files: Vec::new(),
        versions: BTreeMap::new(),
        families: Vec::new(),
        resize: BTreeSet::new(),
        links: BTreeMap::new(),
        plans: BTreeMap::new(),
        rewrites: Vec::new(),
        created: BTreeSet::new(),
        written_first: BTreeSet::new(),
        lost_found: None,
        lost_names: Vec::new(),
    };
    r.run_round()?;
    Ok(r.io.written)
}

//! Repairs a volume: makes it consistent with the smallest possible loss, and reports each change.
//!
//! A repair does not handle the findings one by one, because one fault causes several findings, and the right repair of one depends on the
//! others (`docs/internals/decisions.md`, 12). Instead, a round walks the whole volume in the order of the check, and gives each object the one form that its
//! readable content allows. A valid object already has this form and is not written. All decisions of a round are made before its first
//! write. The order of the writes allows a crash at any point (`apply`). Then the check runs again; if it has findings, another round
//! follows. So the check decides whether the volume is clean, not the repair.
//!
//! Order: superblock copies, slots, journals (replayed first: everything else is repaired as it is after replay). Then, planned in memory:
//! directories and inodes with names, lost inodes, link counts, extents of files. Then the groups, which are rebuilt from the blocks in
//! use. Last, when all else is consistent, quota usage.
//!
//! Invariants
//! 1. No host and no other repair writes to the volume. The caller ensures this with [`mark`] and [`repair_lock`].
//! 2. Repairing a repaired volume writes nothing. Repairing after an interrupted repair leads to the same result.
//! 3. An unreadable block with unique content (B09) or a block of a newer format (B07) ends the repair before anything is written.
//! 4. The number of rounds is limited, and each round reads a limited multiple of the volume's metadata.

mod apply;
mod block_io;
mod damage_marks;
mod damaged_files;
mod extents;
mod family;
mod family_plan;
mod family_write;
mod inodes;
mod journals;
pub mod log;
mod lost;
pub mod mark;
mod names;
mod options;
mod plan;
mod quotas;
mod records;
pub mod repair_lock;
mod report;
mod round;
mod slots;
mod space;
#[cfg(test)]
pub(crate) mod tests;
mod unreadable;

pub use options::{Level, RepairOptions};
pub use report::{Did, Losses, RepairError};

use crate::check::{self, CheckOptions, Code, Finding, FsckError, Place, Summary};
use crate::partitions::ForeignPartitions;
use block_io::BlockIo;
use luna_lun::Disk;
use round::{Overwrite, one_round};

/// Maximum number of rounds. One is enough for all known damage; a second one repairs what only the first one made visible.
const MAX_ROUNDS: u32 = 6;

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
    /// What is known about files that are gone.
    pub losses: Losses,
    /// Why not everything was repaired. `None` if the volume is clean.
    pub refused: Option<String>,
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
pub fn run(disk: &dyn Disk, options: &RepairOptions<'_>, on_event: &mut dyn FnMut(Event)) -> Result<Outcome, RepairError> {
    run_after_rescue(disk, options, &ForeignPartitions::default(), on_event)
}

/// Like [`run`], and also reports the files that have data in `partitions`, even if all metadata is intact.
pub fn run_after_rescue(
    disk: &dyn Disk,
    options: &RepairOptions<'_>,
    partitions: &ForeignPartitions,
    on_event: &mut dyn FnMut(Event),
) -> Result<Outcome, RepairError> {
    let check_options = CheckOptions { progress: options.progress, is_clustered: options.is_clustered, ..CheckOptions::default() };
    let before = check::run(disk, &check_options, &mut |f| on_event(Event::Found(f)))?;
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
    out.repairs = unreadable::rewrite(disk, &sb, &mut |did| on_event(Event::Did(did)))?;
    out.written = out.repairs;
    if out.before.is_clean() && !dirty && partitions.is_empty() {
        journals::clear_damage(disk, id, &sb)?;
        return Ok(out);
    }
    let mut count = 0;
    let mut on_fix = |d: Did| {
        count += 1;
        on_event(Event::Did(d));
    };
    let mut io = BlockIo::new(disk, id, sb.total_blocks);
    mark::copies(disk, &mut on_fix)?;
    let newest = slots::newest_record(&io, id, &sb)?;
    if (options.is_clustered || newest.is_some()) && log::has_lost_records(disk, id, &sb, newest.as_ref())? {
        let repair = Did::new(Code::J06, Place::block(sb.log_start), "the membership log continues after the records that it has lost");
        on_fix(Did { lost: newest.is_none().then(|| log::LOST_WITH_LOG.into()), ..repair });
        log::continue_log(disk, id, &sb, options.now_ns, None)?;
        io.written += 1;
    }
    slots::repair_slots(&mut io, id, &sb, &mut on_fix)?;
    journals::repair_journals(&mut io, id, &sb, &mut on_fix)?;
    out.written += io.written;
    let mut left = Vec::new();
    let mut unreported = Some(partitions).filter(|partitions| !partitions.is_empty());
    loop {
        left.clear();
        let fixes;
        (out.after, fixes) = check::run_for_repair(disk, &check_options, &mut |f| left.push(f))?;
        if (out.after.is_clean() && unreported.is_none()) || out.rounds == MAX_ROUNDS {
            break;
        }
        out.rounds += 1;
        let partitions = unreported.take();
        let written = if partitions.is_none() && quotas::has_only_accounting_errors(&out.after) {
            let mut io = BlockIo::new(disk, id, sb.total_blocks);
            quotas::write(&mut io, &sb, &fixes, &mut on_fix)?;
            io.written
        } else {
            one_round(disk, id, &sb, options, Overwrite { partitions, losses: &mut out.losses }, &mut on_fix)?
        };
        out.written += written;
        // Another check would find the same problems.
        if written == 0 && partitions.is_none() {
            break;
        }
    }
    out.repairs += count;
    if out.after.is_clean() {
        journals::clear_damage(disk, id, &sb)?;
    } else {
        left.into_iter().for_each(|f| on_event(Event::Found(f)));
        out.refused = Some(format!("not everything could be repaired in {} rounds; please report it with the findings", out.rounds));
    }
    Ok(out)
}

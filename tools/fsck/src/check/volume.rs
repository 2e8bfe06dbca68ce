//! Checks the superblock copies and the journals.
//!
//! Invariant: after [`check_journals`], all reads of this check return the blocks as they will be after replay.

use super::finding::describe_check_error;
use super::{Check, Code, Place, Result, finding};
use luna_format::cluster::{Record, SLOT_FREE};
use luna_format::{BlockNo, Slot, peek, superblock};
use luna_journal::{JournalError, Plan, ReplayProof};
use std::collections::BTreeMap;
use zerocopy::IntoBytes;

/// Number of images to compare with their home blocks at once.
const BATCH: usize = 512;

/// Checks that all superblock copies are valid and equal.
pub(super) fn check_superblocks(c: &mut Check<'_>) -> Result<()> {
    let places = c.sb.copies();
    let mut versions = Vec::new();
    for (block, fetched) in places.into_iter().zip(c.reader.read_blocks(&places)?) {
        match fetched {
            Err(why) => c.add_finding(Code::S01, Place::block(block), format!("expected a superblock, found: {why}")),
            Ok(b) => match superblock::read(&b, block) {
                Err(e) => c.add_finding(Code::S01, Place::block(block), describe_check_error(&e).1),
                Ok((id, version, sb)) => versions.push((block, id, version, sb)),
            },
        }
    }
    let newest = versions.iter().map(|(_, _, version, _)| *version).max().unwrap_or(0);
    for (block, id, version, sb) in versions {
        if id != c.id || version != newest || sb.as_bytes() != c.sb.as_bytes() {
            c.add_finding(
                Code::S02,
                Place::block(block),
                format!("expected version {newest} as in the newest copy, found version {version}"),
            );
        }
    }
    Ok(())
}

/// Checks each journal. The images of dirty ones replace the blocks on the LUN, in memory.
pub(super) fn check_journals(c: &mut Check<'_>) -> Result<()> {
    for slot in 0..c.sb.slots as Slot {
        c.progress("journals", u64::from(slot), u64::from(c.sb.slots));
        match luna_journal::plan(c.reader.disk(), c.id, c.sb.journal_region(slot), c.sb.homes(), slot, ReplayProof::FirstMount) {
            Ok(plan) => {
                c.met_damage = c.met_damage.or(plan.has_damage_flag().then_some(slot));
                check_journal(c, slot, &plan)?;
            }
            Err(e) => report_bad_journal(c, slot, e)?,
        }
    }
    Ok(())
}

fn report_bad_journal(c: &mut Check<'_>, slot: Slot, e: JournalError) -> Result<()> {
    let place = Place::slot(slot);
    let header = c.sb.journal_region(slot).0;
    let is_free = c.record.as_ref().is_none_or(|record| record.slots[usize::from(slot)].state == SLOT_FREE);
    match e {
        JournalError::Lun { source, .. } if is_free && c.reader.is_bad_sector(header) => {
            c.add_finding(Code::J03, place.at_block(header), format!("expected a readable header, found: {source}"));
        }
        JournalError::Lun { source: source @ luna_lun::LunError::Io { .. }, .. } => {
            c.add_finding(Code::B09, place, format!("expected a readable journal, found: {source}"));
        }
        JournalError::Lun { source, .. } => return Err(source.into()),
        JournalError::Check(e) => {
            let (code, text) = finding::describe_check_error(&e);
            c.add_finding(code, place.at_block(header), text);
        }
        JournalError::BadImage { block, .. } => {
            c.add_finding(Code::J02, place, format!("expected a sealed block for block {block}, found something else"));
        }
        JournalError::BadHeader { what, found, .. } => c.add_finding(Code::J03, place, format!("expected {what} in bounds, found {found}")),
        other => c.add_finding(Code::J03, place, other.to_string()),
    }
    // Changes in this journal are not visible to the check.
    c.incomplete = true;
    Ok(())
}

fn check_journal(c: &mut Check<'_>, slot: Slot, plan: &Plan) -> Result<()> {
    // With an empty log, the next host begins as if the slot had never been used.
    let unused = c.options.is_clustered.then(|| Record::genesis().slots[0]);
    let state = c.record.as_ref().map(|record| record.slots[usize::from(slot)]).or(unused);
    if plan.is_clean() {
        let next = state.map(|state| state.incarnation + 1);
        if let Some(next) = next.filter(|n| plan.incarnation() > *n) {
            let text = format!("expected a journal for incarnation {next}, found one that admits {} and later ones", plan.incarnation());
            c.add_finding(Code::J06, Place::slot(slot), text);
        }
        return Ok(());
    }
    if state.is_some_and(|state| state.state == SLOT_FREE) {
        let text = format!("expected a clean journal, found incarnation {} with {} records", plan.incarnation(), plan.records());
        c.add_finding(Code::J04, Place::slot(slot), text);
    }
    if let Some(g) = plan.gap()
        && !c.reader.view.is_some_and(|view| view.has_passed(slot, g.missing))
    {
        let text =
            format!("expected record {} at position {}, found it damaged although record {} is valid", g.missing, g.position, g.later);
        c.add_finding(Code::J01, Place::slot(slot), text);
    }
    let all: Vec<BlockNo> = plan.images().map(|(b, _)| b).collect();
    for b in &all {
        if c.sb.ag_of(*b).is_none() {
            c.add_finding(Code::J02, Place::slot(slot).at_block(*b), "expected the address of a block in a group, found another");
        }
    }
    let mut text = format!("{} records for {} blocks", plan.records(), all.len());
    if c.reader.view.is_none() {
        let newer = if c.options.overlay_journals { overlay_images(c, plan, &all)? } else { 0 };
        text += &format!(", {newer} of them newer than on the LUN");
    }
    c.add_finding(Code::J05, Place::slot(slot), text);
    Ok(())
}

/// Keeps the images that replay would write (rule R5 in `docs/internals/recovery.md`). Returns their number.
fn overlay_images(c: &mut Check<'_>, plan: &Plan, all: &[BlockNo]) -> Result<u64> {
    let images: BTreeMap<BlockNo, _> = plan.images().filter(|(b, _)| c.sb.ag_of(*b).is_some()).collect();
    let mut newer = 0;
    for batch in all.chunks(BATCH) {
        for (block, home) in batch.iter().zip(c.reader.read_blocks(batch)?) {
            let Some(image) = images.get(block) else { continue };
            let current = home.ok().and_then(|h| peek(&h, &c.id, *block).ok()).is_some_and(|h| h.version >= image.header().version);
            if !current {
                c.reader.add_image(*block, (*image).clone());
                newer += 1;
            }
        }
    }
    Ok(newer)
}

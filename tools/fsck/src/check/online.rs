//! Checks a volume that hosts are changing, without stopping them.
//!
//! Each *check* reads the metadata afresh into a `View`, and passes over it until it has seen the volume at one moment. If that fails, it can
//! report a state that never existed. Such a finding goes away, and damage stays, so an `Examination` compares several checks.
//!
//! Invariants:
//! - A finding is *confirmed* only if `EXACT_CONFIRMATIONS` exact checks have it, or if `CONFIRMATIONS` checks have it word for word.
//! - It is *dismissed* only if `DISMISSALS` checks that could have seen it have nothing with its code in its place, or if one check is clean.
//!   If an exact check has found it, only a later exact check can dismiss it.
//! - Any other finding is *undecided*, and then so is the volume. The number of checks is limited, whatever the hosts do.

use super::view::{Sight, View};
use super::{CheckOptions, Code, Finding, Place, Result, Severity, Summary, passes};
use luna_format::BLOCK_U64;
use luna_lun::Disk;
use std::collections::{BTreeMap, BTreeSet};

/// Heartbeats and superblocks are in no journal, so even an exact check can see one in the middle of a change.
const EXACT_CONFIRMATIONS: usize = 2;
const CONFIRMATIONS: usize = 3;
/// In a single check, a false finding next to a real one can merge with it.
const DISMISSALS: usize = 2;
const MAX_CHECKS: usize = 6;
/// Only the first pass of a check reads much from the LUN.
const MAX_PASSES: usize = 4;

/// The result of all checks.
#[derive(Debug)]
pub struct Verdict {
    /// The summary of the last check. It counts only `findings`.
    pub summary: Summary,
    /// The confirmed findings, and the notes of the last check.
    pub findings: Vec<Finding>,
    /// The findings that were neither confirmed nor dismissed, as they were last seen.
    pub undecided: Vec<Finding>,
}

/// Checks the volume as often as it takes. It keeps up to `max_bytes` of metadata in memory.
pub fn run(disk: &dyn Disk, options: &CheckOptions<'_>, max_bytes: u64) -> Result<Verdict> {
    let mut examination = Examination::default();
    loop {
        if let Some(verdict) = examination.add(check(disk, options, max_bytes)?) {
            return Ok(verdict);
        }
    }
}

/// The last pass of one check.
struct Checked {
    summary: Summary,
    findings: Vec<Finding>,
    sight: Sight,
}

fn check(disk: &dyn Disk, options: &CheckOptions<'_>, max_bytes: u64) -> Result<Checked> {
    let (id, sb) = luna_label::superblock::read_superblock(disk)?;
    let view = View::new(disk, id, &sb, usize::try_from(max_bytes / BLOCK_U64).unwrap_or(usize::MAX));
    view.while_following(|| {
        let mut passes_left = MAX_PASSES;
        loop {
            let mut findings = Vec::new();
            let summary = passes::run_in_view(disk, &view, options, &mut |finding| findings.push(finding))?;
            // After `luna grow`, the hosts use blocks of which the view knows nothing.
            let has_grown = luna_label::superblock::read_superblock(disk)?.1.total_blocks != sb.total_blocks;
            let sight = if has_grown { Sight::Blurred } else { view.end_pass() };
            passes_left -= 1;
            if sight != Sight::Mixed || passes_left == 0 {
                return Ok(Checked { summary, findings, sight });
            }
        }
    })
}

/// The findings with one code in one place.
struct Suspect {
    last_seen: Finding,
    /// How many checks have reported each text.
    texts: BTreeMap<String, usize>,
    /// How many checks that could read all metadata have reported any text.
    complete_sightings: usize,
    /// How many exact checks have reported any text. The numbers in it change if the damaged image or group is in use.
    exact_sightings: usize,
    /// The number of the last of them.
    last_exact_check: usize,
}

/// What the checks have found so far.
#[derive(Default)]
struct Examination {
    checks: usize,
    complete_checks: usize,
    /// The number of the last check that was both complete and exact.
    last_exact_check: usize,
    suspects: BTreeMap<(Code, Place), Suspect>,
}

/// A snapshot passes a block on to another inode, and a file keeps its inode when it is renamed.
fn key(finding: &Finding) -> (Code, Place) {
    let Place { block, ino, .. } = finding.place;
    (finding.code, block.map(Place::block).or(ino.map(Place::ino)).unwrap_or_else(|| finding.place.clone()))
}

impl Examination {
    fn note(&mut self, checked: &Checked) {
        let has_listed_all = checked.summary.counts.values().sum::<u64>() == checked.findings.len() as u64;
        let is_complete = has_listed_all && !checked.summary.has_skipped_metadata;
        self.checks += 1;
        self.complete_checks += usize::from(is_complete);
        if is_complete && checked.sight == Sight::Exact {
            self.last_exact_check = self.checks;
        }
        let mut places = BTreeMap::<_, Vec<&Finding>>::new();
        for finding in checked.findings.iter().filter(|finding| finding.severity != Severity::Note) {
            places.entry(key(finding)).or_default().push(finding);
        }
        for (key, findings) in places {
            let last_seen = findings[0].clone();
            let unseen = Suspect {
                last_seen: last_seen.clone(),
                texts: BTreeMap::new(),
                complete_sightings: 0,
                exact_sightings: 0,
                last_exact_check: 0,
            };
            let suspect = self.suspects.entry(key).or_insert(unseen);
            suspect.last_seen = last_seen;
            suspect.complete_sightings += usize::from(is_complete);
            if checked.sight == Sight::Exact {
                suspect.exact_sightings += 1;
                suspect.last_exact_check = self.checks;
            }
            for text in BTreeSet::from_iter(findings.iter().map(|finding| &finding.text)) {
                *suspect.texts.entry(text.clone()).or_default() += 1;
            }
        }
    }

    fn is_dismissed(&self, suspect: &Suspect) -> bool {
        if suspect.exact_sightings > 0 {
            return self.last_exact_check > suspect.last_exact_check;
        }
        self.complete_checks - suspect.complete_sightings >= DISMISSALS
    }

    fn is_confirmed(&self, finding: &Finding) -> bool {
        let suspect = &self.suspects[&key(finding)];
        let has_recurred = suspect.exact_sightings >= EXACT_CONFIRMATIONS || suspect.texts[&finding.text] >= CONFIRMATIONS;
        has_recurred && !self.is_dismissed(suspect)
    }

    /// Adds the result of a check. `None` asks for another one.
    fn add(&mut self, checked: Checked) -> Option<Verdict> {
        let is_overruled = checked.sight != Sight::Exact && self.suspects.values().any(|suspect| suspect.exact_sightings > 0);
        if checked.summary.is_clean() && !is_overruled {
            return Some(Verdict { summary: checked.summary, findings: checked.findings, undecided: Vec::new() });
        }
        self.note(&checked);
        let (notes, mut confirmed): (Vec<_>, Vec<_>) = checked.findings.into_iter().partition(|finding| finding.severity == Severity::Note);
        confirmed.retain(|finding| self.is_confirmed(finding));
        let settled = BTreeSet::from_iter(confirmed.iter().map(key));
        let open = self.suspects.iter().filter(|(key, suspect)| !settled.contains(key) && !self.is_dismissed(suspect));
        let undecided = Vec::from_iter(open.map(|(_, suspect)| suspect.last_seen.clone()));
        let has_dismissed_all = undecided.is_empty() && self.complete_checks >= DISMISSALS;
        if confirmed.is_empty() && !has_dismissed_all && self.checks < MAX_CHECKS {
            return None;
        }
        let findings = [confirmed, notes].concat();
        let mut counts = BTreeMap::new();
        for finding in &findings {
            *counts.entry(finding.code).or_default() += 1;
        }
        Some(Verdict { summary: Summary { counts, ..checked.summary }, findings, undecided })
    }
}

#[cfg(test)]
mod tests;

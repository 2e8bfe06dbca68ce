//! Judges a volume that hosts are changing, from several checks. No I/O.
//!
//! A check reads its blocks at different times, so it can report a state that never existed. Such a finding goes away, and damage stays.
//!
//! Invariants:
//! - A finding is *confirmed* only if [`CONFIRMATIONS`] checks have reported it word for word.
//! - It is *dismissed* only if [`DISMISSALS`] checks that could have seen it have nothing with its code in its place, or if one check is clean.
//! - A minor one is *moving* if as many checks have each reported it with other numbers, like the block counts of a busy image.
//! - Any other finding is *undecided*, and then so is the volume. The number of checks is limited, whatever the hosts do.

use super::{Code, Finding, Place, Severity, Summary};
use std::collections::{BTreeMap, BTreeSet};

const CONFIRMATIONS: usize = 3;
/// In a single check, a false finding next to a real one can merge with it.
const DISMISSALS: usize = 2;
const MAX_CHECKS: usize = 6;

/// The result of all checks.
#[derive(Debug)]
pub struct Verdict {
    /// That of the last check, which counts only the following findings.
    pub summary: Summary,
    /// The confirmed ones, and the notes of the last check.
    pub findings: Vec<Finding>,
    /// The counts that changed too fast to be checked.
    pub moving: Vec<Finding>,
    /// Like those, they are as they were last seen.
    pub undecided: Vec<Finding>,
}

struct Suspect {
    last_seen: Finding,
    /// How many checks have reported each text.
    texts: BTreeMap<String, usize>,
    /// How many complete checks have reported any.
    complete_sightings: usize,
}

impl Suspect {
    fn is_moving(&self) -> bool {
        self.last_seen.severity == Severity::Minor && self.texts.len() >= CONFIRMATIONS && self.texts.values().all(|count| *count == 1)
    }
}

/// What the checks have found so far.
#[derive(Default)]
pub struct Examination {
    checks: usize,
    complete_checks: usize,
    suspects: BTreeMap<(Code, Place), Suspect>,
}

/// A snapshot passes a block on to another inode, and a file keeps its inode when it is renamed.
fn key(finding: &Finding) -> (Code, Place) {
    let Place { block, ino, .. } = finding.place;
    (finding.code, block.map(Place::block).or(ino.map(Place::ino)).unwrap_or_else(|| finding.place.clone()))
}

impl Examination {
    fn note(&mut self, errors: &[Finding], is_complete: bool) {
        self.checks += 1;
        self.complete_checks += usize::from(is_complete);
        let mut texts = BTreeMap::<_, (&Finding, BTreeSet<&String>)>::new();
        for finding in errors {
            texts.entry(key(finding)).or_insert((finding, BTreeSet::new())).1.insert(&finding.text);
        }
        for (key, (finding, texts)) in texts {
            let new = || Suspect { last_seen: finding.clone(), texts: BTreeMap::new(), complete_sightings: 0 };
            let suspect = self.suspects.entry(key).or_insert_with(new);
            suspect.last_seen = finding.clone();
            suspect.complete_sightings += usize::from(is_complete);
            for text in texts {
                *suspect.texts.entry(text.clone()).or_default() += 1;
            }
        }
    }

    /// Adds the result of a check. `None` asks for another one.
    pub fn add(&mut self, summary: Summary, findings: Vec<Finding>) -> Option<Verdict> {
        if summary.is_clean() {
            return Some(Verdict { summary, findings, moving: Vec::new(), undecided: Vec::new() });
        }
        let has_listed_all = summary.counts.values().sum::<u64>() == findings.len() as u64;
        let (notes, mut confirmed): (Vec<_>, Vec<_>) = findings.into_iter().partition(|finding| finding.severity == Severity::Note);
        self.note(&confirmed, !summary.has_skipped_metadata && has_listed_all);
        let is_dismissed = |suspect: &Suspect| self.complete_checks - suspect.complete_sightings >= DISMISSALS;
        confirmed.retain(|finding| {
            let suspect = &self.suspects[&key(finding)];
            suspect.texts[&finding.text] >= CONFIRMATIONS && !is_dismissed(suspect)
        });
        let settled = BTreeSet::from_iter(confirmed.iter().map(key));
        let is_open = |(key, suspect): &(&(Code, Place), &Suspect)| !settled.contains(key) && !is_dismissed(suspect);
        let open = Vec::from_iter(self.suspects.iter().filter(is_open).map(|(_, suspect)| suspect));
        let [moving, undecided] = [true, false].map(|is_moving| {
            Vec::from_iter(open.iter().filter(|suspect| suspect.is_moving() == is_moving).map(|suspect| suspect.last_seen.clone()))
        });
        let is_decided = !confirmed.is_empty() || undecided.is_empty() && self.complete_checks >= DISMISSALS;
        if !is_decided && self.checks < MAX_CHECKS {
            return None;
        }
        let findings = [confirmed, notes].concat();
        let mut counts = BTreeMap::new();
        for finding in &findings {
            *counts.entry(finding.code).or_default() += 1;
        }
        Some(Verdict { summary: Summary { counts, ..summary }, findings, moving, undecided })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks are separated by commas. A finding is the letter of its place and its text, which is minor for `m`, and `?` marks a check that has skipped metadata.
    /// Returns the number of checks that were needed, and the places of the confirmed and of the undecided findings.
    fn judge(checks: &str) -> (usize, String, String) {
        let finding = |word: &str| Finding {
            code: Code::B01,
            severity: if word.starts_with('m') { Severity::Minor } else { Severity::Error },
            place: Place::block(word.as_bytes()[0].into()),
            text: word[1..].to_owned(),
        };
        let places = |findings: &[Finding]| findings.iter().filter_map(|finding| char::from_u32(finding.place.block? as u32)).collect();
        let mut examination = Examination::default();
        for (index, check) in checks.split(',').enumerate() {
            let findings = Vec::from_iter(check.split_whitespace().filter(|word| *word != "?").map(finding));
            let counts = BTreeMap::from([(Code::B01, findings.len() as u64)]);
            let summary = Summary { counts, has_skipped_metadata: check.contains('?'), ..Summary::default() };
            if let Some(verdict) = examination.add(summary, findings) {
                assert_eq!(verdict.summary.of(Severity::Error), verdict.findings.len() as u64);
                return (index + 1, places(&verdict.findings), places(&verdict.undecided));
            }
        }
        panic!("'{checks}' are not enough");
    }

    #[test]
    fn only_what_recurs_is_an_error_and_only_what_is_gone_is_clean() {
        for (case, checks, count, confirmed, undecided) in [
            ("an idle volume", "", 1, "", ""),
            ("a clean second check", "a1, ", 2, "", ""),
            ("changes in each check", "a1, b1, c1", 3, "", ""),
            ("damage", "a1, a1, a1", 3, "a", ""),
            ("damage beside changes", "a1 b1, a1 c1, a1 d1", 3, "a", ""),
            ("damage that one check has missed", "a1, b1, a1, a1", 4, "a", ""),
            ("damage behind skipped metadata", "? b1, ? c1, a1, a1, a1", 5, "a", ""),
            ("a change that recurs", "a1 b1, b2, b3, a1 b4, a1 b5, a1 b6", 6, "", "b"),
            ("a count that keeps changing", "a1, a2, a3, a4, a5, a6", 6, "", "a"),
            ("the block count of a busy image", "m1, m2, m3", 3, "", ""),
            ("that of an idle one", "m1, m2, m2, m2", 4, "m", ""),
            ("no complete check", "? a1, ? b1, ? c1, ? a2, ? b2, ? c2", 6, "", "abc"),
        ] {
            assert_eq!(judge(checks), (count, confirmed.into(), undecided.into()), "{case}");
        }
    }
}

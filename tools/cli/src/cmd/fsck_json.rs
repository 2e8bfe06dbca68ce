//! The output of `luna fsck --json`. The field names are the keys.

use luna_fsck::check::{Code, Finding, Place, Summary};
use luna_fsck::repair::{Did, Outcome};
use serde::Serialize;
use std::collections::BTreeMap;

/// The result of a quick check that needs no full one.
#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum QuickJson<'a> {
    Clean { lun: &'a str, clean: bool, checked: &'a str },
    InUse { lun: &'a str, clean: Option<bool>, in_use: u64 },
}

/// The result of a full check.
#[derive(Serialize)]
pub(super) struct CheckJson<'a> {
    lun: &'a str,
    clean: bool,
    checked: &'a str,
    directories: u64,
    inodes: u64,
    orphans: u64,
    blocks: u64,
    reached: u64,
    counts: BTreeMap<&'a str, u64>,
    findings: Vec<FindingJson<'a>>,
    pub(super) warnings: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) preview: Option<PreviewJson<'a>>,
    #[serde(flatten)]
    pub(super) repair: Option<RepairsJson<'a>>,
}

impl<'a> CheckJson<'a> {
    pub(super) fn new(lun: &'a str, summary: &Summary, findings: &'a [Finding]) -> Self {
        Self {
            lun,
            clean: summary.is_clean(),
            checked: "long",
            directories: summary.directories,
            inodes: summary.inodes,
            orphans: summary.orphans,
            blocks: summary.blocks,
            reached: summary.reached,
            counts: summary.counts.iter().map(|(code, count)| (code.as_str(), *count)).collect(),
            findings: findings.iter().map(|finding| FindingJson::new(finding.code, &finding.place, &finding.text)).collect(),
            warnings: Vec::new(),
            preview: None,
            repair: None,
        }
    }
}

/// What a repair would leave.
#[derive(Serialize)]
pub(super) struct PreviewJson<'a> {
    pub(super) inodes: u64,
    pub(super) directories: u64,
    pub(super) reached: u64,
    pub(super) losses: &'a [String],
}

/// What a repair has done.
#[derive(Serialize)]
pub(super) struct RepairsJson<'a> {
    repairs: Vec<RepairJson<'a>>,
    refused: Option<&'a str>,
    rounds: u32,
}

impl<'a> RepairsJson<'a> {
    pub(super) fn new(outcome: &'a Outcome, done: &'a [Did]) -> Self {
        let repair = |did: &'a Did| RepairJson { finding: FindingJson::new(did.code, &did.place, &did.text), lost: did.lost.as_deref() };
        Self { repairs: done.iter().map(repair).collect(), refused: outcome.refused.as_deref(), rounds: outcome.rounds }
    }
}

#[derive(Serialize)]
struct RepairJson<'a> {
    #[serde(flatten)]
    finding: FindingJson<'a>,
    lost: Option<&'a str>,
}

#[derive(Serialize)]
struct FindingJson<'a> {
    code: &'a str,
    severity: &'a str,
    text: &'a str,
    block: Option<u64>,
    inode: Option<u64>,
    group: Option<u64>,
    slot: Option<luna_format::Slot>,
    path: Option<&'a str>,
}

impl<'a> FindingJson<'a> {
    fn new(code: Code, place: &'a Place, text: &'a str) -> Self {
        Self {
            code: code.as_str(),
            severity: code.severity().word(),
            text,
            block: place.block,
            inode: place.ino,
            group: place.group,
            slot: place.slot,
            path: place.path.as_deref(),
        }
    }
}

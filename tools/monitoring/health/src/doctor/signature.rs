//! Checks that other programs can see that the LUNs of a volume are in use.

use super::scene::{Finding, Scene, Signature, State, finding};
use luna_label::content::head_of_volume;
use luna_label::head::Head;
use luna_label::luns;
use luna_sys::threads::finish_all_within;
use std::time::Duration;

/// Reads the start of each LUN. Leaves out those that hold no volume, or do not reply in time.
pub(super) fn read(names: &[String], timeout: Duration) -> Vec<Signature> {
    let read = |lun: String| {
        let disk = luns::open(&lun.parse().ok()?).ok()?;
        let head = head_of_volume(&*disk).ok()??;
        Some(Signature { lun, head })
    };
    let reads = names.iter().cloned().map(|lun| move || read(lun));
    finish_all_within("luna-doctor", timeout, reads).into_iter().filter_map(Option::flatten).collect()
}

pub(super) fn check(scene: &Scene) -> Vec<Finding> {
    let looks_empty = "other programs take the LUN for empty, and overwrite it without asking";
    let examine = |Signature { lun, head }: &Signature| match head {
        Head::Superblock { has_mbr: true } => None,
        Head::Superblock { has_mbr: false } => {
            let advice = "mount the volume read-write with this version of luna, on any host";
            Some(finding(State::Warn, lun, "it has no protective MBR", looks_empty, advice))
        }
        Head::Wiped | Head::Claimed { .. } | Head::Damaged => {
            let found = head.change().unwrap_or_else(|| "its first block is damaged or was overwritten".into());
            let advice = format!("stop whatever writes to it, and run 'luna fsck -n {lun}'");
            Some(finding(State::Bad, lun, found, "the Luna volume on it may be damaged", advice))
        }
    };
    scene.signatures.iter().filter_map(examine).collect()
}

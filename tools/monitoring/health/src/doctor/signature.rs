//! Checks that other programs can see that the LUNs of a volume are in use.

use super::scene::{Finding, Scene, Signature, State, finding};
use luna_label::content::head_of_volume;
use luna_label::head::Head;
use luna_label::luns;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

/// Reads the start of each LUN. Leaves out those that hold no volume, or do not reply in time.
pub(super) fn read(names: &[String], timeout: Duration) -> Vec<Signature> {
    let (sender, results) = channel();
    for lun in names.iter().cloned() {
        let sender = sender.clone();
        std::thread::spawn(move || {
            let disk = luns::open(&lun.parse().ok()?).ok()?;
            let head = head_of_volume(&*disk).ok()??;
            sender.send(Signature { lun, head }).ok()
        });
    }
    drop(sender);
    let deadline = Instant::now() + timeout;
    std::iter::from_fn(|| results.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()).collect()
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

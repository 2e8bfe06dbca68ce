//! Targets for a damaged image: fsck, repair, mount and use, replay. Some targets damage only one kind of blocks.
//!
//! The input is a script (`damage.rs`). Invariant: each run ends with an error or a finding, in bounded time, memory
//! and I/O; the disk and the runtime panic otherwise. A repair leaves a clean volume or reports why it cannot.

use crate::damage::damage;
use crate::disk::GuardDisk;
use crate::host::Host;
use crate::scene::{ImageArea, Scene};
use crate::walk::{WalkOptions, walk};
use luna_format::Slot;
use luna_fsck::check::{self, CheckOptions, Finding, Summary};
use luna_fsck::repair::{self, Event, Level, RepairOptions};
use luna_journal::{Fenced, InFlightWrites, ReplayProof};
use luna_label::superblock;
use luna_lun::Disk;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

/// Result and findings of fsck; `None` if it stopped with an error.
pub fn findings(disk: &dyn Disk) -> Option<(Summary, Vec<Finding>)> {
    let mut all = Vec::new();
    let options = CheckOptions { max_per_code: 20, ..CheckOptions::default() };
    let summary = check::run(disk, &options, &mut |f| all.push(f)).ok()?;
    Some((summary, all))
}

/// The complete and the quick check.
pub fn fsck(script: &[u8]) {
    let scene = Scene::get();
    let disk = scene.disk(damage(scene, ImageArea::All, script)).only(&[]);
    if let Some((summary, all)) = findings(&disk) {
        // every finding has a text
        let said: usize = all.iter().map(|f| f.to_string().len()).sum();
        assert_eq!(said == 0, all.is_empty(), "{summary:?}");
    }
    let _ = check::quick(&disk);
}

/// Repairs everything and checks the volume again. It must be clean, unless the repair reported a reason.
pub fn repair(script: &[u8]) {
    let scene = Scene::get();
    let disk = scene.disk(damage(scene, ImageArea::All, script));
    let options = RepairOptions { level: Level::All, now_ns: 1, is_clustered: false, progress: None };
    let mut said = 0;
    let Ok(out) = repair::run(&disk, &options, &mut |e| match e {
        Event::Found(f) => said += f.to_string().len(),
        Event::Did(d) => said += d.to_string().len(),
    }) else {
        return;
    };
    assert!(out.refused.is_some() || out.after.is_clean(), "the volume is not clean, but the repair reported no reason: {:?}", out.after);
    if out.refused.is_none() {
        let (after, all) = findings(&disk).expect("a volume that was just repaired can be checked");
        assert!(after.is_clean(), "{:?}", all.first().map(ToString::to_string));
        let host = Host::mount(&Arc::new(disk), 0);
        assert!(host.is_ok(), "a repaired volume cannot be mounted");
        drop(host.map(Host::unmount));
    }
    assert!(said > 0 || out.before.is_clean());
}

fn mounted(area: ImageArea, script: &[u8]) {
    let scene = Scene::get();
    let disk = Arc::new(scene.disk(damage(scene, area, script)));
    if let Ok(host) = Host::mount(&disk, 0) {
        walk(&host, WalkOptions { change: true });
        let _ = host.unmount();
    }
}

/// All metadata: replay of three dirty journals, mount, reads, changes, unmount.
pub fn mount(script: &[u8]) {
    mounted(ImageArea::All, script);
}

/// Only the superblock copies.
pub fn superblock(script: &[u8]) {
    let scene = Scene::get();
    let disk = scene.disk(damage(scene, ImageArea::Super, script)).only(&[]);
    if let Ok((_, sb)) = superblock::read_superblock(&disk) {
        assert!(sb.total_blocks <= crate::scene::BLOCKS);
        assert!((0..sb.slots as Slot).all(|s| sb.ag_of(sb.orphan_dir(s)).is_some()) && sb.ag_of(sb.root_ino).is_some());
    }
    let _ = luna_label::content::identify(&disk);
    let _ = check::quick(&disk);
    mounted(ImageArea::Super, script);
}

/// Only headers and bitmaps of groups.
pub fn groups(script: &[u8]) {
    mounted(ImageArea::Groups, script);
}

/// Only inodes.
pub fn inodes(script: &[u8]) {
    mounted(ImageArea::Inodes, script);
}

/// Only extent trees and inodes of files.
pub fn extents(script: &[u8]) {
    mounted(ImageArea::Extents, script);
}

/// Only directory trees and inodes of directories.
pub fn dirs(script: &[u8]) {
    mounted(ImageArea::Dirs, script);
}

/// Only extended attributes and their inodes.
pub fn xattrs(script: &[u8]) {
    mounted(ImageArea::Xattrs, script);
}

/// Replays damaged journals. Only blocks of groups and the header of the journal may be written, and a second replay
/// must not change other blocks.
pub fn replay(script: &[u8]) {
    let scene = Scene::get();
    let sb = scene.sb;
    let change = damage(scene, ImageArea::Journal, script);
    for slot in 0..sb.slots as Slot {
        let (start, _) = sb.journal_region(slot);
        let homes = [sb.homes(), start..start + 1];
        let disk = scene.disk(change.clone()).only(&homes);
        for proof in [ReplayProof::Fenced(Fenced::attest(slot, 1, 5)), ReplayProof::FirstMount] {
            once(&disk, slot, proof);
        }
        let first = disk.changes();
        once(&disk, slot, ReplayProof::FirstMount);
        assert_eq!(first.len(), disk.changes().len(), "the second replay wrote other blocks");
    }
}

fn once(disk: &GuardDisk, slot: Slot, proof: ReplayProof) {
    let scene = Scene::get();
    let region = scene.sb.journal_region(slot);
    let _ = luna_journal::inspect(disk, crate::scene::VOLUME, region, slot);
    let Ok(mut plan) = luna_journal::plan(disk, crate::scene::VOLUME, region, scene.sb.homes(), slot, proof) else { return };
    let clock = Cell::new(0u64);
    let sleep = |long: Duration| clock.set(clock.get() + long.as_millis() as u64);
    let writes = InFlightWrites { limit_ms: 50, now_ms: &|| clock.get(), sleep: &sleep };
    let refused = plan.replay(disk, &writes).is_err();
    if refused && plan.gap().is_some() {
        plan.accept_gap();
        let _ = plan.replay(disk, &writes);
    }
}

//! Tests of rescues on one LUN: layouts, power failures, and the remains of other volumes. `tests/tests/all/overwritten.rs` has the rest.

use super::one_lun::plan_one;
use super::*;
use crate::check::{self, CheckOptions, Code};
use crate::mkfs::{self, MkfsOptions};
use crate::repair::{self, Did, Event, Level, RepairOptions, mark};
use crate::testkit::{VOLUME, assert_every_slot_mounts, kit_of};
use luna_format::group_copy::{self, COPY_AT};
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_U64, Block, VolumeId, geometry, mbr};
use luna_fs::Volume;
use luna_fs::op::{Cred, create, lookup};
use luna_label::content::{Found, identify};
use luna_label::format0::read;
use luna_label::superblock::read_superblock;
use luna_label::{copies, groups};
use luna_lun::memory::MemoryDisk;
use luna_lun::recording::RecordingDisk;
use luna_lun::{Disk, Durability};
use std::sync::Arc;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const OPTIONS: RescueOptions = RescueOptions { volume: None, now_ns: 1, hash_key: [11; 16], link_secret: [12; 32], lun_id: [13; 16] };

/// Creates a volume of `bytes` at the start of `disk`.
fn format(disk: &dyn Disk, bytes: u64, slots: u32, volume: VolumeId) -> Superblock {
    let options = MkfsOptions { label: "vms".into(), slots, volume, hash_key: [3; 16], link_secret: [4; 32], now_ns: 5 };
    let sb = mkfs::plan(&MemoryDisk::new(bytes), &options).unwrap();
    mkfs::make(disk, &options, sb, &mut |_, _| {}).unwrap().sb
}

fn edit(disk: &dyn Disk, address: u64, change: impl FnOnce(&mut Block)) {
    let mut block = read(disk, address).unwrap();
    change(&mut block);
    luna_format::block::reseal(&mut block);
    disk.write_at(&block.0, address * BLOCK_U64, Durability::Plain).unwrap();
}

/// Makes the volume look like one of an earlier release.
fn remove_group_copies(disk: &dyn Disk, sb: &Superblock) {
    group_copy::groups(sb).for_each(|group| edit(disk, sb.ag_region(group).0, |block| block.0[COPY_AT..].fill(0)));
}

/// Grows an unused volume to its whole LUN.
fn grow(disk: &dyn Disk, old: &Superblock) -> Superblock {
    let new = geometry::grown(old, disk.geometry().size_bytes).unwrap();
    groups::add_groups(disk, VOLUME, &new, old.ag_count - 1..new.ag_count).unwrap();
    copies::publish(disk, &new).unwrap();
    new
}

fn overwrite_ends(disk: &dyn Disk, first_bytes: u64) {
    disk.write_zeroes(0, first_bytes).unwrap();
    disk.write_zeroes(disk.geometry().size_bytes - MIB, MIB).unwrap();
}

fn planned(disk: &Arc<MemoryDisk>, options: &RescueOptions) -> Result<Option<Rescue>, RescueError> {
    plan_one("lun".into(), Arc::clone(disk) as _, options)
}

/// Does what `luna fsck -y` does, and writes through `target`.
fn recover(disk: &Arc<MemoryDisk>, target: &dyn Disk, options: &RescueOptions) -> Vec<Did> {
    if let Some(rescue) = planned(disk, options).unwrap() {
        assert_eq!(rescue.doubts, Vec::<String>::new());
        rescue.luns[0].write_to(target).unwrap();
    }
    let mut done = Vec::new();
    let options = RepairOptions { level: Level::All, now_ns: 1, is_clustered: true, progress: None };
    let outcome = repair::run(target, &options, &mut |event| done.extend(if let Event::Did(did) = event { Some(did) } else { None }));
    assert_eq!(outcome.unwrap().refused, None, "{done:#?}");
    mark::mark(target, false, &mut |_| {}).unwrap();
    done
}

/// The fields that addresses are computed from, except those of the front.
fn addresses(sb: &Superblock) -> [u64; 7] {
    [u64::from(sb.slots), sb.journal_start, sb.journal_blocks, sb.ag_start, sb.ag_blocks, sb.groups_end(), sb.root_ino]
}

#[test]
fn the_copy_in_a_group_header_restores_the_whole_superblock() {
    for (bytes, lun_bytes, slots) in [(2 * GIB, 2 * GIB, 2), (3 * GIB, 41 * GIB, 16), (20 << 40, 20 << 40, 64)] {
        let disk = Arc::new(MemoryDisk::new(lun_bytes));
        let made = format(&*disk, bytes, slots, VOLUME);
        let sb = if lun_bytes > bytes { grow(&*disk, &made) } else { made };
        assert!(mbr::is_in(&sb));
        overwrite_ends(&*disk, 200 * MIB);
        assert_eq!(identify(&*disk).unwrap(), Found::Luna(None), "{lun_bytes}");
        let error = read_superblock(&*disk).unwrap_err().to_string();
        assert!(error.contains("luna fsck") && !error.contains("mkfs") && !error.contains("nothing"), "{error}");
        let used_bytes = disk.used_bytes();
        let rescue = planned(&disk, &OPTIONS).unwrap().unwrap();
        assert_eq!(Superblock { incompat: 0, ..rescue.sb }, sb, "{lun_bytes}");
        assert_eq!(disk.used_bytes(), used_bytes, "planning has written to the LUN");
    }
}

#[test]
fn the_layout_is_rebuilt_from_the_blocks_that_survive() {
    // The size at mkfs, the size of the LUN, whether the volume has grown to it, and the slots.
    for (bytes, lun_bytes, has_grown, slots) in [
        (GIB + 7 * MIB, GIB + 7 * MIB, false, 5),
        (900 * MIB, 3 * GIB, true, 7),
        (GIB, 5 * GIB, false, 3),
        (6 * GIB, 30 * GIB, true, 2),
        (16 * GIB, 16 * GIB, false, 2),
    ] {
        let disk = Arc::new(MemoryDisk::new(lun_bytes));
        let made = format(&*disk, bytes, slots, VOLUME);
        let sb = if has_grown { grow(&*disk, &made) } else { made };
        remove_group_copies(&*disk, &sb);
        overwrite_ends(&*disk, 20 * MIB);
        let rescue = planned(&disk, &OPTIONS).unwrap().unwrap();
        assert_eq!(addresses(&rescue.sb), addresses(&sb), "{bytes} bytes on a LUN of {lun_bytes}");
    }
}

/// The names are only in the journal, and need new hashes. The repair is interrupted, and continued with other random keys.
#[test]
fn names_survive_a_power_failure_at_any_point_of_a_rebuild() {
    let kit = kit_of(128 * MIB, 2);
    let sb = *kit.sb();
    let names: Vec<String> = (0..100).map(|number| format!("vm-{number}-disk-with-a-long-name.raw")).collect();
    for name in &names {
        kit.vol.run(|tx| create(tx, sb.root_ino, name.as_bytes(), 0o644, 0, &Cred::default())).unwrap();
    }
    kit.vol.sync_all().unwrap();
    let broken = kit.disk.snapshot();
    remove_group_copies(&broken, &sb);
    overwrite_ends(&broken, sb.journal_start * BLOCK_U64);

    let whole = Arc::new(broken.snapshot());
    let recording = RecordingDisk::new(Arc::clone(&whole) as _);
    let done = recover(&whole, &recording, &OPTIONS);
    assert!(done.iter().any(|did| did.code == Code::D02), "{done:#?}");
    let log = recording.take();
    // The rescue comes first. The ordinary repair has tests of its own, so a few points suffice there.
    for cut in (0..8).chain((8..=log.len()).rev().step_by(log.len() / 5)) {
        let disk = Arc::new(broken.snapshot());
        RecordingDisk::replay(&log[..cut], &*disk).unwrap();
        assert!(cut + 8 > log.len() || !read_superblock(&*disk).is_ok_and(|(_, sb)| !sb.is_under_repair()), "mountable after {cut}");
        recover(&disk, &*disk, &RescueOptions { hash_key: [21; 16], ..OPTIONS });
        assert_every_slot_mounts(&format!("cut off after {cut}"), &disk);
        let volume = Volume::standalone(Arc::clone(&disk) as _, read_superblock(&*disk).unwrap(), 0, 1000).unwrap();
        for name in &names {
            volume.run(|tx| lookup(tx, sb.root_ino, name.as_bytes())).unwrap_or_else(|error| panic!("{name} after {cut}: {error}"));
        }
    }
}

#[test]
fn mkfs_leaves_nothing_of_the_previous_volume() {
    for was_overwritten in [false, true] {
        let disk = Arc::new(MemoryDisk::new(6 * GIB));
        let old = format(&*disk, 6 * GIB, 1, [1; 16]);
        if was_overwritten {
            overwrite_ends(&*disk, 200 * MIB);
        }
        format(&*disk, 6 * GIB, 3, VOLUME);
        assert!((0..old.ag_count).all(|group| read(&*disk, old.ag_region(group).0).unwrap().header().volume != [1; 16]));
        overwrite_ends(&*disk, 200 * MIB);
        assert_eq!(planned(&disk, &OPTIONS).unwrap().unwrap().volume, VOLUME);
    }
}

#[test]
fn another_volume_on_the_lun_is_never_taken_for_this_one() {
    let inner = MemoryDisk::new(GIB);
    let inner_sb = format(&inner, GIB, 1, [1; 16]);
    let outer = MemoryDisk::new(2 * GIB);
    format(&outer, 2 * GIB, 2, VOLUME);
    overwrite_ends(&outer, 200 * MIB);
    let with_inner_groups = |offset: u64| {
        let disk = Arc::new(outer.snapshot());
        for address in (1..inner_sb.ag_count).map(|group| inner_sb.ag_region(group).0) {
            disk.write_at(&read(&inner, address).unwrap().0, offset + address * BLOCK_U64, Durability::Plain).unwrap();
        }
        disk
    };
    assert_eq!(planned(&with_inner_groups(300 * MIB), &OPTIONS).unwrap().unwrap().volume, VOLUME, "a volume in a disk image");

    // At their own addresses, as the mkfs of an earlier release leaves them.
    let disk = with_inner_groups(0);
    assert!(matches!(planned(&disk, &OPTIONS), Err(RescueError::Ambiguous(all)) if all.len() == 2));
    assert_eq!(planned(&disk, &RescueOptions { volume: Some(VOLUME), ..OPTIONS }).unwrap().unwrap().volume, VOLUME);
}

#[test]
fn one_lun_of_a_larger_volume_is_not_rebuilt_as_the_whole() {
    let whole = MemoryDisk::new(3 * GIB);
    let sb = format(&whole, 3 * GIB, 2, VOLUME);
    remove_group_copies(&whole, &sb);
    let first = Arc::new(MemoryDisk::new(2 * GIB));
    for address in (1..3).map(|group| sb.ag_region(group).0) {
        first.write_at(&read(&whole, address).unwrap().0, address * BLOCK_U64, Durability::Plain).unwrap();
    }
    assert!(matches!(planned(&first, &OPTIONS), Err(RescueError::NotWhole)));
}

#[test]
fn a_repair_keeps_the_copies_in_the_group_headers() {
    let disk = Arc::new(MemoryDisk::new(GIB));
    let sb = format(&*disk, GIB, 2, VOLUME);
    let address = sb.ag_region(1).0;
    let copy = group_copy::GroupCopy::read(&read(&*disk, address).unwrap()).unwrap();
    // The number of free blocks.
    edit(&*disk, address, |block| block.0[80] ^= 1);
    assert!(!check::run(&*disk, &CheckOptions::default(), &mut |_| {}).unwrap().is_clean());
    recover(&disk, &*disk, &OPTIONS);
    assert!(copy.is_in(&read(&*disk, address).unwrap()));
}

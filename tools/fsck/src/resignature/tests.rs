//! Tests of a resignature: it keeps every file, shares nothing with the original, and survives a power failure at any point.

use super::*;
use crate::check::{self, CheckOptions};
use crate::mkfs::{self, MkfsOptions};
use crate::testkit::VOLUME;
use luna_format::{BlockNo, CheckError};
use luna_fs::Volume;
use luna_fs::op::{Cred, create};
use luna_label::superblock::{SuperblockError, read_superblock};
use luna_lun::Durability;
use luna_lun::faulty::{FaultyDisk, Operation, Verdict};
use luna_lun::memory::MemoryDisk;
use luna_lun::recording::{Event, RecordingDisk};
use std::sync::atomic::{AtomicU64, Ordering};

const NEW_VOLUME: VolumeId = [0x5a; 16];
const FILES: u64 = 5;
const LUN_BYTES: u64 = 96 << 20;

fn devices(disks: impl IntoIterator<Item = Arc<dyn Disk>>) -> Vec<Device> {
    let device = |(number, disk)| Device { disk, name: format!("/dev/copy{number}"), identifiers: vec![format!("naa.0{number}")] };
    disks.into_iter().enumerate().map(device).collect()
}

fn plain(disks: &[Arc<MemoryDisk>]) -> Vec<Device> {
    devices(disks.iter().map(|disk| Arc::clone(disk) as Arc<dyn Disk>))
}

fn snapshot(disks: &[Arc<MemoryDisk>]) -> Vec<Arc<MemoryDisk>> {
    disks.iter().map(|disk| Arc::new(disk.snapshot())).collect()
}

/// The volume as a host would open it. The first LUN has the front.
fn open(devices: &[Device]) -> Result<Arc<Span>, ResignatureError> {
    let mut by_number: Vec<_> = devices.iter().map(|device| Some(Lun::inline(Arc::clone(&device.disk)))).collect();
    by_number.resize(MAX_LUNS, None);
    Ok(match luns::read_valid(&*devices[0].disk)? {
        Some((_, _, map)) => Span::new(Arc::new(map), by_number),
        None => Span::of_one(Lun::inline(Arc::clone(&devices[0].disk))),
    })
}

/// A copy of a mounted volume, whose files are only in the journal.
fn copy_of_mounted_volume(lun_count: usize) -> Vec<Arc<MemoryDisk>> {
    let disks: Vec<_> = (0..lun_count).map(|_| Arc::new(MemoryDisk::new(LUN_BYTES))).collect();
    let options = MkfsOptions { label: "old".into(), slots: 1, volume: VOLUME, hash_key: [3; 16], link_secret: [4; 32], now_ns: 1 };
    let named: Vec<_> = disks.iter().map(|disk| (Lun::inline(Arc::clone(disk) as _), "/dev/original".to_owned())).collect();
    match &disks[..] {
        [disk] => mkfs::run(&**disk, &options, &mut |_, _| {}),
        _ => mkfs::run_over(&named, &options, (true, 0, mkfs::InitialSettings::default()), &mut |_, _| {}),
    }
    .expect("a volume");
    let span = open(&plain(&disks)).expect("the volume");
    let found = read_superblock(&*span).expect("a superblock");
    let volume = Volume::standalone(span, found, 0, 1).expect("a mount");
    for number in 0..FILES {
        let name = number.to_string();
        volume.run(|tx| create(tx, volume.sb().root_ino, name.as_bytes(), 0o644, 0, &Cred::default())).expect("a file");
    }
    volume.journal.flush_to(volume.journal.running()).expect("a flush");
    snapshot(&disks)
}

/// What the command does, whether or not it was interrupted before.
fn resignature(devices: &[Device]) -> Result<(), ResignatureError> {
    if Unfinished::find(devices)?.is_none() {
        let span = open(devices)?;
        if read_superblock(&*span)?.0 == NEW_VOLUME {
            return Ok(());
        }
        drop_members(&*span, false)?;
        begin(&span, devices, &Signature { volume: NEW_VOLUME, link_secret: [9; 32], label: "new".into() })?;
    }
    Unfinished::find(devices)?.expect("it has begun").finish(devices, &|| {})
}

fn inodes_if_clean(devices: &[Device]) -> u64 {
    let mut findings = Vec::new();
    let span = open(devices).expect("the volume");
    let summary = check::run(&*span, &CheckOptions::default(), &mut |finding| findings.push(finding.to_string())).expect("a check");
    assert!(summary.is_clean(), "{findings:?}");
    summary.inodes
}

fn assert_is_new_volume(devices: &[Device], old: &Superblock, inodes: u64) {
    for device in devices {
        let (volume, sb) = read_superblock(&*device.disk).expect("a superblock");
        assert!(volume == NEW_VOLUME && sb.label_text() == "new" && sb.link_secret != old.link_secret && sb.lun_id != old.lun_id);
        let lun = luna_label::devices::volume_lun(&*device.disk).expect("a LUN of the volume");
        assert_eq!(luna_label::identity::recorded(&*device.disk, lun), device.identifiers);
    }
    assert_eq!(inodes_if_clean(devices), inodes);
    let volume = open(devices).expect("the new volume");
    let (_, sb) = read_superblock(&*volume).expect("a superblock");
    let copy = luna_label::traces::Grid::of(NEW_VOLUME, &sb).newest_copy(&*volume).expect("a read").expect("a copy in a group header");
    assert!(copy.sb.label_text() == "new" && copy.sb.link_secret == sb.link_secret, "a group header has the secret of the original");
}

/// Runs until the power fails during change number `cut`, counted over all LUNs. Each write since the last flush of its LUN is then lost,
/// torn or complete. Returns `None` if the resignature ends before.
fn after_power_failure(copy: &[Arc<MemoryDisk>], cut: u64) -> Option<Vec<Arc<MemoryDisk>>> {
    let recorders: Vec<_> = snapshot(copy).into_iter().map(|disk| Arc::new(RecordingDisk::new(disk))).collect();
    let changes = Arc::new(AtomicU64::new(0));
    let failing = |recorder: &Arc<RecordingDisk>| {
        let changes = Arc::clone(&changes);
        let rule = move |_, operation| match operation {
            Operation::Read { .. } => Verdict::Pass,
            _ if changes.fetch_add(1, Ordering::SeqCst) < cut => Verdict::Pass,
            _ => Verdict::Fail,
        };
        Arc::new(FaultyDisk::new(Arc::clone(recorder) as _, Box::new(rule))) as Arc<dyn Disk>
    };
    resignature(&devices(recorders.iter().map(failing))).err()?;
    let mut rng = fastrand::Rng::with_seed(cut);
    let left = snapshot(copy);
    for (disk, recorder) in left.iter().zip(&recorders) {
        let log = recorder.take();
        let flushed = log.iter().rposition(|event| *event == Event::Flush).unwrap_or(0);
        for (number, event) in log.iter().enumerate() {
            match event {
                Event::Write { offset, data, durability: Durability::Plain } if number >= flushed => {
                    let mut torn = vec![0; data.len()];
                    disk.read_at(&mut torn, *offset).expect("a read");
                    torn.chunks_mut(512).zip(data.chunks(512)).filter(|_| rng.bool()).for_each(|(old, new)| old.copy_from_slice(new));
                    disk.write_at(&torn, *offset, Durability::Plain).expect("a write");
                }
                durable => RecordingDisk::replay(std::slice::from_ref(durable), &**disk).expect("a write"),
            }
        }
    }
    Some(left)
}

#[test]
fn a_resignature_continues_after_a_power_failure_at_any_point() {
    for lun_count in [1, 2] {
        let copy = copy_of_mounted_volume(lun_count);
        let (_, old) = read_superblock(&*copy[0]).expect("a superblock");
        let replayed = plain(&snapshot(&copy));
        assert_eq!(drop_members(&*open(&replayed).expect("the volume"), true).expect("a replay"), 1);
        let inodes = inodes_if_clean(&replayed);
        assert!(inodes > FILES);

        let mut marked_states = 0;
        for (cut, left) in (0..).map_while(|cut| Some((cut, after_power_failure(&copy, cut)?))) {
            let devices = plain(&left);
            let is_marked = matches!(read_superblock(&*left[0]), Err(SuperblockError::Resignature(_)));
            assert_eq!(Unfinished::find(&devices).expect("a search").is_some(), is_marked, "cut {cut}");
            marked_states += u32::from(is_marked);
            resignature(&devices).unwrap_or_else(|error| panic!("cut {cut}: {error}"));
            assert_is_new_volume(&devices, &old, inodes);
        }
        assert!(marked_states > 10, "{marked_states}");
    }
}

#[test]
fn an_interrupted_resignature_never_continues_on_a_lun_of_the_original() {
    let original = copy_of_mounted_volume(2);
    let copy = snapshot(&original);
    let span = open(&plain(&copy)).expect("the volume");
    drop_members(&*span, false).expect("a replay");
    begin(&span, &plain(&copy), &Signature { volume: NEW_VOLUME, link_secret: [9; 32], label: String::new() }).expect("the mark");
    let find = |disks: &[&Arc<MemoryDisk>]| Unfinished::find(&devices(disks.iter().map(|disk| Arc::clone(*disk) as Arc<dyn Disk>)));
    assert!(matches!(find(&[&copy[0], &original[1]]), Err(ResignatureError::Foreign(_))));
    assert!(matches!(find(&[&copy[0]]), Err(ResignatureError::Missing(1))));
    assert!(matches!(find(&[&copy[1], &copy[0]]), Ok(Some(_))));
}

#[test]
fn damage_stays_as_it_is() {
    let copy = copy_of_mounted_volume(1);
    let (_, sb) = read_superblock(&*copy[0]).expect("a superblock");
    let damaged_at = |address: BlockNo| {
        let disks = snapshot(&copy);
        let mut block = read_block(&*disks[0], address).expect("a read");
        block.0[3000] ^= 1;
        write_durably(&*disks[0], address, &block).expect("a write");
        plain(&disks)
    };
    let inode = damaged_at(sb.orphan_ino);
    resignature(&inode).expect("a resignature");
    let mut block = read_block(&*inode[0].disk, sb.orphan_ino).expect("a read");
    std::assert_matches!(luna_format::peek(&block, &NEW_VOLUME, sb.orphan_ino), Err(CheckError::Checksum { .. }));
    block.0[3000] ^= 1;
    assert!(luna_format::peek(&block, &NEW_VOLUME, sb.orphan_ino).is_ok());

    let header = damaged_at(sb.ag_region(sb.ag_count - 1).0);
    std::assert_matches!(resignature(&header), Err(ResignatureError::Damaged(_)));
    assert_eq!(read_superblock(&*header[0].disk).expect("fsck can still open it").0, VOLUME);
}

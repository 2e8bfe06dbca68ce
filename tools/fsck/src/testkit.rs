//! Test volumes in memory, mounted by the real file system: create, unmount and mount, crash and replay.
//!
//! Invariant: after [`Kit::crash`] only the content of the disk is left.

use crate::mkfs::{self, MkfsOptions};
use luna_format::cluster::{Record, newest_record};
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_U64, Block, BlockNo, Kind, Slot, Stamp, VolumeId, seal};
use luna_fs::Volume;
use luna_journal::{InFlightWrites, ReplayProof};
use luna_label::superblock::read_superblock;
use luna_lun::memory::MemoryDisk;
use luna_lun::{Disk, Durability};
use std::sync::Arc;

pub(crate) const VOLUME: VolumeId = [7; 16];

pub(crate) struct Kit {
    pub(crate) disk: Arc<MemoryDisk>,
    pub(crate) vol: Arc<Volume>,
    pub(crate) incarnation: u64,
}

/// A new volume of `bytes` bytes for `slots` hosts, mounted in slot 0.
pub(crate) fn kit_of(bytes: u64, slots: u32) -> Kit {
    kit_on_a_longer_lun(bytes, bytes, slots)
}

/// A volume for a LUN of `bytes` bytes, on a LUN that has grown to `lun` bytes.
pub(crate) fn kit_on_a_longer_lun(bytes: u64, lun: u64, slots: u32) -> Kit {
    let disk = Arc::new(MemoryDisk::new(lun));
    let options = MkfsOptions {
        label: "test".into(),
        slots,
        volume: VOLUME,
        hash_key: [3; 16],
        link_secret: [4; 32],
        now_ns: 1_700_000_000_000_000_000,
    };
    let sb = mkfs::plan(&MemoryDisk::new(bytes), &options).expect("plan");
    mkfs::make(&*disk, &options, sb, &mut |_, _| {}).expect("mkfs");
    mount(disk, 0, 1)
}

/// Mounts each slot with the incarnation that the membership log gives to its next host, and reads the root directory.
pub(crate) fn assert_every_slot_mounts(what: &str, disk: &MemoryDisk) {
    let disk = Arc::new(disk.snapshot());
    let (volume, sb) = read_superblock(&*disk).expect("superblock");
    assert!(!sb.is_under_repair(), "{what}: the repair mark is set");
    let read = |address| luna_label::format0::read(&*disk, address).expect("read");
    let log: Vec<Block> = (sb.log_start..sb.log_start + sb.log_blocks).map(read).collect();
    let record = newest_record(&log, volume, &sb).expect("a log").unwrap_or_else(Record::genesis);
    for slot in 0..sb.slots as Slot {
        let incarnation = record.slots[usize::from(slot)].incarnation + 1;
        let mounted = Volume::standalone(disk.clone(), (volume, sb), slot, incarnation);
        let mounted = mounted.unwrap_or_else(|error| panic!("{what}: slot {slot} does not mount: {error}"));
        mounted.run(|tx| luna_fs::metadata::inode::get(tx, sb.root_ino)).unwrap_or_else(|error| panic!("{what}: no root: {error}"));
    }
}

/// Writes a block of slot 0 with a layout that only a newer version knows.
pub(crate) fn write_newer(disk: &MemoryDisk, kind: Kind, block: BlockNo) {
    let mut b = Block::zeroed();
    seal(&mut b, &Stamp { kind, volume: VOLUME, block, owner: 0, version: 1, writer: 0, epoch: 0 });
    b.0[10] = 2;
    luna_format::block::reseal(&mut b);
    disk.write_at(&b.0, block * BLOCK_U64, Durability::Plain).expect("write");
}

fn mount(disk: Arc<MemoryDisk>, slot: Slot, incarnation: u64) -> Kit {
    let found = read_superblock(&*disk).expect("superblock");
    let vol = Volume::standalone(disk.clone(), found, slot, incarnation).expect("journal");
    Kit { disk, vol, incarnation }
}

impl Kit {
    pub(crate) fn sb(&self) -> Arc<Superblock> {
        self.vol.sb()
    }

    /// Writes everything back, closes the journal, and mounts again.
    pub(crate) fn remount(self) -> Self {
        self.vol.checkpoint().expect("checkpoint");
        self.vol.journal.close().expect("close");
        mount(self.disk, self.vol.slot, self.incarnation + 1)
    }

    /// Simulates a power failure: drops everything that is only in memory, replays the journal, and mounts again.
    pub(crate) fn crash(self) -> Self {
        let (disk, slot) = (Arc::new(self.disk.snapshot()), self.vol.slot);
        let (_, sb) = read_superblock(&*disk).expect("superblock");
        let plan = luna_journal::plan(&*disk, VOLUME, sb.journal_region(slot), sb.homes(), slot, ReplayProof::FirstMount).expect("plan");
        plan.replay(&*disk, &InFlightWrites::NONE).expect("replay");
        let now = luna_journal::inspect(&*disk, VOLUME, sb.journal_region(slot), slot).expect("header");
        mount(disk, slot, now.incarnation)
    }
}

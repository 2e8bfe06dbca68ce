//! A volume in memory for the tests of this crate. Tests can remount it, or crash it and replay its journal.
//!
//! Invariant: [`Kit::crash`] keeps only the disk, nothing from memory.
//!
//! Tests with several hosts use [`hosts`].

pub(crate) mod full;
pub(crate) mod hosts;
pub(crate) mod slow;

use crate::volume::Volume;
use luna_format::ag::{self, AgHeader, SegmentType};
use luna_format::superblock::Superblock;
use luna_format::{Block, BlockNo, Expect, HEADER_BYTES, Kind, Slot, VolumeId};
use luna_fsck::mkfs::{self, MkfsOptions};
use luna_journal::{InFlightWrites, ReplayProof};
use luna_label::superblock::read_superblock;
use luna_lun::memory::MemoryDisk;
use luna_lun::{Disk, Durability, Geometry};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Identity of the test volumes.
pub(crate) const VOLUME: VolumeId = [7; 16];

pub(crate) struct Kit {
    pub(crate) disk: Arc<MemoryDisk>,
    pub(crate) vol: Arc<Volume>,
    pub(crate) incarnation: u64,
}

/// A new volume of 1 GiB for 4 hosts, mounted in slot 0.
pub(crate) fn kit() -> Kit {
    kit_of(1 << 30, 4)
}

fn options(slots: u32) -> MkfsOptions {
    MkfsOptions { label: "test".into(), slots, volume: VOLUME, hash_key: [3; 16], link_secret: [4; 32], now_ns: 1_700_000_000_000_000_000 }
}

/// A new volume of `bytes` for `slots` hosts, mounted in slot 0.
pub(crate) fn kit_of(bytes: u64, slots: u32) -> Kit {
    let disk = Arc::new(MemoryDisk::new(bytes));
    mkfs::run(&*disk, &options(slots), &mut |_, _| {}).expect("mkfs");
    mount(disk, 0, 1)
}

/// A new volume with `groups` groups of 4 MiB, mounted in slot 0 of 4.
pub(crate) fn kit_of_small_groups(groups: u64) -> Kit {
    let blocks = 4 * ag::SEGMENT_BLOCKS;
    let disk = Arc::new(MemoryDisk::new((groups * blocks + (1 << 17)) * luna_format::BLOCK_U64));
    let mut sb = mkfs::plan(&*disk, &options(4)).expect("plan");
    (sb.chunk_shift, sb.ag_blocks, sb.ag_count) = (ag::SEGMENT_BLOCKS.ilog2(), blocks, groups);
    sb.root_ino = sb.ag_start + 1 + sb.bitmaps();
    sb.orphan_ino = sb.root_ino + 1;
    mkfs::make(&*disk, &options(4), sb, &mut |_, _| {}).expect("mkfs");
    mount(disk, 0, 1)
}

/// A volume for a LUN of `bytes`, on a LUN that has grown to `lun` bytes. Also returns the superblock.
pub(crate) fn kit_on_a_longer_lun(bytes: u64, lun: u64) -> (Kit, Superblock) {
    let (disk, o) = (Arc::new(MemoryDisk::new(lun)), options(4));
    let sb = mkfs::plan(&MemoryDisk::new(bytes), &o).expect("plan");
    mkfs::make(&*disk, &o, sb, &mut |_, _| {}).expect("mkfs");
    (mount(disk, 0, 1), sb)
}

/// Mounts a clean volume.
pub(crate) fn mount(disk: Arc<MemoryDisk>, slot: Slot, incarnation: u64) -> Kit {
    let wrapper: Arc<dyn Disk> = disk.clone();
    mount_through(wrapper, disk, slot, incarnation)
}

/// Mounts a clean volume. All requests pass through `wrapper`, which uses `disk`.
pub(crate) fn mount_through(wrapper: Arc<dyn Disk>, disk: Arc<MemoryDisk>, slot: Slot, incarnation: u64) -> Kit {
    let (id, sb) = read_superblock(&*disk).expect("superblock");
    let vol = Volume::standalone(wrapper, (id, sb), slot, incarnation).expect("journal");
    Kit { disk, vol, incarnation }
}

/// A request to the LUN: offset and length in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Read(u64, u64),
    Write(u64, u64),
    Discard(u64, u64),
    Zeroes(u64, u64),
    Flush,
}

type Hook = (Box<dyn Fn(&Request) -> bool + Send>, Box<dyn FnOnce() + Send>);

/// A disk that records each request. A test can run a function before a chosen request.
pub(crate) struct HookDisk {
    inner: Arc<MemoryDisk>,
    log: Mutex<Vec<Request>>,
    hook: Mutex<Option<Hook>>,
    /// Writes in flight, and the highest number of them since the start.
    writes: Mutex<(usize, usize)>,
    /// Time that each write takes, in ms.
    pub(crate) write_ms: AtomicU64,
}

impl HookDisk {
    pub(crate) fn new(inner: Arc<MemoryDisk>) -> Arc<Self> {
        Arc::new(Self { inner, log: Mutex::default(), hook: Mutex::default(), writes: Mutex::default(), write_ms: AtomicU64::new(0) })
    }

    /// Calls `act` before the next request for which `when` returns true.
    pub(crate) fn once(&self, when: impl Fn(&Request) -> bool + Send + 'static, act: impl FnOnce() + Send + 'static) {
        *self.hook.lock() = Some((Box::new(when), Box::new(act)));
    }

    /// Whether `act` was called.
    pub(crate) fn is_done(&self) -> bool {
        self.hook.lock().is_none()
    }

    /// The highest number of writes that were in flight at the same time.
    pub(crate) fn most_writes(&self) -> usize {
        self.writes.lock().1
    }

    /// Number of requests since the last call of [`Self::take`].
    pub(crate) fn requests(&self) -> usize {
        self.log.lock().len()
    }

    /// Returns the requests since the last call.
    pub(crate) fn take(&self) -> Vec<Request> {
        std::mem::take(&mut *self.log.lock())
    }

    fn note(&self, r: Request) {
        self.log.lock().push(r);
        let mut hook = self.hook.lock();
        let act = if hook.as_ref().is_some_and(|(when, _)| when(&r)) { hook.take() } else { None };
        drop(hook);
        if let Some((_, act)) = act {
            act();
        }
    }
}

impl Disk for HookDisk {
    fn geometry(&self) -> Geometry {
        self.inner.geometry()
    }

    fn describe(&self) -> String {
        self.inner.describe()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> luna_lun::Result<()> {
        self.note(Request::Read(offset, buf.len() as u64));
        self.inner.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> luna_lun::Result<()> {
        let begin = |(now, most): &mut (usize, usize)| (*now, *most) = (*now + 1, (*most).max(*now + 1));
        begin(&mut self.writes.lock());
        self.note(Request::Write(offset, buf.len() as u64));
        let ms = self.write_ms.load(Ordering::Relaxed);
        if ms > 0 {
            std::thread::sleep(Duration::from_millis(ms));
        }
        let done = self.inner.write_at(buf, offset, durability);
        self.writes.lock().0 -= 1;
        done
    }

    fn flush(&self) -> luna_lun::Result<()> {
        self.note(Request::Flush);
        self.inner.flush()
    }

    fn discard(&self, offset: u64, len: u64) -> luna_lun::Result<()> {
        self.note(Request::Discard(offset, len));
        self.inner.discard(offset, len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> luna_lun::Result<()> {
        self.note(Request::Zeroes(offset, len));
        self.inner.write_zeroes(offset, len)
    }
}

/// Like [`kit_of`], with a [`HookDisk`] between volume and disk.
pub(crate) fn kit_watched(bytes: u64, slots: u32) -> (Kit, Arc<HookDisk>) {
    let Kit { disk, vol, incarnation } = kit_of(bytes, slots);
    vol.journal.close().expect("close");
    let watch = HookDisk::new(Arc::clone(&disk));
    (mount_through(watch.clone(), disk, 0, incarnation + 1), watch)
}

/// Replays the journal of a failed host and mounts the volume in its slot.
pub(crate) fn recover(disk: Arc<MemoryDisk>, slot: Slot) -> Kit {
    let (_, sb) = read_superblock(&*disk).expect("superblock");
    let plan = luna_journal::plan(&*disk, VOLUME, sb.journal_region(slot), sb.homes(), slot, ReplayProof::FirstMount).expect("plan");
    plan.replay(&*disk, &InFlightWrites::NONE).expect("replay");
    let now = luna_journal::inspect(&*disk, VOLUME, sb.journal_region(slot), slot).expect("header");
    mount(disk, slot, now.incarnation)
}

impl Kit {
    pub(crate) fn sb(&self) -> Arc<Superblock> {
        self.vol.sb()
    }

    /// Writes everything back, closes the journal and mounts again.
    pub(crate) fn remount(self) -> Self {
        self.vol.checkpoint().expect("checkpoint");
        self.vol.journal.close().expect("close");
        mount(self.disk, self.vol.slot, self.incarnation + 1)
    }

    /// Simulates a crash of the host, not of the LUN: all completed writes survive, also without a flush. Replays the
    /// journal and mounts again.
    pub(crate) fn crash(self) -> Self {
        recover(Arc::new(self.disk.snapshot()), self.vol.slot)
    }
}

/// Blocks that the bitmaps on the LUN mark as in use. Group headers and bitmap blocks are not included.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Used {
    /// Blocks in Data segments.
    pub(crate) data: BTreeSet<BlockNo>,
    /// Blocks in Meta segments.
    pub(crate) meta: BTreeSet<BlockNo>,
}

/// Writes back all metadata of a mounted volume, and returns a copy of its disk. Checks need the copy, because background threads keep
/// changing the disk itself, and a check of it could see half of a write-back.
pub(crate) fn checkpointed_copy(volume: &Volume, disk: &MemoryDisk) -> MemoryDisk {
    loop {
        volume.checkpoint().expect("checkpoint");
        let _turn = volume.writeback.take();
        let meta = volume.meta.lock();
        let (_, dirty_blocks) = meta.counts();
        if dirty_blocks == 0 {
            return disk.snapshot();
        }
    }
}

/// Reads all groups from the disk, not from the cache. Checks the counters and the segment types against the bitmaps.
/// All metadata must be written back before.
pub(crate) fn audit(disk: &dyn Disk) -> Used {
    let (id, sb) = read_superblock(disk).expect("superblock");
    let mut used = Used::default();
    for n in 0..sb.ag_count {
        let (start, blocks) = sb.ag_region(n);
        let read = |block: BlockNo, kind| {
            let mut b = Block::zeroed();
            disk.read_at(&mut b.0, block * luna_format::BLOCK_U64).expect("read");
            luna_format::open(&b, &Expect { kind, volume: id, block, owner: Some(n) }).expect("group block");
            b
        };
        let header = read(start, Kind::AgHeader);
        let h = *header.view::<AgHeader>(HEADER_BYTES).expect("fits");
        let own = 1 + sb.bitmaps();
        if h.flags & ag::AG_BITMAP_UNINIT != 0 {
            assert_eq!(h.free, blocks - own, "group {n} never used");
            continue;
        }
        let maps: Vec<Block> = (1..own).map(|m| read(start + m, Kind::AgBitmap)).collect();
        let bit = |rel: u64| {
            let (map, at) = (rel / ag::BITS_PER_BITMAP, rel % ag::BITS_PER_BITMAP);
            maps[map as usize].0[HEADER_BYTES + at as usize / 8] & (1 << (at % 8)) != 0
        };
        let (mut free, mut free_meta) = (0, 0);
        for rel in 0..blocks {
            let t = ag::segment(&header.0, rel / ag::SEGMENT_BLOCKS);
            match (bit(rel), t) {
                (true, _) if rel < own => {}
                (true, SegmentType::Data) => drop(used.data.insert(start + rel)),
                (true, SegmentType::Meta) => drop(used.meta.insert(start + rel)),
                (true, SegmentType::Gone) => {}
                (true, SegmentType::Free) => panic!("group {n}: block {rel} in use in a free segment"),
                (false, _) => {
                    assert!(rel >= own, "group {n}: its own block {rel} is free");
                    free += 1;
                    free_meta += u64::from(t == SegmentType::Meta);
                }
            }
        }
        assert_eq!((h.free, h.free_meta), (free, free_meta), "counters of group {n}");
        for s in 0..blocks.div_ceil(ag::SEGMENT_BLOCKS) {
            let range = s * ag::SEGMENT_BLOCKS..((s + 1) * ag::SEGMENT_BLOCKS).min(blocks);
            let data = ag::segment(&header.0, s) == SegmentType::Data;
            assert!(!data || range.clone().any(bit), "group {n}: data segment {s} is empty");
        }
    }
    used
}

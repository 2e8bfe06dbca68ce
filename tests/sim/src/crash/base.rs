//! The volumes at the start of the workloads. The production code creates them once. Free space is filled with foreign bytes.
//!
//! There are two: one with free space, and one that is almost full, so that freed blocks are reused at once. Both can have a snapshot,
//! and a disk for guests.
//!
//! Invariant: the journals are clean, all metadata is written back, and the content is always the same.

use super::hosts::{Hosts, VOLUME};
use super::image::{Image, ImageDisk, SIZE};
use super::model::Model;
use super::work::{self, BASE, GUEST_BASE, VERSION_BASE};
use luna_format::ag::{self, AG_BITMAP_UNINIT, AgHeader, SegmentType};
use luna_format::quota::{Amount, NO_LIMIT};
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_U64, Block, BlockNo, HEADER_BYTES};
use luna_fs::metadata::quota;
use luna_fsck::mkfs::{self, MkfsOptions};
use luna_lun::Disk;
use std::ops::Range;

/// Number of slots. Many slots make the journals short.
const SLOTS: u32 = 8;
/// Free data blocks on the full volume.
const FREE_BLOCKS: u64 = 12;

/// A volume, and the model of its content.
pub(super) struct Base {
    pub(super) image: Image,
    pub(super) sb: Superblock,
    pub(super) model: Model,
    /// The hosts of a workload attach its disk.
    pub(super) attach: bool,
}

impl Base {
    pub(super) fn new(full: bool, versions: bool, attach: bool) -> Result<Self, String> {
        assert_eq!(SIZE, luna_format::geometry::MIN_BYTES);
        let disk = ImageDisk::new(Image::empty());
        let options = MkfsOptions {
            label: "crash".into(),
            slots: SLOTS,
            volume: VOLUME,
            hash_key: [3; 16],
            link_secret: [4; 32],
            now_ns: 1_780_000_000 << 30,
        };
        let sb = mkfs::run(&*disk as &dyn Disk, &options, &mut |_, _| {}).map_err(|e| e.to_string())?.sb;
        let image = disk.0.lock().clone().rebase(Vec::new());
        let hosts = Hosts::mount(image, sb, 1, None)?;
        if versions {
            // all that follows is counted, and fsck compares the sum after each crash
            let limit = |tx: &mut luna_fs::metadata::transaction::Tx<'_>| {
                quota::set(tx, tx.sb.root_ino, Amount { blocks: NO_LIMIT, files: NO_LIMIT }).map(|_| ())
            };
            hosts.run_on(0, |fs| fs.run(limit))?.ok_or("the quota is not stored")?.map_err(|e| e.to_string())?;
        }
        let mut model = Model::new();
        for (n, o) in BASE.iter().chain(VERSION_BASE.iter().filter(|_| versions)).chain(GUEST_BASE.iter().filter(|_| attach)).enumerate() {
            let tag = n as u32 + 1;
            match hosts.run_on(0, |fs| work::perform(fs, *o, tag))? {
                Some(Ok(())) => {}
                other => return Err(format!("base: {o:?}: {other:?}")),
            }
            model.perform(*o, tag, 1 + n).ok_or_else(|| format!("base: {o:?} is refused by the model"))?;
        }
        if full {
            hosts.run_on(0, |fs| work::fill(fs, FREE_BLOCKS))?.transpose().map_err(|e| format!("fill: {e}"))?;
        }
        hosts.unmount(0)?;
        let image = hosts.image();
        let stale = free_ranges(&image, &sb);
        Ok(Self { image: image.rebase(stale), sb, model, attach })
    }
}

/// Free blocks that may become data blocks: free blocks of data segments, and all blocks of free segments.
fn free_ranges(image: &Image, sb: &Superblock) -> Vec<Range<BlockNo>> {
    let mut runs: Vec<Range<BlockNo>> = Vec::new();
    let block = |b: BlockNo| {
        let mut out = Block::zeroed();
        image.read(&mut out.0, b * BLOCK_U64);
        out
    };
    for n in 0..sb.ag_count {
        let (start, blocks) = sb.ag_region(n);
        let header = block(start);
        let unused = header.view::<AgHeader>(HEADER_BYTES).is_none_or(|h| h.flags & AG_BITMAP_UNINIT != 0);
        let own = 1 + sb.bitmaps();
        let maps: Vec<Block> = (1..own).map(|m| block(start + m)).collect();
        let used = |rel: u64| {
            let (map, at) = (rel / ag::BITS_PER_BITMAP, rel % ag::BITS_PER_BITMAP);
            maps[map as usize].0[HEADER_BYTES + at as usize / 8] & (1 << (at % 8)) != 0
        };
        for rel in own..blocks {
            let free = match ag::segment(&header.0, rel / ag::SEGMENT_BLOCKS) {
                SegmentType::Free => true,
                SegmentType::Data => unused || !used(rel),
                _ => false,
            };
            match runs.last_mut().filter(|r| free && r.end == start + rel) {
                Some(r) => r.end += 1,
                None if free => runs.push(start + rel..start + rel + 1),
                None => {}
            }
        }
    }
    runs
}

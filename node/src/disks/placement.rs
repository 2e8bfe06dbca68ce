//! Translates the addresses of a volume into ranges of its LUNs' block devices. No I/O.

use luna_format::BLOCK_U64;
use luna_format::map::{LUN_LEAVING, Map};
use luna_sys::mapper::{Number, STRIPE_UNIT_SECTORS, Segment, Stripe, Table};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) const SECTORS_PER_BLOCK: u64 = BLOCK_U64 / 512;
pub(super) const STRIPE_UNIT_BLOCKS: u64 = STRIPE_UNIT_SECTORS / SECTORS_PER_BLOCK;

/// A LUN below a direct mapping.
#[derive(Clone, Copy, Debug)]
pub struct LunDevice {
    /// The LUN's block device.
    pub device: Number,
    /// The LUN's size.
    pub sectors: u64,
    /// The LUN's `minimum_io_size`, in file system blocks.
    pub min_io_blocks: u64,
}

/// Where the blocks of a volume are.
#[derive(Clone, Debug)]
pub struct Placement {
    /// `None` if the volume has always been on LUN 0.
    pub map: Option<Arc<Map>>,
    /// The LUNs that may hold data, by their number in the map.
    pub luns: BTreeMap<usize, LunDevice>,
}

/// Whether data is moving between LUNs. Writes must then reach two locations in order, which a direct mapping cannot do.
pub(crate) fn is_moving(map: &Map) -> bool {
    map.luns.iter().any(|lun| lun.state == LUN_LEAVING) || map.entries.iter().any(|entry| entry.second.flags != 0)
}

impl Placement {
    pub(super) fn min_io_blocks(&self) -> u64 {
        self.luns.values().map(|lun| lun.min_io_blocks).max().unwrap_or(0).max(1)
    }

    pub(super) fn is_striped(&self) -> bool {
        self.map.as_ref().is_some_and(|map| map.entries.iter().any(|entry| entry.first.stripe > 0))
    }

    /// A table that passes each flush on to every LUN, once. It has several targets even for a single LUN.
    pub(super) fn all_luns(&self) -> Table {
        let whole =
            |lun: &LunDevice| Segment { sectors: lun.sectors / STRIPE_UNIT_SECTORS * STRIPE_UNIT_SECTORS, device: lun.device, offset: 0 };
        let segments: Vec<Segment> = self.luns.values().map(whole).collect();
        if let [only] = segments[..] { Table::Flush(only) } else { Table::Linear(segments) }
    }

    /// The size of the LUNs in [`Self::all_luns`].
    pub(super) fn total_sectors(&self) -> u64 {
        self.luns.values().map(|lun| lun.sectors / STRIPE_UNIT_SECTORS * STRIPE_UNIT_SECTORS).sum()
    }

    /// Appends the locations of `len` blocks to `table`. Returns `None` if one of them has no location, or two.
    pub(super) fn append(&self, table: &mut Vec<Stripe>, first_block: u64, len: u64) -> Option<()> {
        let end = first_block + len;
        let mut block = first_block;
        while block < end {
            let stripe = match self.whole_rows(block, end - block) {
                Some(members) => Stripe::Members(members),
                None => Stripe::Linear(self.segment(block, end - block)?),
            };
            block += stripe.sectors() / SECTORS_PER_BLOCK;
            match (table.last_mut(), stripe) {
                (Some(Stripe::Linear(last)), Stripe::Linear(next))
                    if last.device == next.device && last.offset + last.sectors == next.offset =>
                {
                    last.sectors += next.sectors;
                }
                (_, stripe) => table.push(stripe),
            }
        }
        Some(())
    }

    /// The longest start of a range that is contiguous on one LUN.
    fn segment(&self, block: u64, len: u64) -> Option<Segment> {
        let on_lun = |number: u8, address: u64, blocks: u64| {
            let device = self.luns.get(&usize::from(number))?.device;
            Some(Segment { sectors: blocks * SECTORS_PER_BLOCK, device, offset: address * SECTORS_PER_BLOCK })
        };
        let Some(map) = &self.map else { return on_lun(0, block, len) };
        let part = map.part(block, len).filter(|part| part.entry.second.flags == 0)?;
        on_lun(part.entry.first.lun, part.address(part.entry.first), part.blocks)
    }

    /// The members of a stripe that covers the start of a range with whole rows. One target then replaces one segment per MiB.
    fn whole_rows(&self, block: u64, len: u64) -> Option<Box<[Segment]>> {
        let map = self.map.as_ref()?;
        let offset = block.checked_sub(map.start).filter(|offset| offset.is_multiple_of(STRIPE_UNIT_BLOCKS))?;
        let width = 1 << map.entries.get((offset >> map.shift) as usize)?.first.stripe;
        let group_blocks = map.chunk_blocks() * width;
        let rows = len.min(group_blocks - offset % group_blocks) / (width * STRIPE_UNIT_BLOCKS);
        if width == 1 || rows == 0 {
            return None;
        }
        // A row may start at any member. Each member's next unit follows directly on its LUN.
        let member =
            |n| self.segment(block + n * STRIPE_UNIT_BLOCKS, 1).map(|first| Segment { sectors: rows * STRIPE_UNIT_SECTORS, ..first });
        (0..width).map(member).collect()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use luna_format::map::{Entry, LunEntry, MAX_LUNS, Place, WRITTEN};
    use zerocopy::FromZeros;

    pub(in crate::disks) const START: u64 = 2 * STRIPE_UNIT_BLOCKS;
    const CHUNK_MIB: u32 = 8;

    /// A volume that has always had one LUN.
    pub(in crate::disks) fn one_lun(min_io_blocks: u64) -> Placement {
        Placement { map: None, luns: [(0, LunDevice { device: (8, 0), sectors: 1 << 20, min_io_blocks })].into() }
    }

    /// A volume of 32 chunks in random locations on 8 LUNs, in stripes of random width.
    pub(in crate::disks) fn random_placement(rng: &mut fastrand::Rng) -> Placement {
        let mut free: Vec<(u8, u32)> = (0..8).flat_map(|lun| (0..6).map(move |n| (lun, 2 + n * CHUNK_MIB))).collect();
        if rng.bool() {
            rng.shuffle(&mut free);
        }
        let stripes: Vec<u8> = (0..4).flat_map(|_| [rng.u8(0..4); 8]).collect();
        let entries = stripes.iter().zip(free).map(|(stripe, (lun, mib))| Entry::at(lun, mib, *stripe)).collect();
        let shift = (u64::from(CHUNK_MIB) * STRIPE_UNIT_BLOCKS).ilog2();
        let luns = [LunEntry::new_zeroed(); MAX_LUNS];
        let map = Map { version: 1, start: START, shift, blocks: START + (32 << shift) + 1, front: Entry::at(0, 0, 0), luns, entries };
        let lun = |n| (n as usize, LunDevice { device: (8, n), sectors: 1 << 20, min_io_blocks: 1 });
        Placement { map: Some(Arc::new(map)), luns: (0..8).map(lun).collect() }
    }

    /// Where the kernel sends a sector, as `dm-linear` and `dm-stripe` compute it.
    pub(in crate::disks) fn follow(table: &[Stripe], mut sector: u64) -> (Number, u64) {
        for stripe in table {
            match stripe {
                _ if sector >= stripe.sectors() => sector -= stripe.sectors(),
                Stripe::Linear(segment) => return (segment.device, segment.offset + sector),
                Stripe::Members(members) => {
                    let unit = sector / STRIPE_UNIT_SECTORS;
                    let width = members.len() as u64;
                    let member = members[(unit % width) as usize];
                    return (member.device, member.offset + unit / width * STRIPE_UNIT_SECTORS + sector % STRIPE_UNIT_SECTORS);
                }
            }
        }
        panic!("past the end");
    }

    /// Where the daemon sends a sector of the volume.
    pub(in crate::disks) fn locate(placement: &Placement, sector: u64) -> (Number, u64) {
        let Some(map) = &placement.map else { return (placement.luns[&0].device, sector) };
        let part = map.part(sector / SECTORS_PER_BLOCK, 1).expect("a location");
        let place = part.entry.first;
        (placement.luns[&usize::from(place.lun)].device, part.address(place) * SECTORS_PER_BLOCK + sector % SECTORS_PER_BLOCK)
    }

    #[test]
    fn the_kernel_and_the_daemon_agree_on_every_location() {
        let mut striped_targets = 0;
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let placement = random_placement(&mut rng);
            let first = START + rng.u64(..30_000);
            let len = rng.u64(1..35_000);
            let mut table = Vec::new();
            placement.append(&mut table, first, len).expect("all chunks have a location");
            assert_eq!(table.iter().map(Stripe::sectors).sum::<u64>(), len * SECTORS_PER_BLOCK);
            for sector in (0..len * SECTORS_PER_BLOCK).step_by(509) {
                assert_eq!(follow(&table, sector), locate(&placement, first * SECTORS_PER_BLOCK + sector), "seed {seed}");
            }
            assert!(table.len() <= 40, "{} targets for {len} blocks", table.len());
            striped_targets += table.iter().filter(|stripe| matches!(stripe, Stripe::Members(_))).count();
        }
        assert!(striped_targets > 200);
    }

    #[test]
    fn a_chunk_with_two_locations_is_never_mapped() {
        let mut placement = random_placement(&mut fastrand::Rng::with_seed(1));
        let map = Arc::make_mut(placement.map.as_mut().expect("a map"));
        assert!(!is_moving(map));
        map.entries[5].second = Place { flags: WRITTEN, ..Place::default() };
        assert!(is_moving(map));
        assert_eq!(placement.append(&mut Vec::new(), START, 20_000), None);
    }
}

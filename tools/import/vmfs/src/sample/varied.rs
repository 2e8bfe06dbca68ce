//! One datastore with every form of file, for the tests that damage it.

use super::{Block, MIB, Plan, Sample};
use crate::Extent;

impl Sample {
    /// Has 1 GiB on LUN 0, 1 GiB on LUN 1, and 2 GiB on LUN 0 again. Also returns its disks, with their extents.
    pub fn varied(version: u8) -> (Self, Vec<(&'static str, Vec<Extent>)>) {
        let mut me = Self::new(Plan { extents: vec![(0, 4), (1, 4), (0, 8)], ..Plan::new(version, "varied") });
        for (name, bytes) in [("vm/tiny", 100), ("vm/small", 5000), ("vm/log", 300_000)] {
            me.put(name, &vec![b't'; bytes]);
        }
        me.put_mapping("vm/mapping", 8 * MIB);
        (0..16).for_each(|n| me.put(&format!("many/{n}"), b""));
        let blocks = |written: &[u64], unwritten: &[u64]| {
            let mut all: Vec<_> = written.iter().map(|n| (*n, Block::Written(n.to_le_bytes().into()))).collect();
            all.extend(unwritten.iter().map(|n| (*n, Block::Unwritten)));
            all.sort_by_key(|(n, _)| *n);
            all
        };
        me.next_block = 1022;
        let mut disks = vec![("vm/direct", me.put_disk("vm/direct", 7 * MIB + 512, blocks(&[0, 1, 2, 5, 7], &[4])))];
        me.next_block = 2046;
        disks.push(("vm/single", me.put_disk("vm/single", 20 << 30, blocks(&[1, 2, 3, 17_000, 17_001, 20_000], &[9]))));
        // the last one is behind a gap at each level
        let (far, bytes) = me.by_version((2_500_000, 3 << 40), (40_000_000, 42 << 40));
        disks.push(("vm/double", me.put_disk("vm/double", bytes, blocks(&[0, 1, 2, 3, far], &[]))));
        if version == 6 {
            disks.push(("vm/thick", me.put_thick_disk("vm/thick", 514 * MIB, blocks(&[0, 1, 300, 511, 512], &[]))));
        }
        (me, disks)
    }
}

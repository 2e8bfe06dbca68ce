//! The header of the file system, the system files with their tables, and the allocation of new blocks and items.

use super::{
    DESCRIPTOR, MIB, POINTERS, SECOND_POINTERS, SUB_BLOCK, Sample, fields, put_at,
    tables::{Node, Table},
};

/// The number of descriptors that are reserved for system files.
const FIXED: u64 = 11;

impl Sample {
    /// Of a lock, and of the metadata behind it.
    pub(super) fn unit(&self) -> u64 {
        self.by_version(512, 4096)
    }

    fn group_bytes(&self, table: &Table) -> u64 {
        table.per_group * (2 * self.unit() + table.per_cluster * table.item_bytes)
    }

    pub(super) fn write_system(&mut self) {
        // type of its addresses, number of its descriptor, name; then the form that ESXi gives it
        let names = [(DESCRIPTOR, 2, ".fdc.sf"), (SECOND_POINTERS, 6, ".pb2.sf"), (POINTERS, 3, ".pbc.sf"), (SUB_BLOCK, 4, ".sbc.sf")];
        let forms = self.by_version(
            [(32, 64, 2048, 2), (16, 64, 4096, 2), (16, 64, 4096, 2), (32, 64, 8192, 2)],
            [(256, 8, 8192, 2), (32, 8, 65536, 1), (0, 8, 65536, 0), (256, 8, 65536, 3)],
        );
        let mut next = self.by_version(4, 7);
        for ((kind, _, name), (per_cluster, per_group, item_bytes, groups)) in names.into_iter().zip(forms) {
            let mut table = Table { per_cluster, per_group, item_bytes, groups, blocks: Vec::new(), taken: 0 };
            let group = self.group_bytes(&table);
            // as on a real volume, the second block does not follow the first
            table.blocks = (0..(0x10000 + groups * group).div_ceil(MIB)).map(|n| next + n + n.min(1)).collect();
            next += table.blocks.len() as u64 + 1;
            let items = per_cluster * per_group * groups;
            let sizes = [(0, 4, per_cluster), (4, 4, per_group), (8, 4, 0x10000), (0xc, 4, item_bytes), (0x10, 4, group), (0x14, 4, items)];
            let six = self.by_version(&[][..], &[(0x20, 4, 0x7266_6d64), (0x24, 4, 1), (0x28, 4, 4)]);
            let head = fields(0x60, &[&sizes[..], &[(0x18, 4, groups)], six].concat());
            self.write_structure(format!("table {name}"), self.location(table.blocks[0] * MIB), &head);
            self.tables.insert(kind, table);
        }
        self.next_block = 512;
        self.write_file_system();
        self.write_root(self.item(DESCRIPTOR, 0, 0));
        for (kind, number, name) in names {
            let table = self.tables[&kind].clone();
            let mut node = Node::new(self.item(DESCRIPTOR, 0, number), 5);
            node.bytes = 0x10000 + table.groups * self.group_bytes(&table);
            let addresses = (0..).zip(&table.blocks).map(|(n, block)| (n, self.block_address(*block))).collect();
            self.write_with_blocks(name, node, &addresses, SECOND_POINTERS);
        }
    }

    fn write_file_system(&mut self) {
        let (pb2, pb2_at) = self.item(DESCRIPTOR, 0, 6);
        let (major, minor, sub_block) = self.by_version((14, 81, 8192), (24, 82, 65536));
        let start =
            [(0, 4, 0x2fab_f15e), (4, 4, major), (8, 1, minor), (0x19, 4, 6), (0x9d, 4, 512), (0xa1, 8, MIB), (0xad, 4, 1), (0xc1, 4, 1)];
        let files =
            [(0xd1, 4, 0x10000), (0xd5, 4, self.tables[&DESCRIPTOR].per_group), (0xd9, 4, sub_block), (0xe1, 8, pb2_at), (0xe9, 4, pb2)];
        let six = [(0x130, 4, 512), (0x134, 4, 4096), (0x138, 2, 9), (0x13e, 2, 16), (0x140, 2, 44), (0x144, 4, MIB), (0x148, 4, 2 * MIB)];
        let mut head = fields(512, &[&start[..], &files, self.by_version(&[][..], &six)].concat());
        put_at(&mut head, 9, &self.plan.uuid(0));
        put_at(&mut head, 0x1d, self.plan.label.as_bytes());
        put_at(&mut head, 0xb1, &self.plan.uuid(1));
        self.write_structure("file system".into(), self.location(2 * MIB), &head);
    }

    /// The address and the volume offset of an item.
    fn item(&self, kind: u64, cluster: u64, index: u64) -> (u64, u64) {
        let table = &self.tables[&kind];
        let group = 0x10000 + cluster / table.per_group * self.group_bytes(table);
        let offset = group + table.per_group * 2 * self.unit() + (cluster % table.per_group * table.per_cluster + index) * table.item_bytes;
        let index = if kind == DESCRIPTOR { index << 22 } else { self.by_version((index & 15) << 28 | index >> 4 << 3, index << 56) };
        (kind | cluster << 6 | index, table.blocks[(offset / MIB) as usize] * MIB + offset % MIB)
    }

    /// Like [`Self::item`], for one that is free. Items are spread over all groups, clusters and indexes.
    pub(super) fn new_item(&mut self, kind: u64) -> (u64, u64) {
        let Table { per_cluster, per_group, groups, taken, .. } = self.tables[&kind];
        let clusters = per_group * groups;
        assert!(taken < clusters * per_cluster, "the table of type {kind} is full");
        self.tables.entry(kind).and_modify(|table| table.taken += 1);
        let cluster = taken * 23 % clusters;
        let index = (taken / clusters + cluster * 7) % per_cluster;
        if kind == DESCRIPTOR && cluster == 0 && index < FIXED { self.new_item(kind) } else { self.item(kind, cluster, index) }
    }

    pub(super) fn block_address(&self, block: u64) -> u64 {
        1 | self.by_version(block << 6, (block / 512) << 15 | (block % 512) << 51)
    }

    /// Allocates one MiB, and returns its address and volume offset.
    pub(super) fn new_block(&mut self) -> (u64, u64) {
        let block = if self.plan.is_scattered { self.next_block ^ 0b10110 } else { self.next_block };
        assert!(block < self.last_large * 512, "the volume is full");
        self.next_block += 1;
        (self.block_address(block), block * MIB)
    }

    /// Allocates a large block of 512 MiB.
    pub(super) fn new_large_block(&mut self) -> (u64, u64) {
        self.last_large -= 1;
        assert!(self.plan.version == 6 && self.next_block + 32 <= self.last_large * 512, "no large block is free");
        (self.last_large << 15 | 7, self.last_large * 512 * MIB)
    }
}

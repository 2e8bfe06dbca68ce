//! What lies before the volume on each LUN: a table of partitions, and the header of the volume manager with its extents.

use super::{Image, MIB, Partitions, Sample, fields, put_at};
use crate::Location;

const UNIT: u64 = 256 * MIB;
/// In a partition, the first extent begins at 17 MiB. ESXi leaves 16 MiB between two extents on one LUN.
const FIRST: u64 = 17 * MIB;
const BETWEEN: u64 = 16 * MIB;

/// In bytes.
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
}

fn crc(bytes: &[u8]) -> u64 {
    let step = |sum: u32, byte: &u8| (0..8).fold(sum ^ u32::from(*byte), |sum, _| (sum >> 1) ^ ((sum & 1) * 0xedb8_8320));
    u64::from(!bytes.iter().fold(!0, step))
}

impl Sample {
    pub(super) fn write_luns(&mut self) {
        let start = match self.plan.partitions {
            Partitions::Bare => 0,
            Partitions::Gpt => MIB,
            Partitions::Mbr => 63 * 512,
        };
        let mut of_lun: Vec<Vec<Extent>> = Vec::new();
        let mut total: u64 = 0;
        for (lun, units) in self.plan.extents.clone() {
            of_lun.resize_with(of_lun.len().max(lun + 1), Vec::new);
            let physical = of_lun[lun].last().map_or(FIRST, |last| last.physical + last.length + BETWEEN);
            of_lun[lun].push(Extent { logical: total, physical, length: units * UNIT });
            self.extents.push((total, Location { lun, at: start + physical }));
            total += units * UNIT;
        }
        for (lun, extents) in of_lun.iter().enumerate() {
            let size = extents.last().map_or(0, |last| last.physical + last.length);
            self.luns.push(Image::new(&format!("lun{lun}"), (start + size).next_multiple_of(MIB) + MIB));
            self.write_partitions(lun, start / 512, size / 512);
            self.write_header(Location { lun, at: start + MIB }, extents, (size, total, of_lun.len()));
        }
    }

    fn write_partitions(&mut self, lun: usize, first: u64, count: u64) {
        let last = self.luns[lun].bytes / 512 - 1;
        let (kind, from, sectors) = match self.plan.partitions {
            Partitions::Bare => return,
            Partitions::Gpt => (0xee, 1, last.min(u32::MAX.into())),
            Partitions::Mbr => (0xfb, first, count),
        };
        let mbr = fields(512, &[(450, 1, kind), (454, 4, from), (458, 4, sectors), (510, 2, 0xaa55)]);
        self.write_structure(format!("mbr {lun}"), Location { lun, at: 0 }, &mbr);
        if self.plan.partitions == Partitions::Mbr {
            return;
        }
        let other = [(0, 8, 0x11db_40ad_9d27_5380), (8, 8, 0xb8d1_1129_0c00_97bf), (16, 8, 1), (32, 8, 64), (40, 8, 2047)];
        let ours =
            [(128, 8, 0x11db_400f_aa31_e02a), (136, 8, 0xb8d1_1129_0c00_9095), (144, 8, 2), (160, 8, first), (168, 8, first + count - 1)];
        let entries = fields(128 * 128, &[other, ours].concat());
        // the copy at the end first: the names then stand for the table at the start
        for (own, copy, table) in [(last, 1, last - 32), (1, last, 2)] {
            let places = [(24, 8, own), (32, 8, copy), (40, 8, 34), (48, 8, last - 33), (56, 8, 1 + lun as u64), (72, 8, table)];
            let mut head =
                fields(92, &[&places[..], &[(8, 4, 0x10000), (12, 4, 92), (80, 4, 128), (84, 4, 128), (88, 4, crc(&entries))]].concat());
            put_at(&mut head, 0, b"EFI PART");
            let sum = crc(&head);
            put_at(&mut head, 16, &sum.to_le_bytes()[..4]);
            self.write_structure(format!("gpt {lun}"), Location { lun, at: own * 512 }, &head);
            self.write_structure(format!("partitions {lun}"), Location { lun, at: table * 512 }, &entries);
        }
    }

    /// `size`: of the partition. `total`: of the volume.
    fn write_header(&mut self, header: Location, extents: &[Extent], (size, total, luns): (u64, u64, usize)) {
        let lun = header.lun;
        let count = extents.len() as u64;
        let units = extents.iter().map(|e| e.length / UNIT).sum();
        let behind = |bytes: u64| Location { lun, at: header.at + bytes };
        let start = [(0, 4, 0xc001_d00d), (4, 4, self.plan.version.into()), (8, 4, 21), (0x5a, 4, 512), (0x5e, 8, size), (0x66, 4, 1)];
        let rest = self.by_version([(0xbe, 4, 1), (0xce, 4, 0)], [(0xca, 4, 4096), (0xce, 4, units)]);
        let mut head = fields(512, &[&start[..], &[(0x6a, 4, count), (0x6e, 4, count - 1), (0x7a, 8, FIRST)], &rest].concat());
        put_at(&mut head, 0x82, &self.plan.uuid(2 + lun as u8));
        self.write_structure(format!("header {lun}"), header, &head);

        let first = extents[0].logical / UNIT;
        let last = extents.last().map_or(0, |e| (e.logical + e.length) / UNIT - 1);
        let numbers =
            [(0, 8, total), (0x10, 4, 1), (0x64, 4, 1), (0x74, 4, units), (0x78, 8, first), (0x80, 8, last), (0x90, 4, luns as u64)];
        let mut volume = fields(512, &numbers);
        put_at(&mut volume, 0x54, &self.plan.uuid(1));
        self.write_structure(format!("volume {lun}"), behind(self.by_version(0x200, 0x1000)), &volume);

        let mut names = vec![0; 256 * luns];
        (0..luns).filter(|_| first == 0).for_each(|n| put_at(&mut names, 256 * n, format!("naa.6000{n}:1").as_bytes()));
        self.write_structure(format!("names {lun}"), behind(self.by_version(0x7e200, 0x7f000)), &names);
        let bitmap = behind(self.by_version(0x80200, 0x81000));
        self.luns[lun].write(bitmap.at, &((1u64 << count) - 1).to_le_bytes());
        let entry = |(e, n): (&Extent, u64)| {
            fields(128, &[(0, 1, 1), (1, 4, n), (9, 8, e.physical), (0x11, 8, e.logical), (0x19, 8, e.length), (0x21, 4, 1)])
        };
        let table: Vec<u8> = extents.iter().zip(0..).flat_map(entry).collect();
        self.write_structure(format!("extents {lun}"), behind(self.by_version(0x80600, 0x82000)), &table);
    }
}

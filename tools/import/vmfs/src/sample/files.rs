//! Files and directories: their descriptors, pointer blocks and content.

use super::tables::Node;
use super::{DESCRIPTOR, MIB, OLD_DATA, POINTERS, SECOND_POINTERS, SUB_BLOCK, Sample, fields, put_at};
use crate::{Extent, Location};
use std::collections::BTreeMap;

const DIRECTORY: u64 = 2;
const REGULAR: u64 = 3;
const RESIDENT: u64 = 0x10d1;
const TIME: u64 = 1_700_000_000;

/// One allocated MiB of a disk.
#[derive(Clone, Debug)]
pub enum Block {
    /// Its first bytes. The others are zeroes.
    Written(Vec<u8>),
    /// The block reads as zeros, but holds [`OLD_DATA`] on the LUN.
    Unwritten,
}

fn generation(address: u64) -> u64 {
    1 + address % 251
}

fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

impl Sample {
    /// Makes a small file, or changes its content. Directories are made as needed.
    pub fn put(&mut self, path: &str, content: &[u8]) {
        let node = self.files.get(path).cloned().unwrap_or_else(|| Node::new(self.new_item(DESCRIPTOR), REGULAR));
        self.write_small(path, node, content);
    }

    /// Makes a disk of `bytes`, with these blocks by their numbers, in order. Returns the extents that a reader must find.
    pub fn put_disk(&mut self, path: &str, bytes: u64, blocks: impl IntoIterator<Item = (u64, Block)>) -> Vec<Extent> {
        let placed = blocks.into_iter().map(|(n, block)| (n, block, self.new_block())).collect();
        self.write_disk(path, bytes, placed)
    }

    /// The same for a thick disk of VMFS 6: each whole 512 MiB is a large block, and what `blocks` does not have was never written.
    pub fn put_thick_disk(&mut self, path: &str, bytes: u64, blocks: impl IntoIterator<Item = (u64, Block)>) -> Vec<Extent> {
        let mut blocks: BTreeMap<u64, Block> = blocks.into_iter().collect();
        let large: Vec<_> = (0..bytes / (512 * MIB)).map(|_| self.new_large_block()).collect();
        let location = |n: u64| {
            let location = large.get(n as usize / 512).map_or_else(|| self.new_block(), |(address, at)| (*address, at + n % 512 * MIB));
            (n, blocks.remove(&n).unwrap_or(Block::Unwritten), location)
        };
        let placed = (0..bytes.div_ceil(MIB)).map(location).collect();
        self.write_disk(path, bytes, placed)
    }

    /// Makes a raw device mapping.
    pub fn put_mapping(&mut self, path: &str, bytes: u64) {
        let node = Node { bytes, ..Node::new(self.new_item(DESCRIPTOR), 6) };
        self.write_descriptor(path, node, (0, MIB), [0; 3], &[]);
    }

    /// A host takes the lock of a file (1: to write, 2: to read, 3: with others), or releases it (0).
    pub fn lock(&mut self, path: &str, mode: u64) {
        let name = format!("descriptor {path}");
        self.set(&name, 0x1c, 8, self.get(&name, 0x1c, 8) + 1);
        self.set(&name, 0x24, 4, mode);
    }

    /// The time of the last change of a file becomes an hour later.
    pub fn touch(&mut self, path: &str) {
        let name = format!("descriptor {path}");
        let at = self.unit() + 0x2c;
        self.set(&name, at, 4, self.get(&name, at, 4) + 3600);
    }

    fn write_disk(&mut self, path: &str, bytes: u64, blocks: Vec<(u64, Block, (u64, u64))>) -> Vec<Extent> {
        let mut addresses = BTreeMap::new();
        let mut extents = Vec::<Extent>::new();
        let mut done = 0;
        for (n, block, (address, at)) in blocks {
            let Block::Written(data) = block else {
                self.write(at, OLD_DATA);
                addresses.insert(n, address | self.by_version(0x20, 0x80));
                continue;
            };
            let len = MIB.min(bytes - n * MIB);
            let location = self.location(at);
            self.write(at, &data[..data.len().min(len as usize)]);
            self.write(at + len, &OLD_DATA[..(MIB - len).min(16) as usize]);
            addresses.insert(n, address);
            extents.extend((done < n * MIB).then(|| Extent { bytes: n * MIB - done, location: None }));
            match extents.last_mut() {
                Some(Extent { bytes, location: Some(last) }) if location == (Location { at: last.at + *bytes, ..*last }) => *bytes += len,
                _ => extents.push(Extent { bytes: len, location: Some(location) }),
            }
            done = n * MIB + len;
        }
        extents.extend((done < bytes).then(|| Extent { bytes: bytes - done, location: None }));
        let node = Node { bytes, ..Node::new(self.new_item(DESCRIPTOR), REGULAR) };
        self.write_with_blocks(path, node, &addresses, self.by_version(POINTERS, SUB_BLOCK));
        extents
    }

    /// Writes a file with blocks of 1 MiB, and as few levels of pointer blocks as its length allows. These have addresses of the type `kind`.
    pub(super) fn write_with_blocks(&mut self, path: &str, node: Node, addresses: &BTreeMap<u64, u64>, kind: u64) {
        let (width, direct, per_block) = self.by_version((4, 256, 1024), (8, 320, 8192));
        let unwritten = addresses.values().filter(|address| *address & self.by_version(0x20, 0x80) != 0).count() as u64;
        let mut level = addresses.clone();
        let mut needed = node.bytes.div_ceil(MIB);
        let mut levels = 0;
        let mut pointers = 0;
        while needed > direct {
            let mut blocks: BTreeMap<u64, Vec<_>> = BTreeMap::new();
            level.iter().for_each(|(n, address)| {
                blocks.entry(n / per_block).or_default().push(((n % per_block) as usize * width, width, *address))
            });
            needed = needed.div_ceil(per_block);
            levels += 1;
            level.clear();
            for (n, numbers) in blocks {
                let (address, at) = self.new_item(if levels == 2 { self.by_version(SECOND_POINTERS, kind) } else { kind });
                self.write_structure(
                    format!("pointers {path} {levels} {n}"),
                    self.location(at),
                    &fields(per_block as usize * width, &numbers),
                );
                level.insert(n, address);
                pointers += 1;
            }
        }
        let form = [1, if kind == SECOND_POINTERS { 5 } else { 3 }, 0x10d0][levels];
        let top: Vec<_> = level.into_iter().collect();
        self.write_descriptor(path, node, (form, MIB), [addresses.len() as u64, unwritten, pointers], &top);
    }

    /// `counts`: blocks, unwritten ones, pointer blocks. `addresses`: with their indexes. A new file gets its name.
    fn write_descriptor(&mut self, path: &str, node: Node, (form, block): (u64, u64), counts: [u64; 3], addresses: &[(u64, u64)]) {
        let (len, first, width) = self.by_version((2048, 1024, 4), (8192, 0x1600, 8));
        let mode = if node.kind == DIRECTORY { 0o40755 } else { 0o600 };
        let what =
            [(0, 4, node.address), (4, 4, generation(node.address)), (8, 4, 1), (0xc, 4, node.kind), (0x2c, 4, TIME), (0x40, 4, mode)];
        let sizes = [(0x14, 8, node.bytes), (0x1c, 8, block), (0x44, 4, form), (0x6c, 4, 20), (0x89, 1, block.ilog2().into())];
        let counts = [(0x24, 8, counts[0]), (0x48, 4, counts[1]), (0x5c, 4, counts[2]), (0x64, 4, self.by_version(0, 0x6664_6d64))];
        let mut numbers = vec![(0, 4, 0x10c0_0001), (4, 8, node.at), (0x1c, 8, 1)];
        numbers.extend([&what[..], &sizes, &counts].concat().iter().map(|(at, width, value)| (self.unit() as usize + at, *width, *value)));
        numbers.extend(addresses.iter().map(|(n, address)| (first + *n as usize * width, width, *address)));
        self.write_structure(format!("descriptor {path}"), self.location(node.at), &fields(len, &numbers));
        let (dir, name) = split(path);
        let entry = (node.kind, node.address);
        if self.files.insert(path.into(), node).is_none() && !path.is_empty() {
            let mut parent = self.files.get(dir).cloned().unwrap_or_else(|| Node::new(self.new_item(DESCRIPTOR), DIRECTORY));
            parent.names.push((name.into(), entry.0, entry.1));
            self.write_directory(dir, parent);
        }
    }

    fn write_small(&mut self, path: &str, mut node: Node, content: &[u8]) {
        let (resident, room, sub_block) = self.by_version((1024, 1024, 8192), (0x1200, 3584, 65536));
        node.bytes = content.len() as u64;
        if content.len() <= room && node.kind != DIRECTORY {
            let at = node.at;
            self.write_descriptor(path, node, (RESIDENT, sub_block), [0; 3], &[]);
            return self.write(at + resident, content);
        }
        let (form, block) = if !path.is_empty() && node.bytes <= self.by_version(1, 4) * sub_block { (2, sub_block) } else { (1, MIB) };
        node.blocks.retain(|(address, _)| address & 7 == form);
        for (n, part) in content.chunks(block as usize).enumerate() {
            if n == node.blocks.len() {
                node.blocks.push(if form == 2 { self.new_item(SUB_BLOCK) } else { self.new_block() });
            }
            self.write_structure(format!("content {path} {n}"), self.location(node.blocks[n].1), part);
        }
        let addresses: Vec<_> = (0..).zip(node.blocks.iter().map(|(address, _)| *address)).collect();
        self.write_descriptor(path, node, (form, block), [addresses.len() as u64, 0, 0], &addresses);
    }

    pub(super) fn write_root(&mut self, descriptor: (u64, u64)) {
        self.write_directory("", Node::new(descriptor, DIRECTORY));
    }

    fn write_directory(&mut self, path: &str, node: Node) {
        let (len, name_at) = self.by_version((140, 12), (288, 24));
        let entry = |name: &str, kind, address| {
            let mut bytes = fields(len, &[(0, 4, kind), (4, 4, address), (8, 4, generation(address))]);
            put_at(&mut bytes, name_at, name.as_bytes());
            bytes
        };
        let parent = self.files.get(split(path).0).map_or(4, |parent| parent.address);
        let dots = [entry(".", DIRECTORY, node.address), entry("..", DIRECTORY, parent)].concat();
        // the third slot is that of a removed file
        let mut slots: Vec<_> = node.names.iter().map(|(name, kind, address)| entry(name, *kind, *address)).collect();
        slots.insert(slots.len().min(2), vec![0; len]);
        let content = if self.plan.version == 5 { [dots, slots.concat()].concat() } else { directory_of_six(&dots, &slots) };
        self.write_small(path, node, &content);
    }
}

/// The header; a block with the types of all blocks; blocks with 14 slots each; a block with links of the hash table.
fn directory_of_six(dots: &[u8], slots: &[Vec<u8>]) -> Vec<u8> {
    let blocks = slots.len().div_ceil(14) + 2;
    let mut all = fields(0x10000 + blocks * 4096, &[(0, 4, 0xf5_0001), (4, 4, slots.len() as u64 + 1), (8, 4, blocks as u64), (0xc, 4, 1)]);
    put_at(&mut all, 0x3b8, dots);
    let mut chunks = slots.chunks(14);
    for n in 0..blocks {
        let at = 0x10000 + n * 4096;
        let part = if n == 0 { None } else { chunks.next() };
        let kind = part.map_or(if n == 0 { 3 } else { 2 }, |_| 1);
        let mut free = 0u16;
        if let Some(part) = part {
            free = (0..14).filter(|slot| part.get(*slot).is_none_or(|entry| entry[0] == 0)).map(|slot| 1 << slot).sum();
            put_at(&mut all, at + 4, &fields(6, &[(0, 2, 14), (2, 2, free.count_ones().into()), (4, 2, free.into())]));
            put_at(&mut all, at + 64, &part.concat());
        }
        all[at + 2] = kind;
        all[0x10040 + n / 2] |= (kind | if free == 0 { 0 } else { 4 }) << if n % 2 == 0 { 4 } else { 0 };
    }
    all
}

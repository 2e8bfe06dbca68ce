//! Converts an input into damage. The input is a script of small steps. Each step changes one block of the image, as a
//! bug, a faulty disk or an attacker could.
//!
//! A step has [`STEP`] bytes: the kind of change, the block, the place in the block, and the value. Most steps then
//! correct the checksum, so that the change is not rejected at once. The values are likely to cause errors: 0, 1, the
//! maximum, one more or less than before, the address of another block, of the block itself (a loop) or of its owner,
//! and the limits of the volume. After a change inside a journal, the checksums in the descriptors are corrected, too.
//!
//! Every input is a valid script, and the same input always causes the same damage. So a fuzzer can mutate inputs
//! freely.
//!
//! Invariant: at most [`STEPS`] steps are executed. The base image does not change.

use crate::disk::Blocks;
use crate::scene::{ImageArea, Scene};
use luna_format::block::reseal;
use luna_format::journal::{Descriptor, ENTRIES_AT, ImageEntry, MAX_IMAGES};
use luna_format::{BLOCK_BYTES, Block, BlockNo, HEADER_BYTES, Kind};
use zerocopy::IntoBytes;

/// Size of a step in bytes.
pub const STEP: usize = 16;
/// Maximum number of steps that are executed.
pub const STEPS: usize = 16;

/// A parsed step.
#[derive(Clone, Copy)]
struct Step {
    what: u8,
    value: u8,
    block: u16,
    place: u16,
    how: u8,
    number: u64,
}

impl Step {
    fn of(bytes: &[u8]) -> Self {
        let b = |n: usize| bytes.get(n).copied().unwrap_or(0);
        let number = u64::from_le_bytes(std::array::from_fn(|n| b(8 + n)));
        Self {
            what: b(0),
            value: b(1),
            block: u16::from_le_bytes([b(2), b(3)]),
            place: u16::from_le_bytes([b(4), b(5)]),
            how: b(6),
            number,
        }
    }

    /// Size of the changed field in bytes: 1, 2, 4 or 8.
    fn width(self) -> usize {
        1 << (self.how & 3)
    }

    /// Byte offset of the changed field. Half of all steps hit the first 192 bytes of the body, where most kinds have their fields.
    fn offset(self) -> usize {
        let (place, width) = (usize::from(self.place), self.width());
        let at = match self.how >> 2 & 3 {
            0 | 1 => HEADER_BYTES + place % 192,
            2 => HEADER_BYTES + place % (BLOCK_BYTES - HEADER_BYTES),
            _ => 8 + place % (BLOCK_BYTES - 8),
        };
        // fields are aligned to their size
        let at = if self.how & 0x10 == 0 { at / width * width } else { at };
        at.min(BLOCK_BYTES - width)
    }
}

/// Executes `script` on the blocks of `area`. Returns only the changed blocks.
pub fn damage(scene: &Scene, area: ImageArea, script: &[u8]) -> Blocks {
    let mut work = Work { scene, change: Blocks::new(), journals: 0 };
    for bytes in script.chunks(STEP).take(STEPS) {
        work.step(area, Step::of(bytes));
    }
    for slot in 0..scene.descriptors.len() {
        if work.journals & 1 << slot != 0 {
            work.correct_journal_checksums(slot);
        }
    }
    work.change
}

struct Work<'a> {
    scene: &'a Scene,
    change: Blocks,
    /// Journals whose checksums must be corrected (bit = slot).
    journals: u64,
}

impl Work<'_> {
    fn get(&self, at: BlockNo) -> Block {
        self.change.get(&at).or_else(|| self.scene.base.get(&at)).cloned().unwrap_or_else(Block::zeroed)
    }

    fn step(&mut self, area: ImageArea, s: Step) {
        let blocks = self.scene.blocks(area);
        let at = blocks[usize::from(s.block) % blocks.len()];
        let other = blocks[s.number as usize % blocks.len()];
        let mut b = self.get(at);
        let sealed = match s.what % 16 {
            // nine of sixteen: change a field and correct the checksum
            0..=8 => {
                self.set(&mut b, s);
                true
            }
            // change a field without a new checksum
            9 => {
                self.set(&mut b, s);
                false
            }
            // the content of another block: first with the header of this block, then with its own
            10 => {
                let from = self.get(other);
                b.0[HEADER_BYTES..].copy_from_slice(&from.0[HEADER_BYTES..]);
                true
            }
            11 => {
                b = self.get(other);
                false
            }
            // an older version of this block
            12 => {
                b = self.scene.old.get(&at).cloned().unwrap_or_else(Block::zeroed);
                false
            }
            // move a part of the block to another place in it
            13 => {
                let len = (1 + s.number as usize % 512).min(BLOCK_BYTES - s.offset());
                let to = HEADER_BYTES + (s.number >> 16) as usize % (BLOCK_BYTES - HEADER_BYTES - len + 1);
                b.0.copy_within(s.offset()..s.offset() + len, to);
                true
            }
            // fill the rest of the block with one byte
            14 => {
                b.0[s.offset()..].fill(s.value);
                true
            }
            _ => {
                self.change.insert(other, b.clone());
                b = self.get(other);
                false
            }
        };
        let slot = (at.wrapping_sub(self.scene.sb.journal_start)) / self.scene.sb.journal_blocks;
        if sealed {
            reseal(&mut b);
            self.journals |= if slot < 64 { 1 << slot } else { 0 };
        }
        self.change.insert(at, b);
    }

    fn set(&self, b: &mut Block, s: Step) {
        let (at, width) = (s.offset(), s.width());
        let mut now = [0; 8];
        now[..width].copy_from_slice(&b.0[at..at + width]);
        let value = self.value(s, b, u64::from_le_bytes(now));
        b.0[at..at + width].copy_from_slice(&value.to_le_bytes()[..width]);
    }

    fn value(&self, s: Step, b: &Block, now: u64) -> u64 {
        let (sb, n) = (&self.scene.sb, s.number);
        let all = self.scene.blocks(ImageArea::All);
        let inodes = self.scene.blocks(ImageArea::Inodes);
        match s.value % 16 {
            0 | 1 => n,
            2 => n & 0xff,
            3 => u64::MAX - (n & 7),
            4 => i64::MAX as u64,
            5 => now.wrapping_add(1),
            6 => now.wrapping_sub(1),
            7 => all[n as usize % all.len()],
            8 => b.header().block,
            9 => b.header().owner,
            10 => {
                let (end, wrap) = (sb.total_blocks, 1 << 52);
                let borders =
                    [end - 1, end, end + 1, sb.ag_start, sb.ag_start - 1, sb.copy_block, 1 << 51, wrap, wrap + 9, 0, 1, sb.journal_start];
                borders[n as usize % borders.len()]
            }
            11 => now ^ 1 << (n % 64),
            12 => now.wrapping_mul(2),
            13 => 1 << (n % 64),
            14 => 0,
            _ => inodes[n as usize % inodes.len()],
        }
    }

    /// Corrects the checksums of the images and the chain checksums, as the writer of this journal would compute them.
    fn correct_journal_checksums(&mut self, slot: usize) {
        let sb = &self.scene.sb;
        let ring = sb.journal_blocks - 1;
        let first = sb.journal_region(slot as u16).0 + 1;
        let mut chain = 0;
        for (at, _) in &self.scene.descriptors[slot] {
            let mut b = self.get(*at);
            let Some(mut d) = b.view::<Descriptor>(HEADER_BYTES).copied() else { continue };
            if b.header().kind != Kind::JournalDescriptor as u16 {
                continue;
            }
            chain = if d.part == 0 { 0 } else { chain };
            for n in 0..(d.count as usize).min(MAX_IMAGES) {
                let image = self.get(first + (at - first + 1 + n as u64) % ring);
                let crc = luna_format::block::crc(0, &image.0);
                chain = luna_format::block::crc(chain, &crc.to_le_bytes());
                if let Some(e) = b.view_mut::<ImageEntry>(ENTRIES_AT + n * size_of::<ImageEntry>()) {
                    e.crc = crc;
                }
            }
            d.chain = chain;
            b.0[HEADER_BYTES..ENTRIES_AT].copy_from_slice(d.as_bytes());
            reseal(&mut b);
            self.change.insert(*at, b);
        }
    }
}

//! Reads the areas of the LUN in which each block stands alone: heartbeats, Paxos registers and mailboxes.

use luna_format::{BLOCK_U64, Block};

/// Stands for a block that cannot be read. No block of Luna looks like this, so it counts as damaged.
const UNREADABLE: Block = Block([0xff; BLOCK_U64 as usize]);
/// With more blocks of one area that cannot be read, the LUN counts as unreachable.
const MAX_UNREADABLE: usize = 4;

/// Reads `count` blocks with one request.
pub(crate) fn read_by(from: impl Fn(&mut [u8], u64) -> luna_lun::Result<()>, start: u64, count: u64) -> luna_lun::Result<Vec<Block>> {
    let mut bytes = vec![0; (count * BLOCK_U64) as usize];
    from(&mut bytes, start * BLOCK_U64)?;
    Ok(bytes.chunks_exact(BLOCK_U64 as usize).filter_map(Block::from_slice).collect())
}

/// After an error, reads the blocks one by one, so that a bad sector does not hide all others. Fails if too many cannot be read.
pub(crate) fn read_around_errors(
    from: impl Fn(&mut [u8], u64) -> luna_lun::Result<()>,
    start: u64,
    count: u64,
) -> luna_lun::Result<Vec<Block>> {
    if let Ok(blocks) = read_by(&from, start, count) {
        return Ok(blocks);
    }
    let mut blocks = Vec::new();
    let mut unreadable = 0;
    for at in start..start + count {
        match read_by(&from, at, 1) {
            Ok(block) => blocks.extend(block),
            Err(error) => {
                unreadable += 1;
                if unreadable > MAX_UNREADABLE || unreadable as u64 == count {
                    return Err(error);
                }
                blocks.push(UNREADABLE);
            }
        }
    }
    Ok(blocks)
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_lun::Disk;
    use luna_lun::faulty::{FaultyDisk, Operation, Verdict};
    use luna_lun::memory::MemoryDisk;
    use std::sync::Arc;

    /// Regression test: with a bad sector in the heartbeat or the register of one slot, no host could read any of them.
    #[test]
    fn a_bad_sector_hides_only_one_slot() {
        let disk = |bad: std::ops::Range<u64>| {
            let memory = Arc::new(MemoryDisk::new(1 << 20));
            let is_bad = move |offset: u64, len: u64| bad.start * BLOCK_U64 < offset + len && offset < bad.end * BLOCK_U64;
            let rule = move |_: u64, operation: Operation| match operation {
                Operation::Read { offset, len } if is_bad(offset, len) => Verdict::Fail,
                _ => Verdict::Pass,
            };
            FaultyDisk::new(memory, Box::new(rule))
        };
        let read = |bad| {
            let disk = disk(bad);
            assert!(read_by(|buf, at| disk.read_at(buf, at), 8, 16).is_err());
            read_around_errors(|buf, at| disk.read_at(buf, at), 8, 16)
        };
        let blocks = read(11..12).expect("the others can be read");
        assert_eq!(blocks.iter().map(Block::is_zero).filter(|zero| !zero).count(), 1);
        assert!(luna_format::cluster::read_paxos(&blocks[3], [1; 16], 11, 3).is_err(), "it must not look like an unused block");
        assert!(read(0..64).is_err(), "the LUN is away");
    }
}

//! The fragmentation of free space, read from the allocation bitmaps of a volume on one LUN.

use super::{BLOCK_BYTES, MIB};
use crate::Result;
use anyhow::{Context, ensure};
use luna_format::{
    Block, HEADER_BYTES,
    ag::{AG_BITMAP_UNINIT, AgHeader},
    superblock,
};
use std::{fs::File, os::unix::fs::FileExt, path::Path};

/// Share of the blocks that are in runs of 1 MiB or more, from 0 to 1. `runs` holds lengths in blocks.
pub fn long_run_share(runs: &[u64]) -> f64 {
    let in_long_runs: u64 = runs.iter().filter(|blocks| **blocks >= MIB / BLOCK_BYTES).sum();
    in_long_runs as f64 / runs.iter().sum::<u64>().max(1) as f64
}

/// Lengths of all free runs, in blocks. The metadata must have been written back.
pub fn free_runs(lun: &Path) -> Result<Vec<u64>> {
    let file = File::open(lun)?;
    let read = |number: u64| -> Result<Block> {
        let mut block = Block::zeroed();
        file.read_exact_at(&mut block.0, number * BLOCK_BYTES)?;
        Ok(block)
    };
    let (_, _, superblock) = superblock::read(&read(0)?, 0)?;
    let mut runs = Vec::new();
    for group in 0..superblock.ag_count {
        let (start, _) = superblock.ag_region(group);
        let header = *read(start)?.view::<AgHeader>(HEADER_BYTES).context("a group header does not fit into its block")?;
        if header.flags & AG_BITMAP_UNINIT != 0 {
            runs.push(header.free);
            continue;
        }
        let mut bitmap = Vec::new();
        for n in 1..=u64::from(header.bitmaps) {
            bitmap.extend_from_slice(&read(start + n)?.0[HEADER_BYTES..]);
        }
        let in_group = runs_of_zeros(&bitmap, header.blocks as usize);
        let free: u64 = in_group.iter().sum();
        ensure!(free == header.free, "the bitmaps of group {group} have {free} free blocks, but its header counts {}", header.free);
        runs.extend(in_group);
    }
    Ok(runs)
}

/// Lengths of the runs of clear bits among the first `bits` of `bitmap`.
fn runs_of_zeros(bitmap: &[u8], bits: usize) -> Vec<u64> {
    let is_used: Vec<bool> = (0..bits).map(|n| bitmap[n / 8] & (1 << (n % 8)) != 0).collect();
    is_used.split(|is_used| *is_used).filter(|run| !run.is_empty()).map(|run| run.len() as u64).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_cross_bytes_and_end_with_the_group() {
        assert_eq!(runs_of_zeros(&[0b0000_1001, 0b0000_0100, 0], 20), [2, 6, 9]);
    }

    #[test]
    fn a_run_of_exactly_one_mib_is_long() {
        assert!((long_run_share(&[256, 255, 1]) - 0.5).abs() < f64::EPSILON);
    }
}

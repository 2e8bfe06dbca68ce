//! Scans the regions that a run overwrites for existing data.
//!
//! `luna mkfs` and `luna volume` use the same scan.
//!
//! Invariant: the scan reads every byte that a run would write, except for holes and the test data of an unfinished run.

use crate::layout::{self, MIB, RENDEZVOUS_OFFSET, SLOT_BYTES, TEST_AREA_OFFSET, VERDICT_OFFSET};
use crate::mark;
use crate::sealed::{BLOCK, is_sealed};
use luna_lun::{AlignedBuf, Disk, Result};
use std::ops::Range;

/// The number of blocks sampled in the rest of a large LUN.
const SAMPLES: u64 = 512;

/// Returns the offset of the first data that no run has written. `progress` receives the completed and the total number of reads.
/// `next_data` is [`luna_lun::holes::next_data`] for this LUN.
///
/// The scan ends early if another host sets the mark in the meantime, because that host has found the LUN empty.
pub fn foreign_data(disk: &dyn Disk, next_data: &dyn Fn(u64) -> Range<u64>, progress: &mut dyn FnMut(usize, usize)) -> Result<Option<u64>> {
    let size = disk.geometry().size_bytes;
    let is_marked = mark::is_set(disk)?;
    let mibs = |from: u64, to: u64| (from..to.min(size)).step_by(MIB as usize).map(|at| (at, MIB.min(size - at) as usize));
    // other formats have their labels at the beginning or at the end
    let mut regions: Vec<(u64, usize)> =
        mibs(0, if is_marked { RENDEZVOUS_OFFSET } else { TEST_AREA_OFFSET }).chain(mibs(size.saturating_sub(MIB), size)).collect();
    if !is_marked {
        let test_area_end = layout::test_area(size).end;
        let samples = (test_area_end..size).step_by((size / SAMPLES).max(MIB).next_multiple_of(MIB) as usize);
        regions.extend(samples.chain(layout::address_probes(size)).map(|at| (at, BLOCK)).chain(mibs(TEST_AREA_OFFSET, test_area_end)));
    }
    let mut buffer = AlignedBuf::new(MIB as usize);
    let zeroes = vec![0; MIB as usize];
    let mut hole = 0..0;
    let mut allocated = 0..0;
    for (n, (at, len)) in regions.iter().copied().enumerate() {
        if !hole.contains(&at) && !allocated.contains(&at) {
            allocated = next_data(at);
            hole = at..allocated.start;
        }
        if at + len as u64 <= hole.end {
            continue;
        }
        let data = &mut buffer.bytes_mut()[..len];
        disk.read_at(data, at)?;
        hide_own(data, at, is_marked);
        let is_empty = *data == zeroes[..len];
        if !is_marked && (!is_empty || n % 64 == 0) && mark::is_set(disk)? {
            break;
        }
        if !is_empty {
            return Ok(data.iter().position(|byte| *byte != 0).map(|inside| at + inside as u64));
        }
        progress(n + 1, regions.len());
    }
    Ok(None)
}

/// Zeroes the mark, the verdict and the slots in a buffer, so that they do not count as foreign data.
fn hide_own(data: &mut [u8], at: u64, is_marked: bool) {
    if at == 0 {
        if is_marked {
            data[..BLOCK].fill(0);
        }
        data.as_chunks_mut::<BLOCK>()
            .0
            .get_mut(VERDICT_OFFSET as usize / BLOCK)
            .filter(|block| is_sealed(&block[..]))
            .into_iter()
            .for_each(|block| block.fill(0));
    } else if (RENDEZVOUS_OFFSET..TEST_AREA_OFFSET).contains(&at) {
        data.chunks_mut(SLOT_BYTES).filter(|slot| is_sealed(slot)).for_each(|slot| slot.fill(0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_lun::{Durability, memory::MemoryDisk};

    fn found(size: u64, is_marked: bool, at: Option<u64>) -> Result<Option<u64>> {
        let disk = MemoryDisk::new(size);
        mark::store(&disk, &mark::Certificate::default())?;
        crate::rendezvous_area::write(&disk, 3, &crate::rendezvous_area::Slot::default(), Durability::Plain)?;
        if is_marked {
            mark::set(&disk)?;
        }
        at.into_iter().try_for_each(|at| disk.write_at(&[1], at, Durability::Plain))?;
        foreign_data(&disk, &|at| at..u64::MAX, &mut |_, _| {})
    }

    #[test]
    fn one_byte_is_found_wherever_a_run_would_write() -> Result<()> {
        let size = 64 * MIB + 4096;
        let mut random = fastrand::Rng::with_seed(1);
        assert_eq!([found(size, false, None)?, found(size, true, None)?], [None; 2]);
        let anywhere: Vec<u64> = (0..30).map(|_| random.u64(3 * MIB..layout::test_area(size).end)).collect();
        for at in anywhere.into_iter().chain([0, 4096, MIB, size - 1]) {
            assert_eq!(found(size, false, Some(at))?, Some(at));
        }
        assert_eq!(found(1 << 44, false, Some(TEST_AREA_OFFSET + (1 << 41)))?, Some(TEST_AREA_OFFSET + (1 << 41)));
        for (at, is_found) in [(4096, true), (size - 1, true), (TEST_AREA_OFFSET, false)] {
            assert_eq!(found(size, true, Some(at))?.is_some(), is_found, "a marked LUN, byte {at}");
        }
        Ok(())
    }
}

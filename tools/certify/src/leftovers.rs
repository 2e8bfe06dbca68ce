//! Looks for data in the places that a run overwrites.
//!
//! Invariant: it reads every byte that a run would write, except for the test data of a run that has not ended.

use crate::layout::{self, BOARD_AT, MIB, SEAT_BYTES, VERDICT_AT, WORK_AT};
use crate::mark;
use crate::sealed::{BLOCK, is_sealed};
use luna_lun::{AlignedBuf, Disk, Result};

/// Places that are read in the rest of a large LUN.
const SAMPLES: u64 = 512;

/// The offset of the first data that no run has written. `progress` gets the number of steps that are done, and of all.
///
/// It ends early if another host sets the mark meanwhile: that one has found nothing.
pub fn foreign_data(disk: &dyn Disk, progress: &mut dyn FnMut(usize, usize)) -> Result<Option<u64>> {
    let size = disk.geometry().size_bytes;
    let is_marked = mark::is_set(disk)?;
    let mibs = |from: u64, to: u64| (from..to.min(size)).step_by(MIB as usize).map(|at| (at, MIB.min(size - at) as usize));
    // other formats have their labels at the beginning or at the end
    let mut places: Vec<(u64, usize)> =
        mibs(0, if is_marked { BOARD_AT } else { WORK_AT }).chain(mibs(size.saturating_sub(MIB), size)).collect();
    if !is_marked {
        let work_end = layout::work(size).end;
        let samples = (work_end..size).step_by((size / SAMPLES).max(MIB).next_multiple_of(MIB) as usize);
        places.extend(samples.chain(layout::address_probes(size)).map(|at| (at, BLOCK)).chain(mibs(WORK_AT, work_end)));
    }
    let mut buffer = AlignedBuf::new(MIB as usize);
    let zeroes = vec![0; MIB as usize];
    for (n, (at, len)) in places.iter().copied().enumerate() {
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
        progress(n + 1, places.len());
    }
    Ok(None)
}

/// Zeroes the mark, the verdict and the seats in what was read.
fn hide_own(data: &mut [u8], at: u64, is_marked: bool) {
    if at == 0 {
        if is_marked {
            data[..BLOCK].fill(0);
        }
        data.chunks_exact_mut(BLOCK)
            .nth(VERDICT_AT as usize / BLOCK)
            .filter(|block| is_sealed(block))
            .into_iter()
            .for_each(|block| block.fill(0));
    } else if (BOARD_AT..WORK_AT).contains(&at) {
        data.chunks_mut(SEAT_BYTES).filter(|seat| is_sealed(seat)).for_each(|seat| seat.fill(0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_lun::{Durability, memory::MemoryDisk};

    fn found(size: u64, is_marked: bool, at: Option<u64>) -> Result<Option<u64>> {
        let disk = MemoryDisk::new(size);
        mark::store(&disk, &mark::Certificate::default())?;
        crate::board::write(&disk, 3, &crate::board::Seat::default(), Durability::Plain)?;
        if is_marked {
            mark::set(&disk)?;
        }
        at.into_iter().try_for_each(|at| disk.write_at(&[1], at, Durability::Plain))?;
        foreign_data(&disk, &mut |_, _| {})
    }

    #[test]
    fn one_byte_is_found_wherever_a_run_would_write() -> Result<()> {
        let size = 64 * MIB + 4096;
        let mut random = fastrand::Rng::with_seed(1);
        assert_eq!([found(size, false, None)?, found(size, true, None)?], [None; 2]);
        let anywhere: Vec<u64> = (0..30).map(|_| random.u64(3 * MIB..layout::work(size).end)).collect();
        for at in anywhere.into_iter().chain([0, 4096, MIB, size - 1]) {
            assert_eq!(found(size, false, Some(at))?, Some(at));
        }
        assert_eq!(found(1 << 44, false, Some(WORK_AT + (1 << 41)))?, Some(WORK_AT + (1 << 41)));
        for (at, is_found) in [(4096, true), (size - 1, true), (WORK_AT, false)] {
            assert_eq!(found(size, true, Some(at))?.is_some(), is_found, "a marked LUN, byte {at}");
        }
        Ok(())
    }
}

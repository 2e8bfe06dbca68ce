//! Finds the VMFS partitions on a LUN.
//!
//! The partition table takes precedence: a header outside its partitions is left over from an earlier use of the LUN.

use crate::error::Result;
use crate::record::{Lun, Record, SECTOR};
use std::ops::Range;

/// The type AA31E02A-400F-11DB-9590-000C2911D1B8, as a GPT stores it.
const GPT_TYPE: [u8; 16] = [0x2a, 0xe0, 0x31, 0xaa, 0x0f, 0x40, 0xdb, 0x11, 0x95, 0x90, 0x00, 0x0c, 0x29, 0x11, 0xd1, 0xb8];
const MBR_TYPE: u64 = 0xfb;
const GPT: &[u8] = b"EFI PART";
const MAX_PARTITIONS: u64 = 1024;

/// The byte ranges of the VMFS partitions. Without a partition table, the whole LUN is the only candidate.
pub(crate) fn find(lun: &impl Lun) -> Result<Vec<Range<u64>>> {
    let start = Record::read(lun, "partition table", 0, 8192)?;
    if start.bytes[4096..].starts_with(GPT) {
        return Err(start.unknown("the sector size", 4096));
    }
    let sectors = if start.bytes[512..].starts_with(GPT) {
        gpt_partitions(lun, &start)?
    } else if start.number(510, 2) == 0xaa55 && (0..4).any(|n| start.number(450 + 16 * n, 1) != 0) {
        let ours = (0..4).map(|n| 446 + 16 * n).filter(|at| start.number(at + 4, 1) == MBR_TYPE);
        ours.map(|at| (start.number(at + 8, 4), start.number(at + 12, 4))).collect()
    } else {
        vec![(0, lun.bytes() / SECTOR)]
    };
    let bytes = |(first, count): (u64, u64)| match first.checked_add(count).and_then(|end| end.checked_mul(SECTOR)) {
        Some(end) if end <= lun.bytes() => Ok(first * SECTOR..end),
        _ => Err(start.unknown("the last sector of a partition, which is past the end of the LUN,", first.saturating_add(count))),
    };
    sectors.into_iter().map(bytes).collect()
}

/// The first sector and the sector count of each VMFS partition in a GPT.
fn gpt_partitions(lun: &impl Lun, start: &Record) -> Result<Vec<(u64, u64)>> {
    let first = start.known("the sector of the entries", (584, 8), |sector| sector < lun.bytes() / SECTOR)?;
    let count = start.known("the number of entries", (592, 4), |count| count <= MAX_PARTITIONS)? as usize;
    start.require("the entry size", (596, 4), 128)?;
    let table = Record::read(lun, "partition table", first * SECTOR, count * 128)?;
    let ours = (0..count).map(|n| n * 128).filter(|at| table.bytes[*at..].starts_with(&GPT_TYPE));
    Ok(ours
        .map(|at| (table.number(at + 32, 8), table.number(at + 40, 8).saturating_add(1).saturating_sub(table.number(at + 32, 8))))
        .collect())
}

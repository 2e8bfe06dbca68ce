//! What a run leaves for other programs: a mark while it has not ended, and then its verdict.
//!
//! The mark is in block 0, so every version of `luna mkfs` sees that the LUN is not empty. The verdict lies behind the bytes that they look at.

use crate::finding::Advice;
use crate::layout::{BOARD_AT, VERDICT_AT, WORK_AT};
use crate::sealed::{self, BLOCK};
use luna_lun::{Disk, Durability, Result};
use serde::{Deserialize, Serialize};

const MARK: &[u8] = b"luna certify has begun on this LUN\n";

/// The part of a report that `luna mkfs` takes over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Certificate {
    /// Settings and mount options that fit the LUN.
    pub advice: Advice,
    /// The checks with the result `unsafe`.
    pub failed: Vec<String>,
    /// The number of hosts that have found them.
    pub hosts: usize,
}

/// Whether a run has begun and not ended.
pub fn is_set(disk: &dyn Disk) -> Result<bool> {
    let mut block = [0; BLOCK];
    disk.read_at(&mut block, 0)?;
    Ok(block.starts_with(MARK))
}

/// Sets the mark.
pub(crate) fn set(disk: &dyn Disk) -> Result<()> {
    let mut block = [0; BLOCK];
    block[..MARK.len()].copy_from_slice(MARK);
    disk.write_at(&block, 0, Durability::Forced)
}

pub(crate) fn store(disk: &dyn Disk, certificate: &Certificate) -> Result<()> {
    disk.write_at(&sealed::seal(certificate), VERDICT_AT, Durability::Forced)
}

/// Stores the verdict, and removes the seats and the mark.
pub(crate) fn end(disk: &dyn Disk, certificate: &Certificate) -> Result<()> {
    disk.write_zeroes(BOARD_AT, WORK_AT - BOARD_AT)?;
    store(disk, certificate)?;
    disk.write_at(&[0; BLOCK], 0, Durability::Forced)
}

/// The verdict of the last run. It counts only on a LUN that is empty otherwise, or has the mark.
pub fn certificate(disk: &dyn Disk) -> Result<Option<Certificate>> {
    if disk.geometry().size_bytes < VERDICT_AT + BLOCK as u64 {
        return Ok(None);
    }
    sealed::read(disk, VERDICT_AT, BLOCK)
}

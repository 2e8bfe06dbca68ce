//! What a run leaves on the LUN for other commands: a mark while it is unfinished, and its verdict afterwards.
//!
//! The mark is in block 0, so every release of `luna mkfs` sees that the LUN is not empty. The verdict lies beyond what they scan.

use crate::finding::{Advice, Check};
use crate::layout::{RENDEZVOUS_OFFSET, TEST_AREA_OFFSET, VERDICT_OFFSET};
use crate::sealed::{self, BLOCK};
use luna_lun::{Disk, Durability, Result};
use serde::{Deserialize, Serialize};

const MARK: &[u8] = b"luna certify has begun on this LUN\n";

/// The part of a report that `luna mkfs` uses. The field names are JSON keys on the LUN.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Certificate {
    /// The recommended settings and mount options.
    pub advice: Advice,
    /// The checks with the result `unsafe`.
    pub failed: Vec<String>,
    /// The number of hosts in the run that found these failures.
    pub hosts: usize,
}

impl Certificate {
    /// A verdict of which only this much is known.
    pub fn of_unsafe_discards() -> Self {
        Self { failed: vec![Check::DISCARD.name.into()], ..Self::default() }
    }

    /// Whether discards destroy data on the LUN.
    pub fn has_unsafe_discards(&self) -> bool {
        self.failed.iter().any(|check| check == Check::DISCARD.name)
    }
}

/// Whether a run has started and not finished. The mark counts only if the rest of its block is empty, because `sfdisk` and other tools
/// keep it as boot code when they write a partition table.
pub fn is_set(disk: &dyn Disk) -> Result<bool> {
    let mut block = [0; BLOCK];
    disk.read_at(&mut block, 0)?;
    Ok(block.strip_prefix(MARK).is_some_and(|rest| rest.iter().all(|byte| *byte == 0)))
}

/// Sets the mark.
pub(crate) fn set(disk: &dyn Disk) -> Result<()> {
    let mut block = [0; BLOCK];
    block[..MARK.len()].copy_from_slice(MARK);
    disk.write_at(&block, 0, Durability::Fua)
}

pub(crate) fn store(disk: &dyn Disk, certificate: &Certificate) -> Result<()> {
    disk.write_at(&sealed::seal(certificate), VERDICT_OFFSET, Durability::Fua)
}

/// Stores the verdict, and erases the rendezvous area and the mark.
pub(crate) fn end(disk: &dyn Disk, certificate: &Certificate) -> Result<()> {
    disk.write_zeroes(RENDEZVOUS_OFFSET, TEST_AREA_OFFSET - RENDEZVOUS_OFFSET)?;
    store(disk, certificate)?;
    disk.write_at(&[0; BLOCK], 0, Durability::Fua)
}

/// The verdict of the last run. It is valid only if the LUN is otherwise empty or has the mark.
pub fn certificate(disk: &dyn Disk) -> Result<Option<Certificate>> {
    if disk.geometry().size_bytes < VERDICT_OFFSET + BLOCK as u64 {
        return Ok(None);
    }
    sealed::read(disk, VERDICT_OFFSET, BLOCK)
}

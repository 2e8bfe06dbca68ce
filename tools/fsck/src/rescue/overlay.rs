//! A view of a disk that keeps all changes in memory, so that a rescue can be planned and checked before anything is written.

use luna_format::{BLOCK_BYTES, BLOCK_U64};
use luna_lun::memory::MemoryDisk;
use luna_lun::{Disk, Durability, Geometry, LunError};
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// Changes are tracked in sectors, because the last one of a LUN need not be part of a whole block.
const SECTOR_BYTES: u64 = 512;
const SECTORS_PER_WORD: u64 = u128::BITS as u64;

pub(super) struct Overlay {
    base: Arc<dyn Disk>,
    changes: MemoryDisk,
    /// A sparse bitmap of the sectors that are read from `changes`.
    changed: RwLock<BTreeMap<u64, u128>>,
}

impl Overlay {
    pub(super) fn new(base: Arc<dyn Disk>) -> Self {
        let changes = MemoryDisk::new(base.geometry().size_bytes.next_multiple_of(BLOCK_U64));
        Self { base, changes, changed: RwLock::default() }
    }

    fn note_change(&self, offset: u64, length: u64) {
        let mut changed = self.changed.write();
        let Range { start: mut sector, end } = offset / SECTOR_BYTES..(offset + length).div_ceil(SECTOR_BYTES);
        while sector < end {
            let first_bit = sector % SECTORS_PER_WORD;
            let count = (SECTORS_PER_WORD - first_bit).min(end - sector);
            *changed.entry(sector / SECTORS_PER_WORD).or_default() |= u128::MAX >> (SECTORS_PER_WORD - count) << first_bit;
            sector += count;
        }
    }
}

impl Disk for Overlay {
    fn geometry(&self) -> Geometry {
        Geometry { read_only: false, ..self.base.geometry() }
    }

    fn describe(&self) -> String {
        self.base.describe()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<(), LunError> {
        self.base.read_at(buf, offset)?;
        let changed = self.changed.read();
        let first = offset / SECTOR_BYTES;
        let last = first + buf.len() as u64 / SECTOR_BYTES;
        if changed.range(first / SECTORS_PER_WORD..=last / SECTORS_PER_WORD).next().is_none() {
            return Ok(());
        }
        let mut new = vec![0; buf.len().next_multiple_of(BLOCK_BYTES)];
        self.changes.read_at(&mut new, offset)?;
        let sectors = buf.chunks_mut(SECTOR_BYTES as usize).zip(new.chunks(SECTOR_BYTES as usize));
        for (sector, (target, source)) in (first..).zip(sectors) {
            if changed.get(&(sector / SECTORS_PER_WORD)).is_some_and(|word| word >> (sector % SECTORS_PER_WORD) & 1 != 0) {
                target.copy_from_slice(&source[..target.len()]);
            }
        }
        Ok(())
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<(), LunError> {
        self.changes.write_at(buf, offset, durability)?;
        self.note_change(offset, buf.len() as u64);
        Ok(())
    }

    fn flush(&self) -> Result<(), LunError> {
        Ok(())
    }

    fn discard(&self, offset: u64, len: u64) -> Result<(), LunError> {
        self.write_zeroes(offset, len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<(), LunError> {
        self.changes.write_zeroes(offset, len)?;
        self.note_change(offset, len);
        Ok(())
    }
}

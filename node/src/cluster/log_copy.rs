//! A copy of the membership log, with which the successor of a daemon needs to read only the new records.

use luna_cluster::{ClusterLayout, newest_record};
use luna_format::Block;
use luna_lun::{Disk, bad_blocks};

const WINDOW_BLOCKS: u64 = 16;

/// All blocks of the log as they were some time ago.
pub(crate) struct LogCopy {
    pub(crate) layout: ClusterLayout,
    pub(crate) blocks: Vec<Block>,
}

impl LogCopy {
    /// Adds the records that were written since. Reads the whole log unless it plainly continues this copy.
    pub(crate) fn refresh(&mut self, disk: &dyn Disk) -> luna_lun::Result<()> {
        if !self.read_new_records(disk)? {
            self.blocks = bad_blocks::read_blocks(disk, self.layout.log_start, self.layout.log_blocks)?;
        }
        Ok(())
    }

    fn read_new_records(&mut self, disk: &dyn Disk) -> luna_lun::Result<bool> {
        let len = self.layout.log_blocks;
        let Some(newest) = newest_record(&self.layout, &self.blocks).filter(|_| self.blocks.len() as u64 == len) else { return Ok(false) };
        let mut index = newest.index;
        while index < newest.index + len {
            for block in bad_blocks::read_blocks(disk, self.layout.log(index), WINDOW_BLOCKS.min(len - index % len))? {
                let old = &mut self.blocks[(index % len) as usize];
                let has_changed = old.0 != block.0;
                if block.is_unreadable() || index == newest.index && has_changed {
                    return Ok(false);
                }
                if index > newest.index && !has_changed {
                    return Ok(true);
                }
                *old = block;
                index += 1;
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_format::BLOCK_U64;
    use luna_format::cluster::{Record, seal_record};
    use luna_lun::Durability;
    use luna_lun::memory::MemoryDisk;

    #[test]
    fn a_copy_of_any_age_catches_up() {
        let layout = ClusterLayout { volume: [1; 16], slots: 4, beat_start: 8, px_start: 12, log_start: 16, log_blocks: 40 };
        for (copied, newest) in [(0, 3), (3, 3), (3, 25), (39, 39), (39, 41), (50, 89), (50, 90), (50, 200)] {
            let disk = MemoryDisk::new(1 << 20);
            let append = |index| {
                let block = seal_record(&Record { index, ..Record::genesis() }, layout.volume, layout.log(index));
                disk.write_at(&block.0, layout.log(index) * BLOCK_U64, Durability::Plain).unwrap();
            };
            let read = || bad_blocks::read_blocks(&disk, layout.log_start, layout.log_blocks).unwrap();
            (1..=copied).for_each(append);
            let mut copy = LogCopy { layout, blocks: read() };
            (copied + 1..=newest).for_each(append);
            copy.refresh(&disk).unwrap();
            assert!(copy.blocks.iter().zip(read()).all(|(ours, actual)| ours.0 == actual.0), "from {copied} to {newest}");
        }
    }
}

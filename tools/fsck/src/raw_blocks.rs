//! Reads and writes single blocks without checking them, because a rescue or a resignature cannot know which volume they belong to.

use luna_format::{BLOCK_U64, Block, BlockNo};
use luna_lun::{Disk, Durability, LunError};

pub(crate) fn read_block(disk: &dyn Disk, address: BlockNo) -> Result<Block, LunError> {
    let mut block = Block::zeroed();
    disk.read_at(&mut block.0, address * BLOCK_U64)?;
    Ok(block)
}

pub(crate) fn write_durably(disk: &dyn Disk, address: BlockNo, block: &Block) -> Result<(), LunError> {
    disk.write_at(&block.0, address * BLOCK_U64, Durability::Plain)?;
    disk.flush()
}

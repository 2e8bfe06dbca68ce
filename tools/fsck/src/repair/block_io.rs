//! Reads, classifies and writes the metadata blocks of a repair.
//!
//! A block is valid, **suspect** or invalid. Suspect means that only the checksum is wrong: kind, volume, address and owner are right, so
//! most of its content is probably right too. Each block that the repair writes gets a version above all versions that it has read, so no
//! older image (in a journal, for example) ever replaces it.
//!
//! Invariants: nothing is written outside of the volume, and all metadata is sealed. An unreadable block is an error and ends the repair,
//! because a failing disk must not be written.

use super::report::RepairError;
use crate::check::Code;
use crate::check::finding::describe_check_error;
use crate::check::read::Reader;
use luna_format::{BLOCK_U64, Block, BlockNo, CheckError, Expect, Kind, Stamp, VolumeId, open};
use luna_lun::{Disk, Durability};

/// Higher versions are damage, not counters, and are ignored.
const MAX_PLAUSIBLE_VERSION: u64 = 1 << 60;

/// Result of comparing a block with what is expected at its address.
pub(super) enum BlockState {
    /// Header and checksum are right.
    Valid,
    /// Only the checksum is wrong.
    Suspect(Code, String),
    /// Not the expected block.
    Invalid(Code, String),
}

/// Access to the metadata blocks of one volume.
pub(super) struct BlockIo<'a> {
    disk: &'a dyn Disk,
    reader: Reader<'a>,
    id: VolumeId,
    total: u64,
    /// The highest version that was read.
    max_version: u64,
    /// Number of blocks written.
    pub(super) written: u64,
    /// The first block of a newer format, and what is newer.
    newer: Option<(BlockNo, String)>,
}

impl<'a> BlockIo<'a> {
    /// Opens volume `id` in the first `total` blocks of `disk`.
    pub(super) fn new(disk: &'a dyn Disk, id: VolumeId, total: u64) -> Self {
        Self { disk, reader: Reader::new(disk, total), id, total, max_version: 0, written: 0, newer: None }
    }

    /// The disk, for journals and data.
    pub(super) fn disk(&self) -> &'a dyn Disk {
        self.disk
    }

    /// The reader, for code that is shared with the check.
    pub(super) fn reader(&self) -> &Reader<'a> {
        &self.reader
    }

    pub(super) fn volume(&self) -> VolumeId {
        self.id
    }

    /// Reads many blocks, in the order of `wanted`.
    pub(super) fn read_blocks(&self, wanted: &[BlockNo]) -> Result<Vec<Block>, RepairError> {
        let mut blocks = Vec::with_capacity(wanted.len());
        for (fetched, &block) in self.reader.read_blocks(wanted)?.into_iter().zip(wanted) {
            let content = fetched.map_err(|why| RepairError::Unreadable { block, why })?;
            blocks.push(Block::clone(&content));
        }
        Ok(blocks)
    }

    /// Reads one block.
    pub(super) fn read_block(&self, block: BlockNo) -> Result<Block, RepairError> {
        Ok(self.read_blocks(&[block])?.pop().unwrap_or_else(Block::zeroed))
    }

    /// Checks whether `b` is the block of `kind` and `owner` that must be at address `block`.
    pub(super) fn classify(&mut self, b: &Block, kind: Kind, block: BlockNo, owner: u64) -> BlockState {
        let expect = Expect { kind, volume: self.id, block, owner: Some(owner) };
        match open(b, &expect) {
            Ok(h) => {
                self.note_version(h.version);
                BlockState::Valid
            }
            Err(e) => {
                self.note_rejected(&e);
                let (code, text) = describe_check_error(&e);
                let h = b.header();
                let is_expected = h.kind == kind as u16 && h.volume == self.id && h.block == block && h.owner == owner && h.layout == 1;
                if matches!(e, CheckError::Checksum { .. }) && is_expected {
                    BlockState::Suspect(code, text)
                } else {
                    BlockState::Invalid(code, text)
                }
            }
        }
    }

    /// Remembers whether a block was rejected because of a newer format. Then all later writes fail, because this version does not know
    /// what the block means.
    pub(super) fn note_rejected(&mut self, e: &CheckError) {
        if let CheckError::Future { block, .. } = e {
            self.newer.get_or_insert((*block, e.to_string()));
        }
    }

    /// Remembers a version that is in use.
    pub(super) fn note_version(&mut self, version: u64) {
        if version < MAX_PLAUSIBLE_VERSION {
            self.max_version = self.max_version.max(version);
        }
    }

    /// The version for the next write.
    pub(super) fn version(&self) -> u64 {
        self.max_version + 1
    }

    /// Seals a block and writes it.
    pub(super) fn seal_and_write(&mut self, block: BlockNo, kind: Kind, owner: u64, mut b: Block) -> Result<(), RepairError> {
        let version = self.version();
        luna_format::seal(&mut b, &Stamp { kind, volume: self.id, block, owner, version, writer: 0, epoch: 0 });
        self.write_sealed(block, &b)
    }

    /// Writes a block that is already sealed, or zeroes.
    pub(super) fn write_sealed(&mut self, block: BlockNo, b: &Block) -> Result<(), RepairError> {
        assert!(block < self.total, "a repair never writes outside of the volume");
        if let Some((block, why)) = self.newer.clone() {
            return Err(RepairError::Newer { block, why });
        }
        self.disk.write_at(&b.0, block * BLOCK_U64, Durability::Plain)?;
        self.written += 1;
        Ok(())
    }

    /// Flushes the disk, so that earlier writes are durable before later ones.
    pub(super) fn flush(&self) -> Result<(), RepairError> {
        Ok(self.disk.flush()?)
    }
}

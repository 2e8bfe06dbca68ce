//! The result of planning a rescue: the writes for each LUN, and what the administrator must know about them.

use super::overlay::Overlay;
use crate::check::{Code, Finding, Place};
use crate::partitions::ForeignPartitions;
use crate::raw_blocks::read_block;
use crate::repair::{Did, RepairError};
use luna_format::superblock::{REPAIR_HOLDER_BLOCK, Superblock};
use luna_format::{BLOCK_BYTES, BLOCK_U64, Block, BlockNo, CheckError, HEADER_BYTES, Header, MAGIC, VolumeId};
use luna_label::head::{Head, erase_backup_gpt};
use luna_label::superblock::SuperblockError;
use luna_lun::recording::RecordingDisk;
use luna_lun::{Disk, Durability, LunError};
use std::ops::Range;
use std::sync::Arc;
use zerocopy::FromBytes;

/// Blocks per read when a region is scanned.
const SCAN_BLOCKS: u64 = 256;

/// What the caller contributes to a rescue.
#[derive(Clone, Copy, Debug)]
pub struct RescueOptions {
    /// The volume to recover, if the LUN holds the remains of several.
    pub volume: Option<VolumeId>,
    /// The current time in nanoseconds since 1970.
    pub now_ns: i64,
    /// A random replacement for a lost key of the directory hash.
    pub hash_key: [u8; 16],
    /// A random replacement for a lost secret of the connections between hosts.
    pub link_secret: [u8; 32],
    /// A random replacement for a lost identity of the LUN.
    pub lun_id: [u8; 16],
}

/// A volume whose remains were found on a LUN.
#[derive(Clone, Debug)]
pub struct Remains {
    /// Its identity.
    pub volume: VolumeId,
    /// Its superblock, if a group header has a copy.
    pub sb: Option<Box<Superblock>>,
}

/// Why a volume cannot be rescued. Nothing has been written.
#[derive(Debug, thiserror::Error)]
pub enum RescueError {
    /// The group headers of more than one volume match, or none belongs to the requested one.
    #[error("it holds the remains of other Luna volumes")]
    Ambiguous(Vec<Remains>),
    /// The LUN is not the whole volume, or the volume needs a map that was on it.
    #[error(
        "its label is lost, and its allocation groups are not those of a complete volume on this LUN. If the volume has other LUNs, run \
         'luna fsck OTHER_LUN -o lun=THIS_LUN'. If the LUN was shrunk, restore its size. Otherwise, restore it from a snapshot or backup"
    )]
    NotWhole,
    /// No layout agrees with the blocks that are left.
    #[error("too little of the volume is left to work out its layout; restore the LUN from a snapshot or backup")]
    NoLayout,
    /// No LUN has the map that the hosts used last.
    #[error(
        "the map that says where the volume's data lies on its LUNs is lost, and no LUN has a current backup of it, so no file can be \
         recovered; restore all LUNs from a snapshot or backup"
    )]
    MapLost,
    /// No named LUN has a label or the map, so the other LUNs are unknown.
    #[error(
        "its label and the map of the volume are lost. If the volume has other LUNs, run 'luna fsck OTHER_LUN -o lun=THIS_LUN'. Otherwise, \
         restore it from a snapshot or backup"
    )]
    NoLabel,
    /// A LUN of the volume was not found.
    #[error("{0} is missing or has lost its label; connect it or, if it was overwritten, name it with -o lun=LUN")]
    Missing(String),
    /// A superblock copy was written by a newer release, or is invalid.
    #[error("the superblock copy in the allocation groups cannot be used: {0}")]
    Copy(#[from] CheckError),
    /// The superblock cannot be used.
    #[error(transparent)]
    Superblock(#[from] SuperblockError),
    /// The other LUNs cannot be searched for.
    #[error(transparent)]
    Luns(#[from] luna_label::luns::LunsError),
    /// The journals or the membership log cannot be read.
    #[error(transparent)]
    Repair(#[from] RepairError),
    /// A read failed.
    #[error(transparent)]
    Lun(#[from] LunError),
}

/// One problem, and how the rescue solves it.
#[derive(Clone, Debug)]
pub struct Step {
    /// The problem.
    pub finding: Finding,
    /// The solution.
    pub repair: Did,
}

impl Step {
    pub(super) fn new(code: Code, found: String, action: String, lost: Option<String>) -> Self {
        let place = Place::block(0);
        let finding = Finding { code, severity: code.severity(), place: place.clone(), text: found };
        Self { finding, repair: Did { code, place, text: action, lost } }
    }
}

/// A LUN, and the writes that are planned for it.
pub struct PlannedLun {
    /// The address of the LUN.
    pub name: String,
    /// The LUN as it is, without the planned writes.
    pub actual: Arc<dyn Disk>,
    pub(super) head: Head,
    pub(super) planned: Arc<RecordingDisk>,
    first_block: Block,
}

impl PlannedLun {
    pub(super) fn new(name: String, actual: Arc<dyn Disk>) -> Result<Self, LunError> {
        let planned = Arc::new(RecordingDisk::new(Arc::new(Overlay::new(Arc::clone(&actual)))));
        Ok(Self { name, head: Head::read(&*actual)?, first_block: read_block(&*actual, 0)?, actual, planned })
    }

    /// Whether the first block is still the one that the plan is based on. Every other rescue, repair or format changes it.
    pub fn is_unchanged(&self) -> Result<bool, LunError> {
        Ok(read_block(&*self.actual, 0)?.0 == self.first_block.0)
    }

    /// Makes the planned writes on `lun`, which is this LUN opened for writing.
    pub fn write_to(&self, lun: &dyn Disk) -> Result<(), LunError> {
        RecordingDisk::replay(&self.planned.log(), lun)?;
        lun.flush()
    }

    /// Why the administrator must confirm that this LUN is taken back.
    pub(super) fn doubt(&self) -> Option<String> {
        let Head::Claimed { what, may_hold_data: true } = self.head else { return None };
        Some(format!("{} now holds {what}, which the repair destroys", self.name))
    }

    /// Plans to erase what other programs have written to the front, and their backup GPT. The blocks of the repair lock are left to it.
    pub(super) fn erase_foreign_data(&self, volume: VolumeId, sb: &Superblock) -> Result<(), LunError> {
        let mut runs: Vec<Range<BlockNo>> = Vec::new();
        scan(&*self.actual, REPAIR_HOLDER_BLOCK + 1..sb.copy_block, &mut |address, bytes| {
            if header_of(bytes, volume).is_some() || bytes == [0; BLOCK_BYTES] {
                return;
            }
            match runs.last_mut() {
                Some(run) if run.end == address => run.end += 1,
                _ => runs.push(address..address + 1),
            }
        })?;
        for run in runs {
            // Unlike write_zeroes, this keeps the blocks provisioned, so hosts can still write heartbeats when a thin LUN is full.
            for start in run.clone().step_by(SCAN_BLOCKS as usize) {
                let zeroes = vec![0; ((run.end - start).min(SCAN_BLOCKS) * BLOCK_U64) as usize];
                self.planned.write_at(&zeroes, start * BLOCK_U64, Durability::Plain)?;
            }
        }
        erase_backup_gpt(&*self.planned)
    }

    /// Plans to write the first superblock copy, once everything that is planned so far is durable.
    pub(super) fn write_superblock(&self, volume: VolumeId, sb: &Superblock, version: u64) -> Result<(), LunError> {
        self.planned.flush()?;
        self.planned.write_at(&sb.seal(volume, 0, version).0, 0, Durability::Plain)?;
        self.planned.flush()
    }
}

/// The writes that make an overwritten volume readable again, so that the ordinary repair can do the rest.
pub struct Rescue {
    /// The identity of the volume.
    pub volume: VolumeId,
    /// Its superblock.
    pub sb: Superblock,
    /// The whole volume as it will be after the writes.
    pub preview: Arc<dyn Disk>,
    /// All its LUNs in the order in which they must be written. The first has the front.
    pub luns: Vec<PlannedLun>,
    /// What is wrong, and what the writes do about it.
    pub steps: Vec<Step>,
    /// Reasons why the rescue may destroy something. The administrator must confirm it if there are any.
    pub doubts: Vec<String>,
    /// The partitions that other programs have created. The writes erase their tables.
    pub partitions: ForeignPartitions,
}

/// Calls `visit` with the address and the bytes of each block in the region.
pub(super) fn scan(disk: &dyn Disk, region: Range<BlockNo>, visit: &mut dyn FnMut(BlockNo, &[u8])) -> Result<(), LunError> {
    let mut buffer = vec![0; (SCAN_BLOCKS * BLOCK_U64) as usize];
    for start in region.clone().step_by(SCAN_BLOCKS as usize) {
        let bytes = &mut buffer[..((region.end - start).min(SCAN_BLOCKS) * BLOCK_U64) as usize];
        disk.read_at(bytes, start * BLOCK_U64)?;
        (start..).zip(bytes.chunks(BLOCK_BYTES)).for_each(|(address, block)| visit(address, block));
    }
    Ok(())
}

/// The header of a block that claims to belong to the volume. Its checksum is not verified.
pub(super) fn header_of(block: &[u8], volume: VolumeId) -> Option<Header> {
    Header::read_from_bytes(&block[..HEADER_BYTES]).ok().filter(|header| header.magic == MAGIC && header.volume == volume)
}

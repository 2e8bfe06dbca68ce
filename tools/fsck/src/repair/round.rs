//! One round of a repair: its state, and the order of its steps. Each step is in a file of its own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use luna_format::inode::Extent;
use luna_format::superblock::Superblock;
use luna_format::{Block, BlockNo, Ino, Kind, VolumeId};
use luna_lun::Disk;

use super::block_io::BlockIo;
use super::damaged_files::DamagedFiles;
use super::options::RepairOptions;
use super::plan::{Body, Dir, FamilyPlan, NameRecord, Plan};
use super::report::{Did, Losses, RepairError};
use super::space::SpaceRebuild;
use crate::check::{Code, LinkCount, Place, Progress};
use crate::partitions::ForeignPartitions;

/// What is known about an overwrite, beyond one round.
pub(super) struct Overwrite<'a> {
    /// Foreign partitions whose files have not been reported yet.
    pub(super) partitions: Option<&'a ForeignPartitions>,
    pub(super) losses: &'a mut Losses,
}

/// State of one round: what was read, and what will be written.
pub(super) struct Repair<'a> {
    pub(super) io: BlockIo<'a>,
    pub(super) sb: Superblock,
    pub(super) space: SpaceRebuild,
    pub(super) now_ns: i64,
    pub(super) options: &'a RepairOptions<'a>,
    pub(super) report: &'a mut dyn FnMut(Did),
    /// Do not report repairs: a directory is read for the second time.
    pub(super) is_silent: bool,
    /// Parent and name of each directory and of each file that may have extents, for paths.
    pub(super) paths: BTreeMap<Ino, (Ino, Box<[u8]>)>,
    pub(super) current: Option<(Ino, Ino, Box<[u8]>)>,
    pub(super) queue: VecDeque<Dir>,
    /// Files with extents, and whether the checksums of their inodes are wrong.
    pub(super) files: Vec<(Ino, bool)>,
    /// The files of each family of versions, and whether the checksums of their inodes are wrong.
    pub(super) versions: BTreeMap<u64, Vec<(Ino, bool)>>,
    /// Families that are rebuilt.
    pub(super) families: Vec<FamilyPlan>,
    /// Files of unknown size: they end with their last extent.
    pub(super) resize: BTreeSet<Ino>,
    /// The link counts of files that do not have exactly one link and one name.
    pub(super) links: BTreeMap<Ino, LinkCount>,
    pub(super) plans: BTreeMap<Ino, Plan>,
    /// Attribute blocks that will be written in place.
    pub(super) rewrites: Vec<(BlockNo, Kind, Ino, Block)>,
    /// Inodes created by the repair.
    pub(super) created: BTreeSet<Ino>,
    /// Directories that get new entries, and the inodes that only get a mark for damage. They are written before other inodes.
    pub(super) written_first: BTreeSet<Ino>,
    /// The directory `lost+found`, if it exists.
    pub(super) lost_found: Option<Ino>,
    /// Entries that `lost+found` will get.
    pub(super) lost_names: Vec<NameRecord>,
    pub(super) overwrite: Overwrite<'a>,
    /// Whether the loss of a list of deleted files was reported.
    pub(super) has_lost_orphan_list: bool,
    /// Files that were reported as possibly damaged.
    pub(super) maybe_overwritten: BTreeSet<Ino>,
    pub(super) damaged: DamagedFiles,
}

impl Repair<'_> {
    pub(super) fn report_fix(&mut self, d: Did) {
        if !self.is_silent {
            self.overwrite.losses.has_lost_metadata |= d.lost.is_some();
            (self.report)(d);
        }
    }

    pub(super) fn progress(&self, pass: &'static str, done: u64, total: u64) {
        if let Some(report) = self.options.progress {
            report(Progress { pass, done, total });
        }
    }

    /// The location of an inode, with its path if it is known.
    pub(super) fn place(&self, ino: Ino) -> Place {
        let mut parts: Vec<&[u8]> = Vec::new();
        let mut at = ino;
        if let Some((_, dir, name)) = self.current.as_ref().filter(|(current, ..)| *current == ino) {
            parts.push(name);
            at = *dir;
        }
        while let Some((parent, name)) = self.paths.get(&at).filter(|_| at != self.sb.root_ino && parts.len() < 256) {
            parts.push(name);
            at = *parent;
        }
        let text: Vec<String> = parts.iter().rev().map(|p| p.escape_ascii().to_string()).collect();
        Place { ino: Some(ino), path: (at == self.sb.root_ino).then(|| format!("/{}", text.join("/"))), ..Place::default() }
    }

    /// Reports a file that has written data in a foreign partition, or in a group whose header was overwritten. Data has no checksum, so the
    /// damage cannot be measured.
    pub(super) fn report_overwritten_data(&mut self, ino: Ino, extent: &Extent) {
        if extent.unwritten() || self.maybe_overwritten.contains(&ino) {
            return;
        }
        let (code, location) = if self.overwrite.partitions.is_some_and(|all| all.overlap(extent.physical, u64::from(extent.len))) {
            (Code::S04, "a partition that another program has created".to_owned())
        } else if let Some(group) = self.space.overwritten_group(extent.physical) {
            (Code::B02, format!("group {group}, whose start was overwritten"))
        } else {
            return;
        };
        self.maybe_overwritten.insert(ino);
        let text = format!("the file is kept, but is possibly damaged, because it has data in {location}");
        let repair = Did::lost(code, self.place(ino), text, "possibly parts of its content; compare it with a backup");
        // This is no loss of metadata, so it does not go through `report_fix`.
        (self.report)(repair);
    }

    /// The block of an inode, including planned changes.
    pub(super) fn planned_inode(&self, ino: Ino) -> Result<Block, RepairError> {
        self.plans.get(&ino).map_or_else(|| self.io.read_block(ino), |p| Ok(p.block.clone()))
    }

    /// Plans to write an inode. `Body::AsIs` does not replace a body that was planned before.
    pub(super) fn plan(&mut self, ino: Ino, block: Block, body: Body) {
        let old = self.plans.remove(&ino).map(|p| p.body);
        let body = match (body, old) {
            (Body::AsIs, Some(old)) => old,
            (body, _) => body,
        };
        self.plans.insert(ino, Plan { block, body });
    }

    fn run_round(&mut self) -> Result<(), RepairError> {
        self.walk()?;
        self.name_lost_inodes()?;
        self.repair_link_counts()?;
        self.repair_files()?;
        self.fill_lost_found()?;
        self.apply()
    }
}

pub(super) fn one_round<'a>(
    disk: &'a dyn Disk,
    id: VolumeId,
    sb: &Superblock,
    options: &'a RepairOptions<'a>,
    overwrite: Overwrite<'a>,
    on_fix: &'a mut dyn FnMut(Did),
) -> Result<u64, RepairError> {
    let mut io = BlockIo::new(disk, id, sb.total_blocks);
    let space = SpaceRebuild::read(&mut io, sb)?;
    overwrite.losses.has_lost_metadata |= space.has_overwritten_group();
    let mut r = Repair {
        io,
        sb: *sb,
        space,
        now_ns: options.now_ns,
        options,
        report: on_fix,
        is_silent: false,
        paths: BTreeMap::new(),
        current: None,
        queue: VecDeque::new(),
        files: Vec::new(),
        versions: BTreeMap::new(),
        families: Vec::new(),
        resize: BTreeSet::new(),
        links: BTreeMap::new(),
        plans: BTreeMap::new(),
        rewrites: Vec::new(),
        created: BTreeSet::new(),
        written_first: BTreeSet::new(),
        lost_found: None,
        lost_names: Vec::new(),
        overwrite,
        has_lost_orphan_list: false,
        maybe_overwritten: BTreeSet::new(),
        damaged: DamagedFiles::default(),
    };
    r.run_round()?;
    Ok(r.io.written)
}

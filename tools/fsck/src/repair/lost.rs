//! Gives lost inodes (in use, but without a name) a name in `lost+found`.
//!
//! A lost directory keeps its content. So first come the directories whose parent is not lost, then the other directories (their parent
//! does not list them, or they form a loop), then files. Deleted files that are in no orphan directory are freed,
//! unless they are retained images.
//!
//! Invariant: lost inodes are repaired like inodes with a name. Their new names are on the LUN before any directory that held the old ones
//! is changed (see `apply`).

use super::block_io::BlockState;
use super::inodes::{edit, place_of, view};
use super::names::{LOST_FOUND, ORPHAN_FLAGS, has_entries, needs_path};
use super::plan::{Body, Dir, NameRecord, Role};
use super::report::{Did, RepairError};
use super::round::Repair;
use crate::check::Code;
use luna_format::dir::hash;
use luna_format::inode::{FLAG_ORPHAN, FLAG_REAPING, FLAG_RETAINED, Inode, Layout, S_IFDIR, is_dir};
use luna_format::{Block, BlockNo, Ino, Kind};
use std::collections::BTreeSet;

/// Used as the number of `lost+found` until it is created. No inode has this number.
const NO_LOST_FOUND: Ino = 0;
/// Number of blocks to read per batch.
const BATCH: u64 = 512;

/// A lost directory, and the parent in its inode.
type LostDir = (Ino, Ino);

impl Repair<'_> {
    /// Finds and repairs all lost inodes.
    pub(super) fn name_lost_inodes(&mut self) -> Result<(), RepairError> {
        self.paths.insert(NO_LOST_FOUND, (self.sb.root_ino, LOST_FOUND.into()));
        let (dirs, files) = self.find_lost_inodes()?;
        let numbers: BTreeSet<Ino> = dirs.iter().map(|(ino, _)| *ino).collect();
        let (below, top): (Vec<_>, Vec<_>) = dirs.into_iter().partition(|(ino, parent)| parent != ino && numbers.contains(parent));
        for (ino, _) in top.into_iter().chain(below) {
            self.name_lost_inode(ino)?;
            self.repair_queue()?;
        }
        for ino in files {
            self.name_lost_inode(ino)?;
        }
        Ok(())
    }

    /// Adds the lost inodes to `lost+found`. Call this when all blocks in use are claimed, because it may allocate a block for the
    /// directory.
    pub(super) fn fill_lost_found(&mut self) -> Result<(), RepairError> {
        let found = std::mem::take(&mut self.lost_names);
        if found.is_empty() {
            return Ok(());
        }
        let dir = self.ensure_lost_found()?;
        for r in found.iter().filter(|r| u32::from(r.kind) << 12 == S_IFDIR) {
            let mut b = self.planned_inode(r.ino)?;
            edit(&mut b, |i| i.parent = dir);
            self.plan(r.ino, b, Body::AsIs);
        }
        self.add_names(dir, found)
    }

    /// Finds the lost inodes: directories and other files.
    fn find_lost_inodes(&mut self) -> Result<(Vec<LostDir>, Vec<Ino>), RepairError> {
        let mut dirs = Vec::new();
        let mut files = Vec::new();
        for n in 0..self.space.group_count() {
            self.progress("lost inodes", n as u64, self.space.group_count() as u64);
            let mut at = 0;
            let start = self.space.group_start(n);
            while let Some((from, len)) = self.space.unreached(n, at) {
                let len = len.min(BATCH);
                at = from - start + len;
                let wanted: Vec<BlockNo> = (from..from + len).collect();
                for (block, b) in wanted.iter().zip(self.io.read_blocks(&wanted)?) {
                    match self.lost_inode(*block, &b) {
                        Some(i) if is_dir(i.mode) => dirs.push((*block, i.parent)),
                        Some(_) => files.push(*block),
                        None => {}
                    }
                }
            }
        }
        Ok((dirs, files))
    }

    fn lost_inode(&mut self, block: BlockNo, b: &Block) -> Option<Inode> {
        match self.io.classify(b, Kind::Inode, block, block) {
            BlockState::Valid => {}
            BlockState::Suspect(..) if luna_format::inode::check(b).is_ok() => {}
            _ => return None,
        }
        let i = view(b);
        if i.mode == 0 || self.space.is_inode_seen(block) {
            return None;
        }
        let is_restorable = i.flags & (FLAG_RETAINED | FLAG_REAPING) == FLAG_RETAINED;
        if i.flags & FLAG_ORPHAN != 0 && !is_restorable && i.nlink == 0 && i.children == 0 && !has_entries(&i) {
            self.report_fix(Did::new(Code::U07, place_of(block), "deleted, but in no orphan directory: freed"));
            return None;
        }
        Some(i)
    }

    fn name_lost_inode(&mut self, ino: Ino) -> Result<(), RepairError> {
        if self.space.is_inode_seen(ino) {
            return Ok(());
        }
        let mut b = self.io.read_block(ino)?;
        let suspect = !matches!(self.io.classify(&b, Kind::Inode, ino, ino), BlockState::Valid);
        if suspect {
            self.correct_family(ino, &mut b)?;
        }
        let Some(mut fixed) = self.repair_fields(ino, &b, None)? else { return Ok(()) };
        // `fill_lost_found` sets the real number.
        let dir = self.lost_found.unwrap_or(NO_LOST_FOUND);
        let i = view(&fixed.block);
        let name = format!("#{ino}").into_bytes();
        self.report_fix(Did::new(Code::U07, place_of(ino), format!("named lost+found/#{ino}; mode {:#o}, {} bytes", i.mode, i.size)));
        edit(&mut fixed.block, |i| {
            i.flags &= !ORPHAN_FLAGS;
            i.orphan_slot = 0;
            i.nlink = if is_dir(i.mode) { i.nlink.max(2) } else { 1 };
        });
        fixed.changed |= suspect || view(&fixed.block) != i;
        if is_dir(i.mode) {
            edit(&mut fixed.block, |i| i.parent = dir);
            fixed.changed = true;
        }
        if needs_path(&i) {
            self.paths.insert(ino, (dir, name.clone().into()));
        }
        self.lost_names.push(NameRecord { hash: 0, name, ino, generation: i.generation, kind: (i.mode >> 12) as u8 });
        self.claim_inode(ino, fixed, false, Dir { ino, role: Role::Tree, suspect }, dir)
    }

    /// The directory `lost+found`. Created if it does not exist.
    fn ensure_lost_found(&mut self) -> Result<Ino, RepairError> {
        if let Some(dir) = self.lost_found {
            return Ok(dir);
        }
        let root = self.sb.root_ino;
        let ino = self.space.allocate_metadata(&self.io)?;
        self.space.mark_inode_seen(ino);
        let generation = self.io.version();
        let mut b = Block::zeroed();
        let now = self.now_ns;
        edit(&mut b, |i| {
            i.mode = S_IFDIR | 0o700;
            i.nlink = 2;
            i.generation = generation;
            i.parent = root;
            i.layout = Layout::DirInline as u8;
            i.atime_ns = now;
            i.mtime_ns = now;
            i.ctime_ns = now;
            i.btime_ns = now;
        });
        self.plan(ino, b, Body::Names(Vec::new()));
        self.created.insert(ino);
        self.add_names(root, vec![NameRecord { hash: 0, name: LOST_FOUND.to_vec(), ino, generation, kind: (S_IFDIR >> 12) as u8 }])?;
        self.lost_found = Some(ino);
        Ok(ino)
    }

    /// The entries of a directory, including planned changes, and the tree nodes that contain them now.
    fn planned_entries(&mut self, dir: Ino) -> Result<(Vec<NameRecord>, Vec<BlockNo>), RepairError> {
        if let Some(Body::Names(records)) = self.plans.get(&dir).map(|p| &p.body) {
            return Ok((records.clone(), Vec::new()));
        }
        let b = self.planned_inode(dir)?;
        self.is_silent = true;
        let c = self.read_directory(dir, &b, false);
        self.is_silent = false;
        let c = c?;
        Ok((c.records, c.nodes))
    }

    /// Adds entries to a directory and computes their hashes. If a name already exists, a number is appended.
    fn add_names(&mut self, dir: Ino, new: Vec<NameRecord>) -> Result<(), RepairError> {
        let (mut records, nodes) = self.planned_entries(dir)?;
        nodes.iter().for_each(|n| self.space.free_later(*n));
        let mut taken: BTreeSet<Vec<u8>> = records.iter().map(|r| r.name.clone()).collect();
        let mut subdirs = 0;
        for mut r in new {
            let first = r.name.clone();
            let mut n = 0;
            while !taken.insert(r.name.clone()) {
                n += 1;
                r.name = [&first[..], format!(".{n}").as_bytes()].concat();
            }
            r.hash = hash(&self.sb.hash_key, &r.name);
            subdirs += u32::from(u32::from(r.kind) << 12 == S_IFDIR);
            records.push(r);
        }
        records.sort();
        let mut b = self.planned_inode(dir)?;
        edit(&mut b, |i| i.nlink = i.nlink.saturating_add(subdirs));
        self.plan(dir, b, Body::Names(records));
        self.written_first.insert(dir);
        Ok(())
    }
}

//! Walks the directories from the root and from the orphan directories, and decides which names are kept.
//!
//! Directories are read from a queue, each one once. A name is kept if it refers to an inode in use with the same generation. A directory
//! keeps only the first name that the walk finds, a file keeps all.
//!
//! Invariant: each inode with a name that is kept is claimed once, its fields are consistent, and no other inode owns its attribute block.

use super::block_io::BlockState;
use super::inodes::{Fixed, edit, view};
use super::plan::{Body, Dir, NameRecord, Role};
use super::records::DirContent;
use super::report::{Did, RepairError};
use super::round::Repair;
use crate::check::{Code, LinkCount};
use luna_format::inode::{FLAG_ORPHAN, FLAG_REAPING, FLAG_RETAINED, Inode, Layout, S_IFDIR, S_IFMT, S_IFREG, is_dir, is_known_type};
use luna_format::{Block, Ino, Kind, Slot};

/// Number of inodes to read per batch.
const BATCH: usize = 512;
/// The flags that an inode with a name must not have.
pub(super) const ORPHAN_FLAGS: u32 = FLAG_ORPHAN | FLAG_REAPING | FLAG_RETAINED;
/// Name of the directory for lost inodes.
pub(super) const LOST_FOUND: &[u8] = b"lost+found";

impl Repair<'_> {
    /// Repairs all directories and inodes that have a name or are listed as orphans.
    pub(super) fn walk(&mut self) -> Result<(), RepairError> {
        let root = self.sb.root_ino;
        let sb = self.sb;
        self.repair_special_directory(root, 0o755, Role::Tree)?;
        self.repair_queue()?;
        for slot in 0..sb.slots as Slot {
            self.repair_special_directory(sb.orphan_dir(slot), 0o700, Role::OrphanDir(slot))?;
        }
        self.repair_queue()
    }

    /// Repairs the directories in the queue until it is empty.
    pub(super) fn repair_queue(&mut self) -> Result<(), RepairError> {
        let mut n = 0;
        while let Some(d) = self.queue.pop_front() {
            n += 1;
            self.progress("directories", n, n + self.queue.len() as u64);
            self.repair_directory(d)?;
        }
        Ok(())
    }

    /// Repairs the inode of the root or of an orphan directory. Creates an empty one if it is unreadable.
    fn repair_special_directory(&mut self, ino: Ino, bits: u32, role: Role) -> Result<(), RepairError> {
        let mut b = self.io.read_block(ino)?;
        let mut suspect = false;
        let mut changed = false;
        match self.io.classify(&b, Kind::Inode, ino, ino) {
            BlockState::Invalid(code, text) => {
                let lost = if role == Role::Tree {
                    Some("the names in the root, and every file whose inode was destroyed too; the others move to lost+found")
                } else {
                    let is_first = !std::mem::replace(&mut self.has_lost_orphan_list, true);
                    is_first.then_some(
                        "any deleted files in this or another recreated list; retained images with an intact inode move to lost+found",
                    )
                };
                self.report_fix(Did {
                    lost: lost.map(str::to_owned),
                    ..Did::new(code, self.place(ino), format!("recreated empty ({text})"))
                });
                b = Block::zeroed();
                changed = true;
            }
            BlockState::Suspect(code, text) => {
                suspect = true;
                changed = true;
                self.report_fix(Did::new(code, self.place(ino), format!("kept as far as it can be read ({text})")));
            }
            BlockState::Valid => {}
        }
        if !is_dir(view(&b).mode) {
            let found = view(&b).mode;
            edit(&mut b, |i| i.mode = S_IFDIR | bits);
            if Layout::from_u8(view(&b).layout).is_none_or(|l| !matches!(l, Layout::DirInline | Layout::DirTree)) {
                edit(&mut b, |i| {
                    i.layout = Layout::DirInline as u8;
                    i.inline_len = 0;
                    i.count = 0;
                    i.generation = i.generation.max(1);
                });
            }
            if !changed {
                self.report_fix(Did::new(Code::I02, self.place(ino), format!("changed to a directory; the mode was {found:#o}")));
            }
            changed = true;
        }
        let Some(fixed) = self.repair_fields(ino, &b, Some((S_IFDIR >> 12) as u8))? else { return Ok(()) };
        self.claim_inode(ino, fixed, changed, Dir { ino, role, suspect }, ino)
    }

    /// Claims an inode and its attribute block, corrects the fields that depend on its name, and queues it for the next steps.
    pub(super) fn claim_inode(&mut self, ino: Ino, fixed: Fixed, changed: bool, d: Dir, parent: Ino) -> Result<(), RepairError> {
        let Fixed { mut block, changed: fields, resize } = fixed;
        let mut changed = changed | fields;
        self.space.mark_inode_seen(ino);
        self.space.claim_meta(ino);
        changed |= self.repair_attributes(ino, &mut block)?;
        changed |= self.repair_quota(ino, &mut block)?;
        let i = view(&block);
        if d.role != Role::Orphan && (i.flags & ORPHAN_FLAGS != 0 || i.nlink == 0) {
            self.report_fix(Did::new(Code::P01, self.place(ino), "no longer an orphan, because it has a name"));
            edit(&mut block, |i| {
                i.flags &= !ORPHAN_FLAGS;
                i.orphan_slot = 0;
                i.nlink = i.nlink.max(1);
            });
            changed = true;
        }
        if is_dir(i.mode) {
            if d.role != Role::Orphan && i.parent != parent {
                self.report_fix(Did::new(Code::D10, self.place(ino), format!("parent is {parent}, not {}", i.parent)));
                edit(&mut block, |i| i.parent = parent);
                changed = true;
            }
            self.queue.push_back(d);
        } else if i.family != 0 {
            self.versions.entry(i.family).or_default().push((ino, d.suspect));
            if resize {
                self.resize.insert(ino);
            }
        } else if i.mode & S_IFMT == S_IFREG && matches!(Layout::from_u8(i.layout), Some(Layout::Extents | Layout::ExtentTree)) {
            self.files.push((ino, d.suspect));
            if resize {
                self.resize.insert(ino);
            }
        } else {
            let blocks = u64::from(i.xattr_block != 0);
            if i.blocks != blocks {
                self.report_fix(Did::new(Code::I05, self.place(ino), format!("{blocks} blocks, not {}", i.blocks)));
                edit(&mut block, |i| i.blocks = blocks);
                changed = true;
            }
        }
        if changed {
            self.plan(ino, block, Body::AsIs);
        }
        Ok(())
    }

    /// Repairs one directory: drops invalid names, and corrects its fields.
    fn repair_directory(&mut self, d: Dir) -> Result<(), RepairError> {
        let mut b = self.planned_inode(d.ino)?;
        let mut c = self.read_directory(d.ino, &b, d.suspect)?;
        let mut all = std::mem::take(&mut c.records);
        if c.broken {
            all.sort_by(|x, y| (x.hash, &x.name).cmp(&(y.hash, &y.name)));
            all.dedup_by(|x, y| (x.hash, &x.name) == (y.hash, &y.name));
        }
        let mut kept = Vec::with_capacity(all.len());
        let mut subdirs = 0;
        for batch in all.chunks(BATCH) {
            let candidates: Vec<Ino> = batch.iter().map(|r| r.ino).filter(|i| self.space.can_be_meta(*i)).collect();
            let mut blocks = self.io.read_blocks(&candidates)?.into_iter();
            for r in batch {
                let block = if self.space.can_be_meta(r.ino) { blocks.next() } else { None };
                let mut r = r.clone();
                self.current = Some((r.ino, d.ino, r.name.clone().into()));
                let was = r.clone();
                let keep = match (block, d.role) {
                    (None, _) => self.drop_name(Code::D07, d.ino, &r, "points to no inode"),
                    (Some(b), Role::OrphanDir(slot)) => self.keep_orphan(slot, &mut r, &b)?,
                    (Some(b), _) => self.keep_name(d.ino, &mut r, &b)?,
                };
                self.current = None;
                c.broken |= !keep || r != was;
                if keep {
                    subdirs += u64::from(u32::from(r.kind) << 12 == S_IFDIR);
                    kept.push(r);
                }
            }
        }
        if d.ino == self.sb.root_ino {
            self.lost_found = kept.iter().find(|r| r.name == LOST_FOUND && u32::from(r.kind) << 12 == S_IFDIR).map(|r| r.ino);
        }
        let changed = self.repair_directory_counts(d, &mut b, &c, &kept, subdirs);
        if c.broken {
            c.nodes.iter().for_each(|n| self.space.free_later(*n));
            kept.sort();
            self.plan(d.ino, b, Body::Names(kept));
        } else if changed {
            self.plan(d.ino, b, Body::AsIs);
        }
        Ok(())
    }

    /// Corrects the counts in the inode of a directory. Returns whether one was wrong.
    fn repair_directory_counts(&mut self, d: Dir, b: &mut Block, c: &DirContent, kept: &[NameRecord], subdirs: u64) -> bool {
        let i = view(b);
        let bytes: u64 = kept.iter().map(|r| luna_format::dir::record_bytes(r.name.len()) as u64).sum();
        let blocks = c.nodes.len() as u64 + u64::from(i.xattr_block != 0);
        let nlink = match d.role {
            Role::Tree => 2 + subdirs,
            Role::OrphanDir(_) => 2,
            Role::Orphan => 0,
        };
        let want = Inode { entries: kept.len() as u64, size: bytes, blocks, nlink: nlink as u32, ..i };
        for (code, differs, text) in [
            (Code::D11, want.entries != i.entries, format!("{} entries, not {}", want.entries, i.entries)),
            (Code::I04, want.size != i.size, format!("size is {}, not {}", want.size, i.size)),
            (Code::I05, want.blocks != i.blocks && !c.broken, format!("{} blocks, not {}", want.blocks, i.blocks)),
            (Code::L01, want.nlink != i.nlink, format!("{} links, not {}", want.nlink, i.nlink)),
        ] {
            if differs {
                self.report_fix(Did::new(code, self.place(d.ino), text));
            }
        }
        edit(b, |to| *to = want);
        want != i
    }

    /// Reports that a name is dropped. Always returns false, "not kept".
    fn drop_name(&mut self, code: Code, dir: Ino, r: &NameRecord, why: &str) -> bool {
        let name = r.name.escape_ascii().to_string();
        self.report_fix(Did::lost(code, self.place(dir), why, format!("the name '{name}'")));
        false
    }

    /// Checks the inode that a name refers to. `None` if the name must be dropped; true if only the checksum of the inode is wrong.
    fn check_target(&mut self, dir: Ino, r: &NameRecord, b: &Block) -> Option<bool> {
        let suspect = match self.io.classify(b, Kind::Inode, r.ino, r.ino) {
            BlockState::Valid => false,
            BlockState::Suspect(..) => true,
            BlockState::Invalid(code, text) => {
                let name = r.name.escape_ascii().to_string();
                self.report_fix(Did::lost(code, self.place(r.ino), text, format!("'{name}' and what it held")));
                return None;
            }
        };
        if view(b).mode == 0 && !suspect {
            self.drop_name(Code::I06, dir, r, "points to a freed inode");
            return None;
        }
        Some(suspect)
    }

    /// Corrects the fields of an inode that is reached for the first time, by `r`. If its checksum is wrong, generation and type are taken
    /// from `r`. `None` if the name must be dropped.
    fn repair_new_inode(&mut self, dir: Ino, r: &mut NameRecord, b: &Block, suspect: bool) -> Result<Option<Fixed>, RepairError> {
        let mut b = b.clone();
        if suspect {
            self.correct_family(r.ino, &mut b)?;
            let kind = u32::from(r.kind) << 12;
            edit(&mut b, |i| {
                i.generation = r.generation;
                if is_known_type(kind) {
                    i.mode = kind | (i.mode & 0o7777);
                }
            });
            let text = "its valid fields are kept, although its checksum is wrong";
            self.report_fix(Did::lost(Code::B01, self.place(r.ino), text, "possibly parts of its content; compare it with a backup"));
        } else if view(&b).generation != r.generation {
            self.drop_name(Code::D08, dir, r, "points to another generation of its inode");
            return Ok(None);
        }
        let Some(mut fixed) = self.repair_fields(r.ino, &b, Some(r.kind))? else {
            let name = r.name.escape_ascii().to_string();
            self.report_fix(Did::lost(Code::I01, self.place(r.ino), "nothing of it can be kept", format!("'{name}'")));
            return Ok(None);
        };
        fixed.changed |= suspect;
        let kind = (view(&fixed.block).mode >> 12) as u8;
        if kind != r.kind {
            self.report_fix(Did::new(Code::D09, self.place(r.ino), format!("type in the name is {kind:#o}, not {:#o}", r.kind)));
            r.kind = kind;
        }
        Ok(Some(fixed))
    }

    /// Decides whether a name in a directory is kept.
    fn keep_name(&mut self, dir: Ino, r: &mut NameRecord, b: &Block) -> Result<bool, RepairError> {
        if (0..self.sb.slots as Slot).any(|s| self.sb.orphan_dir(s) == r.ino) {
            return Ok(self.drop_name(Code::D12, dir, r, "points to an orphan directory, which has no name"));
        }
        let Some(suspect) = self.check_target(dir, r, b) else { return Ok(false) };
        if self.space.is_inode_seen(r.ino) {
            return Ok(self.keep_second_name(dir, r));
        }
        let Some(fixed) = self.repair_new_inode(dir, r, b, suspect)? else { return Ok(false) };
        let i = view(&fixed.block);
        if needs_path(&i) {
            self.paths.insert(r.ino, (dir, r.name.clone().into()));
        }
        if !is_dir(i.mode) && i.nlink != 1 && i.nlink != 0 {
            self.links.insert(r.ino, LinkCount { recorded: i.nlink, found: 1 });
        }
        self.claim_inode(r.ino, fixed, false, Dir { ino: r.ino, role: Role::Tree, suspect }, dir)?;
        Ok(true)
    }

    fn keep_second_name(&mut self, dir: Ino, r: &mut NameRecord) -> bool {
        let Ok(b) = self.planned_inode(r.ino) else { return false };
        let i = view(&b);
        if i.generation != r.generation {
            return self.drop_name(Code::D08, dir, r, "points to another generation of its inode");
        }
        if is_dir(i.mode) {
            return self.drop_name(Code::D12, dir, r, "a directory has one name");
        }
        r.kind = (i.mode >> 12) as u8;
        self.links.entry(r.ino).or_insert(LinkCount { recorded: i.nlink, found: 1 }).found += 1;
        true
    }

    /// Decides whether an entry in an orphan directory is kept.
    fn keep_orphan(&mut self, slot: Slot, r: &mut NameRecord, b: &Block) -> Result<bool, RepairError> {
        let list = self.sb.orphan_dir(slot);
        let Some(suspect) = self.check_target(list, r, b) else { return Ok(false) };
        if self.space.is_inode_seen(r.ino) {
            return Ok(self.drop_name(Code::P05, list, r, "has a name, or is listed already"));
        }
        let raw = view(b);
        if raw.flags & FLAG_ORPHAN == 0 && raw.nlink > 0 {
            return Ok(self.drop_name(Code::P02, list, r, "not marked as an orphan: it goes to lost+found"));
        }
        if has_entries(&raw) {
            return Ok(self.drop_name(Code::P07, list, r, "not an empty directory: it goes to lost+found"));
        }
        let Some(mut fixed) = self.repair_new_inode(list, r, b, suspect)? else { return Ok(false) };
        let mut report = |code, text: String| {
            fixed.changed = true;
            self.report_fix(Did::new(code, self.place(r.ino), text));
        };
        if raw.flags & FLAG_ORPHAN == 0 {
            report(Code::P02, "marked as an orphan".into());
        } else if raw.orphan_slot != u32::from(slot) {
            report(Code::P03, format!("listed in slot {slot}, not {}", raw.orphan_slot));
        }
        if raw.nlink != 0 {
            report(Code::P04, format!("0 links, not {}", raw.nlink));
        }
        edit(&mut fixed.block, |i| {
            i.flags |= FLAG_ORPHAN;
            i.orphan_slot = u32::from(slot);
            i.nlink = 0;
        });
        let expected_name = view(&fixed.block).orphan_entry_name(r.ino);
        if r.name != expected_name {
            self.report_fix(Did::new(Code::P06, self.place(r.ino), "the entry is renamed to the inode number"));
            r.hash = luna_format::dir::hash(&self.sb.hash_key, &expected_name);
            r.name = expected_name;
        }
        self.claim_inode(r.ino, fixed, false, Dir { ino: r.ino, role: Role::Orphan, suspect }, list)?;
        Ok(true)
    }

    /// Corrects the link counts of files that do not have exactly one link.
    pub(super) fn repair_link_counts(&mut self) -> Result<(), RepairError> {
        for (ino, LinkCount { recorded, found }) in std::mem::take(&mut self.links) {
            if recorded != found {
                let mut b = self.planned_inode(ino)?;
                self.report_fix(Did::new(Code::L02, self.place(ino), format!("{found} links, not {recorded}")));
                edit(&mut b, |i| i.nlink = found);
                self.plan(ino, b, Body::AsIs);
            }
        }
        Ok(())
    }
}

/// Whether steps after the walk may report this inode. The names of small files are not kept, to save memory.
pub(super) fn needs_path(i: &Inode) -> bool {
    is_dir(i.mode) || i.family != 0 || matches!(Layout::from_u8(i.layout), Some(Layout::Extents | Layout::ExtentTree))
}

/// Whether an inode is a directory with entries.
pub(super) fn has_entries(i: &Inode) -> bool {
    is_dir(i.mode) && (i.layout == Layout::DirTree as u8 || i.inline_len > 0)
}

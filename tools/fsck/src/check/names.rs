//! Walks the directories from the root and from the orphan directories, and checks every inode that an entry refers to.
//!
//! Directories are read from a queue, without recursion. Each one is entered once, when its inode is reached for the first time. A second
//! name for a directory is a finding, so a loop cannot continue forever. Inodes are read in batches.
//!
//! Invariant: after the walk, every inode with a name was checked once, and its blocks are claimed.

use super::inodes::XattrRef;
use super::name_state::{LinkCount, Reference, Role};
use super::read::Fetched;
use super::tree::{Bounds, Tally, Tree, items};
use super::{Check, Code, Place, Result};
use luna_format::ag::SegmentType;
use luna_format::dir::{Dirent, entries, hash, record_bytes};
use luna_format::inode::{BODY_AT, FLAG_ORPHAN, FLAG_REAPING, FLAG_RETAINED, Inode, Layout, S_IFDIR, is_dir};
use luna_format::tree::{ENTRIES_AT, Entry};
use luna_format::{Block, BlockNo, Ino, Kind, Slot};

/// Number of inodes to read per batch.
const BATCH: usize = 1024;
/// Number of directory inodes to read per batch.
const READAHEAD_DIRS: usize = 64;

/// Content of one directory, as counted during the walk.
#[derive(Default)]
struct Counts {
    entries: u64,
    bytes: u64,
    subdirs: u64,
    last: Option<(u64, Vec<u8>)>,
    refs: Vec<Reference>,
}

/// Checks all inodes that have a name or are listed as orphans.
pub(super) fn walk(c: &mut Check<'_>) -> Result<()> {
    let root = c.sb.root_ino;
    c.check_references(vec![Reference { ino: root, dir: root, role: Role::Root, in_entry: None, name: Vec::new() }])?;
    let list = |s: Slot| {
        let ino = c.sb.orphan_dir(s);
        let name = format!("(orphans of slot {s})").into_bytes();
        Reference { ino, dir: ino, role: Role::OrphanDir(s), in_entry: None, name }
    };
    let lists: Vec<Reference> = (0..c.sb.slots as Slot).map(list).collect();
    c.check_queue()?;
    c.check_references(lists)?;
    c.check_queue()
}

/// Checks the link counts of files with several links or names.
pub(super) fn check_link_counts(c: &mut Check<'_>) -> Result<()> {
    for (ino, LinkCount { recorded, found }) in std::mem::take(&mut c.names.links) {
        // Missing names may be in unreadable directories.
        if found > recorded || (found < recorded && !c.incomplete) {
            c.add_finding(Code::L02, Place::ino(ino), format!("expected {found} as there are names, found {recorded}"));
        }
    }
    Ok(())
}

impl Check<'_> {
    /// Checks the directories in the queue until it is empty.
    fn check_queue(&mut self) -> Result<()> {
        while !self.names.queue.is_empty() {
            let n = self.names.queue.len().min(READAHEAD_DIRS);
            let batch: Vec<(Ino, Role)> = self.names.queue.drain(..n).collect();
            let wanted: Vec<BlockNo> = batch.iter().map(|(ino, _)| *ino).collect();
            for ((ino, role), fetched) in batch.into_iter().zip(self.reader.read_blocks(&wanted)?) {
                self.progress("files and directories", self.space.claimed, self.space.expected.max(1));
                // The block was valid when it entered the queue; only a host that has the volume mounted can have changed it.
                if let Ok(b) = fetched
                    && let Ok(i) = luna_format::inode::check(&b)
                {
                    self.check_directory(ino, role, &i, &b)?;
                }
            }
        }
        Ok(())
    }

    /// Checks the inodes that `refs` refer to. Returns how many of them are directories.
    fn check_references(&mut self, refs: Vec<Reference>) -> Result<u64> {
        let mut subdirs = 0;
        for batch in refs.chunks(BATCH) {
            let wanted: Vec<BlockNo> = batch.iter().map(|r| r.ino).collect();
            let mut xattrs = Vec::new();
            for (r, fetched) in batch.iter().zip(self.reader.read_blocks(&wanted)?) {
                self.names.select(r);
                let found = self.check_reference(r, &fetched)?;
                let dir = found.map_or(r.in_entry.is_some_and(|(_, kind)| u32::from(kind) << 12 == S_IFDIR), |i| is_dir(i.mode));
                subdirs += u64::from(dir);
                xattrs.extend(found.and_then(|i| XattrRef::of(r.ino, &i)));
                self.names.current = None;
            }
            self.check_xattrs(&xattrs)?;
        }
        Ok(subdirs)
    }

    /// Checks the inode that `r` refers to. Returns it, with `xattr_block` 0 if it was checked before.
    fn check_reference(&mut self, r: &Reference, fetched: &Fetched) -> Result<Option<Inode>> {
        let own = self.sb.ag_of(r.ino).map(|n| self.sb.ag_region(n).0);
        if own.is_none() || own == Some(r.ino) {
            let place = self.place(r.dir);
            self.add_finding(Code::D07, place, format!("expected '{}' to lead to an inode, found {}", r.name.escape_ascii(), r.ino));
            return Ok(None);
        }
        let place = self.place(r.ino);
        let Some((b, _)) = self.open_block(fetched, Kind::Inode, r.ino, r.ino, place.clone()) else { return Ok(None) };
        if b.view::<Inode>(luna_format::HEADER_BYTES).is_some_and(|i| i.mode == 0) {
            self.add_finding(Code::I06, place, "expected an inode in use, found a freed one");
            return Ok(None);
        }
        let Some(i) = self.read_fields(r.ino, b) else { return Ok(None) };
        self.compare_entry(r, &i);
        if self.space.is_seen_again(&self.sb, r.ino) {
            self.check_second_reference(r, &i);
            return Ok(Some(Inode { xattr_block: 0, ..i }));
        }
        self.check_new_inode(r, &i, b)?;
        Ok(Some(i))
    }

    /// Compares an entry with its inode.
    fn compare_entry(&mut self, r: &Reference, i: &Inode) {
        let place = self.place(r.ino);
        if let Some((generation, kind)) = r.in_entry {
            if generation != i.generation {
                self.add_finding(Code::D08, place.clone(), format!("expected generation {}, found {generation} in the name", i.generation));
            }
            if u32::from(kind) != i.mode >> 12 {
                self.add_finding(Code::D09, place.clone(), format!("expected type {:#o}, found {kind:#o} in the name", i.mode >> 12));
            }
        }
        let orphan = i.flags & (FLAG_ORPHAN | FLAG_REAPING | FLAG_RETAINED) != 0;
        match r.role {
            Role::Orphan(slot) => self.check_orphan(r, i, slot),
            _ if orphan || i.nlink == 0 => {
                let text =
                    format!("expected links and no orphan mark, found {} links{}", i.nlink, if orphan { " and the mark" } else { "" });
                self.add_finding(Code::P01, place.clone(), text);
            }
            _ => {}
        }
        if is_dir(i.mode) && !matches!(r.role, Role::Orphan(_)) && i.parent != r.dir {
            self.add_finding(Code::D10, place, format!("expected parent {}, found {}", r.dir, i.parent));
        }
    }

    fn check_orphan(&mut self, r: &Reference, i: &Inode, slot: Slot) {
        let place = self.place(r.ino);
        if i.flags & FLAG_ORPHAN == 0 {
            self.add_finding(Code::P02, place.clone(), format!("expected flag {FLAG_ORPHAN}, found flags {:#x}", i.flags));
        } else if i.orphan_slot != u32::from(slot) {
            self.add_finding(Code::P03, place.clone(), format!("expected slot {slot}, found {} in the inode", i.orphan_slot));
        }
        if i.nlink != 0 {
            self.add_finding(Code::P04, place.clone(), format!("expected 0 links, found {}", i.nlink));
        }
        if r.name != i.orphan_entry_name(r.ino) {
            let expected = i.orphan_entry_name(r.ino).escape_ascii().to_string();
            let found = r.name.escape_ascii().to_string();
            self.add_finding(Code::P06, place.clone(), format!("expected '{expected}', found '{found}'"));
        }
        if is_dir(i.mode) && i.entries != 0 {
            self.add_finding(Code::P07, place, format!("expected 0 entries, found {}", i.entries));
        }
    }

    fn check_second_reference(&mut self, r: &Reference, i: &Inode) {
        let place = self.place(r.ino);
        if matches!(r.role, Role::Orphan(_)) {
            self.add_finding(Code::P05, place, format!("expected one entry for inode {}, found another", r.ino));
        } else if is_dir(i.mode) {
            self.add_finding(Code::D12, place, format!("expected one name for directory {}, found another", r.ino));
        } else {
            self.names.links.entry(r.ino).or_insert(LinkCount { recorded: i.nlink, found: 1 }).found += 1;
        }
    }

    /// Checks an inode that is reached for the first time.
    fn check_new_inode(&mut self, r: &Reference, i: &Inode, b: &Block) -> Result<()> {
        self.summary.inodes += 1;
        self.summary.orphans += u64::from(matches!(r.role, Role::Orphan(_)));
        self.claim(r.ino, 1, SegmentType::Meta, &|c| c.place(r.ino));
        self.check_fields(r.ino, i, b);
        self.check_quota(r.ino, i);
        if is_dir(i.mode) {
            self.names.dirs.insert(r.ino, (r.dir, r.name.clone().into_boxed_slice()));
            self.names.queue.push_back((r.ino, r.role));
            return Ok(());
        }
        if r.role == Role::Named && i.nlink > 1 {
            self.names.links.insert(r.ino, LinkCount { recorded: i.nlink, found: 1 });
        }
        if r.role == Role::Root {
            let place = self.place(r.ino);
            self.add_finding(Code::I02, place, format!("expected a directory as root, found mode {:#o}", i.mode));
        }
        if i.family != 0 {
            // Its blocks are checked with those of its relatives.
            self.summary.versions += 1;
            self.versions.entry(i.family).or_default().insert(r.ino, r.clone());
            return Ok(());
        }
        let tally = self.check_extents(r.ino, i, b)?;
        self.check_block_count(r.ino, i, tally);
        Ok(())
    }

    /// Checks the entries of a directory, and the inodes that they refer to.
    fn check_directory(&mut self, dir: Ino, role: Role, i: &Inode, b: &Block) -> Result<()> {
        self.summary.directories += 1;
        let mut counts = Counts::default();
        let tally = if i.layout == Layout::DirTree as u8 {
            let root: Vec<Entry> = items::<Entry>(&b.0[BODY_AT..], i.count as usize).to_vec();
            let level = u16::from(i.depth).saturating_sub(1);
            self.walk_tree(Tree::names(dir), &root, level, Bounds::ALL, &mut |c, leaf, h, bounds| {
                let block = leaf.header().block;
                let used = &leaf.0[ENTRIES_AT..ENTRIES_AT + h.used as usize];
                let is_complete = c.check_records(dir, role, block, used, u64::from(h.count), bounds, &mut counts);
                if counts.refs.len() >= BATCH {
                    let refs = std::mem::take(&mut counts.refs);
                    counts.subdirs += c.check_references(refs)?;
                }
                Ok(Tally { broken: !is_complete, ..Tally::default() })
            })?
        } else {
            let used = &b.0[BODY_AT..BODY_AT + i.inline_len as usize];
            let is_complete = self.check_records(dir, role, dir, used, u64::from(i.count), Bounds::ALL, &mut counts);
            Tally { broken: !is_complete, ..Tally::default() }
        };
        let refs = std::mem::take(&mut counts.refs);
        counts.subdirs += self.check_references(refs)?;
        self.check_directory_counts(dir, role, i, &counts, tally);
        Ok(())
    }

    fn check_directory_counts(&mut self, dir: Ino, role: Role, i: &Inode, counts: &Counts, tally: Tally) {
        self.check_block_count(dir, i, tally);
        if tally.broken {
            return;
        }
        let place = self.place(dir);
        if i.entries != counts.entries {
            self.add_finding(Code::D11, place.clone(), format!("expected {}, found {}", counts.entries, i.entries));
        }
        if i.size != counts.bytes {
            self.add_finding(Code::I04, place.clone(), format!("expected {} as the records take, found {}", counts.bytes, i.size));
        }
        let expected = match role {
            Role::Root | Role::Named => 2 + counts.subdirs,
            Role::OrphanDir(_) => 2,
            Role::Orphan(_) => return,
        };
        if u64::from(i.nlink) != expected {
            self.add_finding(Code::L01, place, format!("expected {expected}, found {}", i.nlink));
        }
    }

    /// Checks the records of one leaf or inline directory. Returns false if they cannot be read to the end.
    #[allow(clippy::too_many_arguments, reason = "a struct for these values would be used only once")]
    fn check_records(&mut self, dir: Ino, role: Role, block: BlockNo, used: &[u8], count: u64, bounds: Bounds, out: &mut Counts) -> bool {
        let before = out.entries;
        let mut is_complete = true;
        for e in entries(block, used) {
            match e {
                Ok(e) => self.check_record(dir, role, block, &e, bounds, out),
                Err(e) => {
                    let place = self.place(dir).at_block(block);
                    self.add_finding(Code::D01, place, super::finding::describe_check_error(&e).1);
                    self.incomplete = true;
                    is_complete = false;
                }
            }
        }
        if is_complete && out.entries - before != count {
            let place = self.place(dir).at_block(block);
            self.add_finding(Code::D11, place, format!("expected {} in this node, found {count}", out.entries - before));
        }
        is_complete
    }

    fn check_record(&mut self, dir: Ino, role: Role, block: BlockNo, e: &Dirent<'_>, bounds: Bounds, out: &mut Counts) {
        let name = e.name.escape_ascii();
        let expected = hash(&self.sb.hash_key, e.name);
        if e.head.hash != expected {
            let place = self.place(dir).at_block(block);
            self.add_finding(Code::D02, place, format!("expected {expected:#x} for '{name}', found {:#x}", e.head.hash));
        } else {
            if out.last.as_ref().is_some_and(|(last_hash, last_name)| (*last_hash, last_name.as_slice()) >= (e.head.hash, e.name)) {
                let place = self.place(dir).at_block(block);
                self.add_finding(Code::D03, place, format!("expected '{name}' after the record before it, found it out of order or twice"));
            }
            if e.head.hash < bounds.low || bounds.high.is_some_and(|h| e.head.hash >= h) {
                let place = self.place(dir).at_block(block);
                let text = format!("expected '{name}' within {:#x} to {:x?}, found {:#x}", bounds.low, bounds.high, e.head.hash);
                self.add_finding(Code::D04, place, text);
            }
            out.last = Some((e.head.hash, e.name.to_vec()));
        }
        out.entries += 1;
        out.bytes += record_bytes(e.name.len()) as u64;
        let role = if let Role::OrphanDir(slot) = role { Role::Orphan(slot) } else { Role::Named };
        let in_entry = Some((e.head.generation, e.head.kind));
        out.refs.push(Reference { ino: e.head.ino, dir, role, in_entry, name: e.name.to_vec() });
    }
}

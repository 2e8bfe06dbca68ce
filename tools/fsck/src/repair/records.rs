//! Reads all entries of a damaged directory that can be read, and writes a new tree for them.
//!
//! A record contains the hash of its name under the key of the volume, so a matching hash proves that it is a real record. Therefore
//! records are also kept from a leaf with a wrong checksum, and after a malformed record. Their position does not matter: a directory with
//! any error is written again, sorted, to new blocks.
//!
//! Invariant: every key, level and count is checked before it is used. A node is entered once, and the depth is limited.

use super::block_io::BlockState;
use super::inodes::view;
use super::plan::{Bounds, NameRecord};
use super::report::{Did, RepairError};
use super::round::Repair;
use crate::check::Code;
use luna_format::dir::{Dirent, HEAD_BYTES, entries, hash, push, record_bytes};
use luna_format::inode::{BODY_AT, BODY_BYTES, Layout, MAX_DEPTH, ROOT_ENTRIES};
use luna_format::tree::{ENTRIES_AT, Entry, NODE_ENTRIES, NodeHeader, check};
use luna_format::{BLOCK_BYTES, Block, BlockNo, HEADER_BYTES, Ino, Kind};
use zerocopy::IntoBytes;

/// Space for records in a leaf, in bytes.
const LEAF_BYTES: usize = BLOCK_BYTES - ENTRIES_AT;
/// Fill level of a new leaf. The rest stays free, so the next new name needs no split.
const LEAF_FILL: usize = LEAF_BYTES * 3 / 4;
/// Fill level of a new node.
const NODE_FILL: usize = NODE_ENTRIES * 3 / 4;

/// Content of a directory as it was read.
#[derive(Default)]
pub(super) struct DirContent {
    /// Entries in the order of the directory.
    pub(super) records: Vec<NameRecord>,
    pub(super) nodes: Vec<BlockNo>,
    /// Something is wrong: the directory must be written again.
    pub(super) broken: bool,
    /// Hash and name of the last entry, to check the order.
    last: Option<(u64, Vec<u8>)>,
}

impl Repair<'_> {
    /// Reads the entries of the directory whose inode is `b`, and claims its tree nodes.
    pub(super) fn read_directory(&mut self, dir: Ino, b: &Block, suspect: bool) -> Result<DirContent, RepairError> {
        let i = view(b);
        let mut c = DirContent { broken: suspect, ..DirContent::default() };
        if i.layout == Layout::DirTree as u8 {
            let root = node_entries(b, BODY_AT, i.count as usize);
            self.read_directory_subtree(dir, &root, u16::from(i.depth), Bounds::ALL, &mut c)?;
        } else {
            let used = i.inline_len as usize;
            self.read_records(dir, dir, &b.0[BODY_AT..BODY_AT + used.min(BODY_BYTES)], u64::from(i.count), Bounds::ALL, &mut c);
        }
        Ok(c)
    }

    fn report_directory_error(&mut self, c: &mut DirContent, code: Code, dir: Ino, block: BlockNo, text: &str) {
        c.broken = true;
        self.report_fix(Did::new(code, self.place(dir).at_block(block), text));
    }

    fn read_directory_subtree(
        &mut self,
        dir: Ino,
        all: &[Entry],
        level: u16,
        bounds: Bounds,
        c: &mut DirContent,
    ) -> Result<(), RepairError> {
        if level == 0 || level > u16::from(MAX_DEPTH) {
            return Ok(());
        }
        let below = level - 1;
        let kind = if below == 0 { Kind::DirLeaf } else { Kind::DirNode };
        for (n, e) in all.iter().enumerate() {
            let inside = e.key >= bounds.low && bounds.high.is_none_or(|h| e.key < h);
            if n > 0 && !(inside && (n == 1 || all[n - 1].key < e.key)) {
                self.report_directory_error(c, Code::D06, dir, dir, "the tree is rebuilt with ascending keys");
            }
            if !self.space.can_be_meta(e.child) {
                self.report_directory_error(c, Code::D05, dir, dir, "a child outside of the groups is dropped");
                continue;
            }
            let b = self.io.read_block(e.child)?;
            match self.io.classify(&b, kind, e.child, dir) {
                BlockState::Valid => {}
                BlockState::Suspect(code, text) => {
                    self.report_directory_error(
                        c,
                        code,
                        dir,
                        e.child,
                        &format!("names with a matching hash are kept from this node ({text})"),
                    );
                }
                BlockState::Invalid(code, text) => {
                    c.broken = true;
                    let place = self.place(dir).at_block(e.child);
                    self.report_fix(Did::lost(
                        code,
                        place,
                        text,
                        "the names in this node; files whose inodes are intact move to lost+found",
                    ));
                    continue;
                }
            }
            // The second read of a directory finds its nodes claimed by the first one; dropping them would drop its names.
            if !self.space.claim_meta(e.child) && !self.is_silent {
                self.report_directory_error(c, Code::U01, dir, e.child, "a second reference to a block is dropped");
                continue;
            }
            c.nodes.push(e.child);
            let low = if n == 0 { bounds.low } else { e.key };
            let bounds = Bounds { low, high: all.get(n + 1).map(|x| x.key).or(bounds.high) };
            self.read_directory_node(dir, &b, below, bounds, c)?;
        }
        Ok(())
    }

    fn read_directory_node(&mut self, dir: Ino, b: &Block, level: u16, bounds: Bounds, c: &mut DirContent) -> Result<(), RepairError> {
        let block = b.header().block;
        let h = match check(b, level) {
            Ok(h) => h,
            Err(_) => {
                self.report_directory_error(c, Code::D05, dir, block, "the readable entries of a malformed node are kept");
                let raw = b.view::<NodeHeader>(HEADER_BYTES).copied();
                let count = raw.map_or(0, |r| (r.count as usize).min(NODE_ENTRIES));
                NodeHeader { level, count: count as u16, used: LEAF_BYTES as u32, birth: 0, zero: 0 }
            }
        };
        if h.count == 0 {
            self.report_directory_error(c, Code::D05, dir, block, "an empty node is dropped");
        }
        if level > 0 {
            let all = node_entries(b, ENTRIES_AT, h.count as usize);
            return self.read_directory_subtree(dir, &all, level, bounds, c);
        }
        let used = &b.0[ENTRIES_AT..ENTRIES_AT + (h.used as usize).min(LEAF_BYTES)];
        self.read_records(dir, block, used, u64::from(h.count), bounds, c);
        Ok(())
    }

    /// Reads the records of one leaf or inline directory.
    fn read_records(&mut self, dir: Ino, block: BlockNo, bytes: &[u8], count: u64, bounds: Bounds, c: &mut DirContent) {
        let mut at = 0;
        let mut found = 0;
        let mut skipped = false;
        let key = self.sb.hash_key;
        while at + HEAD_BYTES <= bytes.len() {
            // After a malformed record, accept only records with a matching hash.
            let one = entries(block, &bytes[at..]).next().and_then(Result::ok).filter(|e| !skipped || hash(&key, e.name) == e.head.hash);
            let Some(e) = one else {
                at += 8;
                if !skipped {
                    skipped = true;
                    self.report_directory_error(
                        c,
                        Code::D01,
                        dir,
                        block,
                        "after a malformed record, only records with a matching hash are kept",
                    );
                }
                continue;
            };
            skipped = false;
            at += e.head.len as usize;
            found += 1;
            self.add_record(dir, block, &e, bounds, c);
        }
        if at != bytes.len() && !skipped && !bytes.is_empty() {
            self.report_directory_error(c, Code::D01, dir, block, "the bytes after the last record are dropped");
        }
        if found != count && !c.broken {
            self.report_directory_error(c, Code::D11, dir, block, &format!("{found} records, not {count}"));
        }
    }

    fn add_record(&mut self, dir: Ino, block: BlockNo, e: &Dirent<'_>, bounds: Bounds, c: &mut DirContent) {
        let expected_hash = hash(&self.sb.hash_key, e.name);
        let name = e.name.escape_ascii();
        if e.head.hash != expected_hash {
            self.report_directory_error(c, Code::D02, dir, block, &format!("the hash of '{name}' is corrected"));
        } else {
            if c.last.as_ref().is_some_and(|(last_hash, last_name)| (*last_hash, last_name.as_slice()) >= (expected_hash, e.name)) {
                self.report_directory_error(c, Code::D03, dir, block, &format!("'{name}' is sorted, and kept once"));
            }
            if expected_hash < bounds.low || bounds.high.is_some_and(|h| expected_hash >= h) {
                self.report_directory_error(c, Code::D04, dir, block, &format!("'{name}' is moved to its leaf"));
            }
            c.last = Some((expected_hash, e.name.to_vec()));
        }
        let ino = e.head.ino;
        let generation = e.head.generation;
        let kind = e.head.kind;
        c.records.push(NameRecord { hash: expected_hash, name: e.name.to_vec(), ino, generation, kind });
    }

    /// Sets the entries of directory `dir` to `records`. Writes tree nodes to new blocks immediately; the caller writes `inode`.
    pub(super) fn write_names(&mut self, dir: Ino, inode: &mut Block, records: &[NameRecord]) -> Result<(), RepairError> {
        let bytes: usize = records.iter().map(|r| record_bytes(r.name.len())).sum();
        let mut nodes = 0;
        inode.0[BODY_AT..].fill(0);
        let (layout, depth, count, inline_len) = if bytes <= BODY_BYTES {
            inode.0[BODY_AT..BODY_AT + bytes].copy_from_slice(&encode_records(records));
            (Layout::DirInline, 0, records.len(), bytes)
        } else {
            let mut level = self.write_leaves(dir, records)?;
            nodes += level.len();
            let mut depth = 1u8;
            while level.len() > ROOT_ENTRIES {
                level = self.write_parents(dir, Kind::DirNode, &level, (u16::from(depth), 0))?;
                nodes += level.len();
                depth += 1;
            }
            let root = level.as_bytes();
            inode.0[BODY_AT..BODY_AT + root.len()].copy_from_slice(root);
            (Layout::DirTree, depth, level.len(), 0)
        };
        super::inodes::edit(inode, |i| {
            i.layout = layout as u8;
            i.depth = depth;
            i.count = count as u16;
            i.inline_len = inline_len as u32;
            i.size = bytes as u64;
            i.entries = records.len() as u64;
            i.blocks = nodes as u64 + u64::from(i.xattr_block != 0);
        });
        Ok(())
    }

    fn write_leaves(&mut self, dir: Ino, records: &[NameRecord]) -> Result<Vec<Entry>, RepairError> {
        let mut out = Vec::new();
        let mut from = 0;
        while from < records.len() {
            let mut to = from;
            let mut bytes = 0;
            while let Some(r) = records.get(to) {
                let len = record_bytes(r.name.len());
                let same = to > from && records[to - 1].hash == r.hash;
                if bytes + len > if same { LEAF_BYTES } else { LEAF_FILL } {
                    break;
                }
                bytes += len;
                to += 1;
            }
            let mut b = Block::zeroed();
            set_node_header(&mut b, (0, 0), to - from, bytes);
            b.0[ENTRIES_AT..ENTRIES_AT + bytes].copy_from_slice(&encode_records(&records[from..to]));
            let block = self.write_node(dir, Kind::DirLeaf, b)?;
            out.push(Entry { key: if from == 0 { 0 } else { records[from].hash }, child: block });
            from = to.max(from + 1);
        }
        Ok(out)
    }

    /// Writes the nodes of `level` above the nodes in `below`.
    pub(super) fn write_parents(
        &mut self,
        owner: u64,
        kind: Kind,
        below: &[Entry],
        (level, birth): (u16, u32),
    ) -> Result<Vec<Entry>, RepairError> {
        let mut out = Vec::new();
        for chunk in below.chunks(NODE_FILL) {
            let mut b = Block::zeroed();
            set_node_header(&mut b, (level, birth), chunk.len(), 0);
            let bytes = chunk.as_bytes();
            b.0[ENTRIES_AT..ENTRIES_AT + bytes.len()].copy_from_slice(bytes);
            let child = self.write_node(owner, kind, b)?;
            out.push(Entry { key: chunk[0].key, child });
        }
        Ok(out)
    }

    /// Writes a tree node to a new block.
    pub(super) fn write_node(&mut self, owner: u64, kind: Kind, b: Block) -> Result<BlockNo, RepairError> {
        let block = self.space.allocate_metadata(&self.io)?;
        self.io.seal_and_write(block, kind, owner, b)?;
        Ok(block)
    }
}

/// Sets the header of a tree node. The birth generation is 0, except in versions of an image.
pub(super) fn set_node_header(b: &mut Block, (level, birth): (u16, u32), count: usize, used: usize) {
    let h = NodeHeader { level, count: count as u16, used: used as u32, birth, zero: 0 };
    b.0[HEADER_BYTES..ENTRIES_AT].copy_from_slice(h.as_bytes());
}

/// Reads `count` node entries from byte `at` on.
pub(super) fn node_entries(b: &Block, at: usize, count: usize) -> Vec<Entry> {
    (0..count).filter_map(|n| b.view::<Entry>(at + n * size_of::<Entry>()).copied()).collect()
}

fn encode_records(records: &[NameRecord]) -> Vec<u8> {
    let mut out = Vec::new();
    records.iter().for_each(|r| push(&mut out, r.hash, r.ino, r.generation, r.kind, &r.name));
    out
}

//! Corrects the fields of one inode, so that they match each other, its type and its content; and its attribute block.
//!
//! Block count, link count, and the size and entries of a directory are corrected where they are counted. Invariant: a result of
//! [`Repair::repair_fields`] passes `luna_format::inode::check`, and differs from the old inode only in wrong fields.

use super::block_io::BlockState;
use super::report::{Did, RepairError};
use super::round::Repair;
use crate::check::inodes::acl_fault;
use crate::check::{Code, Place};
use luna_format::acl::{ACCESS, Acl};
use luna_format::inode::{
    BODY_AT, BODY_BYTES, Extent, INLINE_EXTENTS, Inode, Layout, MAX_DEPTH, MAX_SIZE, ROOT_ENTRIES, S_IFDIR, S_IFLNK, S_IFMT, S_IFREG,
    is_known_type,
};
use luna_format::tree::{Entry, NodeHeader};
use luna_format::xattr::{RECORDS_AT, RECORDS_BYTES, USED_AT, XattrHead, record_bytes};
use luna_format::{Block, COUNT_MAX, HEADER_BYTES, Ino, Kind};
use zerocopy::FromBytes;

/// An inode with corrected fields.
pub(super) struct Fixed {
    /// The new block, not sealed yet.
    pub(super) block: Block,
    /// A field differs from the old inode.
    pub(super) changed: bool,
    /// The size of the file is unknown. It must end with its last extent.
    pub(super) resize: bool,
}

pub(super) fn view(b: &Block) -> Inode {
    b.view::<Inode>(HEADER_BYTES).copied().unwrap_or_else(Inode::empty)
}

pub(super) fn edit(b: &mut Block, change: impl FnOnce(&mut Inode)) {
    if let Some(i) = b.view_mut::<Inode>(HEADER_BYTES) {
        change(i);
    }
}

fn is_tree_possible(i: &Inode) -> bool {
    (1..=ROOT_ENTRIES).contains(&(i.count as usize)) && (1..=MAX_DEPTH).contains(&i.depth)
}

/// Whether the counts in the inode are possible for `layout`.
fn is_layout_possible(i: &Inode, layout: Layout) -> bool {
    match layout {
        Layout::Empty => true,
        Layout::Inline | Layout::DirInline => i.inline_len as usize <= BODY_BYTES,
        Layout::Extents => i.count as usize <= INLINE_EXTENTS,
        Layout::ExtentTree | Layout::DirTree => is_tree_possible(i),
    }
}

fn is_layout_allowed(mode: u32, layout: Layout) -> bool {
    match mode & S_IFMT {
        S_IFREG => !matches!(layout, Layout::DirInline | Layout::DirTree),
        S_IFDIR => matches!(layout, Layout::DirInline | Layout::DirTree),
        S_IFLNK => layout == Layout::Inline,
        _ => layout == Layout::Empty,
    }
}

impl Repair<'_> {
    /// Corrects the fields of the inode in `b`. `hint` is the type according to its name. `None` if nothing of the inode can be kept.
    pub(super) fn repair_fields(&mut self, ino: Ino, b: &Block, hint: Option<u8>) -> Result<Option<Fixed>, RepairError> {
        let old = view(b);
        let mut block = b.clone();
        let mut resize = false;
        let mut i = old;
        let mut changes: Vec<(Code, String)> = Vec::new();
        if i.mode >> 16 != 0 || !is_known_type(i.mode) {
            let named = hint.map(|k| u32::from(k) << 12).filter(|m| is_known_type(*m));
            let dir = matches!(Layout::from_u8(i.layout), Some(Layout::DirInline | Layout::DirTree));
            let kind = if is_known_type(i.mode) { i.mode & S_IFMT } else { named.unwrap_or(if dir { S_IFDIR } else { S_IFREG }) };
            i.mode = kind | (i.mode & 0o7777);
            changes.push((Code::I02, format!("mode is {:#o}, not {:#o}", i.mode, old.mode)));
        }
        let layout = Layout::from_u8(i.layout).filter(|l| is_layout_allowed(i.mode, *l) && is_layout_possible(&i, *l));
        if layout.is_none() {
            let Some(guess) = self.guess_layout(ino, &mut i, b)? else { return Ok(None) };
            i.layout = guess as u8;
            resize = matches!(guess, Layout::Extents | Layout::ExtentTree) && i.size > MAX_SIZE;
            changes.push((Code::I01, format!("read as layout {guess:?}")));
        }
        if matches!(Layout::from_u8(i.layout), Some(Layout::ExtentTree | Layout::DirTree))
            && let Some(depth) = self.depth_below(b)?.filter(|depth| *depth != i.depth)
        {
            changes.push((Code::I01, format!("the depth of its tree is {depth}, not {}", i.depth)));
            i.depth = depth;
        }
        if i.size > MAX_SIZE {
            resize |= i.mode & S_IFMT == S_IFREG;
            changes.push((Code::I01, format!("size {} is impossible", i.size)));
            i.size = 0;
        }
        if i.entries > COUNT_MAX || i.blocks > COUNT_MAX {
            // Both are counted again where it matters.
            i.entries = 0;
            i.blocks = 0;
            changes.push((Code::I01, "the number of entries or blocks is invalid".into()));
        }
        if i.inherited.unsigned_abs() > COUNT_MAX {
            i.inherited = 0;
            changes.push((Code::I01, "the number of inherited blocks is invalid".into()));
        }
        let allowed_flags = luna_format::inode::allowed_flags(i.mode);
        if i.flags & !allowed_flags != 0 {
            i.flags &= allowed_flags;
            changes.push((Code::I03, format!("flags are {:#x}, not {:#x}", i.flags, old.flags)));
        }
        if (i.family == 0 || i.mode & S_IFMT != S_IFREG) && i != i.without_versions() {
            i = i.without_versions();
            changes.push((Code::V01, "no longer marked as part of a snapshot or clone".into()));
        }
        if !set_size_from_content(&mut i, b) {
            return Ok(None);
        }
        if i.size != old.size && old.size <= MAX_SIZE {
            changes.push((Code::I04, format!("size is {}, not {}", i.size, old.size)));
        }
        edit(&mut block, |to| *to = i);
        for (code, text) in changes {
            self.report_fix(Did::new(code, self.place(ino), text));
        }
        Ok(Some(Fixed { block, changed: i != old, resize }))
    }

    /// The depth of the tree of the inode in `b`, according to the first node below it.
    fn depth_below(&mut self, b: &Block) -> Result<Option<u8>, RepairError> {
        let child = b.view::<Entry>(BODY_AT).map(|e| e.child).filter(|c| self.space.can_be_meta(*c));
        let Some(block) = child else { return Ok(None) };
        let node = self.io.read_block(block)?;
        let kinds = [Kind::ExtentNode, Kind::DirNode, Kind::DirLeaf];
        let is_valid = kinds.iter().any(|k| matches!(self.io.classify(&node, *k, block, node.header().owner), BlockState::Valid));
        let level = node.view::<NodeHeader>(HEADER_BYTES).map(|h| h.level);
        Ok(level.filter(|l| is_valid && *l < u16::from(MAX_DEPTH)).map(|l| l as u8 + 1))
    }

    /// The checksum of the inode in `b` is wrong: finds out from other blocks whether it is part of a snapshot or clone, and of which
    /// family. Otherwise, a wrong bit in this field would make all its tree nodes invalid.
    pub(super) fn correct_family(&mut self, ino: Ino, b: &mut Block) -> Result<(), RepairError> {
        let i = view(b);
        let child = b.view::<Entry>(BODY_AT).map(|e| e.child).filter(|_| i.layout == Layout::ExtentTree as u8);
        let mut found = None;
        if let Some(block) = child.filter(|c| self.space.can_be_meta(*c)) {
            let node = self.io.read_block(block)?;
            let h = node.header();
            found = (h.kind == Kind::ExtentNode as u16 && h.block == block).then_some(h.owner);
        }
        if found.is_none() && self.space.can_be_meta(i.origin) {
            let origin = self.io.read_block(i.origin)?;
            let is_valid = matches!(self.io.classify(&origin, Kind::Inode, i.origin, i.origin), BlockState::Valid);
            found = Some(view(&origin).family).filter(|family| is_valid && *family != 0);
        }
        let is_plain = (i.birth, i.origin, i.children) == (0, 0, 0);
        let family = match found {
            Some(owner) if owner != ino || !is_plain => owner,
            None if !is_plain => i.family,
            _ => 0,
        };
        edit(b, |i| i.family = family);
        Ok(())
    }

    /// Finds the most probable layout of an inode whose layout field is impossible.
    fn guess_layout(&mut self, ino: Ino, i: &mut Inode, b: &Block) -> Result<Option<Layout>, RepairError> {
        let child = |b: &Block| b.view::<Entry>(BODY_AT).map_or(0, |e| e.child);
        Ok(match i.mode & S_IFMT {
            S_IFREG => {
                let inline = is_layout_possible(i, Layout::Inline) && i.inline_len > 0 && u64::from(i.inline_len) <= i.size;
                if is_tree_possible(i) && self.is_node(i.family(ino), child(b), &[Kind::ExtentNode])? {
                    Some(Layout::ExtentTree)
                } else if i.count > 0 && is_layout_possible(i, Layout::Extents) && self.are_extents(i, b) {
                    Some(Layout::Extents)
                } else {
                    Some(if inline { Layout::Inline } else { Layout::Empty })
                }
            }
            S_IFDIR => {
                if is_tree_possible(i) && self.is_node(ino, child(b), &[Kind::DirNode, Kind::DirLeaf])? {
                    Some(Layout::DirTree)
                } else {
                    i.inline_len = BODY_BYTES as u32;
                    Some(Layout::DirInline)
                }
            }
            S_IFLNK => {
                if !is_layout_possible(i, Layout::Inline) || i.inline_len == 0 {
                    i.inline_len = b.0[BODY_AT..].iter().position(|c| *c == 0).unwrap_or(BODY_BYTES) as u32;
                }
                (i.inline_len > 0).then_some(Layout::Inline)
            }
            _ => Some(Layout::Empty),
        })
    }

    fn are_extents(&self, i: &Inode, b: &Block) -> bool {
        let one = |n: usize| b.view::<Extent>(BODY_AT + n * size_of::<Extent>()).copied();
        (0..i.count as usize).all(|n| one(n).is_some_and(|e| e.len > 0 && self.sb.ag_of(e.physical).is_some()))
    }

    fn is_node(&mut self, owner: u64, block: u64, kinds: &[Kind]) -> Result<bool, RepairError> {
        if !self.space.can_be_meta(block) {
            return Ok(false);
        }
        let b = self.io.read_block(block)?;
        Ok(kinds.iter().any(|k| matches!(self.io.classify(&b, *k, block, owner), BlockState::Valid)))
    }

    /// Claims and repairs the attribute block of an inode, or removes it from the inode. Returns whether the inode changed.
    pub(super) fn repair_attributes(&mut self, ino: Ino, inode: &mut Block) -> Result<bool, RepairError> {
        let at = view(inode).xattr_block;
        if at == 0 {
            return Ok(false);
        }
        let mode = view(inode).mode;
        let mut remove = |r: &mut Self, code, why: &str| {
            edit(inode, |i| i.xattr_block = 0);
            r.report_fix(Did::lost(code, r.place(ino).at_block(at), why, "its extended attributes"));
            Ok(true)
        };
        if !self.space.can_be_meta(at) {
            return remove(self, Code::I07, "its address is outside of the groups");
        }
        let b = self.io.read_block(at)?;
        let judged = self.io.classify(&b, Kind::Xattr, at, ino);
        if let BlockState::Invalid(code, text) = judged {
            return remove(self, code, &text);
        }
        if !self.space.claim_meta(at) {
            return remove(self, Code::U01, "the block has another owner");
        }
        let (records, mut wrong) = valid_attributes(&b, mode);
        if let BlockState::Suspect(code, text) = judged {
            self.report_fix(Did::new(code, self.place(ino).at_block(at), format!("attributes kept as far as they can be read ({text})")));
            wrong.get_or_insert((code, "sealed again"));
        }
        let Some((code, text)) = wrong else { return Ok(false) };
        if records.is_empty() {
            self.space.free_later(at);
            return remove(self, code, text);
        }
        self.report_fix(Did::lost(code, self.place(ino).at_block(at), text, "attributes that are invalid or existed twice"));
        self.rewrites.push((at, Kind::Xattr, ino, attribute_block(&records)));
        Ok(false)
    }
}

/// An unsealed block with these attribute records.
pub(super) fn attribute_block(records: &[u8]) -> Block {
    let mut block = Block::zeroed();
    block.0[USED_AT..RECORDS_AT].copy_from_slice(&(records.len() as u64).to_le_bytes());
    block.0[RECORDS_AT..RECORDS_AT + records.len()].copy_from_slice(records);
    block
}

/// The record that replaces an invalid access ACL. Removing it would give the group what the mask allows. The mode stays as it is, so that
/// the repair is a single write.
fn replacement_acl(value: &[u8], mode: u32) -> Vec<u8> {
    let acl = Acl::decode(value).map_or_else(|| Acl::without_group_access(mode), |acl| acl.with_mode(mode));
    let mut record = Vec::new();
    luna_format::xattr::push(&mut record, ACCESS, &acl.encode());
    record
}

/// Returns the valid records of an attribute block, each name once, and what was wrong.
fn valid_attributes(b: &Block, mode: u32) -> (Vec<u8>, Option<(Code, &'static str)>) {
    let used = b.view::<u64>(USED_AT).copied().unwrap_or(0);
    let sane = (1..=RECORDS_BYTES as u64).contains(&used);
    let mut wrong = (!sane).then_some((Code::I07, "the length was invalid"));
    let bytes = &b.0[RECORDS_AT..RECORDS_AT + if sane { used as usize } else { RECORDS_BYTES }];
    let mut at = 0;
    let mut out = Vec::new();
    let mut names = Vec::<&[u8]>::new();
    while at < bytes.len() {
        let Ok((h, _)) = XattrHead::read_from_prefix(&bytes[at..]) else { break };
        let n = h.name_len as usize;
        let v = h.value_len as usize;
        let len = h.len as usize;
        if n == 0 || len != record_bytes(n, v) || at + len > bytes.len() {
            break;
        }
        let name = &bytes[at + 8..at + 8 + n];
        let value = &bytes[at + 8 + n..at + 8 + n + v];
        if names.contains(&name) {
            wrong = Some((Code::I08, "of two attributes with the same name, the first is kept"));
        } else if let Some(fault) = acl_fault(name, value, mode) {
            names.push(name);
            let record = replacement_acl(value, mode);
            if name == ACCESS && out.len() + record.len() + (bytes.len() - at - len) <= RECORDS_BYTES {
                out.extend(record);
            }
            wrong = Some((Code::I09, fault));
        } else {
            names.push(name);
            out.extend_from_slice(&bytes[at..at + len]);
        }
        at += len;
    }
    if sane && at < bytes.len() {
        wrong = Some((Code::I07, "records after a malformed one are dropped"));
    }
    (out, wrong)
}

/// Corrects the size if the content determines it. Returns false for a symbolic link without a target.
fn set_size_from_content(i: &mut Inode, b: &Block) -> bool {
    let inline = i.inline_len as usize;
    match (i.mode & S_IFMT, Layout::from_u8(i.layout)) {
        (S_IFLNK, _) => {
            let target = &b.0[BODY_AT..BODY_AT + inline.min(BODY_BYTES)];
            let len = target.iter().position(|c| *c == 0).unwrap_or(target.len());
            i.inline_len = len as u32;
            i.size = len as u64;
            len > 0
        }
        (S_IFREG, Some(Layout::Inline)) => {
            i.size = i.size.max(inline as u64);
            true
        }
        (S_IFREG | S_IFDIR, _) => true,
        _ => {
            i.size = 0;
            true
        }
    }
}

/// The location of an inode whose path is unknown.
pub(super) fn place_of(ino: Ino) -> Place {
    Place::ino(ino)
}

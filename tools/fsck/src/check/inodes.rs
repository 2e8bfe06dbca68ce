//! Checks one inode: its fields must match each other and its content; and its extended attributes.

use super::tree::Tally;
use super::{Check, Code, Result};
use luna_format::acl::{self, Acl};
use luna_format::ag::SegmentType;
use luna_format::inode::{BODY_AT, FLAG_REAPING, Inode, Layout, S_IFDIR, S_IFLNK, S_IFMT, S_IFREG, allowed_flags, is_dir, is_known_type};
use luna_format::xattr::{RECORDS_AT, RECORDS_BYTES, USED_AT};
use luna_format::{Block, BlockNo, CheckError, Ino, Kind, xattr};

/// An inode and its attribute block.
#[derive(Clone, Copy)]
pub(super) struct XattrRef {
    ino: Ino,
    block: BlockNo,
    mode: u32,
}

impl XattrRef {
    /// Returns `None` for an inode without attributes.
    pub(super) fn of(ino: Ino, i: &Inode) -> Option<Self> {
        (i.xattr_block != 0).then_some(Self { ino, block: i.xattr_block, mode: i.mode })
    }
}

/// What is wrong with an attribute of an inode with this mode, if it holds an ACL.
pub(crate) fn acl_fault(name: &[u8], value: &[u8], mode: u32) -> Option<&'static str> {
    if !acl::is_acl_name(name) {
        return None;
    }
    match Acl::decode(value) {
        None => Some("an ACL is malformed"),
        Some(_) if name == acl::DEFAULT && !is_dir(mode) => Some("a file that is not a directory has a default ACL"),
        Some(list) if name == acl::ACCESS && list.permission_bits() != mode & 0o777 => Some("the ACL disagrees with the permission bits"),
        Some(_) => None,
    }
}

impl Check<'_> {
    /// Reads the fields of an inode from a valid block. Reports a finding and returns `None` if they are impossible.
    pub(super) fn read_fields(&mut self, ino: Ino, b: &Block) -> Option<Inode> {
        match luna_format::inode::check(b) {
            Ok(i) => Some(i),
            Err(e) => {
                let text = match e {
                    CheckError::Field { what, found, .. } => format!("expected {what} in bounds, found {found}"),
                    other => other.to_string(),
                };
                let place = self.place(ino);
                self.add_finding(Code::I01, place, text);
                self.incomplete = true;
                None
            }
        }
    }

    /// Checks type, flags, layout and size of an inode in use.
    pub(super) fn check_fields(&mut self, ino: Ino, i: &Inode, b: &Block) {
        let place = self.place(ino);
        let kind = i.mode & S_IFMT;
        if !is_known_type(i.mode) || i.mode >> 16 != 0 {
            self.add_finding(Code::I02, place, format!("expected a file type of stat(2), found mode {:#o}", i.mode));
            return;
        }
        let allowed = allowed_flags(i.mode);
        if i.flags & !allowed != 0 {
            self.add_finding(
                Code::I03,
                place.clone(),
                format!("expected no flags but {allowed:#x} with mode {:#o}, found {:#x}", i.mode, i.flags),
            );
        }
        if (i.family == 0 || kind != S_IFREG) && *i != i.without_versions() {
            self.add_finding(Code::V01, place.clone(), "expected no fields of a snapshot or clone, found some");
        }
        let layout = Layout::from_u8(i.layout).unwrap_or(Layout::Empty);
        let fits = match kind {
            S_IFREG => !matches!(layout, Layout::DirInline | Layout::DirTree),
            S_IFDIR => true,
            S_IFLNK => layout == Layout::Inline,
            _ => layout == Layout::Empty,
        };
        if !fits {
            self.add_finding(Code::I01, place, format!("expected a layout for mode {:#o}, found {layout:?}", i.mode));
            return;
        }
        let inline = u64::from(i.inline_len);
        match (kind, layout) {
            (S_IFLNK, _) if i.size != inline || inline == 0 || b.0[BODY_AT..BODY_AT + i.inline_len as usize].contains(&0) => {
                self.add_finding(Code::I04, place, format!("expected a target of {} bytes without NUL, found {inline}", i.size));
            }
            (S_IFREG, Layout::Inline) if inline > i.size => {
                self.add_finding(Code::I04, place, format!("expected at most {} bytes in the inode, found {inline}", i.size));
            }
            (S_IFREG | S_IFDIR | S_IFLNK, _) => {}
            _ if i.size != 0 => self.add_finding(Code::I04, place, format!("expected size 0 of a special file, found {}", i.size)),
            _ => {}
        }
    }

    /// Compares the block count in the inode with the blocks that were found.
    pub(super) fn check_block_count(&mut self, ino: Ino, i: &Inode, tally: Tally) {
        let expected = tally.data + tally.nodes + u64::from(i.xattr_block != 0);
        // While a version is being deleted, inherited blocks are not counted any more.
        let is_exact = i.family == 0 || !tally.inherited && i.flags & FLAG_REAPING == 0;
        if !tally.broken && is_exact && i.blocks != expected {
            let place = self.place(ino);
            self.add_finding(Code::I05, place, format!("expected {expected}, found {}", i.blocks));
        }
    }

    /// Checks the attribute blocks of several inodes.
    pub(super) fn check_xattrs(&mut self, refs: &[XattrRef]) -> Result<()> {
        let mut claimed = Vec::new();
        for found @ XattrRef { ino, block, .. } in refs {
            if self.sb.ag_of(*block).is_none() {
                let place = self.place(*ino);
                self.add_finding(Code::I07, place, format!("expected the address of a block, found {block}"));
                self.incomplete = true;
            } else if self.claim(*block, 1, SegmentType::Meta, &|c| c.place(*ino)) {
                claimed.push(*found);
            }
        }
        let wanted: Vec<BlockNo> = claimed.iter().map(|found| found.block).collect();
        for (found @ XattrRef { ino, block, .. }, fetched) in claimed.iter().zip(self.reader.read_blocks(&wanted)?) {
            let place = self.place(*ino);
            if let Some((b, _)) = self.open_block(&fetched, Kind::Xattr, *block, *ino, place) {
                self.check_xattr_records(*found, b);
            }
        }
        Ok(())
    }

    fn check_xattr_records(&mut self, XattrRef { ino, block, mode }: XattrRef, b: &Block) {
        let place = self.place(ino).at_block(block);
        let used = b.view::<u64>(USED_AT).copied().unwrap_or(0);
        if used == 0 || used > RECORDS_BYTES as u64 {
            self.add_finding(Code::I07, place, format!("expected 1 to {RECORDS_BYTES} bytes in use, found {used}"));
            return;
        }
        match xattr::entries(block, &b.0[RECORDS_AT..RECORDS_AT + used as usize]) {
            Err(_) => self.add_finding(Code::I07, place, "expected valid records, found a malformed one"),
            Ok(list) => {
                if let Some(fault) = list.iter().find_map(|(name, value)| acl_fault(name, value, mode)) {
                    self.add_finding(Code::I09, place.clone(), format!("expected valid ACLs, but {fault}"));
                }
                let mut names: Vec<&[u8]> = list.iter().map(|(n, _)| *n).collect();
                names.sort_unstable();
                if let Some(w) = names.windows(2).find(|w| w[0] == w[1]) {
                    let text = format!("expected each name once, found '{}' again", w[0].escape_ascii());
                    self.add_finding(Code::I08, place, text);
                }
            }
        }
    }
}

//! Inodes. Each has one 4 KiB block; the inode number is the block address.
//!
//! 192 bytes of fields are followed by a body of 3,840 bytes. The body holds file data, a symlink target, extents,
//! directory entries, or the root of an extent or directory tree; the field `layout` says which.
//!
//! Invariant: `count` and `inline_len` fit the body. [`check`] verifies this, so readers of the body need no further
//! checks.

use crate::dir::{orphan_entry_name, retained_entry_name};
use crate::{BLOCK_BYTES, Block, COUNT_MAX, CheckError, HEADER_BYTES};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

/// Byte offset of the body in the block.
pub const BODY_AT: usize = 256;
/// Size of the body in bytes.
pub const BODY_BYTES: usize = BLOCK_BYTES - BODY_AT;
/// Maximum number of extents in the body.
pub const INLINE_EXTENTS: usize = BODY_BYTES / size_of::<Extent>();
/// Maximum number of root entries ([`crate::tree::Entry`]) in the body.
pub const ROOT_ENTRIES: usize = BODY_BYTES / 16;
/// Maximum number of tree levels below the inode. 251^5 leaves are more than any volume can hold.
pub const MAX_DEPTH: u8 = 6;
/// Maximum file size: 1 EiB.
pub const MAX_SIZE: u64 = 1 << 60;

/// Mask of the file type in [`Inode::mode`].
pub const S_IFMT: u32 = 0o170_000;
/// File type: directory.
pub const S_IFDIR: u32 = 0o040_000;
/// File type: regular file.
pub const S_IFREG: u32 = 0o100_000;
/// File type: symbolic link.
pub const S_IFLNK: u32 = 0o120_000;

/// Set-user-ID bit.
pub const S_ISUID: u32 = 0o4000;
/// Set-group-ID bit. On a directory: new files get the group of the directory.
pub const S_ISGID: u32 = 0o2000;
/// Execute permission for the group.
pub const S_IXGRP: u32 = 0o0010;

/// Whether `mode` is the mode of a directory.
pub fn is_dir(mode: u32) -> bool {
    mode & S_IFMT == S_IFDIR
}

/// Whether the file type in `mode` is one of stat(2): one of the types above, a FIFO, a device node or a socket.
pub fn is_known_type(mode: u32) -> bool {
    matches!(mode & S_IFMT, S_IFREG | S_IFDIR | S_IFLNK | 0o010_000 | 0o020_000 | 0o060_000 | 0o140_000)
}

/// Inode flag: orphan (no links left). Listed in the orphan directory of `orphan_slot`.
pub const FLAG_ORPHAN: u32 = 1;
/// Inode flag, only with [`FLAG_ORPHAN`]: freeing has started, so the file cannot be opened any more.
pub const FLAG_REAPING: u32 = 2;
/// Inode flag: blocks were allocated beyond the end of the file (fallocate(2) with `FALLOC_FL_KEEP_SIZE`). Closing the
/// file does not free them.
pub const FLAG_PREALLOCATED: u32 = 4;
/// Inode flag: a snapshot. Its content and its extents never change.
pub const FLAG_SNAPSHOT: u32 = 8;
/// Inode flag: the deadlist contains blocks that the file now owns, and must free.
pub const FLAG_SWEEP: u32 = 16;
/// Inode flag: the quota of this directory is its own, not that of its parent.
pub const FLAG_QUOTA: u32 = 32;
/// Inode flag of a snapshot or clone: [`Inode::inherited`] is valid. Earlier releases did not maintain it.
pub const FLAG_COUNTED: u32 = 64;
/// Inode flag, only with [`FLAG_ORPHAN`] and only of a regular file: a deleted image that is kept for `luna undelete` ([`crate::retained`]).
pub const FLAG_RETAINED: u32 = 128;
/// Inode flag of a regular file or directory: immutable, as set by `chattr +i`.
pub const FLAG_IMMUTABLE: u32 = 256;
/// Inode flag of a regular file or directory: append-only, as set by `chattr +a`.
pub const FLAG_APPEND_ONLY: u32 = 512;
/// The flags that chattr(1) sets.
pub const PROTECTION_FLAGS: u32 = FLAG_IMMUTABLE | FLAG_APPEND_ONLY;
/// All flags that are defined.
pub const FLAGS: u32 = FLAG_ORPHAN
    | FLAG_REAPING
    | FLAG_PREALLOCATED
    | FLAG_SNAPSHOT
    | FLAG_SWEEP
    | FLAG_QUOTA
    | FLAG_COUNTED
    | FLAG_RETAINED
    | PROTECTION_FLAGS;

/// The creation time that makes an empty orphan a sweep marker (`docs/internals/format.md`). No system call can set this field.
pub const SWEEP_MARKER: i64 = i64::from_le_bytes(*b"LUNASWEP");

/// The flags that an inode with the file type in `mode` may have.
pub fn allowed_flags(mode: u32) -> u32 {
    match mode & S_IFMT {
        S_IFREG => FLAGS,
        S_IFDIR => FLAGS & !FLAG_RETAINED,
        _ => FLAGS & !(FLAG_RETAINED | PROTECTION_FLAGS),
    }
}

/// What the body of an inode holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Layout {
    /// Nothing: an empty file, a device node, a socket.
    Empty = 0,
    /// `inline_len` bytes of file data or of a symlink target.
    Inline = 1,
    /// `count` extents.
    Extents = 2,
    /// `count` root entries of an extent tree with `depth` levels below the inode.
    ExtentTree = 3,
    /// `count` directory entries in `inline_len` bytes.
    DirInline = 4,
    /// `count` root entries of a directory tree with `depth` levels below the inode.
    DirTree = 5,
}

impl Layout {
    /// The layout with number `n`, or `None`.
    pub fn from_u8(n: u8) -> Option<Self> {
        [Self::Empty, Self::Inline, Self::Extents, Self::ExtentTree, Self::DirInline, Self::DirTree].into_iter().find(|l| *l as u8 == n)
    }
}

/// Fields of an inode, at byte 64 of its block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Inode {
    /// 64: type and permission bits as in stat(2).
    pub mode: u32,
    /// 68: number of links.
    pub nlink: u32,
    /// 72: user ID of the owner.
    pub uid: u32,
    /// 76: group ID.
    pub gid: u32,
    /// 80: file size in bytes.
    pub size: u64,
    /// 88: number of blocks for data, tree nodes and extended attributes, without the inode itself.
    pub blocks: u64,
    /// 96: access time, nanoseconds since 1970.
    pub atime_ns: i64,
    /// 104: modification time, nanoseconds since 1970.
    pub mtime_ns: i64,
    /// 112: change time, nanoseconds since 1970.
    pub ctime_ns: i64,
    /// 120: creation time, nanoseconds since 1970.
    pub btime_ns: i64,
    /// 128: generation: tells apart the files that used this inode number one after the other.
    pub generation: u64,
    /// 136: see [`FLAGS`].
    pub flags: u32,
    /// 140: device number of a device node.
    pub rdev: u32,
    /// 144: a [`Layout`].
    pub layout: u8,
    /// 145: levels of the tree below the inode (1 = the root entries point to leaves).
    pub depth: u8,
    /// 146: number of entries in the body.
    pub count: u16,
    /// 148: number of used bytes in the body, for `Inline` and `DirInline`.
    pub inline_len: u32,
    /// 152: address of the extended attribute block, 0 = none.
    pub xattr_block: u64,
    /// 160: inode number of the parent; directories only.
    pub parent: u64,
    /// 168: slot whose orphan directory lists the inode, if [`FLAG_ORPHAN`] is set.
    pub orphan_slot: u32,
    /// 172: the [`crate::cluster::Record::writer_epoch`] in which a host has last used the file as a writer.
    pub writer_epoch: u32,
    /// 176: number of entries; directories only.
    pub entries: u64,
    /// 184: birth generation of new allocations; 0 if `family` is 0.
    pub birth: u32,
    /// 188: the file owns the blocks with this birth generation or a higher one. The others are inherited from its origin.
    pub own_from: u32,
    /// 192: the snapshot from which the file inherits blocks; 0 = none.
    pub origin: u64,
    /// 200: owner of its tree nodes, the same for all versions of an image; 0 = the inode itself.
    pub family: u64,
    /// 208: number of inodes whose origin is this one.
    pub children: u32,
    /// 212: zero.
    pub zero2: u32,
    /// 216: XOR of the children's inode numbers, which identifies the child when only one is left.
    pub successor: u64,
    /// 224: first block of the deadlist ([`crate::dropped`]); 0 = none.
    pub dropped_first: u64,
    /// 232: last block of the deadlist.
    pub dropped_last: u64,
    /// 240: the first block of the quota to which the file is charged; 0 = none.
    pub quota: u64,
    /// 248: how many of `blocks` are inherited; the rest is charged to the quota. Can be negative while the file owns blocks on its
    /// deadlist.
    pub inherited: i64,
}
const _: () = assert!(size_of::<Inode>() == BODY_AT - HEADER_BYTES);
const _: () = assert!(INLINE_EXTENTS == 160);

impl Inode {
    /// An inode with all fields zero.
    pub fn empty() -> Self {
        Self::new_zeroed()
    }

    /// The inode as it must be if it was never part of a snapshot or clone.
    #[must_use]
    pub fn without_versions(&self) -> Self {
        let flags = self.flags & !(FLAG_SNAPSHOT | FLAG_SWEEP | FLAG_COUNTED);
        Self { flags, birth: 0, own_from: 0, origin: 0, family: 0, children: 0, successor: 0, dropped_first: 0, dropped_last: 0, ..*self }
    }

    /// Whether the body maps data blocks, directly or through a tree.
    pub fn has_extents(&self) -> bool {
        matches!(Layout::from_u8(self.layout), Some(Layout::Extents | Layout::ExtentTree))
    }

    /// Whether this is what remains of a deleted snapshot until its blocks have been freed.
    pub fn is_sweep_marker(&self) -> bool {
        self.btime_ns == SWEEP_MARKER && self.flags == FLAG_ORPHAN | FLAG_REAPING && self.blocks == 0 && self.family == 0
    }

    /// Whether [`Self::inherited`] is valid.
    pub fn has_known_inherited(&self) -> bool {
        self.family == 0 || self.flags & FLAG_COUNTED != 0
    }

    /// Its name in an orphan directory. `ino` is the number of this inode.
    pub fn orphan_entry_name(&self, ino: crate::Ino) -> Vec<u8> {
        if self.flags & FLAG_RETAINED != 0 { retained_entry_name(ino) } else { orphan_entry_name(ino).to_vec() }
    }

    /// The owner in the headers of its tree nodes. `ino` is the number of this inode.
    pub fn family(&self, ino: crate::Ino) -> u64 {
        if self.family == 0 { ino } else { self.family }
    }
}

/// Extent flag: the blocks are allocated but were never written. They read as zeroes.
pub const EXTENT_UNWRITTEN: u32 = 1;
/// Extent flags that are not defined. The bits above them contain the birth generation.
pub const EXTENT_UNKNOWN: u32 = 0b1110;
/// Highest birth generation.
pub const MAX_BIRTH: u32 = (1 << 28) - 1;
/// The first logical block of the staging area, which is beyond the maximum file size. Copy-on-write and defragmentation map new blocks
/// there, and move them to their real offset once they hold the data.
pub const STAGED: u64 = 1 << 52;
const _: () = assert!(STAGED > MAX_SIZE / crate::BLOCK_U64);

/// A range of file blocks that is contiguous on the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Extent {
    /// 0: first block, counted from the start of the file.
    pub logical: u64,
    /// 8: address of the first block on the volume.
    pub physical: u64,
    /// 16: number of blocks, at least 1.
    pub len: u32,
    /// 20: [`EXTENT_UNWRITTEN`] or zero; bits 4 and above hold the birth generation of the version that allocated the blocks.
    pub flags: u32,
}
const _: () = assert!(size_of::<Extent>() == 24);

impl Extent {
    /// First file block after the extent.
    pub fn end(&self) -> u64 {
        self.logical.saturating_add(u64::from(self.len))
    }

    /// Whether the blocks were never written, so that they read as zeroes.
    pub fn unwritten(&self) -> bool {
        self.flags & EXTENT_UNWRITTEN != 0
    }

    /// The birth generation.
    pub fn birth(&self) -> u32 {
        self.flags >> 4
    }

    /// The extent with this birth generation.
    #[must_use]
    pub fn born(self, birth: u32) -> Self {
        Self { flags: self.flags & 0xF | birth << 4, ..self }
    }
}

/// Returns the fields of an inode and checks that the counts fit the body. Call [`crate::open`] on the block first.
pub fn check(b: &Block) -> Result<Inode, CheckError> {
    let block = b.header().block;
    let ino = b.view::<Inode>(HEADER_BYTES).copied().unwrap_or_else(Inode::new_zeroed);
    let bad = |what, found| Err(CheckError::Field { block, what, found });
    let Some(layout) = Layout::from_u8(ino.layout) else { return bad("inode layout", u64::from(ino.layout)) };
    let count = ino.count as usize;
    let fits = match layout {
        Layout::Empty => true,
        Layout::Inline => ino.inline_len as usize <= BODY_BYTES,
        // The smallest record has 40 bytes.
        Layout::DirInline => ino.inline_len as usize <= BODY_BYTES && count <= BODY_BYTES / 40,
        Layout::Extents => count <= INLINE_EXTENTS,
        Layout::ExtentTree | Layout::DirTree => (1..=ROOT_ENTRIES).contains(&count) && (1..=MAX_DEPTH).contains(&ino.depth),
    };
    if !fits {
        return bad("inode body count", u64::from(ino.count).max(u64::from(ino.inline_len)));
    }
    if ino.size > MAX_SIZE {
        return bad("inode size", ino.size);
    }
    if let Some((what, n)) = [("inode blocks", ino.blocks), ("inode entries", ino.entries)].into_iter().find(|(_, n)| *n > COUNT_MAX) {
        return bad(what, n);
    }
    if ino.inherited.unsigned_abs() > COUNT_MAX {
        return bad("lent blocks", ino.inherited as u64);
    }
    if is_dir(ino.mode) != matches!(layout, Layout::DirInline | Layout::DirTree) {
        return bad("inode layout for its mode", u64::from(ino.layout));
    }
    Ok(ino)
}

#[cfg(test)]
mod tests {
    use super::*;
    use zerocopy::IntoBytes;

    /// Regression: the next entry or block overflowed the counter.
    #[test]
    fn counters_above_the_limit_are_rejected() {
        let with = |change: fn(&mut Inode)| {
            let mut i = Inode { mode: 0o040_755, layout: Layout::DirInline as u8, ..Inode::empty() };
            change(&mut i);
            let mut b = Block::zeroed();
            b.0[HEADER_BYTES..BODY_AT].copy_from_slice(i.as_bytes());
            check(&b).is_ok()
        };
        assert!(with(|i| (i.count, i.entries, i.blocks) = (96, COUNT_MAX, COUNT_MAX)));
        assert!(!with(|i| i.count = 97));
        assert!(!with(|i| i.entries = u64::MAX));
        assert!(!with(|i| i.blocks = u64::MAX));
    }

    /// Quotas must not trust the count of shared blocks in a snapshot or clone that an older version of Luna made.
    #[test]
    fn shared_blocks_are_known_only_without_versions_or_after_counting() {
        assert!(Inode::empty().has_known_inherited());
        assert!(Inode { family: 9, flags: FLAG_COUNTED, ..Inode::empty() }.has_known_inherited());
        assert!(!Inode { family: 9, flags: FLAGS & !FLAG_COUNTED, ..Inode::empty() }.has_known_inherited());
    }

    #[test]
    fn an_extent_keeps_its_flags_when_it_gets_a_birth_number() {
        let extent = Extent { logical: 1, physical: 2, len: 3, flags: EXTENT_UNWRITTEN };
        let reborn = extent.born(MAX_BIRTH).born(6);
        assert_eq!((reborn.birth(), reborn.unwritten()), (6, true));
    }

    #[test]
    fn an_inode_without_versions_keeps_its_other_flags_and_fields() {
        let flags = FLAG_ORPHAN | FLAG_REAPING | FLAG_PREALLOCATED | FLAG_QUOTA | FLAG_RETAINED | PROTECTION_FLAGS;
        let plain = Inode { flags, size: 9, quota: 10, ..Inode::empty() };
        let snapshot = Inode {
            flags: FLAGS,
            birth: 1,
            own_from: 2,
            origin: 3,
            family: 4,
            children: 5,
            successor: 6,
            dropped_first: 7,
            dropped_last: 8,
            ..plain
        };
        assert_eq!(snapshot.without_versions(), plain);
    }
}

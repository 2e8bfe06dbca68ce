//! Names of the cluster locks, and the order in which operations take them.
//!
//! A name is a class byte and a big-endian number. The lock order is: rename, inodes by number, orphan directories, open files, allocation
//! groups by number, space, quotas. `volume::run` takes the locks of an operation in this order. Any other order can deadlock two hosts.

use luna_dlm::Name;
use luna_format::superblock::Superblock;
use luna_format::{BlockNo, Ino};

/// Classes in lock order. The numbers are part of the protocol between hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Class {
    /// One lock per volume, for moving a directory to another parent.
    Rename = 1,
    /// An inode: attributes, body, extents or directory entries, extended attributes.
    Inode = 2,
    /// An open file: PR while a host has it open. EX is needed to free the inode.
    Open = 3,
    /// An allocation group: header and bitmaps.
    Group = 4,
    /// Byte-range locks of a file. Used only as a name for their queue; nothing is cached under it.
    Posix = 5,
    // 6 is a lock that hosts of 0.7.0 hold, and that protects nothing.
    /// One lock per volume: CW for a host that frees blocks, PR for a host that knows that the volume is full
    /// (`volume::survey`).
    Space = 7,
    /// One lock per volume: EX for the host that changes its size. 8 and 9 are reserved for volumes over several LUNs.
    Shape = 10,
    /// A quota block: the limits, or the grant of a slot. An allocation takes this lock last.
    Quota = 11,
    /// Two locks per volume, for freeing retained images (`volume::retention`). Not taken in lock order.
    Retention = 12,
}

impl Class {
    /// The name of the class in lock listings, on which scripts rely.
    pub fn label(self) -> &'static str {
        match self {
            Self::Rename => "rename",
            Self::Inode => "inode",
            Self::Open => "open",
            Self::Group => "group",
            Self::Posix => "posix",
            Self::Space => "space",
            Self::Shape => "shape",
            Self::Quota => "quota",
            Self::Retention => "retention",
        }
    }
}

/// The position of a lock in the lock order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    class: u8,
    /// A write that lacks space reads the orphan directories while it holds its file, so they must follow all files.
    is_orphan_directory: bool,
    name: Name,
}

pub(crate) fn rank(sb: &Superblock, name: &Name) -> Rank {
    let orphan_directories = inode(sb.orphan_ino)..inode(sb.orphan_ino + u64::from(sb.slots));
    Rank { class: name.0[0], is_orphan_directory: orphan_directories.contains(name), name: *name }
}

fn name(class: Class, n: u64) -> Name {
    let mut b = [0; 16];
    b[0] = class as u8;
    b[8..].copy_from_slice(&n.to_be_bytes());
    Name(b)
}

/// Permission to free blocks.
pub fn space() -> Name {
    name(Class::Space, 0)
}

/// Permission to change the size of the volume.
pub fn shape() -> Name {
    name(Class::Shape, 0)
}

/// Lock of a block of a quota.
pub fn quota(block: BlockNo) -> Name {
    name(Class::Quota, block)
}

/// Permission to free a retained image for its space.
pub fn free_retained() -> Name {
    name(Class::Retention, 0)
}

/// Held by a host while it frees more space in the background, after it has freed a retained clone.
pub fn space_coming() -> Name {
    name(Class::Retention, 1)
}

/// Permission to move directories.
pub fn rename() -> Name {
    name(Class::Rename, 0)
}

/// Lock of inode `ino`.
pub fn inode(ino: Ino) -> Name {
    name(Class::Inode, ino)
}

/// Lock of the open file `ino`.
pub fn open(ino: Ino) -> Name {
    name(Class::Open, ino)
}

/// Lock of allocation group `ag`.
pub fn group(ag: u64) -> Name {
    name(Class::Group, ag)
}

/// Byte-range locks of file `ino`.
pub fn posix(ino: Ino) -> Name {
    name(Class::Posix, ino)
}

/// Returns class and number of a name; `None` if it is not a name of this file system.
pub fn split(n: &Name) -> Option<(Class, u64)> {
    use Class::*;
    let all = [Rename, Inode, Open, Group, Posix, Space, Shape, Quota, Retention];
    let class = all.into_iter().find(|c| *c as u8 == n.0[0])?;
    Some((class, u64::from_be_bytes(n.0[8..].try_into().ok()?)))
}

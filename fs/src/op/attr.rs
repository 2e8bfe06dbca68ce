//! Attributes of an inode for stat(2), and the credentials of the calling application.

use crate::error::Step;
use crate::metadata::inode;
use crate::metadata::transaction::Tx;
use luna_format::Ino;
use luna_format::inode::{Inode, Layout, S_IFMT, S_IFREG};

/// Attributes of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attr {
    /// Inode number.
    pub ino: Ino,
    /// Differs for each file that has used this inode number.
    pub generation: u64,
    /// File type and permissions.
    pub mode: u32,
    /// Link count.
    pub nlink: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Size in bytes.
    pub size: u64,
    /// Space in units of 512 bytes. Not 0 if the file has data: applications treat a file without blocks as one hole, and skip it.
    pub blocks512: u64,
    /// Access time, nanoseconds since 1970.
    pub atime_ns: i64,
    /// Modification time, nanoseconds since 1970.
    pub mtime_ns: i64,
    /// Change time, nanoseconds since 1970.
    pub ctime_ns: i64,
    /// Creation time, nanoseconds since 1970.
    pub btime_ns: i64,
    /// Device number of a device node.
    pub rdev: u32,
    /// Preferred I/O size in bytes.
    pub blksize: u32,
}

impl Attr {
    /// Converts the fields of an inode.
    pub fn of(ino: Ino, i: &Inode) -> Self {
        Self {
            ino,
            generation: i.generation,
            mode: i.mode,
            nlink: i.nlink,
            uid: i.uid,
            gid: i.gid,
            size: i.size,
            blocks512: i.blocks.saturating_mul(8).saturating_add(in_inode(i)),
            atime_ns: i.atime_ns,
            mtime_ns: i.mtime_ns,
            ctime_ns: i.ctime_ns,
            btime_ns: i.btime_ns,
            rdev: i.rdev,
            blksize: 4096,
        }
    }

    /// Whether a file has a size and no data.
    pub fn is_hole(&self) -> bool {
        self.mode & S_IFMT == S_IFREG && self.size > 0 && self.blocks512 == 0
    }
}

/// Length of the data of a small file, which is in its inode, in units of 512 bytes.
fn in_inode(i: &Inode) -> u64 {
    let is_small = i.mode & S_IFMT == S_IFREG && i.layout == Layout::Inline as u8;
    if is_small { i.size.min(i.inline_len.into()).div_ceil(512) } else { 0 }
}

/// Credentials of the application that made the call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cred {
    /// User ID for the file system.
    pub uid: u32,
    /// Group ID for the file system.
    pub gid: u32,
    /// Supplementary groups; `None`: unknown.
    pub groups: Option<Vec<u32>>,
    /// Permission bits that new files do not get.
    pub umask: u32,
}

impl Cred {
    /// Whether the application certainly does not belong to group `gid`. False if its supplementary groups are unknown.
    pub fn lacks_group(&self, gid: u32) -> bool {
        self.uid != 0 && self.gid != gid && self.groups.as_ref().is_some_and(|g| !g.contains(&gid))
    }
}

/// Returns the attributes of an inode.
pub fn getattr(tx: &mut Tx<'_>, ino: Ino) -> Step<Attr> {
    Ok(Attr::of(ino, &inode::get(tx, ino)?))
}

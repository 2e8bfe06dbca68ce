//! What a check remembers about directories and the inodes that they refer to.

use luna_format::superblock::Superblock;
use luna_format::{Ino, Slot};
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of names in a displayed path.
pub(super) const PATH_STEPS: usize = 256;

/// What refers to an inode.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// The superblock: this is the root.
    Root,
    /// The superblock: this is the orphan directory of a slot.
    OrphanDir(Slot),
    /// An entry in a normal directory.
    Named,
    /// An entry in the orphan directory of a slot.
    Orphan(Slot),
}

/// A reference to an inode that must be checked.
pub(super) struct Reference {
    pub(super) ino: Ino,
    pub(super) dir: Ino,
    pub(super) role: Role,
    /// Generation and type of the inode according to the entry.
    pub(super) in_entry: Option<(u64, u8)>,
    pub(super) name: Vec<u8>,
}

/// State of the walk.
#[derive(Default)]
pub(super) struct Names {
    /// Parent and name of each directory, for paths.
    pub(super) dirs: BTreeMap<Ino, (Ino, Box<[u8]>)>,
    pub(super) current: Option<(Ino, Ino, Box<[u8]>)>,
    /// Directories that must still be read.
    pub(super) queue: VecDeque<(Ino, Role)>,
    /// Files with several links or names: link count in the inode, and number of names found.
    pub(super) links: BTreeMap<Ino, (u32, u32)>,
}

impl Names {
    /// The path of a directory, or of the inode that is being checked.
    pub(super) fn path(&self, sb: &Superblock, ino: Ino) -> Option<String> {
        let mut parts: Vec<&[u8]> = Vec::new();
        let mut at = ino;
        if let Some((_, dir, name)) = self.current.as_ref().filter(|n| n.0 == ino) {
            parts.push(name);
            at = *dir;
        }
        while at != sb.root_ino && parts.len() < PATH_STEPS {
            let (parent, name) = self.dirs.get(&at)?;
            parts.push(name);
            if *parent == at {
                break;
            }
            at = *parent;
        }
        let orphans = (sb.orphan_ino..sb.orphan_ino + u64::from(sb.slots)).contains(&at);
        let text: Vec<String> = parts.iter().rev().map(|p| p.escape_ascii().to_string()).collect();
        Some(format!("{}{}", if orphans { "" } else { "/" }, text.join("/")))
    }
}

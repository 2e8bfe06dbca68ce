//! What a check remembers about directories and the inodes that they refer to.

use luna_format::superblock::Superblock;
use luna_format::{Ino, Slot};
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of names in a displayed path.
pub(super) const MAX_PATH_COMPONENTS: usize = 256;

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
#[derive(Clone)]
pub(super) struct Reference {
    pub(super) ino: Ino,
    pub(super) dir: Ino,
    pub(super) role: Role,
    /// Generation and type of the inode according to the entry.
    pub(super) in_entry: Option<(u64, u8)>,
    pub(super) name: Vec<u8>,
}

/// The link count of a file, and the number of names that were found for it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LinkCount {
    pub(crate) recorded: u32,
    pub(crate) found: u32,
}

/// State of the walk.
#[derive(Default)]
pub(super) struct Names {
    /// Parent and name of each directory, for paths.
    pub(super) dirs: BTreeMap<Ino, (Ino, Box<[u8]>)>,
    pub(super) current: Option<(Ino, Ino, Box<[u8]>)>,
    /// Directories that must still be read.
    pub(super) queue: VecDeque<(Ino, Role)>,
    /// The link counts of files with several links or names.
    pub(super) links: BTreeMap<Ino, LinkCount>,
}

impl Names {
    /// Lets findings show the path of this file.
    pub(super) fn select(&mut self, file: &Reference) {
        self.current = Some((file.ino, file.dir, file.name.clone().into_boxed_slice()));
    }

    /// The path of a directory, or of the inode that is being checked.
    pub(super) fn path(&self, sb: &Superblock, ino: Ino) -> Option<String> {
        let mut parts: Vec<&[u8]> = Vec::new();
        let mut at = ino;
        if let Some((_, dir, name)) = self.current.as_ref().filter(|(current, ..)| *current == ino) {
            parts.push(name);
            at = *dir;
        }
        while at != sb.root_ino && parts.len() < MAX_PATH_COMPONENTS {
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

//! The space that deleting several files frees. It applies the rules for deletion in `docs/internals/snapshots.md` to what the daemon
//! reports about their versions (`fs/src/mount/snapshots/space.rs`).
//!
//! Invariant: what cannot be determined is left out, so the result for files at rest is not too high.

use super::space::SpaceReader;
use crate::snapshots::attribute::read_recent;
use anyhow::{Context, Result};
use luna_format::BLOCK_U64;
use serde::{Deserialize, de::DeserializeOwned};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Leads from a file to a version that may have no name.
#[derive(Clone, Copy)]
struct Route<'a> {
    spaces: &'a SpaceReader,
    file: &'a Path,
    /// How often it goes to the origin first.
    ancestors: u32,
    /// Where it goes then: to `self`, or to the only `child` or `sibling`.
    last_step: &'static str,
}

#[derive(Clone, Copy, Deserialize)]
struct Shape {
    inode: u64,
    origin: u64,
    children: u32,
    /// The XOR of the inode numbers of its children.
    successor: u64,
    own_from: u32,
    /// It has no name, and exists only for its children.
    is_deleted: bool,
    /// Its inode and extended attributes.
    overhead_blocks: u64,
}

/// In blocks.
#[derive(Deserialize)]
struct Counts {
    /// Freed if it is deleted and has no children.
    owned: u64,
    /// Freed if it takes over the blocks of its deleted ancestors.
    swept: u64,
}

impl Route<'_> {
    fn ask<T: DeserializeOwned>(self, question: &str) -> Result<T> {
        let reply = self.spaces.ask(&format!(":{}:{}:{question}", self.ancestors, self.last_step), |name| read_recent(self.file, name))?;
        serde_json::from_slice(&reply).context("cannot parse the daemon's reply")
    }

    fn counts(self, own_from: u32) -> Result<Counts> {
        self.ask(&own_from.to_string())
    }
}

#[derive(Clone, Copy)]
struct Version<'a> {
    route: Route<'a>,
    /// Changes as the deletion is simulated.
    shape: Shape,
    original_children: u32,
    /// Leads to its last child, if the daemon can find that.
    heir: Option<Route<'a>>,
}

impl<'a> Version<'a> {
    fn read(route: Route<'a>) -> Result<Self> {
        let shape: Shape = route.ask("shape")?;
        let heir = (shape.children == 1).then_some(Route { last_step: "child", ..route });
        Ok(Self { route, shape, original_children: shape.children, heir })
    }

    fn is_deleted_with(&self, children: u32) -> bool {
        self.shape.is_deleted && self.shape.children == children
    }
}

/// The inode number of the version from which `inode` inherits blocks. `inode` is the ancestor of `file` that lies this many generations
/// back. `None` if it has no origin, or is no longer that ancestor.
pub fn origin_of(spaces: &SpaceReader, file: &Path, generations: u32, inode: u64) -> Result<Option<u64>> {
    let shape: Shape = Route { spaces, file, ancestors: generations, last_step: "self" }.ask("shape")?;
    Ok((shape.inode == inode && shape.origin != 0).then_some(shape.origin))
}

/// The ancestors of an image, as far as they are ordinary snapshots without clones.
#[derive(Deserialize)]
struct Chain {
    snapshots: Vec<u64>,
    freed_blocks: u64,
}

/// [`reclaimable_bytes`] with one request. `None` unless these inodes are exactly the [`Chain`] of the image, and the daemon can count it.
pub(super) fn reclaimable_in_chain(spaces: &SpaceReader, image: &Path, mut inodes: Vec<u64>) -> Option<u64> {
    let mut chain: Chain = Route { spaces, file: image, ancestors: 0, last_step: "self" }.ask("chain").ok()?;
    chain.snapshots.sort_unstable();
    inodes.sort_unstable();
    (chain.snapshots == inodes).then_some(chain.freed_blocks * BLOCK_U64)
}

/// The versions of one volume, by inode number.
type Versions<'a> = BTreeMap<u64, Version<'a>>;

/// The bytes that deleting all `files` frees. `remaining` are relatives that stay, such as their image. They are needed only where a
/// snapshot loses several children and keeps one.
pub fn reclaimable_bytes(spaces: &SpaceReader, files: &[PathBuf], remaining: &[PathBuf]) -> Result<u64> {
    let mut volumes = BTreeMap::<u64, Versions<'_>>::new();
    for (paths, is_deleted) in [(remaining, false), (files, true)] {
        for file in paths {
            let mut version = Version::read(Route { spaces, file, ancestors: 0, last_step: "self" })?;
            version.shape.is_deleted = is_deleted;
            volumes.entry(file.metadata()?.dev()).or_default().insert(version.shape.inode, version);
        }
    }
    volumes.values_mut().map(|versions| Ok((delete_leaves(versions)? + merge_into_heirs(versions)?) * BLOCK_U64)).sum()
}

/// Removes the deleted versions that have no children, or lose all of them. Returns their blocks.
fn delete_leaves(versions: &mut Versions<'_>) -> Result<u64> {
    let mut blocks = 0;
    let mut leaves: Vec<_> = versions.values().filter(|version| version.is_deleted_with(0)).copied().collect();
    while let Some(Version { route, shape, .. }) = leaves.pop() {
        blocks += route.counts(shape.own_from)?.owned;
        versions.remove(&shape.inode);
        if shape.origin == 0 {
            continue;
        }
        let mut origin =
            versions.remove(&shape.origin).map_or_else(|| Version::read(Route { ancestors: route.ancestors + 1, ..route }), Ok)?;
        origin.shape.children = origin.shape.children.saturating_sub(1);
        origin.shape.successor ^= shape.inode;
        origin.heir = (origin.original_children == 2).then_some(Route { last_step: "sibling", ..route });
        leaves.extend(origin.is_deleted_with(0).then_some(origin));
        versions.insert(shape.origin, origin);
    }
    Ok(blocks)
}

/// In a chain of deleted versions with one child each, a block is freed if it was born in the chain and one of those children has dropped it.
fn merge_into_heirs(versions: &Versions<'_>) -> Result<u64> {
    let merged = |inode: &u64| versions.get(inode).filter(|version| version.is_deleted_with(1));
    let mut blocks = 0;
    for version in versions.keys().filter_map(merged) {
        let chain = std::iter::successors(Some(version), |version| merged(&version.shape.origin));
        let oldest = chain.take(versions.len()).last().unwrap_or(version);
        blocks += version.shape.overhead_blocks;
        if let Some(heir) = versions.get(&version.shape.successor).map(|child| child.route).or(version.heir) {
            // Without an origin, the chain owns the blocks of every generation.
            blocks += heir.counts(if oldest.shape.origin == 0 { 0 } else { oldest.shape.own_from })?.swept;
        }
    }
    Ok(blocks)
}

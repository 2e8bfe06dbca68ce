//! The space that deleting several files frees. It applies the rules for deletion in `docs/internals/snapshots.md` to what the daemon
//! reports about their versions (`fs/src/mount/snapshots/space.rs`).
//!
//! Invariant: what cannot be determined is left out, so the result for files at rest is not too high.

use super::space::SpaceReader;
use anyhow::{Context, Result};
use luna_client::snapshots::attribute::read;
use luna_format::BLOCK_U64;
use rustix::io::Errno;
use serde::{Deserialize, de::DeserializeOwned};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Each version that the daemon frees during a count can make it start again.
const MAX_RESTARTS: u32 = 8;

/// Reads an attribute of a file.
type ReadAttribute<'a> = &'a dyn Fn(&Path, &str) -> Result<Vec<u8>>;

/// Leads from a file to a version that may have no name.
#[derive(Clone, Copy)]
struct Route<'a> {
    spaces: &'a SpaceReader,
    read: ReadAttribute<'a>,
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

impl<'a> Route<'a> {
    fn to_file(spaces: &'a SpaceReader, file: &'a Path) -> Self {
        Self { spaces, read: &read, file, ancestors: 0, last_step: "self" }
    }

    fn ask<T: DeserializeOwned>(self, question: &str) -> Result<T> {
        let reply = self.spaces.ask(&format!(":{}:{}:{question}", self.ancestors, self.last_step), |name| (self.read)(self.file, name))?;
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
    let shape: Shape = Route { ancestors: generations, ..Route::to_file(spaces, file) }.ask("shape")?;
    Ok((shape.inode == inode && shape.origin != 0).then_some(shape.origin))
}

/// A version from which a file has inherited blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct Ancestor {
    /// Together with the next three fields, this identifies its content on the volume.
    pub inode: u64,
    /// Tells it from the other files with that number.
    pub generation: u64,
    /// In bytes.
    pub size: u64,
    /// A volume that was reverted to an array snapshot hands out the same inodes and generations again.
    pub mtime_ns: i64,
    /// The blocks that it maps.
    pub blocks: u64,
    /// How many versions inherit directly from it.
    pub children: u32,
}

/// The ancestor that lies this many generations back. Fails if there is none, or if the daemon predates 0.8.0.
pub fn ancestor_of(spaces: &SpaceReader, file: &Path, generations: u32) -> Result<Ancestor> {
    Route { ancestors: generations, ..Route::to_file(spaces, file) }.ask("shape")
}

/// The ancestors of an image, as far as they are ordinary snapshots without clones.
#[derive(Deserialize)]
struct Chain {
    snapshots: Vec<u64>,
    freed_blocks: u64,
    #[serde(default)]
    blocks_with_image: Option<u64>,
}

/// The bytes that deleting the snapshots of an image frees.
pub struct ChainSpace {
    /// If the image stays.
    pub without_image: u64,
    /// If it goes too. `None` if the daemon cannot tell.
    pub with_image: Option<u64>,
}

/// [`reclaimable_bytes`] with one request. `None` unless these inodes are exactly the chain of the image, and the daemon can count it.
pub fn reclaimable_in_chain(spaces: &SpaceReader, image: &Path, mut inodes: Vec<u64>) -> Option<ChainSpace> {
    let mut chain: Chain = Route::to_file(spaces, image).ask("chain").ok()?;
    chain.snapshots.sort_unstable();
    inodes.sort_unstable();
    (chain.snapshots == inodes).then_some(ChainSpace {
        without_image: chain.freed_blocks * BLOCK_U64,
        with_image: chain.blocks_with_image.map(|blocks| blocks * BLOCK_U64),
    })
}

/// The versions of one volume, by inode number.
type Versions<'a> = BTreeMap<u64, Version<'a>>;

/// The bytes that deleting all `files` frees. `remaining` are relatives that stay, such as their image. They are needed only where a
/// snapshot loses several children and keeps one.
pub fn reclaimable_bytes(spaces: &SpaceReader, files: &[PathBuf], remaining: &[PathBuf]) -> Result<u64> {
    count_with_restarts(spaces, &read, files, remaining)
}

fn count_with_restarts(spaces: &SpaceReader, read: ReadAttribute<'_>, files: &[PathBuf], remaining: &[PathBuf]) -> Result<u64> {
    for _ in 0..MAX_RESTARTS {
        match count(spaces, read, files, remaining) {
            Err(error) if has_lost_relative(&error) => {}
            result => return result,
        }
    }
    count(spaces, read, files, remaining)
}

/// Whether the shapes that a count has read are out of date. The daemon replies with `EINVAL` if a route no longer leads to a version, and with
/// `ESTALE` if it frees the version while it answers.
fn has_lost_relative(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref().copied(), Some(Errno::INVAL | Errno::STALE))
}

fn count(spaces: &SpaceReader, read: ReadAttribute<'_>, files: &[PathBuf], remaining: &[PathBuf]) -> Result<u64> {
    let mut volumes = BTreeMap::<u64, Versions<'_>>::new();
    for (paths, is_deleted) in [(remaining, false), (files, true)] {
        for file in paths {
            let mut version = Version::read(Route { read, ..Route::to_file(spaces, file) })?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::cell::Cell;

    const OWNED_BLOCKS: u64 = 100;

    /// Counts a snapshot whose only child is a deleted image. That is gone once the snapshot's shape was read `shapes_with_child` times, and
    /// each question about it fails with `errno`. Also returns how often the count has begun.
    fn count_beside_deleted_image(shapes_with_child: u32, errno: Errno) -> (Result<u64>, u32) {
        let shapes = Cell::new(0);
        let daemon = |_: &Path, name: &str| {
            let reply = match name.split(':').collect::<Vec<_>>()[2..] {
                ["self", "shape", ..] => {
                    let children = u64::from(shapes.replace(shapes.get() + 1) < shapes_with_child);
                    let successor = 8 * children;
                    json!({
                        "inode": 7, "origin": 0, "children": children, "successor": successor,
                        "own_from": 0, "is_deleted": false, "overhead_blocks": 1
                    })
                }
                ["self", ..] => json!({ "owned": OWNED_BLOCKS, "swept": 0 }),
                _ => return Err(errno).context("cannot read the snapshot"),
            };
            Ok(serde_json::to_vec(&reply)?)
        };
        (count_with_restarts(&SpaceReader::quick(), &daemon, &[std::env::temp_dir()], &[]), shapes.get())
    }

    #[test]
    fn a_count_starts_again_if_a_relative_is_freed_meanwhile() {
        for errno in [Errno::INVAL, Errno::STALE] {
            let (bytes, counts) = count_beside_deleted_image(1, errno);
            assert_eq!((bytes.expect("a figure"), counts), (OWNED_BLOCKS * BLOCK_U64, 2));
        }
    }

    #[test]
    fn restarts_are_bounded_and_other_errors_cause_none() {
        for (errno, expected_counts) in [(Errno::INVAL, MAX_RESTARTS + 1), (Errno::IO, 1)] {
            let (bytes, counts) = count_beside_deleted_image(u32::MAX, errno);
            assert_eq!((bytes.expect_err("no figure").downcast_ref(), counts), (Some(&errno), expected_counts));
        }
    }
}

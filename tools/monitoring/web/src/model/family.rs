//! The tree of snapshots and clones around one image: its line of ancestors, and what branches off from each of them.
//!
//! A scan takes time and inode numbers are reused, so the origins may contain a cycle. Each version is therefore visited only once.

use crate::inventory::Inventory;
use serde::Serialize;
use std::collections::BTreeSet;

const MAX_ANCESTORS: usize = 500;
/// A template may have thousands of clones.
const MAX_BRANCH_VERSIONS: usize = 500;

#[derive(Serialize)]
pub(crate) struct Version<'a> {
    pub inode: u64,
    /// `None` if it has no name, and is kept only because its descendants share its blocks.
    pub file: Option<&'a str>,
    /// Only a snapshot has this time.
    pub taken_ms: Option<i64>,
    pub exclusive: Option<u64>,
}

impl<'a> Version<'a> {
    fn of(inventory: &'a Inventory, inode: u64) -> Self {
        let image = inventory.images.get(&inode);
        match inventory.snapshots.get(&inode) {
            Some(snapshot) => Self { inode, file: Some(&snapshot.file), taken_ms: Some(snapshot.taken_ms), exclusive: snapshot.exclusive },
            None => {
                Self { inode, file: image.map(|image| &*image.file), taken_ms: None, exclusive: image.and_then(|image| image.exclusive) }
            }
        }
    }
}

#[derive(Serialize)]
pub(crate) struct Ancestor<'a> {
    #[serde(flatten)]
    pub version: Version<'a>,
    /// Its other descendants, each before its own.
    pub branches: Vec<Version<'a>>,
}

#[derive(Serialize)]
pub(crate) struct Family<'a> {
    /// From the oldest ancestor to the image itself.
    pub line: Vec<Ancestor<'a>>,
    /// The number of relatives beyond the limits.
    pub omitted: usize,
}

impl<'a> Family<'a> {
    pub(super) fn of(inventory: &'a Inventory, inode: u64) -> Self {
        let mut children = inventory.children();
        let mut visited = BTreeSet::new();
        let ancestors = std::iter::successors(Some(inode), |child| inventory.origins.get(child).copied());
        let ancestors: Vec<u64> = ancestors.take_while(|ancestor| visited.insert(*ancestor)).collect();
        let mut family = Self { line: Vec::new(), omitted: 0 };
        let mut room = MAX_BRANCH_VERSIONS;
        for ancestor in ancestors {
            let mut branches = Vec::new();
            let mut pending = children.remove(&ancestor).unwrap_or_default();
            while let Some(descendant) = pending.pop() {
                if visited.insert(descendant) {
                    branches.extend(Some(Version::of(inventory, descendant)).filter(|version| version.file.is_some()));
                    pending.extend(children.remove(&descendant).unwrap_or_default());
                }
            }
            if family.line.len() == MAX_ANCESTORS {
                family.omitted += 1 + branches.len();
                continue;
            }
            family.omitted += branches.len().saturating_sub(room);
            branches.truncate(room);
            room -= branches.len();
            family.line.push(Ancestor { version: Version::of(inventory, ancestor), branches });
        }
        family.line.reverse();
        family
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inventory::Image;
    use std::collections::BTreeMap;

    fn inventory(origins: impl IntoIterator<Item = (u64, u64)>) -> Inventory {
        let origins: BTreeMap<u64, u64> = origins.into_iter().collect();
        Inventory { images: origins.keys().map(|inode| (*inode, Image::default())).collect(), origins, ..Inventory::default() }
    }

    #[test]
    fn clones_hang_below_the_ancestor_that_they_share() {
        let inventory = inventory([(2, 1), (3, 2), (4, 1), (5, 4), (7, 6)]);
        let line = Family::of(&inventory, 3).line;
        let shape: Vec<(u64, Vec<u64>)> =
            line.iter().map(|one| (one.version.inode, one.branches.iter().map(|other| other.inode).collect())).collect();
        assert_eq!(shape, [(1, vec![4, 5]), (2, vec![]), (3, vec![])]);
    }

    #[test]
    fn cycles_long_chains_and_many_clones_are_bounded() {
        assert_eq!(Family::of(&inventory([(1, 2), (2, 1)]), 1).line.len(), 2);
        assert_eq!(Family::of(&inventory((1..10_000).map(|inode| (inode, inode + 1))), 1).omitted, 9500);
        assert_eq!(Family::of(&inventory((1..=10_000).map(|inode| (inode, 0))), 1).omitted, 9499);
    }
}

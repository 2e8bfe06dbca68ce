//! The tree of snapshots and clones around one image: its line of ancestors, and what branches off from each of them.
//!
//! A scan takes time and inode numbers are reused, so the origins may contain a cycle. Each version is therefore visited only once.

use super::query::natural_order;
use crate::inventory::Inventory;
use serde::Serialize;
use std::collections::BTreeSet;

const MAX_ANCESTORS: usize = 500;
/// A template may have thousands of clones.
const MAX_BRANCH_VERSIONS: usize = 500;
/// Deeper branches would not fit on a phone.
const MAX_DEPTH: usize = 6;

#[derive(Serialize)]
pub(crate) struct Version<'a> {
    pub inode: u64,
    pub generation: Option<u64>,
    /// The number of forks between the line of ancestors and this version.
    pub depth: usize,
    /// `None` if it has no name, and is kept only because its descendants share its blocks.
    pub file: Option<&'a str>,
    /// Only a snapshot has this time.
    pub taken_ms: Option<i64>,
    pub exclusive: Option<u64>,
}

impl<'a> Version<'a> {
    fn of(inventory: &'a Inventory, inode: u64, depth: usize) -> Self {
        let unnamed = Self { inode, generation: None, depth, file: None, taken_ms: None, exclusive: None };
        match (inventory.snapshots.get(&inode), inventory.images.get(&inode)) {
            (Some(snapshot), _) => {
                Self { file: Some(&snapshot.file), taken_ms: Some(snapshot.taken_ms), exclusive: snapshot.exclusive, ..unnamed }
            }
            (None, Some(image)) => Self { generation: image.generation, file: Some(&image.file), exclusive: image.exclusive, ..unnamed },
            (None, None) => unnamed,
        }
    }
}

/// These siblings as a stack yields them: the snapshots by age, and then the images by name.
fn stacked(inventory: &Inventory, siblings: Vec<u64>, depth: usize) -> Vec<Version<'_>> {
    let mut versions = Vec::from_iter(siblings.into_iter().map(|inode| Version::of(inventory, inode, depth)));
    let rank = |version: &Version<'_>| (version.file.is_none(), version.taken_ms.unwrap_or(i64::MAX));
    let by_name = |one: &Version<'_>, other: &Version<'_>| natural_order(one.file.unwrap_or_default(), other.file.unwrap_or_default());
    versions.sort_by(|one, other| rank(one).cmp(&rank(other)).then_with(|| by_name(one, other)));
    versions.reverse();
    versions
}

#[derive(Serialize)]
pub(crate) struct Ancestor<'a> {
    #[serde(flatten)]
    pub version: Version<'a>,
    /// Its other descendants, each before its own.
    pub branches: Vec<Version<'a>>,
}

#[derive(Default, Serialize)]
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
        let mut family = Self::default();
        let mut room = MAX_BRANCH_VERSIONS;
        for ancestor in ancestors {
            let mut branches = Vec::new();
            let mut pending = stacked(inventory, children.remove(&ancestor).unwrap_or_default(), 0);
            while let Some(descendant) = pending.pop() {
                if !visited.insert(descendant.inode) {
                    continue;
                }
                let own_children = children.remove(&descendant.inode).unwrap_or_default();
                let is_fork = own_children.len() > 1 && descendant.depth < MAX_DEPTH;
                pending.extend(stacked(inventory, own_children, descendant.depth + usize::from(is_fork)));
                if descendant.file.is_some() || is_fork {
                    branches.push(descendant);
                }
            }
            if family.line.len() == MAX_ANCESTORS {
                family.omitted += 1 + branches.len();
                continue;
            }
            family.omitted += branches.len().saturating_sub(room);
            branches.truncate(room);
            room -= branches.len();
            family.line.push(Ancestor { version: Version::of(inventory, ancestor, 0), branches });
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
    fn siblings_are_sorted_and_a_clone_of_a_clone_lies_deeper() {
        let mut inventory = inventory([(2, 1), (3, 1), (4, 1), (5, 1), (6, 5), (7, 5)]);
        inventory.images.remove(&5);
        for (inode, name) in [(3, "vm-10"), (4, "vm-2"), (6, "web-copy"), (7, "web")] {
            inventory.images.insert(inode, Image { file: name.into(), ..Image::default() });
        }
        let branches = Family::of(&inventory, 2).line.remove(0).branches;
        let shape = Vec::from_iter(branches.iter().map(|version| (version.file.unwrap_or("base"), version.depth)));
        assert_eq!(shape, [("vm-2", 0), ("vm-10", 0), ("base", 0), ("web", 1), ("web-copy", 1)]);
    }

    #[test]
    fn cycles_long_chains_and_many_clones_are_bounded() {
        assert_eq!(Family::of(&inventory([(1, 2), (2, 1)]), 1).line.len(), 2);
        assert_eq!(Family::of(&inventory((1..10_000).map(|inode| (inode, inode + 1))), 1).omitted, 9500);
        assert_eq!(Family::of(&inventory((1..=10_000).map(|inode| (inode, 0))), 1).omitted, 9499);
    }
}

//! The images of a volume with their snapshots and ancestors. Reading them blocks while the LUN is unreachable, so only a probe does it.

use anyhow::Result;
use luna_client::escape::escaped;
use luna_client::fragmentation::{requests_per_mib, survey_part};
use luna_client::images::Policy;
use luna_client::mounts::Mount;
use luna_client::{daemon, qos};
use luna_inventory::disks::{self, Disk, SpaceReader};
use luna_inventory::vm_files::FileId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;

/// An image, or the newest of some snapshots that belong to no image. [`Disk`] explains the figures.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Image {
    pub inode: u64,
    /// Tells it from deleted images that had this inode number.
    pub generation: Option<u64>,
    pub file: String,
    pub is_snapshot: bool,
    pub deleted: bool,
    pub size: u64,
    pub used: u64,
    pub exclusive: Option<u64>,
    pub snapshots: u64,
    pub snapshots_reclaimable: Option<u64>,
    pub limit_iops: Option<u64>,
    pub limit_mibs: Option<u64>,
    /// `NAMESPACE/NAME` of the Kubernetes claim that it was created for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
}

fn generation_of(file: &Path) -> Option<u64> {
    FileId::of(file).ok().map(|id| id.generation)
}

/// Whether these may be the generations of one file.
pub(crate) fn may_be_same(one: Option<u64>, other: Option<u64>) -> bool {
    one.zip(other).is_none_or(|(one, other)| one == other)
}

impl Image {
    fn new(root: &Path, disk: &Disk) -> Self {
        let limit = qos::limit_of(&root.join(&disk.file)).ok().filter(|_| !disk.deleted).unwrap_or_default();
        Self {
            inode: disk.inode,
            generation: if disk.deleted { None } else { generation_of(&root.join(&disk.file)) },
            file: escaped(&disk.file),
            claim: disk.claim.as_ref().map(escaped),
            deleted: disk.deleted,
            size: disk.size,
            used: disk.used,
            exclusive: disk.exclusive,
            snapshots_reclaimable: Some(0),
            limit_iops: Some(limit.iops).filter(|iops| *iops > 0),
            limit_mibs: Some(limit.mibs).filter(|mibs| *mibs > 0),
            ..Self::default()
        }
    }

    /// The space that it holds as a live image.
    pub(crate) fn live_bytes(&self) -> u64 {
        if self.is_snapshot { 0 } else { self.used }
    }

    /// The space that it holds together with its snapshots, as far as that is known.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.live_bytes() + self.snapshots_reclaimable.unwrap_or(0)
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub file: String,
    pub taken_ms: i64,
    pub exclusive: Option<u64>,
}

/// The keys are inode numbers, so hard links count once.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Inventory {
    pub images: BTreeMap<u64, Image>,
    pub snapshots: BTreeMap<u64, Snapshot>,
    /// The version from which each one inherits blocks. It has no name if it is kept only for its descendants.
    pub origins: BTreeMap<u64, u64>,
    /// The space of the volume that was in use throughout the scan.
    pub allocated_bytes: u64,
}

fn allocated_bytes(mount: &Mount) -> u64 {
    daemon::status(&mount.dir)
        .ok()
        .and_then(|reply| reply.fields.space)
        .map_or(0, |space| space.total_bytes.saturating_sub(space.free_bytes))
}

impl Inventory {
    pub(crate) fn read(mount: &Mount) -> Result<Self> {
        let allocated_before = allocated_bytes(mount);
        let traffic = daemon::disks(&mount.dir).unwrap_or_default().disks;
        let (images, snapshots) = disks::images_and_snapshots(mount, &traffic, Policy::LargeFiles)?;
        let snapshots: BTreeMap<u64, disks::Snapshot> = snapshots.into_iter().map(|snapshot| (snapshot.inode, snapshot)).collect();
        let spaces = SpaceReader::quick();
        let mut inventory = Self::default();
        for (inode, disks::Snapshot { file, taken_ms, exclusive, .. }) in &snapshots {
            inventory.add_ancestors(&spaces, &mount.dir.join(file), *inode);
            inventory.snapshots.insert(*inode, Snapshot { file: escaped(file), taken_ms: *taken_ms, exclusive: *exclusive });
        }
        for disk in &images {
            inventory.add_ancestors(&spaces, &mount.dir.join(&disk.file), disk.inode);
            inventory.images.entry(disk.inode).or_insert_with(|| Image::new(&mount.dir, disk));
        }
        inventory.add_snapshot_totals(&spaces, &mount.dir, &images, &snapshots);
        Ok(Self { allocated_bytes: allocated_before.min(allocated_bytes(mount)), ..inventory })
    }

    /// The space that was in use at the time of the scan, but not in images.
    pub(crate) fn other_bytes(&self) -> u64 {
        self.images.values().map(Image::total_bytes).fold(self.allocated_bytes, u64::saturating_sub)
    }

    fn add_snapshot_totals(&mut self, spaces: &SpaceReader, root: &Path, images: &[Disk], snapshots: &BTreeMap<u64, disks::Snapshot>) {
        let named = || images.iter().filter(|image| !image.deleted);
        let by_path: BTreeMap<_, _> = named().map(|image| (&image.file, image.inode)).collect();
        let paths: BTreeMap<_, _> = named().map(|image| (image.inode, root.join(&image.file))).collect();
        let namesakes = snapshots.values().filter_map(|snapshot| Some((snapshot.inode, *by_path.get(snapshot.image.as_ref()?)?)));
        for (owner, group) in self.snapshots_by_owner(namesakes.collect()) {
            let files: Vec<_> = group.iter().map(|inode| root.join(&snapshots[inode].file)).collect();
            let one_by_one: Option<u64> = group.iter().map(|inode| snapshots[inode].exclusive).sum();
            let image = self.images.entry(owner).or_insert_with(|| {
                let disks::Snapshot { ref file, size, used, exclusive, .. } = snapshots[&owner];
                Image { inode: owner, file: escaped(file), is_snapshot: true, size, used, exclusive, ..Image::default() }
            });
            image.snapshots = group.len() as u64;
            // Each request about a live image takes its lock from the guest, and a chain needs only one.
            let path = paths.get(&owner).cloned();
            image.snapshots_reclaimable =
                match path.as_ref().and_then(|path| disks::reclaimable_in_chain(spaces, path, group)).map(|chain| chain.without_image) {
                    Some(together) => Some(together.max(one_by_one.unwrap_or(0))),
                    None => disks::freed_together(spaces, &files, path.as_slice(), one_by_one),
                };
        }
    }

    /// `owners` has the snapshots that are named after an image. Any other, such as the base of a backup, belongs where its only child does.
    /// Counted apart, the blocks that two snapshots share would count for neither.
    fn snapshots_by_owner(&self, mut owners: BTreeMap<u64, u64>) -> BTreeMap<u64, Vec<u64>> {
        owners.extend(self.images.keys().map(|inode| (*inode, *inode)));
        let mut children = self.children();
        let mut groups = BTreeMap::<u64, Vec<u64>>::new();
        for snapshot in self.snapshots.keys() {
            let mut chain = vec![*snapshot];
            let mut newest = *snapshot;
            while !owners.contains_key(&newest)
                && let Some(&[child]) = children.remove(&newest).as_deref()
                && (owners.contains_key(&child) || self.snapshots.contains_key(&child))
            {
                chain.push(child);
                newest = child;
            }
            let owner = owners.get(&newest).copied().unwrap_or(newest);
            owners.extend(chain.into_iter().map(|version| (version, owner)));
            groups.entry(owner).or_default().push(*snapshot);
        }
        groups
    }

    pub(crate) fn children(&self) -> BTreeMap<u64, Vec<u64>> {
        let mut children = BTreeMap::<u64, Vec<u64>>::new();
        self.origins.iter().for_each(|(child, origin)| children.entry(*origin).or_default().push(*child));
        children
    }

    fn add_ancestors(&mut self, spaces: &SpaceReader, file: &Path, mut inode: u64) {
        for generations in 0.. {
            let Entry::Vacant(entry) = self.origins.entry(inode) else { return };
            // The file may have been deleted.
            let Ok(Some(origin)) = disks::origin_of(spaces, file, generations, inode) else { return };
            inode = *entry.insert(origin);
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Layout {
    pub generation: Option<u64>,
    /// The LUN requests that reading 1 MiB of the image takes.
    pub requests_per_mib: f64,
}

/// By inode number.
pub(crate) type Fragmentation = BTreeMap<u64, Layout>;

/// Like `luna doctor`, it examines as much of each image as the daemon can in one step.
pub(crate) fn read_fragmentation(root: &Path) -> Result<Fragmentation> {
    let mut all = Fragmentation::new();
    for file in Policy::LargeFiles.find(root) {
        let file = file?;
        if let Ok(false) = file.is_snapshot()
            && let Ok(report) = survey_part(&file.path, 0)
            && let Some(requests_per_mib) = requests_per_mib(report.found.read_requests, report.found.data_bytes)
        {
            all.insert(file.inode, Layout { generation: generation_of(&file.path), requests_per_mib });
        }
    }
    Ok(all)
}

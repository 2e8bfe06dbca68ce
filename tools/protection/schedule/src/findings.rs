//! What a run has covered in one directory tree or group of images, and what their VMs need besides.

use super::backing::keep_backing_file;
use super::groups::{Group, Inventory};
use jiff::Timestamp;
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::snapshots::attribute::is_snapshot;
use luna_inventory::defect::{Cause, sentences};
use luna_inventory::vm_files::{FileId, Role, VmFile, VmFiles};
use luna_inventory::vms;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

#[derive(Default)]
pub(super) struct Findings {
    pub(super) images: BTreeMap<PathBuf, FileId>,
    /// The latest time of any snapshot.
    pub(super) latest_time: Option<Timestamp>,
    /// Complete after [`Self::name_uncovered`].
    pub(super) missing: Vec<String>,
    pub(super) error: Option<String>,
    /// The time of the last snapshot of each image.
    last_times: Vec<Option<Timestamp>>,
    /// Each image with a file that it refers to. Another group of the run may cover that.
    dependencies: Vec<(PathBuf, VmFile)>,
    /// Knows the formats of the images. It is read for the first of them.
    volume: Option<vms::Inventory>,
}

impl Findings {
    /// Also keeps the backing files of the group from expiring.
    pub(super) fn add(&mut self, group: &Group, inventory: &Inventory, is_dry_run: bool) {
        self.images.extend(inventory.ids.clone());
        self.latest_time = inventory.histories.values().flatten().map(|stamp| stamp.time).chain(self.latest_time).max();
        for (image, history) in &inventory.histories {
            self.last_times.push(history.last().filter(|_| !inventory.is_replaced(image)).map(|stamp| stamp.time));
            // The job of a VM has examined its files itself.
            if matches!(group, Group::Vm { .. }) {
                continue;
            }
            for file in self.examine(image).into_iter().filter(|file| file.role == Role::Dependency) {
                if !is_dry_run && let Err(error) = keep_backing_file(&file.path) {
                    self.missing.push(one_line(&error));
                }
                self.dependencies.push((image.clone(), file));
            }
        }
        if let Group::Directory(dir) = group {
            if inventory.has_special_files {
                self.examine(dir);
            }
            if !inventory.histories.is_empty() {
                self.missing.extend(sentences(&luna_guests::disks_elsewhere(dir)));
            }
        }
    }

    fn examine(&mut self, path: &PathBuf) -> Vec<VmFile> {
        let unreadable = |error| VmFiles {
            defects: path.exists().then(|| Cause::Unreadable(one_line(&error)).affecting([path.clone()])).into_iter().collect(),
            ..VmFiles::default()
        };
        let volume = self.volume.take().map_or_else(|| vms::Inventory::holding(path), Ok);
        let vm = volume.and_then(|volume| self.volume.insert(volume).listed(std::slice::from_ref(path))).unwrap_or_else(unreadable);
        vm.notes.iter().for_each(luna_client::progress::warn);
        self.missing.extend(sentences(&vm.defects));
        vm.files
    }

    /// `covered`: the images of the whole run. A dependency that is a snapshot itself cannot change, and needs none.
    pub(super) fn name_uncovered(&mut self, covered: &BTreeSet<FileId>) {
        for (image, file) in self.dependencies.drain(..) {
            if !covered.contains(&file.id) && !is_snapshot(&file.path).unwrap_or(false) {
                self.missing.push(format!("{} needs {}, which the schedule does not cover", escaped(image), escaped(&file.path)));
            }
        }
        self.missing.sort();
        self.missing.dedup();
    }

    /// Every image has a snapshot that is at least this recent.
    pub(super) fn newest(&self) -> Option<Timestamp> {
        self.last_times.iter().copied().min().flatten()
    }
}

//! The VMs of a directory tree with their hosts and disks, and the images and snapshots that none of them uses: `luna vm list`.
//!
//! Invariant: an administrator may delete what is listed as unused, so nothing is listed on a guess. An image in a directory without any
//! defined guest is a VM of its own, and nothing is listed while a VM of the volume cannot be examined.

use super::report::{Report, State, VmReport};
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::images::{Entry, Kind, MIN_IMAGE_BYTES, Policy, backing_file, is_medium};
use luna_client::snapshots::attribute::is_snapshot;
use luna_client::snapshots::names::{dir_of, image_of, name_of, possible_images};
use luna_client::snapshots::users;
use luna_client::{concurrent, daemon, paste};
use luna_guests::recovery::BackupSnapshot;
use luna_inventory::disks::{SpaceReader, freed_together};
use luna_inventory::jobs::{JobStore, Record};
use luna_inventory::vms::selection::{Candidate, Reach, VmSelector};
use luna_inventory::vms::{Description, Inventory, Vms};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The field names are the keys of `luna vm list --json`. All paths are relative to the root of the volume.
#[derive(Debug, Default, Serialize)]
pub struct Overview {
    /// Sorted by their paths.
    pub vms: Vec<Vm>,
    /// Only for a single VM, oldest first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshots: Option<Vec<VmSnapshot>>,
    /// Empty for a single VM.
    pub unused: Vec<Unused>,
    /// What could not be examined.
    pub errors: Vec<String>,
}

/// One VM.
#[derive(Debug, Serialize)]
pub struct Vm {
    /// Its path, as in the [`Report`].
    pub vm: String,
    /// What its platform calls it.
    pub names: Vec<String>,
    /// That of its libvirt domain.
    pub uuid: Option<String>,
    /// Those that have its disks open for writing.
    pub hosts: BTreeSet<String>,
    /// The hosts that have reported a libvirt definition of it.
    pub defined_on: BTreeSet<String>,
    /// The verdict on its protection.
    pub state: State,
    /// Its images on this volume, with the backing files that it owns.
    pub disks: Vec<VmDisk>,
    /// The bytes that deleting it would free: its images, their snapshots, and those that its backups need. `None` if they cannot be counted.
    pub reclaimable: Option<u64>,
}

/// One image of a VM.
#[derive(Debug, Serialize)]
pub struct VmDisk {
    /// Its path.
    pub file: String,
    /// The length of the file in bytes.
    pub size: u64,
    /// Allocated bytes, including shared blocks.
    pub used: u64,
    /// Another guest has it as a disk too.
    pub shared: bool,
    #[serde(skip)]
    inode: u64,
}

/// The snapshots of a VM's disks that have one name.
#[derive(Debug, Default, Serialize)]
pub struct VmSnapshot {
    /// What follows the `@`.
    pub name: String,
    /// The change time of its files, in milliseconds since 1970.
    pub taken_ms: i64,
    /// The images that have it.
    pub disks: Vec<String>,
}

/// An image that no VM uses, with its snapshots.
#[derive(Debug, Serialize)]
pub struct Unused {
    /// Its path.
    pub image: String,
    /// Only its snapshots are left.
    pub deleted: bool,
    /// Their paths.
    pub snapshots: Vec<String>,
    /// The bytes that deleting all these files would free, if they could be counted.
    pub reclaimable: Option<u64>,
}

impl Overview {
    /// Everything in and below a directory, as [`JobStore::holding`] returns it.
    pub fn of_tree(store: &JobStore, directory: &Path) -> Result<Self> {
        let volume = Volume::read(store)?;
        let report = Report::of_tree(store, directory)?;
        let mut overview = Self { vms: volume.describe(report.vms)?, ..Self::default() };
        match volume.unused(directory) {
            Ok(unused) => overview.unused = unused,
            Err(error) => overview.errors.push(format!("cannot tell which images are unused: {}", one_line(&error))),
        }
        Ok(overview)
    }

    /// The VM in or below a directory that has this name, ID or path.
    pub fn of_vm(store: &JobStore, directory: &Path, word: &Path) -> Result<Self> {
        let mut reports = Report::of_tree(store, directory)?.vms;
        let candidate = |vm: &VmReport| Candidate { source: vm.vm.clone().into(), names: vm.names.clone(), ..Candidate::default() };
        let index = select(store, &Vec::from_iter(reports.iter().map(candidate)), word)?;
        let index =
            index.with_context(|| format!("there is no VM {}; 'luna vm list {}' lists them", escaped(word), paste::path(directory)))?;
        let volume = Volume::read(store)?;
        let vms = volume.describe(vec![reports.swap_remove(index)])?;
        let images = volume.images_with_snapshots(&store.absolute(&vms[0].vm));
        let mut snapshots = snapshots_of(&volume, &images);
        for BackupSnapshot { name, time_ms, images } in BackupSnapshot::all_of(store, &store.absolute(&vms[0].vm))? {
            snapshots.push(VmSnapshot {
                name,
                taken_ms: time_ms,
                disks: images.iter().map(|image| image.to_string_lossy().into_owned()).collect(),
            });
        }
        snapshots.sort_by_key(|snapshot| snapshot.taken_ms);
        Ok(Self { snapshots: Some(snapshots), vms, ..Self::default() })
    }
}

/// The absolute paths of the images of the VM with this name, ID or path. `None` if there is no such VM.
pub fn images_of(store: &JobStore, word: &Path) -> Result<Option<Vec<PathBuf>>> {
    let volume = Volume::read(store)?;
    let candidate = |source: &PathBuf| Candidate {
        source: store.relative(source).into(),
        names: volume.description(source).map_or_else(|| volume.claim(source), |guest| guest.names.clone()),
        ..Candidate::default()
    };
    let index = select(store, &Vec::from_iter(volume.vms.keys().map(candidate)), word)?;
    Ok(index.and_then(|index| volume.vms.keys().nth(index)).map(|source| volume.images(source)))
}

fn select(store: &JobStore, candidates: &[Candidate], word: &Path) -> Result<Option<usize>> {
    if word.is_absolute() || word == Path::new(".") {
        let (_, path) = JobStore::holding(&store.root.join(word))?;
        return Ok(candidates.iter().position(|vm| store.root.join(&vm.source) == path));
    }
    Ok(VmSelector { candidates, reach: Reach::Single }.select(word)?.indexes.first().copied())
}

fn snapshots_of(volume: &Volume<'_>, images: &[PathBuf]) -> Vec<VmSnapshot> {
    let mut by_name = BTreeMap::<String, VmSnapshot>::new();
    for image in images {
        for path in volume.inventory.named_after(image) {
            // A schedule may delete a snapshot at any time.
            if let Some(name) = name_of(&path, image).map(|name| name.to_string_lossy().into_owned())
                && let Ok(true) = is_snapshot(&path)
                && let Ok(metadata) = path.symlink_metadata()
            {
                let taken_ms = metadata.ctime().saturating_mul(1000).saturating_add(metadata.ctime_nsec() / 1_000_000);
                let snapshot = by_name.entry(name.clone()).or_insert(VmSnapshot { name, taken_ms, disks: Vec::new() });
                snapshot.disks.push(volume.store.relative(image));
            }
        }
    }
    by_name.into_values().collect()
}

/// All VMs of a volume, because one in any directory may use a file.
struct Volume<'a> {
    store: &'a JobStore,
    inventory: Inventory,
    vms: Vms,
}

impl<'a> Volume<'a> {
    fn read(store: &'a JobStore) -> Result<Self> {
        let mut inventory = Inventory::of(store)?;
        let vms = inventory.search(&store.root, &|_| true);
        Ok(Self { store, inventory, vms })
    }

    fn description(&self, source: &Path) -> Option<&Description> {
        self.inventory.catalog.descriptions().get(source)
    }

    fn claim(&self, source: &Path) -> Vec<String> {
        self.vms.get(source).into_iter().flatten().filter_map(|files| files.claim().cloned()).collect()
    }

    /// The saved files of a guest outlast its disks, so not every description stands for a VM.
    fn guests(&self) -> impl Iterator<Item = &Description> {
        self.vms.keys().filter_map(|source| self.description(source))
    }

    fn images(&self, source: &Path) -> Vec<PathBuf> {
        let Some(guest) = self.description(source) else {
            let files = self.vms.get(source).into_iter().flatten();
            return files.flat_map(|files| files.disks().map(|disk| &disk.path).chain(&files.excluded)).cloned().collect();
        };
        let mut images = Vec::new();
        for (depth, layer) in guest.disks.iter().flat_map(|disk| disk.layers.iter().enumerate()) {
            let path = self.store.root.join(&layer.path);
            let is_template = depth > 0 && self.inventory.catalog.owner_of(&path) != Some(source);
            if !is_template && path.symlink_metadata().is_ok_and(|metadata| metadata.is_file()) {
                images.push(path);
            }
        }
        images
    }

    /// [`Self::images`], and those of its definition that have been deleted.
    fn images_with_snapshots(&self, source: &Path) -> Vec<PathBuf> {
        let defined = self.description(source).into_iter().flat_map(Description::images).map(|image| self.store.root.join(image));
        let mut seen = BTreeSet::new();
        self.images(source).into_iter().chain(defined).filter(|image| seen.insert(image.clone())).collect()
    }

    /// The files that hold the data of a VM alone, or together with its clones. `records` are those of all jobs.
    fn own_files(&self, source: &Path, shared: &BTreeSet<PathBuf>, records: &[Record]) -> Vec<PathBuf> {
        let mut images = self.images_with_snapshots(source);
        images.retain(|image| !shared.contains(image));
        let snapshots = images.iter().flat_map(|image| self.inventory.named_after(image));
        let relative = self.store.relative(source);
        let directories =
            records.iter().filter(|record| record.job.source == relative).map(|record| self.store.working_directory(&record.job));
        let bases = directories.flat_map(|directory| directory.read_dir().into_iter().flatten().flatten()).map(|entry| entry.path());
        images.iter().cloned().chain(bases).filter(|path| path.is_file()).chain(snapshots).collect()
    }

    fn describe(&self, mut reports: Vec<VmReport>) -> Result<Vec<Vm>> {
        let writers = self.writers_by_inode()?;
        let definitions = luna_guests::Hosts::read(self.store)?;
        let mut seen = BTreeSet::new();
        let repeated = self.guests().flat_map(Description::images).filter(|image| !seen.insert(*image));
        let shared: BTreeSet<PathBuf> = repeated.map(|image| self.store.root.join(image)).collect();
        let describe_disk = |path: &PathBuf| {
            let metadata = path.symlink_metadata().ok()?;
            let file = self.store.relative(path);
            Some(VmDisk { file, size: metadata.len(), used: metadata.blocks() * 512, shared: shared.contains(path), inode: metadata.ino() })
        };
        let records = self.store.records()?;
        let spaces = SpaceReader::quick();
        reports.sort_by(|one, other| one.vm.cmp(&other.vm));
        let vms = concurrent::map(reports, |report| {
            let source = self.store.absolute(&report.vm);
            let uuid = self.description(&source).and_then(|guest| guest.uuid.clone());
            let names = report.names.into_iter().filter(|name| Some(name) != uuid.as_ref()).collect();
            let disks: Vec<VmDisk> = self.images(&source).iter().filter_map(describe_disk).collect();
            let defined_on = self.description(&source).map_or_default(|guest| definitions.defining(guest));
            let reclaimable = freed_together(&spaces, &self.own_files(&source, &shared, &records), &[], None);
            Ok(Vm { reclaimable, defined_on, hosts: self.hosts(&disks, &writers)?, vm: report.vm, names, uuid, state: report.state, disks })
        });
        vms.into_iter().collect()
    }

    fn writers_by_inode(&self) -> Result<BTreeMap<u64, Vec<String>>> {
        let status = daemon::status(&self.store.root)?;
        let mut writers = BTreeMap::<u64, Vec<String>>::new();
        for open in daemon::disks(&self.store.root)?.disks.iter().filter(|open| open.writers > 0) {
            writers.entry(open.inode).or_default().extend(status.member(open.slot).map(|member| member.name.clone()));
        }
        Ok(writers)
    }

    /// The writer of a shared disk may be the other guest. The daemons report only large images, so they are asked about the small ones.
    fn hosts(&self, disks: &[VmDisk], writers: &BTreeMap<u64, Vec<String>>) -> Result<BTreeSet<String>> {
        let has_own_disk = disks.iter().any(|disk| !disk.shared);
        let telling = disks.iter().filter(|disk| !disk.shared || !has_own_disk);
        let mut hosts: BTreeSet<String> = telling.clone().filter_map(|disk| writers.get(&disk.inode)).flatten().cloned().collect();
        for disk in telling.filter(|disk| disk.size < MIN_IMAGE_BYTES) {
            if hosts.is_empty() {
                let openers = users::openers(&self.store.root, disk.inode)?.hosts.into_iter();
                let writing = openers.filter(|host| host.device.is_some() || host.processes.iter().any(|process| process.writable));
                hosts.extend(writing.map(|host| host.host));
            }
        }
        Ok(hosts)
    }

    /// The files that a definition or the header of an image names, whether or not they exist.
    fn needed_files(&self) -> Result<BTreeSet<PathBuf>> {
        let named = self.guests().flat_map(|guest| guest.layers().map(|layer| &layer.path).chain(&guest.firmware).chain(&guest.copies));
        let media = self.guests().flat_map(|guest| &guest.media).flat_map(|medium| &medium.file);
        let mut needed: BTreeSet<PathBuf> = named.chain(media).map(|path| self.store.root.join(path)).collect();
        // The saved descriptions can be five minutes old.
        let local = luna_guests::Host::default().list_guests(&self.store.root)?;
        needed.extend(local.iter().flat_map(Description::images).map(|image| self.store.root.join(image)));
        for dependencies in concurrent::map(self.vms.keys(), |source| self.inventory.dependencies(source)) {
            needed.extend(dependencies?);
        }
        Ok(needed)
    }

    fn unused(&self, directory: &Path) -> Result<Vec<Unused>> {
        let needed = self.needed_files()?;
        let disks: BTreeSet<PathBuf> = self.guests().flat_map(Description::images).map(|image| self.store.root.join(image)).collect();
        let guest_directories: BTreeSet<&Path> = disks.iter().map(|disk| dir_of(disk)).collect();
        let entries: Vec<Entry> = Policy::ScheduleWithSnapshots.walk(directory).collect::<Result<_>>()?;
        let existing: BTreeSet<&Path> = entries.iter().map(|entry| entry.path.as_path()).collect();
        let mut families = BTreeMap::<PathBuf, Vec<&Entry>>::new();
        for entry in entries.iter().filter(|entry| !is_lunas_own(&entry.path, &existing)) {
            let present = possible_images(&entry.path).find(|image| existing.contains(image.as_path()));
            let image = present.unwrap_or_else(|| image_of(&entry.path).unwrap_or_else(|| entry.path.clone()));
            families.entry(image).or_default().push(entry);
        }
        families.retain(|image, files| {
            let is_needed = needed.contains(image) || files.iter().any(|file| needed.contains(&file.path));
            let is_vm_without_definition = existing.contains(image.as_path()) && !guest_directories.contains(dir_of(image));
            !is_needed && !is_vm_without_definition && !is_medium(image) && !may_continue_disk(image, &disks)
        });
        let spaces = SpaceReader::quick();
        let examined = concurrent::map(&families, |(image, files)| self.examine_family(&spaces, image, files));
        examined.into_iter().filter_map(Result::transpose).collect()
    }

    /// `files` are the image, if it exists, and those that are named like its snapshots. `None` if they are something else, or are open.
    fn examine_family(&self, spaces: &SpaceReader, image: &Path, files: &[&Entry]) -> Result<Option<Unused>> {
        let mut snapshots = Vec::new();
        for file in files {
            match file.kind() {
                Ok(Kind::Image | Kind::SmallImage) if file.path == image => {}
                Ok(Kind::Snapshot) if file.path != image => snapshots.push(self.store.relative(&file.path)),
                _ => return Ok(None),
            }
            let openers = users::openers(&self.store.root, file.inode)?;
            if !openers.hosts.is_empty() || !openers.unknown_hosts.is_empty() {
                return Ok(None);
            }
        }
        let paths: Vec<PathBuf> = files.iter().map(|file| file.path.clone()).collect();
        let reclaimable = freed_together(spaces, &paths, &[], None);
        Ok(Some(Unused { image: self.store.relative(image), deleted: snapshots.len() == files.len(), snapshots, reclaimable }))
    }
}

/// Another host may have given its guest this overlay since it has last saved the definition.
fn may_continue_disk(image: &Path, disks: &BTreeSet<PathBuf>) -> bool {
    let modified = |path: &Path| path.metadata().and_then(|metadata| metadata.modified()).ok();
    let base = image.is_file().then(|| backing_file(image).ok()??.canonicalize().ok()).flatten();
    base.is_some_and(|base| disks.contains(&base) && modified(image) >= modified(&base))
}

/// Hidden files and recovery points are deleted by the jobs that have created them.
fn is_lunas_own(path: &Path, existing: &BTreeSet<&Path>) -> bool {
    let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
    is_hidden || existing.contains(path.with_file_name("set.json").as_path())
}

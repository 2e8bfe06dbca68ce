//! Finds the VMs of a directory tree, and the files of one VM.

use super::assembly::{Assembly, Depth, Probe};
use super::catalog::Catalog;
use super::description::{Description, Layer, is_description};
use super::resolver::{Place, Resolver};
use crate::jobs::{JobKind, JobStore};
use crate::restore_marks::{RESTORE_MARK, require_finished};
use crate::vm_files::{Role, VmFiles};
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::images::{Listing, Policy};
use luna_client::snapshots::hidden;
use luna_client::snapshots::names::{dir_of, image_of, name_of};
use luna_client::{concurrent, mounts};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// VMs by their sources. One that cannot be examined has its error.
pub type Vms = BTreeMap<PathBuf, Result<VmFiles>>;

struct Directory {
    listing: Listing,
    is_on_volume: bool,
    has_restore_mark: bool,
}

/// One look at a volume. It reads each directory only once, however many VMs share it, so a later look needs a new inventory.
/// All paths are canonical.
pub struct Inventory {
    /// It includes the descriptions that a search has found.
    pub catalog: Catalog,
    resolver: Resolver,
    pub(super) probe: Probe,
    directories: Mutex<HashMap<PathBuf, Arc<Directory>>>,
}

impl Inventory {
    /// That of the volume of a store.
    pub fn of(store: &JobStore) -> Result<Self> {
        Self::with(Catalog::read(store)?)
    }

    /// That of the mount that holds `path`. It knows the descriptions only for root, and only on a mount of the whole volume.
    pub fn holding(path: &Path) -> Result<Self> {
        let mount = mounts::above(path)?.with_context(|| format!("{} is not on a Luna mount", escaped(path)))?;
        let stored = mount.is_whole().then(|| Catalog::read(&JobStore { root: mount.dir.clone() }));
        Self::with(stored.and_then(Result::ok).unwrap_or_else(|| Catalog::empty(&mount.dir)))
    }

    /// That of the volume of a catalog.
    pub fn with(catalog: Catalog) -> Result<Self> {
        Ok(Self { resolver: Resolver::new(catalog.root())?, catalog, probe: Probe::DAEMON, directories: Mutex::default() })
    }

    /// The files of one disk for its description: those that its definition names by their absolute paths, and all that they refer to.
    pub fn layers(root: &Path, resolver: &Resolver, named: &[Layer]) -> Vec<Layer> {
        Assembly::new(&Catalog::empty(root), resolver, Probe::DAEMON, None, Depth::Full).into_layers(named)
    }

    /// One that is gone, or has been replaced by something else, is empty.
    fn directory(&self, path: &Path) -> Result<Arc<Directory>> {
        if let Some(known) = self.directories.lock().get(path) {
            return Ok(Arc::clone(known));
        }
        let resolved = self.resolver.resolve(path);
        let is_on_volume = resolved.place == Place::Volume && resolved.path == path;
        let listing = match is_on_volume.then(|| Policy::Schedule.list(path)).transpose() {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Listing::default(),
            other => other.with_context(|| format!("cannot read {}", escaped(path)))?.unwrap_or_default(),
        };
        let mut names = listing.files.iter().filter_map(|entry| entry.path.file_name());
        let has_restore_mark = names.any(|name| name.as_encoded_bytes().starts_with(RESTORE_MARK.as_bytes()));
        let directory = Arc::new(Directory { listing, is_on_volume, has_restore_mark });
        self.directories.lock().insert(path.to_owned(), Arc::clone(&directory));
        Ok(directory)
    }

    fn require_finished_in(&self, path: &Path, concerns: impl Fn(&Path) -> bool) -> Result<()> {
        let directory = self.directory(path)?;
        if directory.has_restore_mark { require_finished(&directory.listing, concerns) } else { Ok(()) }
    }

    /// Fails while a restore has yet to finish a file of this guest.
    pub fn require_restored(&self, description: &Description) -> Result<()> {
        let source = self.catalog.absolute(&description.source);
        let own_layers = description.layers().filter(|layer| self.catalog.owner_of(&self.catalog.absolute(&layer.path)) == Some(&source));
        let images = description.images().chain(own_layers.map(|layer| layer.path.as_path()));
        let files = images.map(Path::to_owned).chain(description.saved_files());
        let files: BTreeSet<PathBuf> = files.map(|path| self.catalog.absolute(&path)).collect();
        let directories: BTreeSet<&Path> = files.iter().map(|path| dir_of(path)).collect();
        directories.into_iter().try_for_each(|directory| self.require_finished_in(directory, |path| files.contains(path)))
    }

    fn assemble<'a>(&'a self, source: &'a Path, depth: Depth) -> Result<Assembly<'a>> {
        let mut assembly = Assembly::new(&self.catalog, &self.resolver, self.probe, Some(source), depth);
        let mut directories = BTreeSet::from([source.to_owned()]);
        if let Some(description) = self.catalog.descriptions().get(source) {
            assembly.add_description(description)?;
            directories.extend(description.directories.iter().map(|directory| self.catalog.absolute(directory)));
        }
        for directory in directories.iter().filter(|directory| self.catalog.owner_of(directory).is_none_or(|owner| owner == source)) {
            let listing = &self.directory(directory)?.listing;
            if !listing.files.is_empty() || !listing.skipped.is_empty() {
                assembly.add_directory(directory, listing)?;
            }
        }
        assembly.add_claim(source)?;
        Ok(assembly)
    }

    fn assemble_if_restored<'a>(&'a self, source: &'a Path, depth: Depth) -> Result<Assembly<'a>> {
        self.catalog.descriptions().get(source).map(|description| self.require_restored(description)).transpose()?;
        let assembly = self.assemble(source, depth)?;
        for directory in &assembly.vm.directories {
            self.require_finished_in(directory, |path| self.catalog.owner_of(path).is_none_or(|owner| owner == source))?;
        }
        Ok(assembly)
    }

    /// The files that a job of this kind copies. Fails while the VM is being restored.
    pub fn vm(&self, source: &Path, kind: JobKind) -> Result<VmFiles> {
        let mut assembly = self.assemble_if_restored(source, Depth::Full)?;
        if kind == JobKind::Backup {
            assembly.vm.files.retain(|file| !assembly.vm.without_backup.contains(&file.path));
        }
        assembly.follow_references();
        assembly.add_media(kind)?;
        Ok(assembly.finish())
    }

    /// The files that the disks of a VM refer to, even if it is being restored or they are excluded.
    pub fn dependencies(&self, source: &Path) -> Result<Vec<PathBuf>> {
        let mut assembly = self.assemble(source, Depth::Full)?;
        for path in assembly.vm.excluded.clone() {
            // An excluded disk need not exist.
            let _ = assembly.add(&path, Role::Dependency);
        }
        assembly.follow_references();
        Ok(assembly.vm.files.into_iter().filter(|file| file.role == Role::Dependency).map(|file| file.path).collect())
    }

    /// The images of which a VM gets snapshots, even if it is being restored.
    pub fn disks(&self, source: &Path) -> Result<Vec<PathBuf>> {
        Ok(self.assemble(source, Depth::Full)?.vm.disks().map(|disk| disk.path.clone()).collect())
    }

    /// Takes images, and all files directly in directories, as one VM.
    pub fn listed(&self, paths: &[PathBuf]) -> Result<VmFiles> {
        let mut assembly = Assembly::new(&self.catalog, &self.resolver, self.probe, None, Depth::Full);
        for path in paths {
            if path.is_dir() {
                self.require_finished_in(path, |_| true)?;
                assembly.add_directory(path, &self.directory(path)?.listing)?;
            } else {
                assembly.add(path, Role::Disk)?;
            }
        }
        assembly.follow_references();
        Ok(assembly.finish())
    }

    /// Whether a job with this source copies a VM, rather than a list of images.
    pub fn is_vm(&self, source: &Path) -> bool {
        self.catalog.descriptions().contains_key(source) || source.is_dir()
    }

    /// [`Self::vm`] if `paths` is the source of a VM, and otherwise [`Self::listed`].
    pub fn vm_or_listed(&self, paths: &[PathBuf], kind: JobKind) -> Result<VmFiles> {
        match paths {
            [source] if self.is_vm(source) => self.vm(source, kind),
            _ => self.listed(paths),
        }
    }

    /// A quick look at the VMs whose sources are in and below `root`. It skips the trees and the VMs that `enters` rejects.
    pub fn search(&mut self, root: &Path, enters: &dyn Fn(&Path) -> bool) -> Vms {
        let sources = self.sources(root, enters);
        self.glance_at(sources)
    }

    /// The first half of [`Self::search`]: the sources that may have a VM. It reads directories, but looks at no image.
    pub fn sources(&mut self, root: &Path, enters: &dyn Fn(&Path) -> bool) -> BTreeSet<PathBuf> {
        let mut sources = self.walk(root, enters);
        sources.retain(|directory| self.catalog.owner_of(directory).is_none());
        let is_reached = |source: &&PathBuf| source.starts_with(root) && source.ancestors().take_while(|above| *above != root).all(enters);
        sources.extend(self.catalog.descriptions().keys().filter(is_reached).cloned());
        sources
    }

    /// The inode numbers of the files that are probably the disks of a VM. They come from its directories, so no image is looked at.
    pub fn listed_inodes(&self, source: &Path) -> Result<Vec<u64>> {
        let Some(description) = self.catalog.descriptions().get(source) else {
            let directory = self.directory(source)?;
            let unclaimed = directory.listing.files.iter().filter(|entry| self.catalog.owner_of(&entry.path).is_none());
            return Ok(unclaimed.map(|entry| entry.inode).collect());
        };
        let mut inodes = Vec::new();
        for image in description.images().map(|image| self.catalog.absolute(image)) {
            let files = &self.directory(dir_of(&image))?.listing.files;
            // A listing is sorted by name.
            if let Ok(index) = files.binary_search_by_key(&image.file_name(), |entry| entry.path.file_name()) {
                inodes.push(files[index].inode);
            }
        }
        Ok(inodes)
    }

    /// The files `IMAGE@NAME` of an image, which need not exist. They need not be snapshots.
    pub fn named_after(&self, image: &Path) -> Vec<PathBuf> {
        [self.named_beside(image), hidden_snapshots(image)].concat()
    }

    /// [`Self::named_after`], without the hidden snapshots.
    pub fn named_beside(&self, image: &Path) -> Vec<PathBuf> {
        let Ok(directory) = self.directory(dir_of(image)) else { return Vec::new() };
        let prefix = [image.as_os_str().as_encoded_bytes(), b"@"].concat();
        // A listing is sorted by name.
        let files = &directory.listing.files;
        let first = files.partition_point(|entry| entry.path.as_os_str().as_encoded_bytes() < &prefix[..]);
        files[first..]
            .iter()
            .map(|entry| entry.path.clone())
            .take_while(|path| path.as_os_str().as_encoded_bytes().starts_with(&prefix))
            .collect()
    }

    /// The second half of [`Self::search`].
    pub fn glance_at(&self, sources: BTreeSet<PathBuf>) -> Vms {
        let found = concurrent::map(&sources, |source| self.assemble_if_restored(source, Depth::Glance).map(Assembly::finish));
        sources.into_iter().zip(found).filter(|(_, vm)| vm.as_ref().map_or(true, |vm| vm.is_present)).collect()
    }

    /// The sources of the VMs that have a disk in or below `root`.
    pub fn users_of(&mut self, root: &Path) -> BTreeSet<PathBuf> {
        let mut sources: BTreeSet<PathBuf> = self.search(root, &|_| true).into_keys().collect();
        for (source, description) in self.catalog.descriptions().iter().filter(|(source, _)| !source.starts_with(root)) {
            let mut images = description.images().map(|image| self.catalog.absolute(image));
            sources.extend(images.any(|image| image.starts_with(root) && image.symlink_metadata().is_ok()).then(|| source.clone()));
        }
        sources
    }

    /// The files `IMAGE@NAME` that the searches have passed and whose image is gone, by that image. They need not be snapshots.
    pub fn named_after_absent_images(&self) -> BTreeMap<PathBuf, Vec<PathBuf>> {
        let mut found = BTreeMap::<PathBuf, Vec<PathBuf>>::new();
        for (parent, directory) in self.directories.lock().iter().filter(|(_, directory)| !is_replica_directory(&directory.listing)) {
            let paths = || directory.listing.files.iter().map(|entry| &entry.path);
            let present: HashSet<_> = paths().map(|path| path.as_os_str()).collect();
            for path in paths() {
                if let Some(image) = image_of(path).filter(|image| !present.contains(image.as_os_str())) {
                    found.entry(image).or_default().push(path.clone());
                }
            }
            let images = if directory.is_on_volume { hidden::images_in(parent).unwrap_or_default() } else { Vec::new() };
            for image in images.into_iter().filter(|image| !present.contains(image.as_os_str())) {
                found.entry(image.clone()).or_default().extend(hidden_snapshots(&image));
            }
        }
        found
    }

    /// Returns the directories that may hold a VM. Adds the descriptions that the catalog lacks, as after a restore or a failover.
    fn walk(&mut self, root: &Path, enters: &dyn Fn(&Path) -> bool) -> BTreeSet<PathBuf> {
        let mut found = BTreeSet::new();
        let mut unknown = Vec::new();
        let mut pending = vec![root.to_owned()];
        while !pending.is_empty() {
            let level = std::mem::take(&mut pending);
            for (directory, path) in concurrent::map(&level, |path| self.directory(path)).into_iter().zip(level) {
                if let Ok(Directory { listing, .. }) = directory.as_deref() {
                    pending.extend(listing.directories.iter().filter(|below| enters(below)).cloned());
                    let files = listing.files.iter().map(|entry| &entry.path);
                    unknown.extend(files.filter(|file| is_description(file) && self.catalog.owner_of(file).is_none()).cloned());
                    if is_replica_directory(listing) {
                        continue;
                    }
                }
                found.insert(path);
            }
        }
        if !unknown.is_empty() {
            let descriptions = concurrent::map(&unknown, |path| Description::read(self.catalog.root(), path));
            self.catalog.extend(descriptions.into_iter().flatten().collect());
        }
        found
    }
}

fn hidden_snapshots(image: &Path) -> Vec<PathBuf> {
    hidden::files_of(image).unwrap_or_default().into_iter().filter(|file| name_of(file, image).is_some()).collect()
}

fn is_replica_directory(listing: &Listing) -> bool {
    ["set.json", "status.json"].iter().all(|name| listing.files.iter().any(|entry| entry.path.ends_with(name)))
}

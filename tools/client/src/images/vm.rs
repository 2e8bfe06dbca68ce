//! The files that a VM needs. Every job that protects a VM evaluates this on each run.
//!
//! Invariant: a file that one of the disks refers to is either among the files, or named as missing.

use super::entry::{Entry, Kind};
use super::policy::{Listing, Policy};
use super::references::references;
use crate::concurrent;
use crate::escape::escaped;
use crate::failure::one_line;
use crate::snapshots::attribute::token;
use crate::snapshots::names::dir_of;
use anyhow::{Context, Result, bail, ensure};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileTypeExt;
use std::path::{Component, Path, PathBuf};

/// Identifies a file on its volume. It survives a rename and a rollback, but a new file with the same name has another one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileId {
    /// Its number, which a later file may get too.
    pub inode: u64,
    generation: u64,
}

impl FileId {
    /// Asks the daemon.
    pub fn of(path: &Path) -> Result<Self> {
        Self::from_token(&token(path)?)
    }

    /// That of the file with this token.
    pub fn from_token(token: &str) -> Result<Self> {
        let mut numbers = token.split(':').map_while(|number| number.parse().ok());
        let (inode, generation) = numbers.next().zip(numbers.next()).context("cannot parse the daemon's reply")?;
        Ok(Self { inode, generation })
    }
}

/// Why a VM needs a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// One of its disk images.
    Disk,
    /// A disk refers to it, and other VMs may too.
    Dependency,
    /// It lies beside the disks, like the VM's configuration.
    Other,
}

/// A regular file on the volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmFile {
    /// Its canonical path.
    pub path: PathBuf,
    /// What it is, whatever its name.
    pub id: FileId,
    /// Why it is needed.
    pub role: Role,
}

/// What a VM consists of.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VmFiles {
    /// Snapshots are included only as dependencies, and a platform's auxiliary files not at all.
    pub files: Vec<VmFile>,
    /// A sentence for each file that is needed, but cannot be protected.
    pub missing: Vec<String>,
    /// What its platform calls the VM, such as its ID and its name.
    pub names: Vec<String>,
    /// The symbolic links on the volume through which the VM reaches its files, each with its content.
    pub links: BTreeMap<PathBuf, PathBuf>,
}

impl VmFiles {
    /// Examines images, and the files directly in directories. The paths must be canonical.
    pub fn find(paths: &[PathBuf]) -> Result<Self> {
        Self::find_checked(paths, require_finished_restore)
    }

    /// Like [`Self::find`], but also accepts a VM that is being restored.
    pub fn find_present(paths: &[PathBuf]) -> Result<Self> {
        Self::find_checked(paths, |_| Ok(()))
    }

    fn find_checked(paths: &[PathBuf], check: fn(&Listing) -> Result<()>) -> Result<Self> {
        let mut vm = Self::default();
        for path in paths {
            if path.is_dir() {
                let listing = list(path)?;
                check(&listing)?;
                vm.add_entries(&listing, |_| true)?;
            } else {
                vm.add(path.clone(), Role::Disk)?;
            }
        }
        let mut next = 0;
        while let Some(file) = vm.files.get(next).cloned() {
            next += 1;
            match references(&file.path, &file.path) {
                Ok(names) => names.iter().for_each(|name| vm.add_dependency(&file.path, name)),
                Err(error) => vm.missing.push(one_line(&error)),
            }
        }
        Ok(vm)
    }

    /// A quick look at one directory, for monitoring. It reads no headers, and takes `IMAGE@NAME` beside its image for a snapshot.
    fn glance(listing: &Listing) -> Result<Self> {
        require_finished_restore(listing)?;
        let paths: BTreeSet<&[u8]> = listing.files.iter().map(|entry| entry.path.as_os_str().as_encoded_bytes()).collect();
        let has_image = |path: &[u8]| path.iter().rposition(|byte| *byte == b'@').is_some_and(|at| paths.contains(&path[..at]));
        let mut vm = Self::default();
        vm.add_entries(listing, |entry| entry.has_image_extension() || !has_image(entry.path.as_os_str().as_encoded_bytes()))?;
        Ok(vm)
    }

    /// The files with [`Role::Disk`].
    pub fn disks(&self) -> impl Iterator<Item = &VmFile> {
        self.files.iter().filter(|file| file.role == Role::Disk)
    }

    fn add_entries(&mut self, listing: &Listing, is_candidate: impl Fn(&Entry) -> bool) -> Result<()> {
        for entry in listing.files.iter().filter(|entry| !Policy::Schedule.ignores(&entry.path) && is_candidate(entry)) {
            let added = entry.kind().and_then(|kind| match kind {
                Kind::Image | Kind::SmallImage => self.add(entry.path.clone(), Role::Disk),
                Kind::Other => self.add(entry.path.clone(), Role::Other),
                Kind::Snapshot | Kind::Auxiliary(_) | Kind::Temporary(_) => Ok(()),
            });
            // A schedule may have deleted a snapshot since it was listed.
            if added.is_err() && entry.path.try_exists().unwrap_or(true) {
                return added;
            }
        }
        let foreign = listing.skipped.iter().filter(|path| is_foreign_disk(path));
        self.missing
            .extend(foreign.map(|path| format!("{} is a symbolic link or a device, not an image of this directory", escaped(path))));
        Ok(())
    }

    fn add(&mut self, path: PathBuf, role: Role) -> Result<()> {
        if self.files.iter().all(|file| file.path != path) {
            self.files.push(VmFile { id: FileId::of(&path)?, path, role });
        }
        Ok(())
    }

    fn add_dependency(&mut self, image: &Path, name: &Path) {
        let path = resolve_reference(image, name);
        let mut add = || {
            // Under any other name, the image may be raw, and its guest may have written the header to get at another VM's disk.
            let is_trusted =
                image.extension().is_some_and(|extension| ["qcow2", "vmdk"].iter().any(|known| extension.eq_ignore_ascii_case(known)));
            ensure!(
                is_trusted || dir_of(&path) == dir_of(image),
                "rename the image so that it ends in .qcow2 or .vmdk, or in .raw if it is raw"
            );
            require_file_on_volume(dir_of(image), &path)?;
            self.add(path.clone(), Role::Dependency)
        };
        if let Err(error) = add() {
            self.missing.push(format!("{} needs {}: {}", escaped(image), escaped(&path), one_line(&error)));
        }
    }
}

fn require_finished_restore(listing: &Listing) -> Result<()> {
    super::restore_marks::require_finished(listing, |_| true)
}

/// Looks up nothing outside the volume of `directory`, where a share could hang.
fn require_file_on_volume(directory: &Path, path: &Path) -> Result<()> {
    const ELSEWHERE: &str = "it is not on this volume";
    const IRREGULAR: &str = "it is not a regular file, or its path has a symbolic link";
    let shared = directory.components().zip(path.components()).take_while(|(own, other)| own == other).count();
    let upward = directory.components().skip(shared).map(|_| Component::ParentDir);
    let relative: PathBuf = upward.chain(path.components().skip(shared)).collect();
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let start = rustix::fs::open(directory, flags, Mode::empty())?;
    let file = match rustix::fs::openat2(start, relative, flags, Mode::empty(), ResolveFlags::NO_XDEV | ResolveFlags::NO_SYMLINKS) {
        Err(Errno::XDEV) => bail!(ELSEWHERE),
        Err(Errno::LOOP) => bail!(IRREGULAR),
        opened => File::from(opened?),
    };
    ensure!(file.metadata()?.is_file(), IRREGULAR);
    Ok(())
}

/// The VMs in and below `root`: each directory with a disk, and each that cannot be read. It skips the trees that `enters` rejects.
pub fn search(root: &Path, enters: &(dyn Fn(&Path) -> bool + Sync)) -> BTreeMap<PathBuf, Result<VmFiles>> {
    let mut found = BTreeMap::new();
    let mut pending = vec![root.to_owned()];
    while !pending.is_empty() {
        let level = std::mem::take(&mut pending);
        let examine = |directory: &PathBuf| match list(directory) {
            Ok(listing) if is_replica_directory(&listing) => (Ok(VmFiles::default()), listing.directories),
            Ok(listing) => (VmFiles::glance(&listing), listing.directories),
            Err(error) => (Err(error), Vec::new()),
        };
        for ((vm, below), directory) in concurrent::map(&level, examine).into_iter().zip(level) {
            pending.extend(below.into_iter().filter(|directory| enters(directory)));
            let has_disk = |vm: &VmFiles| vm.disks().next().is_some() || !vm.missing.is_empty();
            if vm.as_ref().map_or_else(|_| directory.try_exists().unwrap_or(true), has_disk) {
                found.insert(directory, vm);
            }
        }
    }
    found
}

fn is_replica_directory(listing: &Listing) -> bool {
    listing.files.iter().any(|entry| entry.path.ends_with("set.json"))
        && listing.files.iter().any(|entry| entry.path.ends_with("status.json"))
}

fn list(directory: &Path) -> Result<Listing> {
    Policy::Schedule.list(directory).with_context(|| format!("cannot read {}", escaped(directory)))
}

/// Where a name in the header of `image` leads, if no symbolic link is on the way.
pub fn resolve_reference(image: &Path, name: &Path) -> PathBuf {
    let mut path = PathBuf::new();
    for component in dir_of(image).join(name).components() {
        match component {
            Component::ParentDir => _ = path.pop(),
            other => path.push(other),
        }
    }
    path
}

/// Whether something that is not a regular file stands for a disk whose data is elsewhere.
fn is_foreign_disk(path: &Path) -> bool {
    if path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("iso")) {
        return false;
    }
    let is_named_like_image = |path: &Path| Entry::new(path.to_owned(), 0, 0).has_image_extension();
    // A link is not followed, because it may lead to a share that hangs.
    let leads_to_disk = path.read_link().is_ok_and(|target| target.starts_with("/dev") || is_named_like_image(&target));
    leads_to_disk || is_named_like_image(path) || path.symlink_metadata().is_ok_and(|about| about.file_type().is_block_device())
}

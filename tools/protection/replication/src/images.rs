//! Finds the images that `luna send` replicates. Directories are listed anew for each recovery point, so that new disks are included.

use super::catalog::{Original, Point};
use super::decision::NeedsDecision;
use super::store::split_at_existing;
use crate::rules::manifest::{Gaps, Image, MAX_IMAGES, Manifest, check_path};
use crate::rules::primary::{Member, SetState};
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::images::{Kind, Policy, is_medium};
use luna_client::mounts;
use luna_client::rights::Rights;
use luna_client::snapshots::attribute::is_snapshot;
use luna_client::snapshots::names::dir_of;
use luna_client::snapshots::source::Source;
use luna_inventory::defect::sentences;
use luna_inventory::jobs::{JobKind, JobStore, Record};
use luna_inventory::vm_files::{FileId, Role, VmFile, VmFiles};
use luna_inventory::vms::{Catalog, Inventory};
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// These keep a manifest within its size limit.
const MAX_MISSING: usize = 8;
const MAX_SENTENCE_CHARACTERS: usize = 500;

/// How the arguments are read.
#[derive(Clone, Debug, Default)]
pub(crate) enum Subject {
    /// As images, and directories of which all files are sent.
    #[default]
    Files,
    /// As the source of one VM.
    Vm { store: JobStore, source: PathBuf },
}

impl Subject {
    pub(crate) fn vm(source: &Path) -> Result<Self> {
        JobStore::holding(source).map(|(store, source)| Self::Vm { store, source })
    }

    /// A round by hand, such as the final one, must select the same files as the policy that replicates the VM.
    pub(crate) fn of_arguments(arguments: &[PathBuf]) -> Self {
        let [argument] = arguments else { return Self::Files };
        let Ok((store, source)) = JobStore::holding(argument) else { return Self::Files };
        let has_policy = || {
            let records = store.records().unwrap_or_default();
            records.iter().any(|record| record.job.kind == JobKind::Replication && store.absolute(&record.job.source) == source)
        };
        let is_vm = if source.is_dir() { has_policy() } else { Inventory::of(&store).is_ok_and(|inventory| inventory.is_vm(&source)) };
        if is_vm { Self::Vm { store, source } } else { Self::Files }
    }
}

/// What the arguments name.
#[derive(Clone, Default)]
pub(crate) struct Selection {
    pub images: Vec<Selected>,
    /// The subdirectories, symbolic links and special files that are left out.
    skipped: Vec<PathBuf>,
    /// The files other than disks that are left out because of an `@` in their names.
    misnamed: Vec<PathBuf>,
    /// What the VM needs beyond the images.
    pub gaps: Gaps,
    /// The disks of its definition that another VM replicates.
    pub shared_disks: Vec<PathBuf>,
    /// A platform's own files, which are left out on purpose, relative to the root of the volume.
    auxiliary: Vec<PathBuf>,
    /// The arguments that are directories, relative to the root of the volume.
    directories: Vec<PathBuf>,
    arguments: Vec<PathBuf>,
    subject: Subject,
    /// See [`VmFiles::committed`].
    committed: BTreeSet<PathBuf>,
    /// See [`VmFiles::notes`].
    notes: Vec<String>,
    /// Whatever these directories contain is the same VM, even if all of its files were replaced.
    pub follows_directories: bool,
}

#[derive(Clone, PartialEq)]
pub(crate) struct Selected {
    file: PathBuf,
    /// Its entry in the manifest, still without the size.
    pub entry: Image,
}

impl Selection {
    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        self.images.iter().map(|image| image.file.clone()).collect()
    }

    pub(crate) fn originals(&self) -> Vec<Original> {
        let original = |image: &Selected| Original { path: image.file.clone(), shown: image.file.clone(), name: image.entry.name.clone() };
        self.images.iter().map(original).collect()
    }

    /// What is left out, although no disk is known to need it.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let special = self.skipped.iter().map(|path| format!("{} is not a regular file, so it is not replicated", escaped(path)));
        special.chain(self.misnamed.iter().map(|path| misnamed(path))).chain(self.notes.iter().cloned()).collect()
    }

    /// Fails if an image that is named by itself has an overlay outside the set. A directory of templates is meant as it is.
    pub(crate) fn require_newest_layers(&self) -> Result<()> {
        let paths = self.paths();
        let named = self.arguments.iter().filter_map(|argument| argument.canonicalize().ok()).filter(|real| paths.contains(real));
        luna_guests::Host::default().require_newest_layers(&Vec::from_iter(named), |overlay| paths.iter().any(|path| path == overlay))
    }

    /// What the arguments name now, if that has changed.
    pub(crate) fn changed(&self, replica_directory: &Path) -> Result<Option<Self>> {
        Ok(Some(Self::find(&self.arguments, &self.subject, replica_directory)?)
            .filter(|now| now.images != self.images || now.gaps != self.gaps))
    }

    fn has_path(&self, path: &str) -> bool {
        self.images.iter().any(|image| image.entry.path == path)
    }

    fn has_file(&self, disk: &Member) -> bool {
        disk.id.is_some() && self.images.iter().any(|image| image.entry.id == disk.id)
    }

    /// Whether a disk that has left the set was only excluded or committed, or has a recovery point as part of another VM.
    fn is_left_out(&self, disk: &Member) -> bool {
        let Subject::Vm { store, source } = &self.subject else { return false };
        let path = store.absolute(&disk.path);
        let exists = !path.is_symlink() && FileId::of(&path).is_ok_and(|id| disk.id.is_none_or(|former| former == id));
        let is_own = || Catalog::read(store).is_ok_and(|catalog| catalog.owner_of(&path).is_none_or(|owner| owner == source));
        let lives_on = || exists && (is_own() || self.is_sent_by_other_vm(&disk.path));
        is_medium(&path) || self.committed.contains(&path) || lives_on()
    }

    /// Until then, this set has the only replica of the disk.
    fn is_sent_by_other_vm(&self, path: &str) -> bool {
        let Subject::Vm { store, source } = &self.subject else { return false };
        let has_sent = |record: &Record| {
            record.job.kind == JobKind::Replication
                && store.absolute(&record.job.source) != *source
                && record.newest.iter().flat_map(|newest| &newest.disks).any(|disk| disk.path == path)
        };
        store.absolute(path).symlink_metadata().is_ok() && store.records().is_ok_and(|records| records.iter().any(has_sent))
    }

    /// Updates the departed disks of a set that now consists of this selection.
    pub(crate) fn note_departures(&self, state: &mut SetState) {
        state.departed.retain(|path| !self.is_sent_by_other_vm(path));
        for disk in &state.disks {
            let is_auxiliary = self.auxiliary.iter().any(|path| path == Path::new(&disk.path));
            if !self.has_file(disk) && !is_auxiliary && !self.is_left_out(disk) && !state.departed.contains(&disk.path) {
                state.departed.push(disk.path.clone());
            }
        }
        state.departed.retain(|path| !self.has_path(path) && !state.disks.iter().any(|disk| disk.path == *path && self.has_file(disk)));
        state.departed.truncate(MAX_IMAGES);
    }

    /// Fails if none of the images is in `paths`, those of the set's newest recovery point. One VM would otherwise displace another one's.
    /// `former` tells which files had those paths; see [`former_members`].
    pub(crate) fn require_overlap<'a>(
        &self,
        paths: impl Iterator<Item = &'a str>,
        former: &[Member],
        replica_directory: &str,
    ) -> Result<()> {
        let paths: Vec<&str> = paths.collect();
        let is_ours = |path: &&str| {
            self.has_path(path)
                || former.iter().any(|disk| disk.path == *path && self.has_file(disk))
                || self.follows_directories && self.directories.iter().any(|directory| Path::new(path).parent() == Some(directory))
        };
        let Some(example) = paths.first().filter(|_| !paths.iter().any(is_ours)) else {
            return Ok(());
        };
        bail!(NeedsDecision(format!(
            "{replica_directory} has recovery points of other images, such as {}; each VM needs a replica directory of its own. If the images were \
            moved or renamed, send once with --claim",
            example.chars().take(300).collect::<String>()
        )))
    }

    /// `replica_directory` need not exist yet.
    pub(crate) fn find(arguments: &[PathBuf], subject: &Subject, replica_directory: &Path) -> Result<Self> {
        let mut selection = Self { arguments: arguments.to_vec(), subject: subject.clone(), ..Self::default() };
        let mut files = Vec::new();
        let vm = match subject {
            Subject::Vm { store, source } => selection.list_vm(store, source, &mut files)?,
            Subject::Files => selection.list_arguments(arguments, &mut files)?,
        };
        files.sort();
        files.dedup();
        let count = files.len();
        ensure!(
            count > 0,
            "there is no image in {}; subdirectories are not searched, so send the directory of each VM separately",
            arguments.iter().map(escaped).collect::<Vec<_>>().join(" or ")
        );
        ensure!(count <= MAX_IMAGES, "cannot replicate {count} images as one set: the limit is {MAX_IMAGES}; run luna send for each VM");
        let (existing, missing) = split_at_existing(replica_directory)?;
        for file in files {
            let is_in_replica_directory = missing.is_empty() && dir_of(&file) == existing;
            ensure!(
                !is_in_replica_directory,
                "{} would be in the replica directory; --to and --dir must name another directory than that of the images",
                escaped(&file)
            );
            selection.add(file, &existing, replica_directory)?;
        }
        selection.compare_with(vm)?;
        Ok(selection)
    }

    fn list_vm(&mut self, store: &JobStore, source: &Path, files: &mut Vec<PathBuf>) -> Result<VmFiles> {
        let inventory = Inventory::of(store)?;
        let mut vm = inventory.vm(source, JobKind::Replication)?;
        let images = inventory.catalog.descriptions().get(source).into_iter().flat_map(|guest| guest.images());
        self.shared_disks =
            images.filter(|image| inventory.catalog.owner_of(&store.root.join(image)) != Some(source)).map(Path::to_owned).collect();
        vm.defects.extend(luna_guests::undescribed_disks(&vm));
        self.directories.push(store.relative(source).into());
        let is_own = |file: &&VmFile| {
            file.role != Role::Dependency || vm.directories.contains(dir_of(&file.path)) && is_snapshot(&file.path).unwrap_or(false)
        };
        let sendable = vm.files.iter().filter(is_own).filter(|file| check_path(&store.relative(&file.path)).is_ok());
        files.extend(sendable.map(|file| file.path.clone()));
        // The report of the policy shows them.
        vm.notes.clear();
        Ok(vm)
    }

    fn list_arguments(&mut self, arguments: &[PathBuf], files: &mut Vec<PathBuf>) -> Result<VmFiles> {
        let mut real_paths = Vec::new();
        for argument in arguments {
            let real = argument.canonicalize().with_context(|| format!("cannot read {}", escaped(argument)))?;
            real_paths.push(real.clone());
            // Fresh attributes of an image would take its lock from the VM's host.
            let kind = rustix::fs::statx(CWD, &real, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE)?.stx_mode;
            match FileType::from_raw_mode(kind.into()) {
                FileType::Directory => self.list(&real, files).with_context(|| format!("cannot list {}", escaped(argument)))?,
                FileType::RegularFile => files.push(real),
                _ => bail!("{} is not a disk image; for an attached image, specify its file instead of its device", escaped(argument)),
            }
        }
        for path in &real_paths {
            mounts::above(path)?.with_context(|| format!("cannot replicate {}: it is not on a Luna mount", escaped(path)))?;
        }
        let mut vm = Inventory::holding(real_paths.first().context("no image is specified")?)?.listed(&real_paths)?;
        vm.defects.extend(real_paths.iter().filter(|path| path.is_dir()).flat_map(|directory| luna_guests::disks_elsewhere(directory)));
        Ok(vm)
    }

    /// Notes the identities of the images, and what else the VM needs.
    fn compare_with(&mut self, vm: VmFiles) -> Result<()> {
        let mut missing = sentences(&vm.defects);
        self.committed = vm.committed;
        self.notes = vm.notes;
        for (link, content) in &vm.links {
            match path_from_root(link)?.to_str().filter(|path| check_path(path).is_ok()).zip(content.to_str()) {
                Some((path, content)) if self.gaps.links.len() < MAX_IMAGES => _ = self.gaps.links.insert(path.into(), content.into()),
                _ => missing.push(format!("the symbolic link {} cannot be replicated", escaped(link))),
            }
        }
        for file in vm.files {
            if let Some(image) = self.images.iter_mut().find(|image| image.file == file.path) {
                image.entry.id = Some(file.id);
                image.entry.disk = matches!(self.subject, Subject::Vm { .. }).then_some(file.role != Role::Other);
                continue;
            }
            let shown = escaped(&file.path);
            let path = path_from_root(&file.path)?;
            match path.to_str().filter(|path| check_path(path).is_ok()) {
                None if file.role == Role::Other => self.misnamed.push(file.path),
                None if file.role == Role::Disk => missing.push(misnamed(&file.path)),
                None => missing.push(format!("a disk needs {shown}, which cannot be replicated under that name")),
                Some(path) if self.gaps.needs.len() < MAX_IMAGES => self.gaps.needs.push(path.to_owned()),
                Some(_) => missing.push(format!("the disks need more than {MAX_IMAGES} files outside the set, such as {shown}")),
            }
        }
        self.gaps.missing = missing.iter().take(MAX_MISSING).map(|text| text.chars().take(MAX_SENTENCE_CHARACTERS).collect()).collect();
        Ok(())
    }

    fn list(&mut self, directory: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
        let listing = Policy::Replication.list(directory)?;
        self.skipped.extend(listing.skipped);
        self.directories.push(path_from_root(directory)?);
        for file in listing.files {
            // A manifest cannot name a file with an `@`, even if it is no snapshot.
            if !Policy::Replication.admits(&file)? || file.is_named_like_snapshot() {
                continue;
            }
            match file.kind() {
                Ok(Kind::Auxiliary(_) | Kind::Temporary(_)) => self.auxiliary.push(path_from_root(&file.path)?),
                _ => files.push(file.path),
            }
        }
        Ok(())
    }

    fn add(&mut self, file: PathBuf, existing: &Path, replica_directory: &Path) -> Result<()> {
        let context = || format!("cannot replicate {}", escaped(&file));
        let mount = mounts::above(&file)?.with_context(|| format!("{}: it is not on a Luna mount", context()))?;
        let source = Source::open(&file)?;
        ensure!(
            source.require_mount_of(existing).is_ok(),
            "the replica directory {} is not on the volume of {}; use --dir to choose one below {}",
            escaped(replica_directory),
            escaped(&file),
            escaped(&mount.dir)
        );
        let relative = mount.path_from_root(&file);
        let path = relative.to_str().with_context(|| format!("{}: its path is not UTF-8; rename it", context()))?;
        check_path(path).with_context(context)?;
        let name = path.rsplit('/').next().unwrap_or(path).to_owned();
        let rights = Rights::of(&file).with_context(context)?;
        let directory_rights = Rights::of_entry(dir_of(&file)).with_context(context)?;
        let mut entry = Image {
            name,
            path: path.to_owned(),
            mode: rights.plain_mode(),
            directory_mode: Some(directory_rights.plain_mode()),
            rights: Some(rights),
            directory_rights: Some(directory_rights),
            ..Image::default()
        };
        if let Some(other) = self.images.iter().find(|other| other.entry.name == entry.name) {
            let is_vm = matches!(self.subject, Subject::Vm { .. });
            ensure!(is_vm, "{}: {} has the same name; rename one, or send them as two sets", context(), escaped(&other.file));
            entry.name = entry.qualified_name();
        }
        self.images.push(Selected { entry, file });
        Ok(())
    }
}

fn misnamed(path: &Path) -> String {
    let has_at_sign = luna_client::snapshots::names::image_of(path).is_some();
    let flaw = if has_at_sign { "an '@' in its name" } else { "a name that is hidden, too long or not printable" };
    format!("{} has {flaw}, so it is not replicated; rename it", escaped(path))
}

fn path_from_root(path: &Path) -> Result<PathBuf> {
    Ok(mounts::above(path)?.context("it is not on a Luna mount")?.path_from_root(path))
}

/// The disks of a recovery point. Their identities mean something only on the volume where it was taken.
pub(crate) fn members(manifest: &Manifest, volume: &str) -> Vec<Member> {
    manifest.disks().map(|disk| Member { path: disk.path.clone(), id: disk.id.filter(|_| manifest.primary.volume == volume) }).collect()
}

/// The disks that the set is known to have had, under their names of that time.
pub(crate) fn former_members(state: Option<&SetState>, points: &[Point], volume: &str) -> Vec<Member> {
    let recorded = points.iter().flat_map(|point| members(&point.manifest, volume));
    recorded.chain(state.into_iter().flat_map(|state| state.disks.clone())).collect()
}

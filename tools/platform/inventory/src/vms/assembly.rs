//! Collects the files of one VM.
//!
//! Invariant: each disk of a description, and each file that a disk refers to, is among the files, or is named as missing or as left out.

use super::catalog::Catalog;
use super::description::{DescribedDisk, DescribedMedium, Description, Layer};
use super::media::{MAX_MEDIUM_BYTES, sole_user};
use super::resolver::{Place, Resolved, Resolver};
use crate::defect::{Cause, NamedDisk, sentences};
use crate::jobs::JobKind;
use crate::kubernetes::{IMAGE_NAME, Record, Standing};
use crate::vm_files::{FileId, Role, Usage, VmFile, VmFiles};
use anyhow::{Result, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::images::{Entry, Format, Kind, Listing, Policy, Reference, has_image_extension, is_medium, lost_writes, references_as};
use luna_client::local_time::now_ms;
use luna_client::snapshots::attribute::is_snapshot;
use luna_client::snapshots::create::MAX_IMAGES;
use luna_client::snapshots::names::{dir_of, image_of};
use std::collections::{BTreeMap, HashSet};
use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

/// How closely a VM is examined.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// For monitoring: it finds the disks, but reads no headers, and takes `IMAGE@NAME` beside its image for a snapshot.
    Glance,
    /// For a copy.
    Full,
}

/// What only the daemon knows about a file. With other answers, the rules work in any directory.
#[derive(Clone, Copy)]
pub(super) struct Probe {
    pub(super) id_of: fn(&Path) -> Result<FileId>,
    pub(super) is_snapshot: fn(&Path) -> Result<bool>,
}

impl Probe {
    pub(super) const DAEMON: Self = Self { id_of: FileId::of, is_snapshot };
}

pub(super) struct Assembly<'a> {
    catalog: &'a Catalog,
    resolver: &'a Resolver,
    /// `None` for files and directories that the user has listed. Those are taken whoever owns them.
    source: Option<&'a Path>,
    depth: Depth,
    probe: Probe,
    /// The images whose headers name each file.
    referrers: BTreeMap<PathBuf, Vec<PathBuf>>,
    formats: BTreeMap<PathBuf, Format>,
    pub(super) vm: VmFiles,
}

fn is_regular_file(path: &Path) -> Result<bool> {
    match path.symlink_metadata() {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(false),
        other => Ok(other?.is_file()),
    }
}

impl<'a> Assembly<'a> {
    pub(super) fn new(catalog: &'a Catalog, resolver: &'a Resolver, probe: Probe, source: Option<&'a Path>, depth: Depth) -> Self {
        Self { catalog, resolver, source, depth, probe, referrers: BTreeMap::new(), formats: BTreeMap::new(), vm: VmFiles::default() }
    }

    fn has(&self, path: &Path) -> bool {
        self.vm.files.iter().any(|file| file.path == path)
    }

    fn belongs_to_other(&self, path: &Path) -> bool {
        self.source.zip(self.catalog.owner_of(path)).is_some_and(|(source, owner)| source != owner)
    }

    fn is_excluded(&self, path: &Path) -> bool {
        self.source.is_some_and(|source| self.catalog.excludes(source, path))
    }

    pub(super) fn add(&mut self, path: &Path, role: Role) -> Result<()> {
        if !self.has(path) {
            self.vm.files.push(VmFile { id: (self.probe.id_of)(path)?, path: path.to_owned(), role });
        }
        Ok(())
    }

    pub(super) fn add_description(&mut self, description: &Description) -> Result<()> {
        self.vm.defects.extend(description.missing.iter().map(|error| Cause::Unsaved(error.clone()).affecting([])));
        self.vm.notes.clone_from(&description.notes);
        description.disks.iter().try_for_each(|disk| self.add_disk(description, disk))?;
        let saved: Vec<PathBuf> = description.firmware.iter().cloned().chain(description.saved_files()).collect();
        // All releases must arrive at the same hash, or they would keep repeating each other's copies.
        self.vm.outline = Some(crate::jobs::short_hash(&[&serde_json::to_string(&(&saved, sentences(&self.vm.defects)))?]));
        if description.is_vacated {
            self.vm.is_vacated = true;
            self.vm.defects.clear();
            self.vm.notes.clear();
            return Ok(());
        }
        self.vm.owner = description.owner;
        self.vm.names.clone_from(&description.names);
        self.vm.definition = Some(self.catalog.absolute(&description.definition));
        let examined = if self.depth == Depth::Full { &saved } else { &description.firmware };
        for relative in examined {
            let path = self.catalog.absolute(relative);
            if !self.is_file_on_volume(&path)? {
                self.vm.defects.push(Cause::FileAbsent { guest: description.name().to_owned(), path: relative.clone() }.affecting([path]));
            } else if self.belongs_to_other(&path) {
                self.add(&path, Role::Dependency)?;
            } else {
                self.add(&path, if has_image_extension(&path) { Role::Disk } else { Role::Other })?;
            }
        }
        if let Some(firewall) = description.firewall().map(|path| self.catalog.absolute(&path))
            && self.depth == Depth::Full
            && self.is_file_on_volume(&firewall)?
        {
            self.add(&firewall, Role::Other)?;
        }
        Ok(())
    }

    /// Names a VM without a definition after its Kubernetes claim, if it has one. Its files must have been added.
    pub(super) fn add_claim(&mut self, source: &Path) -> Result<()> {
        let image = source.join(IMAGE_NAME);
        let has_image = self.has(&image) || self.vm.excluded.contains(&image);
        if self.vm.definition.is_some() || !has_image {
            return Ok(());
        }
        let Ok(Some(record)) = Record::read(&image) else { return Ok(()) };
        match record.standing(source.strip_prefix(self.catalog.root())?, now_ms()) {
            Standing::Settled => {}
            Standing::InTransit => self.vm.is_present = false,
            Standing::Misplaced => {
                let claim = escaped(record.claim.as_deref().unwrap_or_default());
                self.vm
                    .notes
                    .push(format!("the claim {claim} is not in the directory of its namespace; see the log of the CSI controller"));
                self.vm.due_directory = record.namespace().map(|namespace| dir_of(source).with_file_name(namespace));
            }
        }
        self.vm.names.extend(record.claim);
        Ok(())
    }

    /// For a path that had no symbolic link when it was described.
    fn is_file_on_volume(&self, path: &Path) -> Result<bool> {
        let resolved = self.resolver.resolve(path);
        Ok(resolved.place == Place::Volume && resolved.path == path && is_regular_file(path)?)
    }

    fn add_disk(&mut self, description: &Description, disk: &DescribedDisk) -> Result<()> {
        let label = escaped(&disk.label);
        let named = NamedDisk { guest: description.name().to_owned(), label: disk.label.clone(), name: disk.name.clone() };
        let resolved = disk.path.as_ref().map(|path| self.resolver.resolve(&self.catalog.absolute(path)));
        let is_excluded = self.is_excluded(&self.catalog.absolute(&description.source).join(&disk.label))
            || resolved.as_ref().is_some_and(|resolved| self.is_excluded(&resolved.path));
        self.vm.links.extend(resolved.iter().flat_map(|resolved| resolved.links.clone()));
        self.vm.is_present |= resolved.as_ref().is_some_and(|resolved| resolved.place != Place::Volume);
        let image = resolved.filter(|resolved| resolved.place == Place::Volume).map(|resolved| resolved.path);
        let exists = image.as_deref().map_or(Ok(false), is_regular_file)?;
        self.vm.is_present |= exists;
        // A symbolic link may lead to a new overlay by now, so the described top layer can be a lower one.
        let layers = disk.layers.iter().map(|layer| self.catalog.absolute(&layer.path));
        let lower: Vec<PathBuf> = layers.filter(|path| Some(path) != image.as_ref()).collect();
        let own_lower: Vec<PathBuf> = lower.iter().filter(|path| self.catalog.owner_of(path) == self.source).cloned().collect();
        match image {
            _ if is_excluded => {
                self.vm.notes.push(format!("the disk {label} is excluded"));
                self.vm.excluded.extend(image.into_iter().chain(own_lower));
            }
            Some(image) if exists => {
                self.formats.insert(image.clone(), disk.format);
                self.vm.committed.extend(disk.committed.iter().map(|path| self.catalog.absolute(path)));
                let count_before = self.vm.files.len();
                self.add_layer(&image, !self.belongs_to_other(&image))?;
                for path in &lower {
                    let is_own = own_lower.contains(path);
                    if (is_own || self.depth == Depth::Full && !disk.skips_backup) && self.is_file_on_volume(path)? {
                        self.add_layer(path, is_own)?;
                    }
                }
                if disk.skips_backup {
                    self.vm.notes.push(format!("the disk {label} has backup=0, so it is not backed up"));
                    self.vm.without_backup.extend(self.vm.files[count_before..].iter().map(|file| file.path.clone()));
                }
            }
            _ if disk.skips_backup => self.vm.notes.push(format!("the disk {label} has backup=0, and is not on this volume")),
            Some(image) => self.vm.defects.push(Cause::DiskAbsent(named).affecting([image])),
            None if disk.is_protected_elsewhere => {
                self.vm.notes.push(format!("the disk {label} is on another Luna volume, which copies it at another instant"));
                self.vm.on_other_volumes.push(label.clone());
            }
            None => self.vm.defects.push(Cause::DiskElsewhere(named).affecting([])),
        }
        Ok(())
    }

    fn add_layer(&mut self, path: &Path, is_own: bool) -> Result<()> {
        let role = if is_own && !(self.probe.is_snapshot)(path)? { Role::Disk } else { Role::Dependency };
        self.add_as(path, role)
    }

    /// Like [`Self::add`], but a file that was added as a dependency can turn out to be a disk.
    fn add_as(&mut self, path: &Path, role: Role) -> Result<()> {
        if let Some(file) = self.vm.files.iter_mut().find(|file| role == Role::Disk && file.path == path) {
            file.role = role;
        }
        self.add(path, role)
    }

    /// The directory rule: adds the files that no description claims.
    pub(super) fn add_directory(&mut self, directory: &Path, listing: &Listing) -> Result<()> {
        self.vm.directories.insert(directory.to_owned());
        let paths: HashSet<&std::ffi::OsStr> = listing.files.iter().map(|entry| entry.path.as_os_str()).collect();
        for entry in &listing.files {
            let path = &entry.path;
            let is_skipped =
                |image: &Path| self.depth == Depth::Glance && paths.contains(image.as_os_str()) || self.belongs_to_other(image);
            if image_of(path).as_deref().is_some_and(is_skipped) && !has_image_extension(path)
                || Policy::Schedule.ignores(path)
                || self.source.is_some() && self.catalog.owner_of(path).is_some()
                || self.vm.excluded.contains(path)
            {
                continue;
            }
            let added = self.add_entry(entry);
            // A schedule may have deleted a snapshot since it was listed.
            if added.is_err() && path.try_exists().unwrap_or(true) {
                return added;
            }
        }
        listing.skipped.iter().for_each(|path| self.add_special_file(path));
        Ok(())
    }

    fn add_entry(&mut self, entry: &Entry) -> Result<()> {
        let path = &entry.path;
        let is_described = self.catalog.format_of(path).is_some();
        let role = match entry.classify((self.probe.is_snapshot)(path)?)? {
            Kind::Snapshot | Kind::Temporary(_) => return Ok(()),
            _ if is_described => Role::Disk,
            Kind::Auxiliary(_) => return Ok(()),
            Kind::Image | Kind::SmallImage if !is_medium(path) => Role::Disk,
            _ if self.is_medium_of_other(entry)? => return Ok(()),
            _ => Role::Other,
        };
        self.vm.is_present |= role == Role::Disk;
        if self.is_excluded(path) {
            self.vm.notes.push(format!("{} is excluded", escaped(path.file_name().unwrap_or_default())));
            self.vm.excluded.insert(path.clone());
            return Ok(());
        }
        self.add_as(path, role)
    }

    fn is_medium_of_other(&self, entry: &Entry) -> Result<bool> {
        let Some((source, user)) = self.source.zip(sole_user(self.catalog, &entry.path)) else { return Ok(false) };
        Ok(source != user && !self.is_excluded(user) && entry.metadata()?.len() <= MAX_MEDIUM_BYTES)
    }

    /// This comes last, so that no medium takes the place of a file that a disk needs.
    pub(super) fn add_media(&mut self, kind: JobKind) -> Result<()> {
        let catalog = self.catalog;
        let guest = self.source.and_then(|source| catalog.descriptions().get(source)).filter(|guest| !guest.is_vacated);
        for medium in guest.into_iter().flat_map(|guest| &guest.media) {
            if let Some(obstacle) = self.add_medium(medium, kind)? {
                self.vm.notes.push(format!("the medium {} {obstacle}; if it is lost, eject it to start the VM", escaped(&medium.name)));
            }
        }
        Ok(())
    }

    /// Returns why it is left out, if it is.
    fn add_medium(&mut self, medium: &DescribedMedium, kind: JobKind) -> Result<Option<&'static str>> {
        let resolved = medium.path.as_ref().map(|path| self.resolver.resolve(&self.catalog.absolute(path)));
        let Some(Resolved { path, links, place: Place::Volume, .. }) = resolved else {
            return Ok(Some("is not on this volume, so it is not copied"));
        };
        let usage = if sole_user(self.catalog, &path) == self.source { Usage::Exclusive } else { Usage::Shared };
        let obstacle = match usage {
            _ if self.has(&path) => None,
            _ if self.is_excluded(&path) => Some("is excluded"),
            _ if !is_regular_file(&path)? => Some("does not exist"),
            _ if path.symlink_metadata()?.len() > MAX_MEDIUM_BYTES => Some("is too large to be copied with the VM"),
            _ if self.vm.files.len() >= MAX_IMAGES => Some("is not copied, because the VM has too many files"),
            Usage::Shared if kind == JobKind::Replication => Some("is shared, so it is not replicated with this VM"),
            Usage::Shared | Usage::Exclusive => None,
        };
        if obstacle.is_none() {
            self.add(&path, Role::Other)?;
            self.vm.links.extend(links);
            self.vm.media.insert(path, usage);
        }
        Ok(obstacle)
    }

    fn add_special_file(&mut self, path: &Path) {
        if self.vm.definition.is_some() {
            self.vm.links.extend(path.read_link().map(|content| (path.to_owned(), content)));
            return;
        }
        let mut described = self.catalog.descriptions().values().flat_map(|guest| &guest.disks).flat_map(|disk| &disk.path);
        let is_described = |disk: &PathBuf| self.source.is_some() && path.strip_prefix(self.catalog.root()) == Ok(disk);
        if is_foreign_disk(path) && !self.is_excluded(path) && !described.any(is_described) {
            self.vm.is_present = true;
            self.vm.defects.push(Cause::SpecialFile(path.to_owned()).affecting([path.to_owned()]));
        }
    }

    fn format_of(&self, path: &Path) -> Option<Format> {
        let described = self.catalog.format_of(path);
        let is_raw = |format: &Format| *format == Format::Raw;
        described.filter(is_raw).or(self.formats.get(path).copied()).or(described).or_else(|| Format::of_name(path))
    }

    /// Adds the files that the headers refer to.
    pub(super) fn follow_references(&mut self) {
        let mut examined = HashSet::new();
        // A header can give the format of a file that is earlier in the list.
        loop {
            let mut unread = self.vm.files.iter().filter(|file| !examined.contains(&file.path));
            let Some((path, format)) = unread.find_map(|file| Some((file.path.clone(), self.format_of(&file.path)?))) else { break };
            match references_as(&path, format) {
                Ok(references) => references.iter().for_each(|reference| self.add_dependency(&path, reference)),
                Err(error) => self.vm.defects.push(Cause::Unreadable(one_line(&error)).affecting([path.clone()])),
            }
            examined.insert(path);
        }
        self.spread_defects();
        for file in self.vm.files.iter().filter(|file| file.role != Role::Other && !examined.contains(&file.path)) {
            if references_as(&file.path, Format::Qcow2).is_ok_and(|references| !references.is_empty()) {
                self.vm.notes.push(format!(
                    "{} is taken as raw, because no definition gives its format; if it is a qcow2 overlay, the copy may lack its backing file",
                    escaped(file.path.file_name().unwrap_or_default())
                ));
            }
        }
    }

    /// The VM with a defect for each file that has lost writes. That is also why the header of such a file cannot be read.
    pub(super) fn finish(mut self) -> VmFiles {
        for file in self.vm.files.iter().filter(|file| lost_writes::is_marked(&file.path)) {
            self.vm.defects.retain(|defect| !(matches!(defect.cause, Cause::Unreadable(_)) && defect.affected.contains(&file.path)));
            self.vm.defects.push(Cause::LostWrites(file.path.clone()).affecting([file.path.clone()]));
        }
        self.spread_defects();
        self.vm
    }

    /// An overlay is unusable if any file below it is.
    fn spread_defects(&mut self) {
        for defect in &mut self.vm.defects {
            let mut pending = Vec::from_iter(defect.affected.clone());
            while let Some(file) = pending.pop() {
                let overlays = self.referrers.get(&file).into_iter().flatten();
                pending.extend(overlays.filter(|overlay| defect.affected.insert((*overlay).clone())).cloned());
            }
        }
    }

    fn add_dependency(&mut self, image: &Path, reference: &Reference) {
        let resolved = self.resolve_reference(image, &reference.name);
        let path = resolved.path;
        self.vm.has_relative_references |= reference.name.is_relative();
        self.referrers.entry(path.clone()).or_default().push(image.to_owned());
        let add = || {
            ensure!(resolved.place == Place::Volume, "it is not on this volume");
            ensure!(path.symlink_metadata()?.is_file(), "it is not a regular file");
            self.vm.links.extend(resolved.links);
            if let Some(format) = reference.format {
                self.formats.entry(path.clone()).or_insert(format);
            }
            self.add(&path, Role::Dependency)
        };
        if let Err(error) = add() {
            let cause = Cause::BrokenReference { image: image.to_owned(), needed: path, error: one_line(&error) };
            self.vm.defects.push(cause.affecting([image.to_owned()]));
        }
    }

    /// QEMU begins at the name by which it has opened the image, which may be a symbolic link in another directory.
    fn resolve_reference(&self, image: &Path, name: &Path) -> Resolved {
        let link = self.vm.links.keys().find(|link| name.is_relative() && self.resolver.resolve(link).path == image);
        let from_link = link.map(|link| self.resolver.resolve(&dir_of(link).join(name)));
        let from_link = from_link.filter(|resolved| resolved.place == Place::Volume && resolved.path.exists());
        from_link.unwrap_or_else(|| self.resolver.resolve(&dir_of(image).join(name)))
    }

    /// See [`Inventory::layers`](super::Inventory::layers).
    pub(super) fn into_layers(mut self, named: &[Layer]) -> Vec<Layer> {
        for layer in named {
            let resolved = self.resolver.resolve(&layer.path);
            if resolved.place == Place::Volume {
                self.vm.links.extend(resolved.links);
                self.formats.insert(resolved.path.clone(), layer.format);
                self.vm.files.push(VmFile { path: resolved.path, id: FileId::default(), role: Role::Disk });
            }
        }
        self.follow_references();
        let layer = |file: &VmFile| {
            Some(Layer { path: file.path.strip_prefix(self.catalog.root()).ok()?.to_owned(), format: self.format_of(&file.path)? })
        };
        self.vm.files.iter().filter_map(layer).collect()
    }
}

/// Whether something that is not a regular file stands for a disk whose data is elsewhere.
fn is_foreign_disk(path: &Path) -> bool {
    // A link is not followed, because it may lead to a share that hangs.
    let leads_to_disk = path.read_link().is_ok_and(|target| target.starts_with("/dev") || has_image_extension(&target));
    let is_device = || path.symlink_metadata().is_ok_and(|about| about.file_type().is_block_device());
    !is_medium(path) && (leads_to_disk || has_image_extension(path) || is_device())
}

//! Deletes a libvirt domain with its files.
//!
//! Invariants:
//! - A file stays if another guest or an overlay needs it, or may be meant to.
//! - The definition and the description go last, so a repeated command finds what an interrupted one has left.

use super::named::NamedVm;
use crate::host::entries;
use crate::owners::register::Register;
use crate::store::directory::{DEFINITION_SUFFIX, Directory, key_of, lock, version_name};
use crate::store::versions::History;
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::{escaped, lossy_path};
use luna_client::file_flags::require_unprotected;
use luna_client::images::{Format, has_image_extension};
use luna_client::paste;
use luna_client::snapshots::attribute::is_snapshot;
use luna_client::snapshots::hidden;
use luna_client::snapshots::names::{dir_of, image_of, named_after, possible_images};
use luna_client::snapshots::new_file::make_durable;
use luna_client::snapshots::users::require_unused;
use luna_inventory::disks::{SpaceReader, freed_together};
use luna_inventory::jobs::{Job, StoreLock};
use luna_inventory::vm_files::FileId;
use luna_inventory::vms::description::Layer;
use luna_inventory::vms::overlays::Dependents;
use luna_inventory::vms::{Catalog, Inventory};
use serde::Serialize;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

const UNDEFINE_TIMEOUT: Duration = Duration::from_mins(1);

/// A file of a deleted VM that stays.
#[derive(PartialEq, Eq, Serialize)]
pub struct KeptFile {
    /// Where it is.
    #[serde(serialize_with = "lossy_path")]
    pub path: PathBuf,
    /// It continues "because".
    pub reason: String,
}

/// What the deletion of a VM removes.
pub struct Deletion<'a> {
    vm: &'a NamedVm,
    dependents: Dependents,
    /// Its disks, with the backing files in its own directory. An overlay comes before its backing file.
    pub images: Vec<PathBuf>,
    /// Their snapshots.
    pub snapshots: Vec<PathBuf>,
    /// What it uses, but does not have to itself.
    pub kept: Vec<KeptFile>,
    /// The jobs that have copied it.
    pub jobs: Vec<Job>,
}

fn remove(path: &Path) -> Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other.with_context(|| format!("cannot delete {}", escaped(path))),
    }
}

impl<'a> Deletion<'a> {
    /// Changes nothing. Fails if the VM runs, belongs to another host, or is a template that is protected.
    pub fn plan(vm: &'a NamedVm) -> Result<Self> {
        let name = paste::word(vm.name());
        ensure!(vm.known.facts.running_on.is_none(), "it is running; stop it first: virsh shutdown {name}");
        if let Some(hosts) = vm.remote_hosts() {
            let register = format!("luna vm register {} {name}", paste::path(&vm.store.root));
            bail!("it is defined on {hosts}; run the command there. If that host no longer has it, first run: {register}");
        }
        let source = vm.description.source.to_string_lossy();
        let jobs = vm.store.records()?.into_iter().map(|record| record.job).filter(|job| job.source == source);
        let jobs = jobs.filter(|_| vm.known.description.is_some()).collect();
        let mut deletion =
            Self { vm, dependents: Dependents::thorough(), images: Vec::new(), snapshots: Vec::new(), kept: Vec::new(), jobs };
        deletion.choose_images()?;
        deletion.choose_snapshots()?;
        deletion.keep_bases_of_kept_snapshots();
        deletion.images.retain(|image| image.exists());
        deletion.kept.retain(|kept| kept.path.exists());
        deletion.name_what_is_left()?;
        Ok(deletion)
    }

    fn absolute(&self, relative: &Path) -> PathBuf {
        self.vm.store.root.join(relative)
    }

    /// The path of an undefined VM may have been given to a VM that Luna does not know.
    fn has_been_replaced(&self, image: &Path) -> Result<bool> {
        if self.vm.known.local.is_some() {
            return Ok(false);
        }
        let recorded = Register::read(&self.vm.store)?.images();
        let id = FileId::of(image)?;
        Ok(self.vm.description.owner.and_then(|number| recorded.get(&number)).is_none_or(|images| !images.contains(&id)))
    }

    /// Why an image of the VM must stay.
    fn reason_to_keep(&self, path: &Path) -> Result<Option<String>> {
        let NamedVm { site, guest, .. } = self.vm;
        if path.with_file_name("set.json").exists() {
            return Ok(Some("it belongs to a replica".into()));
        }
        if let Some(other) = self.vm.other_user_of(path)? {
            return Ok(Some(format!("the VM {other} uses it too")));
        }
        let disk = guest.disks.iter().find(|disk| disk.image().is_some_and(|image| site.resolve(image) == path));
        if disk.is_some_and(|disk| disk.is_shareable || !disk.is_writable) {
            return Ok(Some("it is a shareable or read-only disk".into()));
        }
        let is_in_own_directory = self.vm.own_directory().is_some_and(|own| dir_of(path) == own);
        if !self.vm.images().iter().any(|image| image == path) && !is_in_own_directory {
            return Ok(Some("it may be a template; its snapshots stay too".into()));
        }
        if !path.exists() {
            return Ok(None);
        }
        if self.has_been_replaced(path)? {
            return Ok(Some("it is not known to be the file that the VM had".into()));
        }
        let unknown = || format!("cannot tell whether an overlay builds on {}", escaped(path));
        self.dependents.require_complete_search(path, |_| false).with_context(unknown)?;
        let own = self.own_images();
        let is_own_snapshot =
            |file: &Path| matches!(is_snapshot(file), Ok(true)) && possible_images(file).any(|image| own.contains(&image));
        let overlay = self.dependents.referrers_of(path)?.into_iter().find(|file| !own.contains(file) && !is_own_snapshot(file));
        Ok(overlay.map(|overlay| format!("the overlay {} builds on it", escaped(&overlay))))
    }

    /// The images that have been chosen so far, and its former overlays, which may have left snapshots.
    fn own_images(&self) -> BTreeSet<PathBuf> {
        let committed = self.vm.known.description.iter().flat_map(|saved| &saved.disks).flat_map(|disk| &disk.committed);
        let former = committed.map(|overlay| self.absolute(overlay)).filter(|overlay| !overlay.exists());
        self.images.iter().cloned().chain(former).collect()
    }

    /// Lists its disks on other storage, and the other images in its directory.
    fn name_what_is_left(&mut self) -> Result<()> {
        for disk in self.vm.description.disks.iter().filter(|disk| disk.path.is_none() && disk.layers.is_empty()) {
            self.kept.push(KeptFile { path: disk.name.clone().into(), reason: "it is not on this volume".into() });
        }
        let neighbors = self.vm.own_directory().map(|directory| entries(&directory)).transpose()?.unwrap_or_default();
        for path in neighbors.into_iter().filter(|path| has_image_extension(path) && !matches!(is_snapshot(path), Ok(true))) {
            if !self.images.contains(&path) && self.kept.iter().all(|kept| kept.path != path) {
                self.kept.push(KeptFile { path, reason: "it is not a disk of this VM".into() });
            }
        }
        Ok(())
    }

    /// Its UEFI variables and TPM state, if it has those on the volume.
    fn state_on_volume(&self) -> Vec<PathBuf> {
        let NamedVm { site, guest, store, .. } = self.vm;
        guest.states.iter().map(|state| site.resolve(state.path())).filter(|path| path.starts_with(&store.root) && path.exists()).collect()
    }

    fn choose_images(&mut self) -> Result<()> {
        let mut seen = BTreeSet::new();
        let files = self.vm.description.layers().map(|layer| self.absolute(&layer.path));
        for path in Vec::from_iter(files.filter(|path| seen.insert(path.clone()) && !matches!(is_snapshot(path), Ok(true)))) {
            if let Some(reason) = self.reason_to_keep(&path)? {
                self.kept.push(KeptFile { path, reason });
                continue;
            }
            if path.exists() {
                require_unprotected(&path)?;
                require_unused(&path)?;
            }
            self.images.push(path);
        }
        for path in self.state_on_volume() {
            self.kept.push(KeptFile { path, reason: "it may have the keys of its disks, and could not be undeleted".into() });
        }
        Ok(())
    }

    fn choose_snapshots(&mut self) -> Result<()> {
        let images = self.own_images();
        for own in &images {
            for path in named_after(own).with_context(|| format!("cannot list the snapshots of {}", escaped(own)))? {
                let image = possible_images(&path).find(|image| images.contains(image) || matches!(is_snapshot(image), Ok(false)));
                if image.as_ref() != Some(own) || !matches!(is_snapshot(&path), Ok(true)) {
                    continue;
                }
                match self.vm.need_for(&self.dependents, &path)? {
                    Some(reason) => self.kept.push(KeptFile { path, reason }),
                    None => self.snapshots.push(path),
                }
            }
        }
        Ok(())
    }

    /// Its own snapshots were expected to go when the images were chosen.
    fn keep_bases_of_kept_snapshots(&mut self) {
        let Some(volume) = &self.vm.site.volume else { return };
        let format_of = |snapshot: &Path| {
            let mut layers = self.vm.description.layers();
            let own = layers.find(|layer| possible_images(snapshot).any(|image| image == volume.root.join(&layer.path)));
            own.map_or(Format::Qcow2, |layer| layer.format)
        };
        let snapshots = self.kept.iter().map(|kept| kept.path.clone()).filter(|path| matches!(is_snapshot(path), Ok(true)));
        for snapshot in Vec::from_iter(snapshots) {
            let top = Layer { format: format_of(&snapshot), path: snapshot.clone() };
            for base in Inventory::layers(&volume.root, &volume.resolver, &[top]).iter().map(|layer| volume.root.join(&layer.path)) {
                let doomed =
                    self.images.extract_if(.., |image| *image == base).chain(self.snapshots.extract_if(.., |other| *other == base));
                self.kept.extend(doomed.map(|path| KeptFile { path, reason: format!("the snapshot {} builds on it", escaped(&snapshot)) }));
            }
        }
    }

    /// They may still have a definition of it, which stays.
    pub fn other_hosts(&self) -> &[String] {
        &self.vm.known.facts.other_hosts
    }

    /// That includes the snapshots that its jobs keep for their next runs. `None` if it cannot be counted.
    pub fn freed_bytes(&self) -> Option<u64> {
        let bases = self.jobs.iter().flat_map(|job| entries(&self.vm.store.working_directory(job)).unwrap_or_default());
        let files = Vec::from_iter(self.images.iter().chain(&self.snapshots).cloned().chain(bases.filter(|file| file.is_file())));
        freed_together(&SpaceReader::quick(), &files, &[], None)
    }

    /// Where the history of the guest keeps its last definition, beside its firmware state.
    pub fn last_definition(&self) -> PathBuf {
        let NamedVm { store, description, state, .. } = self.vm;
        Directory::of(store, description).path.join(version_name(DEFINITION_SUFFIX, &state[DEFINITION_SUFFIX]))
    }

    fn keep_history(&self) -> Result<()> {
        let NamedVm { store, description, state, .. } = self.vm;
        let _lock = lock(store)?;
        let mut history = History::read(Directory::of(store, description))?;
        for (suffix, content) in state {
            history.keep(suffix, content)?;
        }
        Ok(())
    }

    fn undefine(&self) -> Result<()> {
        let NamedVm { site, known, .. } = self.vm;
        let Some(uuid) = known.local.as_ref().and_then(|guest| guest.uuid.as_deref()) else { return Ok(()) };
        let guests = site.guests()?;
        let others = guests.iter().filter(|other| other.facts.identity != known.facts.identity);
        let shares_state = others.flat_map(|other| &other.facts.firmware).any(|path| known.facts.firmware.contains(path));
        let mut arguments = vec!["undefine", uuid, "--managed-save", "--snapshots-metadata", "--checkpoints-metadata"];
        arguments.extend(if shares_state || !self.state_on_volume().is_empty() {
            &["--keep-nvram", "--keep-tpm"][..]
        } else {
            &["--nvram"]
        });
        site.host.virsh(&arguments, UNDEFINE_TIMEOUT).map(drop)
    }

    fn remove_saved_files(&self) -> Result<()> {
        let store = &self.vm.store;
        let _lock = lock(store)?;
        let mut catalog = Catalog::stored(store)?;
        let key = key_of(&self.vm.description);
        let listed = Vec::from_iter(catalog.extract_if(.., |saved| key_of(saved) == key));
        for saved in listed.iter().chain(&self.vm.known.description) {
            for file in saved.copies.iter().chain([&saved.definition, &saved.path()]) {
                remove(&self.absolute(file))?;
            }
        }
        if listed.is_empty() { Ok(()) } else { Catalog::store(store, &catalog) }
    }

    /// The caller then forgets the jobs.
    pub fn apply(&self) -> Result<()> {
        let store = &self.vm.store;
        let _locks = self.jobs.iter().map(|job| store.lock_job(job)).collect::<Result<Vec<StoreLock>>>()?;
        self.keep_history()?;
        self.images.iter().try_for_each(|image| require_unused(image))?;
        // Only an overlay leads to its backing file.
        for file in self.snapshots.iter().chain(self.images.iter().rev()) {
            remove(file)?;
        }
        let images = self.vm.description.layers().map(|layer| self.absolute(&layer.path));
        for image in images.chain(self.snapshots.iter().filter_map(|snapshot| image_of(snapshot))).filter(|image| !image.exists()) {
            hidden::remove_empty_directories(&image);
        }
        make_durable(&store.path(""))?;
        self.undefine()?;
        self.remove_saved_files()?;
        // It stays if it has other files.
        let _ = self.vm.own_directory().map(std::fs::remove_dir);
        make_durable(&store.path(""))
    }
}

//! Copies the definition and the firmware state of a domain between this host and the store.
//!
//! Invariants:
//! - Installing writes nothing to the volume, so it also works on a full one.
//! - What it replaces on the host is in the store, or is kept in [`REPLACED`].

use super::domain::{Domain, file_times};
use crate::firmware::{Firmware, HostFile, original_of};
use crate::host::{Host, entries, modified, read_file, replace};
use crate::platforms::Volume;
use crate::recovery::installing::write_firmware;
use crate::store::directory::{DEFINITION_SUFFIX, Directory, key_of, lock_within, version_name};
use crate::store::versions::{History, Origin};
use crate::traits::Activity;
use anyhow::{Context, Result, ensure};
use luna_client::images::Policy;
use luna_client::snapshots::names::dir_of;
use luna_inventory::jobs::JobStore;
use luna_inventory::restore_marks::require_finished;
use luna_inventory::vms::{Catalog, Place};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const REPLACED: &str = "var/lib/luna/replaced";
const MAX_READS: usize = 20;
const READ_INTERVAL: Duration = Duration::from_millis(20);

/// What [`Keeper::save`] copies.
#[derive(Clone, Copy, Debug)]
pub struct Saving {
    /// The persistent definition.
    pub definition: bool,
    /// The UEFI variables and the TPM state.
    pub firmware: bool,
    /// The domain has just run with this state. Otherwise, a restore on another host may have stored a newer one.
    pub is_in_use: bool,
    /// For another process that is writing to the store.
    pub max_lock_wait: Duration,
}

/// Which files of the host yield to the stored ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replace {
    /// The domain has run elsewhere.
    All,
    /// All but the definition.
    Firmware,
    /// Those that are missing, or of which another host has stored a later version.
    Outdated,
    /// The same, but what was saved from this host and is missing now was deleted on purpose.
    OutdatedUnlessDeleted,
}

/// The store of one volume, as one host uses it.
pub struct Keeper {
    pub(super) host: Host,
    /// The name of this host in the cluster.
    pub(super) member: String,
    pub(super) store: JobStore,
    pub(super) volume: Volume,
}

pub(super) struct FirmwareUpdate {
    suffix: String,
    path: PathBuf,
    old: Option<Vec<u8>>,
    new: Vec<u8>,
}

fn definition_of(domain: &Domain) -> Option<HostFile> {
    let content = domain.guest.configuration.clone();
    Some(HostFile { suffix: DEFINITION_SUFFIX.to_owned(), content, changed: Some(domain.defined?), instance: String::new() })
}

impl Keeper {
    /// For the volume that is mounted on `root`.
    pub fn new(root: &Path, member: &str) -> Result<Self> {
        Self::on(&Host::default(), root, member)
    }

    pub(crate) fn on(host: &Host, root: &Path, member: &str) -> Result<Self> {
        Ok(Self { host: host.clone(), member: member.to_owned(), store: JobStore { root: root.to_owned() }, volume: Volume::new(root)? })
    }

    /// Follows the symbolic links on the volume and on local file systems.
    pub fn resolve(&self, path: &Path) -> PathBuf {
        self.volume.resolver.resolve(path).path
    }

    /// State on shared storage is used in place.
    fn on_host(&self, path: &Path) -> Option<PathBuf> {
        Some(self.volume.resolver.resolve(path)).filter(|resolved| resolved.place == Place::Host).map(|resolved| resolved.path)
    }

    /// A backing file of a domain that no other host can see.
    pub fn local_base(&self, domain: &Domain) -> Option<String> {
        let mut bases = domain.disks().iter().flat_map(|disk| &disk.backing).map(|layer| &layer.path);
        bases.find(|path| path.is_absolute() && self.on_host(path).is_some()).map(|path| path.to_string_lossy().into_owned())
    }

    /// Whether installing the firmware state of a domain would replace that of another one.
    pub fn share_firmware(&self, domain: &Domain, other: &Domain) -> bool {
        domain.guest.states.iter().any(|state| other.guest.states.contains(state) && self.on_host(state.path()).is_some())
    }

    fn history(&self, uuid: &str) -> Result<History> {
        History::read(Directory::with_key(&self.store, uuid))
    }

    /// Changes whenever there may be something new to save.
    pub fn stamp(&self, domain: &Domain) -> Vec<Option<SystemTime>> {
        let states = domain.guest.states.iter().filter_map(|state| self.on_host(state.path()));
        let files = states.flat_map(|path| entries(&path).unwrap_or_default().into_iter().chain([path]));
        files.map(|path| modified(&path)).chain(file_times(&self.host, &domain.name)).collect()
    }

    /// QEMU writes the variables in place, so a read counts only if the next one agrees.
    fn read_firmware(&self, domain: &Domain) -> Result<Vec<HostFile>> {
        let mut last: Vec<HostFile> = Vec::new();
        for _ in 0..MAX_READS {
            let Firmware { mut on_host, missing, .. } = Firmware::read(&self.volume, &domain.guest, false);
            ensure!(missing.is_empty(), "{}", missing.join("; "));
            // A power loss can leave an empty file.
            on_host.retain(|file| !file.content.is_empty());
            if on_host.iter().map(|file| &file.content).eq(last.iter().map(|file| &file.content)) {
                return Ok(on_host);
            }
            if on_host.iter().filter_map(|file| file.changed?.elapsed().ok()).any(|age| age < READ_INTERVAL) {
                std::thread::sleep(READ_INTERVAL);
            }
            last = on_host;
        }
        anyhow::bail!("its firmware state keeps changing")
    }

    fn is_from_here(&self, history: &History, suffix: &str) -> bool {
        history.origin(suffix).is_some_and(|origin| origin.host == self.member)
    }

    /// Whether the store has a later version from elsewhere.
    fn is_superseded(&self, history: &History, file: &HostFile) -> bool {
        !self.is_from_here(history, &file.suffix) && history.has_later(&file.suffix, &file.content, file.changed)
    }

    /// Writes only what differs from the store.
    pub fn save(&self, domain: &Domain, saving: Saving) -> Result<()> {
        let definition = self.save_files(domain, Vec::from_iter(definition_of(domain).filter(|_| saving.definition)), saving);
        let firmware = if saving.firmware { self.read_firmware(domain) } else { Ok(Vec::new()) };
        definition.and(firmware.and_then(|files| self.save_files(domain, files, saving)))
    }

    fn save_files(&self, domain: &Domain, mut files: Vec<HostFile>, saving: Saving) -> Result<()> {
        if files.is_empty() {
            return Ok(());
        }
        let history = self.history(&domain.uuid)?;
        let is_stored = |file: &HostFile| matches!(history.current(&file.suffix), Ok(Some((content, _))) if content == file.content);
        let origin_of = |file: &HostFile| Origin { host: self.member.clone(), instance: file.instance.clone() };
        files.retain(|file| match saving.is_in_use {
            true => !is_stored(file) || history.origin(&file.suffix) != Some(&origin_of(file)),
            false => !is_stored(file) && !self.is_superseded(&history, file),
        });
        if files.is_empty() {
            return Ok(());
        }
        let _lock = lock_within(&self.store, saving.max_lock_wait)?;
        let description = Catalog::stored(&self.store).unwrap_or_default().into_iter().find(|guest| key_of(guest) == domain.uuid);
        description.as_ref().map(|guest| Directory::inherit(&self.store, guest, guest)).transpose()?;
        let mut history = self.history(&domain.uuid)?;
        for file in &files {
            if history.current(&file.suffix).is_err() {
                history.directory.write_version(&file.suffix, &file.content)?;
            }
            // `luna protect` takes the copy beside the disks for the current version, so that must not stay behind.
            let copy = description.as_ref().and_then(|guest| match file.suffix.as_str() {
                DEFINITION_SUFFIX => Some(guest.definition.clone()).filter(|path| path.ends_with(domain.guest.id.file_name())),
                suffix => Some(guest.definition.with_added_extension(suffix)),
            });
            let copy = copy.filter(|copy| self.volume.locate(&self.store.root.join(copy)).as_ref() == Some(copy));
            let copy = copy.map(|copy| self.store.root.join(copy));
            let old = copy.as_ref().and_then(|copy| read_file(copy).ok()?).filter(|old| *old != file.content);
            if let Some((copy, old)) = copy.zip(old) {
                history.archive(&file.suffix, &old, &file.content)?;
                replace(&copy, &file.content, None)?;
            }
            history.record(&file.suffix, &file.content, origin_of(file), true)?;
        }
        Ok(())
    }

    /// Whether HA or a protection policy has ever saved this domain.
    pub fn has_saved(&self, uuid: &str) -> bool {
        Directory::with_key(&self.store, uuid).path.exists()
    }

    /// Whether the store has another definition, which was saved after this host got its own.
    pub fn has_later_definition(&self, domain: &Domain) -> Result<bool> {
        let history = self.history(&domain.uuid)?;
        Ok(definition_of(domain).is_some_and(|file| self.is_superseded(&history, &file)))
    }

    /// The domain as the store has it.
    pub fn stored(&self, uuid: &str) -> Result<Domain> {
        let (xml, _) = self.history(uuid)?.current(DEFINITION_SUFFIX)?.context("the volume has no definition of it")?;
        Domain::parse(&self.host, &xml).filter(|domain| domain.uuid == uuid).context("its stored definition is not valid")
    }

    /// Fails while a restore or a rollback has yet to finish one of its disks.
    pub fn require_restored(&self, domain: &Domain) -> Result<()> {
        for image in domain.images().filter_map(|path| self.volume.locate(path)).map(|image| self.store.root.join(image)) {
            // libvirt reports a missing directory better.
            require_finished(&Policy::AllFiles.list(dir_of(&image)).unwrap_or_default(), |path| path == image)?;
        }
        Ok(())
    }

    fn keep_replaced(&self, uuid: &str, suffix: &str, content: &[u8]) -> Result<()> {
        let name = version_name(suffix, content);
        if Directory::with_key(&self.store, uuid).path.join(&name).exists() {
            return Ok(());
        }
        write_firmware(&self.host.root.join(REPLACED).join(uuid).join(name), content)
    }

    /// The stored firmware state that would replace that of this host.
    pub(super) fn firmware_updates(&self, domain: &Domain, replace: Replace) -> Result<Vec<FirmwareUpdate>> {
        let history = self.history(&domain.uuid)?;
        let own = self.read_firmware(domain)?;
        let mut updates = Vec::new();
        for suffix in history.firmware_suffixes() {
            let present = own.iter().find(|file| file.suffix == suffix);
            let stays = match (replace, present) {
                (Replace::All | Replace::Firmware, _) | (Replace::Outdated, None) => false,
                (Replace::OutdatedUnlessDeleted, None) => self.is_from_here(&history, suffix),
                (_, Some(file)) => !self.is_superseded(&history, file),
            };
            let path = domain.guest.states.iter().find_map(|state| self.on_host(&original_of(state, suffix)?));
            let Some(path) = path.filter(|_| !stays) else { continue };
            let Some((content, _)) = history.current(suffix)? else { continue };
            if present.is_none_or(|file| file.content != content) {
                updates.push(FirmwareUpdate {
                    suffix: suffix.to_owned(),
                    path,
                    old: present.map(|file| file.content.clone()),
                    new: content,
                });
            }
        }
        Ok(updates)
    }

    /// Gives a stopped domain the stored firmware state.
    pub fn install_firmware(&self, domain: &Domain, replace: Replace) -> Result<()> {
        for FirmwareUpdate { suffix, path, old, new } in self.firmware_updates(domain, replace)? {
            old.map(|old| self.keep_replaced(&domain.uuid, &suffix, &old)).transpose()?;
            write_firmware(&path, &new)?;
        }
        Ok(())
    }

    /// Defines a domain from the store, in place of what this host has.
    pub fn install(&self, uuid: &str, present: Option<&Domain>, replace: Replace) -> Result<Domain> {
        let defined = present.filter(|domain| domain.defined.is_some());
        let name = match defined {
            Some(own) if replace == Replace::Firmware => own.name.clone(),
            Some(own) if replace != Replace::All && !self.has_later_definition(own).unwrap_or(false) => own.name.clone(),
            _ => {
                let stored = self.stored(uuid)?;
                defined.map(|own| self.keep_replaced(uuid, DEFINITION_SUFFIX, &own.guest.configuration)).transpose()?;
                defined
                    .filter(|own| own.name != stored.name && own.activity == Activity::Stopped)
                    .map(|own| self.retire(own))
                    .transpose()?;
                // This comes before the firmware, because it fails if another domain has that name, and thus the same file for its variables.
                self.host.define(&stored.guest, &stored.guest.configuration)?;
                stored.name
            }
        };
        let domain = Domain::read(&self.host, &name)?.context("it has just been undefined")?;
        if domain.activity == Activity::Stopped {
            self.install_firmware(&domain, replace)?;
            self.host.refresh_pools(&domain.guest)?;
        }
        Ok(domain)
    }

    /// Discards the saved memory of a domain, and undefines it. One with snapshots or checkpoints of libvirt only loses its autostart, or
    /// those would be lost.
    pub fn retire(&self, domain: &Domain) -> Result<()> {
        let uuid = domain.uuid.as_str();
        if domain.saved_memory(&self.host).is_some() {
            self.host.ask_virsh(&["managedsave-remove", uuid])?;
        }
        if domain.has_snapshots(&self.host) {
            return self.host.ask_virsh(&["autostart", "--disable", uuid]).map(drop);
        }
        self.keep_replaced(uuid, DEFINITION_SUFFIX, &domain.guest.configuration)?;
        self.host.ask_virsh(&["undefine", "--keep-nvram", "--keep-tpm", uuid]).map(drop)
    }
}

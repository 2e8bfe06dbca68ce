//! Makes a saved definition name the restored files on this host, and finds the places of its firmware state.

use super::copy::{CopiedFile, SavedGuest, VmCopy};
use super::relocation::{Relocation, Target, random_uuid};
use super::site::{KnownGuest, Site};
use super::{configuration, domain};
use crate::firmware::{NVRAM_SUFFIX, original_of};
use crate::guest::{Guest, GuestId, State};
use crate::host::read_file;
use crate::owners::Sighting;
use crate::proxmox::{Storages, firewall_file, uses_firewall};
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::snapshots::names::dir_of;
use luna_inventory::vms::description::FIREWALL_SUFFIX;
use luna_inventory::vms::{GuestNumber, Place};
use luna_recovery::{self as planner, Definition, Firmware, Kind, Presence, find_subject};
use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;

/// A backup may create files below this directory, but replace only those in [`FIRMWARE_DIRECTORIES`].
const LIBVIRT_DIRECTORY: &str = "var/lib/libvirt";
const FIRMWARE_DIRECTORIES: [&str; 3] = ["qemu/nvram", "qemu/varstore", "swtpm"];

/// A definition of the copy, ready for this host.
pub(super) struct Adapted {
    pub(super) saved: SavedGuest,
    pub(super) guest: Guest,
    /// The number that came with the copy.
    pub(super) carried: Option<GuestNumber>,
    /// Its position among the known guests.
    pub(super) subject: Option<usize>,
    /// The suffix of the saved firmware state for each file of this host.
    pub(super) suffixes: BTreeMap<PathBuf, String>,
}

struct Adapter<'a> {
    site: &'a Site,
    copy: &'a VmCopy<'a>,
    saved: &'a SavedGuest,
}

pub(super) fn adapt(
    site: &Site,
    copy: &VmCopy<'_>,
    saved: SavedGuest,
    known: &[Rc<KnownGuest>],
    guests: &[planner::PresentGuest],
) -> Result<(Adapted, Definition)> {
    let adapter = Adapter { site, copy, saved: &saved };
    let mut definition = adapter.with_disks();
    // A directory that counted as one VM has a number that is none of its guests'.
    let carried = saved.description.as_ref().and_then(|description| copy.owner.number.or(description.owner));
    let new_name = site.newcomer.borrow().clone().map(|newcomer| newcomer.name);
    let new_uuid = new_name.as_ref().map(|_| random_uuid());
    if let Some(name) = &new_name {
        definition.identity.name.clone_from(name);
        definition.identity.uuid.clone_from(&new_uuid);
    } else {
        definition.owner = site.number_for(carried, Sighting { images: site.images_of(copy.owner), ..saved.guest.sighting() }, copy.owner);
    }
    let subject = find_subject(&definition, guests);
    let present = subject.map(|index| &guests[index]);
    let is_lost = |disk: &planner::Disk| {
        let is_further = definition.disks.iter().all(|own| own.path != disk.path) && copy.files.iter().all(|file| file.path != disk.path);
        is_further && adapter.target("", &disk.path) == Target::Missing && !disk.path.starts_with("/dev")
    };
    definition.supersedes_broken_one =
        site.request.kind != Kind::Registration && present.is_some_and(|guest| guest.disks.iter().any(is_lost));
    let planner::Identity { name, uuid, .. } = site.request.identity(&definition, present);
    let present_uuid = if *uuid == definition.identity.uuid { None } else { uuid.as_deref() };
    let relocation = Relocation {
        name,
        new_uuid: new_uuid.as_deref(),
        present_uuid,
        is_clone: site.is_cloning(),
        target: &|name, path| adapter.target(name, path),
    };
    let storages = Storages::read(&site.host);
    let (id, edited) = match saved.guest.id {
        GuestId::Libvirt(_) => (GuestId::Libvirt(name.clone()), domain::relocate(&site.host, &saved.guest.configuration, &relocation)?),
        GuestId::Proxmox(_) => {
            let is_valid_new_id = |id: &u32| (100..1_000_000_000).contains(id) && id.to_string() == *name;
            let id = name.parse().ok().filter(|id| new_name.is_none() || is_valid_new_id(id));
            let id = id.context("a Proxmox VE guest needs a numeric ID of at least 100, such as --as 9100")?;
            let volume_id = |image: &Path| storages.volume_of(image, |path| site.resolve(path));
            (GuestId::Proxmox(id), configuration::relocate(&saved.guest, &relocation, &volume_id))
        }
    };
    let guest =
        site.host.parse(id, &edited.text, &storages).with_context(|| format!("cannot adapt the definition of {}", saved.guest.id))?;
    let local = subject.and_then(|index| known[index].local.as_ref());
    definition.is_installed = local.is_some_and(|local| local.is_equivalent(&guest));
    definition.removed_devices = edited.removed_devices;
    if matches!(guest.id, GuestId::Proxmox(_)) {
        let path = firewall_file(&site.host, &guest.id);
        definition.firewall = match saved.firmware.get(FIREWALL_SUFFIX) {
            Some(rules) => Some(presence_of(&path, rules)?),
            None if path.exists() => Some(Presence::Uncopied),
            None if local.is_none() && uses_firewall(&guest.configuration) => Some(Presence::Uncopied),
            None => None,
        };
    }
    let effective = if site.request.defines(&definition, present) { Some(&guest) } else { local };
    let suffixes = effective.map(|effective| adapter.add_firmware(&mut definition, effective, local)).transpose()?.unwrap_or_default();
    Ok((Adapted { saved, guest, carried, subject, suffixes }, definition))
}

fn presence_of(path: &Path, content: &[u8]) -> Result<Presence> {
    Ok(match read_file(path).with_context(|| format!("cannot read {}", escaped(path)))? {
        None => Presence::Absent,
        Some(present) if present == content => Presence::Same,
        Some(_) => Presence::Different,
    })
}

impl Adapter<'_> {
    fn is_on_volume(&self, path: &Path) -> bool {
        path.is_absolute() && self.site.volume.as_ref().is_some_and(|volume| volume.locate(path).is_some())
    }

    /// The description knows which disks were on the volume, and where their symbolic links led.
    fn restored(&self, name: &str, path: &Path) -> Option<&CopiedFile> {
        let namesakes: Vec<_> = self.saved.description.iter().flat_map(|guest| &guest.disks).filter(|disk| disk.name == name).collect();
        match namesakes[..] {
            [disk] => self.copy.with_origin(&disk.layers.first()?.path),
            _ if self.is_on_other_storage(path) => None,
            _ => self.copy.meant_by(self.site.volume.as_ref(), path),
        }
    }

    /// If one disk leads to its file of the copy, the volume has its former path. A disk that lies elsewhere then only has a similar name.
    fn is_on_other_storage(&self, path: &Path) -> bool {
        let mut disks = self.saved.guest.disks.iter().filter_map(|disk| disk.path.as_deref());
        let is_found = |disk: &Path| self.is_on_volume(disk) && self.copy.meant_by(self.site.volume.as_ref(), disk).is_some();
        !self.is_on_volume(path) && disks.any(is_found)
    }

    fn target(&self, name: &str, path: &Path) -> Target {
        let resolved = self.site.volume.as_ref().filter(|_| path.is_absolute()).map(|volume| volume.resolver.resolve(path));
        let is_tpm_directory = self.saved.guest.states.contains(&State::TpmDirectory(path.to_owned()));
        let in_directory = || self.copy.files.iter().find_map(|file| self.restored("", &path.join(file.origin.file_name()?)));
        let restored = if is_tpm_directory {
            in_directory().map(|file| dir_of(&file.path))
        } else {
            self.restored(name, path).map(|file| &*file.path)
        };
        let is_restored_link = |entry: &PathBuf| self.copy.links.iter().any(|link| entry.starts_with(link));
        match (restored, resolved) {
            (_, Some(resolved)) if resolved.entry.as_ref().is_some_and(is_restored_link) => Target::Same,
            (Some(restored), Some(resolved)) if resolved.path == restored => Target::Same,
            // This host does not know the storage, and will not run the guest.
            (Some(_), None) if !self.site.request.registers => Target::Same,
            (Some(restored), _) => Target::Moved(restored.to_owned()),
            (None, Some(resolved)) if resolved.place != Place::Foreign && !resolved.path.exists() => {
                if self.site.all_files.contains(&resolved.path) { Target::Foreign } else { Target::Missing }
            }
            (None, _) => Target::Foreign,
        }
    }

    fn with_disks(&self) -> Definition {
        let mut definition = Definition { identity: self.saved.guest.identity(), ..Definition::default() };
        let described = self.saved.description.iter().flat_map(|guest| &guest.disks);
        definition.disks_elsewhere = described.clone().filter(|disk| disk.is_protected_elsewhere).map(|disk| disk.label.clone()).collect();
        for disk in &self.saved.guest.disks {
            let Some(named) = &disk.path else { continue };
            let restored = self.restored(&disk.source, named);
            if restored.is_none() && disk.is_writable && self.site.request.kind == Kind::NewVm {
                continue;
            }
            if let Some(file) = restored
                && described.clone().filter(|other| other.name == disk.source).count() != 1
                && !self.is_on_volume(named)
            {
                let source = if named.is_absolute() { named.clone() } else { PathBuf::from(&disk.source) };
                definition.guessed_sources.push((file.path.clone(), source));
            }
            let path = restored.map_or_else(|| self.site.resolve(named), |file| file.path.clone());
            definition.missing_disks.extend((self.target(&disk.source, named) == Target::Missing).then(|| path.clone()));
            definition.disks.extend(disk.is_writable.then_some(planner::Disk { path, is_shareable: disk.is_shareable }));
        }
        definition
    }

    /// `effective` is the definition with which the guest will start. Returns [`Adapted::suffixes`].
    fn add_firmware(&self, definition: &mut Definition, effective: &Guest, local: Option<&Guest>) -> Result<BTreeMap<PathBuf, String>> {
        let mut states = effective.states.clone();
        // With automatic selection of the firmware, only a running domain may have the path of its variables.
        let lacks_path = self.saved.firmware.contains_key(NVRAM_SUFFIX) && !states.iter().any(|state| matches!(state, State::Nvram(_)));
        states.extend(lacks_path.then(|| State::Nvram(domain::default_nvram(&self.site.host, &effective.identity().name))));
        let mut suffixes = BTreeMap::new();
        for state in &states {
            let place = self.site.resolve(state.path());
            if self.copy.files.iter().any(|file| file.path.starts_with(&place)) {
                continue;
            }
            let is_trusted = self.site.trusts_copy || local.is_some_and(|local| local.states.contains(state));
            let count_before = suffixes.len();
            for (suffix, content) in &self.saved.firmware {
                let Some(named) = original_of(state, suffix) else { continue };
                let path = self.site.resolve(&named);
                let presence = presence_of(&path, content)?;
                definition.firmware.push(Firmware {
                    path: path.clone(),
                    presence,
                    is_unusual: !is_trusted && !self.is_usual(&named, presence),
                });
                suffixes.insert(path, suffix.clone());
            }
            // A clone is meant to get a new TPM, and a template that has never run has no UEFI variables.
            definition.lacks_firmware |= suffixes.len() == count_before && !self.site.is_cloning();
        }
        Ok(suffixes)
    }

    /// Whoever can write to a backup has chosen this path.
    fn is_usual(&self, path: &Path, presence: Presence) -> bool {
        let Ok(below) = path.strip_prefix(self.site.host.root.join(LIBVIRT_DIRECTORY)) else { return false };
        let is_harmless = presence == Presence::Absent && self.site.volume.as_ref().is_none_or(|volume| volume.locate(path).is_none());
        let is_allowed = is_harmless || FIRMWARE_DIRECTORIES.iter().any(|directory| below.starts_with(directory));
        is_allowed && below.components().all(|part| part != Component::ParentDir)
    }
}

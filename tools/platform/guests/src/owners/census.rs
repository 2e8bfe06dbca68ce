//! Shows the guests of the platforms, the saved descriptions and the VMs of the jobs to the register.

use super::evidence::{Kind, Sighting};
use super::register::Register;
use crate::guest::{Guest, GuestId};
use crate::host::Host;
use crate::platforms::Volume;
use crate::proxmox::{self, Storages};
use crate::store::directory::key;
use crate::store::hosts::{Hosts, Members};
use anyhow::Result;
use luna_client::concurrent;
use luna_inventory::jobs::JobStore;
use luna_inventory::vm_files::{FileId, VmFiles};
use luna_inventory::vms::{Description, GuestNumber};
use std::path::{Path, PathBuf};

/// How many of its guests the platform on this host has shown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    All,
    Some,
}

impl Extent {
    /// `errors` are those of reading all guests.
    pub(crate) fn after(errors: &[anyhow::Error]) -> Self {
        if errors.is_empty() { Self::All } else { Self::Some }
    }
}

/// The identities of those of these images that exist.
pub(crate) fn ids_of(images: impl IntoIterator<Item = PathBuf>) -> Vec<FileId> {
    images.into_iter().filter(|image| !image.is_symlink()).filter_map(|image| FileId::of(&image).ok()).collect()
}

pub(crate) fn described_images(root: &Path, description: &Description) -> Vec<FileId> {
    ids_of(description.images().map(|image| root.join(image)))
}

impl Guest {
    /// All that its definition says. That leaves out its images.
    pub(crate) fn sighting(&self) -> Sighting {
        match &self.id {
            GuestId::Libvirt(name) => Sighting { kind: Kind::Domain, id: name.clone(), uuid: self.uuid.clone(), ..Sighting::default() },
            GuestId::Proxmox(id) => Sighting {
                kind: if self.is_container() { Kind::Container } else { Kind::ProxmoxVm },
                id: id.to_string(),
                uuid: proxmox::smbios_uuid(&self.configuration),
                uid: proxmox::uid(&self.configuration),
                addresses: proxmox::mac_addresses(&self.configuration),
                name: self.title.clone(),
                ..Sighting::default()
            },
        }
    }

    pub(crate) fn sighting_on(&self, volume: &Volume) -> Sighting {
        let images = self.disks.iter().filter(|disk| disk.is_writable).filter_map(|disk| volume.image(disk));
        Sighting { images: ids_of(images.map(|image| volume.root.join(image))), ..self.sighting() }
    }
}

/// What the saved definition with this name and content says about its guest. `None` if it is no definition.
pub fn sighting_in(definition: &Path, content: &[u8]) -> Option<Sighting> {
    Host::default().parse(GuestId::of_file(definition)?, content, &Storages::default()).map(|guest| guest.sighting())
}

/// What is known of a saved guest with these names. Its definition may be missing or damaged.
fn saved_sighting(definition: &Path, names: &[String]) -> Sighting {
    if let Some(guest) = Host::default().read_configuration(definition, &Storages::default()) {
        return guest.sighting();
    }
    Sighting::of_names(
        if matches!(GuestId::of_file(definition), Some(GuestId::Proxmox(_))) { Kind::ProxmoxVm } else { Kind::Domain },
        names,
    )
}

impl Sighting {
    /// What the [names](Description::names) of a guest say about it.
    pub fn of_names(kind: Kind, names: &[String]) -> Self {
        let sighting = Self { kind, id: names.first().cloned().unwrap_or_default(), ..Self::default() };
        let second = names.get(1).cloned();
        if kind == Kind::Domain { Self { uuid: second, ..sighting } } else { Self { name: second, ..sighting } }
    }
}

impl Register {
    /// The number of a description, which an earlier release or another volume may have written. The images at its paths may be those of a
    /// later guest, so they count only if an earlier release has described a guest that is new to the register.
    pub(crate) fn number_of(&mut self, root: &Path, description: &Description) -> GuestNumber {
        if let Some(number) = description.owner.filter(|number| self.knows(*number)) {
            return number;
        }
        let sighting = saved_sighting(&root.join(&description.definition), &description.names);
        let is_new = description.owner.is_none() && self.recognize(&sighting).is_none();
        let with_images = is_new.then(|| Sighting { images: described_images(root, description), ..sighting.clone() });
        let former_self = with_images.and_then(|seen| self.recognize_by_disks(&seen));
        let number = former_self.unwrap_or_else(|| self.resolve(description.owner, &sighting));
        if !self.knows(number) {
            self.enter(number, sighting);
        }
        number
    }
}

/// The result of [`Census::preview`].
pub(crate) struct Preview {
    /// It includes the guests that no job has seen yet.
    pub(crate) register: Register,
    /// The descriptions, each with its number.
    pub(crate) saved: Vec<Description>,
    /// One for each guest of this host.
    pub(crate) numbers: Vec<GuestNumber>,
}

/// One look at the guests of a volume.
pub(crate) struct Census<'a> {
    root: &'a Path,
    saved: &'a [Description],
    extent: Extent,
    hosts: Hosts,
    own_host: String,
}

impl<'a> Census<'a> {
    pub(crate) fn new(store: &'a JobStore, saved: &'a [Description], extent: Extent) -> Result<Self> {
        let own_host = Members::of(&store.root).map_or_default(|members| members.own);
        Ok(Self { root: &store.root, saved, extent, hosts: Hosts::read(store)?, own_host })
    }

    fn is_domain_elsewhere(&self, seen: &Sighting) -> bool {
        seen.kind == Kind::Domain
            && self.hosts.has_elsewhere(&key(&GuestId::Libvirt(seen.id.clone()), seen.uuid.as_deref()), &self.own_host)
    }

    fn enter_saved(&self, register: &mut Register) -> Vec<GuestNumber> {
        self.saved.iter().map(|description| register.number_of(self.root, description)).collect()
    }

    fn enter_defined(&self, register: &mut Register, guests: &[Sighting]) -> Vec<GuestNumber> {
        register.identify(guests, |earlier| self.extent == Extent::Some || self.is_domain_elsewhere(earlier))
    }

    /// What [`Self::take`] would decide, for a command that changes nothing yet. Looking at an image takes its lock from the guest, so this
    /// does that only if the definition does not tell which guest it is. Without a `volume`, it never does.
    pub(crate) fn preview(&self, store: &JobStore, volume: Option<&Volume>, guests: &[Guest]) -> Result<Preview> {
        let mut register = Register::read(store)?;
        let with_number = |(guest, number): (&Description, GuestNumber)| Description { owner: Some(number), ..guest.clone() };
        let saved = self.saved.iter().zip(self.enter_saved(&mut register)).map(with_number).collect();
        let look_at = |guest: &Guest| match volume {
            Some(volume) if register.recognize(&guest.sighting()).is_none() => guest.sighting_on(volume),
            _ => guest.sighting(),
        };
        let sightings = Vec::from_iter(guests.iter().map(look_at));
        let numbers = self.enter_defined(&mut register, &sightings);
        Ok(Preview { register, saved, numbers })
    }

    /// Decides which guests this host has, and stores that. Returns their numbers, and the register.
    pub(crate) fn take(&self, store: &JobStore, volume: &Volume, guests: &[Guest]) -> Result<(Register, Vec<GuestNumber>)> {
        let sightings = concurrent::map(guests, |guest| guest.sighting_on(volume));
        Register::update(store, |register| {
            let saved_numbers = self.enter_saved(register);
            let mut sightings = sightings.clone();
            // Another host may have given the name and the paths of this definition to a new guest.
            for (seen, _) in sightings.iter_mut().zip(guests).filter(|(_, guest)| !guest.is_running) {
                if self.is_domain_elsewhere(seen) && register.has_other_images_for(seen) {
                    seen.images.clear();
                }
            }
            let numbers = self.enter_defined(register, &sightings);
            register.end_undefined(&self.saved.iter().filter(|guest| !guest.is_vacated).map(|guest| guest.source.as_path()).collect());
            // No platform may show these guests again, as after a restore without their definitions.
            let known_images = register.images();
            for (description, number) in self.saved.iter().zip(saved_numbers) {
                let is_replaced = sightings.iter().any(|seen| seen.id == description.name());
                if !known_images.contains_key(&number) && !is_replaced {
                    let saved = saved_sighting(&self.root.join(&description.definition), &description.names);
                    register.enter(number, Sighting { images: described_images(self.root, description), ..saved });
                }
            }
            numbers
        })
    }
}

/// The guest of a VM that a job is about to copy. `undefined` describes it, without its images, in case it has no definition.
pub fn identify_vm(store: &JobStore, vm: &VmFiles, undefined: Sighting) -> Result<(GuestNumber, Sighting)> {
    let images = vm.disks().map(|disk| disk.id).collect();
    let Some(definition) = &vm.definition else {
        let sighting = Sighting { images, ..undefined };
        let (_, numbers) = Register::update(store, |register| register.identify(std::slice::from_ref(&sighting), |_| true))?;
        return Ok((numbers[0], sighting));
    };
    let saved = saved_sighting(definition, &vm.names);
    let number = match vm.owner {
        Some(number) => number,
        None => Register::read(store)?.resolve(None, &saved),
    };
    Ok((number, Sighting { images, ..saved }))
}

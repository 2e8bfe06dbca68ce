//! A libvirt domain that a command names, with the newest definition and firmware state that this host can get.

use super::site::{KnownGuest, Site};
use super::stored::{describe_anew, present_state};
use super::stored_state::State;
use crate::guest::{Guest, GuestId};
use crate::placement::is_named_after;
use crate::platforms::Volume;
use crate::proxmox::Storages;
use crate::store::directory::DEFINITION_SUFFIX;
use anyhow::{Context, Result, bail};
use luna_client::escape::escaped;
use luna_client::file_flags::require_unprotected;
use luna_client::snapshots::names::dir_of;
use luna_inventory::jobs::JobStore;
use luna_inventory::vms::Description;
use luna_inventory::vms::overlays::Dependents;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// A guest with disks on the volume of a site. Its definition need not have been saved.
pub struct NamedVm {
    pub(super) site: Rc<Site>,
    pub(super) store: JobStore,
    pub(super) known: Rc<KnownGuest>,
    pub(super) description: Description,
    pub(super) state: State,
    pub(super) guest: Guest,
}

/// Where the description of a guest would be saved.
fn first_description(volume: &Volume, guest: &Guest) -> Option<Description> {
    let image = guest.disks.iter().find_map(|disk| volume.image(disk))?;
    let home = image.parent()?;
    let names = guest.names();
    let source = if home.ends_with(&names[0]) { home.to_owned() } else { home.join(&names[0]) };
    Some(Description { source, definition: home.join(guest.id.file_name()), names, uuid: guest.uuid.clone(), ..Description::default() })
}

impl NamedVm {
    /// The domain of this host with this name or UUID, if it has a disk on the volume.
    pub fn of_this_host(site: &Rc<Site>, word: &Path) -> Result<Option<Self>> {
        let volume = site.volume.as_ref().context("it is not on a Luna volume")?;
        for known in site.guests()? {
            let is_meant = |guest: &&Guest| guest.uuid.is_some() && guest.names().iter().any(|name| Path::new(name) == word);
            if let Some(first) = known.local.as_ref().filter(is_meant).and_then(|guest| first_description(volume, guest)) {
                return Self::new(site, Rc::clone(&known), known.description.clone().unwrap_or(first)).map(Some);
            }
        }
        Ok(None)
    }

    /// The guest of a description in the catalog.
    pub fn described_by(site: &Rc<Site>, saved: &Description) -> Result<Self> {
        Self::new(site, site.find(saved)?.context("its saved definition has just been removed")?, saved.clone())
    }

    fn new(site: &Rc<Site>, known: Rc<KnownGuest>, saved: Description) -> Result<Self> {
        let store = site.store().context("only root can do that")?;
        let (description, state) = match describe_anew(site, &known, saved.clone()) {
            Some(present) => present,
            None => (saved.clone(), present_state(site, &store, &saved)?),
        };
        let guest = parse(site, &description, &state)?;
        Ok(Self { site: Rc::clone(site), store, known, description, state, guest })
    }

    /// Proxmox VE must know of each change to its guests. `command` gets `qm` or `pct`, and the ID.
    pub fn require_libvirt(&self, command: impl Fn(&str, u32) -> String) -> Result<()> {
        let GuestId::Proxmox(id) = self.guest.id else { return Ok(()) };
        bail!("Proxmox VE manages this guest; run: {}", command(if self.guest.is_container() { "pct" } else { "qm" }, id))
    }

    /// What its platform calls it.
    pub fn name(&self) -> &str {
        if let GuestId::Libvirt(name) = &self.guest.id { name } else { self.description.name() }
    }

    /// Whether that is its present name, ID or UUID.
    pub fn is_called(&self, word: &Path) -> bool {
        self.guest.names().iter().any(|name| Path::new(name) == word)
    }

    /// The name of another guest that needs this file to start.
    pub(super) fn other_user_of(&self, path: &Path) -> Result<Option<String>> {
        let relative = path.trim_prefix(&self.store.root);
        let needs = |other: &KnownGuest| {
            let local = other.local.iter().flat_map(|guest| guest.media.iter().flat_map(|medium| &medium.path).chain(&guest.boot_files));
            other.facts.uses(path)
                || other.facts.firmware.iter().any(|state| path.starts_with(state))
                || local.map(|file| self.site.resolve(file)).any(|file| file == path)
                || other
                    .description
                    .as_ref()
                    .is_some_and(|saved| saved.has_medium(relative) || saved.firmware.iter().any(|file| file == relative))
        };
        let is_other = |other: &Rc<KnownGuest>| other.facts.identity != self.known.facts.identity && other.facts.is_defined();
        Ok(self.site.guests()?.into_iter().filter(is_other).find(|other| needs(other)).map(|other| escaped(&other.facts.identity.name)))
    }

    /// Why a snapshot must not be deleted.
    pub(super) fn need_for(&self, dependents: &Dependents, snapshot: &Path) -> Result<Option<String>> {
        if let Some(other) = self.other_user_of(snapshot)? {
            return Ok(Some(format!("the VM {other} uses it")));
        }
        let immutable = require_unprotected(snapshot).err().map(|_| "it is immutable".to_owned());
        Ok(dependents.need_for(snapshot)?.map(|need| need.to_string()).or(immutable))
    }

    /// The absolute path that identifies it in its jobs.
    pub fn source(&self) -> PathBuf {
        self.store.root.join(&self.description.source).components().collect()
    }

    /// The directory of its saved definition, unless that has been saved already.
    pub fn unsaved_home(&self) -> Option<PathBuf> {
        self.known.description.is_none().then(|| dir_of(&self.store.root.join(&self.description.definition)).to_owned())
    }

    /// The other hosts that have it, if this one has only what they have saved.
    pub fn remote_hosts(&self) -> Option<String> {
        let hosts = &self.known.facts.other_hosts;
        (!self.known.is_current_here && !hosts.is_empty()).then(|| escaped(hosts.join(", ")))
    }

    /// The directory that is named after it. Any other one may be a storage pool, even if the VM is alone there.
    pub(super) fn own_directory(&self) -> Option<PathBuf> {
        let home = self.description.home();
        is_named_after(home, &self.description).then(|| self.store.root.join(home))
    }

    /// The images on the volume that it writes to.
    pub(super) fn images(&self) -> Vec<PathBuf> {
        let is_writable = |label: &String| self.guest.disks.iter().all(|disk| disk.label != *label || disk.is_writable);
        let disks = self.description.disks.iter().filter(|disk| is_writable(&disk.label));
        let mut images = Vec::from_iter(disks.filter_map(|disk| Some(self.store.root.join(&disk.layers.first()?.path))));
        images.sort();
        images.dedup();
        images
    }

    /// The label of a disk that it writes to, and that no snapshot on this volume can capture.
    pub(super) fn disk_elsewhere(&self) -> Option<&str> {
        let is_here = |label: &str| self.description.disks.iter().any(|disk| disk.label == label && !disk.layers.is_empty());
        self.guest.disks.iter().filter(|disk| disk.is_writable).map(|disk| disk.label.as_str()).find(|label| !is_here(label))
    }
}

pub(super) fn parse(site: &Site, description: &Description, state: &State) -> Result<Guest> {
    let parsed = GuestId::of_file(&description.definition)
        .zip(state.get(DEFINITION_SUFFIX))
        .and_then(|(id, text)| site.host.parse(id, text, &Storages::read(&site.host)));
    parsed.context("its saved definition cannot be parsed")
}

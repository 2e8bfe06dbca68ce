//! Reads a domain from libvirt's files.

use crate::guest::{Disk, Guest, GuestId, State};
use crate::host::{Host, entries, modified, read_file};
use crate::libvirt::{self, DEFINITIONS, STATES};
use crate::recovery::domain::default_nvram;
use crate::store::directory::key;
use crate::traits::{Activity, Traits};
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_inventory::jobs::short_hash;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

/// A domain as it would start, with the further disks that it has now.
pub struct Domain {
    /// Unique on one host.
    pub name: String,
    /// Safe to use as a file name.
    pub uuid: String,
    /// Whether it runs.
    pub activity: Activity,
    /// When its definition was written. `None` for a transient domain.
    pub defined: Option<SystemTime>,
    /// The writable disks of that definition, or those that a transient domain has.
    pub defined_disks: Vec<Disk>,
    /// The writable disks of its QEMU. `None` if there is none, and libvirt is not about to start one.
    pub live_disks: Option<Vec<Disk>>,
    pub(super) guest: Guest,
}

/// For each drive, a hash of the path of its image.
pub fn drive_hashes(disks: &[Disk]) -> BTreeMap<String, String> {
    disks.iter().filter_map(|disk| Some((disk.label.clone(), short_hash(&[&disk.path.as_ref()?.to_string_lossy()])))).collect()
}

fn file_of(host: &Host, directory: &str, name: &str) -> PathBuf {
    host.root.join(directory).join(format!("{name}.xml"))
}

impl Domain {
    /// `None` unless this is the XML of a domain.
    pub fn parse(host: &Host, xml: &[u8]) -> Option<Self> {
        let mut guest = libvirt::parse_any(host, str::from_utf8(xml).ok()?)?;
        let name = guest.names().swap_remove(0);
        if guest.traits.selects_uefi && !guest.states.iter().any(|state| matches!(state, State::Nvram(_))) {
            guest.states.push(State::Nvram(default_nvram(host, &name)));
        }
        Some(Self {
            name,
            uuid: key(&guest.id, guest.uuid.as_deref()),
            activity: guest.traits.activity,
            defined: None,
            defined_disks: guest.disks.iter().filter(|disk| disk.is_writable).cloned().collect(),
            live_disks: None,
            guest,
        })
    }

    fn from_file(host: &Host, path: &Path) -> Result<Option<Self>> {
        let xml = read_file(path).with_context(|| format!("cannot read {}", escaped(path)))?;
        xml.map(|xml| Self::parse(host, &xml).with_context(|| format!("{} is not the XML of a domain", escaped(path)))).transpose()
    }

    fn with_definition(host: &Host, name: &str, live: Option<Self>) -> Result<Option<Self>> {
        let path = file_of(host, DEFINITIONS, name);
        let defined = modified(&path);
        let live = live.map(|live| Self { live_disks: Some(live.defined_disks.clone()), ..live });
        let Some(mut inactive) = Self::from_file(host, &path)? else { return Ok(live) };
        if let Some(live) = live {
            inactive.activity = live.activity;
            inactive.guest.traits.memory_bytes = inactive.traits().memory_bytes.max(live.traits().memory_bytes);
            inactive.live_disks = live.live_disks;
            libvirt::merge(&mut inactive.guest, live.guest);
        }
        Ok(Some(Self { defined, ..inactive }))
    }

    /// `None` if this host has no domain with that name.
    pub fn read(host: &Host, name: &str) -> Result<Option<Self>> {
        Self::with_definition(host, name, Self::from_file(host, &file_of(host, STATES, name))?)
    }

    /// The domain whose XML libvirt has passed to its hook.
    pub fn of_hook(host: &Host, xml: &[u8], activity: Activity) -> Result<Self> {
        let live = Self { activity, ..Self::parse(host, xml).context("the input is not the XML of a domain")? };
        Self::with_definition(host, &live.name.clone(), Some(live))?.context("the domain is gone")
    }

    /// Those of its definition, but with the memory that it has now if that is more.
    pub fn traits(&self) -> &Traits {
        &self.guest.traits
    }

    /// Changes with each edit of its definition.
    pub fn definition_hash(&self) -> String {
        short_hash(&[&String::from_utf8_lossy(&self.guest.configuration)])
    }

    /// The disks that it has now, and then the further ones of its definition.
    pub fn disks(&self) -> &[Disk] {
        &self.guest.disks
    }

    /// The images of the writable ones.
    pub fn writable_images(&self) -> impl Iterator<Item = &Path> {
        self.disks().iter().filter(|disk| disk.is_writable).filter_map(Disk::image)
    }

    /// What is in its CD-ROM and floppy drives.
    pub fn media(&self) -> impl Iterator<Item = &Path> {
        self.guest.media.iter().filter_map(|medium| medium.path.as_deref())
    }

    /// A definition that libvirt has not seen yet may have none.
    pub fn given_uuid(&self) -> Option<&str> {
        self.guest.uuid.as_deref()
    }

    /// All disks, backing files and media that the definition names.
    pub fn images(&self) -> impl Iterator<Item = &Path> {
        let disks = self.guest.disks.iter().flat_map(|disk| disk.path.iter().chain(disk.backing.iter().map(|layer| &layer.path)));
        disks.map(PathBuf::as_path).chain(self.media()).filter(|path| path.is_absolute())
    }

    /// Whether libvirt has snapshots or checkpoints of it on this host.
    pub fn has_snapshots(&self, host: &Host) -> bool {
        let directories = ["snapshot", "checkpoint"].map(|kind| host.root.join("var/lib/libvirt/qemu").join(kind).join(&self.name));
        directories.iter().any(|directory| entries(directory).is_ok_and(|files| !files.is_empty()))
    }

    /// Since when libvirt is to start it at each boot, or at the next one. libvirt removes the link for the latter only after the start.
    pub fn autostart_since(&self, host: &Host) -> Option<SystemTime> {
        let link = file_of(host, &format!("{DEFINITIONS}/autostart"), &self.name);
        [link.with_added_extension("once"), link].iter().filter_map(|link| modified(link)).min()
    }

    /// The file of its managed save, if it has one.
    pub fn saved_memory(&self, host: &Host) -> Option<PathBuf> {
        Some(host.managed_save(&self.name)).filter(|path| path.exists())
    }
}

/// When libvirt has last written the definition and the status of a domain.
pub(super) fn file_times(host: &Host, name: &str) -> [Option<SystemTime>; 2] {
    [DEFINITIONS, STATES].map(|directory| modified(&file_of(host, directory, name)))
}

/// Lists the domains without calling libvirt, and parses only those that have changed.
#[derive(Default)]
pub struct DomainCache(BTreeMap<String, ([Option<SystemTime>; 2], Arc<Domain>)>);

impl DomainCache {
    /// One domain as it is now. The others are listed only if it is new, changed or gone.
    pub fn find(&mut self, host: &Host, uuid: &str) -> Result<Option<Arc<Domain>>> {
        match self.0.values().rfind(|(_, domain)| domain.uuid == uuid) {
            Some((times, domain)) if *times == file_times(host, &domain.name) => Ok(Some(Arc::clone(domain))),
            _ => Ok(self.list(host)?.remove(uuid)),
        }
    }

    /// By UUID. Like libvirt, it ignores a file that is not the definition of the domain with that name.
    pub fn list(&mut self, host: &Host) -> Result<BTreeMap<String, Arc<Domain>>> {
        let mut earlier = std::mem::take(&mut self.0);
        for path in [entries(&host.root.join(DEFINITIONS))?, entries(&host.root.join(STATES))?].concat() {
            let Some(GuestId::Libvirt(name)) = GuestId::of_file(&path) else { continue };
            let times = file_times(host, &name);
            let cached = self.0.remove(&name).or_else(|| earlier.remove(&name)).filter(|(known, _)| *known == times);
            let read = || Some((times, Arc::new(Domain::read(host, &name).ok()?.filter(|domain| domain.name == name)?)));
            if let Some(entry) = cached.or_else(read) {
                self.0.insert(name, entry);
            }
        }
        Ok(self.0.values().map(|(_, domain)| (domain.uuid.clone(), Arc::clone(domain))).collect())
    }
}

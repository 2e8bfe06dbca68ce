//! Reads a domain from libvirt's files.

use crate::guest::{Guest, GuestId, State};
use crate::host::{Host, entries, modified, read_file};
use crate::libvirt::{self, DEFINITIONS, STATES, child};
use crate::recovery::domain::default_nvram;
use crate::store::directory::key;
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::jobs::short_hash;
use roxmltree::{Document, Node};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

/// What libvirt has last noted about a domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// It has no process.
    Stopped,
    /// It is starting, stopping or switching hosts.
    InTransition,
    /// Its processors run.
    Running,
    /// On request.
    Paused,
    /// An I/O error, a panic or a broken post-copy migration has paused it.
    Stuck,
}

/// A domain as it would start, with the further disks that it has now.
pub struct Domain {
    /// Unique on one host.
    pub name: String,
    /// Safe to use as a file name.
    pub uuid: String,
    /// The most that the guest can use without a hot-plug.
    pub memory_bytes: u64,
    /// Whether it runs.
    pub activity: Activity,
    /// When its definition was written. `None` for a transient domain.
    pub defined: Option<SystemTime>,
    /// The [`Self::drives`] of that definition alone.
    pub defined_drives: BTreeMap<String, String>,
    /// OpenStack has defined it.
    pub has_other_manager: bool,
    /// It has a PCI, USB or SCSI device of the host.
    pub has_host_device: bool,
    /// All its writable disks bypass the page cache.
    pub is_uncached: bool,
    /// It forbids libvirt to change the owner of any of them.
    pub keeps_owners: bool,
    pub(super) guest: Guest,
}

fn activity(status: Node<'_, '_>) -> Activity {
    match (status.attribute("state"), status.attribute("reason")) {
        (Some("paused"), Some("ioerror" | "post-copy failed" | "watchdog" | "panicked")) | (Some("crashed"), _) => Activity::Stuck,
        (Some("running"), Some("post-copy failed")) => Activity::Stuck,
        (Some("running" | "pmsuspended"), _) => Activity::Running,
        (Some("paused"), Some("starting up" | "migration" | "post-copy" | "shutdown")) => Activity::InTransition,
        (Some("paused"), _) => Activity::Paused,
        _ => Activity::InTransition,
    }
}

fn file_of(host: &Host, directory: &str, name: &str) -> PathBuf {
    host.root.join(directory).join(format!("{name}.xml"))
}

impl Domain {
    pub(super) fn parse(host: &Host, xml: &[u8]) -> Option<Self> {
        let text = str::from_utf8(xml).ok()?;
        let document = Document::parse(text).ok()?;
        let status = child(document.root(), "domstatus");
        let domain = child(status.unwrap_or(document.root()), "domain")?;
        let name = child(domain, "name")?.text()?;
        let mut guest = libvirt::parse(host, name, text)?;
        let selects_uefi = child(domain, "os").is_some_and(|os| os.attribute("firmware") == Some("efi"));
        if selects_uefi && !guest.states.iter().any(|state| matches!(state, State::Nvram(_))) {
            guest.states.push(State::Nvram(default_nvram(host, name)));
        }
        let devices = child(domain, "devices").into_iter().flat_map(|devices| devices.children());
        let disks = devices.clone().filter(|device| device.has_tag_name("disk") && child(*device, "readonly").is_none());
        let is_fixed_owner = |node: Node<'_, '_>| node.attribute("model") == Some("dac") && node.attribute("relabel") == Some("no");
        let is_direct = |driver: Node<'_, '_>| matches!(driver.attribute("cache"), Some("none" | "directsync"));
        let mut namespaces = domain.descendants().filter_map(|node| node.tag_name().namespace());
        Some(Self {
            name: name.to_owned(),
            uuid: key(&guest.id, guest.uuid.as_deref()),
            // libvirt always writes KiB.
            memory_bytes: child(domain, "memory")?.text()?.parse::<u64>().ok()?.saturating_mul(1024),
            activity: status.map_or(Activity::Stopped, activity),
            defined: None,
            defined_drives: BTreeMap::new(),
            has_other_manager: namespaces.any(|namespace| namespace.starts_with("http://openstack.org/xmlns/libvirt/nova/")),
            has_host_device: devices.clone().any(|device| device.has_tag_name("hostdev") || device.attribute("type") == Some("hostdev")),
            is_uncached: disks.clone().all(|disk| child(disk, "driver").is_some_and(is_direct)),
            keeps_owners: disks.clone().all(|disk| disk.descendants().any(is_fixed_owner)),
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
        let Some(mut inactive) = Self::from_file(host, &path)? else { return Ok(live) };
        inactive.defined_drives = inactive.drives();
        if let Some(live) = live {
            inactive.activity = live.activity;
            inactive.memory_bytes = inactive.memory_bytes.max(live.memory_bytes);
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

    /// The name of each writable disk, and its path if it has one.
    pub fn writable_disks(&self) -> impl Iterator<Item = (&str, Option<&Path>)> {
        let disks = self.guest.disks.iter().filter(|disk| disk.is_writable);
        disks.map(|disk| (disk.source.as_str(), disk.path.as_deref().filter(|path| path.is_absolute())))
    }

    /// For each writable drive, a hash of the image that it has now.
    pub fn drives(&self) -> BTreeMap<String, String> {
        // The live disks come first, and must win.
        let disks = self.guest.disks.iter().rev().filter(|disk| disk.is_writable);
        disks.filter_map(|disk| Some((disk.label.clone(), short_hash(&[&disk.path.as_ref()?.to_string_lossy()])))).collect()
    }

    /// All disks, backing files and media that the definition names.
    pub fn images(&self) -> impl Iterator<Item = &Path> {
        let disks = self.guest.disks.iter().flat_map(|disk| disk.path.iter().chain(disk.backing.iter().map(|layer| &layer.path)));
        let media = self.guest.media.iter().flat_map(|medium| &medium.path);
        disks.chain(media).map(PathBuf::as_path).filter(|path| path.is_absolute())
    }

    /// Whether libvirt has snapshots or checkpoints of it on this host.
    pub fn has_snapshots(&self, host: &Host) -> bool {
        let directories = ["snapshot", "checkpoint"].map(|kind| host.root.join("var/lib/libvirt/qemu").join(kind).join(&self.name));
        directories.iter().any(|directory| entries(directory).is_ok_and(|files| !files.is_empty()))
    }

    /// Whether libvirt starts it at boot.
    pub fn has_autostart(&self, host: &Host) -> bool {
        file_of(host, &format!("{DEFINITIONS}/autostart"), &self.name).is_symlink()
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

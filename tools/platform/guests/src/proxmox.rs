//! The configuration files of Proxmox VE. Each guest belongs to one node, but every node can read all of them.

use crate::guest::{Disk, Guest, GuestId, Medium};
use crate::host::{Host, entries, read_file};
use crate::storage_config::{self, Section};
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::images::{Format, is_medium};
use luna_inventory::vms::description::FIREWALL_SUFFIX;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Without their numbers.
const DISK_KEYS: [&str; 8] = ["ide", "sata", "scsi", "virtio", "efidisk", "tpmstate", "rootfs", "mp"];
/// These identify the configuration of a guest that has no disk.
const GUEST_KEYS: [&str; 5] = ["memory", "cores", "ostype", "smbios1", "vmgenid"];
/// The names that different releases have for the agent's option that permits a freeze.
const FREEZE_OPTIONS: [&str; 3] = ["freeze-fs-on-backup", "freeze-fs", "guest-fsfreeze"];
/// The storage that exists even if `storage.cfg` does not define it.
const DEFAULT_STORAGE: &str = "dir: local\n\tpath /var/lib/vz";

/// Where a storage keeps its files.
struct Directories {
    images: PathBuf,
    media: PathBuf,
}

/// The directories of each storage, if it has any.
#[derive(Default)]
pub(crate) struct Storages(BTreeMap<String, Option<Directories>>);

impl Storages {
    pub(crate) fn read(host: &Host) -> Self {
        let bytes = std::fs::read(host.root.join("etc/pve/storage.cfg")).unwrap_or_default();
        Self::parse(&String::from_utf8_lossy(&bytes))
    }

    fn parse(text: &str) -> Self {
        let directories = |section: &Section<'_>| {
            let top = Path::new(section.get("path")?);
            let of_content = |content: &str, default: &str| {
                let below = section.get("content-dirs").and_then(|list| option(list, content)).unwrap_or(default);
                top.join(below.trim_start_matches('/'))
            };
            Some(Directories { images: of_content("images", "images"), media: of_content("iso", "template/iso") })
        };
        let sections = [DEFAULT_STORAGE, text].into_iter().flat_map(storage_config::parse);
        Self(sections.map(|section| (section.id.to_owned(), directories(&section))).collect())
    }

    /// The volume ID of an image, if it lies where a storage keeps those.
    pub(crate) fn volume_of(&self, image: &Path, resolve: impl Fn(&Path) -> PathBuf) -> Option<String> {
        let directory = image.parent()?;
        let owner: u32 = directory.file_name()?.to_str()?.parse().ok()?;
        let (storage, _) = self.0.iter().find(|(_, own)| own.as_ref().map(|own| resolve(&own.images)).as_deref() == directory.parent())?;
        Some(format!("{storage}:{owner}/{}", image.file_name()?.to_str()?))
    }

    fn path_of(&self, volume: &str) -> Option<PathBuf> {
        if volume.starts_with('/') {
            return Some(volume.into());
        }
        let (storage, name) = volume.split_once(':')?;
        if let Some(medium) = name.strip_prefix("iso/") {
            return Some(self.0.get(storage)?.as_ref()?.media.join(medium));
        }
        // The name of a linked clone begins with that of its base.
        let mut parts = name.rsplit('/');
        let file = parts.next()?;
        let owner = parts.next()?;
        self.0.get(storage).map_or(Some(file.into()), |directories| Some(directories.as_ref()?.images.join(owner).join(file)))
    }
}

pub(crate) fn option<'a>(list: &'a str, name: &str) -> Option<&'a str> {
    list.split(',').find_map(|item| item.strip_prefix(name)?.strip_prefix('='))
}

fn is_off(list: &str, name: &str) -> bool {
    option(list, name).is_some_and(|value| ["0", "no", "off", "false"].iter().any(|word| value.eq_ignore_ascii_case(word)))
}

fn bus_of(key: &str) -> &str {
    key.trim_end_matches(|character: char| character.is_ascii_digit())
}

/// What is in a drive, unless it is the host's CD-ROM or Proxmox VE generates it.
fn volume_in<'a>(key: &str, list: &'a str) -> Option<&'a str> {
    let volume = option(list, "file").or(option(list, "volume")).or(list.split(',').find(|item| !item.contains('=')))?;
    let path = Path::new(volume);
    let is_cloud_init = path.file_stem()?.to_str()?.ends_with("cloudinit") && !is_medium(path);
    (DISK_KEYS.contains(&bus_of(key)) && !["none", "cdrom"].contains(&volume) && !is_cloud_init).then_some(volume)
}

fn parse_medium(key: &str, list: &str, storages: &Storages) -> Option<Medium> {
    let volume = volume_in(key, list).filter(|_| option(list, "media") == Some("cdrom"))?;
    Some(Medium { source: volume.to_owned(), path: storages.path_of(volume) })
}

fn parse_disk(key: &str, list: &str, storages: &Storages) -> Option<Disk> {
    let bus = bus_of(key);
    let volume = volume_in(key, list)?;
    let is_disk = option(list, "media") != Some("cdrom");
    // A bind mount is a directory of the host, and cannot be marked with backup=0 in the web interface.
    let is_bind_mount = bus == "mp" && volume.starts_with('/') && !volume.starts_with("/dev/");
    (is_disk && !is_bind_mount).then(|| Disk {
        label: key.to_owned(),
        source: volume.to_owned(),
        path: storages.path_of(volume),
        format: option(list, "format").map(Format::named).or_else(|| Format::of_name(volume.as_ref())).unwrap_or_default(),
        backing: Vec::new(),
        skips_backup: is_off(list, "backup"),
        is_optional: bus == "mp" && option(list, "backup").is_none(),
        is_writable: option(list, "ro") != Some("1"),
        is_shareable: option(list, "shared") == Some("1"),
        mirror: None,
    })
}

/// `None` if this is not the configuration of a guest.
pub(crate) fn parse(id: GuestId, bytes: &[u8], storages: &Storages) -> Option<Guest> {
    let text = String::from_utf8_lossy(bytes);
    // The sections describe snapshots and pending changes.
    let current = text.lines().take_while(|line| !line.starts_with('['));
    let settings: BTreeMap<_, _> = current.filter_map(|line| line.split_once(':')).map(|(key, value)| (key, value.trim())).collect();
    let disks: Vec<_> = settings.iter().filter_map(|(key, value)| parse_disk(key, value, storages)).collect();
    let freeze_obstacle = if settings.get("lock") == Some(&"migrate") {
        Some("it is being migrated")
    } else if settings.get("agent").is_some_and(|list| FREEZE_OPTIONS.iter().any(|name| is_off(list, name))) {
        Some("its agent option forbids that")
    } else {
        None
    };
    let is_guest = !disks.is_empty() || GUEST_KEYS.iter().any(|key| settings.contains_key(key));
    let title = settings.get("name").or(settings.get("hostname")).map(|name| (*name).to_owned());
    let media = settings.iter().filter_map(|(key, value)| parse_medium(key, value, storages)).collect();
    is_guest.then(|| Guest { title, media, freeze_obstacle, ..Guest::new(id, bytes, disks) })
}

/// The values of the settings whose keys are `family` and a number, apart from those of snapshots.
fn values_of<'a>(text: &'a str, family: &'a str) -> impl Iterator<Item = &'a str> {
    let settings = text.lines().take_while(|line| !line.starts_with('[')).filter_map(|line| line.split_once(':'));
    settings.filter(move |(key, _)| bus_of(key) == family).map(|(_, value)| value.trim())
}

/// A container has none.
pub(crate) fn smbios_uuid(configuration: &[u8]) -> Option<String> {
    values_of(&String::from_utf8_lossy(configuration), "smbios").find_map(|list| option(list, "uuid").map(String::from))
}

/// The identity that Proxmox VE gives each guest from version 9.2.33 on. It is unique in a cluster, and a restore keeps it.
pub(crate) fn uid(configuration: &[u8]) -> Option<String> {
    values_of(&String::from_utf8_lossy(configuration), "meta").last().and_then(|list| option(list, "uid").map(String::from))
}

/// A container has its MAC address in the option `hwaddr`, and a VM in the one that names the model.
pub(crate) fn mac_addresses(configuration: &[u8]) -> BTreeSet<String> {
    let is_address = |word: &&str| word.len() == "00:00:00:00:00:00".len() && word.split(':').all(|part| part.len() == 2);
    let text = String::from_utf8_lossy(configuration);
    values_of(&text, "net").flat_map(|list| list.split([',', '='])).filter(is_address).map(str::to_ascii_uppercase).collect()
}

/// Whether a network interface asks for the firewall.
pub(crate) fn uses_firewall(configuration: &[u8]) -> bool {
    values_of(&String::from_utf8_lossy(configuration), "net").any(|list| option(list, "firewall") == Some("1"))
}

impl Host {
    /// Whether it can see the guests of a Proxmox VE cluster.
    pub(crate) fn is_proxmox_node(&self) -> bool {
        self.root.join("etc/pve/storage.cfg").exists()
    }
}

pub(crate) fn firewall_file(host: &Host, id: &GuestId) -> PathBuf {
    host.root.join("etc/pve/firewall").join(id.file_name()).with_extension(FIREWALL_SUFFIX)
}

pub(crate) fn agent_socket(host: &Host, id: u32) -> PathBuf {
    host.root.join(format!("run/qemu-server/{id}.qga"))
}

/// Whether the QEMU process of a VM exists. A killed one leaves its files behind.
pub(crate) fn is_running(host: &Host, id: u32) -> bool {
    let socket = agent_socket(host, id);
    match std::fs::read_to_string(socket.with_extension("pid")) {
        Ok(pid) => pid.trim().parse().is_ok_and(luna_client::processes::is_alive),
        Err(_) => socket.exists(),
    }
}

/// The VMs and containers of all nodes that `is_wanted` accepts.
pub(crate) fn guests(host: &Host, is_wanted: &dyn Fn(&GuestId) -> bool) -> Result<Vec<Guest>> {
    let list = |directory: &Path| entries(directory).with_context(|| format!("cannot read {}", escaped(directory)));
    let storages = Storages::read(host);
    let own_node = host.root.join("etc/pve");
    let nodes = list(&own_node.join("nodes"))?;
    let mut guests = BTreeMap::new();
    for directory in [&own_node].into_iter().chain(&nodes).flat_map(|node| [node.join("qemu-server"), node.join("lxc")]) {
        for path in list(&directory)? {
            let id = GuestId::of_file(&path).filter(|id| is_wanted(id) && !guests.contains_key(id));
            let Some(id @ GuestId::Proxmox(number)) = id else { continue };
            let bytes = read_file(&path).with_context(|| format!("cannot read {}", escaped(&path)))?;
            if let Some(guest) = bytes.and_then(|bytes| parse(id.clone(), &bytes, &storages)) {
                // The target of a migration has a process too, but does not own the guest yet.
                let is_running = directory.parent() == Some(&own_node) && is_running(host, number);
                let path = firewall_file(host, &id);
                let firewall = read_file(&path).with_context(|| format!("cannot read {}", escaped(&path)))?;
                guests.insert(id, Guest { firewall, is_running, ..guest });
            }
        }
    }
    Ok(guests.into_values().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_is_a_disk_a_medium_or_neither() {
        let storages = Storages::parse("luna: vms\n\tpath /v\ndir: own\n\tpath /o\n\tcontent-dirs iso=/cd\nlvm: lvm\n\tvgname a\n");
        let shown = |path: &Option<PathBuf>| path.as_deref().unwrap_or("-".as_ref()).display().to_string();
        let kind = |disk: &Disk| match (disk.skips_backup, disk.is_optional) {
            (true, _) => "skipped",
            (false, true) => "optional",
            (false, false) => "disk",
        };
        for (line, expected) in [
            ("scsi0: vms:1/a.raw,size=1G", "disk /v/images/1/a.raw"),
            ("scsi0: file=vms:9/base.raw/1/a.qcow2,backup=no", "skipped /v/images/1/a.qcow2"),
            ("rootfs: lvm:a", "disk -"),
            ("mp0: lvm:a,mp=/a", "optional -"),
            ("mp0: lvm:a,mp=/a,backup=1", "disk -"),
            ("mp0: /host/directory,mp=/a", ""),
            ("ide2: vms:iso/cloudinit.iso,media=cdrom", "medium /v/template/iso/cloudinit.iso"),
            ("ide2: own:iso/a.iso,media=cdrom", "medium /o/cd/a.iso"),
            ("ide2: vms:1/vm-1-cloudinit.qcow2,media=cdrom", ""),
            ("ide2: none,media=cdrom", ""),
            ("ide2: cdrom,media=cdrom", ""),
            ("unused0: vms:1/a.raw", ""),
            ("[before]\nscsi0: vms:1/a.raw", ""),
        ] {
            let guest = parse(GuestId::Proxmox(1), format!("memory: 1\n{line}").as_bytes(), &storages).expect("a guest");
            let disks = guest.disks.iter().map(|disk| format!("{} {}", kind(disk), shown(&disk.path)));
            let media = guest.media.iter().map(|medium| format!("medium {}", shown(&medium.path)));
            assert_eq!(String::from_iter(disks.chain(media)), expected, "{line}");
        }
    }
}

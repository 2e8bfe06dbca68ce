//! Gathers the facts for [`luna_ha_core::check`], and keeps the history of the images of each domain in `.luna-protect/images/UUID`.
//!
//! Invariants:
//! - What cannot be read is left out, so no error here refuses a start.
//! - Only the host that runs a domain writes its history, so that needs no lock.

use super::domain::Domain;
use super::keeper::{Keeper, Replace};
use crate::elements::DEVICE_LINKS;
use crate::guest::Disk;
use crate::host::{entries, modified};
use crate::libvirt::{escape, parse_revert};
use crate::pools::pool_definition;
use crate::traits::Requirement;
use anyhow::Result;
use luna_ha_core::{Chain, Change, Facts, Images};
use luna_inventory::jobs::{JobStore, short_hash};
use luna_inventory::vm_files::FileId;
use luna_inventory::vms::Place;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

const DIRECTORY: &str = "images";
const SNAPSHOTS: &str = "var/lib/libvirt/qemu/snapshot";
const HOOKS: &str = "etc/libvirt/hooks";
const SECRETS: &str = "etc/libvirt/secrets";
const ACTIVE_NETWORKS: &str = "run/libvirt/network";
const NETWORK_FILTERS: &str = "etc/libvirt/nwfilter";
/// Local files get their times from a coarser clock.
const CLOCK_TICK_MS: i64 = 50;
/// The daemon learns of the writes to an attached image up to a second later.
const MAX_ATTACHED_DELAY_MS: i64 = 2000;

/// The content of a history.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct History {
    #[serde(flatten)]
    images: Images,
    /// Those of the images that were left. A later overlay may get the same name.
    files: BTreeMap<String, FileId>,
    /// Where the domain has last run.
    host: String,
}

fn file_name(uuid: &str) -> String {
    format!("{DIRECTORY}/{uuid}")
}

fn unix_ms(time: SystemTime) -> Option<i64> {
    time.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_millis().try_into().ok()
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn chains(disks: &[Disk]) -> BTreeMap<String, Chain> {
    let backing_files = |disk: &Disk| disk.backing.iter().map(|layer| text(&layer.path)).collect();
    disks
        .iter()
        .filter_map(|disk| Some((disk.label.clone(), Chain { image: text(disk.image()?), backing_files: backing_files(disk) })))
        .collect()
}

fn remove_history(store: &JobStore, uuid: &str) {
    let _ = fs::remove_file(store.path(&file_name(uuid)));
}

/// For a domain that a recovery has set back on purpose. The drives stay, because HA would otherwise conclude that a run was missed.
pub(crate) fn forget_left_images(store: &JobStore, uuid: &str) {
    let Ok(Some(History { images, .. })) = store.read(&file_name(uuid)) else { return remove_history(store, uuid) };
    let history = History { images: Images { drives: images.drives, ..Images::default() }, ..History::default() };
    if store.write(&file_name(uuid), &history).is_err() {
        remove_history(store, uuid);
    }
}

impl Keeper {
    fn run_history(&self, uuid: &str) -> History {
        self.store.read(&file_name(uuid)).ok().flatten().unwrap_or_default()
    }

    /// A file system that could hang is not asked.
    fn is_missing(&self, path: &Path) -> bool {
        let resolved = self.volume.resolver.resolve(path);
        let may_hang = resolved.place == Place::Foreign && !resolved.path.starts_with("/dev");
        !may_hang && matches!(resolved.path.try_exists(), Ok(false))
    }

    /// Applies [`Images::begin`] or [`Images::observe`] with the live disks of a domain.
    pub fn note_images(&self, domain: &Domain, note: fn(&mut Images, &BTreeMap<String, Chain>)) -> Result<()> {
        let Some(disks) = &domain.live_disks else { return Ok(()) };
        let before = self.run_history(&domain.uuid);
        let mut history = History { host: self.member.clone(), ..before.clone() };
        note(&mut history.images, &chains(disks));
        if history == before {
            return Ok(());
        }
        history.images.left.retain(|image, _| !self.is_missing(Path::new(image)));
        let with_id =
            |image: &String| Some((image.clone(), before.files.get(image).copied().or_else(|| FileId::of(Path::new(image)).ok())?));
        history.files = history.images.left.keys().filter_map(with_id).collect();
        DirBuilder::new().recursive(true).mode(0o700).create(self.store.path(DIRECTORY))?;
        self.store.write(&file_name(&domain.uuid), &history)
    }

    /// Deletes the history of an undefined domain, unless it has left an image. It may be on its way to another host.
    pub fn forget_images(&self, uuid: &str) {
        if self.run_history(uuid).images.left.is_empty() {
            remove_history(&self.store, uuid);
        }
    }

    /// Whether it has run nowhere else since it ran on this host, and has not been restored either.
    pub fn has_last_run(&self, uuid: &str) -> bool {
        self.run_history(uuid).host == self.member
    }

    /// The [`drive_hashes`](super::drive_hashes) of the last run that the history knows.
    pub fn last_drives(&self, uuid: &str) -> BTreeMap<String, String> {
        self.run_history(uuid).images.drives.into_iter().map(|(drive, image)| (drive, short_hash(&[&image]))).collect()
    }

    /// Whether `virsh snapshot-revert` explains the return to an image, so that the writes to its successor are given up on purpose.
    ///
    /// libvirt does not tell its hook why it starts QEMU. During a revert, it has yet to write the definition. After one, it has rewritten
    /// the file of the snapshot.
    fn is_reverted_to(&self, domain: &Domain, image: &Path, successor: &Path) -> bool {
        let is_defined = domain.defined_disks.iter().any(|disk| disk.image() == Some(image));
        let is_image = |other: &PathBuf| other == image;
        entries(&self.host.root.join(SNAPSHOTS).join(&domain.name)).unwrap_or_default().iter().any(|file| {
            let Some(revert) = fs::read_to_string(file).ok().and_then(|xml| parse_revert(&self.host, &xml)) else { return false };
            let is_reused = revert.reused_images.iter().any(is_image);
            if is_defined {
                is_reused && revert.is_current && modified(file) > successor.metadata().and_then(|metadata| metadata.modified()).ok()
            } else {
                is_reused || revert.interim_images.iter().any(is_image)
            }
        })
    }

    /// What a start with these writable disks could damage.
    pub fn facts(&self, domain: &Domain, disks: &[Disk]) -> Facts {
        let resolved = |path: &Path| text(&self.resolve(path));
        let History { images, files, .. } = self.run_history(&domain.uuid);
        let is_replaced = |image: &String| files.get(image).is_some_and(|id| FileId::of(Path::new(image)).is_ok_and(|now| now != *id));
        // Another file system may be another Luna volume. If it hangs, so would the start.
        let left =
            images.left.into_iter().filter(|(image, successor)| !disks.is_empty() && Path::new(successor).exists() && !is_replaced(image));
        let is_used = |image: &Path| disks.iter().any(|disk| disk.image() == Some(image));
        let is_reverted = |image: &Path, successor: &Path| is_used(image) && self.is_reverted_to(domain, image, successor);
        let left = left.filter(|(image, successor)| !is_reverted(Path::new(image), Path::new(successor)));
        let saved_memory_ms = domain.saved_memory(&self.host).and_then(|file| unix_ms(modified(&file)?));
        let last_write = |disk: &Disk| {
            let delay_ms = if Path::new(&disk.source).starts_with(DEVICE_LINKS) { MAX_ATTACHED_DELAY_MS } else { CLOCK_TICK_MS };
            let metadata = disk.image()?.metadata().ok().filter(|metadata| metadata.is_file())?;
            Some(Change { time_ms: unix_ms(metadata.modified().ok()?)? - delay_ms, image: text(disk.image()?) })
        };
        let private_disks = disks.iter().filter(|disk| !disk.is_shareable);
        Facts {
            images: disks.iter().filter_map(Disk::image).map(resolved).collect(),
            left_images: left.map(|(image, successor)| (resolved(Path::new(&image)), successor)).collect(),
            has_older_definition: self.has_later_definition(domain).unwrap_or(false),
            last_change: saved_memory_ms.and_then(|_| private_disks.filter_map(last_write).max()),
            saved_memory_ms,
            ..Facts::default()
        }
    }

    /// See [`Facts::has_older_firmware`]. What this host has saved and then deleted does not count.
    pub fn has_older_firmware(&self, domain: &Domain) -> bool {
        self.firmware_updates(domain, Replace::OutdatedUnlessDeleted).is_ok_and(|updates| !updates.is_empty())
    }

    /// An ephemeral secret has no file.
    fn lacks_secret(&self, name: &str) -> bool {
        let files = entries(&self.host.root.join(SECRETS)).unwrap_or_default();
        let is_its_file = |file: &PathBuf| file.file_stem().is_some_and(|uuid| uuid.eq_ignore_ascii_case(name));
        let has_its_usage = |file: &PathBuf| fs::read_to_string(file).is_ok_and(|xml| xml.contains(&format!(">{}<", escape(name))));
        let is_stored = files.iter().any(is_its_file) || files.iter().any(has_its_usage);
        !is_stored && self.host.ask_virsh(&["secret-list", "--ephemeral"]).is_ok_and(|list| !list.contains(name))
    }

    /// The requirements of a domain, without the endpoints that a hook of the administrator may create at each start.
    fn requirements<'a>(&self, domain: &'a Domain) -> impl Iterator<Item = &'a Requirement> {
        let hooks = self.host.root.join(HOOKS);
        let has_other_hooks = move || {
            hooks.join("qemu").exists() || entries(&hooks.join("qemu.d")).unwrap_or_default().iter().any(|hook| !hook.ends_with("luna"))
        };
        let is_endpoint =
            |requirement: &Requirement| matches!(requirement, Requirement::Socket(_) | Requirement::Pipe(_) | Requirement::Tap(_));
        domain.traits().requirements.iter().filter(move |requirement| !(is_endpoint(requirement) && has_other_hooks()))
    }

    /// A file, storage pool or secret of the definition that this host lacks. It does not look for the files that are known to exist.
    pub fn missing_file(&self, domain: &Domain, is_known: impl Fn(&Path) -> bool) -> Option<String> {
        self.requirements(domain).find_map(|requirement| match requirement {
            Requirement::Path(path) | Requirement::Socket(path) if !is_known(path) && self.is_missing(path) => Some(text(path)),
            Requirement::Pipe(path) if self.is_missing(path) && self.is_missing(&path.with_added_extension("in")) => Some(text(path)),
            Requirement::Pool(name) if pool_definition(&self.host, name).is_none() => Some(format!("the storage pool {name}")),
            Requirement::Secret(name) if self.lacks_secret(name) => Some(format!("the secret {name}")),
            _ => None,
        })
    }

    /// An interface or a network filter that this host lacks, or a network of libvirt that is not active on it.
    pub fn missing_network(&self, domain: &Domain) -> Option<String> {
        // sysfs may show another network namespace.
        let table = fs::read_to_string("/proc/thread-self/net/dev").ok()?;
        let has_interface = |name: &str| table.lines().filter_map(|line| line.split_once(':')).any(|(own, _)| own.trim() == name);
        let has_file = |directory: &str, name: &str| self.host.root.join(format!("{directory}/{name}.xml")).exists();
        self.requirements(domain).find_map(|requirement| match requirement {
            Requirement::Interface(name) | Requirement::Tap(name) if !has_interface(name) => Some(name.clone()),
            Requirement::Network(name) if !has_file(ACTIVE_NETWORKS, name) => Some(name.clone()),
            Requirement::NetworkFilter(name) if !has_file(NETWORK_FILTERS, name) => Some(format!("filter {name}")),
            _ => None,
        })
    }
}

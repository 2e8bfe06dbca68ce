//! Finds the VMs on datastores by searching for `.vmx` files.

use super::{
    disk::{Disk, Obstacle},
    hardware::{self, Slot},
    old_lun::OldDatastore,
    settings::Settings,
    text::{printable, safe_name},
};
use anyhow::{Context, Result, bail, ensure};
use luna_client::progress::warn;
use luna_descriptors::vmdk::Descriptor;
use luna_vmfs::{Entry, File, Kind, MAX_DIRECTORY_ENTRIES};
use percent_encoding::percent_decode_str;
use std::collections::BTreeSet;

/// VMware puts a VM's directory directly below the root, but administrators and other products add a few levels.
const MAX_DEPTH: usize = 4;
/// The extensions of the configuration files of VMs and templates.
const EXTENSIONS: [&str; 2] = [".vmx", ".vmtx"];

pub(super) struct Vm<'a> {
    pub(super) store: &'a OldDatastore<'a>,
    /// The path of the `.vmx` file, relative to the root of the datastore.
    pub(super) path: String,
    /// The display name in VMware.
    pub(super) name: String,
    pub(super) settings: Settings,
}

/// The VMs that were found, and errors for the entries that could not be read.
#[derive(Default)]
pub(super) struct Inventory<'a> {
    pub(super) vms: Vec<Vm<'a>>,
    pub(super) errors: Vec<String>,
    seen: BTreeSet<(&'a str, u64)>,
}

impl<'a> Inventory<'a> {
    pub(super) fn on(stores: &'a [OldDatastore<'a>]) -> Result<Self> {
        let mut found = Self::default();
        for store in stores {
            let searched = store.root().and_then(|root| found.search(store, &root, ""));
            searched.with_context(|| format!("cannot read {} reliably", printable(store.label())))?;
        }
        found.vms.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(found)
    }

    /// Searches `dir` recursively. Its `path` is empty or ends with a slash.
    fn search(&mut self, store: &'a OldDatastore<'a>, dir: &File, path: &str) -> luna_vmfs::Result<()> {
        // a damaged directory can contain itself
        if path.matches('/').count() > MAX_DEPTH || !self.seen.insert((store.uuid(), dir.id.address)) {
            return Ok(());
        }
        for entry in store.entries(dir)? {
            let path = format!("{path}{}", entry.name);
            if self.seen.len() + self.vms.len() + self.errors.len() > MAX_DIRECTORY_ENTRIES {
                break;
            }
            if let Err(e) = self.visit(store, &entry, &path) {
                self.errors.push(printable(&format!("cannot read [{}] {path}: {e}", store.label())));
            }
        }
        Ok(())
    }

    fn visit(&mut self, store: &'a OldDatastore<'a>, entry: &Entry, path: &str) -> luna_vmfs::Result<()> {
        let stem = EXTENSIONS.iter().find_map(|extension| entry.name.strip_suffix(extension));
        match (entry.kind, stem) {
            (Kind::Directory, _) => self.search(store, &store.file(entry)?, &format!("{path}/"))?,
            (Kind::Regular, Some(stem)) => {
                let file = store.file(entry)?;
                if self.seen.insert((store.uuid(), file.id.address)) {
                    let settings = Settings::parse(&store.read(&file)?);
                    let name = settings.get("displayname").map_or(stem.into(), |name| percent_decode_str(name).decode_utf8_lossy());
                    self.vms.push(Vm { store, path: path.into(), name: display_name(&name), settings });
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The `--vm` argument that selects this VM: its name, or its path if the name is ambiguous or looks like an option.
    pub(super) fn selector_for(&self, vm: &Vm<'_>) -> String {
        let is_clear = !vm.name.starts_with('-') && self.vms.iter().filter(|m| m.matches_name(&vm.name)).count() == 1;
        if is_clear { vm.name.clone() } else { self.path_of(vm) }
    }

    /// The datastore path of a VM. If labels are not unique, the path contains the datastore's UUID instead.
    fn path_of(&self, vm: &Vm<'_>) -> String {
        let path = vm.datastore_path();
        if self.vms.iter().filter(|other| other.matches_name(&path)).count() == 1 { path } else { vm.source() }
    }

    /// Whether the `--vm` argument matches any VM.
    pub(super) fn has(&self, word: &str) -> bool {
        self.vms.iter().any(|vm| vm.matches_name(word))
    }

    /// The VM that the `--vm` argument selects.
    pub(super) fn choose(self, word: &str) -> Result<Vm<'a>> {
        let matching: Vec<_> = self.vms.iter().filter(|vm| vm.matches_name(word)).collect();
        if matching.len() > 1 {
            let paths: Vec<_> = matching.iter().map(|vm| luna_client::paste::word(&self.path_of(vm))).collect();
            bail!("several VMs are named {word}; pass one of these to --vm: {}", paths.join(", "));
        }
        let errors = self.errors.first().map_or_default(|error| format!(" ({error})"));
        self.vms
            .into_iter()
            .find(|vm| vm.matches_name(word))
            .with_context(|| format!("no VM is named {word}{errors}; omit --vm and the directory to list the VMs"))
    }
}

/// Replaces the characters that a terminal or XML cannot take.
fn display_name(name: &str) -> String {
    printable(name).replace(['\u{fffe}', '\u{ffff}'], "?")
}

impl Vm<'_> {
    pub(super) fn dir(&self) -> &str {
        self.path.rsplit_once('/').map_or("", |(dir, _)| dir)
    }

    fn matches_name(&self, word: &str) -> bool {
        self.name == display_name(word) || self.dir() == word || self.path == word || self.datastore_path() == word || self.source() == word
    }

    /// The path of the `.vmx` file in VMware's notation.
    pub(super) fn datastore_path(&self) -> String {
        format!("[{}] {}", self.store.label(), self.path)
    }

    /// The path of the `.vmx` file with the datastore's UUID, which identifies the VM.
    pub(super) fn source(&self) -> String {
        format!("/vmfs/volumes/{}/{}", self.store.uuid(), self.path)
    }

    /// The serial number that the guest sees for one of its disks, if it sees any.
    pub(super) fn serial_of(&self, stores: &[OldDatastore<'_>], disk: &Disk) -> Result<Option<String>> {
        if !hardware::shows_disk_uuids(&self.settings) {
            return Ok(None);
        }
        let missing = || format!("{} no longer exists", disk.path);
        let mut parts = disk.path.trim_start_matches("/vmfs/volumes/").split('/');
        let uuid = parts.next();
        let store = stores.iter().find(|store| Some(store.uuid()) == uuid).with_context(missing)?;
        let file = super::disk::find(store, &parts.collect::<Vec<_>>())?.with_context(missing)?;
        Ok(hardware::serial(&Descriptor::parse(&store.read(&file)?)))
    }

    /// The usual name of the libvirt domain and of its files.
    pub(super) fn short_name(&self) -> String {
        safe_name(&self.name)
    }

    /// Reads all disks of the VM, with the boot disk first.
    pub(super) fn disks(&self, stores: &[OldDatastore<'_>]) -> Vec<(Slot, Result<Disk, Obstacle>)> {
        let read = |slot: Slot| {
            let disk = Disk::read(stores, (self.store, self.dir()), &slot.file);
            (slot, disk)
        };
        hardware::slots(&self.settings).into_iter().map(read).collect()
    }

    /// A reason why none of the VM's disks can be imported, if there is one.
    pub(super) fn obstacle(&self, disks: &[(Slot, Result<Disk, Obstacle>)]) -> Option<String> {
        let any = |wanted: fn(&Obstacle) -> bool| disks.iter().filter_map(|(_, disk)| disk.as_ref().err()).find(|o| wanted(o));
        let garbled = any(|o| matches!(o, Obstacle::Missing(name) if !name.is_ascii()));
        if let (Some(error), Some(missing)) = (&self.settings.encoding_error, garbled) {
            return Some(format!("has a .vmx file in the wrong encoding: {error}, and {missing}; correct its line '.encoding'"));
        }
        let suspended = || "is suspended; resume it in VMware, and shut it down".to_owned();
        let of_disks = any(|o| matches!(o, Obstacle::InUse(_))).or(any(|o| matches!(o, Obstacle::Snapshots)));
        let no_disk = || disks.is_empty().then(|| "has no disk".into());
        of_disks.map(Obstacle::to_string).or_else(|| self.settings.get("checkpoint.vmstate").map(|_| suspended())).or_else(no_disk)
    }

    /// The disks to import: all, or those that `only` names.
    pub(super) fn ready_disks(&self, stores: &[OldDatastore<'_>], only: &[String]) -> Result<Vec<(Slot, Disk)>> {
        let mut disks = self.disks(stores);
        let name = &self.name;
        if let Some(obstacle) = self.obstacle(&disks) {
            bail!("{name} {obstacle}");
        }
        let matches_name = |slot: &Slot, word: &str| [slot.name.as_str(), slot.file_name(), slot.stem()].contains(&word);
        let all: Vec<_> = disks.iter().map(|(slot, _)| format!("{} ({})", printable(slot.file_name()), slot.name)).collect();
        for word in only {
            ensure!(disks.iter().any(|(slot, _)| matches_name(slot, word)), "{name} has no disk {word}; it has {}", all.join(", "));
        }
        disks.retain(|(slot, _)| only.is_empty() || only.iter().any(|word| matches_name(slot, word)));
        if disks.len() < all.len() {
            warn(format!("--only selects {} of the disks of {name}: {}", disks.len(), all.join(", ")));
        }
        let others = if disks.iter().any(|(_, disk)| disk.is_ok()) { "; use --only DISK to import the other disks" } else { "" };
        let ready = |(slot, disk): (Slot, Result<Disk, Obstacle>)| Ok((slot, disk.map_err(|o| anyhow::anyhow!("{name}: {o}{others}"))?));
        disks.into_iter().map(ready).collect()
    }
}

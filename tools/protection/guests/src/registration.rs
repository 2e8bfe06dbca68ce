//! Gives a restored definition back to its platform.
//!
//! Invariants:
//! - Nothing that the platform has is replaced, because it may be newer, or belong to another guest with the same ID.
//! - No guest is started.

use crate::guest::{Guest, GuestId};
use crate::host::{Host, read_file, replace};
use crate::libvirt::{self, View};
use crate::proxmox::{self, Storages};
use crate::{firmware, platforms};
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::{escaped, lossy_path};
use luna_client::progress;
use luna_client::snapshots::names::dir_of;
use luna_client::temporary::Scratch;
use serde::Serialize;
use std::fmt;
use std::fs::{self, DirBuilder, File};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Component, Path, PathBuf};

/// These refer to snapshots, to saved memory or to a task of the past, none of which is restored.
const STALE_KEYS: [&str; 5] = ["parent", "lock", "vmstate", "snapstate", "snaptime"];
/// Saved memory has its machine type and CPU in keys that begin with this.
const STALE_KEY_PREFIX: &str = "running";
const LIBVIRT_STATE_DIRECTORY: &str = "var/lib/libvirt";
/// The copy is hidden, so that no job takes it for a file of the VM.
const COPY_PREFIX: &str = ".restored-";

/// How the platform on this host stands to a restored guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Standing {
    /// It does not know the guest.
    Unknown,
    /// It has just been given the definition.
    Registered,
    /// It already has this definition.
    Unchanged,
    /// It has another definition for this ID or name.
    Different,
}

/// What has become of one definition.
#[derive(Debug, Serialize)]
pub struct Registration {
    /// Its ID in Proxmox VE, or its name in libvirt.
    pub guest: String,
    /// What remains to be done.
    pub state: Standing,
    /// A file that the platform accepts as it is.
    #[serde(serialize_with = "lossy_path")]
    pub definition: PathBuf,
}

impl fmt::Display for Registration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let definition = escaped(&self.definition);
        write!(f, "guest {} ", escaped(&self.guest))?;
        match self.state {
            Standing::Unknown => write!(f, "is not defined on this host; its definition is {definition}, which --register installs"),
            Standing::Registered => f.write_str("is now defined on this host"),
            Standing::Unchanged => f.write_str("already has the restored definition"),
            Standing::Different => write!(f, "keeps its current definition, which differs from the restored one in {definition}"),
        }
    }
}

/// The files of a VM after a restore or a failover.
pub struct RestoredFiles<'a> {
    /// Where they are.
    pub paths: Vec<&'a Path>,
    /// Reads the one with this index from the backup or the recovery point. On the volume, the service may have replaced it already.
    pub read: &'a dyn Fn(usize) -> Result<Vec<u8>>,
    /// Some of them existed with other content, so another host may have a newer definition.
    pub has_replaced: bool,
}

fn key_of(line: &[u8]) -> &str {
    line.split(|byte| *byte == b':').next().and_then(|key| str::from_utf8(key).ok()).unwrap_or_default()
}

fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split_inclusive(|byte| *byte == b'\n')
}

/// The definition with which the guest boots from its restored disks.
fn bootable(guest: &Guest) -> Vec<u8> {
    if matches!(guest.id, GuestId::Libvirt(_)) {
        return guest.configuration.clone();
    }
    let current = lines(&guest.configuration).take_while(|line| !line.starts_with(b"["));
    current.filter(|line| !STALE_KEYS.contains(&key_of(line)) && !key_of(line).starts_with(STALE_KEY_PREFIX)).flatten().copied().collect()
}

/// A new ID tells the guest that it has been set back in time. `vmgenid: 0` turns that off.
fn with_generation_id(definition: &[u8], id: u128) -> Vec<u8> {
    let hex = format!("{id:032x}");
    let renewed = format!("vmgenid: {}-{}-{}-{}-{}\n", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]);
    lines(definition)
        .flat_map(|line| if key_of(line) == "vmgenid" && line.contains(&b'-') { renewed.as_bytes() } else { line })
        .copied()
        .collect()
}

fn is_equivalent(one: &Guest, other: &Guest) -> bool {
    with_generation_id(&bootable(one), 0).trim_ascii() == with_generation_id(&bootable(other), 0).trim_ascii()
}

fn keep_copy(path: &Path, content: &[u8]) -> Result<PathBuf> {
    let copy = path.with_file_name(format!("{COPY_PREFIX}{}", path.file_name().unwrap_or_default().display()));
    replace(&copy, content, None).with_context(|| format!("cannot write {}", escaped(&copy)))?;
    Ok(copy)
}

impl Host {
    /// Compares the restored definitions with those of the platform. With `registers`, it defines the guests that are unknown.
    pub fn reconcile(&self, files: &RestoredFiles<'_>, registers: bool) -> Result<Vec<Registration>> {
        let storages = Storages::read(self);
        let mut registrations = Vec::new();
        for (index, path) in files.paths.iter().enumerate() {
            let Some(id) = GuestId::of_file(path) else { continue };
            let bytes = (files.read)(index)?;
            let guest = match &id {
                GuestId::Proxmox(_) => proxmox::parse(id, &bytes, &storages),
                GuestId::Libvirt(name) => str::from_utf8(&bytes).ok().and_then(|text| libvirt::parse(self, name, text)),
            };
            // A copy of a VM also has the definition of its original.
            let has_disk = |guest: &Guest| guest.disks.iter().flat_map(|disk| &disk.path).any(|disk| files.has_like(disk));
            if let Some(guest) = guest.filter(|guest| files.has_description_of(path) || has_disk(guest)) {
                let context = || format!("cannot hand the definition of {} to its platform", guest.id);
                registrations.push(self.reconcile_guest(&guest, path, files, registers).with_context(context)?);
            }
        }
        if registers && registrations.is_empty() {
            progress::warn(format!(
                "no definition was saved with {}, so no guest is registered",
                files.paths.first().map(escaped).unwrap_or_default()
            ));
        }
        Ok(registrations)
    }

    fn reconcile_guest(&self, guest: &Guest, path: &Path, files: &RestoredFiles<'_>, registers: bool) -> Result<Registration> {
        let mut errors = Vec::new();
        let current = platforms::guests(self, View::Defined, Some(&guest.id), &mut errors).pop();
        let content = bootable(guest);
        let state = match &current {
            Some(current) if is_equivalent(current, guest) => Standing::Unchanged,
            Some(_) => Standing::Different,
            None if registers => Standing::Registered,
            None => Standing::Unknown,
        };
        let may_be_overwritten = state == Standing::Different || files.has_replaced;
        let needs_copy = state != Standing::Unchanged && (may_be_overwritten || read_file(path)?.as_ref() != Some(&content));
        let definition = if needs_copy { keep_copy(path, &content)? } else { path.to_owned() };
        let shares_disk = |current: &Guest| current.disks.iter().any(|disk| guest.disks.iter().any(|own| own.source == disk.source));
        ensure!(
            !registers || current.as_ref().is_none_or(shares_disk),
            "a guest with that ID or name exists, but uses other disks; define this one yourself from {}",
            escaped(&definition)
        );
        self.restore_firmware(guest, path, files, registers && state != Standing::Different)?;
        if state == Standing::Registered {
            errors.into_iter().try_for_each(Err)?;
            self.define(guest, &content)?;
        }
        Ok(Registration { guest: guest.names().swap_remove(0), state, definition })
    }

    fn define(&self, guest: &Guest, content: &[u8]) -> Result<()> {
        if matches!(guest.id, GuestId::Libvirt(_)) {
            let scratch = Scratch::create()?;
            let file = scratch.path().join("domain.xml");
            fs::write(&file, content)?;
            return self.ask_virsh(&["define", &file.to_string_lossy()]).map(drop);
        }
        let is_container = guest.disks.iter().any(|disk| disk.label == "rootfs");
        let path = self.root.join("etc/pve").join(if is_container { "lxc" } else { "qemu-server" }).join(guest.id.file_name());
        ensure!(dir_of(&path).exists(), "this host is no Proxmox VE node");
        let written = File::create_new(&path).and_then(|mut file| file.write_all(&with_generation_id(content, fastrand::u128(..))));
        written.with_context(|| format!("cannot create {}", escaped(&path)))
    }

    /// Puts the UEFI variables and the TPM state where libvirt expects them, if they are not there.
    fn restore_firmware(&self, guest: &Guest, definition: &Path, files: &RestoredFiles<'_>, may_install: bool) -> Result<()> {
        let prefix = format!("{}.", definition.display());
        for (index, path) in files.paths.iter().enumerate() {
            let Some(suffix) = path.to_str().and_then(|path| path.strip_prefix(&prefix)) else { continue };
            let Some(target) = guest.states.iter().find_map(|state| firmware::original_of(state, suffix)) else { continue };
            if files.paths.contains(&target.as_path()) {
                continue;
            }
            let content = (files.read)(index)?;
            // Whoever can write to the backup has chosen this path.
            let is_usual =
                target.starts_with(self.root.join(LIBVIRT_STATE_DIRECTORY)) && target.components().all(|part| part != Component::ParentDir);
            match read_file(&target) {
                Ok(Some(current)) if current == content => {}
                Ok(None) if may_install && is_usual => {
                    DirBuilder::new().recursive(true).mode(0o711).create(dir_of(&target))?;
                    replace(&target, &content, None).with_context(|| format!("cannot write {}", escaped(&target)))?;
                }
                Ok(None) if may_install => {
                    bail!("copy {} to {} first, which is outside libvirt's directory", escaped(path), escaped(&target))
                }
                _ => progress::warn(format!(
                    "{} is missing or has changed; if {} does not boot, put {} in its place",
                    escaped(&target),
                    guest.id,
                    escaped(keep_copy(path, &content)?)
                )),
            }
        }
        Ok(())
    }
}

impl RestoredFiles<'_> {
    /// The volume may have had another mount point, and this host may not know its storage.
    fn has_like(&self, disk: &Path) -> bool {
        self.paths.iter().any(|path| path.iter().rev().zip(disk.iter().rev()).take(2).all(|(own, other)| own == other))
    }

    fn has_description_of(&self, definition: &Path) -> bool {
        let Ok((store, path)) = luna_client::jobs::JobStore::holding(definition) else { return false };
        let description = format!("{}{}", path.display(), luna_client::vms::description::DESCRIPTION_SUFFIX);
        luna_client::vms::Description::read(&store.root, description.as_ref()).is_some()
    }
}

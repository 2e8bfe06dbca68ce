//! Hands definitions and firmware state to the platform on this host.

use super::{configuration, domain};
use crate::guest::{Guest, GuestId};
use crate::host::{Host, LOCAL_URI, entries, read_file, replace};
use crate::proxmox;
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::replacement::{DEFAULT_MODE, Durability, LockCheck, Replacement};
use luna_client::snapshots::names::dir_of;
use luna_client::temporary::Scratch;
use luna_recovery::{Identity, Platform};
use std::fs::{self, DirBuilder, File};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::Path;
use std::time::Duration;

/// For its first domain, libvirt probes the capabilities of QEMU.
const DEFINE_TIMEOUT: Duration = Duration::from_mins(2);

pub(super) fn identity(id: &GuestId, uuid: Option<&str>) -> Identity {
    let (platform, name) = match id {
        GuestId::Proxmox(id) => (Platform::Proxmox, id.to_string()),
        GuestId::Libvirt(name) => (Platform::Libvirt, name.clone()),
    };
    Identity { platform, name, uuid: uuid.map(String::from) }
}

impl Guest {
    pub(super) fn identity(&self) -> Identity {
        match self.id {
            GuestId::Proxmox(_) => identity(&self.id, proxmox::smbios_uuid(&self.configuration).as_deref()),
            GuestId::Libvirt(_) => identity(&self.id, self.uuid.as_deref()),
        }
    }

    /// Its definition with another generation ID, if it has one.
    pub(super) fn with_generation_id(&self, id: &str) -> Option<Vec<u8>> {
        match self.id {
            GuestId::Proxmox(_) => configuration::with_generation_id(&self.configuration, id),
            GuestId::Libvirt(_) => domain::with_generation_id(&self.configuration, id),
        }
    }

    pub(super) fn is_equivalent(&self, other: &Self) -> bool {
        let normalized = |guest: &Self| {
            let text = guest.with_generation_id("0").unwrap_or_else(|| guest.configuration.clone());
            if matches!(guest.id, GuestId::Proxmox(_)) { configuration::without_identity(&configuration::bootable(&text)) } else { text }
        };
        normalized(self).trim_ascii() == normalized(other).trim_ascii()
    }
}

impl Host {
    /// Defines a guest that this platform does not have.
    pub(crate) fn define(&self, guest: &Guest, content: &[u8]) -> Result<()> {
        if matches!(guest.id, GuestId::Libvirt(_)) {
            let scratch = Scratch::create()?;
            let file = scratch.path().join("domain.xml");
            fs::write(&file, content)?;
            return self.virsh(&["define", &file.to_string_lossy()], DEFINE_TIMEOUT).map(drop);
        }
        let path = self.root.join("etc/pve").join(directory_name(guest)).join(guest.id.file_name());
        ensure!(dir_of(&path).exists(), "this host is no Proxmox VE node");
        File::create_new(&path).and_then(|mut file| file.write_all(content)).with_context(|| format!("cannot create {}", escaped(&path)))
    }

    pub(crate) fn refresh_pools(&self, guest: &Guest) -> Result<()> {
        self.refresh_pools_of(LOCAL_URI, &guest.traits.pool_volumes).with_context(|| format!("{} cannot start", guest.id))
    }

    /// Replaces the definition of a guest. One of Proxmox VE stays on its node.
    pub(super) fn redefine(&self, present: &Guest, content: &[u8]) -> Result<()> {
        if matches!(present.id, GuestId::Libvirt(_)) {
            return self.define(present, content);
        }
        if let Some(lock) = configuration::setting(&present.configuration, "lock").filter(|lock| *lock != "suspended") {
            bail!("Proxmox VE has locked it ({}); wait for that task, or unlock the guest", escaped(lock));
        }
        let own_node = self.root.join("etc/pve");
        let nodes = entries(&own_node.join("nodes"))?;
        let mut paths = [&own_node].into_iter().chain(&nodes).map(|node| node.join(directory_name(present)).join(present.id.file_name()));
        let is_unchanged = |path: &Path| read_file(path).ok().flatten().as_ref() == Some(&present.configuration);
        let path = paths.find(|path| is_unchanged(path)).context("its configuration has just been changed")?;
        write_cluster_file(&path, content)
    }
}

/// Creates or replaces a file below `/etc/pve`, which has neither permissions nor locks.
pub(super) fn write_cluster_file(path: &Path, content: &[u8]) -> Result<()> {
    let temporary = path.with_added_extension(format!("tmp.{}", std::process::id()));
    let context = || format!("cannot write {}", escaped(path));
    let mut new = Replacement::named(temporary, DEFAULT_MODE).with_context(context)?;
    new.file().write_all(content).with_context(context)?;
    new.commit(path, Durability::Unsynced, LockCheck::Skip).with_context(context)
}

fn directory_name(guest: &Guest) -> &'static str {
    if guest.is_container() { "lxc" } else { "qemu-server" }
}

/// A replaced file keeps its owner and its permissions, because libvirt may be configured not to set those.
pub(crate) fn write_firmware(path: &Path, content: &[u8]) -> Result<()> {
    let directory = dir_of(path);
    DirBuilder::new().recursive(true).mode(0o711).create(directory)?;
    let old = path.metadata().ok();
    let owner = old.clone().map_or_else(|| directory.metadata(), Ok)?;
    replace(path, content, None)?;
    chown(path, Some(owner.uid()), Some(owner.gid()))?;
    old.map(|old| fs::set_permissions(path, old.permissions())).transpose()?;
    // The two directories of a TPM may be new.
    Ok(directory.ancestors().take(3).try_for_each(|above| File::open(above)?.sync_all())?)
}

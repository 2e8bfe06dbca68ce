//! Which hosts run the service. Each one leaves a note on the volume, because a lock would keep the mount busy.

use anyhow::{Context, Result};
use luna_client::daemon;
use luna_client::snapshots::users::openers;
use luna_inventory::jobs::JobStore;
use luna_inventory::vm_files::VmFiles;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const SUFFIX: &str = ".host";
/// The note of `--run` and `--now`, which a host may use instead of the service.
const RUN_SUFFIX: &str = ".run";
/// A daily job is late after this time.
const MAX_RUN_AGE_MS: u64 = 36 * 3_600_000;
/// How often a service renews its note.
pub(crate) const RENEWAL_MS: u64 = 60_000;
const MAX_AGE_MS: u64 = 3 * RENEWAL_MS;

#[derive(Serialize, Deserialize)]
pub(crate) struct Presence {
    pub slot: u16,
    pub host: String,
    pub time_ms: i64,
}

impl Presence {
    pub(crate) fn announce(&self, store: &JobStore) -> Result<()> {
        store.write(&format!("{}{SUFFIX}", self.slot), self)
    }

    pub(crate) fn announce_run(store: &JobStore, time_ms: i64) -> Result<()> {
        let status = daemon::status(&store.root)?;
        let own =
            status.members.iter().find(|member| Some(member.slot) == status.slot).context("this host is not a member of the cluster")?;
        store.write(&format!("{}{RUN_SUFFIX}", own.slot), &Self { slot: own.slot, host: own.name.clone(), time_ms })
    }

    /// The services that have been seen recently.
    pub(crate) fn all(store: &JobStore, now_ms: i64) -> Result<Vec<Self>> {
        Self::read(store, SUFFIX, MAX_AGE_MS, now_ms)
    }

    fn read(store: &JobStore, suffix: &str, max_age_ms: u64, now_ms: i64) -> Result<Vec<Self>> {
        let notes = store.names(suffix)?.into_iter().filter_map(|name| store.read::<Self>(&name).ok()?);
        Ok(notes.filter(|note| note.time_ms.abs_diff(now_ms) <= max_age_ms).collect())
    }
}

/// The hosts that save no definitions, and the images that they have open.
#[derive(Default)]
pub(crate) struct Unattended {
    /// By their slots.
    pub hosts: BTreeMap<u16, String>,
    /// The host that writes each inode, or `None` if these hosts only read it.
    open: BTreeMap<u64, Option<String>>,
}

impl Unattended {
    pub(crate) fn find(store: &JobStore, now_ms: i64) -> Result<Self> {
        let mut notes = Presence::all(store, now_ms)?;
        notes.extend(Presence::read(store, RUN_SUFFIX, MAX_RUN_AGE_MS, now_ms)?);
        let status = daemon::status(&store.root)?;
        let members = status.members.iter().filter(|member| notes.iter().all(|note| note.host != member.name));
        let mut found = Self { hosts: members.map(|member| (member.slot, member.name.clone())).collect(), ..Self::default() };
        if found.hosts.is_empty() {
            return Ok(found);
        }
        for disk in daemon::disks(&store.root)?.disks {
            let Some(host) = found.hosts.get(&disk.slot) else { continue };
            let writer = found.open.entry(disk.inode).or_default();
            if disk.writers > 0 {
                *writer = Some(host.clone());
            }
        }
        Ok(found)
    }

    /// The one that runs this VM, if any.
    pub(crate) fn host_of(&self, store: &JobStore, vm: &VmFiles) -> Option<String> {
        let mut open = vm.disks().map(|disk| disk.id.inode).filter(|inode| self.open.contains_key(inode));
        let writer = vm.disks().find_map(|disk| self.open.get(&disk.id.inode)?.clone());
        if writer.is_some() || vm.definition.is_none() {
            return writer;
        }
        // QEMU may only read the disks of a paused guest, but so does a program that copies them.
        let users = openers(&store.root, open.next()?).ok()?.hosts.into_iter();
        let running = users.filter(|user| user.processes.iter().any(|process| process.vm.is_some()));
        running.map(|user| user.host).find(|host| self.hosts.values().any(|unattended| unattended == host))
    }
}

//! Which hosts run the service. Each one leaves a note on the volume, because a lock would keep the mount busy.

use anyhow::{Context, Result};
use luna_client::daemon;
use luna_client::jobs::JobStore;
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

    /// The images that are written on hosts that save no definitions, by their inodes, each with the name of such a host.
    pub(crate) fn unattended_writers(store: &JobStore, now_ms: i64) -> Result<BTreeMap<u64, String>> {
        let mut notes = Self::all(store, now_ms)?;
        notes.extend(Self::read(store, RUN_SUFFIX, MAX_RUN_AGE_MS, now_ms)?);
        let status = daemon::status(&store.root)?;
        let unattended = status.members.iter().filter(|member| notes.iter().all(|note| note.host != member.name));
        let hosts: BTreeMap<u16, &String> = unattended.map(|member| (member.slot, &member.name)).collect();
        if hosts.is_empty() {
            return Ok(BTreeMap::new());
        }
        let written = daemon::disks(&store.root)?.disks.into_iter().filter(|disk| disk.writers > 0);
        Ok(written.filter_map(|disk| Some((disk.inode, (*hosts.get(&disk.slot)?).clone()))).collect())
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

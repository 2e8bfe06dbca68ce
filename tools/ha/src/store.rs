//! `.luna-protect/ha` at the root of a volume. The definitions and the firmware state are in the store of [`luna_guests`] beside it.
//!
//! ```text
//! policy                 exists while HA is enabled
//! vms/UUID               the record of a VM
//! hosts/SLOT             the presence of a service
//! hosts/SLOT.refusals    the VMs that this host would not start, if there are any
//! changes                a random number that changes with any of them, so that a service polls only this file
//! ```

use crate::fixed_file::{self, Content, FixedFile};
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::paste;
use luna_control::Status;
use luna_ha_core::{Capacity, Cluster, Record};
use luna_inventory::jobs::JobStore;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, DirEntry, File};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

const DIRECTORY: &str = "ha";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Policy {
    /// The ID of the volume, so that a resignatured copy starts nothing.
    volume: String,
    pub(crate) drained: BTreeSet<String>,
    /// A dead host does not get the whole failover time.
    pub(crate) has_quick_restart: bool,
    /// The configured memory that a host may give to VMs, in percent of what it has. `None` is 100.
    pub(crate) overcommit_percent: Option<u32>,
    pub(crate) priority_delay_ms: u64,
}

/// What a host needs for HA, and does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Lack {
    Service,
    Libvirt,
    Hook,
    LoadedHook,
    OnEvict,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Presence {
    /// That of the mount. The note of an earlier one does not count.
    pub(crate) incarnation: u64,
    pub(crate) time_ms: i64,
    /// The name by which libvirt reaches the host.
    pub(crate) address: String,
    pub(crate) capacity: Capacity,
    /// The memory of its VMs that HA covers on other volumes.
    pub(crate) covered_elsewhere_bytes: u64,
    pub(crate) is_shutting_down: bool,
    pub(crate) lacks: BTreeSet<Lack>,
    /// Sentences about its VMs, which need an administrator.
    pub(crate) troubles: Vec<String>,
    pub(crate) has_refusals: bool,
    /// It has some, but could not write them.
    pub(crate) has_unwritten_refusals: bool,
    /// The first few of its running domains that the records of this volume do not list. `None` if no service has looked.
    pub(crate) other_vms: Option<Vec<String>>,
}

impl Presence {
    pub(crate) fn is_ready(&self) -> bool {
        !self.is_shutting_down && !self.lacks.contains(&Lack::Libvirt)
    }
}

/// All files of the store.
#[derive(Default)]
pub(crate) struct Survey {
    pub(crate) policy: Policy,
    /// By host.
    pub(crate) presences: BTreeMap<String, Presence>,
    pub(crate) cluster: Cluster,
    /// The UUIDs whose records cannot be read.
    pub(crate) damaged: BTreeSet<String>,
}

impl Survey {
    pub(crate) fn update_receiver(&mut self, host: &str, presence: &Presence) {
        self.cluster.departing.extend(presence.is_shutting_down.then(|| host.to_owned()));
        if presence.is_ready() && !self.policy.drained.contains(host) {
            self.cluster.receivers.insert(host.to_owned(), presence.capacity.clone());
        } else {
            self.cluster.receivers.remove(host);
        }
    }
}

struct CachedRecord {
    modified: Option<SystemTime>,
    /// It was read twice with that time. Two writes in quick succession may have the same one.
    is_stable: bool,
    content: Content<Record>,
}

/// Spares a service the reads of the records that have not changed.
#[derive(Default)]
pub(crate) struct RecordCache(BTreeMap<String, CachedRecord>);

impl RecordCache {
    fn refresh(&mut self, entries: Vec<(String, DirEntry)>) -> Vec<(String, Content<Record>)> {
        let mut earlier = std::mem::take(&mut self.0);
        for (uuid, entry) in entries {
            let modified = entry.metadata().and_then(|metadata| metadata.modified()).ok();
            let cached = match earlier.remove(&uuid).filter(|cached| cached.modified == modified) {
                Some(cached) if cached.is_stable && matches!(cached.content, Content::Valid(_)) => cached,
                cached => CachedRecord { modified, is_stable: cached.is_some(), content: fixed_file::read(&entry.path()) },
            };
            self.0.insert(uuid, cached);
        }
        self.0.iter().map(|(uuid, cached)| (uuid.clone(), cached.content.clone())).collect()
    }
}

/// A record that only this process can change. A damaged one begins anew.
pub(crate) struct LockedRecord<'a> {
    pub(crate) record: Record,
    stored: Record,
    file: FixedFile,
    store: &'a Store,
}

impl LockedRecord<'_> {
    pub(crate) fn commit(&self) -> Result<()> {
        if self.record == self.stored { Ok(()) } else { self.file.write(&self.record).map(|()| self.store.announce_change()) }
    }

    pub(crate) fn remove(self) -> Result<()> {
        self.file.remove().map(|()| self.store.announce_change())
    }

    /// Stores the drives at once, ahead of the other changes, which must wait until the state of the VM has been saved.
    pub(crate) fn set_drives(&mut self, drives: BTreeMap<String, String>) -> Result<()> {
        if !self.stored.drives.is_empty() && self.stored.drives != drives {
            self.stored.drives.clone_from(&drives);
            self.file.write(&self.stored)?;
        }
        self.record.drives = drives;
        Ok(())
    }

    pub(crate) fn forget(mut self) -> Result<()> {
        self.record = self.record.only_settings();
        if self.record == Record::default() { self.remove() } else { self.commit() }
    }
}

fn refusals_name(slot: u16) -> String {
    format!("{DIRECTORY}/hosts/{slot}.refusals")
}

#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) jobs: JobStore,
    volume_id: String,
}

impl Store {
    pub(crate) fn new(root: &Path, volume_id: &str) -> Self {
        Self { jobs: JobStore { root: root.to_owned() }, volume_id: volume_id.to_owned() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.jobs.path(DIRECTORY).join(name)
    }

    /// `None` unless HA is enabled.
    pub(crate) fn policy(&self) -> Result<Option<Policy>> {
        let path = self.path("policy");
        let policy: Policy = match fixed_file::read(&path) {
            Content::Absent => return Ok(None),
            Content::Damaged => bail!("cannot read {}; run 'luna ha {} --enable' again", escaped(&path), paste::path(&self.jobs.root)),
            Content::Valid(policy) => policy,
        };
        // Whoever can write here can make root start any domain.
        for directory in path.ancestors().skip(1).take(2) {
            let metadata = directory.symlink_metadata()?;
            ensure!(metadata.uid() == 0 && metadata.mode() & 0o022 == 0, "only root may be able to write to {}", escaped(directory));
        }
        Ok(Some(policy).filter(|policy| policy.volume == self.volume_id))
    }

    /// Records from before are outdated, unless only the policy was damaged.
    pub(crate) fn enable(&self, slots: u32) -> Result<()> {
        let _lock = self.jobs.try_lock(DIRECTORY)?.context("another command is enabling high availability")?;
        let policy = self.policy();
        match policy {
            Ok(Some(_)) => return Ok(()),
            Ok(None) if self.path("").exists() => fs::remove_dir_all(self.path(""))?,
            _ => {}
        }
        ["vms", "hosts"].into_iter().try_for_each(|name| DirBuilder::new().recursive(true).mode(0o700).create(self.path(name)))?;
        // A host may first need its file when the volume is full.
        (0..slots).try_for_each(|slot| self.write_presence(slot as u16, &Presence::default()))?;
        fs::write(self.path("changes"), [0; 8])?;
        self.change_policy(|new| new.has_quick_restart |= policy.is_ok())
    }

    pub(crate) fn disable(&self) -> Result<()> {
        FixedFile::lock(&self.path("policy"))?.remove()?;
        self.announce_change();
        Ok(File::open(self.path(""))?.sync_all()?)
    }

    pub(crate) fn change_policy(&self, change: impl FnOnce(&mut Policy)) -> Result<()> {
        let file = FixedFile::lock(&self.path("policy"))?;
        let mut policy = Policy { volume: self.volume_id.clone(), ..file.read().valid().unwrap_or_default() };
        change(&mut policy);
        file.write(&policy).map(|()| self.announce_change())
    }

    /// If this fails, the services notice the change at their next renewal.
    pub(crate) fn announce_change(&self) {
        let file = File::options().write(true).create(true).truncate(false).open(self.path("changes"));
        let _ = file.and_then(|file| file.write_all_at(&fastrand::u64(..).to_le_bytes(), 0));
    }

    pub(crate) fn last_change(&self) -> Vec<u8> {
        fs::read(self.path("changes")).unwrap_or_default()
    }

    pub(crate) fn presence_path(&self, slot: u16) -> PathBuf {
        self.path(&format!("hosts/{slot}"))
    }

    /// It may be that of an earlier mount.
    pub(crate) fn presence(&self, slot: u16) -> Option<Presence> {
        fixed_file::read(&self.presence_path(slot)).valid()
    }

    pub(crate) fn write_presence(&self, slot: u16, presence: &Presence) -> Result<()> {
        FixedFile::open(&self.presence_path(slot))?.write(presence)
    }

    /// Unlike a presence, this needs free space. Without it, the others may plan with this host, which costs a restart some seconds.
    pub(crate) fn write_refusals(&self, slot: u16, presence: &Presence) -> Result<()> {
        self.jobs.write(&refusals_name(slot), &presence.capacity.refusals)
    }

    pub(crate) fn record(&self, uuid: &str) -> Option<Record> {
        fixed_file::read(&self.path("vms").join(uuid)).valid()
    }

    pub(crate) fn lock_record(&self, uuid: &str) -> Result<LockedRecord<'_>> {
        let file = FixedFile::lock(&self.path("vms").join(uuid))?;
        let stored: Record = file.read().valid().unwrap_or_default();
        Ok(LockedRecord { record: stored.clone(), stored, file, store: self })
    }

    /// `None` unless HA is enabled. With a cache, only the calling thread accesses the volume.
    pub(crate) fn survey(&self, status: &Status, cache: Option<&mut RecordCache>) -> Result<Option<Survey>> {
        let Some(policy) = self.policy()? else { return Ok(None) };
        let mut survey = Survey { policy, ..Survey::default() };
        survey.cluster.departing.clone_from(&survey.policy.drained);
        for member in &status.members {
            survey.cluster.members.insert(member.name.clone());
            let Some(mut presence) = self.presence(member.slot).filter(|presence| presence.incarnation == member.incarnation) else {
                continue;
            };
            if presence.has_refusals {
                presence.capacity.refusals = self.jobs.read(&refusals_name(member.slot)).ok().flatten().unwrap_or_default();
            }
            survey.update_receiver(&member.name, &presence);
            survey.presences.insert(member.name.clone(), presence);
        }
        survey.cluster.receivers.retain(|host, _| !status.members.iter().any(|member| member.name == *host && member.is_absent()));
        let entries: Vec<DirEntry> =
            self.path("vms").read_dir().and_then(Iterator::collect).context("cannot list the records of the VMs")?;
        let entries = entries.into_iter().map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry));
        let contents = match cache {
            Some(cache) => cache.refresh(entries.collect()),
            None => luna_client::concurrent::map(entries, |(uuid, entry)| (uuid, fixed_file::read(&entry.path()))),
        };
        for (uuid, content) in contents {
            match content {
                Content::Valid(record) if record == record.only_settings() => {}
                Content::Valid(record) => _ = survey.cluster.records.insert(uuid, record),
                Content::Damaged => _ = survey.damaged.insert(uuid),
                Content::Absent => {}
            }
        }
        Ok(Some(survey))
    }
}

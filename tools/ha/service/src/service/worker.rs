//! The rounds of the service on one volume.
//!
//! Invariant: only the threads that start VMs can hasten the eviction of a silent host. This one stays away once a host is late, and the
//! daemon does not count an access of it that was caught before.

use super::local_vms::LocalVms;
use super::presence::{Prober, announce};
use super::rounds;
use crate::marks::Membership;
use crate::store::{RecordCache, Survey};
use crate::volume::{self, Volume};
use crate::{libvirt, restart};
use anyhow::Result;
use luna_client::failure::one_line;
use luna_client::local_time::now_ms;
use luna_client::{daemon, progress};
use luna_control::command::Command;
use luna_control::state::MemberState;
use luna_guests::domains::Keeper;
use luna_ha_core::{Peer, Rule, Scheduler};
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::path::Path;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const ROUND_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Worker {
    scheduler: Scheduler,
    /// The daemon with which this thread has registered.
    membership: Option<Membership>,
    /// That of the last survey, like `last_change`.
    epoch: Option<u64>,
    last_change: Vec<u8>,
    records: RecordCache,
    /// `None` unless HA is enabled.
    survey: Option<(Survey, Keeper)>,
    local: LocalVms,
    prober: Prober,
    /// By UUID.
    starts: BTreeMap<String, JoinHandle<()>>,
}

/// Returns when the volume is no longer mounted there.
pub(super) fn run(root: &Path) {
    let began = Instant::now();
    let mut worker = Worker::default();
    let mut volume_id = None;
    let mut last_error = None;
    while volume::roots().is_ok_and(|roots| roots.iter().any(|mounted| mounted == root)) {
        let round = rounds::begin(root);
        let volume = Volume::open(root);
        if volume.as_ref().is_ok_and(|volume| *volume_id.get_or_insert_with(|| volume.status.volume.id.clone()) != volume.status.volume.id)
        {
            return;
        }
        // `luna status` and the log of the daemon say why it does not answer.
        let error = volume.ok().and_then(|volume| worker.round(&volume, began.elapsed()).err()).map(|error| one_line(&error));
        if error != last_error {
            error.iter().for_each(|error| progress::warn(format!("{}: {error}", root.display())));
            last_error = error;
        }
        drop(round);
        std::thread::sleep(ROUND_INTERVAL);
    }
}

fn peers(volume: &Volume) -> Vec<Peer> {
    let peer = |host: &luna_control::status::Member| Peer {
        name: host.name.clone(),
        silent_ms: (host.state == MemberState::Member).then(|| host.beat_age_ms.unwrap_or(0)),
        is_absent: host.is_absent(),
    };
    volume.status.members.iter().map(peer).collect()
}

impl Worker {
    fn round(&mut self, volume: &Volume, uptime: Duration) -> Result<()> {
        if !volume.is_usable() || !self.scheduler.observe(&peers(volume), volume.status.timing.wait, uptime.as_millis() as u64) {
            return Ok(());
        }
        let has_new_daemon = self.membership != Some(volume.membership);
        if has_new_daemon && volume.status.on_evict.is_some() && Rule::Patience.applies() {
            daemon::ask::<serde_json::Value>(&volume.root, &Command::Unattended(rustix::thread::gettid().as_raw_nonzero().unsigned_abs()))?;
        }
        self.membership = Some(volume.membership);
        let is_renewal = self.scheduler.take_renewal() || has_new_daemon;
        self.refresh(volume, is_renewal)?;
        let Some((survey, keeper)) = &mut self.survey else { return Ok(()) };
        self.starts.retain(|_, thread| !thread.is_finished());
        self.local.list(is_renewal)?;
        let Some(presence) = self.prober.presence(volume, survey, &self.local, is_renewal) else { return Ok(()) };
        // This comes first, so that the others leave a host that has just booted its own VMs.
        let announced = announce(volume, survey, presence, is_renewal);
        // Nothing is hurt by a plan that is outdated, and the upkeep can take a while.
        for uuid in self.scheduler.starts(&survey.cluster, &volume.host, now_ms()) {
            if self.starts.contains_key(&uuid) || self.local.is_active(volume, &uuid) {
                continue;
            }
            let Some(record) = self.local.note(&uuid, restart::claim(volume, keeper, &uuid)).flatten() else { continue };
            let present = self.local.domains.get(&uuid).cloned();
            let volume = volume.clone();
            self.starts.insert(uuid.clone(), std::thread::spawn(move || restart::start(&volume, &uuid, &record, present.as_deref())));
        }
        self.local.look_after(volume, keeper, survey, |uuid| self.starts.contains_key(uuid));
        announced
    }

    /// While HA is disabled, it reads the volume only after a membership record, such as the event of `luna ha --enable`.
    fn refresh(&mut self, volume: &Volume, is_renewal: bool) -> Result<()> {
        let has_same_epoch = self.epoch == Some(volume.status.epoch);
        let is_unused = self.survey.is_none() && volume.marks.all().is_empty();
        if has_same_epoch && is_unused {
            return Ok(());
        }
        let last_change = volume.store.last_change();
        if has_same_epoch && last_change == self.last_change && !is_renewal {
            return Ok(());
        }
        self.epoch = None;
        let survey = volume.store.survey(&volume.status, Some(&mut self.records))?;
        // After an unmount, the empty mount point looks like a volume without HA.
        volume.actor()?;
        self.survey = survey.map(|survey| volume.keeper().map(|keeper| (survey, keeper))).transpose()?;
        self.epoch = Some(volume.status.epoch);
        self.last_change = last_change;
        if self.survey.is_none() {
            for (uuid, mark) in volume.marks.all() {
                volume.marks.remove(&uuid);
                libvirt::signal(&mark.name, &uuid, Signal::CONT);
            }
        }
        Ok(())
    }
}

//! The rounds of the service on one volume.
//!
//! Invariant: this thread never cuts the failover time of a silent host short. It stays away during that time unless a VM is down, and
//! the daemon counts its accesses as background work.

use super::advance::Checks;
use super::inquiry::Inquiry;
use super::local_vms::LocalVms;
use super::pools::Pools;
use super::presence::{Prober, announce};
use super::rounds;
use crate::doubts::{self, Return};
use crate::last_survey::LastSurvey;
use crate::store::{Presence, RecordCache, Survey};
use crate::volume::{self, Volume};
use crate::{libvirt, restart, takeover};
use anyhow::Result;
use luna_client::failure::one_line;
use luna_client::local_time::now_ms;
use luna_client::{daemon, progress};
use luna_control::command::Command;
use luna_guests::domains::Keeper;
use luna_ha_core::{Ending, Limits, Membership, Rule, Scheduler, Site};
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
    /// The cluster's epoch at the last survey. `None` makes the next round read the volume again.
    epoch: Option<u64>,
    /// The content of the file `changes` at the last survey.
    last_change: Vec<u8>,
    records: RecordCache,
    /// `None` unless HA is enabled.
    survey: Option<(Survey, Keeper)>,
    local: LocalVms,
    prober: Prober,
    checks: Checks,
    pools: Pools,
    /// The mount for which it has looked for a cold start.
    examined: Option<Membership>,
    demand: Option<JoinHandle<()>>,
    releases: takeover::Releases,
    inquiry: Inquiry,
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

impl Worker {
    /// Whether a round is justified although a host is absent, as far as is known without reading the volume.
    fn has_work(&self, volume: &Volume) -> bool {
        // A host without the LUN can stay for good. Once its failover time is over, it must not keep the records from being read.
        let is_overdue = volume.require_changeable().is_ok();
        let Some((survey, _)) = &self.survey else { return self.epoch.is_none() && is_overdue };
        if is_overdue {
            return true;
        }
        let has_crashed =
            |(uuid, mark): (&String, _)| matches!(volume.marks.ending(uuid, mark), Some(Ending::Interrupted(_) | Ending::FailedStart));
        !self.starts.is_empty() || survey.cluster.has_work(&volume.members(), now_ms()) || volume.marks.all().iter().any(has_crashed)
    }

    fn round(&mut self, volume: &Volume, uptime: Duration) -> Result<()> {
        if !self.may_access(volume, uptime) {
            return Ok(());
        }
        let has_new_daemon = self.membership != Some(volume.membership);
        if has_new_daemon {
            self.register_with_daemon(volume)?;
            self.pools = Pools::default();
        }
        // libvirt reads each image, and that would not count as background work.
        if volume.require_settled().is_ok() {
            self.pools.update(&volume.root, self.checks.pool_volumes());
        }
        let is_renewal = self.scheduler.take_renewal() || has_new_daemon;
        self.refresh(volume, is_renewal)?;
        if self.survey.is_none() {
            return Ok(());
        }
        self.local.list(is_renewal)?;
        if self.examined != Some(volume.membership) {
            self.note_cold_start(volume)?;
            self.examined = Some(volume.membership);
        }
        self.starts.retain(|_, thread| !thread.is_finished());
        let Some(presence) = self.examine_host(volume, is_renewal) else { return Ok(()) };
        // This comes first, so that the others leave a host that has just booted its own VMs.
        let announced = self.announce(volume, presence, is_renewal);
        self.ask_others(volume);
        // Nothing is hurt by a plan that is outdated, and the upkeep can take a while.
        for uuid in self.plan_starts(volume) {
            self.claim_and_start(volume, uuid);
        }
        let upkeep = self.look_after_records(volume, is_renewal);
        announced.and(upkeep)
    }

    /// Shows the scheduler the other hosts. Returns whether this round may access the volume.
    fn may_access(&mut self, volume: &Volume, uptime: Duration) -> bool {
        let peers = Vec::from_iter(volume.status.members.iter().map(|host| volume.peer(host)));
        let has_work = volume.status.has_absent_member() && self.has_work(volume);
        let quick_restart_ms = self.survey.as_ref().and_then(|(survey, _)| volume.quick_restart_ms(&survey.policy));
        let priority_delay_ms = self.survey.as_ref().map_or(0, |(survey, _)| survey.policy.priority_delay_ms);
        let limits = Limits { fencing_ms: volume.status.timing.wait, quick_restart_ms, priority_delay_ms };
        volume.is_usable() && self.scheduler.observe(&peers, has_work, limits, uptime.as_millis() as u64)
    }

    /// Has the daemon count the accesses of this thread as background work.
    fn register_with_daemon(&mut self, volume: &Volume) -> Result<()> {
        if Rule::Patience.applies() {
            daemon::ask::<serde_json::Value>(&volume.root, &Command::Unattended(rustix::thread::gettid().as_raw_nonzero().unsigned_abs()))?;
        }
        self.membership = Some(volume.membership);
        Ok(())
    }

    /// Checks which VMs this host could start. Returns what it has to tell the others, or `None` if that is not known yet.
    fn examine_host(&mut self, volume: &Volume, is_renewal: bool) -> Option<Presence> {
        let (survey, keeper) = self.survey.as_mut()?;
        self.checks.update(volume, keeper, &self.local.domains, survey, is_renewal);
        self.prober.presence(volume, survey, &self.local, self.checks.refusals(), is_renewal)
    }

    fn announce(&mut self, volume: &Volume, presence: Presence, is_renewal: bool) -> Result<()> {
        let Some((survey, _)) = &mut self.survey else { return Ok(()) };
        announce(volume, survey, presence, is_renewal)
    }

    /// Continues the two requests that a VM may be waiting for: the demand for a second volume, and the inquiry at the other site.
    fn ask_others(&mut self, volume: &Volume) {
        let Some((survey, _)) = &mut self.survey else { return };
        if self.demand.as_ref().is_none_or(JoinHandle::is_finished) {
            self.demand = takeover::demand(&volume.host, survey);
        }
        self.inquiry.advance(volume, survey);
    }

    /// The UUIDs of the VMs that this host should start now, and can.
    fn plan_starts(&mut self, volume: &Volume) -> Vec<String> {
        let Some((survey, keeper)) = &mut self.survey else { return Vec::new() };
        let mut planned = self.scheduler.starts(&survey.cluster, &volume.host, now_ms());
        planned.retain(|uuid| !self.starts.contains_key(uuid) && !self.local.is_active(volume, uuid));
        planned.retain(|uuid| self.checks.check(volume, keeper, &self.local.domains, uuid, &survey.cluster.records[uuid]));
        planned.retain(|uuid| !self.releases.is_awaited(volume, uuid, &survey.cluster.records[uuid]));
        if !planned.is_empty() && !self.prober.is_libvirt_answering() {
            planned.clear();
        }
        planned
    }

    /// Claims a planned VM, and starts it on a thread of its own.
    fn claim_and_start(&mut self, volume: &Volume, uuid: String) {
        let Some((survey, keeper)) = &mut self.survey else { return };
        let claimed = restart::claim(volume, keeper, &uuid, &survey.cluster.records[&uuid]);
        let Some(record) = self.local.note(&uuid, claimed).flatten() else {
            // The record may have changed without a notice, so the next round must read it again.
            self.epoch = None;
            return;
        };
        let present = self.local.domains.get(&uuid).cloned();
        let volume = volume.clone();
        self.starts.insert(uuid.clone(), std::thread::spawn(move || restart::start(&volume, &uuid, &record, present.as_deref())));
    }

    /// The upkeep: brings the records up to date with the VMs of this host, and with the reboots of other hosts.
    fn look_after_records(&mut self, volume: &Volume, is_renewal: bool) -> Result<()> {
        let Some((survey, keeper)) = &mut self.survey else { return Ok(()) };
        self.local.look_after(volume, keeper, survey, |uuid| self.starts.contains_key(uuid));
        if is_renewal { doubts::note_reboots(volume, keeper, survey) } else { Ok(()) }
    }

    fn note_cold_start(&mut self, volume: &Volume) -> Result<()> {
        let (Some((survey, keeper)), Some(how)) = (&self.survey, Return::of(volume)) else { return Ok(()) };
        self.checks = Checks::default();
        let surroundings = self.checks.surroundings(volume, keeper, &self.local.domains);
        for (uuid, record) in survey.cluster.records.iter().filter(|(_, record)| !record.is_left_alone()) {
            // Only its home may know the disks of a VM that is not covered.
            let otherwise = if record.is_covered() { Site::Only } else { Site::Unknown };
            let site = surroundings.next_definition(uuid, record).map_or(otherwise, |domain| surroundings.site(&domain));
            let is_on_probation = record.is_on_probation(now_ms());
            if how == Return::Reverted || site != Site::Only || is_on_probation {
                volume.change(uuid, |record, _| {
                    how.apply(record, &site);
                    if is_on_probation {
                        record.end_probation();
                    }
                    Ok(())
                })?;
            }
        }
        self.refresh(volume, true)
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
        if let Some((earlier, _)) = &self.survey {
            doubts::note_unmounts(volume, earlier)?;
        }
        let survey = volume.store.survey(&volume.status, Some(&mut self.records))?;
        // After an unmount, the empty mount point looks like a volume without HA.
        volume.actor()?;
        self.survey = survey.map(|survey| volume.keeper().map(|keeper| (survey, keeper))).transpose()?;
        self.epoch = Some(volume.status.epoch);
        self.last_change = last_change;
        LastSurvey::write(volume, self.survey.as_ref().map(|(survey, _)| survey))?;
        if self.survey.is_none() {
            for (uuid, mark) in volume.marks.all() {
                volume.marks.remove(&uuid);
                libvirt::signal(&mark.name, &uuid, Signal::CONT);
            }
        }
        Ok(())
    }
}

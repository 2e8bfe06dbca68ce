//! The changes that `luna ha` makes.

use crate::bookkeeping::{Entry, record_root};
use crate::checking::Surroundings;
use crate::report::{hindrance_text, live_survey, why_uncovered};
use crate::store::Survey;
use crate::volume::Volume;
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::local_time::now_ms;
use luna_client::progress::{self, Progress};
use luna_control::ha::HaEvent;
use luna_guests::Host;
use luna_guests::domains::DomainCache;
use luna_ha_core::{Actor, Condition, Doubt, Hindrance, Record, Refusal, Settings};
use luna_replication::sites::Sites;
use std::time::{Duration, Instant};

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A running service has announced itself by then.
const MAX_ROLL_CALL: Duration = Duration::from_secs(15);
const MAX_START_WAIT: Duration = Duration::from_mins(5);

/// Enables HA, and waits until the services have reported their hosts and VMs.
pub fn enable(volume: &Volume) -> Result<()> {
    volume.store.enable(volume.status.volume.slots)?;
    volume.tell(HaEvent::Enabled, "");
    progress::notice("waiting for the services of all hosts");
    let deadline = Instant::now() + MAX_ROLL_CALL;
    let mut known_vms = None;
    while Instant::now() < deadline {
        let survey = volume.survey()?;
        let is_complete = survey.presences.len() == survey.cluster.members.len();
        if is_complete && known_vms.replace(survey.cluster.records.len()) == Some(survey.cluster.records.len()) {
            break;
        }
        std::thread::sleep(2 * POLL_INTERVAL);
    }
    Ok(())
}

fn warn_of_former_hosts<'a>(records: impl IntoIterator<Item = &'a Record>) {
    for record in records {
        for host in record.former_hosts() {
            let name = &record.profile.name;
            progress::warn(format!(
                "{host} may have an outdated definition of {name}, whose start is no longer refused; undefine it there"
            ));
        }
    }
}

/// The VMs keep running where they are.
pub fn disable(volume: &Volume) -> Result<()> {
    if volume.has_policy() {
        volume.survey().iter().for_each(|survey| warn_of_former_hosts(survey.cluster.records.values()));
        volume.store.disable()?;
        progress::notice("disabled high availability, and forgot its settings");
        volume.tell(HaEvent::Disabled, "");
    }
    Ok(())
}

/// The UUID of the VM with this name or UUID. It need not have a record if it is defined on this host.
fn find(volume: &Volume, survey: &Survey, vm: &str) -> Result<String> {
    let keeper = volume.keeper()?;
    let recorded = survey.cluster.records.iter().filter(|(uuid, record)| *uuid == vm || record.profile.name == vm).map(|(uuid, _)| uuid);
    let damaged = survey.damaged.iter().filter(|uuid| *uuid == vm || keeper.stored(uuid).is_ok_and(|domain| domain.name == vm));
    let mut uuids = Vec::from_iter(recorded.chain(damaged).cloned());
    ensure!(uuids.len() <= 1, "several VMs are called {}; specify one of their UUIDs: {}", escaped(vm), uuids.join(", "));
    if let Some(uuid) = uuids.pop() {
        return Ok(uuid);
    }
    let domain = DomainCache::default().list(&Host::default())?.into_values().find(|domain| domain.name == vm || domain.uuid == vm);
    let domain = domain.with_context(|| {
        format!("no VM is called {}; if it has not run since HA was enabled, run this command on the host where it is defined", escaped(vm))
    })?;
    ensure!(record_root(&domain).as_ref() == Some(&volume.root), "the first disk of {} is not on {}", escaped(vm), escaped(&volume.root));
    let mut entry = Entry::lock(volume, &keeper, &domain.uuid)?;
    if entry.record().home.is_empty() {
        entry.locked.record.home.clone_from(&volume.host);
    }
    entry.settle(Some(&domain))?.saved.map(|()| domain.uuid.clone())
}

/// Returns the UUID. A damaged record is rebuilt from the stored definition.
fn change(volume: &Volume, vm: &str, change: impl FnOnce(&mut Record, &Actor) -> Result<()>) -> Result<String> {
    let uuid = find(volume, &volume.survey()?, vm)?;
    let keeper = volume.keeper()?;
    let mut entry = Entry::lock(volume, &keeper, &uuid)?;
    if entry.record().profile.name.is_empty() {
        let profile = &mut entry.locked.record.profile;
        let stored = keeper.stored(&uuid).ok();
        profile.memory_bytes = stored.as_ref().map_or(0, |stored| stored.traits().memory_bytes);
        profile.name = stored.map_or_else(|| uuid.clone(), |stored| stored.name);
    }
    change(&mut entry.locked.record, &entry.actor)?;
    entry.locked.commit().map(|()| uuid.clone())
}

/// Changes the settings of a VM.
pub fn configure(volume: &Volume, vm: &str, edit: impl FnOnce(&mut Settings)) -> Result<()> {
    let apply = |record: &mut Record, actor: &Actor| {
        // What has ended while HA left it alone stays off.
        if record.is_left_alone() && record.live_hosts(&actor.members).next().is_none() {
            record.give_up();
        }
        edit(&mut record.settings);
        warn_of_former_hosts(Some(&*record).filter(|record| record.settings.is_excluded));
        let unknown = record.settings.hosts.difference(&actor.members);
        unknown.for_each(|host| progress::warn(format!("no host called {host} has the volume mounted now")));
        Ok(())
    };
    change(volume, vm, apply).map(drop)
}

/// The hosts need a moment to check the new record, and meanwhile publish their earlier refusals.
fn is_refused_here_too(volume: &Volume, uuid: &str, record: &Record, refusal: &Refusal) -> Result<bool> {
    let domains = DomainCache::default().list(&Host::default())?;
    let sites = Sites::read(&volume.root).ok();
    let surroundings = Surroundings { volume, keeper: &volume.keeper()?, domains: &domains, sites: sites.as_ref() };
    Ok(surroundings.admit(uuid, record).err().as_ref() == Some(refusal))
}

/// What `--start` does about the reasons against a start.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Objections {
    /// It fails.
    Heed,
    /// It ignores the memory of the hosts, and the images that the VM has left.
    Override,
}

/// Has the best host start a VM, and waits for that.
pub fn start(volume: &Volume, vm: &str, objections: Objections) -> Result<()> {
    let shown = escaped(vm);
    let uuid = change(volume, vm, |record, actor| {
        ensure!(!record.is_left_alone(), "HA does not cover {shown}, because {}; start it with virsh", why_uncovered(record));
        record.request_start(actor);
        if objections == Objections::Override && record.live_hosts(&actor.members).next().is_none() {
            record.is_forced = true;
        }
        Ok(())
    })?;
    await_start(volume, &uuid, vm, Instant::now())
}

/// Starts the VMs that wait because they may be running elsewhere, in their usual order and places.
pub fn start_waiting(volume: &Volume) -> Result<()> {
    let is_lifted = |doubt: &mut Doubt| matches!(doubt, Doubt::ColdStart { .. } | Doubt::Reverted);
    let cluster = volume.survey()?.cluster;
    // Without its doubt, such a VM would start by itself in the middle of a failback.
    let has_failed_over = |uuid: &str| cluster.receivers.values().any(|host| matches!(host.refusals.get(uuid), Some(Refusal::Standby(_))));
    let mut waiting = Vec::new();
    for (uuid, record) in cluster.records.iter().filter(|(_, record)| record.doubt.is_some() && record.is_wanted && !record.is_left_alone())
    {
        if has_failed_over(uuid) {
            progress::notice(format!("{} stays off, because it has failed over to the other site", escaped(&record.profile.name)));
        } else if volume.change(uuid, |record, _| Ok(record.doubt.take_if(is_lifted)))?.is_some() {
            waiting.push((uuid, record));
        }
    }
    if waiting.is_empty() {
        progress::notice("no VM is waiting because it may be running elsewhere; --start starts any other one");
    }
    waiting.sort_by_key(|(_, record)| record.settings.priority);
    let progress = Progress::begin("starting", waiting.len() as u64);
    let lifted = Instant::now();
    let mut failures = 0;
    for (uuid, record) in &waiting {
        progress::notice(format!("waiting for the start of {}", escaped(&record.profile.name)));
        if let Err(error) = await_start(volume, uuid, &record.profile.name, lifted) {
            progress::warn(one_line(&error));
            failures += 1;
        }
        progress.advance(1);
    }
    ensure!(failures == 0, "{failures} of {} waiting VMs have not started", waiting.len());
    Ok(())
}

fn await_start(volume: &Volume, uuid: &str, name: &str, requested: Instant) -> Result<()> {
    let shown = escaped(name);
    let began = Instant::now();
    loop {
        let survey = live_survey(volume)?;
        let limit = MAX_START_WAIT + Duration::from_millis(survey.policy.priority_delay_ms);
        ensure!(began.elapsed() < limit, "{shown} has not started within {} s; see 'journalctl -u luna-ha' on the hosts", limit.as_secs());
        let record = survey.cluster.records.get(uuid).with_context(|| format!("{shown} was undefined meanwhile"))?;
        match &survey.cluster.conditions(now_ms())[uuid] {
            Condition::Running(_) => return Ok(()),
            Condition::Stopped => bail!("{shown} was stopped meanwhile"),
            Condition::Down(Err(Hindrance::Refused { refusal, .. }))
                if requested.elapsed() < MAX_ROLL_CALL && !is_refused_here_too(volume, uuid, record, refusal)? => {}
            Condition::Down(Err(hindrance)) => {
                let reasons = Vec::from_iter(record.error.clone().into_iter().chain([hindrance_text(volume, record, hindrance)]));
                bail!("{shown} has not started: {}; HA keeps trying until you use --stop", escaped(reasons.join("; ")))
            }
            Condition::Down(Ok(_)) | Condition::Starting(_) => {}
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Removes the record and the settings of a VM that does not run. Its definitions and its disks stay.
pub fn forget(volume: &Volume, vm: &str) -> Result<()> {
    let uuid = find(volume, &volume.survey()?, vm)?;
    let keeper = volume.keeper()?;
    let entry = Entry::lock(volume, &keeper, &uuid)?;
    if let Some(host) = entry.record().live_hosts(&entry.actor.members).next() {
        bail!("{} is running or starting on {host}; stop it first, or use --exclude", escaped(vm));
    }
    warn_of_former_hosts([entry.record()]);
    entry.locked.remove()
}

/// Changes those parts of the policy that are given. The ratio is that of the configured memory of the VMs to the memory of a host.
pub fn set_policy(
    volume: &Volume,
    has_quick_restart: Option<bool>,
    overcommit_percent: Option<u32>,
    priority_delay: Option<Duration>,
) -> Result<()> {
    volume.survey()?;
    volume.store.change_policy(|policy| {
        policy.has_quick_restart = has_quick_restart.unwrap_or(policy.has_quick_restart);
        policy.overcommit_percent = overcommit_percent.or(policy.overcommit_percent);
        policy.priority_delay_ms = priority_delay.map_or(policy.priority_delay_ms, |delay| delay.as_millis() as u64);
    })?;
    // The services need two rounds to apply it.
    std::thread::sleep(3 * POLL_INTERVAL);
    Ok(())
}

/// Ends the attempts to restart a VM that is down.
pub fn stop(volume: &Volume, vm: &str) -> Result<()> {
    let give_up = |record: &mut Record, actor: &Actor| {
        if let Some(host) = record.live_hosts(&actor.members).next() {
            bail!("{} is running or starting on {host}; stop it there with 'virsh shutdown'", escaped(vm));
        }
        record.give_up();
        Ok(())
    };
    change(volume, vm, give_up).map(drop)
}

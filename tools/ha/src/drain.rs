//! Empties a host for maintenance by live migration, and brings its VMs back.

use crate::admin::POLL_INTERVAL;
use crate::libvirt;
use crate::report::{hindrance_text, live_survey, why_uncovered};
use crate::store::Survey;
use crate::volume::Volume;
use anyhow::{Result, anyhow, bail, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::paste;
use luna_client::processes::enumerate;
use luna_client::progress::{self, Progress};
use luna_control::ha::HaEvent;
use luna_guests::domains::{Activity, Domain, DomainCache};
use luna_guests::{Host, LOCAL_URI};
use luna_ha_core::{Cluster, Move, Placement};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Killing virsh then cancels the migration.
const MAX_MIGRATION_TIME: Duration = Duration::from_hours(1);
/// For the records to show a migration, and for a start to finish.
const MAX_SETTLING_TIME: Duration = Duration::from_secs(30);
/// For a host that was just rebooted to mount the volume and start libvirt.
const MAX_BOOT_TIME: Duration = Duration::from_mins(15);
const MAX_REPORT_DELAY: Duration = Duration::from_secs(5);

/// Without `shared_filesystems`, libvirt wants `--unsafe`, and then takes the images away from QEMU unless it leaves their owners alone.
fn is_unsafe_flag_harmless(domain: &Domain) -> bool {
    let configuration = std::fs::read_to_string("/etc/libvirt/qemu.conf").unwrap_or_default();
    let mut settings = configuration.lines().map(|line| line.split('#').next().unwrap_or_default().replace([' ', '\t'], ""));
    let keeps_all_owners = settings.any(|setting| setting == "dynamic_ownership=0");
    domain.traits().is_uncached && (keeps_all_owners || domain.traits().keeps_owners)
}

fn migrate(volume: &Volume, survey: &Survey, uuid: &str, source: &str, destination: &str) -> Result<()> {
    let uri = |host: &str| match survey.presences.get(host) {
        _ if host == volume.host => LOCAL_URI.to_owned(),
        presence => format!("qemu+ssh://{}/system?no_tty=1", presence.map_or(host, |presence| &presence.address)),
    };
    let [source, destination] = [source, destination].map(uri);
    let mut arguments = vec!["--connect", &source, "migrate", "--live", "--persistent", "--undefinesource", "--auto-converge"];
    if let Ok(domain) = volume.keeper().and_then(|keeper| keeper.stored(uuid)) {
        // The running VM may have ejected such a medium.
        if let Err(error) = Host::default().refresh_pools_of(&destination, &domain.traits().pool_volumes) {
            progress::warn(one_line(&error));
        }
        arguments.extend(is_unsafe_flag_harmless(&domain).then_some("--unsafe"));
    }
    arguments.extend([uuid, &destination]);
    libvirt::virsh(&arguments, MAX_MIGRATION_TIME).map(drop)
}

/// Migrates a VM to the best host of its placement.
fn relocate(volume: &Volume, survey: &Survey, vm: Placement<'_>, reason: Move) -> Result<()> {
    let record = &survey.cluster.records[vm.uuid];
    let name = &record.profile.name;
    let migrated = vm.hosts.map_err(|hindrance| anyhow!(hindrance_text(volume, record, &hindrance))).and_then(|hosts| {
        progress::notice(format!("migrating {name} to {}", hosts[0]));
        volume.change(vm.uuid, |record, _| {
            record.plan_move(hosts[0], reason);
            Ok(())
        })?;
        migrate(volume, survey, vm.uuid, &record.home, hosts[0])
    });
    migrated.inspect_err(|error| progress::warn(format!("cannot migrate {name}: {}", one_line(error))))
}

/// The service of the host needs a moment to notice that the last VM has left.
fn require_no_other_vms(volume: &Volume, host: &str) -> Result<()> {
    let deadline = Instant::now() + MAX_REPORT_DELAY;
    loop {
        let mut survey = live_survey(volume)?;
        if !survey.cluster.members.contains(host) {
            return Ok(());
        }
        let names = if host == volume.host {
            let domains = DomainCache::default().list(&Host::default())?.into_values();
            Some(domains.filter(|domain| domain.activity != Activity::Stopped).map(|domain| domain.name.clone()).collect())
        } else {
            survey.presences.remove(host).and_then(|presence| presence.other_vms)
        };
        let Some(names) = names else {
            progress::warn(format!("no service on {host} reports its other VMs; check 'virsh list' there"));
            return Ok(());
        };
        if names.is_empty() {
            return Ok(());
        }
        let names = enumerate(names.iter().map(escaped).collect());
        ensure!(
            Instant::now() < deadline,
            "{host} has no more VMs of the drained volumes, but still runs {names}; drain it on their volumes too, or migrate or stop them"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Whether the report lists this host.
fn is_known(volume: &Volume, survey: &Survey, host: &str) -> bool {
    let has_failed = volume.status.lost.iter().any(|lost| lost.name == host);
    survey.cluster.members.contains(host) || survey.policy.drained.contains(host) || has_failed
}

/// Those of these volumes whose reports list the host, each with its survey.
fn volumes_of<'a>(volumes: &'a [Volume], host: &str) -> Result<Vec<(&'a Volume, Survey)>> {
    let mut known = Vec::new();
    let mut members = BTreeSet::new();
    for volume in volumes {
        let survey = volume.survey()?;
        members.extend(survey.cluster.members.iter().cloned());
        if is_known(volume, &survey, host) {
            known.push((volume, survey));
        }
    }
    ensure!(!known.is_empty(), "no host is called {}; the hosts are {}", escaped(host), enumerate(Vec::from_iter(members)));
    Ok(known)
}

/// Does a step on each volume, even if it fails on one.
fn on_each(volumes: &[(&Volume, Survey)], step: impl Fn(&Volume, &Survey) -> Result<()>) -> Result<()> {
    let mut failures = Vec::new();
    for (volume, survey) in volumes {
        match step(volume, survey) {
            Ok(()) => {}
            Err(error) if volumes.len() == 1 => return Err(error),
            Err(error) => failures.push(format!("{}: {}", escaped(&volume.root), one_line(&error))),
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join(". "));
    Ok(())
}

/// From now on, the host receives no VMs of these volumes. Fails unless it then runs none at all.
pub fn drain(volumes: &[Volume], host: &str) -> Result<()> {
    let volumes = volumes_of(volumes, host)?;
    on_each(&volumes, |volume, survey| close(volume, survey, host))?;
    on_each(&volumes, |volume, _| evacuate(volume, host))?;
    let mounted = volumes.iter().find(|(volume, _)| volume.members().contains(host));
    mounted.map_or(Ok(()), |(volume, _)| require_no_other_vms(volume, host))
}

fn close(volume: &Volume, survey: &Survey, host: &str) -> Result<()> {
    volume.store.change_policy(|policy| _ = policy.drained.insert(host.to_owned()))?;
    volume.tell(HaEvent::Drained, host);
    let drained = Vec::from_iter(survey.policy.drained.iter().filter(|other| *other != host).map(escaped));
    if !drained.is_empty() && survey.cluster.receivers.keys().all(|other| other == host) {
        progress::warn(format!("no host restarts or receives VMs now; use --undrain for {}", enumerate(drained)));
    }
    Ok(())
}

fn evacuate(volume: &Volume, host: &str) -> Result<()> {
    let progress = Progress::begin("migrating", volume.survey()?.cluster.evacuation(host).len() as u64);
    let mut tried = BTreeSet::new();
    let mut failed = BTreeSet::new();
    let mut last_migration = Instant::now();
    loop {
        let survey = live_survey(volume)?;
        if !survey.cluster.members.contains(host) {
            return Ok(());
        }
        // A VM that has just arrived may not have its definition yet.
        let is_movable = |uuid: &str| !tried.contains(uuid) && survey.cluster.records[uuid].is_current_on(host);
        if let Some(vm) = survey.cluster.evacuation(host).into_iter().find(|vm| is_movable(vm.uuid)) {
            let uuid = vm.uuid;
            if relocate(volume, &survey, vm, Move::Drain).is_err() {
                failed.insert(uuid.to_owned());
            }
            tried.insert(uuid.to_owned());
            progress.advance(1);
            last_migration = Instant::now();
            continue;
        }
        let left = Vec::from_iter(survey.cluster.records.iter().filter(|(_, record)| record.lists(host)));
        if left.is_empty() {
            return Ok(());
        }
        let is_final = left.iter().all(|(uuid, record)| failed.contains(*uuid) || !record.is_covered());
        if is_final || last_migration.elapsed() > MAX_SETTLING_TIME {
            for (_, record) in left.iter().filter(|(_, record)| !record.is_covered()) {
                progress::warn(format!("{} is not migrated, because {}", record.profile.name, why_uncovered(record)));
            }
            let names = enumerate(left.iter().map(|(_, record)| escaped(&record.profile.name)).collect());
            bail!("{host} receives no more VMs, but still runs {names}; correct the cause and drain it again, or use --undrain");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// What `--undrain` does about the VMs that belong on the host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FormerVms {
    /// They stay where they are.
    Stay,
    /// They are migrated back.
    Return,
}

/// The host receives VMs of these volumes again.
pub fn undrain(volumes: &[Volume], host: &str, former_vms: FormerVms) -> Result<()> {
    let volumes = volumes_of(volumes, host)?;
    on_each(&volumes, |volume, survey| reopen(volume, survey, host, former_vms))
}

fn reopen(volume: &Volume, survey: &Survey, host: &str, former_vms: FormerVms) -> Result<()> {
    let command = format!("luna ha {} --undrain {} --return", paste::path(&volume.root), paste::word(host));
    if survey.policy.drained.contains(host) {
        // A host that does not come back stays drained, and thus known.
        if former_vms == FormerVms::Return {
            await_host(volume, host, "mounted the volume", |cluster| cluster.members.contains(host))?;
        }
        volume.store.change_policy(|policy| _ = policy.drained.remove(host))?;
        volume.tell(HaEvent::Undrained, host);
    }
    if former_vms == FormerVms::Return {
        return bring_back(volume, host).map_err(|error| anyhow!("{}; correct the cause, and run: {command}", one_line(&error)));
    }
    if !survey.cluster.returns(host).is_empty() {
        progress::notice(format!("no VM was moved; to bring back those that the drain has moved, run: {command}"));
    }
    Ok(())
}

/// The survey once it meets a condition, or once the time is over.
fn await_survey(volume: &Volume, limit: Duration, is_met: impl Fn(&Cluster) -> bool) -> Result<Survey> {
    let began = Instant::now();
    loop {
        let survey = live_survey(volume)?;
        if is_met(&survey.cluster) || began.elapsed() > limit {
            return Ok(survey);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits for a step of the boot of a host.
fn await_host(volume: &Volume, host: &str, step: &str, is_done: impl Fn(&Cluster) -> bool) -> Result<Survey> {
    let shown = escaped(host);
    let minutes = MAX_BOOT_TIME.as_secs() / 60;
    if !is_done(&await_survey(volume, Duration::ZERO, &is_done)?.cluster) {
        progress::notice(format!("waiting up to {minutes} minutes until {shown} has {step}"));
    }
    let survey = await_survey(volume, MAX_BOOT_TIME, &is_done)?;
    ensure!(is_done(&survey.cluster), "{shown} has not {step} within {minutes} minutes");
    Ok(survey)
}

fn bring_back(volume: &Volume, host: &str) -> Result<()> {
    let mut survey = await_host(volume, host, "started libvirt and luna-ha", |cluster| cluster.receivers.contains_key(host))?;
    let progress = Progress::begin("migrating", survey.cluster.returns(host).len() as u64);
    let mut tried = BTreeSet::new();
    let mut failed = Vec::new();
    while let Some(vm) = survey.cluster.returns(host).into_iter().find(|vm| !tried.contains(vm.uuid)) {
        let uuid = vm.uuid.to_owned();
        let record = &survey.cluster.records[&uuid];
        let has_moved = relocate(volume, &survey, vm, Move::Other).is_ok();
        failed.extend((!has_moved).then(|| escaped(&record.profile.name)));
        progress.advance(1);
        let has_arrived = |cluster: &Cluster| cluster.records.get(&uuid).is_none_or(|record| record.is_current_on(host));
        survey = await_survey(volume, MAX_SETTLING_TIME, |cluster| !has_moved || has_arrived(cluster))?;
        tried.insert(uuid);
    }
    for record in survey.cluster.records.values().filter(|record| record.origins().iter().any(|origin| origin == host)) {
        let reason = match record {
            _ if failed.contains(&escaped(&record.profile.name)) => continue,
            _ if !record.is_covered() => why_uncovered(record),
            _ if record.lists(&record.home) => format!("another VM of its group runs on {host}"),
            _ => "it is not running".into(),
        };
        progress::notice(format!("{} stays on {}, because {reason}", record.profile.name, record.home));
    }
    ensure!(failed.is_empty(), "{} could not be migrated", enumerate(failed));
    Ok(())
}

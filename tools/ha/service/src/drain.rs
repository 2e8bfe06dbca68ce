//! Empties a host for maintenance by live migration.

use crate::admin::POLL_INTERVAL;
use crate::libvirt;
use crate::report::{drop_dead_services, hindrance_text, why_uncovered};
use crate::store::Survey;
use crate::volume::Volume;
use anyhow::{Result, anyhow, bail, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::processes::enumerate;
use luna_client::progress::{self, Progress};
use luna_control::ha::HaEvent;
use luna_guests::Host;
use luna_guests::domains::{Activity, DomainCache};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Killing virsh then cancels the migration.
const MAX_MIGRATION_TIME: Duration = Duration::from_secs(3600);
/// For the records to show a migration, and for a start to finish.
const MAX_SETTLING_TIME: Duration = Duration::from_secs(30);
const MAX_REPORT_DELAY: Duration = Duration::from_secs(5);

/// Without `shared_filesystems`, libvirt wants `--unsafe`, and then takes the images away from QEMU unless it leaves their owners alone.
fn is_unsafe_flag_harmless(volume: &Volume, uuid: &str) -> bool {
    let configuration = std::fs::read_to_string("/etc/libvirt/qemu.conf").unwrap_or_default();
    let mut settings = configuration.lines().map(|line| line.split('#').next().unwrap_or_default().replace([' ', '\t'], ""));
    let keeps_all_owners = settings.any(|setting| setting == "dynamic_ownership=0");
    let domain = volume.keeper().and_then(|keeper| keeper.stored(uuid));
    domain.is_ok_and(|domain| domain.traits().is_uncached && (keeps_all_owners || domain.traits().keeps_owners))
}

fn migrate(volume: &Volume, survey: &Survey, uuid: &str, source: &str, destination: &str) -> Result<()> {
    let uri = |host: &str| match survey.presences.get(host) {
        _ if host == volume.host => "qemu:///system".to_owned(),
        presence => format!("qemu+ssh://{}/system?no_tty=1", presence.map_or(host, |presence| &presence.address)),
    };
    let [source, destination] = [source, destination].map(uri);
    let mut arguments = vec!["--connect", &source, "migrate", "--live", "--persistent", "--undefinesource", "--auto-converge"];
    arguments.extend(is_unsafe_flag_harmless(volume, uuid).then_some("--unsafe"));
    arguments.extend([uuid, &destination]);
    libvirt::virsh(&arguments, MAX_MIGRATION_TIME).map(drop)
}

/// The service of the host needs a moment to notice that the last VM has left.
fn require_no_other_vms(volume: &Volume, host: &str) -> Result<()> {
    let deadline = Instant::now() + MAX_REPORT_DELAY;
    loop {
        let mut survey = volume.survey()?;
        drop_dead_services(&mut survey);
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
            "{host} has no more VMs of this volume, but still runs {names}; drain it on their volumes too, or migrate or stop them"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// From now on, the host receives no VMs. Fails unless it then runs none at all.
pub fn drain(volume: &Volume, host: &str) -> Result<()> {
    let survey = volume.survey()?;
    let is_known = survey.cluster.members.contains(host) || volume.status.lost.iter().any(|lost| lost.name == host);
    let members = enumerate(Vec::from_iter(survey.cluster.members.clone()));
    ensure!(is_known || survey.policy.drained.contains(host), "no host is called {}; the hosts are {members}", escaped(host));
    volume.store.change_policy(|policy| _ = policy.drained.insert(host.to_owned()))?;
    volume.tell(HaEvent::Drained, host);
    let progress = Progress::begin("migrating", survey.cluster.evacuation(host).len() as u64);
    let mut tried = BTreeSet::new();
    let mut failed = BTreeSet::new();
    let mut last_migration = Instant::now();
    loop {
        let mut survey = volume.survey()?;
        drop_dead_services(&mut survey);
        if !survey.cluster.members.contains(host) {
            return Ok(());
        }
        // A VM that has just arrived may not have its definition yet.
        let is_movable = |uuid: &str| !tried.contains(uuid) && survey.cluster.records[uuid].is_current_on(host);
        if let Some(vm) = survey.cluster.evacuation(host).into_iter().find(|vm| is_movable(vm.uuid)) {
            let record = &survey.cluster.records[vm.uuid];
            let name = &record.profile.name;
            let migrated = vm.hosts.map_err(|hindrance| anyhow!(hindrance_text(volume, record, &hindrance))).and_then(|hosts| {
                progress::notice(format!("migrating {name} to {}", hosts[0]));
                migrate(volume, &survey, vm.uuid, host, hosts[0])
            });
            if let Err(error) = migrated {
                progress::warn(format!("cannot migrate {name}: {}", one_line(&error)));
                failed.insert(vm.uuid.to_owned());
            }
            tried.insert(vm.uuid.to_owned());
            progress.advance(1);
            last_migration = Instant::now();
            continue;
        }
        let left = Vec::from_iter(survey.cluster.records.iter().filter(|(_, record)| record.lists(host)));
        if left.is_empty() {
            return require_no_other_vms(volume, host);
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

/// The host receives VMs again. None is moved back.
pub fn undrain(volume: &Volume, host: &str) -> Result<()> {
    let survey = volume.survey()?;
    if !survey.policy.drained.contains(host) {
        ensure!(survey.cluster.members.contains(host), "no host is called {}; 'luna ha' lists them", escaped(host));
        return Ok(());
    }
    volume.store.change_policy(|policy| _ = policy.drained.remove(host))?;
    volume.tell(HaEvent::Undrained, host);
    Ok(())
}

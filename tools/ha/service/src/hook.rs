//! What libvirt's hook does for HA. It keeps the records right even while the service is not running.

use crate::bookkeeping::{Entry, obstacle, record_root};
use crate::libvirt;
use crate::marks::{Mark, Marks};
use crate::volume::Volume;
use anyhow::Result;
use luna_client::escape::escaped;
use luna_client::{daemon, paste};
use luna_guests::Host;
use luna_guests::domains::{Activity, Domain, Replace};
use luna_ha_core::{Record, Refusal, Start};
use std::fs::{self, File};
use std::io::Read;
use std::time::{Duration, Instant};

/// The hidden command that the hook script runs.
pub const COMMAND: &str = "ha-hook";
/// QEMU would wait for a restarting daemon too, whose supervisor gives up after this time.
const MAX_DAEMON_WAIT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

fn enabled_volume(domain: &Domain) -> Result<Option<Volume>> {
    let Some(root) = record_root(domain) else { return Ok(None) };
    let deadline = Instant::now() + MAX_DAEMON_WAIT;
    let volume = loop {
        match Volume::open(&root) {
            Err(error) if error.is::<daemon::Restarting>() && Instant::now() < deadline => std::thread::sleep(POLL_INTERVAL),
            opened => break opened?,
        }
    };
    Ok(volume.store.policy()?.map(|_| volume))
}

/// Whether [`prepare`] must be told that this domain is migrating.
pub fn gates(xml: &[u8]) -> Result<bool> {
    let domain = Domain::of_hook(&Host::default(), xml, Activity::Stopped)?;
    let Some(volume) = enabled_volume(&domain)? else { return Ok(false) };
    Ok(domain.defined.is_some() || volume.store.record(&domain.uuid).is_some_and(|record| record.obstacle().is_none()))
}

/// Returns the reason why the domain must not start.
pub fn prepare(xml: &[u8], is_incoming: bool) -> Result<Option<String>> {
    libvirt::note_hook_call();
    let domain = Domain::of_hook(&Host::default(), xml, Activity::Stopped)?;
    let Some(volume) = enabled_volume(&domain)? else { return Ok(None) };
    let mut refusal = admit(&volume, &domain, is_incoming)?;
    if matches!(&refusal, Some(Refusal::Active(rival)) if await_verdict(&volume, &domain, rival)) {
        refusal = admit(&volume, &domain, is_incoming)?;
    }
    let name = escaped(&domain.name);
    let command = format!("luna ha {}", paste::path(&volume.root));
    let advice = format!("start it with: {command} {} --start", paste::word(&domain.name));
    Ok(refusal.map(|refusal| match refusal {
        Refusal::Active(host) => format!("{name} is running or starting on {host}; see '{command}'"),
        Refusal::OutdatedDefinition(host) if host == volume.host => format!("the volume has a later definition of {name}; {advice}"),
        Refusal::OutdatedDefinition(host) => format!("this definition of {name} predates its last run on {host}; {advice}"),
        Refusal::OutdatedMemory(host) => format!("the memory of {name} was saved before its last run on {host}; {advice}"),
    }))
}

/// A user who starts the VM of a silent host waits for its recovery, as QEMU would. Returns whether it was silent.
fn await_verdict(volume: &Volume, domain: &Domain, rival: &str) -> bool {
    let is_absent =
        || Volume::open(&volume.root).is_ok_and(|now| now.status.members.iter().any(|host| host.name == rival && host.is_absent()));
    if !is_absent() {
        return false;
    }
    let deadline = Instant::now() + Duration::from_millis(volume.status.timing.failover + volume.status.timing.wait);
    // The read makes this host count as waiting.
    domain.images().for_each(|image| _ = File::open(image).and_then(|mut file| file.read(&mut [0])));
    while is_absent() && Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}

fn admit(volume: &Volume, domain: &Domain, is_incoming: bool) -> Result<Option<Refusal>> {
    let keeper = volume.keeper()?;
    let uuid = domain.uuid.as_str();
    if obstacle(&keeper, domain).is_some() && volume.store.record(uuid).is_none_or(|record| record.obstacle().is_some()) {
        return Ok(None);
    }
    let locked = Entry::lock(volume, &keeper, uuid);
    let saved_memory = domain.saved_memory(&Host::default());
    // Until this host has the lock, the home can still save an edit.
    let has_older_definition = keeper.has_later_definition(domain).unwrap_or(false);
    let is_kept = domain.has_snapshots(&Host::default()) && !domain.has_autostart(&Host::default());
    let start_for = |record: &Record| Start {
        is_incoming,
        has_saved_memory: saved_memory.is_some(),
        has_older_definition,
        // Any edit makes a kept definition look new.
        is_kept: is_kept && record.outdated_drive(&domain.drives()).is_none(),
    };
    let mut entry = match locked.and_then(|mut entry| entry.settle(Some(domain)).map(|_| entry)) {
        Ok(entry) => entry,
        // A record that cannot be changed may still forbid the start.
        Err(error) => {
            let mut record = volume.store.record(uuid).unwrap_or_default();
            return record.admit(&volume.actor()?.0, start_for(&record)).err().map(Some).ok_or(error);
        }
    };
    let start = start_for(entry.record());
    let needs_firmware = match entry.locked.record.admit(&entry.actor, start) {
        Ok(needs_firmware) => needs_firmware,
        Err(refusal) => return Ok(Some(refusal)),
    };
    if entry.record().profile.name.is_empty() {
        entry.locked.record.profile = entry.profile(domain);
    }
    // The domain starts even after an error, so none of these steps depends on another.
    let marked = volume.marks.set(uuid, &Mark { is_incoming, ..entry.new_mark(Some(domain)) });
    let replace = if needs_firmware { Replace::All } else { Replace::OutdatedUnlessDeleted };
    let installed = if entry.record().is_covered() && !is_incoming { keeper.install_firmware(domain, replace) } else { Ok(()) };
    let discarded = saved_memory.filter(|_| is_incoming && entry.record().is_covered()).map_or(Ok(()), fs::remove_file);
    entry.locked.commit().and(marked).and(installed).and(Ok(discarded?)).map(|()| None)
}

/// Otherwise the service does it later, because libvirt must not wait for the volume here.
fn settle_if_possible(domain: &Domain, mark: &Mark) -> Result<()> {
    let volume = Volume::open(&mark.root)?;
    volume.require_settled()?;
    if volume.store.policy()?.is_some() {
        Entry::lock(&volume, &volume.keeper()?, &domain.uuid)?.settle(Some(domain))?.saved?;
    }
    Ok(())
}

/// QEMU is running. On the destination of a migration, the guest has yet to arrive.
pub fn started(xml: &[u8]) -> Result<()> {
    let domain = Domain::of_hook(&Host::default(), xml, Activity::Running)?;
    let marks = Marks::of_all_volumes().filter_map(|marks| marks.get(&domain.uuid));
    marks.filter(|mark| !mark.is_incoming).try_for_each(|mark| settle_if_possible(&domain, &mark))
}

/// QEMU has exited, or its start has failed.
pub fn release(xml: &[u8], reason: Option<&str>) -> Result<()> {
    let domain = Domain::of_hook(&Host::default(), xml, Activity::Stopped)?;
    let mut ended = Vec::new();
    for marks in Marks::of_all_volumes() {
        let Some(mark) = marks.get(&domain.uuid) else { continue };
        marks.end(&domain.uuid, &mark, libvirt::ending(&mark, reason))?;
        ended.push(mark);
    }
    ended.iter().try_for_each(|mark| settle_if_possible(&domain, mark))
}

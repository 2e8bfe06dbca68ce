//! What libvirt's hook does: it checks each start, and keeps the records right even while the service is not running.

use crate::bookkeeping::{Entry, obstacle, record_root};
use crate::doubts::Return;
use crate::libvirt;
use crate::marks::{self, Mark, Marks};
use crate::volume::Volume;
use anyhow::Result;
use luna_client::escape::escaped;
use luna_client::{daemon, progress};
use luna_guests::Host;
use luna_guests::domains::{Activity, Domain, Explanation, Keeper, Replace, explain};
use luna_ha_core::{Chain, Facts, Firmware, Images, Record, Refusal, Site, Starter, check};
use luna_replication::sites::Sites;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::time::{Duration, Instant};

/// The hidden command that the hook script runs.
pub const COMMAND: &str = "ha-hook";
/// QEMU would wait for a restarting daemon too, whose supervisor gives up after this time.
const MAX_DAEMON_WAIT: Duration = Duration::from_mins(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const STARTED: &str = "started";

/// A start of a domain whose first disk is on a Luna volume.
struct Start<'a> {
    volume: Volume,
    keeper: Keeper,
    domain: &'a Domain,
    has_ha: bool,
}

impl<'a> Start<'a> {
    fn of(domain: &'a Domain) -> Result<Option<Self>> {
        let Some(root) = record_root(domain) else { return Ok(None) };
        let deadline = Instant::now() + MAX_DAEMON_WAIT;
        let volume = loop {
            match Volume::open(&root) {
                Err(error) if error.is::<daemon::Restarting>() && Instant::now() < deadline => std::thread::sleep(POLL_INTERVAL),
                opened => break opened?,
            }
        };
        let has_ha = volume.store.policy().inspect_err(|error| progress::warn(error.to_string())).is_ok_and(|policy| policy.is_some());
        let start = Self { keeper: volume.keeper()?, volume, domain, has_ha };
        let has_other_manager = domain.defined.is_none() || domain.traits().has_other_manager;
        Ok((!has_other_manager || start.is_recorded()).then_some(start))
    }

    /// Whether its record takes part in the start.
    fn is_recorded(&self) -> bool {
        let was_coverable = || self.volume.store.record(&self.domain.uuid).is_some_and(|record| record.obstacle().is_none());
        self.has_ha && (obstacle(&self.volume, &self.keeper, self.domain).is_none() || was_coverable())
    }

    /// Luna writes nothing about any other domain.
    fn is_protected(&self) -> bool {
        self.has_ha || self.keeper.has_saved(&self.domain.uuid)
    }

    /// The replica directories are not worth the eviction of a silent host.
    fn site(&self) -> Site {
        let sites = self.volume.require_settled().and_then(|()| Sites::read(&self.volume.root));
        sites.map_or(Site::Unknown, |sites| sites.of(self.domain.writable_images(), |image| self.keeper.resolve(image)))
    }

    fn facts(&self, site: Site) -> Facts {
        let disks = self.domain.live_disks.as_ref().unwrap_or(&self.domain.defined_disks);
        Facts { site, has_older_firmware: self.keeper.has_older_firmware(self.domain), ..self.keeper.facts(self.domain, disks) }
    }

    fn install(&self, firmware: Firmware) -> Result<()> {
        let replace = match firmware {
            Firmware::Own => return Ok(()),
            Firmware::Latest => Replace::OutdatedUnlessDeleted,
            Firmware::Stored => Replace::All,
        };
        self.keeper.install_firmware(self.domain, replace)?;
        if firmware == Firmware::Latest {
            progress::warn(
                "it gets the later UEFI variables or TPM state from the volume; see /var/lib/luna/replaced for those of this host",
            );
        }
        Ok(())
    }

    fn admit_unrecorded(&self, starter: Starter) -> Result<Option<Refusal>> {
        let mut facts = self.facts(self.site());
        // Without HA, a former host may store its state after this one has changed its own.
        facts.has_older_firmware &= !self.keeper.has_last_run(&self.domain.uuid);
        match check(None, &self.volume.host, starter, &facts) {
            Ok(firmware) => self.install(firmware).map(|()| None),
            Err(refusal) => Ok(Some(refusal)),
        }
    }

    fn settled_entry(&self) -> Result<Entry<'_>> {
        let mut entry = Entry::lock(&self.volume, &self.keeper, &self.domain.uuid)?;
        entry.settle(Some(self.domain))?;
        if entry.record().profile.name.is_empty() {
            entry.locked.record.profile = entry.profile(self.domain);
        }
        Ok(entry)
    }

    fn admit(&self, starter: Starter) -> Result<Option<Refusal>> {
        let Self { volume, domain, .. } = self;
        let site = self.site();
        let entry = self.settled_entry();
        // Until this host has the lock, the home can still save an edit.
        let facts = self.facts(site);
        let admit = |record: &mut Record, actor| {
            // libvirt may be quicker than the service.
            if starter == Starter::Autostart {
                Return::of(volume).inspect(|how| how.apply(record, &facts.site));
            }
            record.admit(actor, starter, &facts)
        };
        let mut entry = match entry {
            Ok(entry) => entry,
            // A record that cannot be changed may still forbid the start.
            Err(error) => {
                return admit(&mut volume.store.record(&domain.uuid).unwrap_or_default(), &volume.actor()?).err().map(Some).ok_or(error);
            }
        };
        let actor = entry.actor.clone();
        let firmware = match admit(&mut entry.locked.record, &actor) {
            Ok(firmware) => firmware,
            Err(refusal) => return Ok(Some(refusal)),
        };
        // The domain starts even after an error, so none of these steps depends on another.
        let marked = volume.marks.set(&domain.uuid, &entry.new_mark(Some(domain)));
        let installed = self.install(firmware);
        entry.locked.commit().and(marked).and(installed).map(|()| None)
    }

    fn admit_incoming(&self) -> Result<()> {
        let mut entry = self.settled_entry()?;
        entry.locked.record.admit_incoming(&entry.actor);
        let marked = self.volume.marks.set(&self.domain.uuid, &Mark { is_incoming: true, ..entry.new_mark(Some(self.domain)) });
        let saved_memory = if entry.record().is_covered() { self.domain.saved_memory(&Host::default()) } else { None };
        let discarded = saved_memory.map_or(Ok(()), fs::remove_file);
        entry.locked.commit().and(marked).and(Ok(discarded?))
    }

    /// A user who starts the VM of a silent host waits for its recovery, as QEMU would. Returns whether it was silent.
    fn await_verdict(&self, rival: &str) -> bool {
        let absent =
            || Volume::open(&self.volume.root).ok()?.status.members.into_iter().find(|host| host.name == rival && host.is_absent());
        let Some(silent) = absent() else { return false };
        let timing = &self.volume.status.timing;
        let deadline = Instant::now() + Duration::from_millis(timing.failover + timing.wait);
        self.volume.demand(&silent, self.domain.images());
        while absent().is_some() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
        true
    }
}

/// Whether [`prepare`] must be told that this domain is migrating, because it would otherwise treat that as a start.
pub fn gates(xml: &[u8]) -> Result<bool> {
    let domain = Domain::of_hook(&Host::default(), xml, Activity::Stopped)?;
    let has_saved_memory = domain.saved_memory(&Host::default()).is_some();
    Ok(Start::of(&domain)?.is_some_and(|start| start.is_protected() || has_saved_memory || start.site() != Site::Only))
}

/// Returns the reason why the domain must not start.
pub fn prepare(xml: &[u8], is_incoming: bool) -> Result<Option<String>> {
    let domain = Domain::of_hook(&Host::default(), xml, Activity::Stopped)?;
    let starter = libvirt::starter(&domain);
    libvirt::note_hook_call();
    let Some(start) = Start::of(&domain)? else { return Ok(None) };
    let refusal = match (start.is_recorded(), is_incoming) {
        (true, true) => start.admit_incoming().map(|()| None)?,
        (false, true) => None,
        (false, false) => start.admit_unrecorded(starter)?,
        (true, false) => match start.admit(starter)? {
            Some(Refusal::Active(rival)) if start.await_verdict(&rival) => start.admit(starter)?,
            refusal => refusal,
        },
    };
    Ok(refusal.map(|refusal| {
        let Explanation { cause, remedy } = explain(&refusal, &domain.name, &start.volume.host, &start.volume.root);
        format!("cannot start {}, because {cause}; {remedy}", escaped(&domain.name))
    }))
}

/// For a domain without a mark. libvirt must not wait for the volume here.
fn note_images_if_possible(domain: &Domain, note: fn(&mut Images, &BTreeMap<String, Chain>)) -> Result<()> {
    let Some(volume) = record_root(domain).and_then(|root| Volume::open(&root).ok()) else { return Ok(()) };
    if volume.require_settled().is_err() {
        return Ok(());
    }
    Start::of(domain)?.filter(Start::is_protected).map_or(Ok(()), |start| start.keeper.note_images(domain, note))
}

/// Otherwise the service does it later, because libvirt must not wait for the volume here.
fn settle_if_possible(domain: &Domain, mark: &Mark) -> Result<()> {
    let volume = Volume::open(&mark.root)?;
    volume.require_settled()?;
    if volume.store.policy()?.is_some() {
        let keeper = volume.keeper()?;
        let mut entry = Entry::lock(&volume, &keeper, &domain.uuid)?;
        // The service may have recorded the stop first, but only the hook knows which images the VM was using when it stopped.
        if mark.has_run && volume.marks.get(&domain.uuid).is_none() {
            entry.note_images(domain, Images::observe)??;
        }
        entry.settle(Some(domain))?.saved?;
    }
    Ok(())
}

/// QEMU is running. On the destination of a migration, the guest has yet to arrive.
pub fn started(xml: &[u8]) -> Result<()> {
    let domain = Domain::of_hook(&Host::default(), xml, Activity::Running)?;
    let marks = Vec::from_iter(Marks::of_all_volumes().filter_map(|marks| marks.get(&domain.uuid)));
    if marks.is_empty() {
        File::create(marks::flag(&domain.uuid, STARTED))?;
        return note_images_if_possible(&domain, Images::begin);
    }
    marks.iter().filter(|mark| !mark.is_incoming).try_for_each(|mark| settle_if_possible(&domain, mark))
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
    // The XML of a start that has failed or was refused says nothing about the images.
    let has_run = fs::remove_file(marks::flag(&domain.uuid, STARTED)).is_ok();
    if has_run && ended.is_empty() {
        return note_images_if_possible(&domain, Images::observe);
    }
    ended.iter().try_for_each(|mark| settle_if_possible(&domain, mark))
}

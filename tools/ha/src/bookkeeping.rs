//! Tells the record of a VM what this host has of it, and saves its state. The hook and the service share this, and it never calls libvirt.

use crate::marks::Mark;
use crate::store::LockedRecord;
use crate::volume::{Volume, root_of};
use crate::{libvirt, owners};
use anyhow::{Context, Result};
use luna_client::daemon;
use luna_guests::domains::{Activity, Domain, Keeper, Saving, drive_hashes};
use luna_ha_core::{Actor, Chain, Chore, Images, Local, Obstacle, Profile, Record, Run};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

/// For the store, at the start and the end of a run.
const MAX_LOCK_WAIT: Duration = Duration::from_secs(5);
/// Any other save is repeated soon, and must not keep the service from its other work.
const MAX_ROUTINE_LOCK_WAIT: Duration = Duration::from_secs(1);

/// The mount point of the volume that has the record of a domain: that of its first writable disk on Luna.
pub(crate) fn record_root(domain: &Domain) -> Option<PathBuf> {
    domain.writable_images().find_map(root_of)
}

/// One VM under the lock of its record.
pub(crate) struct Entry<'a> {
    volume: &'a Volume,
    keeper: &'a Keeper,
    uuid: &'a str,
    pub(crate) locked: LockedRecord<'a>,
    pub(crate) actor: Actor,
}

/// What is left to do.
pub(crate) struct Balance {
    pub(crate) chore: Option<Chore>,
    /// The record is updated even if the state cannot be saved.
    pub(crate) saved: Result<()>,
}

/// A restart uses the persistent definition, so a disk that is only plugged in does not count.
pub(crate) fn obstacle(volume: &Volume, keeper: &Keeper, domain: &Domain) -> Option<Obstacle> {
    let foreign = domain.defined_disks.iter().find(|disk| disk.image().and_then(|image| root_of(&keeper.resolve(image))).is_none());
    let is_here = record_root(domain).as_ref() == Some(&volume.root);
    let departed = if is_here { None } else { domain.defined_disks.first() };
    let obstacles = [
        domain.traits().has_other_manager.then_some(Obstacle::OtherManager),
        domain.defined.is_none().then_some(Obstacle::Transient),
        foreign.or(departed).map(|disk| Obstacle::ForeignDisk(disk.source.clone())),
        domain.traits().has_host_device.then_some(Obstacle::HostDevice),
    ];
    obstacles.into_iter().flatten().next()
}

/// The volumes that a run has used, and that are gone, as when `stop-vms` has unmounted one after an eviction.
fn unmounted_roots(mark: Option<&Mark>) -> Vec<PathBuf> {
    mark.iter().flat_map(|mark| &mark.roots).filter(|root| root_of(root).as_ref() != Some(root)).cloned().collect()
}

impl<'a> Entry<'a> {
    pub(crate) fn lock(volume: &'a Volume, keeper: &'a Keeper, uuid: &'a str) -> Result<Self> {
        let locked = volume.store.lock_record(uuid)?;
        Ok(Self { volume, keeper, uuid, locked, actor: volume.actor()? })
    }

    pub(crate) fn record(&self) -> &Record {
        &self.locked.record
    }

    fn writable_images(&self, domain: Option<&Domain>) -> impl Iterator<Item = PathBuf> {
        domain.into_iter().flat_map(Domain::writable_images).map(|image| self.keeper.resolve(image))
    }

    pub(crate) fn profile(&self, domain: &Domain) -> Profile {
        let id_of = |root: &PathBuf| match *root == self.volume.root {
            true => Some(self.volume.status.volume.id.clone()),
            false => daemon::prompt_status(root).ok().map(|status| status.fields.volume.id),
        };
        let known = &self.record().profile;
        let places = Vec::from_iter(domain.images().map(|path| (path, root_of(&self.keeper.resolve(path)))));
        let roots = BTreeSet::from_iter(places.iter().filter_map(|(_, root)| root.as_ref()));
        let volumes: Option<BTreeSet<String>> = roots.into_iter().map(id_of).collect();
        let foreign_file = places.iter().find(|(_, root)| root.is_none()).map(|(path, _)| path.display().to_string());
        // libvirt names the backing files only once QEMU has been launched.
        let is_unchanged = domain.activity == Activity::Stopped && known.definition == domain.definition_hash();
        let local_base = self.keeper.local_base(domain).or(known.local_base.clone().filter(|_| is_unchanged));
        let obstacle = obstacle(self.volume, self.keeper, domain).or(local_base.as_ref().map(|_| Obstacle::HostDevice));
        // A disk whose volume or bind mount is missing here looks like a local one. Only a running domain proves the difference.
        let proves_difference = domain.live_disks.is_some() && unmounted_roots(self.volume.marks.get(self.uuid).as_ref()).is_empty();
        let is_doubtful = matches!(obstacle, Some(Obstacle::ForeignDisk(_))) && !proves_difference && !known.name.is_empty();
        let profile = Profile {
            name: domain.name.clone(),
            memory_bytes: domain.traits().memory_bytes,
            definition: domain.definition_hash(),
            ..known.clone()
        };
        match volumes {
            Some(volumes) if !is_doubtful => Profile { volumes, foreign_file, local_base, obstacle, ..profile },
            _ => profile,
        }
    }

    /// The mark of a run that begins now.
    pub(crate) fn new_mark(&self, domain: Option<&Domain>) -> Mark {
        let record = self.record();
        let root = self.volume.root.clone();
        let name = domain.map_or(&record.profile.name, |domain| &domain.name);
        Mark {
            name: name.clone(),
            created: SystemTime::now(),
            log_bytes: libvirt::log_bytes(name),
            roots: self.writable_images(domain).filter_map(|image| root_of(&image)).chain([root.clone()]).collect(),
            root,
            membership: self.actor.membership,
            memory_bytes: record.profile.memory_bytes,
            owners: BTreeMap::new(),
            is_incoming: false,
            has_run: false,
            priority: record.is_covered().then_some(record.settings.priority),
        }
    }

    fn run(&self, domain: Option<&Domain>, mark: Option<&Mark>) -> Run {
        let activity = domain.map_or(Activity::Stopped, |domain| domain.activity);
        let has_process = domain.is_some_and(|domain| libvirt::process(&domain.name, self.uuid).is_some());
        match (mark.and_then(|mark| self.volume.marks.ending(self.uuid, mark)), activity) {
            (Some(ending), _) => Run::Ended(ending),
            (None, Activity::Running | Activity::Paused | Activity::Stuck) if has_process => Run::Running,
            (None, Activity::Stopped) if mark.is_none() => Run::Absent,
            _ => Run::InTransition,
        }
    }

    /// Once the VM has arrived, a new definition may be just an edit of an outdated one.
    fn has_migrated_definition(&self, domain: &Domain, arrival: &Mark) -> bool {
        let is_outdated = arrival.has_run && self.record().outdated_drive(&drive_hashes(&domain.defined_disks)).is_some();
        domain.defined >= Some(arrival.created) && !is_outdated
    }

    /// Records the images of a QEMU that has run here. The inner error is that of the history, without which the record is still right.
    pub(crate) fn note_images(&mut self, domain: &Domain, note: fn(&mut Images, &BTreeMap<String, Chain>)) -> Result<Result<()>> {
        let Some(disks) = domain.live_disks.as_ref().filter(|_| self.record().home == self.actor.host) else { return Ok(Ok(())) };
        let noted = self.keeper.note_images(domain, note).context("cannot record its images");
        self.locked.set_drives(drive_hashes(disks))?;
        Ok(noted)
    }

    /// `domain` must have been read under this lock, or come from the hook.
    pub(crate) fn settle(&mut self, domain: Option<&Domain>) -> Result<Balance> {
        let marks = &self.volume.marks;
        let mark = marks.get(self.uuid);
        let run = self.run(domain, mark.as_ref());
        let arrival = mark.as_ref().filter(|mark| mark.is_incoming);
        let local = Local {
            run,
            profile: domain.map(|domain| self.profile(domain)),
            has_migrated_definition: domain.zip(arrival).is_some_and(|(domain, arrival)| self.has_migrated_definition(domain, arrival)),
            has_rejoined: mark.as_ref().is_some_and(|mark| mark.membership != self.actor.membership),
        };
        let duties = self.locked.record.account(&self.actor, &local);
        let has_run = match run {
            Run::Running => true,
            Run::Ended(_) => mark.as_ref().is_some_and(|mark| mark.has_run),
            Run::Absent | Run::InTransition => false,
        };
        let is_launch = mark.as_ref().is_some_and(|mark| !mark.has_run && !mark.is_incoming);
        let mut noted = Ok(());
        if let Some(domain) = domain.filter(|_| has_run) {
            noted = self.note_images(domain, if is_launch { Images::begin } else { Images::observe })?;
        }
        // QEMU writes the migrated UEFI variables to their file only when the guest continues.
        let has_variables = arrival.is_none() || domain.is_none_or(|domain| domain.activity != Activity::Paused);
        let is_routine = !matches!(run, Run::Ended(_)) && mark.as_ref().is_none_or(|mark| mark.has_run);
        let saving = Saving {
            definition: duties.saves_definition,
            firmware: duties.saves_firmware && has_variables,
            is_in_use: run != Run::Absent,
            max_lock_wait: if is_routine { MAX_ROUTINE_LOCK_WAIT } else { MAX_LOCK_WAIT },
        };
        let saved =
            domain.map_or(Ok(()), |domain| self.keeper.save(domain, saving)).context("cannot save its definition and firmware state");
        if self.record().lists(&self.actor.host) && (mark.is_some() || run == Run::Running) {
            let mut new = self.new_mark(domain);
            new.has_run = run == Run::Running;
            new.roots.extend(unmounted_roots(mark.as_ref()));
            if let Some(old) = &mark {
                new = Mark {
                    created: old.created,
                    log_bytes: old.log_bytes,
                    is_incoming: old.is_incoming,
                    has_run: old.has_run || new.has_run,
                    ..new
                };
                if run == Run::Running && self.record().outage.is_some() {
                    new.owners = owners::keep(self.writable_images(domain), &old.owners);
                }
            }
            if mark.as_ref() != Some(&new) {
                marks.set(self.uuid, &new)?;
            }
        }
        self.locked.commit()?;
        if matches!(run, Run::Ended(_)) {
            marks.remove(self.uuid);
        }
        Ok(Balance { chore: duties.chore, saved: saved.and(noted) })
    }
}

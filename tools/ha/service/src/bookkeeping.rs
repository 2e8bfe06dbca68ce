//! Tells the record of a VM what this host has of it, and saves its state. The hook and the service share this, and it never calls libvirt.

use crate::marks::{Mark, Membership};
use crate::store::LockedRecord;
use crate::volume::{Volume, root_of};
use crate::{libvirt, owners};
use anyhow::{Context, Result};
use luna_client::daemon;
use luna_guests::domains::{Activity, Domain, Keeper, Saving};
use luna_ha_core::{Actor, Chore, Ending, Local, Obstacle, Profile, Record, Run};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

/// For the store, at the start and the end of a run.
const MAX_LOCK_WAIT: Duration = Duration::from_secs(5);
/// Any other save is repeated soon, and must not keep the service from its other work.
const MAX_ROUTINE_LOCK_WAIT: Duration = Duration::from_secs(1);

/// The mount point of the volume that has the record of a domain: that of its first writable disk on Luna.
pub(crate) fn record_root(domain: &Domain) -> Option<PathBuf> {
    domain.writable_disks().find_map(|(_, path)| root_of(path?))
}

/// One VM under the lock of its record.
pub(crate) struct Entry<'a> {
    volume: &'a Volume,
    keeper: &'a Keeper,
    uuid: &'a str,
    pub(crate) locked: LockedRecord<'a>,
    pub(crate) actor: Actor,
    membership: Membership,
}

/// What is left to do.
pub(crate) struct Balance {
    pub(crate) chore: Option<Chore>,
    /// The record is updated even if the state cannot be saved.
    pub(crate) saved: Result<()>,
}

pub(crate) fn obstacle(keeper: &Keeper, domain: &Domain) -> Option<Obstacle> {
    let foreign = domain.writable_disks().find(|(_, path)| path.and_then(|path| root_of(&keeper.resolve(path))).is_none());
    let obstacles = [
        domain.has_other_manager.then_some(Obstacle::OtherManager),
        domain.defined.is_none().then_some(Obstacle::Transient),
        foreign.map(|(name, _)| Obstacle::ForeignDisk(name.to_owned())),
        domain.has_host_device.then_some(Obstacle::HostDevice),
    ];
    obstacles.into_iter().flatten().next()
}

impl<'a> Entry<'a> {
    pub(crate) fn lock(volume: &'a Volume, keeper: &'a Keeper, uuid: &'a str) -> Result<Self> {
        let locked = volume.store.lock_record(uuid)?;
        let (actor, membership) = volume.actor()?;
        Ok(Self { volume, keeper, uuid, locked, actor, membership })
    }

    pub(crate) fn record(&self) -> &Record {
        &self.locked.record
    }

    fn writable_images(&self, domain: Option<&Domain>) -> impl Iterator<Item = PathBuf> {
        domain.into_iter().flat_map(Domain::writable_disks).filter_map(|(_, path)| Some(self.keeper.resolve(path?)))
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
        let obstacle = obstacle(self.keeper, domain);
        // A disk on a volume that this host has lost looks like a local one. Only a running domain proves the difference.
        let is_doubtful =
            matches!(obstacle, Some(Obstacle::ForeignDisk(_))) && domain.activity == Activity::Stopped && known.volumes.len() > 1;
        let profile = Profile { name: domain.name.clone(), memory_bytes: domain.memory_bytes, ..known.clone() };
        match volumes.filter(|_| !is_doubtful) {
            Some(volumes) => Profile { volumes, foreign_file, obstacle, ..profile },
            None => profile,
        }
    }

    /// The mark of a run that begins now.
    pub(crate) fn new_mark(&self, domain: Option<&Domain>) -> Mark {
        let record = self.record();
        let root = self.volume.root.clone();
        Mark {
            name: domain.map_or(&record.profile.name, |domain| &domain.name).clone(),
            created: SystemTime::now(),
            roots: self.writable_images(domain).filter_map(|image| root_of(&image)).chain([root.clone()]).collect(),
            root,
            membership: self.membership,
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
        let is_outdated = arrival.has_run && self.record().outdated_drive(&domain.defined_drives).is_some();
        domain.defined >= Some(arrival.created) && !is_outdated
    }

    /// `domain` must have been read under this lock, or come from the hook.
    pub(crate) fn settle(&mut self, domain: Option<&Domain>) -> Result<Balance> {
        let marks = &self.volume.marks;
        let mark = marks.get(self.uuid);
        let mut run = self.run(domain, mark.as_ref());
        // Its first disk was moved to other storage, so this record must not restart it from the old one.
        let has_left = domain.is_some_and(|domain| record_root(domain).as_ref() != Some(&self.volume.root));
        if has_left && !matches!(run, Run::InTransition | Run::Ended(Ending::FailedStart)) {
            run = Run::Ended(Ending::Deliberate);
            self.locked.record.note_undefined(&self.actor.host);
        }
        let domain = domain.filter(|_| !has_left);
        let arrival = mark.as_ref().filter(|mark| mark.is_incoming);
        let local = Local {
            run,
            profile: domain.map(|domain| self.profile(domain)),
            has_migrated_definition: domain.zip(arrival).is_some_and(|(domain, arrival)| self.has_migrated_definition(domain, arrival)),
            has_rejoined: mark.as_ref().is_some_and(|mark| mark.membership != self.membership),
        };
        let duties = self.locked.record.account(&self.actor, &local);
        let is_start_forced = run == Run::Absent && self.record().is_wanted && self.record().drives.is_empty();
        if let Some(domain) = domain.filter(|_| duties.saves_firmware && !is_start_forced) {
            self.locked.set_drives(domain.drives())?;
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
            if let Some(old) = &mark {
                new = Mark { created: old.created, is_incoming: old.is_incoming, has_run: old.has_run || new.has_run, ..new };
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
        Ok(Balance { chore: duties.chore, saved })
    }
}

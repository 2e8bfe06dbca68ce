//! Follows the domains of this host: saves what changes, notices what the hook has missed, and does the chores.

use crate::bookkeeping::{Entry, record_root};
use crate::marks::Mark;
use crate::store::Survey;
use crate::volume::Volume;
use crate::{libvirt, restart};
use anyhow::{Context, Result};
use luna_client::failure::one_line;
use luna_client::progress;
use luna_control::ha::HaEvent;
use luna_guests::Host;
use luna_guests::domains::{Activity, Domain, DomainCache, Keeper};
use luna_ha_core::{Chore, Ending, Images, Record, Settings};
use rustix::process::Signal;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// The hook reports the end of a QEMU well within this time.
const MAX_HOOK_DELAY: Duration = Duration::from_secs(10);
/// The same once libvirt has logged that end.
const MAX_RELEASE_DELAY: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Routine checks take no longer in one round, so that they do not hold up a failover.
const MAX_ROUTINE_TIME: Duration = Duration::from_millis(250);

/// All that [`Entry::settle`] depends on.
#[derive(PartialEq)]
struct Look {
    stamp: Option<Vec<Option<SystemTime>>>,
    record: Option<Record>,
    mark: Option<Mark>,
    ending: Option<Ending>,
}

#[derive(Default)]
struct Followed {
    last: Option<Look>,
    /// When to settle it even if nothing has changed.
    due: Option<Instant>,
    without_process_since: Option<Instant>,
    error: Option<String>,
}

#[derive(Default)]
pub(super) struct LocalVms {
    cache: DomainCache,
    /// By UUID, like `followed`.
    pub(super) domains: BTreeMap<String, Arc<Domain>>,
    followed: BTreeMap<String, Followed>,
}

impl LocalVms {
    pub(super) fn list(&mut self, is_renewal: bool) -> Result<()> {
        if is_renewal {
            self.cache = DomainCache::default();
            self.followed.values_mut().for_each(|followed| followed.due = Some(Instant::now()));
        }
        self.domains = self.cache.list(&Host::default())?;
        Ok(())
    }

    /// Whether an earlier instance has yet to end, or to be accounted for.
    pub(super) fn is_active(&self, volume: &Volume, uuid: &str) -> bool {
        volume.marks.get(uuid).is_some() || self.domains.get(uuid).is_some_and(|domain| domain.activity != Activity::Stopped)
    }

    /// One VM's error must not hold up the others.
    pub(super) fn note<T>(&mut self, uuid: &str, result: Result<T>) -> Option<T> {
        let name = self.domains.get(uuid).map_or(uuid, |domain| &domain.name);
        let error = result.as_ref().err().map(|error| format!("{name}: {}", one_line(error)));
        let followed = self.followed.entry(uuid.to_owned()).or_default();
        error.iter().filter(|_| error != followed.error).for_each(progress::warn);
        followed.due = error.is_some().then(|| Instant::now() + RETRY_DELAY);
        followed.error = error;
        result.ok()
    }

    pub(super) fn troubles<'a>(&'a self, survey: &'a Survey) -> impl Iterator<Item = String> + 'a {
        let is_covered = |domain: &&Arc<Domain>| survey.cluster.records.get(&domain.uuid).is_some_and(Record::is_covered);
        let stuck = self.domains.values().filter(is_covered).filter(|domain| domain.activity == Activity::Stuck);
        let stuck = stuck.map(|domain| format!("{} is paused by an error, which 'virsh domstate --reason' names", domain.name));
        stuck.chain(self.followed.values().filter_map(|followed| followed.error.clone()))
    }

    pub(super) fn look_after(&mut self, volume: &Volume, keeper: &Keeper, survey: &Survey, is_being_started: impl Fn(&str) -> bool) {
        let began = Instant::now();
        let marks = volume.marks.all();
        let recorded = survey.cluster.records.iter().filter(|(_, record)| record.concerns(&volume.host)).map(|(uuid, _)| uuid);
        let active = self.domains.iter().filter(|(_, domain)| domain.activity != Activity::Stopped).map(|(uuid, _)| uuid);
        let uuids: BTreeSet<String> = recorded.chain(active).chain(marks.keys()).cloned().collect();
        self.followed.retain(|uuid, followed| uuids.contains(uuid) || followed.due > Some(began));
        for uuid in uuids.iter().filter(|uuid| !is_being_started(uuid)) {
            let domain = self.domains.get(uuid).cloned();
            let mark = marks.get(uuid);
            let followed = self.followed.entry(uuid.clone()).or_default();
            let look = Look {
                stamp: domain.as_ref().map(|domain| keeper.stamp(domain)),
                record: survey.cluster.records.get(uuid).cloned(),
                mark: mark.cloned(),
                ending: mark.and_then(|mark| volume.marks.ending(uuid, mark)),
            };
            if let Err(error) = followed.notice_missed_ending(volume, uuid, mark.filter(|_| look.ending.is_none())) {
                self.note::<()>(uuid, Err(error));
                continue;
            }
            let is_due = followed.due.is_some_and(|due| due <= began) && began.elapsed() < MAX_ROUTINE_TIME;
            if followed.last.as_ref() == Some(&look) && !is_due {
                continue;
            }
            let is_here = mark.is_some() || look.record.is_some() || domain.as_deref().and_then(record_root).as_ref() == Some(&volume.root);
            let was_defined = followed.last.replace(look).is_some_and(|last| last.stamp.is_some());
            let result = if is_here { self.settle(volume, keeper, uuid, was_defined) } else { Ok(()) };
            self.note(uuid, result);
        }
    }

    fn settle(&mut self, volume: &Volume, keeper: &Keeper, uuid: &str, was_defined: bool) -> Result<()> {
        let mut entry = Entry::lock(volume, keeper, uuid)?;
        let domain = self.cache.find(&Host::default(), uuid)?;
        if let Some(domain) = domain.as_deref()
            && let Some(successor) = successor(volume, domain, &entry)
        {
            // A start from an old definition is still checked against this history.
            let _ = keeper.note_images(domain, Images::observe);
            let settings = entry.record().settings.clone();
            successor.change(uuid, |record, _| {
                if record.settings == Settings::default() {
                    record.settings = settings;
                }
                Ok(())
            })?;
            volume.marks.remove(uuid);
            return entry.locked.remove();
        }
        if was_defined && domain.is_none() {
            entry.locked.record.note_undefined(&volume.host);
        }
        let balance = entry.settle(domain.as_deref())?;
        if balance.chore == Some(Chore::Forget) {
            keeper.forget_images(uuid);
            return entry.locked.forget();
        }
        let record = entry.record().clone();
        drop(entry);
        match (balance.chore, domain.as_deref()) {
            (Some(Chore::Kill), Some(domain)) if libvirt::signal(&domain.name, uuid, Signal::KILL) => {
                progress::notice(format!("killed {}, because another host has taken it over", domain.name));
                volume.tell(HaEvent::Killed, &domain.name);
            }
            (Some(Chore::Install), present) => {
                restart::install_after_migration(keeper, uuid, &record, present).context("cannot define it after its migration")?;
                volume.change(uuid, |record, actor| {
                    record.note_installed(&actor.host);
                    Ok(())
                })?;
            }
            (Some(Chore::Retire), Some(domain)) => {
                let retired = keeper.retire(domain).context("cannot remove its outdated definition");
                // A migration with `--undefinesource` may have done it meanwhile.
                if self.cache.find(&Host::default(), uuid)?.is_some() {
                    retired?;
                    volume.change(uuid, |record, actor| {
                        record.note_retired(&actor.host);
                        Ok(())
                    })?;
                } else {
                    progress::notice(format!("{} is no longer defined here, because it has moved to another host", domain.name));
                }
            }
            _ => {}
        }
        balance.saved
    }
}

/// The other volume with HA to which a running VM has moved.
fn successor(volume: &Volume, domain: &Domain, entry: &Entry<'_>) -> Option<Volume> {
    let root = record_root(domain).filter(|root| *root != volume.root)?;
    let runs_only_here = matches!(domain.activity, Activity::Running | Activity::Paused)
        && entry.record().live_hosts(&entry.actor.members).all(|host| *host == volume.host);
    let other = Volume::open(&root).ok()?;
    (runs_only_here && other.require_settled().is_ok() && matches!(other.store.policy(), Ok(Some(_)))).then_some(other)
}

impl Followed {
    /// The hook does not run if libvirt has not loaded it, or if libvirt or this service was killed during a start.
    fn notice_missed_ending(&mut self, volume: &Volume, uuid: &str, unended: Option<&Mark>) -> Result<()> {
        let Some(mark) = unended.filter(|mark| libvirt::process(&mark.name, uuid).is_none()) else {
            self.without_process_since = None;
            return Ok(());
        };
        let delay = if mark.has_run && libvirt::logged_reason(mark).is_some() { MAX_RELEASE_DELAY } else { MAX_HOOK_DELAY };
        if self.without_process_since.get_or_insert_with(Instant::now).elapsed() < delay {
            return Ok(());
        }
        self.without_process_since = None;
        let is_starting =
            !mark.has_run && libvirt::active_domains().context("it does not start")?.lines().any(|active| active.trim() == uuid);
        if is_starting { Ok(()) } else { volume.marks.end(uuid, mark, libvirt::ending(mark, None)) }
    }
}

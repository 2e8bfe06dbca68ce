//! Checks in advance which VMs this host would refuse, so that placement and the reserve count only hosts that can start them.

use crate::checking::Surroundings;
use crate::store::Survey;
use crate::volume::Volume;
use luna_guests::PoolVolume;
use luna_guests::domains::{Domain, Keeper};
use luna_ha_core::{Record, Refusal};
use luna_replication::sites::Sites;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// An administrator may be correcting the cause of a refusal. Any other VM is checked with each renewal, and when its record changes.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// The checks take no longer in one round, so that they do not hold up a failover.
const MAX_ROUND_TIME: Duration = Duration::from_millis(250);

type Domains = BTreeMap<String, Arc<Domain>>;

struct Checked {
    record: Record,
    due: Option<Instant>,
    refusal: Option<Refusal>,
    /// Those of a VM that this host could start.
    pool_volumes: Vec<PoolVolume>,
}

#[derive(Default)]
pub(super) struct Checks {
    /// By UUID.
    checked: BTreeMap<String, Checked>,
    /// Those of the domains of this host.
    names: Vec<String>,
    sites: Option<(Instant, Option<Sites>)>,
}

impl Checks {
    pub(super) fn surroundings<'a>(&'a mut self, volume: &'a Volume, keeper: &'a Keeper, domains: &'a Domains) -> Surroundings<'a> {
        let (_, sites) = self.sites.get_or_insert_with(|| {
            let sites = Sites::read(&volume.root).ok();
            (Instant::now(), sites)
        });
        Surroundings { volume, keeper, domains, sites: sites.as_ref() }
    }

    /// Returns whether this host may start the VM now.
    pub(super) fn check(&mut self, volume: &Volume, keeper: &Keeper, domains: &Domains, uuid: &str, record: &Record) -> bool {
        // Reading all sets takes a while, and they matter little for a VM that is running.
        if record.is_down(&volume.members()) {
            self.sites.take_if(|(time, _)| time.elapsed() > RETRY_DELAY);
        }
        let admission = self.surroundings(volume, keeper, domains).admit(uuid, record);
        let pool_volumes = admission.as_ref().map_or_default(|domain| domain.traits().pool_volumes.clone());
        let refusal = admission.err();
        let may_start = refusal.is_none();
        let due = (!may_start).then(|| Instant::now() + RETRY_DELAY);
        self.checked.insert(uuid.to_owned(), Checked { record: record.clone(), due, refusal, pool_volumes });
        may_start
    }

    /// Checks those whose records have changed, and then those that have waited longest.
    pub(super) fn update(&mut self, volume: &Volume, keeper: &Keeper, domains: &Domains, survey: &Survey, is_renewal: bool) {
        let began = Instant::now();
        if is_renewal {
            self.sites = None;
        }
        let names = Vec::from_iter(domains.values().map(|domain| domain.name.clone()));
        if std::mem::replace(&mut self.names, names) != self.names || is_renewal {
            self.checked.values_mut().for_each(|checked| _ = checked.due.get_or_insert(began));
        }
        let is_candidate = |record: &Record| record.is_wanted && (record.is_covered() || record.may_run_on(&volume.host));
        let records = survey.cluster.records.iter().filter(|(_, record)| is_candidate(record));
        let wanted: BTreeMap<&String, &Record> = records.collect();
        self.checked.retain(|uuid, _| wanted.contains_key(uuid));
        let mut queue = Vec::from_iter(wanted.into_iter().filter_map(|(uuid, record)| match self.checked.get(uuid) {
            Some(checked) if checked.record == *record => checked.due.filter(|due| *due <= began).map(|due| (Some(due), uuid, record)),
            _ => Some((None, uuid, record)),
        }));
        queue.sort_by_key(|(due, ..)| *due);
        for (_, uuid, record) in queue {
            self.check(volume, keeper, domains, uuid, record);
            if began.elapsed() > MAX_ROUND_TIME {
                break;
            }
        }
    }

    pub(super) fn pool_volumes(&self) -> impl Iterator<Item = &PoolVolume> {
        self.checked.values().flat_map(|checked| &checked.pool_volumes)
    }

    pub(super) fn refusals(&self) -> BTreeMap<String, Refusal> {
        self.checked.iter().filter_map(|(uuid, checked)| Some((uuid.clone(), checked.refusal.clone()?))).collect()
    }
}

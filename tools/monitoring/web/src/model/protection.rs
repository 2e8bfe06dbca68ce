//! The report of `luna protect` and the replication sets of `luna status`, in their order: the worst first.

use super::query::{Paged, Query};
use crate::observations::{Freshness, Observations};
use luna_health::replication::sets::Set;
use luna_protect::report::{JobReport, State, VmReport};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The number of VMs in each state.
#[derive(Serialize)]
pub(crate) struct Tally {
    pub freshness: Freshness,
    pub states: BTreeMap<State, usize>,
}

impl Tally {
    pub(super) fn new(seen: &Observations) -> Self {
        let mut states = BTreeMap::new();
        seen.protection.value.protection.report.vms.iter().for_each(|vm| *states.entry(vm.state).or_default() += 1);
        Self { freshness: seen.protection.freshness(seen.volume_obstacle()), states }
    }
}

/// Ages are those at the time of the reading. The policies are left out, because their commands may contain credentials.
#[derive(Serialize)]
pub(crate) struct Protection<'a> {
    #[serde(flatten)]
    pub tally: Tally,
    pub has_policy: bool,
    /// The hosts on which `luna-protect.service` runs.
    pub service_hosts: &'a BTreeSet<String>,
    pub errors: Vec<&'a String>,
    pub vms: Paged<&'a VmReport>,
    pub other_jobs: Paged<&'a JobReport>,
    pub replication_sets: Paged<&'a Set>,
}

impl<'a> Protection<'a> {
    pub(crate) fn new(seen: &'a Observations, query: &Query) -> Self {
        let report = &seen.protection.value.protection.report;
        let replication = &seen.protection.value.replication;
        let mut vms = Vec::from_iter(&report.vms);
        for same_state in vms.chunk_by_mut(|one, next| one.state == next.state) {
            same_state.sort_by(|one, other| super::query::natural_order(&one.vm, &other.vm));
        }
        Self {
            tally: Tally::new(seen),
            has_policy: !report.policies.is_empty(),
            service_hosts: &report.hosts,
            errors: report.errors.iter().chain(&replication.unknown).collect(),
            vms: query.select_with_state(vms, |vm| format!("{} {}", vm.vm, vm.names.join(" ")), |vm| vm.state.name()),
            other_jobs: query.select(report.other_jobs.iter().collect(), |report| report.job.source.clone()),
            replication_sets: query.select(replication.sets.iter().collect(), |set| set.name.clone()),
        }
    }
}

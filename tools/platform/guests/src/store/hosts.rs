//! Which hosts have defined each libvirt domain. libvirt cannot tell one host about another, so each reports its own.

use super::directory::{Directory, key_of};
use crate::domains::{Explanation, explain};
use anyhow::{Context, Result};
use luna_client::daemon;
use luna_ha_core::Refusal;
use luna_inventory::jobs::JobStore;
use luna_inventory::vms::Description;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const FILE: &str = "hosts.json";

/// The names of the hosts, as the cluster knows them.
pub(crate) struct Members {
    pub(crate) own: String,
    pub(crate) all: BTreeSet<String>,
}

impl Members {
    pub(crate) fn of(root: &Path) -> Result<Self> {
        let status = daemon::status(root)?;
        let own = status.slot.and_then(|slot| status.member(slot)).context("this host is not a member of the cluster")?;
        Ok(Self { own: own.name.clone(), all: status.members.iter().map(|member| member.name.clone()).collect() })
    }
}

/// What one host has said about one domain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    pub(crate) is_running: bool,
    pub(crate) has_saved_memory: bool,
    /// Its manager defines it only while it runs, so it still counts when it has vanished.
    pub(crate) is_transient: bool,
    /// Why the host must not start it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) refusal: Option<Refusal>,
}

/// By the key of the domain, and then by host. Of a domain without an entry, nothing is known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hosts(BTreeMap<String, BTreeMap<String, Report>>);

impl Hosts {
    /// Those of a volume.
    pub fn read(store: &JobStore) -> Result<Self> {
        Directory::top(store).read_list(FILE)
    }

    /// Writes only if something has changed. The caller has the lock.
    pub(crate) fn update(store: &JobStore, change: impl FnOnce(&mut Self)) -> Result<()> {
        let before = Self::read(store)?;
        let mut hosts = before.clone();
        change(&mut hosts);
        if hosts == before { Ok(()) } else { Directory::top(store).write_list(FILE, &hosts) }
    }

    pub(crate) fn of(&self, key: &str) -> Option<&BTreeMap<String, Report>> {
        self.0.get(key)
    }

    /// The hosts that have last reported a definition of this guest.
    pub fn defining(&self, guest: &Description) -> BTreeSet<String> {
        self.of(&key_of(guest)).into_iter().flatten().filter(|(_, report)| !report.is_transient).map(|(host, _)| host.clone()).collect()
    }

    /// Those of them on which it was running then. They may have newer firmware state than they have saved.
    pub fn running(&self, guest: &Description) -> BTreeSet<String> {
        let reports = self.of(&key_of(guest)).into_iter().flatten();
        reports.filter(|(_, report)| report.is_running && !report.is_transient).map(|(host, _)| host.clone()).collect()
    }

    /// Whether one of them has a managed save of it.
    pub fn have_saved_memory(&self, guest: &Description) -> bool {
        self.of(&key_of(guest)).into_iter().flatten().any(|(_, report)| report.has_saved_memory)
    }

    /// A sentence for each host on which a start would damage this guest.
    pub fn warnings(&self, store: &JobStore, guest: &Description) -> Vec<String> {
        let warning = |(host, report): (&String, &Report)| {
            let Explanation { cause, remedy } = explain(report.refusal.as_ref()?, guest.name(), host, &store.root);
            Some(format!("{host} must not start it: {cause}; {remedy}"))
        };
        self.of(&key_of(guest)).into_iter().flatten().filter_map(warning).collect()
    }

    /// Whether another host than `own` has the domain. A transient one counts only while it runs.
    pub(crate) fn has_elsewhere(&self, key: &str, own: &str) -> bool {
        self.of(key).into_iter().flatten().any(|(host, report)| host != own && (report.is_running || !report.is_transient))
    }

    /// Whether the domain is known to be undefined, if `own` no longer has it.
    pub(crate) fn is_undefined_without(&self, key: &str, own: &str) -> bool {
        self.of(key).is_some_and(|reports| reports.iter().all(|(host, report)| host == own && !report.is_transient))
    }

    pub(crate) fn is_undefined(&self, key: &str) -> bool {
        self.of(key).is_some_and(BTreeMap::is_empty)
    }

    /// Once a domain runs here, the hosts that have left the cluster no longer count. They report again if they return.
    pub(crate) fn add(&mut self, key: String, members: &Members, report: Report) {
        let reports = self.0.entry(key).or_default();
        if report.is_running {
            reports.retain(|host, other| members.all.contains(host) && !other.is_transient);
            reports.values_mut().for_each(|other| other.is_running = false);
        }
        reports.insert(members.own.clone(), report);
    }

    /// For a recovery, which has made sure that the domain runs nowhere.
    pub(crate) fn take_over(&mut self, key: String, members: &Members, report: Report) {
        self.0.entry(key.clone()).or_default().values_mut().for_each(|other| other.is_running = false);
        self.add(key, members, report);
    }

    /// Removes the reports of a host for the persistent domains that it no longer has.
    pub(crate) fn withdraw(&mut self, host: &str, defined: &BTreeSet<String>) {
        for (_, reports) in self.0.iter_mut().filter(|(key, _)| !defined.contains(*key)) {
            reports.retain(|other, report| other != host || report.is_transient);
        }
    }

    /// Forgets the undefined domains whose descriptions are gone too.
    pub(crate) fn retain(&mut self, described: &BTreeSet<String>) {
        self.0.retain(|key, reports| described.contains(key) || reports.values().any(|report| !report.is_transient));
    }
}

//! Chooses hosts for VMs. Restarts, drains and the failover reserve all use this one function of the records.

use crate::check::Refusal;
use crate::record::Record;
use crate::rules::Rule;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// What a host offers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Capacity {
    /// For the VMs that have a record on this volume, including those that run there now.
    pub memory_bytes: u64,
    /// The IDs of the volumes that it can use.
    pub volumes: BTreeSet<String>,
    /// What its [`check`](crate::check) has said in advance, by UUID. They are stored apart, because there can be many.
    #[serde(skip)]
    pub refusals: BTreeMap<String, Refusal>,
}

/// All that a plan depends on.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// See [`Actor::members`](crate::Actor::members).
    pub members: BTreeSet<String>,
    /// Those that receive VMs: their service is ready, and they are not drained.
    pub receivers: BTreeMap<String, Capacity>,
    /// Those that are drained or shutting down. Any other member that is no receiver may be booting.
    pub departing: BTreeSet<String>,
    /// By UUID.
    pub records: BTreeMap<String, Record>,
}

/// Why no host starts a VM now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hindrance {
    /// These hosts have failed soon after they started it.
    Held(BTreeSet<String>),
    /// It keeps failing.
    BackingOff {
        /// How often in a row.
        failures: u32,
        /// Until the next attempt.
        delay_ms: u64,
    },
    /// No receiver is allowed to run it and has all its volumes.
    NoHost,
    /// All of those refuse it.
    Refused {
        /// Its home, if that is one of them.
        host: String,
        /// The reason of that host.
        refusal: Refusal,
    },
    /// A host has failed soon after starting it, and a second failure within this time would get it [held](Self::Held).
    Suspect {
        /// The rest of that time.
        probation_ms: u64,
    },
    /// None of the others has enough memory.
    NoMemory {
        /// The one with the most.
        host: String,
        /// What the VMs before this one leave there.
        free_bytes: u64,
    },
}

/// Where one VM goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement<'a> {
    /// That of the VM.
    pub uuid: &'a str,
    /// At least one host, the best first.
    pub hosts: Result<Vec<&'a str>, Hindrance>,
}

/// The state of a VM in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition<'a> {
    /// On this host.
    Running(&'a str),
    /// On this host.
    Starting(&'a str),
    /// It is not meant to run, or HA leaves it alone.
    Stopped,
    /// It should run, and this host is to start it.
    Down(Result<&'a str, Hindrance>),
}

#[derive(Default)]
struct Load<'a> {
    free_bytes: u64,
    groups: BTreeSet<&'a str>,
    /// When it last restarted a VM of another host.
    last_takeover_ms: Option<i64>,
}

impl<'a> Load<'a> {
    fn add(&mut self, record: &'a Record, takeover_ms: Option<i64>) {
        self.free_bytes = self.free_bytes.saturating_sub(record.profile.memory_bytes);
        self.groups.extend(record.settings.apart.as_deref());
        self.last_takeover_ms = self.last_takeover_ms.max(takeover_ms);
    }

    /// A host that its administrator has overcommitted still restarts its own VMs, unless it has taken over others since.
    fn has_room(&self, host: &str, record: &Record) -> bool {
        let had_room = record.home == host && self.last_takeover_ms <= Some(record.started_ms);
        had_room || record.is_forced || record.profile.memory_bytes <= self.free_bytes || !Rule::FitMemory.applies()
    }
}

impl Cluster {
    fn loads(&self) -> BTreeMap<&str, Load<'_>> {
        let idle = |capacity: &Capacity| Load { free_bytes: capacity.memory_bytes, ..Load::default() };
        let mut loads: BTreeMap<&str, Load<'_>> = self.receivers.iter().map(|(host, capacity)| (host.as_str(), idle(capacity))).collect();
        for record in self.records.values() {
            for host in record.instances.keys() {
                let is_takeover = record.outage.as_ref().is_some_and(|outage| outage.host != *host);
                loads.entry(host).and_modify(|load| load.add(record, is_takeover.then_some(record.started_ms)));
            }
        }
        loads
    }

    fn rank<'a>(&self, uuid: &str, record: &Record, loads: &BTreeMap<&'a str, Load<'_>>) -> Result<Vec<&'a str>, Hindrance> {
        let has_volumes = |host: &str| record.profile.volumes.is_subset(&self.receivers[host].volumes);
        let mut hosts: Vec<&str> = loads.keys().copied().filter(|host| record.may_run_on(host) && has_volumes(host)).collect();
        let refusal_of = |host: &str| if Rule::HeedRefusals.applies() { self.receivers[host].refusals.get(uuid) } else { None };
        let refusers = hosts.extract_if(.., |host| refusal_of(host).is_some());
        let refuser = refusers.min_by_key(|host| *host != record.home);
        if let Some((host, refusal)) = refuser.zip(refuser.and_then(refusal_of))
            && hosts.is_empty()
        {
            return Err(Hindrance::Refused { host: host.to_owned(), refusal: refusal.clone() });
        }
        let largest = hosts.iter().copied().max_by_key(|host| loads[host].free_bytes).ok_or(Hindrance::NoHost)?;
        hosts.retain(|host| loads[host].has_room(host, record));
        hosts.sort_by_cached_key(|host| {
            let last_failure = record.failures.hosts.iter().position(|failed| failed == host);
            let has_sibling = record.settings.apart.as_deref().is_some_and(|group| loads[host].groups.contains(group));
            (last_failure, record.home != *host, has_sibling && Rule::KeepApart.applies(), Reverse(loads[host].free_bytes))
        });
        if hosts.is_empty() {
            Err(Hindrance::NoMemory { host: largest.to_owned(), free_bytes: loads[largest].free_bytes })
        } else {
            Ok(hosts)
        }
    }

    /// Places VMs by priority. Within one, those that return to their homes come first, and then the largest.
    pub(crate) fn place(&self, is_placed: impl Fn(&Record) -> bool, avoided_host: Option<&str>) -> Vec<Placement<'_>> {
        let mut vms: Vec<(&String, &Record)> = self.records.iter().filter(|(_, record)| is_placed(record)).collect();
        if vms.is_empty() {
            return Vec::new();
        }
        let mut loads = self.loads();
        loads.retain(|host, _| Some(*host) != avoided_host);
        vms.sort_by_key(|(_, vm)| (vm.settings.priority, !loads.contains_key(vm.home.as_str()), Reverse(vm.profile.memory_bytes)));
        let mut placements = Vec::new();
        for (uuid, record) in vms {
            let hosts = self.rank(uuid, record, &loads);
            if let Some(best) = hosts.iter().flatten().next() {
                loads.entry(best).and_modify(|load| load.add(record, (*best != record.home).then_some(i64::MAX)));
            }
            placements.push(Placement { uuid, hosts });
        }
        placements
    }

    /// Like [`Self::place`], for one VM that must go to one host.
    pub(crate) fn place_on<'a>(&'a self, host: &str, uuid: &'a str, record: &Record) -> Placement<'a> {
        let mut loads = self.loads();
        loads.retain(|other, _| *other == host);
        Placement { uuid, hosts: self.rank(uuid, record, &loads) }
    }

    /// Where the covered VMs of a host would go if it failed or were drained.
    pub fn evacuation(&self, host: &str) -> Vec<Placement<'_>> {
        self.place(|record| record.is_covered() && record.home == host && record.lists(host), Some(host))
    }

    /// Like [`Self::evacuation`], for a failure at this time.
    pub fn failover(&self, host: &str, now_ms: i64) -> Vec<Placement<'_>> {
        let mut placements = self.evacuation(host);
        for placement in placements.iter_mut().filter(|placement| placement.hosts.is_ok()) {
            if let Some(probation_ms) = self.records[placement.uuid].probation_ms(now_ms) {
                placement.hosts = Err(Hindrance::Suspect { probation_ms });
            }
        }
        placements
    }

    /// Whether this host could run a VM in addition to what it has.
    pub fn could_take(&self, host: &str, uuid: &str) -> bool {
        let record = self.records.get(uuid).filter(|record| record.is_covered() && record.is_wanted);
        record.is_some_and(|record| self.rank(uuid, record, &self.loads()).is_ok_and(|hosts| hosts.contains(&host)))
    }

    /// That of each VM, by UUID.
    pub fn conditions(&self, now_ms: i64) -> BTreeMap<&str, Condition<'_>> {
        let due = self.place(|record| record.is_due(&self.members, now_ms), None).into_iter();
        let mut conditions: BTreeMap<_, _> = due.map(|vm| (vm.uuid, Condition::Down(vm.hosts.map(|hosts| hosts[0])))).collect();
        for (uuid, record) in &self.records {
            let failures = &record.failures;
            conditions.entry(uuid).or_insert(match record.live_hosts(&self.members).max_by_key(|host| **host == record.home) {
                Some(host) if record.is_starting_on(host) => Condition::Starting(host),
                Some(host) => Condition::Running(host),
                None if !record.is_down(&self.members) => Condition::Stopped,
                None if record.is_held() => Condition::Down(Err(Hindrance::Held(failures.lost_hosts.clone()))),
                None => Condition::Down(Err(Hindrance::BackingOff { failures: failures.count, delay_ms: failures.delay_ms(now_ms) })),
            });
        }
        conditions
    }
}

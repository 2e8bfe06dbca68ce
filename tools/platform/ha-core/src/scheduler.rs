//! Decides when one service reads the volume, renews its presence, and starts its share of the VMs that are down.
//!
//! Every service computes the same plan. The timers here only avoid needless races, which [`Record::claim`] settles.

use crate::placement::Cluster;
use crate::record::{Cause, Record};
use crate::rules::Rule;
use std::collections::{BTreeMap, BTreeSet};

/// How often an idle service reads the records, and renews its presence.
pub const RENEWAL_MS: u64 = 30_000;
/// A host that is silent on both the LUN and the network for this long loses its VMs, if the policy asks for quick restarts.
pub const QUICK_RESTART_MS: u64 = 20_000;
/// The head start of each host over the next one.
const RANK_DELAY_MS: u64 = 10_000;
/// After a power loss of the site, the first host to boot must not take all VMs.
const BOOT_GRACE_MS: u64 = 180_000;
/// The time in which a new daemon joins, once its predecessor can write no more.
const REJOIN_MS: u64 = 15_000;
/// A crash of a daemon closes its port, and so gets its host evicted within a second. Mere silence takes at least the lease.
const MAX_CRASH_NOTICE_MS: u64 = 8_000;
/// Nothing waits longer for the starts of other VMs, apart from one delay of the policy for each higher priority.
const MAX_START_MS: u64 = 60_000;
const MAX_CONCURRENT_STARTS: usize = 4;

/// A member, as the daemon of this host sees it.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Its name in the cluster.
    pub name: String,
    /// The age of its last heartbeat. `None` once it has been evicted.
    pub silent_ms: Option<u64>,
    /// It is late, or not recovered yet.
    pub is_absent: bool,
    /// For how long it has not answered on the network.
    pub mute_ms: u64,
}

impl Peer {
    /// How much longer it may stay silent on both the LUN and the network, if the policy allows `patience_ms`.
    ///
    /// A host in a path failover still answers on the network, so its time does not run.
    pub fn rest_ms(&self, patience_ms: u64) -> Option<u64> {
        let mute_ms = if Rule::SparePathFailover.applies() { self.mute_ms } else { u64::MAX };
        let silent_ms = self.silent_ms?.min(mute_ms);
        (self.is_absent && silent_ms > 0).then(|| patience_ms.saturating_sub(silent_ms))
    }
}

impl Cluster {
    /// The hosts whose eviction would let this one restart a VM. For nothing less does it cut their failover time short.
    pub fn replaceable_by(&self, host: &str) -> BTreeSet<String> {
        let can_replace = |other: &&String| {
            let takes_vm = self.evacuation(other).iter().any(|vm| vm.hosts.as_ref().is_ok_and(|hosts| hosts.contains(&host)));
            takes_vm || !Rule::EvictOnlyForGain.applies()
        };
        self.members.iter().filter(|other| *other != host).filter(can_replace).cloned().collect()
    }

    /// Whether a VM is waiting for a host that could start it, now that only these are members.
    pub fn has_work(&self, members: &BTreeSet<String>, now_ms: i64) -> bool {
        let placements = self.place(|record| record.is_due(members, now_ms), None);
        placements.iter().flat_map(|vm| &vm.hosts).flatten().any(|host| members.contains(*host))
    }
}

/// The times that the volume and the policy set.
#[derive(Clone, Copy, Debug, Default)]
pub struct Limits {
    /// Until a silent host can write no more.
    pub fencing_ms: u64,
    /// Until it loses its VMs, if the policy asks for quick restarts.
    pub quick_restart_ms: Option<u64>,
    /// The head start of a restarted VM over those with a lower priority.
    pub priority_delay_ms: u64,
}

fn is_requested(record: &Record) -> bool {
    record.outage.as_ref().is_some_and(|outage| outage.cause == Cause::Request && outage.ended_ms.is_none())
}

/// What a service has seen of a host.
#[derive(Debug)]
struct SeenHeartbeat {
    heartbeat_ms: u64,
    /// The age of that heartbeat when the service last saw the host as a member.
    silent_ms: u64,
}

#[derive(Debug)]
struct Wait {
    due_since_ms: u64,
    /// Since when the best host could have started the VM.
    idle_since_ms: u64,
}

/// The timers of one service on one volume. They use a monotonic clock.
#[derive(Debug, Default)]
pub struct Scheduler {
    now_ms: u64,
    joined_ms: Option<u64>,
    renewed_ms: Option<u64>,
    limits: Limits,
    sightings: BTreeMap<String, SeenHeartbeat>,
    waits: BTreeMap<String, Wait>,
}

impl Scheduler {
    /// Begins a round, and returns whether the service may access the volume.
    ///
    /// An access can get an absent host evicted once its failover time is over, so only a VM that is down justifies one.
    pub fn observe(&mut self, peers: &[Peer], has_work: bool, limits: Limits, monotonic_ms: u64) -> bool {
        self.now_ms = monotonic_ms;
        self.joined_ms.get_or_insert(monotonic_ms);
        self.limits = limits;
        for peer in peers {
            if let Some(silent_ms) = peer.silent_ms {
                self.sightings.insert(peer.name.clone(), SeenHeartbeat { heartbeat_ms: monotonic_ms.saturating_sub(silent_ms), silent_ms });
            }
        }
        let is_justified = has_work && Rule::IgnoreBystander.applies();
        let must_wait = peers.iter().any(|peer| peer.is_absent) && !is_justified && Rule::Patience.applies();
        if must_wait {
            self.waits.clear();
        }
        !must_wait
    }

    /// True once in every [`RENEWAL_MS`].
    pub fn take_renewal(&mut self) -> bool {
        let is_due = self.renewed_ms.is_none_or(|renewed_ms| self.now_ms - renewed_ms >= RENEWAL_MS) || !Rule::Patience.applies();
        if is_due {
            self.renewed_ms = Some(self.now_ms);
        }
        is_due
    }

    /// For how long after its last heartbeat a host that can resume keeps its VMs.
    ///
    /// This only spares them a restart. Safety does not depend on it: a host that resumes later finds their images used, and its
    /// entries gone. So a host that was seen to be merely silent gets no more time than any other. A service that was busy at the
    /// eviction cannot tell, and assumes a crash of the daemon.
    fn resume_grace_ms(&self, sighting: &SeenHeartbeat) -> u64 {
        let rejoin_ms = self.limits.fencing_ms + REJOIN_MS;
        let may_have_crashed = sighting.silent_ms < MAX_CRASH_NOTICE_MS;
        match self.limits.quick_restart_ms {
            Some(patience_ms) if !may_have_crashed && Rule::NoGraceForSilence.applies() => rejoin_ms.min(patience_ms),
            _ => rejoin_ms,
        }
    }

    /// Whether the host of a VM may still come back for it.
    fn awaits_host(&self, record: &Record) -> bool {
        let mut resumable = record.instances.iter().filter(|(_, instance)| instance.can_resume);
        let is_recent = |host| self.sightings.get(host).is_some_and(|seen| self.now_ms - seen.heartbeat_ms < self.resume_grace_ms(seen));
        let may_resume = resumable.any(|(host, _)| is_recent(host)) && Rule::ResumeGrace.applies();
        let is_newcomer = self.joined_ms.is_none_or(|joined_ms| self.now_ms - joined_ms < BOOT_GRACE_MS);
        let may_be_booting =
            is_newcomer && !is_requested(record) && !self.sightings.contains_key(&record.home) && Rule::BootGrace.applies();
        may_resume || may_be_booting
    }

    /// A host that has just mounted the volume has yet to start libvirt, and is then the best one for its own VMs.
    fn head_start_ms(cluster: &Cluster, record: &Record, rank: usize) -> u64 {
        let home = &record.home;
        let is_home_unready = cluster.members.contains(home) && !cluster.receivers.contains_key(home) && !cluster.departing.contains(home);
        (rank as u64 + u64::from(is_home_unready)) * RANK_DELAY_MS
    }

    /// The UUIDs of the VMs that this host is to claim now.
    pub fn starts(&mut self, cluster: &Cluster, host: &str, wall_clock_ms: i64) -> Vec<String> {
        let placements = cluster.place(|record| record.is_due(&cluster.members, wall_clock_ms) && !self.awaits_host(record), None);
        let mut earlier_waits = std::mem::take(&mut self.waits);
        let mut starts = Vec::new();
        if placements.is_empty() {
            return starts;
        }
        let mut in_progress = BTreeMap::<&str, usize>::new();
        let mut priorities = Vec::new();
        for record in cluster.records.values().filter(|record| record.started_ms.abs_diff(wall_clock_ms) < MAX_START_MS) {
            for starter in record.live_hosts(&cluster.members).filter(|starter| record.is_starting_on(starter)) {
                *in_progress.entry(starter).or_default() += 1;
                priorities.push(record.settings.priority);
            }
        }
        let mut first_priority = priorities.into_iter().min();
        let delay_ms = if Rule::DelayPriority.applies() { self.limits.priority_delay_ms } else { 0 };
        let is_booting = |record: &&Record| {
            let restarted_ms = record.outage.as_ref().and_then(|outage| outage.ended_ms);
            restarted_ms.is_some_and(|restarted_ms| restarted_ms.abs_diff(wall_clock_ms) < delay_ms)
        };
        let booting_priority = cluster.records.values().filter(is_booting).map(|record| record.settings.priority).min();
        for placement in placements {
            let Ok(hosts) = placement.hosts else { continue };
            let record = &cluster.records[placement.uuid];
            let priority = record.settings.priority;
            let mut wait = earlier_waits.remove(placement.uuid).unwrap_or(Wait { due_since_ms: self.now_ms, idle_since_ms: self.now_ms });
            let is_behind = first_priority.is_some_and(|first| first < priority) && Rule::AwaitPriority.applies();
            let delays = if is_requested(record) { 0 } else { priority as u64 };
            let is_delayed = delays > 0 && booting_priority.is_some_and(|first| first < priority);
            let must_yield = (is_behind || is_delayed) && self.now_ms - wait.due_since_ms < MAX_START_MS + delays * delay_ms;
            first_priority = first_priority.into_iter().chain([priority]).min();
            if must_yield || in_progress.contains_key(hosts[0]) {
                wait.idle_since_ms = self.now_ms;
            }
            let rank = hosts.iter().position(|candidate| *candidate == host).filter(|rank| *rank == 0 || Rule::SecondPlace.applies());
            let waited_ms = self.now_ms - if rank == Some(0) { wait.due_since_ms } else { wait.idle_since_ms };
            let has_turn = rank.is_some_and(|rank| waited_ms >= Self::head_start_ms(cluster, record, rank));
            // The plan has reserved memory only on the best host, so a stand-in takes one VM, and then plans again.
            let limit = if rank == Some(0) { MAX_CONCURRENT_STARTS } else { 1 };
            if has_turn && !must_yield && in_progress.get(host).unwrap_or(&0) + starts.len() < limit {
                starts.push(placement.uuid.to_owned());
                if rank != Some(0) {
                    in_progress.insert(host, MAX_CONCURRENT_STARTS);
                }
            }
            self.waits.insert(placement.uuid.to_owned(), wait);
        }
        starts
    }
}

//! What the volume knows about one VM. It is stored as JSON, so the names of the fields are a format.

use crate::rules::Rule;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const MINUTE_MS: u64 = 60_000;
/// A VM that has run for this long is not in a crash loop.
const MIN_STABLE_RUN_MS: u64 = 10 * MINUTE_MS;
/// A VM may be the reason why its host has failed within this time of a failover.
const SUSPICION_MS: u64 = 5 * MINUTE_MS;
const MAX_LOST_HOSTS: usize = 2;
const PROMPT_ATTEMPTS: u32 = 3;
const MAX_DELAY_MS: u64 = 30 * MINUTE_MS;

/// Changes when a host joins the cluster anew, or restarts its daemon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The slot of the host.
    pub slot: u16,
    /// Counts the mounts in that slot.
    pub incarnation: u64,
}

/// The host that changes a record.
#[derive(Clone, Debug)]
pub struct Actor {
    /// Its name in the cluster.
    pub host: String,
    /// Its open files would survive a daemon crash or an eviction.
    pub can_resume: bool,
    /// Its present mount.
    pub membership: Membership,
    /// The hosts that have the volume mounted or are not recovered yet. They must be read under the lock of the record.
    pub members: BTreeSet<String>,
    /// The wall clock. Nothing but delays depends on it.
    pub now_ms: i64,
}

/// The order in which VMs get memory and start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Priority {
    /// First.
    High,
    /// The default.
    #[default]
    Normal,
    /// Last.
    Low,
}

/// What an administrator has chosen for a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// `--priority`.
    pub priority: Priority,
    /// Its anti-affinity group.
    pub apart: Option<String>,
    /// The only hosts that may restart it. Empty for all.
    pub hosts: BTreeSet<String>,
    /// HA leaves it alone.
    pub is_excluded: bool,
}

/// Why a VM cannot be restarted elsewhere.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Obstacle {
    /// It has no persistent definition.
    Transient,
    /// OpenStack has defined it.
    OtherManager,
    /// The writable disk with this name is not on a Luna volume, or is the first one and has left this volume.
    ForeignDisk(String),
    /// It has a device of its host, or a [`Profile::local_base`]. Either may be something else on a host that the administrator has not named.
    HostDevice,
}

/// What follows from the definition of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Profile {
    /// That of the domain.
    pub name: String,
    /// As configured.
    pub memory_bytes: u64,
    /// The IDs of the volumes that hold its disks.
    pub volumes: BTreeSet<String>,
    /// A medium or backing file that is on none of them.
    pub foreign_file: Option<String>,
    /// A backing file of its last run that is on a local file system.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_base: Option<String>,
    /// See [`Record::obstacle`].
    pub obstacle: Option<Obstacle>,
    /// A hash of the definition, so that the other hosts check it again after an edit.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub definition: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Role {
    /// The service is installing the definition.
    Claimed,
    Starting {
        former_home: String,
        was_current: bool,
    },
    Incoming,
    Running,
}

/// A QEMU that may exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Instance {
    pub(crate) role: Role,
    pub(crate) can_resume: bool,
    /// The mount under which it was listed. The records that 0.5.0 has stored lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) membership: Option<Membership>,
}

/// Where drains have taken a VM from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Detour {
    /// The drained hosts, the first one first.
    pub(crate) origins: Vec<String>,
    /// The host to which HA is about to move it, and why.
    pub(crate) next: Option<(String, Move)>,
}

/// Why HA moves a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Move {
    /// Its host is being drained.
    Drain,
    /// It is restarted, or returns after a drain.
    Other,
}

impl Detour {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// A move that HA has not planned ends the detour, and a return to a drained host ends the part that began there.
    fn note_move(&mut self, source: &str, destination: &str) {
        match self.next.take().filter(|(planned, _)| planned == destination) {
            Some((_, Move::Drain)) => self.origins.push(source.to_owned()),
            Some((_, Move::Other)) => {}
            None => self.origins.clear(),
        }
        self.origins.truncate(self.origins.iter().position(|origin| origin == destination).unwrap_or(self.origins.len()));
    }
}

/// Why the record of a VM may no longer say what its user wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Doubt {
    /// No host has stayed a member, so the VM may have failed over to another site.
    ColdStart {
        /// The last confirmation of that site from before.
        confirmed_ms: i64,
        /// The VM may not be replicated at all.
        was_site_unknown: bool,
    },
    /// The LUN has an earlier content, or is a copy.
    Reverted,
    /// Its host has unmounted the volume without recording how the VM ended.
    Unmounted,
}

/// Why a VM went down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// Its host has failed.
    HostFailure,
    /// Its host was shut down or rebooted.
    HostShutdown,
    /// QEMU has crashed or was killed.
    Crash,
    /// It was stopped, and an administrator has asked for its start.
    Request,
}

/// The last time that a VM was down.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    /// What has happened.
    pub cause: Cause,
    /// Where.
    pub host: String,
    /// When it was noticed.
    pub began_ms: i64,
    /// When the VM ran again.
    pub ended_ms: Option<i64>,
}

/// The default is a VM of which nothing is known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// As its home has last seen it.
    pub profile: Profile,
    /// They follow the VM from host to host.
    pub settings: Settings,
    /// It should run.
    pub is_wanted: bool,
    /// The host on which it has last run.
    pub home: String,
    /// `None` after a deliberate stop.
    pub outage: Option<Outage>,
    /// Why the last attempt to restart it has failed, for people.
    pub error: Option<String>,
    /// For each writable drive of its last run, a hash of the path of its image. It can be recorded even on a full volume.
    pub drives: BTreeMap<String, String>,
    /// It ends when the VM runs, or with a command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub doubt: Option<Doubt>,
    /// `--start --force` applies until it runs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_forced: bool,
    /// The service of its home has seen the definition disappear.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_undefined: bool,
    #[serde(skip_serializing_if = "Detour::is_empty")]
    pub(crate) detour: Detour,
    /// By host.
    pub(crate) instances: BTreeMap<String, Instance>,
    /// The hosts that must not start it from what they have. Right after a migration, the home is one of them.
    pub(crate) stale: BTreeSet<String>,
    /// A host of this cluster has been the destination of a migration since the VM was last seen running alone.
    pub(crate) is_migrating: bool,
    pub(crate) started_ms: i64,
    pub(crate) failures: Failures,
}

/// Those since its last stable run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Failures {
    pub(crate) count: u32,
    last_ms: i64,
    /// Where it has crashed or failed to start, the most recent last.
    pub(crate) hosts: Vec<String>,
    /// The hosts that have failed soon after they started it.
    pub(crate) lost_hosts: BTreeSet<String>,
}

impl Failures {
    pub(crate) fn add(&mut self, actor: &Actor) {
        self.count = self.count.saturating_add(1);
        self.last_ms = actor.now_ms;
        self.hosts.retain(|host| *host != actor.host);
        self.hosts.push(actor.host.clone());
    }

    /// The time until the next attempt. A wrong clock can at most double it.
    pub(crate) fn delay_ms(&self, now_ms: i64) -> u64 {
        let Some(doublings) = self.count.checked_sub(PROMPT_ATTEMPTS).filter(|_| Rule::BackOff.applies()) else { return 0 };
        MINUTE_MS.saturating_mul(2_u64.saturating_pow(doublings)).min(MAX_DELAY_MS).saturating_sub(self.last_ms.abs_diff(now_ms))
    }
}

impl Record {
    /// Why only its home can restart it.
    pub fn obstacle(&self) -> Option<&Obstacle> {
        self.profile.obstacle.as_ref().filter(|obstacle| **obstacle != Obstacle::HostDevice || self.settings.hosts.is_empty())
    }

    /// Whether any host may restart it.
    pub fn is_covered(&self) -> bool {
        !self.settings.is_excluded && self.obstacle().is_none()
    }

    /// Whether somebody else decides where and when it runs.
    pub fn has_other_manager(&self) -> bool {
        matches!(self.obstacle(), Some(Obstacle::Transient | Obstacle::OtherManager))
    }

    /// Whether it is only observed.
    pub fn is_left_alone(&self) -> bool {
        self.settings.is_excluded || self.has_other_manager()
    }

    /// Whether this host is allowed to restart it.
    pub fn may_run_on(&self, host: &str) -> bool {
        let is_named = self.settings.hosts.is_empty() || self.settings.hosts.contains(host);
        is_named && !self.is_left_alone() && (self.is_covered() || self.home == host || !Rule::KeepAtHome.applies())
    }

    /// Whether its QEMU may exist on this host.
    pub fn lists(&self, host: &str) -> bool {
        self.instances.contains_key(host)
    }

    /// Whether this host may have something to account for.
    pub fn concerns(&self, host: &str) -> bool {
        self.home == host || self.lists(host) || self.stale.contains(host)
    }

    /// Whether this host's own definition and firmware state are the newest ones.
    pub fn is_current_on(&self, host: &str) -> bool {
        self.home == host && !self.stale.contains(host)
    }

    /// The first of these drives that last had another image.
    pub fn outdated_drive(&self, drives: &BTreeMap<String, String>) -> Option<String> {
        drives.iter().find(|(drive, image)| self.drives.get(*drive).is_some_and(|used| used != *image)).map(|(drive, _)| drive.clone())
    }

    /// The hosts that it has left, and that may still have its definition.
    pub fn former_hosts(&self) -> impl Iterator<Item = &String> {
        self.stale.iter().filter(|host| **host != self.home && !self.lists(host))
    }

    /// The listed hosts that have not been recovered.
    pub fn live_hosts<'a>(&'a self, members: &'a BTreeSet<String>) -> impl Iterator<Item = &'a String> {
        self.instances.keys().filter(|host| members.contains(*host))
    }

    /// Whether it should run and does not.
    pub fn is_down(&self, members: &BTreeSet<String>) -> bool {
        self.is_wanted && !self.is_left_alone() && self.live_hosts(members).next().is_none()
    }

    /// Whether a host should start it now.
    pub(crate) fn is_due(&self, members: &BTreeSet<String>, now_ms: i64) -> bool {
        self.is_down(members) && !self.is_held() && self.failures.delay_ms(now_ms) == 0
    }

    /// For how much longer a failure of its host would make it a suspect that is not restarted.
    pub(crate) fn probation_ms(&self, now_ms: i64) -> Option<u64> {
        let others = self.failures.lost_hosts.iter().filter(|host| **host != self.home).count();
        let rest_ms = SUSPICION_MS.saturating_sub(self.started_ms.abs_diff(now_ms));
        (others + 1 >= MAX_LOST_HOSTS && rest_ms > 0).then_some(rest_ms)
    }

    /// Whether a failure of its host could still count against it.
    pub fn is_on_probation(&self, now_ms: i64) -> bool {
        self.is_wanted && self.started_ms.abs_diff(now_ms) < SUSPICION_MS
    }

    /// All hosts have been down, which is the fault of no VM.
    pub fn end_probation(&mut self) {
        self.started_ms = 0;
    }

    /// The mount of this host under which the VM has last run there.
    pub fn membership_of(&self, host: &str) -> Option<Membership> {
        self.instances.get(host).filter(|instance| instance.role == Role::Running)?.membership
    }

    /// A host has mounted the volume anew, and has no QEMU of the VM.
    pub fn note_rebooted(&mut self, actor: &Actor, host: &str) {
        if self.instances.remove(host).is_some() && self.home == host && self.is_wanted {
            self.interrupt(Cause::HostFailure, actor);
        }
    }

    pub(crate) fn is_held(&self) -> bool {
        // A VM with a device of its host cannot cost a second one, but could crash the first one for ever.
        let has_device = self.obstacle() == Some(&Obstacle::HostDevice) && self.profile.local_base.is_none();
        self.failures.lost_hosts.len() >= if has_device { 1 } else { MAX_LOST_HOSTS } && Rule::HoldSuspect.applies()
    }

    pub(crate) fn role(&self, host: &str) -> Option<&Role> {
        self.instances.get(host).map(|instance| &instance.role)
    }

    pub(crate) fn is_starting_on(&self, host: &str) -> bool {
        matches!(self.role(host), Some(Role::Claimed | Role::Starting { .. }))
    }

    pub(crate) fn list(&mut self, actor: &Actor, role: Role) {
        self.instances.insert(actor.host.clone(), Instance { role, can_resume: actor.can_resume, membership: Some(actor.membership) });
    }

    pub(crate) fn move_home(&mut self, host: &str) {
        let former = std::mem::replace(&mut self.home, host.to_owned());
        self.is_undefined = false;
        if former != host && !former.is_empty() {
            self.detour.note_move(&former, host);
            self.stale.insert(former);
        }
    }

    /// Notes that the instance at its home has ended against the will of the user.
    pub(crate) fn interrupt(&mut self, cause: Cause, actor: &Actor) {
        let run_ms = self.started_ms.abs_diff(actor.now_ms);
        if run_ms >= SUSPICION_MS {
            self.failures.lost_hosts.clear();
        }
        let has_failed_over = self.outage.as_ref().is_some_and(|outage| outage.cause == Cause::HostFailure);
        match cause {
            _ if run_ms >= MIN_STABLE_RUN_MS => self.failures = Failures::default(),
            Cause::Crash => self.failures.add(actor),
            Cause::HostFailure if has_failed_over && run_ms < SUSPICION_MS => _ = self.failures.lost_hosts.insert(self.home.clone()),
            _ => {}
        }
        self.outage = Some(Outage { cause, host: self.home.clone(), began_ms: actor.now_ms, ended_ms: None });
    }

    /// Removes the hosts that have been recovered. Their instances are killed if they return.
    pub(crate) fn remove_failed(&mut self, actor: &Actor) {
        if self.is_wanted && self.lists(&self.home) && !actor.members.contains(&self.home) {
            self.interrupt(Cause::HostFailure, actor);
        }
        self.instances.retain(|host, _| actor.members.contains(host));
    }

    /// `luna ha --start`: the best host starts it without any delay.
    pub fn request_start(&mut self, actor: &Actor) {
        if self.live_hosts(&actor.members).next().is_none() {
            self.instances.clear();
            self.give_up();
            self.is_wanted = true;
            self.outage = Some(Outage { cause: Cause::Request, host: actor.host.clone(), began_ms: actor.now_ms, ended_ms: None });
        }
    }

    /// The user has undefined it on this host. That gives up a VM that is down.
    pub fn note_undefined(&mut self, host: &str) {
        if !self.is_current_on(host) {
            return;
        }
        self.is_undefined = true;
        if self.instances.is_empty() && self.outage.as_ref().is_some_and(|outage| outage.ended_ms.is_none()) {
            self.give_up();
        }
    }

    /// What stays of an undefined VM, because it may be on its way to another host.
    pub fn only_settings(&self) -> Self {
        Self { settings: self.settings.clone(), ..Self::default() }
    }

    /// It stays off once it has no instance.
    pub fn give_up(&mut self) {
        self.is_wanted = false;
        self.outage = None;
        self.error = None;
        self.doubt = None;
        self.is_forced = false;
        self.failures = Failures::default();
    }
}

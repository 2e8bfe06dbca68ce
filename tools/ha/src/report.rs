//! What `luna ha`, `luna status`, the metrics and the dashboard say. The names of the fields are JSON keys.
//!
//! Invariant: it follows from the records and the membership, so it is true even if no service is running.

use crate::store::{Lack, Survey};
use crate::volume::Volume;
use anyhow::Result;
use luna_client::duration::approximate;
use luna_client::local_time::{at_known_time, from_unix_ms, now_ms};
use luna_client::paste;
use luna_client::processes::enumerate;
use luna_client::size::human;
use luna_guests::domains::{Explanation, explain};
use luna_ha_core::{Cause, Condition, Hindrance, Obstacle, Outage, Priority, QUICK_RESTART_MS, RENEWAL_MS, Record, Settings};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A service renews nothing while a host is silent.
const MAX_PRESENCE_AGE_MS: u64 = 4 * RENEWAL_MS;
const MAX_NAMES: usize = 4;

/// The state of a VM in one word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VmState {
    /// It would be restarted.
    Running,
    /// A host is starting it.
    Starting,
    /// It should run, but does not.
    Down,
    /// By the user.
    Stopped,
    /// No other host would restart it.
    Uncovered,
    /// Its record is damaged.
    Unknown,
}

impl VmState {
    /// With their names in JSON.
    pub const ALL: [(Self, &str); 6] = [
        (Self::Running, "running"),
        (Self::Starting, "starting"),
        (Self::Down, "down"),
        (Self::Stopped, "stopped"),
        (Self::Uncovered, "uncovered"),
        (Self::Unknown, "unknown"),
    ];

    /// Whether the VM is down, or may be.
    pub fn needs_attention(self) -> bool {
        matches!(self, Self::Down | Self::Unknown)
    }
}

/// One VM.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Vm {
    /// That of its domain.
    pub name: String,
    /// That of its domain.
    pub uuid: String,
    /// Where it runs, or is defined while it is stopped.
    pub host: Option<String>,
    /// For scripts.
    pub state: VmState,
    /// The state and its reasons, for people.
    pub text: String,
    /// When it came back from its last failure.
    pub restarted_ms: Option<i64>,
    /// As configured.
    pub memory_bytes: u64,
    /// What the administrator has chosen.
    pub settings: Settings,
}

impl Vm {
    /// Those that differ from the defaults.
    pub fn settings_text(&self) -> String {
        let Settings { priority, apart, hosts, .. } = &self.settings;
        let parts = [
            (*priority == Priority::High).then(|| "high".to_owned()),
            (*priority == Priority::Low).then(|| "low".to_owned()),
            apart.as_ref().map(|group| format!("apart={group}")),
            (!hosts.is_empty()).then(|| format!("hosts={}", Vec::from_iter(hosts.clone()).join(","))),
        ];
        parts.into_iter().flatten().reduce(|all, part| format!("{all} {part}")).unwrap_or_else(|| "-".into())
    }
}

/// One host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Host {
    /// Its name in the cluster.
    pub name: String,
    /// It receives VMs.
    pub is_ready: bool,
    /// `--drain` is in effect.
    pub is_drained: bool,
    /// The memory for further VMs.
    pub free_bytes: u64,
    /// Another host could take one of its VMs, so a quick restart would evict it.
    #[serde(default)]
    pub is_replaceable: bool,
    /// Its state, for people.
    pub text: String,
    /// What it lacks, and what is wrong with its VMs.
    pub problems: Vec<String>,
}

/// The default is a volume without HA.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// Otherwise, all else is empty.
    pub is_enabled: bool,
    /// Sorted by name.
    pub hosts: Vec<Host>,
    /// Sorted by name.
    pub vms: Vec<Vm>,
    /// A sentence for each host whose VMs would not all find a place if it failed.
    pub shortfalls: Vec<String>,
    /// A sentence for each VM that has moved to a volume without HA, and is not excluded.
    #[serde(default)]
    pub departures: Vec<String>,
    /// A host that is silent on both the LUN and the network loses its VMs after this time. `None` if it gets the whole failover time.
    #[serde(default)]
    pub quick_restart_ms: Option<u64>,
    /// When the VMs of a silent host are restarted, for people.
    #[serde(default)]
    pub timing: String,
    /// The configured memory that a host gives to VMs, in percent of what it has.
    #[serde(default)]
    pub overcommit_percent: u32,
    /// The head start of a restarted VM over those with a lower priority.
    #[serde(default)]
    pub priority_delay_ms: u64,
}

pub(crate) fn hindrance_text(volume: &Volume, record: &Record, hindrance: &Hindrance) -> String {
    match hindrance {
        Hindrance::Refused { host, refusal } => {
            let Explanation { cause, remedy } = explain(refusal, &record.profile.name, host, &volume.root);
            format!("{cause}; {remedy}")
        }
        Hindrance::Suspect { probation_ms } => {
            format!(
                "a host has just failed soon after taking it over, so it is a suspect for another {}",
                approximate(probation_ms.div_ceil(1000))
            )
        }
        Hindrance::Held(hosts) => {
            format!("{} failed soon after starting it, so it waits for --start", enumerate(Vec::from_iter(hosts.clone())))
        }
        Hindrance::BackingOff { failures, delay_ms } => {
            format!("it has failed {failures} times in a row, and the next attempt is in {}", approximate(delay_ms / 1000))
        }
        Hindrance::NoHost if !record.is_covered() => {
            let wait = if record.may_run_on(&record.home) {
                "it starts when that host is ready and not drained"
            } else {
                "--hosts does not allow that"
            };
            format!("only {} can run it, because {}; {wait}", record.home, why_uncovered(record))
        }
        Hindrance::NoHost if !record.settings.hosts.is_empty() => "no host that --hosts allows is ready for it".into(),
        Hindrance::NoHost if record.profile.volumes.len() > 1 => "no host with all its volumes is ready for it".into(),
        Hindrance::NoHost => "no host is ready for it".into(),
        Hindrance::NoMemory { host, free_bytes } => {
            format!("it needs {}, and {host} has {} free; see --overcommit", human(record.profile.memory_bytes), human(*free_bytes))
        }
    }
}

pub(crate) fn why_uncovered(record: &Record) -> String {
    match record.obstacle() {
        None => "it is excluded".into(),
        Some(Obstacle::Transient) => "it is a transient domain".into(),
        Some(Obstacle::OtherManager) => "OpenStack manages it".into(),
        Some(Obstacle::ForeignDisk(disk)) if record.profile.foreign_file.is_none() => format!("its disk {disk} is on a volume without HA"),
        Some(Obstacle::ForeignDisk(disk)) => format!("its disk {disk} is not on a Luna volume"),
        Some(Obstacle::HostDevice) => match &record.profile.local_base {
            Some(base) => format!(
                "its backing file {base} is local; move that to the volume, or name the hosts that have an identical copy with --hosts"
            ),
            None => "it has a device of its host; name the hosts that have the same one with --hosts".into(),
        },
    }
}

fn cause_text(outage: &Outage) -> String {
    match outage.cause {
        Cause::HostFailure => format!("{} failed", outage.host),
        Cause::HostShutdown => format!("{} was shut down", outage.host),
        Cause::Crash => format!("it crashed or was killed on {}", outage.host),
        Cause::Request => "its start was requested".into(),
    }
}

/// Nobody has recorded the outage of a VM whose host has not returned, and that no other host has claimed.
fn last_cause(record: &Record) -> String {
    record.outage.as_ref().filter(|outage| outage.ended_ms.is_none()).map_or_else(|| format!("{} failed", record.home), cause_text)
}

fn lack_text(lack: Lack, volume: &Volume) -> String {
    match lack {
        Lack::Service => {
            "the service is not running, or has only just found the volume; run 'systemctl enable --now luna-ha' there, or --drain a host that is to run no VMs".into()
        }
        Lack::Libvirt => "libvirt does not answer; check 'virsh version' there".into(),
        Lack::Hook => "/etc/libvirt/hooks/qemu.d/luna is missing or outdated; install that of this release, and restart libvirt".into(),
        Lack::LoadedHook => "libvirt was started before Luna's hook was installed; run 'systemctl try-restart libvirtd virtqemud' there".into(),
        Lack::OnEvict => {
            let root = paste::path(&volume.root);
            format!("the mount lacks the option on_evict; run 'luna restart {root} -o on_evict' there, and add it to /etc/fstab")
        }
    }
}

fn down_text(volume: &Volume, record: &Record, prospect: &Result<&str, Hindrance>) -> String {
    let outage = record.outage.as_ref().filter(|outage| outage.ended_ms.is_none());
    let lost = volume.status.lost.iter().find(|lost| lost.name == record.home && lost.at_ms > 0);
    let since_ms = outage.map(|outage| outage.began_ms).or(lost.map(|lost| lost.at_ms as i64));
    let duration = since_ms.map_or_default(|since_ms| format!(" for {}", approximate(since_ms.abs_diff(now_ms()) / 1000)));
    let cause = last_cause(record);
    let prospect = match prospect {
        Ok(host) if volume.status.members.iter().any(|member| member.name == record.home) => format!("{host} is to start it"),
        Ok(host) => format!("{host} is to start it, unless {} returns first", record.home),
        Err(hindrance) => hindrance_text(volume, record, hindrance),
    };
    Vec::from_iter([format!("down{duration}, since {cause}")].into_iter().chain(record.error.clone()).chain([prospect])).join("; ")
}

fn describe_vm(volume: &Volume, uuid: &str, record: &Record, condition: &Condition<'_>) -> Vm {
    let restart = record.outage.as_ref().filter(|outage| outage.cause != Cause::Request);
    let restarted_ms = restart.and_then(|outage| outage.ended_ms);
    let (state, text) = match (condition, restart.zip(restarted_ms.and_then(from_unix_ms))) {
        (Condition::Down(prospect), _) => (VmState::Down, down_text(volume, record, prospect)),
        (Condition::Stopped, _) if record.is_wanted && record.settings.is_excluded => {
            (VmState::Uncovered, format!("off since {}; not covered: it is excluded", last_cause(record)))
        }
        (Condition::Stopped, _) if !record.is_covered() => (VmState::Uncovered, format!("stopped; not covered: {}", why_uncovered(record))),
        _ if !record.is_covered() => (VmState::Uncovered, format!("not covered: {}", why_uncovered(record))),
        (Condition::Running(_), Some((outage, time))) => {
            (VmState::Running, format!("running; restarted at {time}, because {}", cause_text(outage)))
        }
        (Condition::Running(_), None) => (VmState::Running, "running".into()),
        (Condition::Starting(_), _) => (VmState::Starting, "starting".into()),
        (Condition::Stopped, _) => (VmState::Stopped, "stopped".into()),
    };
    let host = match condition {
        Condition::Running(host) | Condition::Starting(host) => Some((*host).to_owned()),
        Condition::Stopped => Some(record.home.clone()).filter(|home| !home.is_empty()),
        Condition::Down(_) => None,
    };
    let Record { profile, settings, .. } = record.clone();
    Vm { name: profile.name, uuid: uuid.to_owned(), host, state, text, restarted_ms, memory_bytes: profile.memory_bytes, settings }
}

fn describe_member(volume: &Volume, survey: &Survey, name: &str) -> Host {
    let vms = Vec::from_iter(survey.cluster.records.values().filter(|record| record.lists(name)));
    let presence = survey.presences.get(name);
    let is_ready = survey.cluster.receivers.contains_key(name);
    let is_drained = survey.policy.drained.contains(name);
    let memory_bytes = presence.map_or(0, |presence| presence.capacity.memory_bytes);
    let free_bytes = vms.iter().fold(memory_bytes, |rest, record| rest.saturating_sub(record.profile.memory_bytes));
    let mut problems = match presence {
        _ if is_drained && !vms.iter().any(|record| record.is_covered()) => Vec::new(),
        None => vec![lack_text(Lack::Service, volume)],
        Some(presence) => presence.lacks.iter().map(|lack| lack_text(*lack, volume)).chain(presence.troubles.clone()).collect(),
    };
    if is_ready && presence.is_some_and(|presence| presence.has_unwritten_refusals) {
        problems.push("it could not start some VMs, and cannot record which; free some space on the volume".into());
    }
    let text = match presence {
        _ if is_drained => "drained".into(),
        _ if is_ready => format!("ready, {} of {} free", human(free_bytes), human(memory_bytes)),
        Some(presence) if presence.is_shutting_down => "shutting down".into(),
        _ => "not ready".into(),
    };
    let is_replaceable = survey.cluster.evacuation(name).iter().any(|vm| vm.hosts.is_ok());
    Host { name: name.to_owned(), is_ready, is_drained, free_bytes, is_replaceable, text, problems }
}

fn describe_hosts(volume: &Volume, survey: &Survey) -> Vec<Host> {
    let absent =
        |name: &String, text| Host { name: name.clone(), is_drained: survey.policy.drained.contains(name), text, ..Host::default() };
    let drained = survey.policy.drained.iter().map(|name| absent(name, "drained, and not mounted".into()));
    let failed = volume.status.lost.iter().map(|lost| absent(&lost.name, format!("failed{}", at_known_time(lost.at_ms))));
    let members = survey.cluster.members.iter().map(|name| describe_member(volume, survey, name));
    BTreeMap::from_iter(drained.chain(failed).chain(members).map(|host| (host.name.clone(), host))).into_values().collect()
}

/// The services of two volumes plan separately, but with the same memory.
fn shortfall_across_volumes(survey: &Survey, hosts: &[Host], host: &str) -> Option<String> {
    let elsewhere_bytes = Some(survey.presences.get(host)?.covered_elsewhere_bytes).filter(|bytes| *bytes > 0)?;
    let vms = survey.cluster.records.values().filter(|record| record.is_covered() && record.lists(host));
    let needed_bytes = vms.map(|record| record.profile.memory_bytes).fold(elsewhere_bytes, u64::saturating_add);
    let free_bytes = hosts.iter().filter(|other| other.is_ready && other.name != host).map(|other| other.free_bytes).sum();
    let [needed, free] = [needed_bytes, free_bytes].map(human);
    (needed_bytes > free_bytes)
        .then(|| format!("if {host} failed, its VMs on all volumes would need {needed}, and the others have {free} free"))
}

fn shortfall(volume: &Volume, survey: &Survey, host: &str) -> Option<String> {
    let placements = survey.cluster.failover(host, now_ms()).into_iter();
    let homeless = Vec::from_iter(placements.filter_map(|vm| Some((&survey.cluster.records[vm.uuid], vm.hosts.err()?))));
    let (first, hindrance) = homeless.first()?;
    let names = Vec::from_iter(homeless.iter().skip(1).take(MAX_NAMES).map(|(record, _)| record.profile.name.clone()));
    let others = match homeless.len() - 1 {
        0 => String::new(),
        1..=MAX_NAMES => format!("; so would {}", enumerate(names)),
        count => format!("; so would {count} more"),
    };
    Some(format!("if {host} failed, {} would stay down, because {}{others}", first.profile.name, hindrance_text(volume, first, hindrance)))
}

fn departure(volume: &Volume, record: &Record) -> Option<String> {
    let Some(Obstacle::ForeignDisk(disk)) = record.obstacle() else { return None };
    let name = &record.profile.name;
    let exclude = format!("luna ha {} {} --exclude", paste::path(&volume.root), paste::word(name));
    (record.profile.foreign_file.is_none() && !record.settings.is_excluded)
        .then(|| format!("{name} has moved to a volume without HA, with its disk {disk}; enable HA there, or run: {exclude}"))
}

fn timing_text(volume: &Volume, survey: &Survey) -> String {
    let failover_s = volume.status.timing.failover / 1000;
    let root = paste::path(&volume.root);
    if let Some(quick_ms) = volume.quick_restart_ms(&survey.policy) {
        return format!("a dead host loses its VMs after {} s, and one that has only lost the LUN after {failover_s} s", quick_ms / 1000);
    }
    let steps = [
        (volume.status.setting("failover") != 0).then(|| format!("'luna tune {root} failover=default'")),
        (!survey.policy.has_quick_restart).then(|| format!("'luna ha {root} --quick-restart on'")),
    ];
    let text = format!("a silent host loses its VMs after {failover_s} s");
    if volume.status.timing.failover <= QUICK_RESTART_MS {
        return text;
    }
    format!("{text}; to give a dead one only {} s, run {}", QUICK_RESTART_MS / 1000, enumerate(steps.into_iter().flatten().collect()))
}

/// A service plans with those too, so that a wrong clock cannot prevent a restart.
fn drop_dead_services(survey: &mut Survey) {
    survey.presences.retain(|_, presence| presence.time_ms.abs_diff(now_ms()) <= MAX_PRESENCE_AGE_MS);
    survey.cluster.receivers.retain(|host, _| survey.presences.contains_key(host));
}

/// The survey for a command, which counts only on the services that are running.
pub(crate) fn live_survey(volume: &Volume) -> Result<Survey> {
    let mut survey = volume.survey()?;
    drop_dead_services(&mut survey);
    Ok(survey)
}

impl Report {
    /// Reads the volume, which blocks unless it is [settled](Volume::require_settled).
    pub fn read(volume: &Volume) -> Result<Self> {
        let volume = &Volume::open(&volume.root)?;
        let Some(mut survey) = volume.store.survey(&volume.status, None)? else { return Ok(Self::default()) };
        drop_dead_services(&mut survey);
        Ok(Self::of(volume, &survey))
    }

    pub(crate) fn of(volume: &Volume, survey: &Survey) -> Self {
        let conditions = survey.cluster.conditions(now_ms());
        let mut vms = Vec::from_iter(
            survey.cluster.records.iter().map(|(uuid, record)| describe_vm(volume, uuid, record, &conditions[uuid.as_str()])),
        );
        let is_delayed =
            |vm: &&mut Vm| matches!(conditions[vm.uuid.as_str()], Condition::Down(Ok(_))) && vm.settings.priority != Priority::High;
        for vm in vms.iter_mut().filter(is_delayed).filter(|_| survey.policy.priority_delay_ms > 0) {
            vm.text += "; it waits for the delay after any higher priority, unless you use --start";
        }
        let mut groups = BTreeMap::<_, Vec<&mut Vm>>::new();
        for vm in vms.iter_mut().filter(|vm| vm.state == VmState::Running) {
            let Some(group) = vm.settings.apart.clone() else { continue };
            groups.entry((group, vm.host.clone())).or_default().push(vm);
        }
        for ((group, _), together) in groups.into_iter().filter(|(_, together)| together.len() > 1) {
            together.into_iter().for_each(|vm| vm.text += &format!("; shares its host with another VM of the group {group}"));
        }
        for uuid in &survey.damaged {
            let name = volume.keeper().and_then(|keeper| keeper.stored(uuid)).map_or_else(|_| uuid.clone(), |domain| domain.name);
            let text = "its record is damaged; the host that runs it repairs that, and otherwise --start or --stop does".into();
            vms.push(Vm { name, state: VmState::Unknown, text, ..describe_vm(volume, uuid, &Record::default(), &Condition::Stopped) });
        }
        vms.sort_by(|left, right| left.name.cmp(&right.name));
        let hosts = describe_hosts(volume, survey);
        let members = survey.cluster.members.iter();
        let shortfalls =
            members.filter_map(|host| shortfall(volume, survey, host).or_else(|| shortfall_across_volumes(survey, &hosts, host))).collect();
        Self {
            is_enabled: true,
            hosts,
            vms,
            shortfalls,
            departures: survey.cluster.records.values().filter_map(|record| departure(volume, record)).collect(),
            quick_restart_ms: volume.quick_restart_ms(&survey.policy),
            timing: timing_text(volume, survey),
            overcommit_percent: survey.policy.overcommit_percent.unwrap_or(100),
            priority_delay_ms: survey.policy.priority_delay_ms,
        }
    }

    /// Whether a VM is down, or might not come back after a failure.
    pub fn needs_attention(&self) -> bool {
        let has_problem = self.hosts.iter().any(|host| !host.problems.is_empty());
        has_problem || !self.shortfalls.is_empty() || !self.departures.is_empty() || self.vms.iter().any(|vm| vm.state.needs_attention())
    }

    /// The number of VMs in a state.
    pub fn count(&self, state: VmState) -> usize {
        self.vms.iter().filter(|vm| vm.state == state).count()
    }

    /// Such as `3 running, 1 down`.
    pub fn summary(&self) -> String {
        let states = VmState::ALL.iter().filter(|(state, _)| self.count(*state) > 0 || *state == VmState::Running);
        Vec::from_iter(states.map(|(state, word)| format!("{} {word}", self.count(*state)))).join(", ")
    }

    /// One line about the failover reserve.
    pub fn reserve(&self) -> String {
        let is_incomplete = self.hosts.iter().any(|host| !host.is_ready && !host.problems.is_empty());
        match self.shortfalls.first() {
            Some(first) => format!("too small: {first}"),
            None if is_incomplete => "unknown, because not all hosts are ready".into(),
            None => "enough for the failure of any one host".into(),
        }
    }
}

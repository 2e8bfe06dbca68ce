//! Judges a volume as a whole: from the reply of its daemon and its replication sets, or from its LUN alone.

use super::boot;
use super::ha::Ha;
use super::next_start;
use super::protection::Protection;
use super::replication::{self, query::Readings, sets::Replication};
use super::verdict::{self, Health, Problem};
use crate::metrics::Sample;
use anyhow::{Error, Result};
use luna_client::absence::Absence;
use luna_client::daemon;
use luna_client::fstab::FstabEntry;
use luna_client::luns::open;
use luna_client::luns::slots;
use luna_client::mounts::Mount;
use luna_control::state::HostState;
use luna_control::{
    Reply, Status,
    status::{Member, Volume},
};
use luna_format::cluster::{SLOT_FREE, SLOT_JOINED, SLOT_MEMBER, untext};
use serde::{Serialize, Serializer};
use serde_json::Value;
use std::path::Path;

/// The state of a volume as this host sees it. It serializes as the output of `luna status --json`.
pub struct Assessment {
    /// What the daemon has reported, or what is known without one.
    pub status: Reply<Status>,
    /// The replication sets on the volume.
    pub replication: Replication,
    /// Its protected VMs and recurring jobs.
    pub protection: Protection,
    /// The VMs that are restarted after a failure.
    pub ha: Ha,
    /// The verdict in one word.
    pub health: Health,
    /// The reasons for it, the worst first.
    pub problems: Vec<Problem>,
}

impl Assessment {
    /// Judges the mount on `dir`, whose daemon has replied `status`. Never blocks on the volume.
    pub fn of_mount(dir: &Path, status: Reply<Status>) -> Self {
        let readings = replication::query::of(dir, &status);
        Self::with_readings(dir, status, readings)
    }

    /// Asks the daemon of a mount, and judges its reply or the lack of one.
    pub fn of_any_mount(mount: &Mount) -> Self {
        daemon::prompt_status(&mount.dir)
            .map_or_else(|error| Self::without_reply(mount, &error), |status| Self::of_mount(&mount.dir, status))
    }

    pub(crate) fn with_readings(dir: &Path, mut status: Reply<Status>, readings: Readings) -> Self {
        let (health, problems) = judged_with(dir, &status, &readings);
        readings.ha.shorten_outage(&mut status);
        Self { status, replication: readings.replication, protection: readings.protection, ha: readings.ha, health, problems }
    }

    /// What is known about a mount whose daemon does not reply.
    pub fn without_reply(mount: &Mount, e: &Error) -> Self {
        let absence = Absence::of(e);
        let has_ended = absence == Some(Absence::Exited);
        let reason = if has_ended { "its daemon has exited".to_owned() } else { luna_client::failure::one_line(e) };
        let volume = Volume { lun: mount.source.clone(), luns: vec![mount.source.clone()], ..Volume::default() };
        if absence == Some(Absence::SocketLost) {
            let report = Status { volume, state: HostState::Other("unknown".into()), ..Status::default() };
            let problem = verdict::lost_socket(&mount.dir);
            return Self::without_daemon(report, problem.health, vec![problem]);
        }
        if e.is::<daemon::Restarting>() {
            let report = Status { volume, state: HostState::Paused, ..Status::default() };
            return Self::without_daemon(report, Health::Recovering, vec![verdict::restarting(reason, "this host")]);
        }
        let report = Status { volume, state: HostState::Withdrawn, reason, ..Status::default() };
        let (health, mut problems) = verdict::judge(&report, &mount.dir.display().to_string());
        if !has_ended {
            problems.iter_mut().for_each(|p| p.action = "check the daemon's log: journalctl -t luna (without systemd: /run/luna)".into());
        }
        Self::without_daemon(report, health, problems)
    }

    /// Reports a line of fstab whose volume is not mounted.
    pub fn of_absent(entry: &FstabEntry) -> Self {
        let lun = entry.source.to_string_lossy().into_owned();
        let label = lun.strip_prefix("LABEL=").unwrap_or_default().to_owned();
        let volume = Volume { label, luns: vec![lun.clone()], lun, ..Volume::default() };
        let report = Status { volume, state: HostState::Other("not mounted".into()), ..Status::default() };
        Self::without_daemon(report, Health::Stopped, vec![boot::not_mounted(entry)])
    }

    /// Adds other volumes of this host that are not mounted. They do not stop this one.
    pub fn add_absent(&mut self, entries: &[FstabEntry]) {
        self.problems.extend(entries.iter().map(|entry| Problem { health: Health::Degraded, ..boot::not_mounted(entry) }));
        let (worst, problems) = verdict::worst_first(std::mem::take(&mut self.problems));
        self.health = self.health.max(worst);
        self.problems = problems;
    }

    /// Judges a volume by its heartbeats and its membership log. This blocks while the LUN is unreachable.
    pub fn of_lun(lun: &str) -> Result<Self> {
        let status = from_lun(lun)?;
        let (health, problems) = verdict::judge(&status, lun);
        Ok(Self::without_daemon(status, health, problems))
    }

    fn without_daemon(fields: Status, health: Health, problems: Vec<Problem>) -> Self {
        let status = Reply { json: fields.json_without_daemon(), fields, unreadable: None };
        Self { status, replication: Replication::default(), protection: Protection::default(), ha: Ha::default(), health, problems }
    }
}

/// Scripts rely on this: keys are only ever added, and `format` changes if one must go.
#[derive(Serialize)]
struct AssessmentJson<'a> {
    /// The reply as it came, because a daemon of another release has other keys.
    #[serde(flatten)]
    status: Option<&'a serde_json::Map<String, Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    replication: Option<&'a Replication>,
    #[serde(skip_serializing_if = "Protection::is_unused")]
    protection: &'a Protection,
    #[serde(skip_serializing_if = "Ha::is_unused")]
    ha: &'a Ha,
    format: u32,
    health: Health,
    problems: &'a [Problem],
}

impl Serialize for Assessment {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let replication = Some(&self.replication).filter(|replication| !replication.is_unused());
        AssessmentJson {
            status: self.status.json.as_object(),
            replication,
            protection: &self.protection,
            ha: &self.ha,
            format: 1,
            health: self.health,
            problems: &self.problems,
        }
        .serialize(serializer)
    }
}

/// The metrics of the mount on `dir`, whose daemon has replied `status`.
pub fn metrics(dir: &Path, status: Reply<Status>) -> Result<Sample> {
    let disks = daemon::disks(dir)?;
    let readings = replication::query::of(dir, &status);
    // High availability, protection and replication have metrics of their own.
    let (health_at_boot, _) = verdict::worst_first(at_next_boot(dir, &status));
    let health = judged(&status, &dir.display().to_string()).0.max(health_at_boot) as u8;
    Ok(Sample { status: status.fields, disks, readings, health })
}

/// The judgement of a reply of the daemon of `dir`.
pub fn judged(status: &Reply<Status>, dir: &str) -> (Health, Vec<Problem>) {
    match status.unreadable {
        None => verdict::judge(status, dir),
        // a state that this version cannot read is not a good one
        Some(_) => (Health::Degraded, Vec::new()),
    }
}

/// Like [`judged`], with the problems of the next boot, high availability, protection and replication. This is the verdict of `luna status`.
pub fn judged_with(dir: &Path, status: &Reply<Status>, readings: &Readings) -> (Health, Vec<Problem>) {
    let (health, mut problems) = judged(status, &dir.display().to_string());
    problems.extend(problems_in(readings, dir, status));
    let (worst_problem, problems) = verdict::worst_first(problems);
    (health.max(worst_problem), problems)
}

/// The problems that the daemon knows nothing of.
pub(crate) fn problems_in(readings: &Readings, dir: &Path, status: &Status) -> Vec<Problem> {
    let mut problems = readings.lost_writes.problems(dir);
    problems.extend(at_next_boot(dir, status));
    problems.extend(readings.ha.problems(dir));
    problems.extend(readings.protection.problems(dir));
    problems.extend(replication::problems::find(&readings.replication));
    problems
}

fn at_next_boot(dir: &Path, status: &Status) -> Vec<Problem> {
    boot::lacking_logins(dir, status).into_iter().chain(next_start::problems(dir, status)).collect()
}

/// Reads the state from the LUN, without a daemon.
fn from_lun(target: &str) -> Result<Status> {
    let lun = open::open(target, true)?;
    let disk = &*lun.disk;
    let (id, sb) = luna_label::superblock::read_superblock(disk)?;
    let more_bytes = luna_format::geometry::gain_bytes(&sb, disk.geometry().size_bytes);
    let id_text = luna_client::luns::find::uuid(&id);
    let label = sb.label_text();
    let slots = sb.slots;
    let volume = Volume { id: id_text, label, lun: target.into(), luns: vec![target.into()], slots, more_bytes };
    let record = slots::newest_record(disk, id, &sb)?;
    let beats = slots::beats(disk, id, &sb)?;
    let mut live = slots::live(disk, id, &sb)?;
    let is_owner = |slot: u16| record.is_some_and(|r| matches!(r.slots[usize::from(slot)].state, SLOT_MEMBER | SLOT_JOINED));
    if (0..sb.slots as u16).any(|slot| is_owner(slot) && !live.contains_key(&slot)) {
        // a heartbeat may only be late
        live.extend(slots::live(disk, id, &sb)?);
    }
    let mut members = Vec::new();
    for slot in 0..sb.slots as u16 {
        let Some(state) = record.map(|r| r.slots[usize::from(slot)]).filter(|s| s.state != SLOT_FREE) else {
            continue;
        };
        let beat = beats.iter().find(|(s, _)| *s == slot).map(|(_, b)| b);
        members.push(Member {
            slot,
            name: beat.map_or_default(|b| untext(&b.name)),
            incarnation: state.incarnation,
            state: slots::slot_state(state.state).into(),
            silent: matches!(state.state, SLOT_MEMBER | SLOT_JOINED) && !live.contains_key(&slot),
            addr: beat.map_or_default(|b| untext(&b.addresses[0])),
            ..Member::default()
        });
    }
    let state = if live.is_empty() { "no host seems to have it mounted".into() } else { format!("mounted by {}", slots::names(live)) };
    let epoch = record.map_or(0, |r| r.index);
    Ok(Status { volume, state: HostState::Other(state), epoch, members, ..Status::default() })
}

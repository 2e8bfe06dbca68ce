//! Asks the daemon for the state of the cluster once a second. The daemon replies from memory, even while the LUN is unreachable.

use crate::observations::{Cluster, Departure, Observations, Verdict};
use luna_client::local_time::now_ms;
use luna_client::mounts::{self, Mount};
use luna_client::{daemon, paste};
use luna_control::command::LunCommand;
use luna_control::disks::OpenDisk;
use luna_control::state::{HostState, MemberState};
use luna_control::status::Member;
use luna_control::{Command, Reply, Status};
use luna_health::assessment::{Assessment, judged_with};
use luna_health::verdict::{Health, Kind, Problem, is_silent};
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(1);
const MAX_AGE: Duration = Duration::from_secs(5);
/// The LUN remembers fewer failures than this.
const MAX_DEPARTURES: usize = 1000;

pub(super) fn follow(shared: &Mutex<Observations>) {
    let dir = shared.lock().dir.clone();
    let mut previous_ms = 0;
    loop {
        let started = Instant::now();
        let mount = mounts::at(&dir).ok().flatten().filter(Mount::is_luna);
        shared.lock().mount.clone_from(&mount);
        match mount.map(|mount| (daemon::status(&dir), mount)) {
            None => record_stop(shared, "the volume is not mounted".into(), Health::Stopped, vec![not_mounted(&dir)]),
            Some((Err(error), mount)) => {
                let Assessment { health, problems, .. } = Assessment::without_reply(&mount, &error);
                record_stop(shared, "the daemon does not reply".into(), health, problems);
            }
            Some((Ok(status), _)) => {
                let replied_ms = now_ms().cast_unsigned();
                record(shared, &dir, status, previous_ms);
                previous_ms = replied_ms;
            }
        }
        std::thread::sleep(INTERVAL.saturating_sub(started.elapsed()));
    }
}

fn not_mounted(dir: &Path) -> Problem {
    if let Some(entry) = mounts::absent_at(dir).unwrap_or_default().pop() {
        return luna_health::boot::not_mounted(&entry);
    }
    let why = format!("no Luna volume is mounted on {}", paste::path(dir));
    Problem::new(Kind::Stopped, Health::Stopped, why, "mount it again; if that fails, run: luna doctor".into())
}

/// Keeps the last known state of the cluster, which is stale from now on.
fn record_stop(shared: &Mutex<Observations>, why: String, health: Health, problems: Vec<Problem>) {
    let mut seen = shared.lock();
    seen.cluster.error = Some(why);
    // The next attempt may wait for the daemon's whole time limit.
    seen.verdict.set(Verdict { health, problems, is_complete: true }, Duration::MAX);
}

/// `previous_ms` is the time of the previous reply.
fn record(shared: &Mutex<Observations>, dir: &Path, status: Reply<Status>, previous_ms: u64) {
    forget_other_volume(&mut shared.lock(), &status);
    let verdict = judge(shared, dir, &status);
    if status.state == HostState::Withdrawn {
        return record_stop(shared, "this host has stopped using the volume".into(), Health::Stopped, verdict.problems);
    }
    shared.lock().verdict.set(verdict, MAX_AGE);
    let traffic = current_traffic(dir, &status);
    let luns = daemon::ask(dir, &Command::Volume(LunCommand::Status));
    let mut seen = shared.lock();
    note_departures(&mut seen, &status, previous_ms);
    if let Some(traffic) = &traffic {
        note_written_images(&mut seen, &status, traffic);
        seen.history.record(Instant::now(), traffic);
    }
    let luns = luns.map_or_else(|_| std::mem::take(&mut seen.cluster.value.luns), |reply| reply.fields);
    seen.cluster.set(Cluster { status: status.fields, luns, traffic }, MAX_AGE);
}

fn forget_other_volume(seen: &mut Observations, status: &Status) {
    let known = &seen.status().volume.id;
    if !known.is_empty() && *known != status.volume.id {
        *seen = Observations { mount: seen.mount.take(), last_request: seen.last_request, ..Observations::new(&seen.dir) };
    }
}

fn judge(shared: &Mutex<Observations>, dir: &Path, status: &Reply<Status>) -> Verdict {
    let seen = shared.lock();
    let readings = Arc::clone(&seen.protection.value);
    let is_complete = !seen.protection.freshness(None).stale;
    drop(seen);
    let (health, problems) = judged_with(dir, status, &readings);
    Verdict { health, problems, is_complete }
}

/// The daemon repeats the last rates of a host for some seconds after that host, or its own reporting, has stopped.
fn current_traffic(dir: &Path, status: &Status) -> Option<Vec<OpenDisk>> {
    if status.is_lun_unreachable() {
        return None;
    }
    let mut disks = daemon::disks(dir).ok()?.disks;
    disks.retain(|disk| status.member(disk.slot).is_some_and(|host| is_running(status, host)));
    disks.sort_by_key(|disk| disk.inode);
    Some(disks)
}

fn is_running(status: &Status, host: &Member) -> bool {
    host.state == MemberState::Member && !is_silent(status, host)
}

fn note_written_images(seen: &mut Observations, status: &Status, traffic: &[OpenDisk]) {
    for host in status.members.iter().filter(|host| is_running(status, host)) {
        let written = traffic.iter().filter(|disk| disk.slot == host.slot && disk.writers > 0);
        seen.written_images
            .insert(host.slot, written.map(|disk| disk.file.clone().unwrap_or_else(|| format!("inode {}", disk.inode))).collect());
    }
}

fn note_departures(seen: &mut Observations, status: &Status, previous_ms: u64) {
    // After a gap, a host may have written many heartbeats that nobody here has seen.
    if seen.cluster.error.is_some() || seen.status().is_lun_unreachable() {
        return;
    }
    let before = &seen.cluster.value.status;
    let is_member = |host: &Member| host.state == MemberState::Member;
    let remains = |host: &Member| status.member(host.slot).is_some_and(|now| is_member(now) && now.incarnation == host.incarnation);
    for host in before.members.iter().filter(|host| is_member(host) && !remains(host)) {
        seen.departures.extend(host.beat_age_ms.map(|age_ms| Departure {
            host: host.name.clone(),
            // The epoch and the members of a reply are not read at the same instant.
            records: before.epoch..=status.epoch + 1,
            last_heartbeat_ms: previous_ms.saturating_sub(age_ms),
            images: seen.written_images.remove(&host.slot).unwrap_or_default(),
        }));
    }
    seen.departures.drain(..seen.departures.len().saturating_sub(MAX_DEPARTURES));
}

//! Sends the reports about the disk files in use (`state::activity`) to the other hosts, and notices when two hosts write one disk.
//!
//! Invariant: nothing here is needed for correct data. A lost report only makes a number older.

use crate::cluster::host::{RouterInput, now_ms};
use crate::links::wire::{Packet, encode_packet};
use crate::reports::deletions;
use crate::reports::history::{Watch, tell};
use crate::state::MountState;
use crate::state::activity::{Appendix, Conflict, Devices, PathReport, Shortage, VERSION, unix_ms};
use crate::state::health::{full_luns, has_waiting_data, silent_luns};
use crate::state::path_watch::{self, Sample};
use luna_cluster::Input;
use luna_format::cluster::EVENT_TWO_WRITERS;
use luna_format::{Incarnation, Slot};
use luna_fs::mount::Fs;
use luna_lun::{LunSpec, path_state};
use std::time::{Duration, Instant};

/// Interval of the reports.
const ROUND: Duration = Duration::from_secs(2);
/// How often settings and events are checked after a change in the cluster, and otherwise.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of such events in this time. More would overwrite the history of the hosts in the log.
const MAX_EVENTS: usize = 20;
/// After this time, the same two writers are an event again.
const REPEAT: Duration = Duration::from_hours(1);
/// After so many rounds, sends a report also if no file is open.
const REPORT_EVERY: u32 = 30;
/// If the wall clock has moved this far against the boot clock, it has been set.
const MIN_CLOCK_STEP_MS: u64 = 500;

/// Runs until the mount ends.
pub(crate) fn run(mount: &MountState) {
    let mut sent = false;
    let mut watch = Watch::default();
    let mut rounds = 0_u32;
    let mut known = Vec::new();
    let mut clock_offset_ms = None;
    let mut known_devices = Devices::default();
    while !mount.is_stopping() {
        if let Some(fs) = mount.fs()
            && let Some(&me) = mount.member_id.get()
        {
            let shortage = Shortage { has_data: has_waiting_data(mount), full_luns: full_luns(mount) };
            let is_short = !shortage.full_luns.is_empty() || mount.activity.full_luns().next().is_some();
            let has_lost_lun = !silent_luns(mount).is_empty();
            let mut report = mount.activity.own_report(fs, me.0);
            mount.activity.add_paths(fs, &mut report.files);
            let mut deleted = mount.activity.deleted_here.lock().clone();
            deleted.retain(|disk| fs.volume.is_open(disk.ino));
            let others = connected(mount);
            let devices = devices(mount);
            mount.activity.bypass_shares.sample(fs, &devices.attached);
            // one empty report tells the others that no file is open here any more; a new host also gets one, for the version
            let has_news = !report.files.is_empty() || !shortage.full_luns.is_empty() || !deleted.is_empty() || has_lost_lun;
            if has_news || sent || others != known || devices != known_devices || rounds.is_multiple_of(REPORT_EVERY) {
                sent = has_news;
                let dir = mount.options.dir.to_string_lossy();
                let appendix = Appendix::new(&report, has_lost_lun);
                send(mount, &(&report, VERSION, &shortage, mount.options.commit, &devices, &deleted, &dir, &appendix), &others);
            }
            known = others;
            mount.activity.hosts.lock().entry(me.0).or_default().add(me.1, report, Some(shortage));
            mount.activity.hosts.lock().entry(me.0).or_default().devices = Some(devices.clone());
            mount.activity.hosts.lock().entry(me.0).or_default().deleted = Some(deleted);
            known_devices = devices;
            find_conflicts(mount, fs, me.0, is_short);
            watch.look(mount, fs);
        }
        rounds = rounds.wrapping_add(1);
        let round_end = Instant::now() + ROUND;
        while let Some(remaining) = round_end.checked_duration_since(Instant::now()) {
            if mount.is_stopping() {
                return;
            }
            mount.host.changes.pause_at_most(POLL_INTERVAL, remaining.min(IDLE_POLL_INTERVAL));
            follow_clock(mount, &mut clock_offset_ms);
            deletions::follow_retention(mount);
            // A new record would break the freeze of a volume on several LUNs.
            if !mount.freezes.is_active() {
                deletions::report(mount, false);
            }
            if let Some(fs) = mount.fs() {
                watch.report_rollbacks(mount, fs);
            }
        }
    }
}

/// Also shows the paths to the watch.
fn devices(mount: &MountState) -> Devices {
    let in_use = mount.luns.in_use();
    let mut paths = Vec::new();
    let mut samples = Vec::new();
    for lun in 0..luna_format::map::MAX_LUNS {
        if let Some(held) = mount.luns.get(lun)
            && let LunSpec::Path(device) = &held.spec
        {
            let states = path_state::of_device(device);
            paths.extend(states.iter().map(|path| PathReport { lun, name: path.name.clone(), failure: path.failure.clone() }));
            if in_use.iter().any(|used| used.id == held.id) {
                let file = path_watch::file_for(&mount.options.name, &mount.volume_id, &held.id);
                samples.push(Sample { lun: held.spec.to_string(), file, paths: states });
            }
        }
    }
    mount.activity.path_watch.observe(&samples, Instant::now());
    Devices { attached: mount.disks.all().into_iter().map(|(ino, _)| ino).collect(), paths }
}

/// Tells the membership core the time again if the wall clock has been set, because the core dates its records by the boot clock.
/// `told_offset_ms` is the difference between the two clocks that the core knows.
fn follow_clock(mount: &MountState, told_offset_ms: &mut Option<i64>) {
    let time_ms = unix_ms();
    let offset_ms = time_ms.cast_signed() - now_ms().cast_signed();
    if told_offset_ms.is_none_or(|told| told.abs_diff(offset_ms) >= MIN_CLOCK_STEP_MS) {
        *told_offset_ms = Some(offset_ms);
        mount.host.post(RouterInput::Cluster(Input::TimeOfDay(time_ms)));
    }
}

fn members(mount: &MountState) -> Vec<(Slot, Incarnation)> {
    mount.host.inspect(|_, _, view| view.iter().flat_map(|v| &v.members).map(|m| (m.slot, m.incarnation)).collect())
}

/// The members to which this host has a connection. Reports do not go through the LUN: they would fill the mailboxes.
fn connected(mount: &MountState) -> Vec<(Slot, Incarnation)> {
    let mut all = members(mount);
    all.retain(|(slot, _)| mount.peers.is_up(*slot));
    all
}

fn send(mount: &MountState, news: &impl serde::Serialize, others: &[(Slot, Incarnation)]) {
    let Ok(bytes) = postcard::to_vec(news) else { return };
    let packet = encode_packet(&Packet::Activity(bytes));
    others.iter().for_each(|(slot, _)| mount.peers.send(*slot, packet.clone()));
}

/// Looks for disks that two hosts write. The first of them writes the event. `is_short`: a LUN is full, so no other
/// host is asked for a lock.
fn find_conflicts(mount: &MountState, fs: &Fs, me: Slot, is_short: bool) {
    let found = mount.activity.shared_files(&members(mount));
    mount.activity.conflicts.lock().retain(|c| c.seen.elapsed() < REPEAT);
    for (ino, slots) in found {
        let known = mount.activity.conflicts.lock().iter_mut().find(|c| c.ino == ino && c.slots == slots).map(|c| c.seen = Instant::now());
        let is_exclusive = || if is_short { fs.is_exclusive_image_if_cached(ino) == Some(true) } else { fs.is_exclusive_image(ino) };
        if known.is_some() || !is_exclusive() {
            continue;
        }
        let path = mount.activity.path(ino).unwrap_or_else(|| format!("inode {ino}"));
        tracing::warn!(path, ?slots, "two hosts are writing to one image: this corrupts it, unless it is shared on purpose");
        if slots.first() == Some(&me) && mount.activity.conflicts.lock().len() < MAX_EVENTS {
            let bits = slots.iter().fold(0, |all, slot| all | 1 << slot);
            tell(mount, EVENT_TWO_WRITERS, bits, &path, "two hosts write one disk");
        }
        mount.activity.conflicts.lock().push(Conflict { ino, path, slots, seen: Instant::now() });
    }
}

//! Replies of the daemon with every optional value present, serialized from the types of `luna_control`.
//!
//! They supply the keys that only rare states produce, such as an attached disk or an unreachable LUN. They also make the result independent
//! of timing: a list has the same keys whether or not it happens to be empty.

use luna_control::Status;
use luna_control::counters::{Latency, Times};
use luna_control::resume::{Interruption, LostFile, Resume};
use luna_control::status::{
    AttachedDisk, Conflict, Fencing, Freeze, Journal, LackingPaths, Lease, LockCounts, LostHost, Member, SilentLun, Space,
};
use luna_control::volume::{Lun, Luns, MapState, Progress, Role};
use serde_json::{Value, json};

/// Replaces the nulls and empty arrays in `real` by their counterparts in `sample`. It adds no key to an object of `real`, so a key that the
/// command no longer prints stays missing.
pub(super) fn complete(real: &mut Value, sample: &Value) {
    match real {
        Value::Object(members) => members.iter_mut().for_each(|(name, member)| complete(member, &sample[name])),
        Value::Array(elements) if !elements.is_empty() => elements.iter_mut().for_each(|element| complete(element, &sample[0])),
        Value::Array(_) if sample.is_array() => real.clone_from(sample),
        Value::Null => real.clone_from(sample),
        _ => {}
    }
}

fn silent_lun() -> SilentLun {
    SilentLun { lun: Some(String::new()), ms: 0, errors_in_ms: Some(0), write_protected: false }
}

fn times() -> Times {
    let latency = || Some(Latency { buckets: vec![0], ..Latency::default() });
    Times {
        read: latency(),
        write: latency(),
        lock_wait: latency(),
        journal_wait: latency(),
        lun_read: latency(),
        lun_write: latency(),
        lun_flush: latency(),
    }
}

/// The status of a host that has withdrawn. The first member is alive, and the second one is evicted.
pub(super) fn status() -> Value {
    let alive = Member {
        state: "member".into(),
        beat_age_ms: Some(0),
        link_down_ms: Some(0),
        level: Some(0),
        version: Some(String::new()),
        commit: Some(String::new()),
        dir: Some(String::new()),
        data_waits: Some(false),
        restarting: true,
        ..Member::default()
    };
    let evicted =
        Member { state: "evicted".into(), replay_error: "a read has failed".into(), resumes_until_ms: Some(0), ..Member::default() };
    let status = Status {
        slot: Some(0),
        reason: "evicted".into(),
        leader: Some(0),
        members: vec![alive, evicted],
        lease: Some(Lease::default()),
        rung: Some(Fencing::default()),
        space: Some(Space::default()),
        journal: Some(Journal::default()),
        locks: Some(LockCounts::default()),
        disks: vec![AttachedDisk {
            bytes: Some(0),
            why_slow: Some(String::new()),
            revoking_ms: Some(0),
            holder: Some(String::new()),
            bypass_percent: Some(0),
            ..AttachedDisk::default()
        }],
        conflicts: vec![Conflict { slots: vec![0], last_writer: Some(0), ..Conflict::default() }],
        lost: vec![LostHost { resumes_until_ms: Some(0), ..LostHost::default() }],
        silent_luns: vec![silent_lun()],
        full_luns: vec![String::new()],
        discard: Some(false),
        discard_is_unsafe: true,
        damaged_register: Some(0),
        freeze: Some(Freeze::default()),
        times: Some(times()),
        ..Status::default()
    };
    status.json_of_daemon()
}

/// The part of the status that only a host with a failed path has.
pub(super) fn lacking_paths() -> Value {
    let lacking_paths = vec![LackingPaths { failed: vec![String::new()], ..LackingPaths::default() }];
    json!({ "lacking_paths": json!(Status { lacking_paths, ..Status::default() })["lacking_paths"] })
}

/// The part of the status that only a mount with the option `resume` has.
pub(super) fn resume() -> Value {
    let last = Some(Interruption { stale_inodes: Some(1), ..Interruption::default() });
    let resume = Resume {
        obstacle: Some(String::new()),
        last,
        lost_files: vec![LostFile { has_lost_lock: true, failed_processes: vec![String::new()], ..LostFile::default() }],
        ..Resume::default()
    };
    json!({ "resume": json!(Status { resume: Some(resume), ..Status::default() })["resume"] })
}

/// The output of the `luna volume` commands while no data moves.
pub(super) fn luns() -> Value {
    let lun = Lun { role: Some(Role { into: Some(0), front: false }), ..Lun::default() };
    let map = MapState { silent_luns: vec![silent_lun()], ..MapState::default() };
    let mut reply = json!(Luns { luns: vec![lun.clone()], map: Some(map), ..Luns::default() });
    reply["chosen"] = json!(lun);
    reply
}

/// The keys that are added to [`luns`] while data moves.
pub(super) fn progress() -> Value {
    json!(Progress { done_permille: 0, seconds_left: Some(0), waits_for: vec![String::new()], trouble: Some(String::new()) })
}

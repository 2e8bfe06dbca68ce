//! Keeps a command that only reports from getting a silent host evicted, and from waiting for that host.
//!
//! Such a command runs with the scheduling policy SCHED_BATCH, which its threads and children inherit. The daemon counts the requests of
//! such threads as background work. That needs no privilege, and also covers a host that falls silent in the middle of a scan.
//!
//! Invariant: a command that gives up says what it has not examined.

use crate::daemon;
use crate::escape::escaped;
use crate::progress::warn;
use luna_control::Status;
use luna_control::state::{HostState, MemberState};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A host that is only overloaded usually writes its next heartbeat within this time.
const MAX_WAIT: Duration = Duration::from_secs(2);

static MAY_GIVE_UP: AtomicBool = AtomicBool::new(false);
static WATCHED_MOUNTS: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Declares that this process only reports. Call it before it starts any thread.
pub fn begin() {
    luna_sys::priority::set_batch();
    MAY_GIVE_UP.store(true, Ordering::Relaxed);
}

/// Why reading files on the volume could block or fail now.
pub fn why_blocked(status: &Status) -> Option<&'static str> {
    let reasons = [
        (status.is_lun_unreachable(), "the LUN is unreachable"),
        (status.state != HostState::Member || status.space.is_none(), "this host is not using the volume"),
        (status.freeze.is_some(), "the volume is frozen"),
        (status.has_absent_member(), "a silent or failed host may still hold locks"),
        (status.members.iter().any(|host| host.data_waits == Some(true)), "writes are waiting for space on a full LUN"),
    ];
    reasons.into_iter().find_map(|(applies, why)| applies.then_some(why))
}

fn describe_silence(status: &Status) -> Option<String> {
    let silent = status.members.iter().filter(|host| host.state == MemberState::Member && host.is_absent());
    let names: Vec<String> = silent.map(|host| escaped(&host.name)).collect();
    match names.len() {
        0 => None,
        1 => Some(format!("{} is silent", names[0])),
        _ => Some(format!("{} are silent", names.join(" and "))),
    }
}

/// Says which hosts are silent, if they stay so for a moment. The caller then leaves the files alone, and this process no longer gives up.
/// Only root can find out.
pub fn silent_hosts(dir: &Path) -> Option<String> {
    let may_give_up = MAY_GIVE_UP.swap(false, Ordering::Relaxed);
    let silence = lasting(dir, describe_silence);
    MAY_GIVE_UP.store(may_give_up && silence.is_none(), Ordering::Relaxed);
    silence
}

fn lasting(dir: &Path, describe: fn(&Status) -> Option<String>) -> Option<String> {
    let begun = Instant::now();
    loop {
        let description = describe(&daemon::status(dir).ok()?.fields)?;
        if begun.elapsed() >= MAX_WAIT {
            return Some(description);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Describes the silent hosts, but only while a lock request is waiting.
fn describe_blocking_silence(status: &Status) -> Option<String> {
    let is_waiting = status.locks.as_ref().is_some_and(|locks| locks.waiting > 0);
    if is_waiting { describe_silence(status) } else { None }
}

/// If this process only reports, it exits with status 1 once the mount on `dir` waits for a silent host. Meanwhile it could hold a directory
/// in the kernel, and keep the start of a VM from reaching the daemon.
pub fn give_up_when_blocked(dir: &Path) {
    if !MAY_GIVE_UP.load(Ordering::Relaxed) || !WATCHED_MOUNTS.lock().is_ok_and(|mut watched| watched.insert(dir.to_owned())) {
        return;
    }
    let dir = dir.to_owned();
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(POLL_INTERVAL);
            if let Some(silence) = lasting(&dir, describe_blocking_silence)
                && MAY_GIVE_UP.load(Ordering::Relaxed)
            {
                warn(format!("{silence}, so the files on {} were not examined; see 'luna status'", escaped(&dir)));
                std::process::exit(1);
            }
        }
    });
}

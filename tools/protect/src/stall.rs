//! Ends a backup whose share has stopped answering. It would otherwise keep its job and its transfer from all other hosts.

use anyhow::Result;
use luna_client::failure::one_line;
use luna_client::jobs::{JobStore, Record};
use luna_client::local_time::now_ms;
use luna_client::progress;
use rustix::process::{Signal, getpid, kill_process};
use std::time::Duration;

/// Flushing a large file to a slow share can take minutes.
const MAX_STALL: Duration = Duration::from_secs(20 * 60);

/// The counts of the main thread's context switches. They stay the same while it is stuck in a system call.
fn activity() -> Option<String> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    Some(status.lines().filter(|line| line.contains("ctxt_switches")).collect()).filter(|counts: &String| !counts.is_empty())
}

/// From now on, this process records a failure and kills itself if its main thread is stuck. Only SIGKILL ends a wait for NFS.
pub(crate) fn watch(store: JobStore, mut record: Record) -> Result<()> {
    std::thread::Builder::new().name("stall".into()).spawn(move || {
        let mut last = None;
        while last.is_none() || last != activity() {
            last = activity();
            std::thread::sleep(MAX_STALL);
        }
        let error = format!("it has made no progress for {} minutes; check {}", MAX_STALL.as_secs() / 60, record.job.target);
        record.fail(error, now_ms());
        store.save(&record).unwrap_or_else(|error| progress::warn(one_line(&error)));
        kill_process(getpid(), Signal::KILL)
    })?;
    Ok(())
}

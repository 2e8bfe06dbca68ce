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

/// From now on, this process records a failure and kills itself if it finishes nothing. Only SIGKILL ends a wait for NFS.
pub(crate) fn watch(store: JobStore, mut record: Record) -> Result<()> {
    std::thread::Builder::new().name("stall".into()).spawn(move || {
        loop {
            let steps_before = progress::steps();
            std::thread::sleep(MAX_STALL);
            if progress::steps() == steps_before {
                break;
            }
        }
        let error = format!("it has made no progress for {} minutes; check {}", MAX_STALL.as_secs() / 60, record.job.target);
        record.fail(error, now_ms());
        store.save(&record).unwrap_or_else(|error| progress::warn(one_line(&error)));
        kill_process(getpid(), Signal::KILL)
    })?;
    Ok(())
}

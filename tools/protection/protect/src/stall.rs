//! Ends a backup whose share has stopped answering. It would otherwise keep its job and its transfer from all other hosts.

use anyhow::Result;
use luna_client::progress;
use rustix::process::{Signal, getpid, kill_process};
use std::time::Duration;

/// Flushing a large file to a slow share can take minutes.
const MAX_STALL: Duration = Duration::from_mins(20);

/// From now on, this process reports a failure and kills itself if it finishes nothing. Only SIGKILL ends a wait for NFS.
pub(crate) fn watch(share: String, report: impl FnOnce(String) + Send + 'static) -> Result<()> {
    std::thread::Builder::new().name("stall".into()).spawn(move || {
        loop {
            let steps_before = progress::steps();
            std::thread::sleep(MAX_STALL);
            if progress::steps() == steps_before {
                break;
            }
        }
        report(format!("it has made no progress for {} minutes; check {share}", MAX_STALL.as_secs() / 60));
        kill_process(getpid(), Signal::KILL)
    })?;
    Ok(())
}

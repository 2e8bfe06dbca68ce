//! The soak test with the mount options that `luna setup` writes. A crash or an eviction then interrupts a mount, and does not end it.
//!
//! Invariant: a worker that has seen no error has lost no write, whether or not it was flushed. An error is allowed during an
//! interruption, because a call that cannot be repeated fails, such as a rename or a snapshot.

use super::Conductor;
use crate::{Cluster, Result, parent_of, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::time::Duration;

/// The program of `on_evict` differs from that of `luna setup`, because the workers are no VMs.
pub(super) fn mount_options() -> &'static str {
    if luna_control::resume::has_resend_fixes(&rustix::system::uname().release().to_string_lossy()) {
        "resume=auto,on_evict=/bin/true"
    } else {
        // This kernel leaves resume=auto off. The plain option with its time limit does the same.
        "resume,resume_within=30,on_evict=/bin/true"
    }
}

const LIMIT: Duration = Duration::from_mins(2);
/// A worker reports once per second.
const TIME_FOR_LATE_ERRORS: Duration = Duration::from_secs(3);

/// What has happened to the mounts.
#[derive(Debug, Default)]
pub(super) struct Resumes {
    pub(super) after_crash: u64,
    pub(super) after_eviction: u64,
    /// The hosts whose present mount has survived a crash. A second one within ten minutes would end it.
    crashed_hosts: Vec<usize>,
}

/// Waits until a new mount could resume.
pub(super) fn wait_until_ready(cluster: &Cluster, host: usize) -> Result {
    let is_ready = || cluster.ask_status(host).is_ok_and(|status| status.fields.resume.is_some_and(|resume| resume.obstacle.is_none()));
    wait_until("the mount can resume", LIMIT, is_ready)?;
    cluster.record_serving_pid(host)
}

impl Conductor {
    /// When the mount of `host` has last resumed. `None` if it never has, or does not answer.
    pub(super) fn last_resume_ms(&self, host: usize) -> Option<u64> {
        Some(self.cluster.ask_status(host).ok()?.fields.resume?.last?.at_ms)
    }

    pub(super) fn has_resumed_since(&self, host: usize, before_ms: Option<u64>) -> bool {
        self.last_resume_ms(host) > before_ms
    }

    /// Kills the daemon of `host`, or the whole host if its mount would not survive that.
    pub(super) fn crash(&mut self, host: usize) -> Result {
        let Some(resumes) = self.resumes.as_mut().filter(|resumes| !resumes.crashed_hosts.contains(&host)) else {
            return self.kill(host);
        };
        resumes.crashed_hosts.push(host);
        resumes.after_crash += 1;
        let before_ms = self.last_resume_ms(host);
        self.usable[host] = false;
        self.may_fail[host] = true;
        self.cluster.signal(host, Signal::KILL)?;
        self.wait_for("the mount resumes after a crash", LIMIT, |conductor| conductor.has_resumed_since(host, before_ms))?;
        self.continue_after_resume(host)
    }

    pub(super) fn continue_after_resume(&mut self, host: usize) -> Result {
        self.say("resumed");
        self.cluster.record_serving_pid(host)?;
        self.run_for(TIME_FOR_LATE_ERRORS)?;
        self.wait_for_progress("a resume")?;
        self.usable[host] = true;
        self.may_fail[host] = false;
        Ok(())
    }

    /// Without its supervisor, a mount ends with its daemon.
    pub(super) fn kill_supervisor(&self, host: usize) -> Result {
        if self.resumes.is_some()
            && let Some(supervisor) = Pid::from_raw(parent_of(self.cluster.recorded_pid(host)?)?)
        {
            kill_process(supervisor, Signal::KILL)?;
        }
        Ok(())
    }

    pub(super) fn note_new_mount(&mut self, host: usize) -> Result {
        let Some(resumes) = &mut self.resumes else { return Ok(()) };
        resumes.crashed_hosts.retain(|crashed| *crashed != host);
        wait_until_ready(&self.cluster, host)
    }
}

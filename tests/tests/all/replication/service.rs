//! A running `luna send --every`, and the lines that it prints.

use super::set::Set;
use super::sites::{PATIENCE, other};
use anyhow::{Context, ensure};
use luna_tests::{Result, luna_bin, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::{
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicUsize, Ordering},
};

/// Dropping it kills the process.
pub(super) struct Service {
    child: Child,
    log: PathBuf,
}

impl Service {
    /// Starts a service that sends once a second, on the host through which `set` uses the site.
    pub(super) fn start(set: &Set, from: usize, via: &str, options: &[&str]) -> Result<Self> {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let log = set.sites.scratch().join(format!("service{}.log", COUNT.fetch_add(1, Ordering::Relaxed)));
        let output = File::options().create(true).append(true).open(&log)?;
        let mut command = Command::new(luna_bin());
        command.args(set.send_args(from, via, options)).args(["--every", "1s"]);
        Ok(Self { child: command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn()?, log })
    }

    /// The rounds and the failed attempts so far.
    pub(super) fn events(&self) -> Vec<Value> {
        fs::read_to_string(&self.log).unwrap_or_default().lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Waits for an event after the first `skipped` ones, in which `key` is not null.
    pub(super) fn wait_for(&self, key: &str, skipped: usize) -> Result<Value> {
        let find = || self.events().into_iter().skip(skipped).find(|event| !event[key].is_null());
        wait_until(&format!("the service reports its next {key}"), PATIENCE, || find().is_some())?;
        find().context("the event has vanished")
    }

    /// Waits until the service has delivered the present content of the images.
    pub(super) fn wait_for_delivery(&self, set: &Set, from: usize) -> Result {
        let is_delivered = |event: &Value| {
            let point = event["recovery_point"].as_str().unwrap_or_default();
            set.images[from]
                .iter()
                .all(|(name, content)| fs::read(set.snapshot(other(from), name, point)).is_ok_and(|found| found == **content))
        };
        let mut seen = 0;
        wait_until("the service delivers the images", PATIENCE, || {
            let events = self.events();
            events[std::mem::replace(&mut seen, events.len())..].iter().any(is_delivered)
        })
    }

    pub(super) fn signal(&self, signal: Signal) -> Result {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    /// Waits until the service exits, and returns its status.
    pub(super) fn wait(mut self) -> Result<Option<i32>> {
        wait_until("the service exits", PATIENCE, || self.child.try_wait().is_ok_and(|status| status.is_some()))?;
        Ok(self.child.wait()?.code())
    }

    /// Stops the service as systemd does.
    pub(super) fn stop(self) -> Result {
        self.signal(Signal::TERM)?;
        let code = self.wait()?;
        ensure!(code == Some(0), "the service has answered SIGTERM with the status {code:?}");
        Ok(())
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

//! `luna defrag` on the images of the running guests, and the death of its host while it runs.
//!
//! The conductor runs the command, so the guests keep writing and verifying meanwhile, on the same host or on another one.
//! Invariant: the command succeeds on a healthy host, and exits when its host is killed.

use super::Conductor;
use crate::{Result, luna_bin};
use anyhow::{Context, ensure};
use std::{
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

/// Time limit for one command.
const MAX_DURATION: Duration = Duration::from_mins(2);
/// A rate at which the command is still running when its host is killed.
const SLOW_RATE: &str = "1M";

/// How the commands of a run have ended.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DefragCounts {
    pub(super) completed: u64,
    /// Those that failed because their host was killed.
    pub(super) interrupted: u64,
}

/// A running `luna defrag`. Dropping it kills the process.
struct Defrag {
    child: Child,
    log: PathBuf,
}

impl Drop for Defrag {
    fn drop(&mut self) {
        let _ = self.child.kill();
        // Waiting could block forever if the process hangs in a mount.
        let _ = self.child.try_wait();
    }
}

impl Conductor {
    /// Defragments the image of a random guest through `host`.
    pub(super) fn defragment(&mut self, host: usize) -> Result {
        let image = self.draw_image()?;
        self.defragment_completely(host, &image)
    }

    /// Kills `host` while it defragments an image, and then lets a random host complete the work.
    pub(super) fn kill_during_defrag(&mut self, host: usize) -> Result {
        let image = self.draw_image()?;
        // A throttled command is usually killed between two steps, and one at full speed can be killed in the middle of a copy.
        let is_throttled = self.rng.bool();
        let rate = if is_throttled { SLOW_RATE } else { "0" };
        let delay_ms = if is_throttled { 200..1500 } else { 10..100 };
        let delay = Duration::from_millis(self.rng.u64(delay_ms));
        let mut defrag = self.start_defrag(host, &image, &["--rate", rate])?;
        self.run_for(delay)?;
        if let Some(status) = defrag.child.try_wait()? {
            ensure!(status.success(), "luna defrag failed on a healthy host: {status}: {}", fs::read_to_string(&defrag.log)?);
        }
        self.crash(host)?;
        if self.wait_for_exit(&mut defrag)?.success() {
            self.defrags.completed += 1;
        } else {
            self.defrags.interrupted += 1;
        }
        let successor = self.rng.usize(..self.cluster.hosts.len());
        self.defragment_completely(successor, &image)
    }

    fn draw_image(&mut self) -> Result<String> {
        let images: Vec<&String> = self.workers.iter().filter_map(|worker| worker.image.as_ref()).collect();
        self.rng.choice(images).cloned().context("no worker has an image")
    }

    fn defragment_completely(&mut self, host: usize, image: &str) -> Result {
        let mut defrag = self.start_defrag(host, image, &[])?;
        let status = self.wait_for_exit(&mut defrag)?;
        ensure!(status.success(), "luna defrag failed on a healthy host: {status}: {}", fs::read_to_string(&defrag.log)?);
        self.defrags.completed += 1;
        Ok(())
    }

    fn start_defrag(&self, host: usize, image: &str, options: &[&str]) -> Result<Defrag> {
        let log = self.cluster.dir.join("defrag.log");
        let output = File::create(&log)?;
        let mut command = Command::new(luna_bin());
        command.arg("defrag").arg(self.cluster.path(host, image)).args(options);
        let child = command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn().context("cannot start luna defrag")?;
        Ok(Defrag { child, log })
    }

    fn wait_for_exit(&mut self, defrag: &mut Defrag) -> Result<ExitStatus> {
        let start = Instant::now();
        loop {
            if let Some(status) = defrag.child.try_wait()? {
                return Ok(status);
            }
            ensure!(start.elapsed() < MAX_DURATION, "luna defrag has not exited after {} s", MAX_DURATION.as_secs());
            self.run_for(Duration::from_millis(20))?;
        }
    }
}

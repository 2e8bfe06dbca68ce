//! Replicates a set by a policy, which uses the same replica directories as `luna send`.

use super::set::Set;
use super::sites::{A, B, BLOCK, MAX_OVERHEAD_BYTES, MIB, Sites, USAGE, expect_exit, luna, receiver, text};
use anyhow::ensure;
use luna_tests::{Output, Result};
use std::fs;
use std::path::PathBuf;

/// An hourly policy for the images of a set on site A. No service runs, so only a test starts its rounds.
pub(super) struct Policy {
    directory: String,
    /// A copy of what the last connection has sent.
    stream: PathBuf,
}

impl Policy {
    pub(super) fn new(set: &Set) -> Result<Self> {
        Self::with_condition(set, "true")
    }

    /// The link works only while the shell command `condition` succeeds.
    pub(super) fn with_condition(set: &Set, condition: &str) -> Result<Self> {
        let policy = Self { directory: text(set.image_dir(A)), stream: set.sites.scratch().join("stream") };
        let via = format!("{condition} && tee '{}' | {}", policy.stream.display(), receiver(""));
        let parent = text(set.path(B, "replica"));
        luna(&["protect", &policy.directory, "--replicate", &parent, "--via", &via, "--every", "1h"])?.ok("luna protect")?;
        Ok(policy)
    }

    /// Runs a round if one is due, as the service would.
    pub(super) fn run_if_due(&self) -> Result<Output> {
        luna(&["protect", &self.directory, "--run"])
    }

    pub(super) fn run_now(&self) -> Result<Output> {
        luna(&["protect", &self.directory, "--now"])
    }

    /// Checks that the run with this output has delivered the present content of the images. Returns the bytes that it has sent.
    pub(super) fn expect_round(&self, set: &mut Set, output: Output) -> Result<usize> {
        let output = output.ok("luna protect")?;
        set.verify(A)?;
        ensure!(set.points[&set.newest(B)?] == set.images[A], "the policy has delivered nothing: {output:?}");
        Ok(fs::metadata(&self.stream)?.len().try_into()?)
    }
}

#[test]
fn a_policy_continues_the_replicas_of_luna_send() -> Result {
    let sites = Sites::new("continued", 1)?;
    let mut set = Set::new(&sites, "100", &[("vm.raw", 4 * MIB)])?;
    let first = set.send(A)?.point;
    expect_exit(&luna(&set.send_args(A, &receiver(""), &["--every", "1h"]))?, USAGE, "luna protect DIR --replicate")?;

    let policy = Policy::new(&set)?;
    set.write(A, "vm.raw", MIB, BLOCK)?;
    let sent_bytes = policy.expect_round(&mut set, policy.run_if_due()?)?;
    ensure!(sent_bytes < BLOCK + MAX_OVERHEAD_BYTES, "one block has changed, but {sent_bytes} bytes were sent");
    ensure!(set.point_names(B)?.contains(&first), "{first} was dropped");

    // A single run leaves the interval by which both sites judge the lag.
    set.send(A)?;
    set.expect_health("ok")?;
    for site in [A, B] {
        let status: serde_json::Value = serde_json::from_slice(&fs::read(set.replica_dir(site).join("status.json"))?)?;
        ensure!(status["interval_seconds"] == 3600, "{status}");
    }
    drop(set);
    sites.finish()
}

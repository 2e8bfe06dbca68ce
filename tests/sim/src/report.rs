//! What a run of the simulator has done, or which property it has violated.

use crate::Stats;

/// Results of a run without violations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Hash of everything that the routers did, with order and times. Equal runs have equal hashes.
    pub trace: u64,
    /// Length of the run in simulated milliseconds.
    pub simulated_ms: u64,
    /// Injected faults: crashes, stops, cuts, resets, hosts that leave, periods with a slow and unreliable LUN.
    pub faults: u64,
    /// Messages that were passed to links.
    pub messages: u64,
    /// Number of granted locks.
    pub grants: u64,
    /// Number of evicted hosts.
    pub evictions: u64,
    /// Successors that have resumed.
    pub restarts: u64,
    /// Successors that were killed and replaced.
    pub rollbacks: u64,
    /// Data writes that reached the disk.
    pub writes: u64,
    /// Reads of changed data by hosts that were evicted and did not know it yet.
    pub stale_reads: u64,
    /// Longest wait for a lock, in simulated milliseconds.
    pub longest_wait_ms: u64,
    /// Statistics of a simulation of files.
    pub files: Stats,
}

/// A property that did not hold.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The seed of the run.
    pub seed: u64,
    /// Time of the violation, in simulated milliseconds.
    pub at_ms: u64,
    /// Description in one line.
    pub what: String,
    /// The last events.
    pub tail: String,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "seed {} at {} ms: {}", self.seed, self.at_ms, self.what)
    }
}

impl std::error::Error for Violation {}

//! The rows of the table of bars: what is measured, what it is compared with, and the bar.
//!
//! The bars apply to mounts of one LUN latency, so all of them depend on it. On a LUN in memory the cost of FUSE decides, not the LUN.

use std::path::Path;
use std::time::Duration;

use crate::calls;
use crate::fio::{Job, RANDOM};

/// How a row is measured.
#[derive(Clone, Copy)]
pub enum Measure {
    /// fio on an allocated file, and on the bare LUN.
    Data(Job),
    /// fio on a sparse file, and on one in ext4.
    FirstWrites(Job),
    /// Calls in a directory, and in one of ext4; the result is a rate.
    Calls(fn(&Path, Duration) -> anyhow::Result<f64>),
    /// Calls in a directory, compared with one request to the bare LUN; the result is in microseconds.
    RoundTrips(fn(&Path, Duration) -> anyhow::Result<f64>),
    /// Microseconds of `stat` beside random reads.
    StatBesideReads(Job),
    /// Microseconds of `stat` beside a loop of write and fsync.
    StatBesideSyncs,
    /// One block written and read by two hosts, in microseconds, compared with a round trip.
    InTurn,
    /// Files that two hosts create in one directory, compared with one host.
    CreateTogether,
}

/// One row.
#[derive(Clone, Copy)]
pub struct Row {
    /// Name for `--only`, and key in the JSON.
    pub name: &'static str,
    /// Title in the table.
    pub title: &'static str,
    /// How it is measured.
    pub measure: Measure,
    /// The bar; see [`Row::bar`].
    bar: f64,
}

/// Shares of the bare LUN on a LUN of 5 ms and more, and on a faster one while the cores last.
const LUN_SHARE: (f64, f64) = (0.95, 0.80);
const FIRST_WRITES: Job = Job { name: "first-writes", title: "first writes into a thin file, depth 32", ..RANDOM[3] };

/// All rows, in the order of the table.
pub fn rows() -> Vec<Row> {
    use Measure::{Calls, CreateTogether, Data, FirstWrites, InTurn, RoundTrips, StatBesideReads, StatBesideSyncs};
    let row = |name, title, measure, bar| Row { name, title, measure, bar };
    let mut rows: Vec<_> = RANDOM.iter().map(|job| row(job.name, job.title, Data(*job), 0.0)).collect();
    rows.extend([
        row("stat-beside-reads", "`stat` beside random reads at depth 32, us", StatBesideReads(RANDOM[2]), 1000.0),
        row("stat-beside-syncs", "`stat` beside a loop of write + fsync, us", StatBesideSyncs, 1000.0),
        row("dd", "`dd bs=4k conv=fsync` into a new file, MiB/s", Calls(calls::copy::<4096>), 0.8),
        row("cp", "`cp` into a new file, then fsync, MiB/s", Calls(calls::copy::<{ 128 << 10 }>), 0.8),
        row(FIRST_WRITES.name, FIRST_WRITES.title, FirstWrites(FIRST_WRITES), 0.8),
        row("create", "create", Calls(calls::create_files), 0.5),
        row("create-fsync", "create + 1 byte + fsync, 1 thread", Calls(calls::create_synced::<1, 1>), 1.0),
        row("create-fsync-8", "create + 1 byte + fsync, 8 threads", Calls(calls::create_synced::<8, 1>), 1.0),
        row("create-4k-fsync", "create + 4 KiB + fsync, 1 thread", Calls(calls::create_synced::<1, 4096>), 1.0),
        row("stat", "`stat` of known names", Calls(calls::stat), 0.5),
        row("open", "`open` of known names", Calls(calls::open), 0.5),
        row("write-fsync", "write + fsync, us", RoundTrips(calls::write_fsync), 3.0),
        row("fdatasync", "`fdatasync` after an O_DIRECT write, us", RoundTrips(calls::fdatasync), 1.0),
        row("in-turn", "one block written and read by two hosts in turn, us", InTurn, 4.0),
        row("create-together", "two hosts create in one directory", CreateTogether, 0.5),
    ]);
    rows
}

impl Row {
    /// What the figures are compared with.
    pub fn reference(&self) -> Option<&'static str> {
        match self.measure {
            Measure::Data(_) => Some("bare LUN"),
            Measure::FirstWrites(_) | Measure::Calls(_) => Some("ext4"),
            Measure::RoundTrips(_) => Some("one write to the bare LUN"),
            Measure::StatBesideReads(_) | Measure::StatBesideSyncs => None,
            Measure::InTurn => Some("one round trip"),
            Measure::CreateTogether => Some("one host alone"),
        }
    }

    /// The bar on a LUN of this latency, if there is one: a ratio, or microseconds where there is no reference.
    pub fn bar(&self, latency_ms: u64) -> Option<f64> {
        match (self.measure, latency_ms) {
            (Measure::Data(_) | Measure::RoundTrips(_), 0) | (Measure::InTurn, 1..) => None,
            (Measure::Data(_), 5..) => Some(LUN_SHARE.0),
            (Measure::Data(_), _) => Some(LUN_SHARE.1),
            _ => Some(self.bar),
        }
    }

    /// Whether a figure misses the bar. Round trips are whole numbers: the rest of the ratio is the cost of the calls.
    pub fn misses_bar(&self, figure: f64, latency_ms: u64) -> bool {
        self.bar(latency_ms).is_some_and(|bar| match self.measure {
            Measure::RoundTrips(_) => figure.round() > bar,
            Measure::InTurn | Measure::StatBesideReads(_) | Measure::StatBesideSyncs => figure > bar,
            _ => figure < bar,
        })
    }

    /// Whether two hosts must have mounted the volume.
    pub fn needs_two_hosts(&self) -> bool {
        matches!(self.measure, Measure::InTurn | Measure::CreateTogether)
    }
}

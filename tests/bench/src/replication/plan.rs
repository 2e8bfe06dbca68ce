//! The options of `luna-bench replication`, and the signal that ends a run early.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::{Args, ValueEnum, value_parser};
use luna_tests::aging::MIB;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

/// Interval at which a waiting thread checks for a signal.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A measurement that can be selected.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Part {
    /// Bytes that an incremental export reads, and bytes on the link
    Bytes,
    /// Speed of the first copy
    FirstCopy,
    /// Speed of a guest's writes while it is replicated
    Guest,
    /// Age of the newest recovery point under load
    Lag,
    /// The same, followed by fragmentation, memory and a comparison of both sites
    Aging,
}

/// Settings of a run.
#[derive(Args)]
pub struct Plan {
    /// Run only these parts [default: all]
    #[arg(long, value_name = "PART", value_enum, value_delimiter = ',')]
    only: Vec<Part>,
    /// Number of images of `lag`
    #[arg(long, default_value_t = 50, value_parser = value_parser!(u64).range(1..=10_000))]
    pub(super) images: u64,
    /// Size of each of them
    #[arg(long, value_name = "MIB", default_value_t = 32, value_parser = value_parser!(u64).range(1..=1 << 24))]
    pub(super) image_mib: u64,
    /// Number of replication sets among which they are divided
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
    pub(super) sets: u64,
    /// Random writes per second to each image
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(1..))]
    pub(super) iops: u32,
    /// Time between two recovery points
    #[arg(long, value_name = "SECONDS", default_value_t = 5, value_parser = value_parser!(u64).range(1..=86_400))]
    pub(super) interval: u64,
    /// Duration of `lag`; SIGINT or SIGTERM ends it early, with the full report
    #[arg(long, value_name = "SECONDS", default_value_t = 3600, value_parser = value_parser!(u64).range(1..))]
    pub(super) duration: u64,
    /// Size of each of the two LUNs of `lag`, which limits the space that it can use
    #[arg(long, value_name = "GIB", default_value_t = 8, value_parser = value_parser!(u64).range(1..=1 << 20))]
    pub(super) lun_gib: u64,
    /// Size of the image of `bytes` and `first-copy`; `guest` uses at most 256 MiB
    #[arg(long, value_name = "MIB", default_value_t = 1024, value_parser = value_parser!(u64).range(8..=1 << 24))]
    copy_mib: u64,
    /// Bandwidth of the limited link of `first-copy`, per second
    #[arg(long, value_name = "MIB", default_value_t = 100, value_parser = value_parser!(u64).range(1..))]
    pub(super) link_mib: u64,
    /// Length of each phase of `guest`, in intervals
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u64).range(1..=1000))]
    pub(super) phase_intervals: u64,
    /// Rounds of `first-copy` and `guest`; the tables show medians
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    pub(super) rounds: u64,
    /// Mount options for all hosts, such as noautodefrag
    #[arg(long, value_name = "OPTS")]
    pub(super) options: Option<String>,
    /// The `luna` binary to measure [default: $LUNA_BIN, or the one beside this program]
    #[arg(long, value_name = "FILE")]
    pub(super) luna: Option<PathBuf>,
    /// Directory for the LUN files and the mount points; on a disk, its flushes add to the latency
    #[arg(long, value_name = "DIR", default_value = "/dev/shm")]
    pub(super) medium: PathBuf,
    #[arg(skip)]
    interrupted: Arc<AtomicBool>,
}

impl Plan {
    pub(super) fn selects(&self, part: Part) -> bool {
        self.only.is_empty() || self.only.contains(&part)
    }

    pub(super) fn copy_bytes(&self) -> u64 {
        self.copy_mib * MIB
    }

    pub(super) fn catch_signals(&self) -> anyhow::Result<()> {
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            signal_hook::flag::register(signal, Arc::clone(&self.interrupted))?;
        }
        Ok(())
    }

    pub(super) fn ensure_not_interrupted(&self) -> anyhow::Result<()> {
        ensure!(!self.interrupted.load(Ordering::Relaxed), "interrupted by a signal");
        Ok(())
    }

    /// Sleeps for `time`. Fails as soon as a signal has arrived.
    pub(super) fn sleep(&self, time: Duration) -> anyhow::Result<()> {
        let start = Instant::now();
        while let Some(left) = time.checked_sub(start.elapsed()) {
            self.ensure_not_interrupted()?;
            std::thread::sleep(left.min(POLL_INTERVAL));
        }
        Ok(())
    }
}

//! Guests that write random blocks, one at a time with O_DIRECT, and clocks that write the time into an image.
//!
//! Each is a thread that sleeps between its writes. Invariant: only a clock writes to the first block, so a snapshot shows when it was taken.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use luna_tests::aging::BLOCK_BYTES;
use luna_tests::io::{Aligned, direct};
use parking_lot::Mutex;

use super::images;

const CLOCK_IOPS: u32 = 10;
/// A guest that falls further behind its schedule omits writes, so that a stall lowers its IOPS and causes no long burst.
const MAX_BACKLOG: Duration = Duration::from_secs(1);
/// Resolution of the latency percentiles.
const BUCKET_MICROS: u128 = 100;

static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The time that the clocks write, in seconds.
pub(super) fn now() -> f64 {
    EPOCH.elapsed().as_secs_f64()
}

/// The last time that a clock wrote before `snapshot` was taken.
pub(super) fn time_in(snapshot: &Path) -> anyhow::Result<f64> {
    let mut block = Aligned::new(BLOCK_BYTES as usize);
    images::open(snapshot)?.read_exact_at(block.bytes_mut(), 0)?;
    let time = f64::from_le_bytes(block.bytes()[..8].try_into()?);
    anyhow::ensure!((0.0..=now()).contains(&time), "{} does not contain the time", snapshot.display());
    Ok(time)
}

/// The writes of some guests so far.
#[derive(Clone, Default)]
pub(super) struct Tally {
    pub(super) writes: u64,
    pub(super) errors: u64,
    pub(super) longest: Duration,
    total_time: Duration,
    buckets: BTreeMap<u128, u64>,
}

impl Tally {
    fn add(&mut self, latency: Duration) {
        self.writes += 1;
        self.total_time += latency;
        self.longest = self.longest.max(latency);
        *self.buckets.entry(latency.as_micros().div_ceil(BUCKET_MICROS)).or_default() += 1;
    }

    pub(super) fn mean_ms(&self) -> f64 {
        self.total_time.as_secs_f64() * 1e3 / self.writes as f64
    }

    /// The latency that `share` of the writes did not exceed.
    pub(super) fn quantile_ms(&self, share: f64) -> f64 {
        let mut writes = 0;
        let bucket = self.buckets.iter().find(|(_, count)| {
            writes += **count;
            writes as f64 >= share * self.writes as f64
        });
        bucket.map_or(f64::NAN, |(bucket, _)| (bucket * BUCKET_MICROS) as f64 / 1e3)
    }
}

/// One writer for each of some images. Dropping them ends their writes.
#[derive(Default)]
pub(super) struct Guests {
    tally: Arc<Mutex<Tally>>,
    should_stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Guests {
    /// Starts random writes. Without `iops`, each write follows the previous one directly.
    pub(super) fn random(images: &[PathBuf], iops: Option<u32>) -> anyhow::Result<Self> {
        Self::start(images, iops, |blocks| fastrand::u64(1..blocks))
    }

    /// Starts clocks, and returns when each image contains the time.
    pub(super) fn clocks(images: &[PathBuf]) -> anyhow::Result<Self> {
        let mut block = Aligned::new(BLOCK_BYTES as usize);
        for image in images {
            stamp(&mut block);
            direct(image)?.write_all_at(block.bytes(), 0)?;
        }
        Self::start(images, Some(CLOCK_IOPS), |_| 0)
    }

    fn start(images: &[PathBuf], iops: Option<u32>, choose_block: fn(u64) -> u64) -> anyhow::Result<Self> {
        let period = iops.map_or(Duration::ZERO, |iops| Duration::from_secs(1) / iops);
        let mut guests = Self::default();
        for image in images {
            let file = direct(image)?;
            let blocks = file.metadata()?.len() / BLOCK_BYTES;
            let tally = Arc::clone(&guests.tally);
            let should_stop = Arc::clone(&guests.should_stop);
            guests.threads.push(std::thread::spawn(move || {
                let mut block = Aligned::pattern(BLOCK_BYTES as usize, fastrand::u64(..));
                // Real guests do not write in step with each other.
                let mut due = Instant::now() + period.mul_f64(fastrand::f64());
                while !should_stop.load(Ordering::Relaxed) {
                    std::thread::sleep(due.saturating_duration_since(Instant::now()));
                    stamp(&mut block);
                    let start = Instant::now();
                    let result = file.write_all_at(block.bytes(), choose_block(blocks) * BLOCK_BYTES);
                    let latency = start.elapsed();
                    match result {
                        Ok(()) => tally.lock().add(latency),
                        Err(_) => tally.lock().errors += 1,
                    }
                    due = if due.elapsed() > MAX_BACKLOG { Instant::now() } else { due + period };
                }
            }));
        }
        Ok(guests)
    }

    pub(super) fn tally(&self) -> Tally {
        self.tally.lock().clone()
    }
}

impl Drop for Guests {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Puts the time into `block`, which also makes the data of each write unique.
fn stamp(block: &mut Aligned) {
    block.bytes_mut()[..8].copy_from_slice(&now().to_le_bytes());
}

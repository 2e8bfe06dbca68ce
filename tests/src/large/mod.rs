//! Volumes of many TiB with a generated history, for `luna-bench large` and `tests/tests/all/large.rs`.
//!
//! Luna itself creates an empty image and its snapshots. The generator then writes their extent trees, deadlists and bitmaps to the unmounted
//! LUN. It writes no data, so the LUN fits in memory.
//!
//! Invariants: the result depends only on the [`Shape`], and `luna fsck` finds nothing wrong with it.

mod history;
mod meter;
mod space;
mod tree;

pub use meter::{Meter, Traffic};

use crate::aging::GIB;
use crate::io::Aligned;
use crate::{Cluster, Result, Setup, attached};
use anyhow::anyhow;
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The guest rewrites its image in pages of this size, like a database.
pub const PAGE_BYTES: u64 = history::PAGE_BLOCKS * luna_format::BLOCK_U64;
/// The memory that the written blocks of a LUN may take.
const MAX_WRITTEN_BYTES: u64 = 32 * GIB;
const TIME_LIMIT: Duration = Duration::from_hours(1);
const QUEUE_DEPTH: u64 = 8;
const IMAGE: &str = "image.raw";

/// What to generate.
#[derive(Clone, Debug)]
pub struct Shape {
    /// The size of the LUN.
    pub volume_bytes: u64,
    /// The size of the image, which has no holes. It must be a multiple of 1 MiB.
    pub image_bytes: u64,
    /// The random pages that were rewritten before the oldest snapshot, and then after each snapshot.
    pub rewrites: Vec<u64>,
    /// Another file takes all empty segments outside the metadata reserve, and leaves gaps of up to 128 KiB.
    pub is_crowded: bool,
}

/// A generated volume with one host, which is not mounted at first.
pub struct LargeVolume {
    /// The LUN and the host.
    pub cluster: Cluster,
    /// Counts and delays the requests of the host.
    pub meter: Meter,
    /// The path of the image while the host is mounted.
    pub image: PathBuf,
    /// The number of extents in the tree of the image.
    pub extents: u64,
}

impl LargeVolume {
    /// Creates the volume.
    pub fn generate(shape: &Shape) -> Result<Self> {
        Self::with_options(shape, "noautodefrag")
    }

    /// Creates the volume, whose host mounts with these options.
    pub fn with_options(shape: &Shape, options: &'static str) -> Result<Self> {
        let setup = Setup {
            bytes: shape.volume_bytes,
            hosts: 1,
            slots: 2,
            options,
            disk_bytes: MAX_WRITTEN_BYTES,
            time_limit: TIME_LIMIT,
            ..Setup::default()
        };
        let mut cluster = Cluster::with("large", setup)?;
        let image = cluster.path(0, IMAGE);
        File::create_new(&image)?.set_len(shape.image_bytes)?;
        let mut versions = Vec::new();
        for number in 0..shape.rewrites.len().saturating_sub(1) {
            attached::snapshot(&image, &number.to_string())?;
            versions.push(cluster.path(0, format!("{IMAGE}@{number}")).metadata()?.ino());
        }
        versions.push(image.metadata()?.ino());
        let filler = File::create_new(cluster.path(0, "filler"))?.metadata()?.ino();
        cluster.umount(0)?;

        let mut space = space::Space::open(&cluster.lun_file())?;
        let mut rng = fastrand::Rng::with_seed(1);
        let extents = history::write_image(&mut space, &versions, &shape.rewrites, &mut rng)?;
        if shape.is_crowded {
            history::write_filler(&mut space, filler, &mut rng)?;
        }
        let meter = Meter::start(&cluster.dir.join("meter.sock"), &cluster.dir.join("lun.sock"), &space.superblock)?;
        space.store_groups()?;
        cluster.connect_through(0, meter.lun.clone());
        Ok(Self { cluster, meter, image, extents })
    }

    /// The path of a snapshot. The oldest one has the number 0.
    pub fn snapshot(&self, number: usize) -> PathBuf {
        self.cluster.path(0, format!("{IMAGE}@{number}"))
    }
}

/// Gives an empty image on an unmounted LUN its history. `versions` are the inodes of its snapshots and then its own, and `rewrites` is that of [`Shape`].
pub fn write_history(lun: &Path, versions: &[u64], rewrites: &[u64]) -> Result {
    let mut space = space::Space::open(lun)?;
    history::write_image(&mut space, versions, rewrites, &mut fastrand::Rng::with_seed(1))?;
    space.store_groups()
}

/// Reads `count` random pages. The same seed selects the same pages.
pub fn read_pages(image: &File, count: u64, seed: u64) -> Result {
    at_random(image, PAGE_BYTES, count, seed, |buffer, offset| image.read_exact_at(buffer.bytes_mut(), offset))
}

/// Writes `count` random ranges of `bytes` each, and flushes them.
pub fn write_ranges(image: &File, bytes: u64, count: u64, seed: u64) -> Result {
    at_random(image, bytes, count, seed, |buffer, offset| image.write_all_at(buffer.bytes(), offset))?;
    Ok(image.sync_data()?)
}

fn at_random(
    image: &File,
    bytes: u64,
    count: u64,
    seed: u64,
    transfer: impl Fn(&mut Aligned, u64) -> std::io::Result<()> + Sync,
) -> Result {
    let positions = image.metadata()?.len() / bytes;
    let run_share = &|thread: u64| {
        let mut rng = fastrand::Rng::with_seed((seed + 1) * QUEUE_DEPTH + thread);
        let mut buffer = Aligned::pattern(bytes as usize, seed);
        (thread..count).step_by(QUEUE_DEPTH as usize).try_for_each(|_| transfer(&mut buffer, rng.u64(..positions) * bytes))
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..QUEUE_DEPTH).map(|thread| scope.spawn(move || run_share(thread))).collect();
        threads.into_iter().try_for_each(|thread| Ok(thread.join().map_err(|_| anyhow!("a thread of the guest panicked"))??))
    })
}

//! A volume for one measurement, and an image on it that a guest keeps open.

use super::{
    BLOCK_BYTES, LoopLun, MIB,
    counters::{Counters, wait_for_autodefrag},
    workload::Scattered,
};
use crate::{
    Cluster, Result, Setup, attached,
    io::{Aligned, direct},
    proc::luna,
};
use anyhow::{anyhow, ensure};
use rustix::fs::{FallocateFlags, fallocate};
use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

/// Time limit of a measurement, after which its daemons are killed.
pub(super) const TIME_LIMIT: Duration = Duration::from_secs(1800);
/// Number of writes that a guest keeps in flight.
const QUEUE_DEPTH: usize = 16;

/// Whether the hosts defragment images in the background.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Autodefrag {
    /// The default of the binary under test.
    Default,
    /// Off, by `noautodefrag` if the binary has that option.
    Off,
}

/// Whether the binary under test has the mount option `noautodefrag`. A release without it never defragments in the background.
pub fn has_noautodefrag() -> Result<bool> {
    // The options are parsed before the LUN is opened, and nothing can exist below /dev/null.
    let refusal = luna(&["mount", "/dev/null/lun", "/dev/null/dir", "-o", "noautodefrag"])?;
    Ok(!refusal.err.contains("noautodefrag"))
}

/// Space that is in use on the file system at `dir`.
pub fn used_bytes(dir: &Path) -> Result<u64> {
    let space = rustix::fs::statvfs(dir)?;
    Ok((space.f_blocks - space.f_bfree) * space.f_frsize)
}

/// Reads `file`, which is open with O_DIRECT on the mount at `dir`, in sequence. Returns the average number of LUN requests for 1 MiB.
pub fn requests_per_mib(dir: &Path, file: &File) -> Result<f64> {
    let size_mib = file.metadata()?.len() / MIB;
    let mut buffer = Aligned::new(MIB as usize);
    let before = Counters::of(dir)?;
    (0..size_mib).try_for_each(|n| file.read_exact_at(buffer.bytes_mut(), n * MIB))?;
    Ok((Counters::of(dir)?.lun_reads - before.lun_reads) as f64 / size_mib as f64)
}

/// A new volume on a loop device, with `discard`. Host 0 is mounted, and host 1 can be.
pub(super) struct Volume {
    // The hosts must be unmounted before the device is detached, so this field comes first.
    pub(super) cluster: Cluster,
    pub(super) lun: LoopLun,
    /// Mount point of host 0.
    pub(super) dir: PathBuf,
}

impl Volume {
    pub(super) fn new(lun_bytes: u64, autodefrag: Autodefrag) -> Result<Self> {
        let has_option = has_noautodefrag()?;
        let options = if has_option && autodefrag == Autodefrag::Off { "discard,noautodefrag" } else { "discard" };
        let lun = LoopLun::new(lun_bytes)?;
        let setup = Setup { slots: 2, options, time_limit: TIME_LIMIT, devices: vec![lun.device.clone(); 2], ..Setup::default() };
        let mut cluster = Cluster::without_volume("aging", setup)?;
        cluster.mkfs()?;
        cluster.add_host()?;
        cluster.add_host()?;
        cluster.mount(0)?;
        let dir = cluster.hosts[0].dir.clone();
        ensure!(
            !has_option || Counters::of(&dir)?.reports_backlogs(),
            "the status lacks the backlogs, so background work cannot be awaited"
        );
        Ok(Self { cluster, lun, dir })
    }

    /// Mounts host 1, whose caches are empty. Returns its mount point.
    pub(super) fn mount_second_host(&self) -> Result<PathBuf> {
        self.cluster.mount(1)?;
        Ok(self.cluster.hosts[1].dir.clone())
    }

    /// Unmounts the hosts and checks the volume.
    pub(super) fn finish(self) -> Result {
        self.cluster.finish()
    }
}

/// An image in the root directory of a mount, open with O_DIRECT as a VM has it.
pub(super) struct Image {
    pub(super) path: PathBuf,
    dir: PathBuf,
    file: File,
}

impl Image {
    pub(super) fn open(dir: &Path, name: &str) -> Result<Self> {
        let path = dir.join(name);
        Ok(Self { file: direct(&path)?, dir: dir.to_owned(), path })
    }

    /// Creates an image that is one hole.
    pub(super) fn thin(dir: &Path, name: &str, bytes: u64) -> Result<Self> {
        let image = Self::open(dir, name)?;
        image.file.set_len(bytes)?;
        Ok(image)
    }

    /// Creates an image and writes all of it in sequence.
    pub(super) fn filled(dir: &Path, name: &str, bytes: u64) -> Result<Self> {
        let image = Self::thin(dir, name, bytes)?;
        let data = Aligned::pattern(MIB as usize, 1);
        (0..bytes / MIB).try_for_each(|n| image.file.write_all_at(data.bytes(), n * MIB))?;
        image.file.sync_data()?;
        Ok(image)
    }

    /// Creates a fully written image, and then gives it a snapshot and the writes of each day.
    pub(super) fn aged(dir: &Path, name: &str, workload: &Scattered) -> Result<Self> {
        let image = Self::filled(dir, name, workload.image_bytes)?;
        for (day, blocks) in workload.daily_blocks().iter().enumerate() {
            image.snapshot(day)?;
            image.write_for_a_day(blocks)?;
        }
        Ok(image)
    }

    /// Writes `blocks` concurrently, and flushes them.
    pub(super) fn write(&self, blocks: &[u64]) -> Result {
        let data = Aligned::pattern(BLOCK_BYTES as usize, 2);
        let write_share = |first: usize| {
            blocks.iter().skip(first).step_by(QUEUE_DEPTH).try_for_each(|block| self.file.write_all_at(data.bytes(), block * BLOCK_BYTES))
        };
        std::thread::scope(|scope| -> Result {
            let threads: Vec<_> = (0..QUEUE_DEPTH.min(blocks.len())).map(|first| scope.spawn(move || write_share(first))).collect();
            threads.into_iter().try_for_each(|thread| Ok(thread.join().map_err(|_| anyhow!("a thread of the guest panicked"))??))
        })?;
        Ok(self.file.sync_data()?)
    }

    /// Writes `blocks`, and lets the background defragmentation catch up, as it would in the course of a real day.
    pub(super) fn write_for_a_day(&self, blocks: &[u64]) -> Result {
        self.write(blocks)?;
        wait_for_autodefrag(&self.dir)
    }

    /// Writes one block without a flush.
    pub(super) fn write_block(&self, block: u64) -> Result {
        Ok(self.file.write_all_at(Aligned::pattern(BLOCK_BYTES as usize, 3).bytes(), block * BLOCK_BYTES)?)
    }

    /// Punches a hole of one block, as QEMU does for a guest's discard.
    pub(super) fn discard_block(&self, block: u64) -> Result {
        Ok(fallocate(&self.file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, block * BLOCK_BYTES, BLOCK_BYTES)?)
    }

    /// Reads `blocks`, one at a time.
    pub(super) fn read(&self, blocks: &[u64]) -> Result {
        let mut buffer = Aligned::new(BLOCK_BYTES as usize);
        Ok(blocks.iter().try_for_each(|block| self.file.read_exact_at(buffer.bytes_mut(), block * BLOCK_BYTES))?)
    }

    /// Reads the whole image in sequence. Returns the average number of LUN requests for 1 MiB.
    pub(super) fn requests_per_mib(&self) -> Result<f64> {
        requests_per_mib(&self.dir, &self.file)
    }

    /// Creates the snapshot of `day`.
    pub(super) fn snapshot(&self, day: usize) -> Result {
        attached::snapshot(&self.path, &day.to_string()).map(drop)
    }

    pub(super) fn snapshot_path(&self, day: usize) -> PathBuf {
        format!("{}@{day}", self.path.display()).into()
    }

    pub(super) fn delete_snapshot(&self, day: usize) -> Result {
        Ok(fs::remove_file(self.snapshot_path(day))?)
    }
}

//! A volume for one measurement, and an image on it that a guest keeps open.

use super::{
    BLOCK_BYTES, LoopLun, MIB,
    counters::{Counters, MAX_WAIT},
    workload::Scattered,
};
use crate::{
    Cluster, Result, Setup, attached,
    cluster::connect_to,
    io::{Aligned, direct},
    proc::luna,
};
use anyhow::{anyhow, ensure};
use luna_control::{Command, reply::Defragmented};
use rustix::fs::{FallocateFlags, fallocate};
use std::{
    fs::{self, File},
    ops::Range,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    sync::LazyLock,
    time::Duration,
};

/// Time limit of a measurement, after which its daemons are killed.
pub(super) const TIME_LIMIT: Duration = Duration::from_mins(30);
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
        Self::with_slots(lun_bytes, 2, autodefrag)
    }

    /// A volume with about `bytes` of free space, mounted on `hosts` hosts.
    pub(super) fn with_capacity(bytes: u64, hosts: usize, autodefrag: Autodefrag) -> Result<Self> {
        let slots = hosts.max(2);
        let mut lun_bytes = (bytes * 8 / 7 + 9 * MIB).next_multiple_of(MIB);
        // The overhead depends on the size of the LUN and on the release, so a first volume shows it.
        let trial = Self::with_slots(lun_bytes, slots, autodefrag)?;
        let space = rustix::fs::statvfs(&trial.dir)?;
        lun_bytes = (lun_bytes + bytes - space.f_bfree * space.f_frsize) / MIB * MIB;
        trial.finish()?;
        let volume = Self::with_slots(lun_bytes, slots, autodefrag)?;
        let space = rustix::fs::statvfs(&volume.dir)?;
        let free_bytes = space.f_bfree * space.f_frsize;
        ensure!(free_bytes.abs_diff(bytes) <= (bytes / 100).max(2 * MIB), "the volume has {free_bytes} bytes instead of {bytes}");
        (1..hosts).try_for_each(|host| volume.cluster.mount(host))?;
        Ok(volume)
    }

    fn with_slots(lun_bytes: u64, slots: usize, autodefrag: Autodefrag) -> Result<Self> {
        let has_option = has_noautodefrag()?;
        let options = if has_option && autodefrag == Autodefrag::Off { "discard,noautodefrag" } else { "discard" };
        let lun = LoopLun::new(lun_bytes)?;
        let setup = Setup {
            slots: slots.try_into()?,
            options,
            time_limit: TIME_LIMIT,
            devices: vec![lun.device.clone(); slots],
            ..Setup::default()
        };
        let mut cluster = Cluster::without_volume("aging", setup)?;
        cluster.mkfs()?;
        (0..slots).try_for_each(|_| cluster.add_host().map(drop))?;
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

    /// Writes `blocks`, and runs the daily defragmentation.
    pub(super) fn write_for_a_day(&self, blocks: &[u64]) -> Result {
        self.write(blocks)?;
        self.run_daily_pass(blocks.len() as u64 * BLOCK_BYTES)
    }

    /// Writes ranges of blocks one after the other, and flushes them.
    pub(super) fn write_ranges(&self, ranges: &[Range<u64>]) -> Result {
        static DATA: LazyLock<Aligned> = LazyLock::new(|| Aligned::pattern(MIB as usize, 2));
        for blocks in ranges {
            self.file.write_all_at(&DATA.bytes()[..((blocks.end - blocks.start) * BLOCK_BYTES) as usize], blocks.start * BLOCK_BYTES)?;
        }
        Ok(self.file.sync_data()?)
    }

    /// Runs the automatic defragmentation that a real day would bring.
    pub(super) fn run_daily_pass(&self, changed_bytes: u64) -> Result {
        let command = Command::DefragPass { ino: self.file.metadata()?.ino(), changed_bytes };
        luna_control::ask::<Defragmented>(connect_to(&self.dir, MAX_WAIT)?, &command)?;
        Ok(())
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

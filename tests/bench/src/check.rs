//! Measures the time and the memory that `luna fsck -n` needs for a large volume.
//!
//! This process creates the volume in a sparse file with the operations of the file system: disk files whose extent trees have two
//! levels, and small files in directories of 1,000. Then the real command checks it. The metadata may or may not be in the page cache
//! of this machine: the bar is for the work of the check, not for the medium.

use anyhow::{Context, ensure};
use luna_dlm::LockCache;
use luna_fs::metadata::extent;
use luna_fs::op::{self, Cred};
use luna_fs::{NoCluster, Volume, VolumeConfig};
use luna_fsck::mkfs::{self, MkfsOptions};
use luna_journal::Journal;
use luna_lun::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Instant;

/// Extents of a disk file, and blocks per extent: 1,000 disk files allocate most of a terabyte.
const RUNS: u64 = 200;
const RUN_BLOCKS: u64 = 1000;
const FILES_PER_DIR: u64 = 1000;

/// The volume to create, and how often to check it.
pub struct Shape {
    /// Directory of the sparse file.
    pub dir: PathBuf,
    /// Size of the volume.
    pub bytes: u64,
    /// Number of disk files.
    pub disks: u64,
    /// Number of small files.
    pub files: u64,
    /// Number of timed checks.
    pub runs: usize,
    /// The `luna` binary; `None`: the one in the directory of this program.
    pub luna: Option<PathBuf>,
}

/// Creates the volume, checks it `runs` times and prints a table.
pub fn run(shape: &Shape) -> anyhow::Result<()> {
    let path = shape.dir.join("luna-check-bench");
    let file = std::fs::File::create(&path).with_context(|| path.display().to_string())?;
    file.set_len(shape.bytes)?;
    let made = make(shape, &path).and_then(|()| measure(shape, &path));
    std::fs::remove_file(&path)?;
    made
}

fn make(shape: &Shape, path: &Path) -> anyhow::Result<()> {
    let begun = Instant::now();
    let lun = luna_lun::open(&path.display().to_string().parse()?, &OpenOptions::default())?;
    let id = [7; 16];
    let options = MkfsOptions { label: "check".into(), slots: 4, volume: id, hash_key: [3; 16], link_secret: [4; 32], now_ns: 1 << 60 };
    let sb = mkfs::run(&*lun.disk, &options, &mut |_, _| {})?.sb;
    let journal = Journal::open(Arc::clone(&lun.disk), id, sb.journal_region(0), 0, 1)?;
    let vol = Volume::new(VolumeConfig {
        sb,
        id,
        slot: 0,
        epoch: 1,
        disk: lun.disk,
        queue: lun.queue,
        journal,
        locks: LockCache::local(),
        cluster: Arc::new(NoCluster),
        discard: false,
    });
    let cred = Cred::default();
    let dir = |name: String| vol.run(|tx| op::mkdir(tx, vol.sb().root_ino, name.as_bytes(), 0o755, &cred)).map(|a| a.ino);
    for d in 0..shape.files.div_ceil(FILES_PER_DIR) {
        let parent = dir(format!("dir-{d}"))?;
        for n in 0..FILES_PER_DIR.min(shape.files - d * FILES_PER_DIR) {
            let name = format!("small file number {n}");
            vol.run(|tx| op::create(tx, parent, name.as_bytes(), 0o644, 0, &cred))?;
        }
    }
    let vms = dir("vms".into())?;
    for n in 0..shape.disks {
        let name = format!("vm-{n}.raw");
        let ino = vol.run(|tx| op::create(tx, vms, name.as_bytes(), 0o600, 0, &cred))?.ino;
        for r in 0..RUNS {
            let (mut at, end) = (r * (RUN_BLOCKS + 24), r * (RUN_BLOCKS + 24) + RUN_BLOCKS);
            while at < end {
                at = vol.run(|tx| extent::allocate(tx, ino, at, end - at, RUNS * RUN_BLOCKS))?;
            }
        }
    }
    vol.checkpoint()?;
    vol.journal.close()?;
    println!("made: {} disk files of {RUNS} extents, {} small files, in {:.0} s", shape.disks, shape.files, begun.elapsed().as_secs_f64());
    Ok(())
}

fn measure(shape: &Shape, path: &Path) -> anyhow::Result<()> {
    let luna = shape
        .luna
        .clone()
        .or_else(crate::product::default_binary)
        .context("no `luna` binary in the directory of this program; use --luna FILE")?;
    println!("| check of {} GiB | s | bar | largest resident memory, MiB | bar |\n|---|---|---|---|---|", shape.bytes >> 30);
    for n in 1..=shape.runs {
        let begun = Instant::now();
        let mut child = Command::new(&luna).args(["fsck", "-n", "--json"]).arg(path).stdout(Stdio::piped()).spawn()?;
        let status = PathBuf::from(format!("/proc/{}/status", child.id()));
        let mut peak_kib = 0;
        let code = loop {
            // VmHWM is the peak so far. It disappears with the process, so the last value read before the end counts.
            let peak = std::fs::read_to_string(&status).unwrap_or_default();
            let high_water = peak.lines().find_map(|l| l.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse::<u64>().ok());
            peak_kib = peak_kib.max(high_water.unwrap_or(0));
            if let Some(code) = child.try_wait()? {
                break code;
            }
            std::thread::sleep(std::time::Duration::from_millis(20));
        };
        ensure!(code.code() == Some(0), "the check ended with {code}");
        println!("| {n} | {:.1} | 60 | {} | 1024 |", begun.elapsed().as_secs_f64(), peak_kib / 1024);
    }
    Ok(())
}

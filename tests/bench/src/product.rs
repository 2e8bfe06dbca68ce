//! Our mount, created like an administrator does it (`luna mkfs`, `luna mount`), and the figures that only it has.
//!
//! The daemon runs in the foreground as a child process, so its memory can be read and its end is certain. This file uses only the
//! command line of Luna, no internals.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use rustix::fs::FallocateFlags;

use crate::world::{self, World};

/// Disk files that are open while memory is measured, and their size: 100 GiB in total.
const DISKS: u64 = 10;
const DISK_BYTES: u64 = 10 << 30;
/// Size of the file whose allocation time has a bar.
const LARGE_BYTES: u64 = 100 << 30;
const SPARSE_BYTES: u64 = 1 << 40;
/// An unmount that takes longer is an error.
const UNMOUNT: Duration = Duration::from_secs(20);

/// A running mount.
pub struct Mount {
    /// Mount point.
    pub dir: PathBuf,
    /// The `luna` binary that mounted it.
    pub binary: PathBuf,
    /// From the start of `luna mount` until the mount point answered.
    pub seconds: f64,
    /// Process ID of the daemon.
    pub daemon: u32,
}

/// Figures with a bar that only our mount has. `None`: not measured.
#[derive(Debug, Default, Clone, serde::Serialize)]
pub struct Extra {
    /// Duration of `luna mkfs`.
    pub mkfs_seconds: Option<f64>,
    /// From the start of `luna mount` until the mount point answers.
    pub mount_seconds: Option<f64>,
    /// From the start of `luna umount` until the mount is gone from the mount table.
    pub umount_seconds: Option<f64>,
    /// Duration of an fallocate of 100 GiB.
    pub fallocate_100g_seconds: Option<f64>,
    /// Time to create a sparse file of 1 TiB.
    pub sparse_1t_seconds: Option<f64>,
    /// Space that the sparse file used.
    pub sparse_1t_mib: Option<f64>,
    /// Resident memory of the daemon with 100 GiB of disk files open, after reads and writes.
    pub daemon_rss_mib: Option<f64>,
}

/// `$LUNA_BIN`, or else the `luna` binary in the directory of this program, if it exists.
pub fn default_binary() -> Option<PathBuf> {
    if let Some(path) = std::env::var_os("LUNA_BIN") {
        return Some(path.into());
    }
    let path = std::env::current_exe().ok()?.with_file_name("luna");
    path.is_file().then_some(path)
}

/// Creates a volume on `lun`. Returns the seconds.
pub fn mkfs(binary: &Path, lun: &str) -> anyhow::Result<f64> {
    let begin = Instant::now();
    world::run(Command::new(binary).args(["mkfs", lun, "--yes", "--force"]))?;
    Ok(begin.elapsed().as_secs_f64())
}

/// Mounts the volume on `lun` as the host `name`.
pub fn mount(world: &mut World, binary: &Path, lun: &str, name: &str) -> anyhow::Result<Mount> {
    mount_with_options(world, binary, lun, name, None)
}

/// Like [`mount`], with the comma-separated `options` of `luna mount -o`.
pub fn mount_with_options(world: &mut World, binary: &Path, lun: &str, name: &str, options: Option<&str>) -> anyhow::Result<Mount> {
    mount_with_command(world, Command::new(binary), lun, name, options)
}

/// Like [`mount_with_options`], where `command` has the binary and its environment.
pub fn mount_with_command(world: &mut World, mut command: Command, lun: &str, name: &str, options: Option<&str>) -> anyhow::Result<Mount> {
    let dir = world.folder(name)?;
    let begin = Instant::now();
    let path = world.dir.join(format!("{name}.log"));
    command.args(["mount", lun]).arg(&dir).args(["--name", name, "--listen", "127.0.0.1:0", "--foreground"]);
    if lun.starts_with("/dev/") {
        // The slow block devices are loop devices on a FUSE file, which Luna treats as a shared LUN without reservations.
        command.args(["-o", "fence=lease"]);
    }
    if let Some(options) = options {
        command.args(["-o", options]);
    }
    let daemon = world.start(command.stdout(Stdio::null()).stderr(File::create(&path)?))?;
    world.mounted(&dir);
    let mounted = world.wait(daemon, "luna mount", || world::is_fuse(&dir) && std::fs::metadata(&dir).is_ok());
    if let Err(error) = mounted {
        let said = std::fs::read_to_string(path).unwrap_or_default();
        bail!("{error}: {}", said.lines().last().unwrap_or("no output"));
    }
    Ok(Mount { dir, binary: command.get_program().into(), seconds: begin.elapsed().as_secs_f64(), daemon })
}

impl Mount {
    /// Measures large files, sparse files and memory.
    pub fn measure_extra(&self, extra: &mut Extra) -> anyhow::Result<()> {
        let large = self.dir.join("bench-large");
        let file = File::create(&large)?;
        let begin = Instant::now();
        rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, LARGE_BYTES).context("fallocate of 100 GiB")?;
        extra.fallocate_100g_seconds = Some(begin.elapsed().as_secs_f64());
        drop(file);
        std::fs::remove_file(&large)?;
        self.sparse(extra)?;
        self.memory(extra)
    }

    fn free_mib(&self) -> anyhow::Result<f64> {
        let state = rustix::fs::statvfs(&self.dir)?;
        Ok(state.f_bfree as f64 * state.f_frsize as f64 / f64::from(1 << 20))
    }

    fn sparse(&self, extra: &mut Extra) -> anyhow::Result<()> {
        let path = self.dir.join("bench-sparse");
        let before = self.free_mib()?;
        let begin = Instant::now();
        let file = File::create(&path)?;
        file.set_len(SPARSE_BYTES)?;
        file.sync_all()?;
        extra.sparse_1t_seconds = Some(begin.elapsed().as_secs_f64());
        extra.sparse_1t_mib = Some((before - self.free_mib()?).max(0.0));
        drop(file);
        std::fs::remove_file(&path)?;
        Ok(())
    }

    fn memory(&self, extra: &mut Extra) -> anyhow::Result<()> {
        let mut open = Vec::new();
        for index in 0..DISKS {
            let path = self.dir.join(format!("bench-vm-{index}"));
            let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path)?;
            rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, DISK_BYTES).context("fallocate of a disk file")?;
            // Write and read blocks in the whole file, as a guest would.
            for chunk in 0..1024 {
                let offset = chunk * (DISK_BYTES / 1024);
                file.write_all_at(&[1; 4096], offset)?;
                file.read_exact_at(&mut [0; 4096], offset)?;
            }
            open.push((path, file));
        }
        extra.daemon_rss_mib = Some(memory_mib(self.daemon, "VmRSS")?);
        for (path, file) in open {
            drop(file);
            std::fs::remove_file(path)?;
        }
        Ok(())
    }

    /// Unmounts with `luna umount`. Returns the seconds.
    pub fn unmount(&self, world: &mut World) -> anyhow::Result<f64> {
        let begin = Instant::now();
        world::run(Command::new(&self.binary).arg("umount").arg(&self.dir))?;
        while world::is_fuse(&self.dir) {
            if begin.elapsed() > UNMOUNT {
                bail!("{} is still mounted after {} s", self.dir.display(), UNMOUNT.as_secs());
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        world.unmounted(&self.dir);
        Ok(begin.elapsed().as_secs_f64())
    }
}

/// A memory figure of a process, such as `VmRSS`.
pub(crate) fn memory_mib(process: u32, field: &str) -> anyhow::Result<f64> {
    let text = std::fs::read_to_string(format!("/proc/{process}/status")).context("the daemon has ended")?;
    let line = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).with_context(|| format!("no {field}"))?;
    let kib: f64 = line.trim().trim_end_matches("kB").trim().parse().with_context(|| format!("{field} is not a number"))?;
    Ok(kib / 1024.0)
}

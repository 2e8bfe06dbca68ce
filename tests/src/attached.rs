//! Attached disks (`luna attach`), and how much of their traffic goes past Luna. The numbers come from the kernel, not from the daemon.

use crate::{Result, proc::luna};
use anyhow::Context;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// Whether this kernel can attach disks, and this process may.
pub fn can_attach() -> bool {
    ["/dev/mapper/control", "/dev/loop-control"].iter().all(|path| File::options().read(true).write(true).open(path).is_ok())
}

/// Bytes that were read and written through attached disks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    /// All of them.
    pub bytes: u64,
    /// Those that the kernel has sent straight to the LUN.
    pub direct: u64,
}

impl Traffic {
    /// Adds `other`.
    pub fn add(&mut self, other: Self) {
        (self.bytes, self.direct) = (self.bytes + other.bytes, self.direct + other.direct);
    }

    /// The direct part, in percent.
    pub fn direct_percent(&self) -> u64 {
        self.direct * 100 / self.bytes.max(1)
    }
}

/// A file that is attached on one host. It stays attached when this is dropped.
#[derive(Debug)]
pub(crate) struct Attached {
    pub(crate) file: PathBuf,
    pub(crate) device: PathBuf,
    /// Directories in sysfs: of the device, and of the loop device on the file.
    top: PathBuf,
    slow: Option<PathBuf>,
    /// Their bytes at the last look.
    seen: [u64; 2],
}

impl Attached {
    pub(crate) fn new(file: &Path) -> Result<Self> {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        // One attachment in four lets only reads bypass the daemon.
        let mode = if COUNT.fetch_add(1, Ordering::Relaxed) % 4 == 1 { "--" } else { "--bypass-writes" };
        let device =
            PathBuf::from(luna(&["attach".as_ref(), "--lock=none".as_ref(), mode.as_ref(), file.as_os_str()])?.ok("attach")?.out.trim());
        let number = fs::metadata(&device).with_context(|| format!("no device {}", device.display()))?.rdev();
        let top = PathBuf::from(format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number)));
        let mut attached = Self { file: file.to_owned(), device, slow: loop_below(&top), top, seen: [0; 2] };
        attached.new_traffic();
        Ok(attached)
    }

    /// The traffic since the last call. Call it while no request is in flight, and the host is healthy.
    pub(crate) fn new_traffic(&mut self) -> Traffic {
        let (Some(all), Some(slow)) = (bytes_of(&self.top), self.slow.as_deref().and_then(bytes_of)) else { return Traffic::default() };
        let before = std::mem::replace(&mut self.seen, [all, slow]);
        let bytes = all.saturating_sub(before[0]);
        Traffic { bytes, direct: bytes.saturating_sub(slow.saturating_sub(before[1])) }
    }

    pub(crate) fn detach(self) -> Result {
        luna(&["detach".as_ref(), self.file.as_os_str()])?.ok("detach").map(drop)
    }
}

fn loop_below(device: &Path) -> Option<PathBuf> {
    let lower = fs::read_dir(device.join("slaves")).ok()?.flatten();
    lower.filter_map(|entry| entry.path().canonicalize().ok()).find_map(|d| if d.join("loop").exists() { Some(d) } else { loop_below(&d) })
}

/// Bytes that a device has read and written.
fn bytes_of(device: &Path) -> Option<u64> {
    let text = fs::read_to_string(device.join("stat")).ok()?;
    let sectors = |field| text.split_whitespace().nth(field)?.parse::<u64>().ok();
    Some((sectors(2)? + sectors(6)?) * 512)
}

/// Makes the snapshot `name` of `disk`, also if it must wait for the LUN. Returns its path.
pub(crate) fn snapshot(disk: &Path, name: &str) -> Result<PathBuf> {
    let made = luna(&["snapshot".as_ref(), disk.as_os_str(), "--wait".as_ref(), "--name".as_ref(), name.as_ref()])?.ok("snapshot")?;
    Ok(made.out.trim().into())
}

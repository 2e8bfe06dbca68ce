//! A LUN in memory that is a loop device, so that the kernel counts its discards whichever file system is on it.

use super::GIB;
use crate::{Result, memory::Memory, tool};
use anyhow::Context;
use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

/// Limit for the memory that the written blocks of one LUN may use.
const MAX_WRITTEN_BYTES: u64 = 8 * GIB;
/// Columns of `/sys/block/DEVICE/stat`: the discards that were completed, and those that the kernel merged into them.
const DISCARD_COLUMNS: [usize; 2] = [11, 12];

/// A loop device on a sparse file. Dropping it detaches the device and frees the memory.
#[derive(Debug)]
pub struct LoopLun {
    /// Path of the block device.
    pub device: String,
    /// The file behind the device, in a directory of its own.
    pub file: PathBuf,
    _memory: Memory,
}

impl LoopLun {
    /// Creates a LUN that reads as zeros.
    pub fn new(bytes: u64) -> Result<Self> {
        let dir = tempfile::TempDir::with_prefix("lt-loop-")?.keep();
        let memory = Memory::new(&dir, MAX_WRITTEN_BYTES)?;
        let file = dir.join("lun.img");
        File::create_new(&file)?.set_len(bytes)?;
        let device = tool("losetup", &["--find", "--show", &file.display().to_string()])?.trim().to_owned();
        Ok(Self { device, file, _memory: memory })
    }

    /// Number of discards that the device has received. It does not start at 0 if the device was used before.
    pub fn discards(&self) -> Result<u64> {
        let path = Path::new("/sys/block").join(self.device.trim_start_matches("/dev/")).join("stat");
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let column = |n: usize| text.split_whitespace().nth(n)?.parse::<u64>().ok();
        DISCARD_COLUMNS.into_iter().map(column).sum::<Option<u64>>().with_context(|| format!("{} does not count discards", path.display()))
    }
}

impl Drop for LoopLun {
    fn drop(&mut self) {
        let _ = tool("losetup", &["--detach", &self.device]);
    }
}

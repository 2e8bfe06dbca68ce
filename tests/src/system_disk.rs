//! A disk that holds the `luna` binary, and can stall. It is a volume of its own, whose daemon is stopped.

use crate::{Cluster, Result, Setup, luna_bin};
use rustix::fs::{Advice, fadvise};
use rustix::process::Signal;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

/// It must outlive the processes that run its binary.
pub struct SystemDisk(Cluster);

impl SystemDisk {
    /// Installs the binary under test.
    pub fn new(time_limit: Duration) -> Result<Self> {
        let disk = Self(Cluster::with("system", Setup { hosts: 1, slots: 2, bytes: 2 << 30, time_limit, ..Setup::default() })?);
        fs::copy(luna_bin(), disk.program())?;
        File::open(disk.program())?.sync_all()?;
        Ok(disk)
    }

    /// The path of the binary.
    pub fn program(&self) -> PathBuf {
        self.0.path(0, "luna")
    }

    /// Unmaps the binary from its processes even where it is locked, as memory compaction can. Another host rewrites its first byte for that.
    pub fn unmap_program(&mut self) -> Result {
        if self.0.hosts.len() == 1 {
            let writer = self.0.add_host()?;
            self.0.mount(writer)?;
        }
        let program = File::options().write(true).open(self.0.path(1, "luna"))?;
        program.write_all_at(b"\x7f", 0)?;
        Ok(program.sync_all()?)
    }

    /// Drops the unused pages of the binary from the cache, as memory pressure does, and stops all reads.
    pub fn stall(&self) -> Result {
        fadvise(File::open(self.program())?, 0, None, Advice::DontNeed)?;
        self.0.signal(0, Signal::STOP)
    }

    /// Ends the stall.
    pub fn recover(&self) -> Result {
        self.0.signal(0, Signal::CONT)
    }

    /// Removes the disk after a successful test.
    pub fn discard(self) {
        self.0.discard();
    }
}

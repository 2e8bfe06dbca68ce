//! The load of `luna demo --web`: one thread for each VM reads and writes its image at a rate that rises and falls.

use super::traffic::{Aligned, pattern};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;
/// Writes stay at the start of an image, so that the snapshots of a demo that is left running cannot fill the LUN.
const WRITTEN_BYTES: u64 = 8 * MIB;

pub struct SimulatedVm {
    pub name: &'static str,
    size_mib: u64,
    /// Only the first [`WRITTEN_BYTES`] are written, so the sparse file of the LUN stays small.
    allocated_mib: u64,
    average_iops: f64,
    request_bytes: u64,
    write_percent: u64,
}

pub const VMS: [SimulatedVm; 6] = [
    SimulatedVm { name: "mail", size_mib: 2048, allocated_mib: 410, average_iops: 90.0, request_bytes: 16_384, write_percent: 45 },
    SimulatedVm { name: "database", size_mib: 2048, allocated_mib: 620, average_iops: 520.0, request_bytes: 8192, write_percent: 35 },
    SimulatedVm { name: "files", size_mib: 4096, allocated_mib: 980, average_iops: 30.0, request_bytes: 131_072, write_percent: 10 },
    SimulatedVm { name: "build", size_mib: 1024, allocated_mib: 240, average_iops: 160.0, request_bytes: 16_384, write_percent: 60 },
    SimulatedVm { name: "dns", size_mib: 512, allocated_mib: 60, average_iops: 5.0, request_bytes: 4096, write_percent: 30 },
    SimulatedVm { name: "web", size_mib: 1024, allocated_mib: 130, average_iops: 70.0, request_bytes: 4096, write_percent: 15 },
];

impl SimulatedVm {
    pub fn create_image(&self, path: &Path) -> io::Result<()> {
        let image = File::create_new(path)?;
        image.set_len(self.size_mib * MIB)?;
        rustix::fs::fallocate(&image, rustix::fs::FallocateFlags::empty(), 0, self.allocated_mib * MIB)?;
        let mut data = vec![0; WRITTEN_BYTES as usize];
        pattern(&mut data, self.allocated_mib, 0, 0);
        image.write_all_at(&data, 0)?;
        image.sync_all()
    }

    /// Returns when `is_over` is set, or with the first I/O error.
    pub fn run(&self, path: &Path, is_over: &AtomicBool) -> io::Result<()> {
        let image = File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(path)?;
        let mut buffer = Aligned::new(self.request_bytes as usize);
        let mut rng = fastrand::Rng::new();
        let period_seconds = 4.0 + 12.0 * rng.f64();
        let started = Instant::now();
        while !is_over.load(Ordering::Relaxed) {
            let offset = rng.u64(..WRITTEN_BYTES / self.request_bytes) * self.request_bytes;
            if rng.u64(..100) < self.write_percent {
                image.write_all_at(buffer.bytes(), offset)?;
            } else {
                image.read_exact_at(buffer.bytes_mut(), offset)?;
            }
            let phase = started.elapsed().as_secs_f64() / period_seconds;
            let iops = self.average_iops * (1.0 + 0.4 * phase.sin() + 0.2 * (2.7 * phase).sin());
            std::thread::sleep(Duration::from_secs_f64(1.0 / iops));
        }
        Ok(())
    }
}

//! How long a guest waits while another host creates or deletes a snapshot of another image, on a LUN with a latency of 1 ms and `discard`.
//!
//! The guest waits only if it needs an allocation group that the other host is working on. A write can often take its space from another
//! group, so the guest also discards blocks, which must be freed in their own group.

use super::{
    BLOCK_BYTES, GIB, MIB,
    volume::{Image, TIME_LIMIT},
    wait_for_rest,
    workload::Scattered,
};
use crate::{Cluster, Result, Setup};
use anyhow::anyhow;
use std::{
    path::Path,
    sync::mpsc::{RecvTimeoutError, channel},
    time::{Duration, Instant},
};

/// The guest's image with a snapshot, to which it writes.
const WRITTEN: &str = "written.raw";
/// The guest's image without a snapshot, in which it discards.
const TRIMMED: &str = "trimmed.raw";
const GUEST_IMAGE_BYTES: u64 = 32 * MIB;
/// The guest's pause between its requests. It lets the other host build up the work that the next request may have to wait for.
const PAUSE: Duration = Duration::from_millis(500);
/// Distance between the guest's requests, in blocks. It is odd, so no block is used twice, and each write is a copy-on-write.
const STEP_BLOCKS: u64 = 1237;

/// The longest request of the guest.
#[derive(Clone, Copy, Debug)]
pub struct GuestWait {
    /// From the start of `luna snapshot` until its host is at rest.
    pub during_snapshot: Duration,
    /// From the deletion of the older snapshots until their host is at rest.
    pub during_deletion: Duration,
}

/// Ages an image on one host, and measures the requests of a guest on another. All images are created in the same allocation group.
pub fn guest_wait(workload: &Scattered) -> Result<GuestWait> {
    let setup = Setup {
        bytes: 64 * GIB,
        disk_bytes: 8 * GIB,
        hosts: 2,
        options: "discard",
        delay: "1ms",
        time_limit: TIME_LIMIT,
        ..Setup::default()
    };
    let cluster = Cluster::with("aging", setup)?;
    let dir = &cluster.hosts[0].dir;
    Image::filled(dir, WRITTEN, GUEST_IMAGE_BYTES)?.snapshot(0)?;
    Image::filled(dir, TRIMMED, GUEST_IMAGE_BYTES)?;
    let image = Image::aged(dir, "vm.raw", workload)?;
    let guest_dir = &cluster.hosts[1].dir;
    let mut guest = Guest { written: Image::open(guest_dir, WRITTEN)?, trimmed: Image::open(guest_dir, TRIMMED)?, block: 0 };
    // The first requests also acquire the locks of the images and read their metadata.
    guest.step()?;
    wait_for_rest(dir)?;
    let during_snapshot = guest.longest_request(dir, || image.snapshot(workload.days))?;
    let during_deletion = guest.longest_request(dir, || (0..workload.days).try_for_each(|day| image.delete_snapshot(day)))?;
    drop(guest);
    drop(image);
    cluster.finish()?;
    Ok(GuestWait { during_snapshot, during_deletion })
}

struct Guest {
    written: Image,
    trimmed: Image,
    block: u64,
}

impl Guest {
    /// Writes one block and discards another. Returns the longer of the two times.
    fn step(&mut self) -> Result<Duration> {
        self.block = (self.block + STEP_BLOCKS) % (GUEST_IMAGE_BYTES / BLOCK_BYTES);
        let start = Instant::now();
        self.written.write_block(self.block)?;
        let write_time = start.elapsed();
        self.trimmed.discard_block(self.block)?;
        Ok(write_time.max(start.elapsed() - write_time))
    }

    /// Repeats the requests until `action` has returned and the host at `dir` is at rest.
    fn longest_request(&mut self, dir: &Path, action: impl FnOnce() -> Result) -> Result<Duration> {
        let (stop, stopped) = channel::<()>();
        std::thread::scope(|scope| {
            let writer = scope.spawn(move || -> Result<Duration> {
                let mut longest = self.step()?;
                while stopped.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                    longest = longest.max(self.step()?);
                }
                Ok(longest.max(self.step()?))
            });
            let result = action().and_then(|()| wait_for_rest(dir));
            drop(stop);
            result.and(writer.join().map_err(|_| anyhow!("the thread of the guest panicked"))?)
        })
    }
}

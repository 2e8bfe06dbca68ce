//! LUNs that are accessed through the kernel: files and block devices.
//!
//! | files | job |
//! |---|---|
//! | `file`, `san`, `failed_flushes` | the [`Disk`], with system calls on the calling thread; `san` retries them while the LUN is unreachable |
//! | `path`, `async_device`, `threads` | the data queue, which runs I/O inline, through Linux AIO or on worker threads |
//! | `device`, `nvme`, `claim` | the properties of this host's block devices, and which process owns one |
//! | `identity` | the identifiers of a device, which a copy of its LUN does not share |
//! | `passthrough`, `inquiry` | SCSI and NVMe commands for which the block layer has no interface |
//! | `multipathd`, `path_state` | the multipath daemon, and the state of each path |
//! | `write_cache` | makes the kernel send flushes if it has missed the write cache of a LUN |

pub(crate) mod async_device;
pub(crate) mod claim;
pub mod device;
mod failed_flushes;
pub mod file;
pub mod identity;
pub mod inquiry;
#[cfg(test)]
mod lane_tests;
pub mod multipathd;
pub mod nvme;
pub(crate) mod passthrough;
pub(crate) mod path;
pub mod path_state;
mod san;
mod threads;
pub(crate) mod write_cache;

use std::path::Path;
use std::sync::Arc;

use crate::pace::TimedDisk;
use crate::space::Shortage;
use crate::{Disk, Lun, OpenOptions, Result};

/// Opens a file or a block device. `guard` puts a disk behind the lease gate.
pub(crate) fn open(
    path: &Path,
    options: &OpenOptions,
    guard: impl Fn(Arc<dyn Disk>) -> Arc<dyn Disk>,
    shortage: &Arc<Shortage>,
) -> Result<Lun> {
    let file = Arc::new(file::FileDisk::open(path, options)?);
    let shortage = options.waits_for_space().then(|| Arc::clone(shortage));
    if !file.is_device() {
        let disk = guard(Arc::new(TimedDisk::new(file)));
        let queue = Arc::new(path::PathQueue::new(Arc::clone(&disk), path::depth(None), None, shortage));
        return Ok(Lun { disk, queue, reservation: None });
    }
    let presence = rustix::fs::fstat(&*file).ok().and_then(|stat| device::Presence::of(stat.st_rdev));
    let pace = Arc::new(TimedDisk::new(Arc::new(san::SanDisk::new(Arc::clone(&file) as _, options).shared(path).watched(presence))));
    let disk = guard(Arc::clone(&pace) as _);
    let depth = path::depth(device::queue_length(path));
    // The AIO queue retries failed I/O, so it cannot be used if the caller wants to decide about each retry.
    let can_retry = file.is_direct() && options.resend_ok.is_none();
    let gate = options.gate.clone();
    let reservation = options.reservation.clone();
    let device = can_retry.then_some(async_device::Device { file, pace, gate, reservation, depth });
    let queue = Arc::new(path::PathQueue::new(Arc::clone(&disk), depth, device, shortage));
    Ok(Lun { disk, queue, reservation: options.reservation.clone() })
}

//! A LUN that the kernel reaches: a file or a block device.
//!
//! | files | job |
//! |---|---|
//! | `file`, `san` | the [`Disk`]: system calls on the calling thread; `san` repeats them while a SAN disk is away |
//! | `path`, `async_device`, `aio`, `threads` | the data queue: in the submitting thread, by Linux AIO, or in worker threads |
//! | `device`, `claim` | block devices of this machine: their properties, and which process uses one |
//! | `passthrough`, `inquiry` | SCSI and NVMe commands that the kernel has no call for |
//! | `mapper`, `loop_device` | devices over parts of other ones, and over a file |

mod aio;
pub(crate) mod async_device;
pub(crate) mod claim;
pub mod device;
pub mod file;
pub mod inquiry;
pub mod loop_device;
pub mod mapper;
pub mod nvme;
pub(crate) mod passthrough;
pub(crate) mod path;
mod san;
mod threads;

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
    // The queue repeats requests that fail, so it must not send them itself if the caller wants to decide that.
    let can_repeat = file.is_direct() && options.resend_ok.is_none();
    let (gate, reservation) = (options.gate.clone(), options.reservation.clone());
    let device = can_repeat.then_some(async_device::Device { file, pace, gate, reservation, depth });
    let queue = Arc::new(path::PathQueue::new(Arc::clone(&disk), depth, device, shortage));
    Ok(Lun { disk, queue, reservation: options.reservation.clone() })
}

//! Opens a LUN of any kind, and wraps it in the lease gate and the wait for space.

use crate::{Disk, Lun, LunSpec, OpenOptions, Result, kernel, nbd, pace, space};
use std::sync::Arc;

/// Opens a LUN.
pub fn open(spec: &LunSpec, options: &OpenOptions) -> Result<Lun> {
    let guard = |disk: Arc<dyn Disk>| options.gate.as_ref().map_or_else(|| Arc::clone(&disk), |gate| gate.guard(Arc::clone(&disk)));
    let shortage = Arc::<space::Shortage>::default();
    let lun = match spec {
        LunSpec::Path(path) => kernel::open(path, options, guard, &shortage)?,
        LunSpec::Nbd { .. } | LunSpec::NbdUnix { .. } => {
            let lun = nbd::open(spec, options, &shortage)?;
            let queue = options.gate.as_ref().map_or_else(|| Arc::clone(&lun.queue), |gate| gate.guard_queue(Arc::clone(&lun.queue)));
            Lun { disk: guard(Arc::new(pace::TimedDisk::new(lun.disk))), queue, reservation: None }
        }
    };
    Ok(Lun { disk: Arc::new(space::PatientDisk::new(lun.disk, options.waits_for_space(), shortage)), ..lun })
}

impl Lun {
    /// A LUN whose data queue uses `disk`. Requests complete in the submitting call while `disk` is quick. For local and test disks.
    pub fn inline(disk: Arc<dyn Disk>) -> Self {
        Self {
            queue: Arc::new(kernel::path::PathQueue::new(Arc::clone(&disk), kernel::path::depth(None), None, None)),
            disk,
            reservation: None,
        }
    }
}

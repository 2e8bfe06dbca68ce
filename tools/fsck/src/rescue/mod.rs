//! Makes a volume readable again after another program has overwritten the start of one of its LUNs.
//!
//! A rescue restores only what is needed to open the volume: a superblock, labels, the map and a membership record. The ordinary repair does
//! the rest.
//!
//! Invariants
//! 1. Planning writes nothing. The caller writes the plan when the administrator has agreed and no host can use the volume.
//! 2. A rebuilt superblock is written last and has the repair mark. After a crash, either the rescue is planned again from the same evidence,
//!    or the repair continues with that superblock and its hash key.

mod layout;
mod members;
mod one_lun;
mod overlay;
mod plan;
mod several_luns;
#[cfg(test)]
mod tests;

pub use plan::{PlannedLun, Remains, Rescue, RescueError, RescueOptions, Step};

use luna_label::head::Head;
use luna_label::luns::{self, LunsError};
use luna_lun::{Disk, LunSpec};
use std::sync::Arc;

/// A view of `disk` that keeps all writes in memory, on which a repair can be tried.
pub fn scratch_view(disk: Arc<dyn Disk>) -> impl Disk {
    overlay::Overlay::new(disk)
}

/// Plans the rescue of the volume on `lun`. `others` are further LUNs of it, which may have lost their labels. `None` if no rescue is
/// needed, or if the volume cannot be opened for another reason, which the caller finds when it tries.
pub fn plan(lun: &LunSpec, others: &[LunSpec], options: &RescueOptions) -> Result<Option<Rescue>, RescueError> {
    let named: Vec<LunSpec> = std::iter::once(lun).chain(others).cloned().collect();
    match luns::find(lun, others) {
        Ok(found) if found.map.is_some() => {
            for spec in found.specs.iter().flatten() {
                if Head::read(&*luns::open(spec)?).is_ok_and(|head| head.change().is_some()) {
                    let all: Vec<LunSpec> = found.specs.iter().flatten().cloned().collect();
                    return several_luns::plan(&all, options);
                }
            }
            Ok(None)
        }
        Ok(_) => {
            let disk = luns::open(lun)?;
            let has_lost_log = luns::label(&*disk)?.is_some() && luns::is_log_empty(&*disk)?;
            if (has_lost_log || !others.is_empty())
                && let Some(rescue) = several_luns::plan(&named, options)?
            {
                return Ok(Some(rescue));
            }
            match one_lun::plan_one(lun.to_string(), disk, options) {
                // The ordinary check reports an unreadable first block, and manages without it.
                Err(RescueError::Lun(luna_lun::LunError::Io { offset: 0, .. })) => Ok(None),
                result => result,
            }
        }
        Err(LunsError::Missing { .. } | LunsError::Label(_) | LunsError::Damaged(_) | LunsError::Superblock(_)) => {
            several_luns::plan(&named, options)
        }
        // The search has taken a copy in place of a named LUN that has lost its label.
        Err(LunsError::Mixed { .. }) if !others.is_empty() => several_luns::plan(&named, options),
        Err(_) => Ok(None),
    }
}

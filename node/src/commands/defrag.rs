//! The daemon's part of `luna defrag`: one step for each request. The command sets the pace.

use crate::commands::error::CommandError;
use crate::state::MountState;
use luna_control::reply::Defragmented;
use luna_fs::error::FsError;
use luna_fs::mount::{DefragStep, Fs};
use std::sync::Arc;

/// Defragments a part of an image. The error is the text for the administrator.
pub(super) fn step(mount: &MountState, work: impl FnOnce(&Arc<Fs>) -> Result<DefragStep, FsError>) -> Result<Defragmented, CommandError> {
    let Some(fs) = mount.fs() else { return Err(CommandError::Mounting) };
    if mount.options.read_only {
        return Err(CommandError::ReadOnly);
    }
    // The unmount must not close the journal during a step.
    let _step = mount.maintenance_io.lock();
    if mount.is_leaving() {
        return Err(CommandError::Unmounting);
    }
    match work(fs) {
        Ok(step) => Ok(Defragmented { moved_bytes: step.moved_bytes, next: step.next, unreadable: step.unreadable }),
        Err(error) => Err(CommandError::Defrag(error)),
    }
}

//! The daemon's part of `luna defrag`: one step for each request. The command sets the pace.

use crate::state::MountState;
use luna_control::reply::Defragmented;
use luna_fs::error::FsError;
use luna_fs::mount::{DefragStep, Fs};
use std::sync::Arc;

/// Defragments a part of an image. The error is the text for the administrator.
pub(super) fn step(mount: &MountState, work: impl FnOnce(&Arc<Fs>) -> Result<DefragStep, FsError>) -> Result<Defragmented, String> {
    let Some(fs) = mount.fs() else { return Err("this host is not a member yet; try again".into()) };
    if mount.options.read_only {
        return Err("this host has mounted the volume read-only; use another one".into());
    }
    // The unmount must not close the journal during a step.
    let _step = mount.trimming.lock();
    if mount.is_leaving() {
        return Err("the volume is being unmounted; run the command on another host".into());
    }
    match work(fs) {
        Ok(step) => Ok(Defragmented { moved_bytes: step.moved_bytes, next: step.next, unreadable: step.unreadable }),
        Err(error) => Err(explain(&error)),
    }
}

fn explain(error: &FsError) -> String {
    match error {
        FsError::Stale | FsError::NotFound => "it was deleted".into(),
        FsError::NotSupported(_) => "the volume has feature level 1; raise it with 'luna tune DIR level=2'".into(),
        FsError::Busy => "a host with an earlier release of Luna has it attached; upgrade that host, or detach the image".into(),
        error if error.errno() == libc::ENOSPC => {
            "too little space is left on the volume, its LUN or in the quota; delete snapshots or purge retained images, then try again"
                .into()
        }
        error => error.to_string(),
    }
}

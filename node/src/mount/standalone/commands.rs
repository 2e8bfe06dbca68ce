//! The control socket of a standalone mount. It reports the state, and refuses all commands that need a cluster or write to the LUN.
//!
//! Invariant: no reply waits for the LUN.

use luna_control::command::Command;
use luna_control::disks::Disks;
use luna_control::locks::Contested;
use luna_control::reply;
use luna_control::status::{Space, Status};
use luna_format::BLOCK_U64;
use luna_fs::{FsError, Volume};

const REFUSAL: &str = "this is a standalone mount, which is read-only and belongs to no cluster; use a regular mount of the volume";

/// Executes one request and returns the reply. `fixed` has the parts of the status that never change.
pub(super) fn answer(volume: &Volume, fixed: &Status, line: &str) -> String {
    match line.parse() {
        Ok(Command::Status) => reply::success(status(volume, fixed).json_of_daemon()),
        // No host writes to an image, and none waits for a lock.
        Ok(Command::Disks) => reply::success(Disks::default()),
        Ok(Command::Contested) => reply::success(Contested::default()),
        Ok(_) => reply::failure(REFUSAL),
        Err(error) => reply::failure(error),
    }
}

fn status(volume: &Volume, fixed: &Status) -> Status {
    let (total, free) = volume.space();
    let reason = match volume.check_active() {
        Ok(()) => String::new(),
        Err(FsError::Withdrawn(reason)) => reason,
        Err(other) => other.to_string(),
    };
    Status {
        reason,
        damage: fixed.damage || volume.journal.has_met_damage(),
        space: Some(Space { total_bytes: total * BLOCK_U64, free_bytes: free * BLOCK_U64, retained_bytes: 0, metadata_free_bytes: None }),
        ..fixed.clone()
    }
}

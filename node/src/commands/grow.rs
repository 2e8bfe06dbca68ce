//! The command `grow` of the control socket. `luns::grow` has the steps.

use crate::luns::changes::{BUSY, use_larger_luns};
use crate::luns::grow::use_new_size;
use crate::luns::protect;
use crate::state::MountState;
use luna_control::reply::Grown;
use luna_dlm::Mode;
use luna_format::BLOCK_U64;
use luna_fs::Volume;
use luna_fs::metadata::lock_names;
use std::sync::Arc;

/// Executes `luna grow`. Returns the reply.
pub(crate) fn grow(mount: &MountState) -> Result<Grown, String> {
    let Some(v) = mount.volume() else { return Err("this host is not a member yet; try again".into()) };
    let before = v.sb().groups_end();
    grow_volume(mount, v)?;
    Ok(Grown { before_bytes: before * BLOCK_U64, bytes: v.sb().groups_end() * BLOCK_U64 })
}

/// Executes the steps of `luns::grow`. Steps that an interrupted run has done are found done and change nothing.
fn grow_volume(mount: &MountState, v: &Arc<Volume>) -> Result<(), String> {
    if mount.data.get().and_then(|data| data.map()).is_some_and(|map| map.is_moving()) {
        return Err(BUSY.into());
    }
    // the cluster lock below belongs to the host, so it does not exclude another thread of this host
    let Some(_thread) = mount.growing.try_lock_for(protect::MAX_UPDATE_TIME) else {
        return Err("this host is already growing the volume; 'luna status' shows when it is done".into());
    };
    let _cluster = v.locks.hold(&lock_names::shape(), Mode::Ex).map_err(|e| e.to_string())?;
    if mount.options.read_only {
        return Err("the volume is mounted read-only on this host; use another host".into());
    }
    if let Some(data) = mount.data.get().filter(|data| data.map().is_some()) {
        return use_larger_luns(mount, v, data).inspect(|()| protect::update(mount));
    }
    use_new_size(mount, v).inspect(|()| protect::update(mount))
}

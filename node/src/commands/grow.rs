//! The command `grow` of the control socket. `luns::grow` has the steps.

use crate::luns::changes::use_larger_luns;
use crate::luns::error::ChangeError;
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
pub(crate) fn grow(mount: &MountState) -> Result<Grown, ChangeError> {
    let Some(v) = mount.volume() else { return Err(ChangeError::Mounting) };
    let before = v.sb().groups_end();
    grow_volume(mount, v)?;
    Ok(Grown { before_bytes: before * BLOCK_U64, bytes: v.sb().groups_end() * BLOCK_U64 })
}

/// Executes the steps of `luns::grow`. Steps that an interrupted run has done are found done and change nothing.
fn grow_volume(mount: &MountState, v: &Arc<Volume>) -> Result<(), ChangeError> {
    if mount.data.get().and_then(|data| data.map()).is_some_and(|map| map.is_moving()) {
        return Err(ChangeError::Busy);
    }
    // the cluster lock below belongs to the host, so it does not exclude another thread of this host
    let Some(_thread) = mount.layout_change.try_lock_for(protect::MAX_UPDATE_TIME) else {
        return Err(ChangeError::AlreadyGrowing);
    };
    let _cluster = v.locks.hold(&lock_names::shape(), Mode::Ex)?;
    if mount.options.read_only {
        return Err(ChangeError::ReadOnly);
    }
    if let Some(data) = mount.data.get().filter(|data| data.map().is_some()) {
        return use_larger_luns(mount, v, data).inspect(|()| protect::update(mount));
    }
    use_new_size(mount, v).inspect(|()| protect::update(mount))
}

//! Starts a daemon from the saved state of its predecessor. An upgrade and its rollback both take this path.
//!
//! Invariant: after an error, the process must exit without unmounting or leaving, because another successor may follow.

use super::progress::Progress;
use super::reopen::{Reopened, evicted, outlast_stall, reopen};
use super::saved::{self, SavedMount};
use crate::cluster::host::RouterInput;
use crate::commands::{attach, control::Control};
use crate::devices::descriptors::Descriptors;
use crate::devices::luns::ReleaseOnDrop;
use crate::error::NodeError;
use crate::mount::file_system::{commands, create_fs, start_background, start_mail};
use crate::mount::join::{Started, reconnect_with_name, start_cluster};
use crate::mount::notices::JoinResult;
use crate::mount::{FAILOVER, MountedHost, readiness, start_protection};
use crate::options::MountOptions;
use crate::state::MountState;
use luna_cluster::Input;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(1);

fn takeover_error(source: io::Error) -> NodeError {
    NodeError::System { what: "cannot take over the mount", source }
}

/// Takes over a mount. The predecessor must have been reaped.
///
/// `commit` must ensure that no rollback follows.
pub fn resume(
    options: MountOptions,
    saved: SavedMount,
    descriptors: &mut Descriptors,
    progress: &Progress,
    commit: impl FnOnce() -> io::Result<()>,
) -> Result<MountedHost, NodeError> {
    let write_mark: Option<File> = descriptors.take(saved::WRITE_MARK);
    if write_mark.as_ref().is_some_and(|mark| !mark.metadata().is_ok_and(|about| about.len() == 0)) {
        return Err(NodeError::Refused("the NBD server may still execute a write of the failed daemon".into()));
    }
    saved::feed_watchdog(descriptors).map_err(takeover_error)?;
    progress.is_opening_luns.store(true, Ordering::Relaxed);
    let (luns, (mount, joined, left)) = open_volume(options, &saved, descriptors)?;
    let _ = progress.host.set(Arc::clone(&mount.host));
    mount.cluster_disk.write_mark.use_file(write_mark);
    mount.restarts.is_successor.store(true, Ordering::SeqCst);
    if saved.is_fenced_by_storage {
        mount.host.post(RouterInput::Cluster(Input::NamedAtTarget));
    }
    mount.host.post(RouterInput::Resume(Box::new(saved.router.clone())));
    let member_id = match joined.recv().map_err(|_| evicted())? {
        JoinResult::Joined(slot, incarnation) => *mount.member_id.get_or_init(|| (slot, incarnation)),
        JoinResult::Refused(reason) => return Err(NodeError::Join(reason)),
    };
    let (data, beats) = outlast_stall(|| reconnect_with_name(&mount, &mount.cluster_disk.span(), member_id))?;
    start_mail(&mount, &beats, member_id)?;
    wait_until_settled(&mount)?;

    let fs = create_fs(&mount, &data, &beats, member_id, Some((&saved.fs, &saved.router.locks)))?;
    let _ = mount.disks.inherited_owner.set(saved.device_owner);
    let restored = saved.disks.iter().map(|disk| disk.restore(&fs).map(|restored| (disk.ino, Arc::new(restored))));
    let disks = restored.collect::<Result<_, _>>().map_err(|error| NodeError::Refused(error.to_string()))?;
    let session = descriptors
        .require(saved::FUSE)
        .and_then(|connection| saved.session.resume(&fs, connection, mount.options.lanes))
        .map_err(takeover_error)?;
    let listener = descriptors.require(saved::CONTROL).map_err(takeover_error)?;

    commit().map_err(takeover_error)?;
    mount.cluster_disk.write_mark.use_file(None);
    mount.luns.commit_restart();
    mount.disks.table.lock().disks = disks;
    readiness::begin(&mount);
    mount.host.post(RouterInput::Commit);
    if let Some(wanted) = mount.options.listen {
        crate::links::network::follow_option(&mount.peers, wanted);
    }
    let fuse = Arc::new(session.start(&fs, &mount.options.dir).map_err(takeover_error)?);
    let _ = mount.disks.file_system.set(fuse.device().to_owned());
    start_background(&mount)?;
    attach::watch_inherited(&mount).map_err(|error| NodeError::Refused(error.to_string()))?;
    let control = Control::serve(fuse.device(), listener, commands(&mount)).map_err(takeover_error)?;
    readiness::follow(&mount, &fuse, &control)?;
    start_protection(&mount);
    Ok(MountedHost { mount, fuse, left, control, luns })
}

/// Opens the LUNs as the incarnation that the log lists, so that fencing that one also stops this process. Writes nothing.
fn open_volume(
    mut options: MountOptions,
    saved: &SavedMount,
    descriptors: &mut Descriptors,
) -> Result<(ReleaseOnDrop, Started), NodeError> {
    options.lun = saved.named_lun.parse()?;
    options.more_luns = saved.more_luns.iter().map(|lun| lun.parse()).collect::<Result<_, _>>()?;
    let Reopened { held, sb, map, member_id, log } = reopen(&options, saved, descriptors)?;
    if held.0.has_reservation() {
        options.timing.away_ms = FAILOVER.as_millis() as u64;
    }
    let named = held.0.span(map.as_ref(), &mut |lun| outlast_stall(|| lun.open(&options, member_id, None)))?;
    let listener = descriptors.require(saved::PEERS).map_err(takeover_error)?;
    let (mount, joined, left) = start_cluster(options, (saved.volume, sb, saved.nonce), named, listener, &held.0)?;
    *mount.cluster_disk.log_copy.lock() = log;
    Ok((held, (mount, joined, left)))
}

/// Waits until the masters know the carried locks. If this host failed earlier, they would not keep them blocked until its recovery.
fn wait_until_settled(mount: &MountState) -> Result<(), NodeError> {
    while !mount.host.inspect(|_, locks, _| locks.is_some_and(luna_dlm::Core::is_settled)) {
        if mount.host.gate().is_closed_forever() {
            return Err(evicted());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

//! Starts the file system of a member: journal, lock cache, volume, the threads in the background, FUSE and the control socket.

use super::membership::Membership;
use super::threads::spawn;
use crate::cluster::host::now_ms;
use crate::commands::control::{Answer, Control};
use crate::error::NodeError;
use crate::links::mail::Mail;
use crate::options::{DiscardMode, MountOptions};
use crate::state::{MountState, RunningFs};
use crossbeam_channel::{Receiver, unbounded};
use luna_dlm::{CarriedLocks, LockCache, PosixClient};
use luna_format::superblock::COMPAT_UNSAFE_DISCARD;
use luna_format::{BlockNo, Incarnation, Slot, VolumeId};
use luna_fs::fuse::{FuseMount, FuseOptions};
use luna_fs::mount::{Fs, SavedFs};
use luna_fs::volume::reaper::Reaper;
use luna_fs::{Volume, VolumeConfig};
use luna_journal::Journal;
use luna_lun::span::Span;
use std::os::unix::net::UnixStream;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long a mount waits for the first survey of the groups, which needs a lock that a failed host may delay. It then reads the remaining
/// headers itself, because programs delete snapshots when statfs shows too little free space.
const FIRST_READ: Duration = Duration::from_secs(1);

/// Starts the threads in the background, and mounts the file system.
pub(super) fn mount_fs(mount: &Arc<MountState>, fs: &Arc<Fs>) -> Result<(FuseMount, Control), NodeError> {
    super::readiness::begin(mount);
    let _ = start_background(mount)?.recv_timeout(FIRST_READ);
    fs.volume.read_unknown_groups();
    let o = &mount.options;
    let fuse = luna_fs::fuse::mount(fs, &o.dir, &fuse_options(o)).map_err(NodeError::system("cannot mount through FUSE"))?;
    let _ = mount.disks.file_system.set(fuse.device().to_owned());
    let control =
        Control::start(fuse.device(), commands(mount)).map_err(NodeError::system("cannot open the control socket in /run/luna"))?;
    Ok((fuse, control))
}

pub(super) fn commands(mount: &Arc<MountState>) -> Arc<Answer> {
    let mount = Arc::clone(mount);
    Arc::new(move |line: &str, client: &UnixStream| crate::commands::dispatch::answer(&mount, line, client))
}

/// Creates the journal, the lock cache, the file system and its reaper. A successor passes what it has `inherited`.
pub(super) fn create_fs(
    mount: &Arc<MountState>,
    data: &Arc<Span>,
    beats: &Arc<Span>,
    (slot, incarnation): (Slot, Incarnation),
    inherited: Option<(&SavedFs, &CarriedLocks)>,
) -> Result<Arc<Fs>, NodeError> {
    let lun = data.as_lun();
    let locks = LockCache::new(Arc::clone(&mount.host) as _);
    let posix = PosixClient::new(slot, Arc::clone(&mount.host) as _);
    mount.host.set_locks(Arc::clone(&locks), Arc::clone(&posix));
    // read the superblock after joining: from now on a growing volume waits for this host, so this version is not outdated
    let (id, version, sb) = luna_label::superblock::newest_superblock_to_write(&*lun.disk)?;
    mount.superblock_version.store(u32::try_from(version).unwrap_or(u32::MAX), Ordering::Release);
    let region = sb.journal_region(slot);
    let disk = Arc::clone(&lun.disk);
    let journal = if let Some((saved, _)) = inherited {
        mount.cluster_disk.write_mark.around(|| Journal::take_over(disk, id, region, slot, incarnation, saved.journal_position))?
    } else {
        if luna_lun::bad_blocks::read_block(&*disk, region.0)?.is_unreadable() {
            // The slot was free, so its journal has nothing to replay.
            Journal::reset(&*disk, id, region, slot, incarnation, 1)?;
            crate::luns::scrub::report_journal_header(mount, region.0);
        }
        provide_space(mount, beats, (id, region, slot));
        Journal::open(disk, id, region, slot, incarnation)?
    };
    let epoch = mount.host.inspect(|c, _, _| c.epoch());
    let discard = mount.options.discards(&sb);
    if mount.options.discard == DiscardMode::On && !discard {
        (mount.options.report)(&format!("warning: the option 'discard' has no effect: {}", luna_control::status::UNSAFE_DISCARDS));
    }
    mount.has_unsafe_discards.store(sb.compat & COMPAT_UNSAFE_DISCARD != 0, Ordering::Relaxed);
    let cluster = Arc::new(Membership::new(mount, slot));
    let volume = Volume::new(VolumeConfig {
        sb,
        id,
        slot,
        epoch,
        disk: lun.disk,
        queue: lun.queue,
        journal,
        locks: Arc::clone(&locks),
        cluster,
        discard,
    });
    volume.enable_provisioning();
    if let Some(map) = data.map() {
        crate::luns::map::count_unmapped(&volume, &map);
    }
    // The first sweep of the reaper finds the orphans from before its start.
    let started_reaper = Arc::<OnceLock<Arc<Reaper>>>::default();
    let wake = Arc::clone(&started_reaper);
    let fs =
        Fs::new(Arc::clone(&volume), Arc::clone(&posix), Arc::new(move |ino| wake.get().into_iter().for_each(|reaper| reaper.wake(ino))));
    if mount.options.sync {
        fs.sync_all_changes();
    }
    if mount.options.dirsync {
        fs.sync_names();
    }
    if !mount.options.auto_defrag {
        fs.defragmenter().disable_daily_pass();
    }
    super::memory::limit_caches(&fs, mount.options.cache)?;
    locks.set_hooks(fs.hooks());
    if let Some((saved, carried)) = inherited {
        fs.restore(saved, carried)?;
    }
    let reaper = Reaper::start(Arc::clone(&volume)).map_err(NodeError::system("cannot start a thread"))?;
    let _ = started_reaper.set(Arc::clone(&reaper));
    let running = RunningFs { volume: Arc::clone(&volume), fs: Arc::clone(&fs), reaper: Arc::clone(&reaper), posix };
    let _ = mount.running.set(running);
    crate::reports::deletions::follow_retention(mount);
    mount.takeovers.use_reaper(move |slot| reaper.sweep(slot));
    Ok(fs)
}

/// Starts the mailboxes, which replace a missing connection to another host.
pub(super) fn start_mail(mount: &Arc<MountState>, beats: &Arc<Span>, member_id: (Slot, Incarnation)) -> Result<(), NodeError> {
    let mail =
        Mail::new(Arc::clone(beats) as _, mount.sb, mount.volume_id, member_id, Arc::clone(&mount.peers), Arc::clone(mount.host.gate()));
    let s = Arc::clone(mount);
    spawn("luna-mail", move || mail.run(&s.stop, |interval| s.host.changes.pause(interval)))
}

/// Starts the other threads. The channel reports when all group headers have been read.
pub(super) fn start_background(mount: &Arc<MountState>) -> Result<Receiver<()>, NodeError> {
    let s = Arc::clone(mount);
    spawn("luna-size", move || crate::luns::grow::follow_size(&s))?;
    let s = Arc::clone(mount);
    spawn("luna-map", move || crate::luns::map::follow(&s))?;
    let s = Arc::clone(mount);
    spawn("luna-mover", move || luna_dlm::in_background(|| crate::luns::background::run(&s)))?;
    let s = Arc::clone(mount);
    spawn("luna-scrub", move || luna_dlm::in_background(|| crate::luns::scrub::run(&s)))?;
    let s = Arc::clone(mount);
    spawn("luna-lost-names", move || luna_dlm::in_background(|| crate::reports::lost_names::run(&s)))?;
    let s = Arc::clone(mount);
    spawn("luna-activity", move || luna_dlm::in_background(|| crate::reports::exchange::run(&s)))?;
    let s = Arc::clone(mount);
    let (read_tx, read_rx) = unbounded();
    spawn("luna-space", move || crate::reports::space::run(&s, &read_tx))?;
    Ok(read_rx)
}

pub(super) fn fuse_options(o: &MountOptions) -> FuseOptions {
    FuseOptions {
        suid: !o.nosuid,
        dev: !o.nodev,
        exec: !o.noexec,
        follow: !o.nosymfollow,
        read_only: o.read_only,
        source: o.source.clone(),
        security_options: o.security_options.clone(),
        lanes: o.lanes,
        ..FuseOptions::default()
    }
}

/// Gives the journal of this host its space on a thin LUN, if it has none yet. It is used without that if the LUN is full already.
fn provide_space(mount: &MountState, beats: &Arc<Span>, (id, region, slot): (VolumeId, (BlockNo, u64), Slot)) {
    let gate = mount.host.gate();
    if gate.wait_until_open().is_err() {
        return;
    }
    // the disk for heartbeats does not wait for space
    let disk = gate.guard_at_once(Arc::clone(beats) as _);
    let begun = now_ms();
    match luna_journal::provide_space(&*disk, id, region, slot) {
        Ok(false) => {}
        Ok(true) => tracing::info!(ms = now_ms() - begun, "the journal of this slot is now fully provisioned on the LUN"),
        Err(error) => {
            tracing::warn!(%error, "the journal is not fully provisioned; if the LUN runs out of space, all changes on this host will wait")
        }
    }
}

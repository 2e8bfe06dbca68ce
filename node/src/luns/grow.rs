//! Grows the volume to the size of its LUN while all hosts use it.
//!
//! 1. Each host announces in its heartbeat how large it sees the LUN. If another host sees a larger LUN, it reads the size again. Nothing
//!    is changed before all members see the new size.
//! 2. The growing host writes a superblock with the new size, then a record with the version of this superblock. Every host that reads the
//!    record uses the new superblock, so it accepts block addresses up to the new end, and announces this in its heartbeat.
//! 3. When all members have done that, the last allocation group gets its missing blocks, new groups are created, and a second superblock
//!    and record make them known.
//!
//! Invariants: no host uses a block address that another member would reject. If the host stops in the middle, the volume is valid, and the
//! next `luna grow` continues. A lock (`lock_names::shape`) allows only one growing host at a time. `luna_format::geometry` computes the layout.

use crate::cluster::host::{RouterInput, now_ms};
use crate::luns::error::ChangeError;
use crate::reports::history::tell;
use crate::state::MountState;
use luna_cluster::{Input, KnownSize};
use luna_format::cluster::EVENT_GROWN;
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_U64, geometry};
use luna_fs::Volume;
use luna_fs::metadata::alloc;
use luna_label::{copies, groups, superblock};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Interval for reading what the other members announce.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval for reading the size of the LUN.
const SIZE_CHECK_MS: u64 = 2000;
/// Time limit for a host to see the new size of the LUN, or to use a new superblock.
const MEMBER_TIMEOUT_MS: u64 = 30_000;
/// After this time the record is proposed again.
const REPEAT_MS: u64 = 1000;

/// Announces the size of the LUN to the other hosts and uses newer superblocks, until the mount ends.
pub(crate) fn follow_size(mount: &MountState) {
    let mut checked = now_ms();
    // An evicted host can no longer read the LUN.
    while !mount.is_stopping() && !mount.host.gate().is_closed_forever() {
        if let Some(v) = mount.volume() {
            // A new connection to an NBD server may also report a new size.
            let lun_mib = mib(v.disk.geometry().size_bytes);
            mount.announce(|known| {
                known.lun_mib = lun_mib;
                known.shape = mount.superblock_version.load(Ordering::Acquire);
            });
            mount.label.follow(&mount.host, v);
            let shape = mount.host.inspect(|c, _, _| c.settings().shape);
            if shape > mount.superblock_version.load(Ordering::Acquire)
                && let Err(e) = adopt_superblock(mount, v)
            {
                tracing::warn!(error = e.to_string(), "the volume has grown, but this host cannot use the new size yet");
            }
            if now_ms() >= checked + SIZE_CHECK_MS {
                let largest = mount.host.inspect(|c, _, _| c.member_reports().iter().map(|(_, known, _)| known.lun_mib).max()).unwrap_or(0);
                // Rescan only while another host sees a larger LUN: if a path fails during a rescan, the kernel loses the size of the
                // device.
                let _ = v.disk.refresh_size(largest > lun_mib, v.sb().total_blocks * BLOCK_U64);
                checked = now_ms();
            }
            let announced = *mount.known_size.lock();
            if announced.shape >= shape && announced.lun_mib == mib(v.disk.geometry().size_bytes) {
                let until_check = Duration::from_millis((checked + SIZE_CHECK_MS).saturating_sub(now_ms()));
                mount.host.changes.pause_at_most(POLL_INTERVAL, until_check);
                continue;
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn mib(bytes: u64) -> u32 {
    u32::try_from(bytes >> 20).unwrap_or(u32::MAX)
}

/// Reads the newest superblock and uses it from now on.
fn adopt_superblock(mount: &MountState, v: &Volume) -> Result<(), ChangeError> {
    let (_, version, sb) = superblock::newest_superblock(&*v.disk)?;
    let want = sb.total_blocks * BLOCK_U64;
    let have = v.disk.geometry().size_bytes;
    if want > have {
        let _ = v.disk.refresh_size(true, 0);
        return Err(ChangeError::SmallerHere { want, have });
    }
    v.use_grown_layout(&sb);
    // Without their headers, the new groups would count as full.
    luna_fs::volume::refresh_hints(v);
    let _ = v.disk.refresh_size(false, want);
    mount.superblock_version.store(u32::try_from(version).unwrap_or(u32::MAX), Ordering::Release);
    Ok(())
}

/// Steps 1 to 3, for a caller that has the lock `lock_names::shape`.
pub(crate) fn use_new_size(mount: &MountState, v: &Volume) -> Result<(), ChangeError> {
    let bytes = v.disk.refresh_size(true, 0).map_err(ChangeError::ReadSize)?;
    // `follow_size` must tell the other hosts.
    mount.host.changes.announce();
    // An interrupted run may have written only some of the superblock copies.
    copies::make_equal(&*v.disk, &mut |_, _| {})?;
    let (_, version, old) = superblock::newest_superblock(&*v.disk)?;
    let new = geometry::grown(&old, bytes).unwrap_or(old);
    let end = mib(new.total_blocks * BLOCK_U64);
    wait_for_members(mount, &|s| s.lun_mib >= end, &|name, s| ChangeError::SmallerThere {
        name: name.into(),
        their_mib: s.lun_mib,
        own_mib: end,
    })?;
    let known = Superblock { ag_count: old.ag_count, ..new };
    let publish = |sb: &Superblock| copies::publish(&*v.disk, sb);
    wait_for_superblock(mount, if known == old { version } else { publish(&known)? })?;
    v.run(|tx| alloc::extend(tx, old.ag_count - 1)).and_then(|()| v.checkpoint())?;
    let tell_size = || tell(mount, EVENT_GROWN, new.groups_end() * BLOCK_U64, "", "the volume has grown");
    if new.ag_count == old.ag_count {
        if new.groups_end() > old.groups_end() {
            tell_size();
        }
        return Ok(());
    }
    groups::add_groups(&*v.disk, v.id, &new, old.ag_count..new.ag_count)?;
    let version = publish(&new)?;
    // Report it now: the volume has this size even if this host fails immediately.
    tell_size();
    wait_for_superblock(mount, version)
}

/// Publishes this version of the superblock in a record, and waits until every member uses it or a newer one.
fn wait_for_superblock(mount: &MountState, version: u64) -> Result<(), ChangeError> {
    let value = u32::try_from(version).map_err(ChangeError::SuperblockVersion)?;
    let begun = now_ms();
    let mut next = begun;
    loop {
        let (all, shape) = mount.host.inspect(|c, _, _| (c.member_reports(), c.settings().shape));
        let Some((name, ..)) = all.iter().find(|(_, known, _)| known.shape < value) else { return Ok(()) };
        if now_ms() > begun + MEMBER_TIMEOUT_MS {
            return Err(ChangeError::OldSize(name.clone()));
        }
        if shape < value && now_ms() >= next {
            next = now_ms() + REPEAT_MS;
            mount.host.post(RouterInput::Cluster(Input::Set { key: "shape", value }));
        }
        std::thread::sleep(POLL_INTERVAL / 10);
    }
}

/// Waits until `is_ready` is true for every member. `error` makes the message for a member that is not ready in time.
fn wait_for_members(
    mount: &MountState,
    is_ready: &dyn Fn(KnownSize) -> bool,
    error: &dyn Fn(&str, KnownSize) -> ChangeError,
) -> Result<(), ChangeError> {
    let begun = now_ms();
    loop {
        let all = mount.host.inspect(|c, _, _| c.member_reports());
        let Some((name, known_size, _)) = all.iter().find(|(_, known, _)| !is_ready(*known)) else { return Ok(()) };
        if now_ms() > begun + MEMBER_TIMEOUT_MS {
            let is_silent = mount.host.inspect(|c, _, _| c.silent().contains(name));
            return Err(if is_silent { ChangeError::SilentHost(name.clone()) } else { error(name, *known_size) });
        }
        std::thread::sleep(POLL_INTERVAL / 10);
    }
}

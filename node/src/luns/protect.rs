//! Keeps up to date what protects a volume against accidents: the protective MBR on each LUN, the superblock copies in group headers, and
//! the backups of the map. Volumes of earlier releases get all of these at their first mount.
//!
//! Invariants: each is written only if it is missing or out of date, and only under the lock `lock_names::shape`, so the superblock and the
//! map cannot change meanwhile. A LUN that another format has claimed is left to `luna fsck`.

use crate::state::MountState;
use crossbeam_channel::Sender;
use luna_dlm::Mode;
use luna_format::group_copy::{self, GroupCopy};
use luna_format::map::Map;
use luna_format::mbr;
use luna_fs::Volume;
use luna_fs::metadata::{alloc, lock_names};
use luna_label::head::{Head, erase_backup_gpt};
use luna_label::superblock::newest_superblock;
use luna_label::traces::Grid;
use luna_label::{copies, luns, map_backup};
use luna_lun::Disk;
use luna_lun::span::Span;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Interval for checking whether the volume has changed. This reads nothing from the LUN.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Pause after a failure, for example on a full thin-provisioned LUN.
const RETRY_INTERVAL: Duration = Duration::from_mins(1);

/// How long a command waits for the lock `MountState::layout_change`, which an update may hold for a moment.
pub(crate) const MAX_UPDATE_TIME: Duration = Duration::from_secs(1);

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The properties of the volume on which the protection depends.
#[derive(PartialEq, Eq)]
struct Inputs {
    map_version: u64,
    superblock_version: u32,
    level: u32,
    retention_seconds: u32,
    label: String,
}

/// One thing that is missing.
enum Task {
    /// The superblock has no MBR, or `wipefs` has erased it from the first copy.
    Superblock,
    /// The same on a LUN that does not have the front.
    FirstBlock(Arc<dyn Disk>),
    MapBackup(Arc<dyn Disk>),
    GroupCopy(u64),
}

/// Runs on each host until the mount ends. Drops `first_pass` when the volume has been examined once.
pub(crate) fn follow(mount: &MountState, first_pass: Sender<()>) {
    let Some(data) = mount.data.get() else { return };
    let Some(volume) = mount.volume() else { return };
    let mut first_pass = Some(first_pass);
    let mut done = None;
    let mut next_try = Instant::now();
    while !mount.options.read_only && !mount.is_leaving() && !mount.host.gate().is_closed_forever() {
        let settings = mount.host.inspect(|cluster, _, _| *cluster.settings());
        let map_version = data.map().map_or(0, |map| map.version);
        let retention_seconds = mount.host.inspect(|cluster, _, _| cluster.retention_seconds());
        let label = mount.label.text(&mount.sb);
        let inputs = Inputs { map_version, superblock_version: settings.shape, level: settings.level, retention_seconds, label };
        let is_pending = done.as_ref() != Some(&inputs);
        if is_pending && Instant::now() >= next_try {
            match try_update(mount, volume, data) {
                Ok(true) => done = Some(inputs),
                Ok(false) => {}
                Err(error) => {
                    report(mount, &*error);
                    next_try = Instant::now() + RETRY_INTERVAL;
                    drop(first_pass.take());
                }
            }
        }
        if done.is_some() {
            drop(first_pass.take());
        }
        if is_pending {
            std::thread::sleep(POLL_INTERVAL);
        } else {
            mount.host.changes.pause(POLL_INTERVAL);
        }
    }
}

/// Updates the protection for a command that has changed the volume and still holds the lock. A failure does not undo that change.
pub(crate) fn update(mount: &MountState) {
    if let Some(data) = mount.data.get()
        && let Some(volume) = mount.volume()
        && let Err(error) = write_missing(mount, volume, data)
    {
        report(mount, &*error);
    }
}

fn report(mount: &MountState, error: &dyn std::error::Error) {
    if !mount.is_leaving() {
        tracing::warn!(%error, "cannot update the protective MBR or the backups of the superblock and the map; will try again");
    }
}

/// Returns false if something is missing, but another host or command holds the lock.
fn try_update(mount: &MountState, volume: &Volume, data: &Span) -> Result<bool> {
    if missing(mount, data, &current_copy(mount, data)?)?.is_empty() {
        return Ok(true);
    }
    let Some(_local_lock) = mount.layout_change.try_lock().filter(|_| !mount.is_leaving()) else { return Ok(false) };
    let Ok(_cluster_lock) = volume.locks.try_want(&lock_names::shape(), Mode::Ex) else { return Ok(false) };
    write_missing(mount, volume, data).map(|()| true)
}

fn current_copy(mount: &MountState, data: &Span) -> Result<GroupCopy> {
    let (_, version, sb) = newest_superblock(data)?;
    let level = mount.host.inspect(|cluster, _, _| cluster.settings().level);
    let retention_seconds = mount.host.inspect(|cluster, _, _| cluster.retention_seconds());
    let is_linear = data.map().is_none_or(|map| map_backup::is_linear(&map));
    Ok(GroupCopy { sb: mbr::added_to(&sb), version, level, retention_seconds, is_linear })
}

fn missing(mount: &MountState, data: &Span, copy: &GroupCopy) -> Result<Vec<Task>> {
    let map = data.map();
    let mut tasks = Vec::new();
    // The end of the move changes the map, and so brings this host back here.
    if map.as_ref().is_some_and(|map| map.is_moving()) || copy.sb.is_under_repair() {
        return Ok(tasks);
    }
    if matches!(Head::read(data), Ok(Head::Superblock { has_mbr: false } | Head::Wiped)) {
        tasks.push(Task::Superblock);
    }
    if let Some(map) = &map {
        for lun in luns_without_front(data, map) {
            if matches!(Head::read(&*lun)?, Head::Superblock { has_mbr: false } | Head::Wiped | Head::Damaged) {
                tasks.push(Task::FirstBlock(Arc::clone(&lun)));
            }
            if !map_backup::read(&*lun, mount.volume_id, &copy.sb)?.contains(map) {
                tasks.push(Task::MapBackup(lun));
            }
        }
    }
    let grid = Grid::of(mount.volume_id, &copy.sb);
    for group in group_copy::groups(&mount.volume().map_or(copy.sb, |volume| *volume.sb())) {
        // A damaged header is left to fsck.
        if grid.header(data, group)?.is_some_and(|header| !copy.is_in(&header.block)) {
            tasks.push(Task::GroupCopy(group));
        }
    }
    Ok(tasks)
}

fn luns_without_front(data: &Span, map: &Map) -> Vec<Arc<dyn Disk>> {
    let numbers = map.used_luns().filter(|number| *number != usize::from(map.front.first.lun));
    numbers.filter_map(|number| data.lun(number)).map(|lun| lun.disk).collect()
}

fn write_missing(mount: &MountState, volume: &Volume, data: &Span) -> Result<()> {
    // The previous holder of the lock may have published a map that this host does not use yet. Its arrival starts another pass.
    if data.map().map_or(0, |map| map.version) != mount.host.inspect(|cluster, _, _| cluster.map().version) {
        return Ok(());
    }
    let copy = current_copy(mount, data)?;
    let mut has_changed_groups = false;
    for task in missing(mount, data, &copy)? {
        match task {
            Task::Superblock => {
                let front = data.map().map_or(0, |map| usize::from(map.front.first.lun));
                after_thaw(data, || data.lun(front).map_or(Ok(()), |lun| erase_backup_gpt(&*lun.disk)))?;
                copies::publish(data, &copy.sb)?;
            }
            Task::FirstBlock(lun) => after_thaw(data, || luns::finish(&*lun, mount.volume_id, &copy.sb))?,
            Task::MapBackup(lun) => {
                after_thaw(data, || data.map().map_or(Ok(()), |map| map_backup::write(&*lun, mount.volume_id, &copy.sb, &map)))?
            }
            Task::GroupCopy(group) => {
                volume.run(|tx| alloc::store_superblock_copy(tx, group, &copy))?;
                has_changed_groups = true;
            }
        }
    }
    if has_changed_groups {
        // The copies are needed precisely when the journals are lost.
        volume.checkpoint()?;
    }
    Ok(())
}

/// Runs a write that goes directly to one LUN, and so would get past the barrier of `luna freeze`.
fn after_thaw<T>(data: &Span, write: impl FnOnce() -> T) -> T {
    let _no_freeze = data.pin_for_write();
    write()
}

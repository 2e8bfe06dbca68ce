//! Follows the map of a volume over several LUNs (`luna_format::map`).
//!
//! When a record makes a new map valid, each host opens the LUNs that it names, routes all new requests by it, waits for the earlier ones
//! to complete, and announces this in its heartbeat. Only when all hosts have done so can the next map become valid. No application I/O
//! waits for any of this.

use crate::cluster::host::{RouterInput, now_ms};
use crate::devices::claim;
use crate::devices::luns::HeldLun;
use crate::error::NodeError;
use crate::luns::error::ChangeError;
use crate::state::MountState;
use luna_cluster::Input;
use luna_format::BLOCK_U64;
use luna_format::cluster::MapState;
use luna_format::map::{LUN_EMPTY, LUN_KNOWN, LUN_NONE, LunEntry, Map};
use luna_fs::Volume;
use luna_label::luns::{locate, read_map};
use luna_label::superblock::newest_superblock;
use luna_lun::Lun;
use luna_lun::span::Span;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Interval for checking which map is valid, while maps follow each other.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The next map of a change comes within this time, unless data is copied for it.
const CHANGING_MS: u64 = 2000;
/// The interval at other times.
const IDLE_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before something that has failed is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// What this host has announced.
#[derive(Default)]
struct Announced {
    version: u64,
    /// LUNs that this host can use, in the size that the map says (bit = number).
    luns: u32,
    checked_ms: u64,
}

/// Runs until the mount ends.
pub(crate) fn follow(mount: &MountState) {
    let Some(data) = mount.data.get() else { return };
    let mut reported = String::new();
    let mut announced = Announced::default();
    while !mount.is_stopping() && !mount.host.gate().is_closed_forever() {
        match step(mount, data, &mut announced) {
            Ok(()) => {
                let is_changing =
                    data.map().is_some_and(|m| m.version != announced.version || now_ms() < announced.checked_ms + CHANGING_MS);
                if is_changing {
                    std::thread::sleep(POLL_INTERVAL);
                } else {
                    mount.host.changes.pause(IDLE_INTERVAL);
                }
            }
            Err(error) => {
                let error = error.to_string();
                if reported != error {
                    tracing::warn!(error, "this host cannot use the new map of the volume yet; trying again");
                    reported = error;
                }
                std::thread::sleep(RETRY_INTERVAL);
            }
        }
    }
}

fn step(mount: &MountState, data: &Arc<Span>, announced: &mut Announced) -> Result<(), ChangeError> {
    let valid = mount.host.inspect(|c, _, _| c.map());
    let now = data.map();
    let version = now.as_ref().map_or(0, |map| map.version);
    if valid.version > version {
        return adopt(mount, data, now.as_deref(), &valid);
    }
    let Some(map) = now else { return Ok(()) };
    close_removed(mount, data, &map);
    let is_wanted = |l: &LunEntry| l.is_used() || l.state == LUN_KNOWN;
    let wanted = (0..map.luns.len()).filter(|n| is_wanted(&map.luns[*n])).fold(0, |all, n| all | 1 << n);
    if announced.version == version && (announced.luns == wanted || now_ms() < announced.checked_ms + RETRY_INTERVAL.as_millis() as u64) {
        return Ok(());
    }
    let mut luns = 0;
    let mut failed = Ok(());
    for (n, entry) in map.luns.iter().enumerate().filter(|(_, l)| is_wanted(l)) {
        if data.lun(n).is_none() {
            failed = failed.and(open_lun(mount, n, entry));
        }
        let is_large = |lun: &Lun| {
            let size = |rescan| lun.disk.refresh_size(rescan, 0).unwrap_or(0);
            size(false) >= entry.blocks * BLOCK_U64 || size(true) >= entry.blocks * BLOCK_U64
        };
        if data.lun(n).is_some_and(|lun| is_large(&lun)) {
            luns |= 1 << n;
        }
    }
    *announced = Announced { version, luns, checked_ms: now_ms() };
    mount.announce(|known| {
        known.map = version as u32;
        known.luns = luns;
    });
    failed
}

/// Uses the valid map from now on.
fn adopt(mount: &MountState, data: &Arc<Span>, now: Option<&Map>, valid: &MapState) -> Result<(), ChangeError> {
    let beats = mount.cluster_disk.span();
    let next = read_map(&*beats, mount.volume_id, &mount.sb, valid)?;
    let follows = match now {
        Some(now) => now.may_follow(&next),
        None => {
            // The volume may have grown since it was mounted.
            let (_, _, sb) = newest_superblock(&**data)?;
            Map::of_one_lun(&sb, "").entries == next.entries && valid.version == 1
        }
    };
    if !follows {
        // Continuing with the old map could overwrite other data.
        let version = now.map_or(0, |m| m.version);
        let reason = ChangeError::MissedMap { version, valid: valid.version };
        mount.host.post(RouterInput::Cluster(Input::Withdraw { reason: reason.to_string() }));
        return Err(reason);
    }
    for (n, entry) in next.luns.iter().enumerate().filter(|(_, l)| l.state != LUN_NONE) {
        // The number of a LUN that was removed can belong to another one now.
        if mount.luns.get(n).is_some_and(|lun| lun.id != entry.id) {
            close(mount, data, n);
        }
        if data.lun(n).is_none() && entry.is_used() {
            open_lun(mount, n, entry)?;
        }
    }
    let next = Arc::new(next);
    let begun = now_ms();
    beats.adopt(Arc::clone(&next));
    data.adopt(Arc::clone(&next));
    // Direct mappings pin the earlier map.
    mount.disks.wake_watcher();
    let is_settled = || beats.is_settled() && data.is_settled();
    while !is_settled() && !mount.is_stopping() {
        std::thread::sleep(Duration::from_millis(1));
    }
    let empty = (0..next.luns.len()).filter(|n| next.luns[*n].state == LUN_EMPTY);
    empty.filter_map(|n| mount.luns.get(n)).for_each(|lun| lun.set_left());
    mount.migration.progress.lock().note(&next);
    // Opening the LUNs and draining the I/O may have taken long since the record.
    mount.host.changes.announce();
    tracing::debug!(version = next.version, ms = now_ms() - begun, "this host uses the new map");
    // The next step announces which LUNs this host can use.
    mount.announce(|known| {
        known.map = next.version as u32;
        known.luns = 0;
    });
    if let Some(volume) = mount.volume()
        && count_unmapped(volume, &next)
    {
        luna_fs::volume::refresh_hints(volume);
    }
    Ok(())
}

/// Records how many blocks are not mapped to any LUN, so that statfs excludes them. Returns whether that number has changed.
pub(crate) fn count_unmapped(volume: &Volume, map: &Map) -> bool {
    let gone = map.entries.iter().filter(|e| !e.is_placed()).count() as u64 * map.chunk_blocks();
    volume.unmapped_blocks.swap(gone, Ordering::Relaxed) != gone
}

/// The valid map of a host that has just joined; `None` if there is none. It may be newer than the one that the host has read at first, so
/// LUNs may have been added or removed. `disk` reads the front.
pub(crate) fn current(mount: &MountState, disk: &Arc<Span>) -> Result<Option<Arc<Map>>, NodeError> {
    let state = mount.host.inspect(|c, _, _| c.map());
    if state.version == 0 {
        return Ok(None);
    }
    let map = read_map(&**disk, mount.volume_id, &mount.sb, &state)?;
    for (n, entry) in map.luns.iter().enumerate() {
        match mount.luns.get(n) {
            // It is closed later: this host still sends its heartbeats by the earlier map.
            Some(lun) if !entry.is_used() => lun.set_left(),
            Some(lun) if lun.id != entry.id => mount.luns.remove(n),
            _ => {}
        }
        if mount.luns.get(n).is_none() && entry.is_used() {
            mount.luns.insert(n, claim_lun(mount, n, entry).map_err(|error| NodeError::Refused(error.to_string()))?);
        }
    }
    Ok(Some(Arc::new(map)))
}

/// Finds a LUN by its identity, claims it and opens it.
fn open_lun(mount: &MountState, number: usize, entry: &LunEntry) -> Result<(), ChangeError> {
    let open = hold_lun(mount, number, claim_lun(mount, number, entry)?)?;
    use_lun(mount, number, open)
}

fn claim_lun(mount: &MountState, number: usize, entry: &LunEntry) -> Result<Arc<HeldLun>, ChangeError> {
    let spec = locate(entry, &mount.options.more_luns)?;
    let spec = spec.ok_or_else(|| ChangeError::Missing { number, name: entry.name() })?;
    let beats = mount.cluster_disk.span();
    let scan = claim::scan_members(&*beats, mount.volume_id, &mount.sb, &mount.options.name)?;
    let lun = HeldLun::take(&mount.options, (&spec, entry.id), (&*beats, &scan), mount.context, mount.luns.has_watchdog());
    let lun = lun.map_err(|source| ChangeError::ClaimListed { number, spec, source: Box::new(source) })?;
    lun.set_found(mount.volume_id)?;
    Ok(lun)
}

/// Connections to a LUN: for the file system, and for the blocks of the cluster.
pub(crate) type OpenLun = [Lun; 2];

/// Opens the connections to a LUN that this host has claimed. [`close_unused`] gives it up, if no map names it.
pub(crate) fn hold_lun(mount: &MountState, number: usize, lun: Arc<HeldLun>) -> Result<OpenLun, ChangeError> {
    let Some(member_id) = mount.member_id.get() else { return Err(ChangeError::NotMember) };
    lun.attachment.start_watchers(&mount.host, &mount.cluster_disk, mount.context).map_err(ChangeError::Thread)?;
    let gated = lun.open(&mount.options, *member_id, Some(Arc::clone(mount.host.gate())))?;
    let plain = lun.open(&mount.options, *member_id, None)?;
    mount.luns.insert(number, lun);
    Ok([gated, plain])
}

/// Lets the map route this host's requests to the LUN. A volume without a map would mistake it for part of its only LUN.
pub(crate) fn use_lun(mount: &MountState, number: usize, [gated, plain]: OpenLun) -> Result<(), ChangeError> {
    let Some(data) = mount.data.get() else { return Err(ChangeError::NotMember) };
    if let Some((resumption, lun)) = mount.resumption.get().zip(mount.luns.get(number)) {
        resumption.note_new_lun(lun.spec.to_string());
    }
    mount.cluster_disk.span().set_lun(number, Some(plain));
    data.set_lun(number, Some(gated));
    Ok(())
}

/// Closes the LUNs that were removed from the volume, unless this host is changing the map and may be about to add them.
fn close_removed(mount: &MountState, data: &Arc<Span>, map: &Map) {
    let is_removed = (0..map.luns.len()).any(|n| is_removed(mount, map, n));
    if let Some(_idle) = is_removed.then(|| mount.layout_change.try_lock()).flatten() {
        close_unused(mount, data, map);
    }
}

/// Closes the LUNs that are not in the map.
pub(crate) fn close_unused(mount: &MountState, data: &Arc<Span>, map: &Map) {
    (0..map.luns.len()).filter(|n| is_removed(mount, map, *n)).for_each(|n| close(mount, data, n));
}

fn is_removed(mount: &MountState, map: &Map, number: usize) -> bool {
    map.luns[number].state == LUN_NONE && mount.luns.get(number).is_some()
}

fn close(mount: &MountState, data: &Arc<Span>, number: usize) {
    data.set_lun(number, None);
    mount.cluster_disk.span().set_lun(number, None);
    mount.luns.remove(number);
}

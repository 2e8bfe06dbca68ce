//! Follows the map of a volume over several LUNs (`luna_format::map`).
//!
//! When a record makes a new map valid, each host opens the LUNs that it names, sends all new requests by it, waits until the earlier ones
//! are over, and announces this in its heartbeat. Only when all hosts have done so can the next map become valid. No request of a program
//! waits for any of this.

use crate::cluster::host::{RouterInput, now_ms};
use crate::devices::claim;
use crate::devices::luns::HeldLun;
use crate::error::NodeError;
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
const TICK: Duration = Duration::from_millis(10);
/// The next map of a change comes within this time, unless data is copied for it.
const CHANGING_MS: u64 = 2000;
/// The interval at other times.
const IDLE: Duration = Duration::from_millis(100);
/// Delay before something that has failed is tried again.
const RETRY: Duration = Duration::from_millis(500);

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
    let (mut reported, mut announced) = (String::new(), Announced::default());
    while !mount.is_stopping() && !mount.host.gate().is_closed_forever() {
        match step(mount, data, &mut announced) {
            Ok(()) => {
                let is_changing =
                    data.map().is_some_and(|m| m.version != announced.version || now_ms() < announced.checked_ms + CHANGING_MS);
                std::thread::sleep(if is_changing { TICK } else { IDLE });
            }
            Err(error) => {
                if reported != error {
                    tracing::warn!(error, "this host cannot use the new map of the volume yet; trying again");
                    reported = error;
                }
                std::thread::sleep(RETRY);
            }
        }
    }
}

fn step(mount: &MountState, data: &Arc<Span>, announced: &mut Announced) -> Result<(), String> {
    let valid = mount.host.inspect(|c, _, _| c.map());
    let now = data.map();
    let version = now.as_ref().map_or(0, |map| map.version);
    if valid.version > version {
        return adopt(mount, data, now.as_deref(), &valid);
    }
    let Some(map) = now else { return Ok(()) };
    close_left(mount, data, &map);
    let is_wanted = |l: &LunEntry| l.is_used() || l.state == LUN_KNOWN;
    let wanted = (0..map.luns.len()).filter(|n| is_wanted(&map.luns[*n])).fold(0, |all, n| all | 1 << n);
    if announced.version == version && (announced.luns == wanted || now_ms() < announced.checked_ms + RETRY.as_millis() as u64) {
        return Ok(());
    }
    let (mut luns, mut failed) = (0, Ok(()));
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
    mount.announce(|known| (known.map, known.luns) = (version as u32, luns));
    failed
}

/// Uses the valid map from now on.
fn adopt(mount: &MountState, data: &Arc<Span>, now: Option<&Map>, valid: &MapState) -> Result<(), String> {
    let beats = mount.cluster_disk.span();
    let next = read_map(&*beats, mount.volume_id, &mount.sb, valid).map_err(|e| e.to_string())?;
    let follows = match now {
        Some(now) => now.may_follow(&next),
        None => {
            // the volume may have grown since it was mounted
            let (_, _, sb) = newest_superblock(&**data).map_err(|e| e.to_string())?;
            Map::of_one_lun(&sb, "").entries == next.entries && valid.version == 1
        }
    };
    if !follows {
        // to go on would mean to write where other data is
        let version = now.map_or(0, |m| m.version);
        let reason = format!("the map of the volume changed from version {version} to {} without this host", valid.version);
        mount.host.post(RouterInput::Cluster(Input::Withdraw { reason: reason.clone() }));
        return Err(reason);
    }
    for (n, entry) in next.luns.iter().enumerate().filter(|(_, l)| l.state != LUN_NONE) {
        // the number of a LUN that was removed can belong to another one now
        if mount.luns.get(n).is_some_and(|lun| lun.id != entry.id) {
            close(mount, data, n);
        }
        if data.lun(n).is_none() && entry.is_used() {
            open_lun(mount, n, entry)?;
        }
    }
    let (next, begun) = (Arc::new(next), now_ms());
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
    mount.progress.lock().note(&next);
    tracing::debug!(version = next.version, ms = now_ms() - begun, "this host uses the new map");
    // which LUNs it can use is announced by the next step
    mount.announce(|known| (known.map, known.luns) = (next.version as u32, 0));
    if let Some(volume) = mount.volume()
        && count_gone(volume, &next)
    {
        luna_fs::volume::refresh_hints(volume);
    }
    Ok(())
}

/// Space without a place on a LUN does not count in statfs. True: there is another amount of it than before.
pub(crate) fn count_gone(volume: &Volume, map: &Map) -> bool {
    let gone = map.entries.iter().filter(|e| !e.is_placed()).count() as u64 * map.chunk_blocks();
    volume.gone_blocks.swap(gone, Ordering::Relaxed) != gone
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
            // it is closed later: this host still sends its heartbeats by the earlier map
            Some(lun) if !entry.is_used() => lun.set_left(),
            Some(lun) if lun.id != entry.id => mount.luns.remove(n),
            _ => {}
        }
        if mount.luns.get(n).is_none() && entry.is_used() {
            mount.luns.insert(n, claim_lun(mount, n, entry).map_err(NodeError::Refused)?);
        }
    }
    Ok(Some(Arc::new(map)))
}

/// Finds a LUN by its identity, claims it and opens it.
fn open_lun(mount: &MountState, number: usize, entry: &LunEntry) -> Result<(), String> {
    let open = hold_lun(mount, number, claim_lun(mount, number, entry)?)?;
    use_lun(mount, number, open)
}

fn claim_lun(mount: &MountState, number: usize, entry: &LunEntry) -> Result<Arc<HeldLun>, String> {
    let spec = locate(entry, &mount.options.more_luns).map_err(|e| e.to_string())?;
    let spec = spec.ok_or_else(|| format!("this host does not find LUN {number}, which another host sees as {}", entry.name()))?;
    let beats = mount.cluster_disk.span();
    let scan = claim::scan_members(&*beats, mount.volume_id, &mount.sb, &mount.options.name).map_err(|e| e.to_string())?;
    let lun = HeldLun::take(&mount.options, (&spec, entry.id), (&*beats, &scan), mount.context, mount.luns.has_watchdog());
    let lun = lun.map_err(|e| format!("LUN {number}, {spec}: {e}"))?;
    lun.set_found(mount.volume_id).map_err(|e| e.to_string())?;
    Ok(lun)
}

/// Connections to a LUN: for the file system, and for the blocks of the cluster.
pub(crate) type OpenLun = [Lun; 2];

/// Opens the connections to a LUN that this host has claimed. [`close_unused`] gives it up, if no map names it.
pub(crate) fn hold_lun(mount: &MountState, number: usize, lun: Arc<HeldLun>) -> Result<OpenLun, String> {
    let Some(member_id) = mount.member_id.get() else { return Err("this host is not a member yet".into()) };
    lun.attachment.start_watchers(&mount.host, &mount.cluster_disk, mount.context).map_err(|e| e.to_string())?;
    let gated = lun.open(&mount.options, *member_id, Some(Arc::clone(mount.host.gate()))).map_err(|e| e.to_string())?;
    let plain = lun.open(&mount.options, *member_id, None).map_err(|e| e.to_string())?;
    mount.luns.insert(number, lun);
    Ok([gated, plain])
}

/// Requests of this host can go to the LUN from now on, as a map says. A volume without a map would take it for a part of its only LUN.
pub(crate) fn use_lun(mount: &MountState, number: usize, [gated, plain]: OpenLun) -> Result<(), String> {
    let Some(data) = mount.data.get() else { return Err("this host is not a member yet".into()) };
    mount.cluster_disk.span().set_lun(number, Some(plain));
    data.set_lun(number, Some(gated));
    Ok(())
}

/// Gives up LUNs that the volume has left. Not while this host changes the map: it may be about to add them.
fn close_left(mount: &MountState, data: &Arc<Span>, map: &Map) {
    let is_left = (0..map.luns.len()).any(|n| is_left(mount, map, n));
    if let Some(_idle) = is_left.then(|| mount.growing.try_lock()).flatten() {
        close_unused(mount, data, map);
    }
}

/// Gives up LUNs that are not in the map.
pub(crate) fn close_unused(mount: &MountState, data: &Arc<Span>, map: &Map) {
    (0..map.luns.len()).filter(|n| is_left(mount, map, *n)).for_each(|n| close(mount, data, n));
}

fn is_left(mount: &MountState, map: &Map, number: usize) -> bool {
    map.luns[number].state == LUN_NONE && mount.luns.get(number).is_some()
}

fn close(mount: &MountState, data: &Arc<Span>, number: usize) {
    data.set_lun(number, None);
    mount.cluster_disk.span().set_lun(number, None);
    mount.luns.remove(number);
}

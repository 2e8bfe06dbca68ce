//! The thread on each host that checks for a pending LUN migration, and runs the [`Mover`] unless another host is doing so.

use crate::luns::changes::{restore_mapped_chunks, use_free_capacity};
use crate::luns::mover::{IDLE_INTERVAL, Mover, Unreadable, has_unused_lun};
use crate::state::MountState;
use luna_dlm::Mode;
use luna_format::map::{LUN_EMPTY, LUN_LEAVING};
use luna_fs::metadata::lock_names;
use std::time::{Duration, Instant};

/// Longest time between two attempts.
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// Runs on each host until the unmount, and carries out pending migrations.
pub(crate) fn run(mount: &MountState) {
    let Some(data) = mount.data.get() else { return };
    let Some(volume) = mount.volume() else { return };
    let mut reported = None;
    let mut next_try = Instant::now();
    let mut pause = IDLE_INTERVAL;
    let mut handled_eviction = mount.host.inspect(|c, _, _| c.map().last_evict);
    let unreadable = Unreadable::default();
    // Scanning a large map is expensive, so the result is kept until the map changes.
    let mut examined_version = 0;
    let mut can_map_more = false;
    let mut has_work = false;
    while !mount.is_leaving() && !mount.host.gate().is_closed_forever() {
        if has_work {
            std::thread::sleep(IDLE_INTERVAL);
        } else {
            mount.host.changes.pause(IDLE_INTERVAL);
        }
        if Instant::now() < next_try {
            continue;
        }
        let Some(map) = data.map().filter(|_| !mount.options.read_only) else { continue };
        let (last_evict, coordinator) = mount.host.inspect(|c, _, _| (c.map().last_evict, c.coordinator()));
        // The failed host may have been about to remove a LUN.
        let may_repair = last_evict > handled_eviction && coordinator == mount.member_id.get().map(|(slot, _)| *slot);
        if examined_version != map.version {
            examined_version = map.version;
            can_map_more = map.entries.iter().any(|e| !e.is_placed()) && map.free_places() > 0;
        }
        has_work = may_repair || can_map_more || map.is_moving() || has_unused_lun(&map);
        if !has_work {
            continue;
        }
        let Some(_local_lock) = mount.layout_change.try_lock() else { continue };
        let Ok(_cluster_lock) = volume.locks.try_want(&lock_names::shape(), Mode::Ex) else { continue };
        let mover = Mover::new(mount, volume, data);
        let repair = || {
            mover.wait_for_hosts(None)?;
            restore_mapped_chunks(volume, &*mover.map()?)
        };
        let result = if may_repair { repair() } else { Ok(()) };
        if result.is_ok() {
            handled_eviction = last_evict;
        }
        let removes = map.luns.iter().any(|l| matches!(l.state, LUN_LEAVING | LUN_EMPTY) && l.into == 0);
        let after = || if removes || can_map_more { use_free_capacity(mount, volume, data) } else { Ok(()) };
        let trouble = result.and_then(|()| mover.run(&unreadable)).and_then(|()| after()).err().filter(|_| !mount.is_leaving());
        let trouble = trouble.map(|error| error.to_string());
        if trouble.is_some() {
            // Back off, because each attempt copies the whole batch again, and the other hosts retry too.
            let hosts = mount.host.inspect(|c, _, _| c.member_reports().len()).max(1);
            pause = (pause * 2).min(MAX_PAUSE * hosts as u32);
            next_try = Instant::now() + pause;
        } else {
            pause = IDLE_INTERVAL;
        }
        mount.migration.progress.lock().trouble.clone_from(&trouble);
        if trouble.is_some() && trouble != reported {
            tracing::warn!(error = trouble, "moving the volume to other LUNs is interrupted; trying again");
            reported = trouble;
        }
    }
}

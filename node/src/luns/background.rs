//! The thread of each host that looks whether something has to move to other LUNs, and starts the [`Mover`] if no other host has.

use crate::luns::changes::{place_again, use_free_places};
use crate::luns::mover::{IDLE, Mover, Unreadable, has_unused_lun};
use crate::state::MountState;
use luna_dlm::Mode;
use luna_format::map::{LUN_EMPTY, LUN_LEAVING};
use luna_fs::metadata::lock_names;
use std::time::{Duration, Instant};

/// Longest time between two attempts.
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// Runs on each host until the mount ends, and moves what has to move.
pub(crate) fn go_on(mount: &MountState) {
    let (Some(data), Some(volume)) = (mount.data.get(), mount.volume()) else { return };
    let (mut reported, mut next_try, mut pause) = (None, Instant::now(), IDLE);
    let mut seen = mount.host.inspect(|c, _, _| c.map().last_evict);
    let unreadable = Unreadable::default();
    // version of the last map that was examined, and whether it has free places for chunks without one
    let mut room = (0, false);
    while !mount.is_leaving() && !mount.host.gate().is_closed_forever() {
        std::thread::sleep(IDLE);
        if Instant::now() < next_try {
            continue;
        }
        let Some(map) = data.map().filter(|_| !mount.options.read_only) else { continue };
        let (last_evict, coordinator) = mount.host.inspect(|c, _, _| (c.map().last_evict, c.coordinator()));
        // the failed host may have been about to remove a LUN
        let may_repair = last_evict > seen && coordinator == mount.member_id.get().map(|me| me.0);
        if room.0 != map.version {
            room = (map.version, map.entries.iter().any(|e| !e.is_placed()) && map.free_places() > 0);
        }
        if !may_repair && !room.1 && !map.is_moving() && !has_unused_lun(&map) {
            continue;
        }
        let Some(_thread) = mount.growing.try_lock() else { continue };
        let Ok(_cluster) = volume.locks.try_want(&lock_names::shape(), Mode::Ex) else { continue };
        let mover = Mover::new(mount, volume, data);
        let repair = || {
            mover.wait_for_hosts(None)?;
            place_again(volume, &*mover.map()?)
        };
        let result = if may_repair { repair() } else { Ok(()) };
        if result.is_ok() {
            seen = last_evict;
        }
        let removes = map.luns.iter().any(|l| matches!(l.state, LUN_LEAVING | LUN_EMPTY) && l.into == 0);
        let after = || if removes || room.1 { use_free_places(mount, volume, data) } else { Ok(()) };
        let trouble = result.and_then(|()| mover.run(&unreadable)).and_then(|()| after()).err().filter(|_| !mount.is_leaving());
        if trouble.is_some() {
            // each attempt copies the whole batch again, and the other hosts try it too
            let hosts = mount.host.inspect(|c, _, _| c.member_reports().len()).max(1);
            pause = (pause * 2).min(MAX_PAUSE * hosts as u32);
            next_try = Instant::now() + pause;
        } else {
            pause = IDLE;
        }
        mount.progress.lock().trouble.clone_from(&trouble);
        if trouble.is_some() && trouble != reported {
            tracing::warn!(error = trouble, "moving the volume to other LUNs is interrupted; trying again");
            reported = trouble;
        }
    }
}

//! The seats on the LUN. Each host writes only its own one, and reads those of the others.

use crate::control::QUIET_TIME;
use crate::layout::{BOARD_AT, SEAT_BYTES, SEATS};
use crate::sealed;
use luna_lun::{Disk, Durability, LunError, Result};
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

/// Hosts work together only if they have the same steps. Raise it when these change.
pub(crate) const STEPS_VERSION: u32 = 1;
/// Interval of the heartbeats, as that of a mount.
pub(crate) const BEAT: Duration = Duration::from_millis(400);

/// What a host says.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Seat {
    pub(crate) version: u32,
    /// Random; names the process.
    pub(crate) id: u64,
    /// Grows with each write.
    pub(crate) counter: u64,
    pub(crate) name: String,
    pub(crate) time_ms: u64,
    /// The number of hosts that this one waits for.
    pub(crate) wanted: Option<u32>,
    /// `true`: a program does the steps of the administrator. `false`: a person. `None`: no one at this host.
    pub(crate) operator: Option<bool>,
    /// Seat and id of the hosts with which this one wants to start. Empty: it waits for more.
    pub(crate) roster: Vec<(u32, u64)>,
    /// The roster is final.
    pub(crate) has_started: bool,
    /// Number of exchanges that this host has begun.
    pub(crate) step: u64,
    /// What it has said in the last two, by the parity of the step.
    pub(crate) notes: [serde_json::Value; 2],
    /// Why it writes no more.
    pub(crate) left: Option<String>,
}

fn offset(place: u32) -> u64 {
    BOARD_AT + u64::from(place % SEATS) * SEAT_BYTES as u64
}

pub(crate) fn read(disk: &dyn Disk, place: u32) -> Result<Option<Seat>> {
    let clean = |seat: Seat| Seat { name: seat.name.replace(char::is_control, "?"), ..seat };
    Ok(sealed::read(disk, offset(place), SEAT_BYTES)?.map(clean))
}

pub(crate) fn write(disk: &dyn Disk, place: u32, seat: &Seat, durability: Durability) -> Result<()> {
    let bytes = sealed::seal(seat);
    if bytes.len() > SEAT_BYTES {
        return Err(LunError::Usage(format!("this host's results take {} bytes, but a slot holds only {SEAT_BYTES}", bytes.len())));
    }
    disk.write_at(&bytes, offset(place), durability)
}

/// All seats that are taken, also by processes that have ended.
pub(crate) fn read_all(disk: &dyn Disk) -> Result<Vec<(u32, Seat)>> {
    (0..SEATS).filter_map(|place| read(disk, place).map(|seat| Some((place, seat?))).transpose()).collect()
}

/// The seats that change within `time`. Returns as soon as there is one.
pub(crate) fn watch(disk: &dyn Disk, time: Duration) -> Result<Vec<Seat>> {
    let begun = Instant::now();
    let first = read_all(disk)?;
    let is_old = |seat: &Seat| first.iter().any(|(_, old)| (old.id, old.counter) == (seat.id, seat.counter));
    loop {
        std::thread::sleep(BEAT * 3);
        let present = read_all(disk)?.into_iter().map(|(_, seat)| seat).filter(|seat| seat.left.is_none());
        let (old, live): (Vec<Seat>, Vec<Seat>) = present.partition(is_old);
        if !live.is_empty() || old.is_empty() || begun.elapsed() >= time {
            return Ok(live);
        }
    }
}

/// The names of the hosts that certify the LUN now. If there is none, no host writes any more without reading the mark first. That takes
/// [`QUIET_TIME`] after a host was killed.
pub fn running_hosts(disk: &dyn Disk) -> Result<Vec<String>> {
    Ok(watch(disk, QUIET_TIME + BEAT * 3)?.into_iter().map(|seat| seat.name).collect())
}

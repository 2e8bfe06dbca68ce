//! The rendezvous area on the LUN. Each host writes only its own slot, and reads the slots of the others.
//!
//! These slots exist only during a run, and are unrelated to the slots of a volume.

use crate::control::WRITE_LEASE;
use crate::layout::{RENDEZVOUS_OFFSET, SLOT_BYTES, SLOT_COUNT};
use crate::sealed;
use luna_lun::{Disk, Durability, LunError, Result};
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

/// Hosts can run together only if they have the same steps. Increment this version when the steps change.
pub(crate) const STEPS_VERSION: u32 = 3;
/// The same interval as a mount uses.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(400);

/// The state that a host publishes. The field names are JSON keys on the LUN, which hosts of other releases read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Slot {
    pub(crate) version: u32,
    /// A random number that identifies the process.
    pub(crate) id: u64,
    /// Incremented with each write, so that other hosts can tell that this one is alive.
    pub(crate) counter: u64,
    pub(crate) name: String,
    pub(crate) time_ms: u64,
    /// The number of hosts that this one waits for.
    #[serde(rename = "wanted")]
    pub(crate) expected_hosts: Option<u32>,
    /// Who performs the manual steps on this host: a program (`true`), the administrator (`false`), or no one.
    pub(crate) operator: Option<bool>,
    /// The slot index and id of each host that this one is ready to start with. Empty while it waits for more hosts.
    pub(crate) roster: Vec<(u32, u64)>,
    /// The roster is final.
    pub(crate) has_started: bool,
    /// Number of exchanges that this host has begun.
    pub(crate) step: u64,
    /// The values of the last two exchanges, indexed by the parity of the step.
    #[serde(rename = "notes")]
    pub(crate) values: [serde_json::Value; 2],
    /// Why this host has stopped writing.
    #[serde(rename = "left")]
    pub(crate) exit_reason: Option<String>,
}

fn offset(index: u32) -> u64 {
    RENDEZVOUS_OFFSET + u64::from(index % SLOT_COUNT) * SLOT_BYTES as u64
}

pub(crate) fn read(disk: &dyn Disk, index: u32) -> Result<Option<Slot>> {
    let clean = |slot: Slot| Slot { name: slot.name.replace(char::is_control, "?"), ..slot };
    Ok(sealed::read(disk, offset(index), SLOT_BYTES)?.map(clean))
}

pub(crate) fn write(disk: &dyn Disk, index: u32, slot: &Slot, durability: Durability) -> Result<()> {
    let bytes = sealed::seal(slot);
    if bytes.len() > SLOT_BYTES {
        return Err(LunError::Usage(format!("this host's results take {} bytes, but a slot holds only {SLOT_BYTES}", bytes.len())));
    }
    disk.write_at(&bytes, offset(index), durability)
}

/// Reads all occupied slots, including those of processes that have exited.
pub(crate) fn read_all(disk: &dyn Disk) -> Result<Vec<(u32, Slot)>> {
    (0..SLOT_COUNT).filter_map(|index| read(disk, index).map(|slot| Some((index, slot?))).transpose()).collect()
}

/// Returns the slots that change within `time`, as soon as there is one.
pub(crate) fn watch(disk: &dyn Disk, time: Duration) -> Result<Vec<Slot>> {
    let begun = Instant::now();
    let first = read_all(disk)?;
    let is_old = |slot: &Slot| first.iter().any(|(_, old)| (old.id, old.counter) == (slot.id, slot.counter));
    loop {
        std::thread::sleep(HEARTBEAT_INTERVAL * 3);
        let present = read_all(disk)?.into_iter().map(|(_, slot)| slot).filter(|slot| slot.exit_reason.is_none());
        let (old, live): (Vec<Slot>, Vec<Slot>) = present.partition(is_old);
        if !live.is_empty() || old.is_empty() || begun.elapsed() >= time {
            return Ok(live);
        }
    }
}

/// The names of the hosts that are certifying the LUN. If there are none, no host will write again without first reading the mark. After
/// a host was killed, it takes [`WRITE_LEASE`] to establish that.
pub fn running_hosts(disk: &dyn Disk) -> Result<Vec<String>> {
    Ok(watch(disk, WRITE_LEASE + HEARTBEAT_INTERVAL * 3)?.into_iter().map(|slot| slot.name).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A renamed field would silently get its default on a host of another release.
    #[test]
    fn a_slot_keeps_its_stored_names() {
        let stored = serde_json::json!({
            "version": 1, "id": 2, "counter": 3, "name": "a", "time_ms": 4, "wanted": 5, "operator": true,
            "roster": [[6, 2]], "has_started": true, "step": 7, "notes": [8, 9], "left": "done",
        });
        let slot: Slot = serde_json::from_value(stored.clone()).expect("a slot");
        assert_eq!(serde_json::json!(slot), stored);
    }
}

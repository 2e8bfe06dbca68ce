//! The progress of a LUN migration, for `luna volume status`.

use crate::cluster::host::now_ms;
use luna_format::map::{LUN_EMPTY, LUN_LEAVING, Map};

/// The progress of a migration, as far as this host has observed it.
#[derive(Default)]
pub(crate) struct Progress {
    /// When the move began, and how many chunks had to move then.
    begun: Option<(u64, u64)>,
    /// When this host began to use the map.
    adopted_ms: u64,
    /// Why this host's last attempt to migrate data failed.
    pub(crate) trouble: Option<String>,
}

/// A map change takes less time, unless something is wrong.
const SLOW_MS: u64 = 3000;

impl Progress {
    pub(crate) fn note(&mut self, map: &Map) {
        let left = chunks_to_move(map);
        self.adopted_ms = now_ms();
        self.trouble = None;
        self.begun =
            if map.is_moving() { Some(self.begun.filter(|(_, chunks)| *chunks >= left).unwrap_or((now_ms(), left))) } else { None };
    }

    /// Part that is done, in thousandths, and the time that the rest will take, in seconds.
    pub(crate) fn of(&self, map: &Map) -> (u64, Option<u64>) {
        if map.luns.iter().any(|l| l.state == LUN_EMPTY) {
            return (1000, None);
        }
        let (since, all) = self.begun.unwrap_or((now_ms(), 0));
        let left = chunks_to_move(map);
        let done = all.saturating_sub(left);
        let rest = (done > 0).then(|| (now_ms() - since) * left / done / 1000);
        // A replacement LUN starts without chunks, so every host can derive the progress from the map, even one that mounted later.
        let replaced = map.luns.iter().filter(|l| l.state == LUN_LEAVING && l.into > 0).map(|l| map.chunks_on(l.into as usize - 1)).sum();
        let done = done.max(replaced);
        ((done * 1000).checked_div(done + left).unwrap_or(0), rest)
    }

    /// Whether hosts that do not use the map yet are worth a mention.
    pub(crate) fn is_slow(&self) -> bool {
        now_ms() > self.adopted_ms + SLOW_MS
    }
}

/// Chunks that are not yet where they will stay.
fn chunks_to_move(map: &Map) -> u64 {
    let is_leaving = |lun: u8| map.luns[usize::from(lun)].state == LUN_LEAVING;
    map.entries.iter().filter(|e| e.is_placed() && is_leaving(e.first.lun)).count() as u64
}

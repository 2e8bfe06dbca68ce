//! A lock on the LUN that only one repair can hold. It uses two blocks and time limits.
//!
//! 1. To acquire the lock, a repair first checks that the heartbeat in [`REPAIR_BEAT_BLOCK`] does not change. Then it writes its own
//!    heartbeat there. If its heartbeat is still there [`Times::wait`] later, it holds the lock.
//! 2. The holder reads the block before each new heartbeat. It may write to the volume for [`Times::hold`] after the *start* of a read that
//!    found its own heartbeat.
//! 3. If another repair overwrites the heartbeat, the holder finds out at its next read, or its time runs out. Both happen before the other
//!    repair may write, because `wait` is longer than `hold`.
//! 4. If a heartbeat took longer than `hold` since the read before it, it may have overwritten the heartbeat of another repair. So the
//!    holder waits as in step 1. In between, the other repair may have changed the volume, and then the decisions of this one are wrong.
//!    Therefore a new holder writes its name into [`REPAIR_HOLDER_BLOCK`], and a late holder continues only if that block still names it.
//!
//! This is Fischer's algorithm for mutual exclusion (Lamport, "A fast mutual exclusion algorithm", 1987, section 1), with a holder that can
//! lose the lock. It uses no slot, register or record of the cluster, because these may be damaged.
//!
//! Invariant: two repairs never write to the volume at the same time. Exception: a write that was sent in time but reaches the disk later
//! than `wait` minus `hold` (times P and D in `docs/internals/recovery.md`). The caller must stop its writes when the time has run out.

use luna_format::cluster::{self, RepairBeat};
use luna_format::superblock::{REPAIR_BEAT_BLOCK, REPAIR_HOLDER_BLOCK};
use luna_format::{BLOCK_U64, Block, BlockNo, VolumeId};
use luna_lun::bad_blocks::read_block as read;
use luna_lun::{Disk, Durability, LunError};

#[cfg(test)]
mod tests;

/// Time limits of the lock, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// Interval between two heartbeats.
    pub beat: u64,
    /// How long a repair may write, from the start of a read that found its own heartbeat.
    pub hold: u64,
    /// How long a repair waits after a heartbeat that may have overwritten another one. Longer than `hold`.
    pub wait: u64,
    /// If a heartbeat does not change for this time, its repair counts as interrupted. If it still runs, it loses the lock; the volume is
    /// safe.
    pub timeout: u64,
}

impl Times {
    /// The production values. Each repair waits two seconds before its first write.
    pub const USUAL: Self = Self { beat: 250, hold: 1_000, wait: 2_000, timeout: 4_000 };
}

/// Time and sleep; simulated in tests.
pub trait Clock: Sync {
    /// Milliseconds since any fixed moment. Includes the time that the host is suspended.
    fn now_ms(&self) -> u64;
    /// Blocks the thread for `ms` milliseconds.
    fn sleep_ms(&self, ms: u64);
}

/// Why a repair does not hold the lock.
#[derive(Debug, thiserror::Error)]
pub enum RepairLockError {
    /// Another repair holds the lock. Contains the name of its host.
    #[error("it is being repaired right now by {0}")]
    Busy(String),
    /// A read or write failed. The next heartbeat may succeed.
    #[error(transparent)]
    Lun(#[from] LunError),
}

/// The lock, held by this repair.
pub struct RepairLock<'a> {
    disk: &'a dyn Disk,
    clock: &'a dyn Clock,
    times: Times,
    id: VolumeId,
    beat: RepairBeat,
    /// The last heartbeat may have overwritten the one of another repair, or may still do so.
    is_late: bool,
}

fn write(disk: &dyn Disk, at: BlockNo, b: &Block) -> Result<(), LunError> {
    disk.write_at(&b.0, at * BLOCK_U64, Durability::Fua)
}

/// Name of the host that wrote a heartbeat, for messages.
fn host_of(b: &Block, id: VolumeId, at: BlockNo) -> String {
    let beat = cluster::read_repair_beat(b, id, at).ok().flatten();
    beat.map_or_else(|| "another host".into(), |b| cluster::untext(&b.name))
}

/// The host that repairs the volume now: its heartbeat changes. Returns immediately if there is no heartbeat, otherwise after up to
/// [`Times::timeout`].
///
/// # Errors
/// If a read fails.
pub fn busy(disk: &dyn Disk, clock: &dyn Clock, times: Times, id: VolumeId) -> Result<Option<String>, LunError> {
    let first = read(disk, REPAIR_BEAT_BLOCK)?;
    let begun = clock.now_ms();
    while !first.is_zero() && clock.now_ms() < begun + times.timeout {
        clock.sleep_ms(times.beat);
        let now = read(disk, REPAIR_BEAT_BLOCK)?;
        if now.0 != first.0 {
            return Ok((!now.is_zero()).then(|| host_of(&now, id, REPAIR_BEAT_BLOCK)));
        }
    }
    Ok(None)
}

impl<'a> RepairLock<'a> {
    /// Acquires the lock for the host `name`; `nonce` is random. Also returns until when the repair may write, by `clock`.
    ///
    /// # Errors
    /// [`RepairLockError::Busy`] if another repair holds the lock or was faster.
    pub fn acquire(
        disk: &'a dyn Disk,
        clock: &'a dyn Clock,
        times: Times,
        id: VolumeId,
        (name, nonce): (&str, [u8; 16]),
    ) -> Result<(Self, u64), RepairLockError> {
        if let Some(who) = busy(disk, clock, times, id)? {
            return Err(RepairLockError::Busy(who));
        }
        let beat = RepairBeat { nonce, counter: 1, name: cluster::text(name) };
        let mut hold = Self { disk, clock, times, id, beat, is_late: true };
        hold.write_heartbeat(REPAIR_BEAT_BLOCK)?;
        let until = hold.wait_until_exclusive()?;
        hold.write_heartbeat(REPAIR_HOLDER_BLOCK)?;
        hold.is_late = false;
        Ok((hold, until))
    }

    fn write_heartbeat(&self, at: BlockNo) -> Result<(), LunError> {
        write(self.disk, at, &cluster::seal_repair_beat(&self.beat, self.id, at))
    }

    /// Checks that block `at` contains a heartbeat of this repair.
    fn check_owner(&self, at: BlockNo) -> Result<(), RepairLockError> {
        let b = read(self.disk, at)?;
        let mine = cluster::read_repair_beat(&b, self.id, at).ok().flatten().is_some_and(|x| x.nonce == self.beat.nonce);
        if mine { Ok(()) } else { Err(RepairLockError::Busy(host_of(&b, self.id, at))) }
    }

    /// Waits after a write that may have overwritten the heartbeat of another repair, until that repair has surely noticed it. Returns
    /// until when this repair may write.
    fn wait_until_exclusive(&self) -> Result<u64, RepairLockError> {
        let written = self.clock.now_ms();
        loop {
            self.clock.sleep_ms(self.times.beat);
            let at = self.clock.now_ms();
            self.check_owner(REPAIR_BEAT_BLOCK)?;
            if at >= written + self.times.wait {
                return Ok(at + self.times.hold);
            }
        }
    }

    /// Writes a heartbeat. Returns until when the repair may write, by the clock. Call this every [`Times::beat`]; if a call comes after
    /// that time has run out, it takes [`Times::wait`] longer.
    ///
    /// # Errors
    /// [`RepairLockError::Busy`]: another repair holds the lock; stop all writes. After [`RepairLockError::Lun`], try again.
    pub fn beat(&mut self) -> Result<u64, RepairLockError> {
        let at = self.clock.now_ms();
        self.check_owner(REPAIR_BEAT_BLOCK)?;
        let was_late = std::mem::replace(&mut self.is_late, true);
        self.beat.counter += 1;
        self.write_heartbeat(REPAIR_BEAT_BLOCK)?;
        if was_late || self.clock.now_ms() >= at + self.times.hold {
            let until = self.wait_until_exclusive()?;
            self.check_owner(REPAIR_HOLDER_BLOCK)?;
            self.is_late = false;
            return Ok(until);
        }
        self.is_late = false;
        Ok(at + self.times.hold)
    }

    /// Releases the lock, so the next repair need not wait for [`Times::timeout`].
    ///
    /// # Errors
    /// Like [`Self::beat`].
    pub fn release(self) -> Result<(), RepairLockError> {
        self.check_owner(REPAIR_BEAT_BLOCK)?;
        Ok(write(self.disk, REPAIR_BEAT_BLOCK, &Block::zeroed())?)
    }
}

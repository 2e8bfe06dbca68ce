//! Fencing by the LUN itself: the target rejects all further requests of one incarnation of a slot.
//!
//! The trait [`FenceTarget`] has one implementation for each kind of target: `luna serve` and persistent reservations here,
//! `qemu-storage-daemon` in `qmp`. The other fencing methods, and the order in which they are tried, are in `fencer`.

use crate::fencing::error::TargetError;
use luna_cluster::FenceMethod;
use luna_format::{Incarnation, Slot, VolumeId};
use luna_lun::host::client_name;
use luna_lun::{FenceOutcome, LunSpec, Reservation};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A target that may be able to fence.
pub trait FenceTarget: Send + Sync {
    /// Called before this host opens the connections of its incarnation. Returns the address of the LUN and the client name to use.
    fn enter(&self, slot: Slot, incarnation: Incarnation) -> Result<(LunSpec, Option<String>), TargetError>;

    /// Called before [`Self::enter`] if this process continues the membership of a predecessor, whose fence must also stop this process.
    fn inherit(&self) {}

    /// Fences this incarnation of the slot and all earlier ones. `key` is its reservation key. Calling it again is harmless.
    fn fence(&self, slot: Slot, incarnation: Incarnation, key: u64) -> FenceOutcome;

    /// Tests whether the target would fence a host now. By fencing an incarnation of this host's own slot that is over, which never returns
    /// anyway.
    fn test(&self, slot: Slot, incarnation: Incarnation) -> FenceOutcome {
        // a random key, which no host uses
        self.fence(slot, incarnation, fastrand::u64(1..))
    }

    /// Fences all other hosts that ever wrote to the LUN, if the target can do that. Used by a host that claims a volume without live
    /// members: a host that claimed it before and failed is in no record, so only this fences it.
    fn fence_others(&self) -> Option<FenceOutcome> {
        None
    }

    /// The method to store in the FENCED record.
    fn method(&self) -> FenceMethod {
        FenceMethod::Target
    }

    /// Whether a fence also holds for a host that the log still lists. A reservation does not: such a host registers again.
    fn outlasts_membership(&self) -> bool {
        self.method() != FenceMethod::Reservation
    }

    /// Whether [`FenceOutcome::Fenced`] is proof for an incarnation. `named`: its heartbeat said that all its connections use its own client
    /// name. Without it, the target may know only some of them.
    fn can_fence(&self, named: bool) -> bool {
        named
    }

    /// Whether the target is known to be able to fence. If it says that it cannot, it has lost the means, and the lease is no replacement: a
    /// request may run inside the target for longer.
    fn excludes_lease(&self) -> bool {
        false
    }

    /// Whether the target has failed to fence, and the administrator has not accepted the lease instead with a mount option. A write can wait
    /// in an NBD server, or in a proxy before it, for longer than any lease.
    fn needs_consent_to_lease(&self) -> bool {
        false
    }

    /// Whether a restart of the target undoes a fence.
    fn forgets_fences(&self) -> bool {
        false
    }

    /// How much longer than usual this target needs for a fence.
    fn more_time(&self) -> Duration {
        Duration::ZERO
    }

    /// Called after this incarnation has closed its connections for good.
    fn leave(&self, _slot: Slot, _incarnation: Incarnation) {}
}

/// `luna serve`, or another LUN that may be unable to fence; only a fence request shows that.
pub struct Server {
    /// Address of the LUN.
    pub spec: LunSpec,
    /// Part of the client names, which tells volumes apart.
    pub volume: VolumeId,
    /// The mount has the option `fence=lease`.
    accepts_lease: bool,
    /// The answer to the last fence request. Another program may have taken the server's place since the mount.
    cannot_fence: AtomicBool,
}

impl Server {
    /// `accepts_lease`: the mount has the option `fence=lease`.
    pub fn new(spec: LunSpec, volume: VolumeId, accepts_lease: bool) -> Self {
        Self { spec, volume, accepts_lease, cannot_fence: AtomicBool::new(false) }
    }
}

/// A LUN with persistent reservations. Every host has registered its key before its first write.
pub struct Reserved {
    /// Address of the LUN.
    pub spec: LunSpec,
    /// The registration of this host.
    pub reservation: Arc<Reservation>,
}

impl FenceTarget for Server {
    fn enter(&self, slot: Slot, incarnation: Incarnation) -> Result<(LunSpec, Option<String>), TargetError> {
        Ok((self.spec.clone(), Some(format!("{}#{incarnation}", client_name(&self.volume, slot)))))
    }

    fn fence(&self, slot: Slot, incarnation: Incarnation, _key: u64) -> FenceOutcome {
        let outcome = luna_lun::client_fence(&self.spec, &client_name(&self.volume, slot), incarnation);
        self.cannot_fence.store(matches!(outcome, FenceOutcome::CannotFence(_)), Ordering::Relaxed);
        outcome
    }

    fn needs_consent_to_lease(&self) -> bool {
        !matches!(self.spec, LunSpec::Path(_)) && !self.accepts_lease && self.cannot_fence.load(Ordering::Relaxed)
    }
}

impl FenceTarget for Reserved {
    fn enter(&self, _: Slot, _: Incarnation) -> Result<(LunSpec, Option<String>), TargetError> {
        Ok((self.spec.clone(), None))
    }

    fn fence(&self, _: Slot, _: Incarnation, key: u64) -> FenceOutcome {
        self.reservation.fence(key)
    }

    fn test(&self, _: Slot, _: Incarnation) -> FenceOutcome {
        self.reservation.test()
    }

    fn fence_others(&self) -> Option<FenceOutcome> {
        Some(self.reservation.fence_others())
    }

    fn method(&self) -> FenceMethod {
        FenceMethod::Reservation
    }

    fn forgets_fences(&self) -> bool {
        self.reservation.loses_keys()
    }

    fn more_time(&self) -> Duration {
        self.reservation.write_time()
    }

    /// True for every host: a host without a registered key cannot write.
    fn can_fence(&self, _named: bool) -> bool {
        true
    }
}

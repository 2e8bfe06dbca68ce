//! This host's persistent reservation key on a SCSI or NVMe device, registered and removed in the same way as by a mount.
//!
//! Unlike a mount, this host registers again whenever a write is rejected, as long as the LUN has the mark and
//! no check expects conflicts.

use crate::error::{CertifyError, Result};
use crate::mark;
use luna_lun::reserve::{Keys, Listing, NoReservation, Policy};
use luna_lun::{Claim, Disk, LunSpec, Reservation, device};
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

/// The upper half of the keys of all runs: "lcer".
const KEY_PREFIX: u64 = 0x6c63_6572;
/// Registration is retried, because hosts that register concurrently can interfere with each other.
const MAX_RETRIES: u32 = 4;

fn new_key() -> u64 {
    KEY_PREFIX << 32 | u64::from(fastrand::u32(..))
}

pub(crate) fn is_certify_key(key: u64) -> bool {
    key >> 32 == KEY_PREFIX
}

#[derive(Default)]
pub(crate) struct Registration {
    /// The local claim, if the LUN is a block device or a file.
    claim: Option<Arc<Claim>>,
    /// The device node, if the LUN is a SCSI or NVMe device.
    pub(crate) device: Option<PathBuf>,
    /// Why the LUN cannot be reserved.
    pub(crate) unable: Option<String>,
    policy: Policy,
    held: Mutex<Option<(u64, Arc<Reservation>)>>,
    /// Set while a check expects writes to be rejected.
    expects_conflicts: Mutex<bool>,
    /// A fenced host may still have queued writes, so the LUN must stay reserved.
    pub(crate) has_fenced: AtomicBool,
    /// The LUN was still reserved against such a host when this run began.
    pub(crate) was_kept: AtomicBool,
    /// How often a write was refused unexpectedly.
    pub(crate) refusals: AtomicU64,
}

impl Registration {
    /// Claims the LUN on this host, and registers if it is a SCSI or NVMe device.
    pub(crate) fn take(spec: &LunSpec, preempt_abort: Option<bool>) -> Result<Self> {
        let LunSpec::Path(path) = spec else { return Ok(Self::default()) };
        let claim = match Claim::take(path) {
            Ok(Some(claim)) => Arc::new(claim),
            Ok(None) => return Err(CertifyError::InUse { lun: spec.to_string() }),
            Err(source) => return Err(CertifyError::Claim { lun: spec.to_string(), source }),
        };
        let device = claim.is_of_san_disk().then(|| path.canonicalize().unwrap_or_else(|_| path.clone()));
        let policy = Policy { preempt_abort, ..Policy::default() };
        let mut me = Self { claim: Some(claim), device, policy, ..Self::default() };
        if me.device.is_none() && !device::is_private(path) {
            me.unable = Some("the LUN is a file on a network file system".into());
        }
        match me.register(Vec::new()) {
            Ok(()) => me.was_kept = me.held().is_some_and(|(_, reservation)| reservation.was_kept()).into(),
            Err(NoReservation::Unable(why)) => me.unable = Some(why),
            Err(error) => return Err(CertifyError::Registration(error)),
        }
        Ok(me)
    }

    fn register(&self, past: Vec<u64>) -> std::result::Result<(), NoReservation> {
        let (Some(device), Some(claim)) = (&self.device, &self.claim) else { return Ok(()) };
        let known = Keys { past, ..Keys::default() };
        let mut tries = 0;
        loop {
            let key = new_key();
            match Reservation::take_with(device, Arc::clone(claim), key, &known, self.policy) {
                Ok(reservation) => {
                    reservation.listed_by(Box::new(|| Ok(Listing::Member)));
                    *self.held.lock() = Some((key, reservation));
                    return Ok(());
                }
                Err(NoReservation::Refused(_)) if tries < MAX_RETRIES => std::thread::sleep(Duration::from_millis(fastrand::u64(100..600))),
                Err(error) => return Err(error),
            }
            tries += 1;
        }
    }

    /// Unregisters and registers a new key, as a remount does. Also removes the `stale` keys.
    pub(crate) fn register_new_key(&self, mut stale: Vec<u64>) -> std::result::Result<(), NoReservation> {
        let old = self.held.lock().take();
        if let Some((key, reservation)) = old {
            reservation.leave();
            stale.push(key);
        }
        self.register(stale)
    }

    pub(crate) fn held(&self) -> Option<(u64, Arc<Reservation>)> {
        self.held.lock().clone()
    }

    /// Whether this host fences with PREEMPT AND ABORT.
    pub(crate) fn aborts(&self) -> bool {
        self.held().is_some_and(|(_, reservation)| reservation.no_abort().is_none())
    }

    /// How long a fence by this host waits for the writes that the LUN may not have aborted.
    pub(crate) fn write_time(&self) -> Duration {
        self.held().map_or(Duration::ZERO, |(_, reservation)| reservation.write_time())
    }

    /// While this is set, refused writes do not lead to a new registration.
    pub(crate) fn expect_conflicts(&self, expects_conflicts: bool) {
        *self.expects_conflicts.lock() = expects_conflicts;
    }

    /// Registers again after a rejected write, unless the mark is gone: then another program has fenced this host, and it must stay fenced.
    pub(crate) fn repair(&self, disk: &dyn Disk) {
        if mark::is_set(disk).unwrap_or(false) {
            self.register_again();
        }
    }

    pub(crate) fn register_again(&self) {
        let expects_conflicts = self.expects_conflicts.lock();
        if let (false, Some((_, reservation))) = (*expects_conflicts, self.held()) {
            self.refusals.fetch_add(1, SeqCst);
            reservation.check();
        }
    }

    /// Unregisters this host. The last host releases the reservation.
    pub(crate) fn leave(&self) {
        let (Some((key, reservation)), Some(disk)) = (self.held.lock().take(), &self.device) else { return };
        // Leaving registers the host briefly, which a fenced host must not do.
        if !device::reachable_paths(disk).iter().any(|path| reservation.is_registered_as(path, key) == Some(true)) {
            reservation.abandon();
        } else if !self.has_fenced.load(SeqCst) && !self.was_kept.load(SeqCst) {
            reservation.may_end();
        }
        reservation.leave();
    }
}

//! The key of this host at a SAN disk. It is taken and removed as by a mount.
//!
//! Unlike a mount, this host registers again whenever a write is refused, as long as the LUN has the mark and no check keeps it out.

use crate::error::{CertifyError, Result};
use crate::mark;
use luna_lun::reserve::{Keys, NoReservation};
use luna_lun::{Claim, Disk, LunSpec, Reservation, device};
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

/// The upper half of the keys of all runs: "lcer".
const KEY_PREFIX: u64 = 0x6c63_6572;
/// Hosts that register at the same moment can disturb each other.
const TRIES: u32 = 4;

pub(crate) fn new_key() -> u64 {
    KEY_PREFIX << 32 | u64::from(fastrand::u32(..))
}

pub(crate) fn is_of_a_run(key: u64) -> bool {
    key >> 32 == KEY_PREFIX
}

#[derive(Default)]
pub(crate) struct Registration {
    /// Of a device or a file.
    claim: Option<Arc<Claim>>,
    /// The SAN disk.
    pub(crate) device: Option<PathBuf>,
    /// Why it cannot be reserved.
    pub(crate) unable: Option<String>,
    held: Mutex<Option<(u64, Arc<Reservation>)>>,
    /// Refused writes are a part of the check.
    stays_out: Mutex<bool>,
    /// A fenced host may still hold writes, so the LUN must stay reserved.
    pub(crate) has_fenced: AtomicBool,
    /// The LUN was found reserved for such a host.
    pub(crate) was_kept: AtomicBool,
    /// How often a write was refused unexpectedly.
    pub(crate) refusals: AtomicU64,
}

impl Registration {
    /// Claims the LUN on this machine, and registers if it is a SAN disk.
    pub(crate) fn take(spec: &LunSpec) -> Result<Self> {
        let LunSpec::Path(path) = spec else { return Ok(Self::default()) };
        let claim = match Claim::take(path) {
            Ok(Some(claim)) => Arc::new(claim),
            Ok(None) => return Err(CertifyError::InUse { lun: spec.to_string() }),
            Err(source) => return Err(CertifyError::Claim { lun: spec.to_string(), source }),
        };
        let device = claim.is_of_san_disk().then(|| path.canonicalize().unwrap_or_else(|_| path.clone()));
        let mut me = Self { claim: Some(claim), device, ..Self::default() };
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
            match Reservation::take(device, Arc::clone(claim), key, &known) {
                Ok(reservation) => {
                    reservation.listed_by(Box::new(|| Ok(true)));
                    *self.held.lock() = Some((key, reservation));
                    return Ok(());
                }
                Err(NoReservation::Refused(_)) if tries < TRIES => std::thread::sleep(Duration::from_millis(fastrand::u64(100..600))),
                Err(error) => return Err(error),
            }
            tries += 1;
        }
    }

    /// Leaves and registers with a new key, as a host that mounts again. Removes the keys `stale`.
    pub(crate) fn take_again(&self, mut stale: Vec<u64>) -> std::result::Result<(), NoReservation> {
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

    /// While this is set, refused writes do not lead to a new registration.
    pub(crate) fn stay_out(&self, stays_out: bool) {
        *self.stays_out.lock() = stays_out;
    }

    /// Call it when the LUN has refused a write. Without the mark, another program has fenced this host, and it stays out.
    pub(crate) fn repair(&self, disk: &dyn Disk) {
        if mark::is_set(disk).unwrap_or(false) {
            self.register_again();
        }
    }

    pub(crate) fn register_again(&self) {
        let stays_out = self.stays_out.lock();
        if let (false, Some((_, reservation))) = (*stays_out, self.held()) {
            self.refusals.fetch_add(1, SeqCst);
            reservation.check();
        }
    }

    /// Removes the key. The last host ends the reservation.
    pub(crate) fn leave(&self) {
        let (Some((key, reservation)), Some(disk)) = (self.held.lock().take(), &self.device) else { return };
        // leaving registers for a moment, which a host that was fenced must not do
        if !device::reachable_paths(disk).iter().any(|path| reservation.is_registered_as(path, key) == Some(true)) {
            reservation.abandon();
        } else if !self.has_fenced.load(SeqCst) && !self.was_kept.load(SeqCst) {
            reservation.may_end();
        }
        reservation.leave();
    }
}

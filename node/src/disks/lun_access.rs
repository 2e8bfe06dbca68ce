//! What a direct mapping needs from the mount: the claims on all LUNs, and a map of the volume that stays valid.
//!
//! Invariant: while a [`LunAccess`] exists, this host does not acknowledge a newer map. To the other hosts, a direct mapping is therefore just I/O
//! that is still in flight under the previous map, which the rules for changing maps allow for.

use crate::devices::loan::{Lender, Loan};
use crate::devices::luns::HeldLuns;
use crate::disks::placement::{LunDevice, Placement, is_moving};
use crate::disks::route::{LunHold, Permit};
use luna_format::BLOCK_U64;
use luna_format::map::Map;
use luna_lun::Reservation;
use luna_lun::span::{MapPin, Span};
use luna_sys::mapper::{self, Number};
use std::sync::Arc;
use std::task::Waker;

/// A LUN on a SAN that this host has claimed and reserved.
pub(crate) struct ReservedLun {
    /// Its number in the volume's map.
    pub(crate) number: usize,
    /// Its path, for messages.
    pub(crate) name: String,
    pub(crate) reservation: Arc<Reservation>,
    lender: Arc<Lender>,
}

impl ReservedLun {
    /// The LUNs that hold data under this map. `None` if one of them is not reserved.
    pub(crate) fn all(held: &HeldLuns, map: Option<&Map>) -> Option<Vec<Self>> {
        let reserved = |number| {
            let lun = held.get(number)?;
            Some(Self { number, name: lun.spec.to_string(), reservation: lun.attachment.reservation.clone()?, lender: lun.lender.clone()? })
        };
        map.map_or_else(|| vec![0], |map| map.used_luns().collect()).into_iter().map(reserved).collect()
    }

    pub(crate) fn device(&self) -> Number {
        self.lender.claim.device_number()
    }
}

/// Tables may refer to the volume's LUNs for as long as this value exists.
#[derive(Debug)]
struct LunAccess {
    _loans: Vec<Loan>,
    /// Dropped last, so that the LUNs have been reclaimed before the volume can leave one of them.
    pin: MapPin,
}

impl LunHold for LunAccess {
    fn is_outdated(&self) -> bool {
        self.pin.is_outdated()
    }
}

/// `None` if data is moving, the volume is frozen, or this host must not write to a LUN at the moment. `holder` is woken when the permit must end.
pub(super) fn permit(volume: &Span, held: &HeldLuns, holder: &Waker) -> Option<Permit> {
    let pin = Some(volume.pin_map()).filter(|pin| !pin.is_frozen())?;
    let map = pin.map().cloned();
    let luns = ReservedLun::all(held, map.as_deref()).filter(|_| !map.as_deref().is_some_and(is_moving))?;
    let write_permits = luns.iter().map(|lun| lun.reservation.permit_writes(holder)).collect::<Option<_>>()?;
    let describe = |lun: &ReservedLun| {
        let device = lun.device();
        let property = |name| mapper::property(device, name).unwrap_or(0);
        (lun.number, LunDevice { device, sectors: property("size"), min_io_blocks: property("queue/minimum_io_size") / BLOCK_U64 })
    };
    let placement = Placement { map, luns: luns.iter().map(describe).collect() };
    let hold = Box::new(LunAccess { _loans: luns.iter().map(|lun| lun.lender.lend()).collect(), pin });
    Some(Permit { placement, hold, luns: write_permits })
}

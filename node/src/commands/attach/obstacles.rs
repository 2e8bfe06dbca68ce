//! The reasons why a mount cannot use kernel bypass. Its images can still be attached, but all their I/O then takes the loop path.

use crate::fencing::fencer::FenceCapability;
use crate::state::MountState;
use luna_lun::mapper;

/// Why this mount must not have direct mappings, if there is a reason.
pub(super) fn for_bypass(mount: &MountState) -> Option<String> {
    let capability = mount.fencer.capability.get().copied();
    if capability != Some(FenceCapability::Reservation) || mount.reservation.is_none() || mount.disks.lender.is_none() {
        let method = capability.map_or("unknown", |c| c.title().1);
        let why = "the kernel would keep writing after this host has lost its lease, and only persistent reservations stop such writes";
        return Some(format!("the fencing method of this LUN is '{method}'; {why}"));
    }
    if mount.host.inspect(|c, _, _| c.map().version) > 0 {
        return Some("the volume is, or was, on several LUNs, and a direct mapping cannot follow data that moves between them".into());
    }
    quick_check(mount)
}

/// The checks of [`for_bypass`] that are cheap enough for every tick of the watcher.
pub(super) fn quick_check(mount: &MountState) -> Option<String> {
    if mount.questions.keep_disks_away() {
        return Some("'luna volume' is adding a LUN".into());
    }
    mount.volume().and_then(|volume| volume.check_active().err()).map(|e| e.to_string())
}

/// Why a guest would be worse off with a direct mapping than with the image file, if there is a reason.
pub(super) fn for_guests(mount: &MountState) -> Option<String> {
    let lun = mount.disks.lender.as_ref()?.claim.device_number();
    if mapper::fails_without_paths(lun) {
        let advice = "set 'no_path_retry queue' in multipath.conf (NVMe: turn off fast_io_fail_tmo)";
        return Some(format!("the guest would get I/O errors while all paths are down; {advice}"));
    }
    let supports_discard = mapper::property(lun, "queue/discard_max_bytes").is_some_and(|bytes| bytes > 0);
    (!supports_discard).then(|| "the LUN does not support discard, so the guest could not return space to the volume".into())
}

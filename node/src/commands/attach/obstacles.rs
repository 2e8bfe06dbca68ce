//! The reasons why a mount cannot use FUSE bypass. Its images can still be attached, but all their I/O then takes the loop path.

use crate::disks::attached_disk::AttachedDisk;
use crate::disks::lun_access::ReservedLun;
use crate::disks::placement::is_moving;
use crate::fencing::fencer::FenceCapability;
use crate::state::MountState;
use luna_lun::multipathd;
use luna_sys::mapper;

const SMALL_SECTOR_BYTES: u32 = 512;

const NEEDS_RESERVATION: &str =
    "the kernel would keep writing after this host has lost its lease, and only persistent reservations stop such writes";

/// Why the kernel must not use the LUNs directly.
#[derive(Debug, thiserror::Error)]
enum LunObstacle {
    #[error("a LUN of the volume is not reserved; {NEEDS_RESERVATION}")]
    NotReserved,
    #[error("the fencing method of this LUN is '{method}'; {NEEDS_RESERVATION}")]
    OtherFencing { method: &'static str },
    #[error("data is moving between LUNs ('luna volume status')")]
    Moving,
}

/// Why the images of a mount must not have direct mappings, if there is a reason.
#[derive(Debug, Default)]
pub(super) struct Obstacles {
    for_all: Option<String>,
    /// For devices that offer discard, which are those without `--bypass-writes`.
    for_discard: Option<String>,
    for_writes: Option<String>,
    /// For devices that were attached before the volume got a LUN with 4 KiB sectors. The kernel would enlarge their sectors.
    for_small_sectors: Option<String>,
}

impl Obstacles {
    /// Reads sysfs and the multipath tables, but sends no I/O.
    pub(super) fn find(mount: &MountState) -> Self {
        let luns = match reserved_luns(mount) {
            Ok(luns) => luns,
            Err(why) => return Self { for_all: Some(why.to_string()), ..Self::default() },
        };
        Self {
            for_all: has_stopped(mount).or_else(|| luns.iter().find_map(fails_without_paths)),
            for_discard: luns.iter().find_map(lacks_discard),
            for_writes: luns.iter().find_map(has_path_without_key),
            for_small_sectors: luns.iter().find_map(has_large_sectors),
        }
    }

    /// Like [`Self::find`], but waits for multipathd's current settings, which the administrator may just have changed.
    pub(super) fn find_now(mount: &MountState) -> Self {
        let gives_up = reserved_luns(mount).unwrap_or_default().iter().any(|lun| multipathd::gives_up(lun.device()));
        let found = Self::find(mount);
        Self { for_all: found.for_all.or_else(|| gives_up.then(does_not_queue)), ..found }
    }

    /// The obstacle for an attached image.
    pub(super) fn for_image(&self, disk: &AttachedDisk) -> Option<&str> {
        self.for_new_image(disk.bypasses_writes()).or(self.for_small_sectors.as_deref().filter(|_| disk.sector_bytes == SMALL_SECTOR_BYTES))
    }

    /// The obstacle for an image that is about to be attached, with or without `--bypass-writes`.
    pub(super) fn for_new_image(&self, bypass_writes: bool) -> Option<&str> {
        self.for_all.as_deref().or(if bypass_writes { self.for_writes.as_deref() } else { self.for_discard.as_deref() })
    }
}

/// The check of [`Obstacles::find`] that is cheap enough for every tick of the watcher.
pub(super) fn has_stopped(mount: &MountState) -> Option<String> {
    mount.volume().and_then(|volume| volume.check_active().err()).map(|e| e.to_string())
}

fn reserved_luns(mount: &MountState) -> Result<Vec<ReservedLun>, LunObstacle> {
    let capability = mount.fencer.capability.get().copied();
    let map = mount.data.get().and_then(|volume| volume.map());
    let luns = ReservedLun::all(&mount.luns, map.as_deref()).filter(|_| capability == Some(FenceCapability::Reservation));
    let Some(luns) = luns else {
        return Err(match capability {
            Some(FenceCapability::Reservation) => LunObstacle::NotReserved,
            other => LunObstacle::OtherFencing { method: other.map_or("unknown", |c| c.title().1) },
        });
    };
    if map.as_deref().is_some_and(is_moving) { Err(LunObstacle::Moving) } else { Ok(luns) }
}

fn fails_without_paths(lun: &ReservedLun) -> Option<String> {
    (luna_lun::path_state::fails_without_paths(lun.device()) || multipathd::last_known_to_give_up(lun.device())).then(does_not_queue)
}

fn does_not_queue() -> String {
    format!("the guest would get I/O errors while all paths are down; {} (NVMe: turn off fast_io_fail_tmo)", multipathd::QUEUE_ADVICE)
}

/// A device supports discard only if all devices below it do, even those that get nothing but reads.
fn lacks_discard(lun: &ReservedLun) -> Option<String> {
    let has_discard = mapper::property(lun.device(), "queue/discard_max_bytes").is_some_and(|bytes| bytes > 0);
    (!has_discard).then(|| format!("{} does not support discard, so the guest could not return space to the volume", lun.name))
}

fn has_large_sectors(lun: &ReservedLun) -> Option<String> {
    let bytes = mapper::property(lun.device(), "queue/logical_block_size").filter(|bytes| *bytes > SMALL_SECTOR_BYTES.into())?;
    Some(format!("{} has sectors of {bytes} bytes, but the device was attached with smaller ones", lun.name))
}

fn has_path_without_key(lun: &ReservedLun) -> Option<String> {
    let path = lun.reservation.path_without_key()?;
    Some(format!("the path {} of {} does not have this host's reservation key yet, and would reject writes", path.display(), lun.name))
}

//! Says what is on a LUN: nothing, a volume, or other data.

use luna_format::VolumeId;
use luna_lun::{Disk, LunError};

use crate::head::Head;
use crate::luns::label;
use crate::signature::signature;
use crate::superblock::{SuperblockError, read_superblock, search};

/// What is on a LUN. `luna mkfs` asks before it overwrites anything but [`Self::Nothing`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// No volume and no known signature: the first 68 KiB are zeroes.
    Nothing,
    /// A Luna volume: identity and label; `None` if it is damaged.
    Luna(Option<(VolumeId, String)>),
    /// Other data: the name of its format, if its signature is known.
    Other(&'static str),
}

/// Finds out what is on the LUN.
pub fn identify(disk: &dyn Disk) -> Result<Found, LunError> {
    if let Some(label) = label(disk)?.filter(|label| label.number.is_none()) {
        // A volume has left this LUN, and has erased everything but its label. If its host failed meanwhile, blocks of that volume are left.
        // Anything else is newer.
        return Ok(signature(disk, Some(&label.volume))?.map_or(Found::Nothing, Found::Other));
    }
    match read_superblock(disk) {
        Ok((id, sb)) => Ok(Found::Luna(Some((id, sb.label_text())))),
        Err(SuperblockError::Format0 { id, label, .. }) => Ok(Found::Luna(Some((id, label)))),
        Err(SuperblockError::Lun(e)) => Err(e),
        Err(SuperblockError::Foreign { .. }) => Ok(signature(disk, None)?.map_or(Found::Nothing, Found::Other)),
        Err(_) => Ok(Found::Luna(None)),
    }
}

/// The identity and label of the volume that this LUN offers to udev and `LABEL=`. A LUN that was wiped or formatted offers none, although
/// [`identify`] still finds its volume. This is quicker on LUNs without a volume.
pub fn offered_volume(disk: &dyn Disk) -> Result<Option<(VolumeId, String)>, LunError> {
    if matches!(search(disk), Err(SuperblockError::Foreign { .. })) || Head::read(disk).is_ok_and(Head::is_given_up) {
        return Ok(None);
    }
    Ok(if let Found::Luna(volume) = identify(disk)? { volume } else { None })
}

/// The start of a LUN that holds a volume or the remains of one; `None` for any other LUN, and for a format that this release cannot mount.
pub fn head_of_volume(disk: &dyn Disk) -> Result<Option<Head>, LunError> {
    let is_volume = matches!(read_superblock(disk), Ok(_) | Err(SuperblockError::Damaged { .. }));
    is_volume.then(|| Head::read(disk)).transpose()
}

/// Whether the beginning of the LUN has nothing but blocks of `volume`.
pub fn has_only_blocks_of(disk: &dyn Disk, volume: &VolumeId) -> Result<bool, LunError> {
    Ok(signature(disk, Some(volume))?.is_none())
}

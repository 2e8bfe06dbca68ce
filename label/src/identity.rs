//! Tells the original of a LUN from a copy, by comparing the identifiers of its device with those that are recorded on it.
//!
//! A false "copy" takes a volume down, whereas a missed copy is still caught by asking its members (`luna_cluster::origin`). Invariant: a LUN
//! is a copy only if its device has an identifier of a recorded scheme, none of its identifiers is recorded, and no member writes to it. So
//! one LUN may show other identifiers over another transport or to another host.

use crate::heartbeats::is_live;
use crate::superblock::newest_superblock;
use luna_format::identity::{IDENTITY_BLOCK, VolumeLun};
use luna_format::{BLOCK_U64, Block};
use luna_lun::{Disk, Durability, LunError, LunSpec};

/// What the identifiers of a device say about the LUN on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The device is the recorded one.
    Original,
    /// Nothing is recorded, or the device has no comparable identifier.
    Unknown,
    /// The device is not the recorded one, but members write their heartbeats to it.
    InUse,
    /// The device is not the recorded one.
    Copy(Mismatch),
}

impl Origin {
    /// Whether the LUN is a copy.
    pub fn is_copy(&self) -> bool {
        matches!(self, Self::Copy(_))
    }
}

/// The identifiers of a copy and of its original.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mismatch {
    /// Those of the device.
    pub found: Vec<String>,
    /// Those on the LUN.
    pub recorded: Vec<String>,
}

impl std::fmt::Display for Mismatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "its device is {}, but the original is {}", self.found.join(" / "), self.recorded.join(" / "))
    }
}

/// The identifiers of the device at this address. Files, loop devices and NBD exports have none.
pub fn of_device(spec: &LunSpec) -> Vec<String> {
    match spec {
        LunSpec::Path(path) => luna_lun::identity::identifiers(path),
        LunSpec::Nbd { .. } | LunSpec::NbdUnix { .. } => Vec::new(),
    }
}

/// The identifiers that are recorded on a LUN. A bad sector counts as no record, so that it does not keep the volume from mounting.
pub fn recorded(disk: &dyn Disk, lun: VolumeLun) -> Vec<String> {
    let mut block = Block::zeroed();
    disk.read_at(&mut block.0, IDENTITY_BLOCK * BLOCK_U64).map_or_default(|()| lun.read_identifiers(&block))
}

/// Makes the device with these identifiers the original, instead of any other.
pub fn record(disk: &dyn Disk, lun: VolumeLun, identifiers: &[String]) -> Result<(), LunError> {
    disk.write_at_once(&lun.seal_identifiers(identifiers).0, IDENTITY_BLOCK * BLOCK_U64, Durability::Fua)
}

/// Records further identifiers of the original. If the record is full, the oldest ones are dropped.
pub fn learn(disk: &dyn Disk, lun: VolumeLun, identifiers: &[String]) -> Result<(), LunError> {
    let mut all = recorded(disk, lun);
    all.retain(|known| !identifiers.contains(known));
    record(disk, lun, &[identifiers, &all].concat())
}

/// Judges a LUN whose device has the identifiers `found`. If they differ from the recorded ones, this watches the heartbeats for a moment.
pub fn origin(disk: &dyn Disk, lun: VolumeLun, found: &[String]) -> Origin {
    if found.is_empty() {
        return Origin::Unknown;
    }
    let origin = compare(recorded(disk, lun), found);
    let is_in_use = || newest_superblock(disk).is_ok_and(|(_, _, sb)| is_live(disk, lun.volume, &sb).unwrap_or(false));
    if origin.is_copy() && is_in_use() { Origin::InUse } else { origin }
}

fn compare(recorded: Vec<String>, found: &[String]) -> Origin {
    let pairs = || recorded.iter().flat_map(|known| found.iter().filter_map(move |own| known.split_once('.').zip(own.split_once('.'))));
    // An array may show the same bytes as an NAA designator and as an NGUID.
    if pairs().any(|((_, known), (_, own))| known == own) {
        Origin::Original
    } else if pairs().any(|((known_scheme, _), (own_scheme, _))| known_scheme == own_scheme) {
        Origin::Copy(Mismatch { found: found.to_vec(), recorded })
    } else {
        Origin::Unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_lun::memory::MemoryDisk;

    const LUN: VolumeLun = VolumeLun { volume: [1; 16], lun_id: [2; 16] };

    fn list(identifiers: &str) -> Vec<String> {
        identifiers.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn only_another_identifier_of_a_recorded_scheme_means_a_copy() {
        let disk = MemoryDisk::new(1 << 20);
        let judge = |found: &str| origin(&disk, LUN, &list(found));
        assert_eq!(judge("naa.01"), Origin::Unknown, "an earlier release has made the volume");
        record(&disk, LUN, &list("naa.01")).expect("a write");
        assert_eq!(judge("naa.02"), Origin::Copy(Mismatch { found: list("naa.02"), recorded: list("naa.01") }));
        for same in ["naa.01", "naa.02 naa.01", "eui.01"] {
            assert_eq!(judge(same), Origin::Original, "{same}");
        }
        for incomparable in ["", "eui.07 uuid.08"] {
            assert_eq!(judge(incomparable), Origin::Unknown, "{incomparable}");
        }
        learn(&disk, LUN, &list("eui.07 uuid.08")).expect("a write");
        assert!(judge("naa.01") == Origin::Original && judge("eui.07") == Origin::Original && judge("eui.09").is_copy());
        record(&disk, LUN, &list("naa.02")).expect("a write");
        assert!(judge("naa.01").is_copy() && judge("naa.02") == Origin::Original);
    }
}

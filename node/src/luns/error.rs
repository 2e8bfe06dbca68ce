//! The errors of changes to a mounted volume. Each message is complete without its source.

use crate::error::NodeError;
use luna_control::paste;
use luna_format::map::MAX_LUNS;
use luna_lun::{LunError, LunSpec};
use std::io;
use std::sync::Arc;

/// Why the LUNs, the size or the label of a volume could not be changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChangeError {
    #[error("this host is not a member yet; try again")]
    Mounting,
    #[error("this host is not a member yet")]
    NotMember,
    #[error("the volume is mounted read-only on this host; use another host")]
    ReadOnly,
    #[error("this host is leaving the volume; another host will continue the move")]
    Leaving,
    #[error("the volume is being grown or moved to other LUNs; 'luna volume status' shows when it is done")]
    Busy,
    #[error("this host is already growing the volume; 'luna status' shows when it is done")]
    AlreadyGrowing,
    #[error("the LUNs of the volume are being changed; try again")]
    Changing,
    #[error("the LUN is not open")]
    NotOpen,
    #[error("a LUN is not open")]
    NotAllOpen,
    #[error("LUN {0} is not open on this host")]
    NotOpenHere(usize),

    // Adding and replacing LUNs.
    #[error("cannot find {lun}: {source}")]
    NotFound { lun: String, source: io::Error },
    #[error("{0} is given twice")]
    GivenTwice(String),
    #[error("{0} is already part of this volume, perhaps under another name")]
    AlreadyPart(String),
    #[error("{0} is not a LUN of this volume; 'luna volume status' lists them with their numbers")]
    NotPart(String),
    #[error("a volume can have {MAX_LUNS} LUNs")]
    TooManyLuns,
    #[error("{lun} has {}; a LUN of this volume needs at least {}", human(*.bytes), human(*.min_bytes))]
    TooSmall { lun: String, bytes: u64, min_bytes: u64 },
    #[error("{new} is too small: it has {}, and {} are needed", human(*.bytes), human(*.min_bytes))]
    ReplacementTooSmall { new: String, bytes: u64, min_bytes: u64 },
    #[error("{lun}: {source}")]
    Claim { lun: String, source: NodeError },
    #[error("{lun} holds {what}; --force destroys it")]
    HasContent { lun: String, what: String },
    #[error(
        "{lun} holds {what}, and hosts may use it. If none does: 'luna mkfs --force {}' turns it into an empty volume, \
         which --force accepts", paste::word(.lun)
    )]
    MayBeInUse { lun: String, what: String },
    #[error("{0} is the same LUN as another one of this command, or is being added to another volume")]
    Contested(LunSpec),
    #[error("--stripe needs two or more new LUNs to stripe across; nothing was changed")]
    StripeOfOne,
    #[error(
        "{host} does not see {lun}, or sees it smaller; the volume does not use it. \
         connect the LUN to {host}, or rescan it there, and try again"
    )]
    NotSeen { host: String, lun: String },
    #[error("{name}: {why}")]
    HostRefuses { name: String, why: String },

    // Removing a LUN.
    #[error("the volume is on one LUN; 'luna volume replace' moves it to another one")]
    SingleLun,
    #[error("{0} is the only LUN of the volume; 'luna volume replace' moves the volume to another one")]
    LastLun(String),
    #[error(
        "{lun} cannot be removed: {} have to move, and the other LUNs have room for {}; add a LUN first{}",
        human(*.needed_bytes),
        human(*.free_bytes),
        if *.may_purge { ", or try again after 'luna undelete DIR --purge'" } else { "" }
    )]
    NoRoom { lun: String, needed_bytes: u64, free_bytes: u64, may_purge: bool },
    #[error("{0} cannot be removed: files have taken the free space meanwhile; add a LUN first")]
    RoomTaken(String),

    // Growing the volume.
    #[error("the volume has {want} bytes, but this host sees a LUN of {have} bytes")]
    SmallerHere { want: u64, have: u64 },
    #[error("cannot read the size of the LUN: {0}")]
    ReadSize(#[source] LunError),
    #[error(
        "{name} sees {their_mib} MiB of the LUN, this host {own_mib} MiB; nothing was changed. \
         Rescan the LUN on {name} (SCSI: rescan the paths, then 'multipathd resize map'), and try again"
    )]
    SmallerThere { name: String, their_mib: u32, own_mib: u32 },
    #[error("{0} does not use the new size yet; run 'luna grow' again to continue")]
    OldSize(String),
    #[error("{0} writes no heartbeats; nothing was changed")]
    SilentHost(String),
    #[error(transparent)]
    SuperblockVersion(std::num::TryFromIntError),

    // Following the map, and moving data.
    #[error("the volume has no map")]
    NoMap,
    #[error("the map of the volume changed from version {version} to {valid} without this host")]
    MissedMap { version: u64, valid: u64 },
    #[error("this host does not find LUN {number}, which another host sees as {name}")]
    Missing { number: usize, name: String },
    #[error("LUN {number}, {spec}: {source}")]
    ClaimListed { number: usize, spec: LunSpec, source: Box<NodeError> },
    #[error("version {version} of the map cannot follow the present one")]
    InvalidMap { version: u64 },
    #[error("cannot write the map: {0}")]
    WriteMap(#[source] LunError),
    #[error("{} does not use the new map of the volume; see its log", .hosts.join(", "))]
    OldMap { hosts: Vec<String> },
    #[error("cannot flush {lun}: {source}")]
    Flush { lun: String, source: LunError },
    #[error("{lun} has no space left; the move continues when space is available")]
    Full { lun: String, source: LunError },
    #[error("cannot copy from {from} to {to}: {source}")]
    Copy { from: String, to: String, source: LunError },
    /// Only chunks whose copy has failed earlier are left.
    #[error(transparent)]
    Unreadable(Arc<ChangeError>),

    // Changing the label.
    #[error("a label has up to {max_bytes} bytes, and no control characters")]
    InvalidLabel { max_bytes: usize },
    #[error("it has another volume")]
    OtherVolume,
    #[error("{lun}: {source}; try again")]
    Relabel { lun: String, source: Box<ChangeError> },

    #[error(transparent)]
    Lun(#[from] LunError),
    #[error(transparent)]
    Fs(#[from] luna_fs::FsError),
    #[error(transparent)]
    Lock(#[from] luna_dlm::LockError),
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(transparent)]
    Thread(io::Error),
    #[error(transparent)]
    Luns(#[from] luna_label::luns::LunsError),
    #[error(transparent)]
    Superblock(#[from] luna_label::superblock::SuperblockError),
    #[error(transparent)]
    Copies(#[from] luna_label::copies::CopiesError),
    #[error(transparent)]
    Groups(#[from] luna_label::groups::GroupsError),
}

fn human(bytes: u64) -> String {
    // Sizes that differ must not look equal.
    if bytes < 100 << 30 { format!("{} MiB", bytes >> 20) } else { format!("{:.1} GiB", bytes as f64 / (1u64 << 30) as f64) }
}

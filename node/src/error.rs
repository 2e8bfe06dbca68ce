//! Errors of mounting and unmounting. Each message is one line with the cause and what to do.

use luna_control::release::PREVIOUS_RELEASE;

/// Why a mount or unmount failed.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// No daemon may resume the files of the previous one.
    #[error("{0}")]
    NotResumable(String),
    /// The LUN could not be opened or read.
    #[error("{0}")]
    Lun(#[from] luna_lun::LunError),
    /// The LUN has no Luna volume that this version can mount.
    #[error("{0}")]
    Super(#[from] luna_label::superblock::SuperblockError),
    /// The LUNs of the volume were not found.
    #[error("{0}")]
    Luns(#[from] luna_label::luns::LunsError),
    /// The volume has the repair mark.
    #[error("{lun}: a repair is in progress or was interrupted; wait for it, or finish it with `luna fsck -y {lun}`")]
    UnderRepair {
        /// The LUN.
        lun: String,
    },
    /// A member runs a release with which this one cannot share a volume safely.
    #[error(
        "{host} has mounted the volume with a release before {PREVIOUS_RELEASE}; upgrade all hosts to {PREVIOUS_RELEASE} first, or unmount the \
         volume on all of them"
    )]
    UnsupportedMember {
        /// The name of that member.
        host: String,
    },
    /// The feature level could not be raised.
    #[error("the new feature level of the volume was not stored in time; check the paths to the LUN, and mount again")]
    LevelTimeout,
    /// The LUN can only be read, so this host cannot join the cluster.
    #[error("{lun} is read-only; mount it with '-o ro' to read its files, or make it writable")]
    ReadOnly {
        /// The LUN.
        lun: String,
    },
    /// Another program has overwritten or wiped the start of a LUN.
    #[error("{lun}: {change}; if the Luna volume on it is still needed, run `luna fsck -n {lun}` to see what can be recovered")]
    Overwritten {
        /// The LUN.
        lun: String,
        /// What has happened to it.
        change: String,
    },
    /// The LUN is smaller than the volume on it.
    #[error("the volume has {want} bytes but the LUN only {have}; restore the LUN's original size, or check that it is the right LUN")]
    TooSmall {
        /// Bytes of the volume.
        want: u64,
        /// Bytes of the LUN.
        have: u64,
    },
    /// The membership log could not be read.
    #[error("cannot read the membership log: {0}")]
    Log(luna_lun::LunError),
    /// Another program or host has reserved the LUN.
    #[error("{0}")]
    Reserved(String),
    /// Another machine with the identity of this one has mounted the volume.
    #[error(
        "host name {name} is already mounted from slot {slot}, by a host with the same identity; unmount it there. If one is a clone of \
         the other, give it its own host name, /etc/machine-id and initiator"
    )]
    Copied {
        /// The host name.
        name: String,
        /// The slot of the other machine.
        slot: luna_format::Slot,
    },
    /// The LUN is an array snapshot, a clone or a replica of a LUN of the volume.
    #[error(
        "{lun}: {finding}. To read files from it, mount it with -o ro or -o standalone; to make it a separate volume, run \
         'luna resignature {arguments}'; if it replaces the original, run 'luna resignature --original {arguments}'"
    )]
    Copy {
        /// The LUN.
        lun: String,
        /// That it is a copy, and what shows it.
        finding: String,
        /// All LUNs of the copy, quoted for a shell.
        arguments: String,
    },
    /// The device is in use on this machine.
    #[error("the device is in use on this host: mounted (Luna mounts it only once), or used by device-mapper, RAID or swap; see lsblk")]
    InUse,
    /// The disk has no reservations, and no other fencing method was configured.
    #[error(
        "{0}; a failed host could then be fenced only by time, and a late write of its kernel could replace newer data, \
         which fsck does not detect; give -o fence_cmd=PROGRAM to power the host off, or -o fence=watchdog to reset it; \
         or accept the risk with -o fence=lease, for example for a device that only this host uses"
    )]
    LeaseOnly(String),
    /// The NBD server cannot fence, and no other fencing method was configured.
    #[error(
        "the server of {0} cannot fence a failed host, so a late write could replace newer data, which fsck does not detect; export the \
         LUN with 'luna serve', or with qemu-storage-daemon and -o fence_qmp=SOCKET, or give -o fence_cmd=PROGRAM to power the host off; \
         or accept the risk with -o fence=lease, or on a mounted volume with 'luna tune DIR fence=lease'"
    )]
    ServerCannotFence(String),
    /// Another process serves the file as a LUN.
    #[error("another process serves it as a LUN; mount the address of that server, for example nbd://HOST/EXPORT")]
    Served,
    /// The cluster does not admit this host.
    #[error("{0}")]
    Join(luna_cluster::Refusal),
    /// A LUN of the volume is missing, or has changed during the mount.
    #[error("{0}")]
    Refused(String),
    /// The configured fencing method does not work.
    #[error("{0}")]
    Fence(String),
    /// Joining the cluster took too long.
    #[error(
        "could not join within {0} s: the LUN is slow, or the membership keeps changing; see 'luna status' on a host that has it mounted, \
         then try again"
    )]
    JoinTimeout(u64),
    /// The Paxos registers do not say what the unreadable blocks at the end of the log contained.
    #[error(
        "could not join: the end of the membership log is unreadable, and this host cannot restore it; check the storage, and run \
         'luna fsck LUN'"
    )]
    UnreadableLogEnd,
    /// The reservation key at this LUN was removed before this host had joined.
    #[error("could not join: this host lost its reservation key at {0}, probably to another host that is recovering the volume; try again")]
    FencedWhileJoining(String),
    /// The journal could not be opened.
    #[error("{0}")]
    Journal(#[from] luna_journal::JournalError),
    /// A file system operation failed.
    #[error("{0}")]
    Fs(#[from] luna_fs::FsError),
    /// A system call failed.
    #[error("{what}: {source}")]
    System {
        /// The failed operation.
        what: &'static str,
        /// The error of the system.
        source: std::io::Error,
    },
}

impl NodeError {
    /// Whether the cause may be an outage of the storage, which can end by itself.
    pub fn may_be_outage(&self) -> bool {
        use luna_cluster::Refusal::Stopped;
        matches!(
            self,
            Self::Lun(_)
                | Self::Super(_)
                | Self::Luns(_)
                | Self::Log(_)
                | Self::Reserved(_)
                | Self::Fence(_)
                | Self::Join(Stopped(_))
                | Self::Journal(luna_journal::JournalError::Lun { .. })
        )
    }

    /// For `map_err`: adds the failed operation.
    pub(crate) fn system(what: &'static str) -> impl FnOnce(std::io::Error) -> Self {
        move |source| Self::System { what, source }
    }
}

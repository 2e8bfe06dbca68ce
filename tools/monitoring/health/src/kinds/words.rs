//! Lets tests check that a message belongs to its kind.

use super::Kind;

impl Kind {
    /// A phrase that occurs in every message of this kind.
    pub(crate) fn words(self) -> &'static str {
        match self {
            Self::Stopped => "this host has stopped using the volume",
            Self::LunAway => "has been unreachable from this host for",
            Self::PathDown => "the next failure may stall the VMs of this host",
            Self::NoLogin => "would be missing after a reboot",
            Self::NotMounted => "is not mounted on",
            Self::WriteProtected => "has been write-protected for",
            Self::LunSlow => "I/O on this host will be paused",
            Self::StorageFull => "the backing storage is out of space for",
            Self::DamagedSlot => "is damaged, so no host can mount, unmount or be recovered",
            Self::Damage => "this host found damaged metadata",
            Self::TwoWriters => "concurrently, which corrupts the image",
            Self::LostWrites => "the LUN rejected data whose write had already succeeded",
            Self::NotResumed => "was not resumed",
            Self::CannotResume => "the mount option resume has no effect",
            Self::DeletedInUse => "was deleted, but is still in use on",
            Self::BypassStuck => "others that need the image are waiting",
            Self::BeingFenced => "has failed and is being fenced",
            Self::BeingReplayed => "its journal is being replayed",
            Self::ReplayFailing => "its journal cannot be replayed",
            Self::WriteInStorage => "one of its writes may still be in flight in the storage",
            Self::CannotBeFenced => "failed and cannot be fenced",
            Self::FenceInDoubt => "the files it was writing would stay blocked",
            Self::Silent => "has not written a heartbeat for",
            Self::Restarting => "its I/O waits for the new daemon",
            Self::NotLeft => "has stopped writing heartbeats without unmounting the volume",
            Self::LowSpace => "guests will get write errors when the volume is full",
            Self::LowMetadataSpace => "is left for metadata",
            Self::Missing => "it has not mounted the volume since",
            Self::MayResume => "may still resume its VMs until",
            Self::NoConnection => "messages go through the LUN, which slows down locking",
            Self::LossyNetwork => "the network is dropping messages to",
            Self::ReplicationLate => "replication is late for",
            Self::VmUnprotected => "is not protected",
            Self::VmDown => "should be running",
            Self::HaAtRisk => "high availability is at risk",
            Self::JobFailing => "a recurring job needs attention",
            Self::UpgradePending => "is installed, but this mount still runs",
            Self::CacheTooSmall => "the cache is too small",
            Self::AttachIneffective => "gains nothing from being attached",
            Self::SocketLost => "its control socket is missing",
            Self::ReplicationNoFirstCopy => "has not completed its first copy",
            Self::ReplicationSuperseded => "another site has taken over as the primary site of",
            Self::ReplicationSplitBrain => "a VM is running at the replica site of",
            Self::ReplicationIncomplete => "a VM could not start from the newest recovery point of",
            Self::ReplicationDiskDeparted => "a disk has left the replication set",
            Self::ReplicationWrongClock => "a wrong clock affects the replication of",
            Self::ReplicationLowSpace => "the replica site is nearly full for",
            Self::ReplicationUnreadable => "cannot read the replication state of",
        }
    }
}

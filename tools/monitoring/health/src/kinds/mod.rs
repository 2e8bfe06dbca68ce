//! The kinds of problem that `luna status` reports, and what each means. `luna help KIND` and `docs/problems.md` show these texts.
//!
//! Invariant: the name of a kind never changes, because scripts read it from `luna status --json`.

mod explanation;
mod hosts;
mod images;
mod protection;
mod storage;
#[cfg(test)]
mod words;

pub use explanation::Explanation;
use serde::{Serialize, Serializer};

macro_rules! kinds {
    ($($kind:ident $name:literal $explanation:path;)*) => {
        /// What a problem is about.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Kind {
            $(#[doc = $name] $kind,)*
        }

        impl Kind {
            /// All kinds, with related ones next to each other.
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            /// The name in JSON output and for `luna help`, such as `lun-away`.
            pub fn name(self) -> &'static str {
                match self { $(Self::$kind => $name,)* }
            }

            /// The text that `luna help` prints for this kind.
            pub fn explanation(self) -> Explanation {
                match self { $(Self::$kind => $explanation,)* }
            }
        }
    };
}

kinds! {
    LunAway "lun-away" storage::LUN_AWAY;
    LunSlow "lun-slow" storage::LUN_SLOW;
    PathDown "path-down" storage::PATH_DOWN;
    PathWithoutKey "path-without-key" storage::PATH_WITHOUT_KEY;
    NoLogin "no-login" storage::NO_LOGIN;
    WriteProtected "write-protected" storage::WRITE_PROTECTED;
    BypassStuck "bypass-stuck" storage::BYPASS_STUCK;
    StorageFull "storage-full" storage::STORAGE_FULL;
    LowSpace "low-space" storage::LOW_SPACE;
    LowMetadataSpace "low-metadata-space" storage::LOW_METADATA_SPACE;
    Damage "damage" storage::DAMAGE;
    DamagedSlot "damaged-slot" storage::DAMAGED_SLOT;
    Stopped "stopped" hosts::STOPPED;
    NotMounted "not-mounted" hosts::NOT_MOUNTED;
    SocketLost "socket-lost" hosts::SOCKET_LOST;
    Silent "silent" hosts::SILENT;
    BeingFenced "being-fenced" hosts::BEING_FENCED;
    BeingReplayed "being-replayed" hosts::BEING_REPLAYED;
    ReplayFailing "replay-failing" hosts::REPLAY_FAILING;
    WriteInStorage "write-in-storage" hosts::WRITE_IN_STORAGE;
    CannotBeFenced "cannot-be-fenced" hosts::CANNOT_BE_FENCED;
    FenceInDoubt "fence-in-doubt" hosts::FENCE_IN_DOUBT;
    NotLeft "not-left" hosts::NOT_LEFT;
    MayResume "may-resume" hosts::MAY_RESUME;
    Missing "missing" hosts::MISSING;
    Restarting "restarting" hosts::RESTARTING;
    UpgradePending "upgrade-pending" hosts::UPGRADE_PENDING;
    UnsupportedRelease "unsupported-release" hosts::UNSUPPORTED_RELEASE;
    StartRefused "start-refused" hosts::START_REFUSED;
    CannotResume "cannot-resume" hosts::CANNOT_RESUME;
    NoConnection "no-connection" hosts::NO_CONNECTION;
    LossyNetwork "lossy-network" hosts::LOSSY_NETWORK;
    TwoWriters "two-writers" images::TWO_WRITERS;
    DeletedInUse "deleted-in-use" images::DELETED_IN_USE;
    LostWrites "lost-writes" images::LOST_WRITES;
    NotResumed "not-resumed" images::NOT_RESUMED;
    CacheTooSmall "cache-too-small" images::CACHE_TOO_SMALL;
    AttachIneffective "attach-ineffective" images::ATTACH_INEFFECTIVE;
    VmDown "vm-down" protection::VM_DOWN;
    HaAtRisk "ha-at-risk" protection::HA_AT_RISK;
    VmUnprotected "vm-unprotected" protection::VM_UNPROTECTED;
    JobFailing "job-failing" protection::JOB_FAILING;
    ReplicationLate "replication-late" protection::REPLICATION_LATE;
    ReplicationNoFirstCopy "replication-no-first-copy" protection::REPLICATION_NO_FIRST_COPY;
    ReplicationSuperseded "replication-superseded" protection::REPLICATION_SUPERSEDED;
    ReplicationSplitBrain "replication-split-brain" protection::REPLICATION_SPLIT_BRAIN;
    ReplicationIncomplete "replication-incomplete" protection::REPLICATION_INCOMPLETE;
    ReplicationDiskDeparted "replication-disk-departed" protection::REPLICATION_DISK_DEPARTED;
    ReplicationWrongClock "replication-wrong-clock" protection::REPLICATION_WRONG_CLOCK;
    ReplicationLowSpace "replication-low-space" protection::REPLICATION_LOW_SPACE;
    ReplicationUnreadable "replication-unreadable" protection::REPLICATION_UNREADABLE;
}

impl Serialize for Kind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

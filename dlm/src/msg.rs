//! The messages between lock managers.
//!
//! Invariant: every message carries its epoch. A receiver drops and counts messages of an older epoch, and holds those
//! of a newer one until it has the view. Within an epoch, the transport delivers the messages between two hosts once
//! and in order, and authenticates the sender. The encoding is in `node/src/links/wire.rs`.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

use crate::mode::{Mode, ModeSet};
use crate::name::{Name, ValueBlock};
use crate::posix::{Op, PosixLock, PosixResult};
use crate::view::Member;

/// One message between two lock managers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Msg {
    /// The epoch of the sender's view.
    pub epoch: u64,
    /// The content.
    pub body: Body,
}

/// The content of a message.
/// - To the master of a name: `Lock`, `Release`, `Busy`, `Posix`, `PosixCancel`.
/// - From the master: `Grant`, `Deny`, `Bast`, `PosixDone`.
/// - After a change of members: `Records` to each new master; `Marker` and `Ready` to the collector; `Open` and
///   `Settled` from the collector to all members.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Body {
    /// Requests a lock, or a conversion if the sender already holds another mode.
    Lock {
        /// The lock name.
        name: Name,
        /// The requested mode.
        mode: Mode,
        /// Deny the request instead of queueing it.
        noqueue: bool,
    },
    /// The sender downgraded or released its lock.
    Release {
        /// The lock name.
        name: Name,
        /// The mode before. The master ignores the release if it knows another mode: then the release crossed a grant.
        from: Mode,
        /// The mode now.
        to: Mode,
        /// The sender's contribution to the value block.
        value: Option<ValueBlock>,
    },
    /// Answer to a polite `Bast`: the sender uses the lock and does not downgrade.
    Busy {
        /// The lock name.
        name: Name,
        /// The mode from the `Bast`.
        wanted: Mode,
    },
    /// The lock is granted.
    Grant {
        /// The lock name.
        name: Name,
        /// The granted mode; may be stronger than requested.
        mode: Mode,
        /// The value block of the name.
        value: ValueBlock,
    },
    /// A `noqueue` request is denied.
    Deny {
        /// The lock name.
        name: Name,
    },
    /// Blocking notification: another host needs `wanted`. The holder must downgrade to a compatible mode.
    Bast {
        /// The lock name.
        name: Name,
        /// The mode that the other host needs.
        wanted: Mode,
        /// Downgrade only if the lock is not in use; otherwise answer `Busy`.
        polite: bool,
    },
    /// A byte-range lock operation.
    Posix {
        /// Chosen by the requester; the reply repeats it.
        token: u64,
        /// The lock name of the file.
        name: Name,
        /// The operation.
        op: Op,
    },
    /// Cancels a waiting byte-range operation.
    PosixCancel {
        /// The token of the operation.
        token: u64,
        /// The lock name of the file.
        name: Name,
    },
    /// The result of a byte-range operation.
    PosixDone {
        /// The token of the operation.
        token: u64,
        /// Its result.
        result: PosixResult,
    },
    /// Facts for the new master of the names in them.
    Records(
        /// At most `MAX_RECORDS_PER_MESSAGE` records (`core/rebuild.rs`).
        Vec<Record>,
    ),
    /// The sender has sent all its records of this epoch.
    Marker {
        /// Number of `Records` messages from the sender to each master. Masters that are not listed get none.
        sent: Vec<(u16, u32)>,
        /// What the sender knows about lost lock state.
        history: History,
    },
    /// Every member has sent its marker. A master may grant once it has all records listed here.
    Open {
        /// Number of `Records` messages to the receiver from each member. Members that are not listed send none.
        records: Vec<(u16, u32)>,
        /// What all members together know about lost lock state.
        history: History,
    },
    /// The sender has all its records of this epoch. For its part, other hosts may drop the state that they kept for
    /// the rebuild.
    Ready,
    /// Every member has sent `Ready`.
    Settled,
}

/// One fact for the new master of a name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Record {
    /// The sender holds this lock.
    Held {
        /// The lock name.
        name: Name,
        /// The held mode.
        mode: Mode,
        /// The sender's copy of the value block, with its own contributions.
        value: ValueBlock,
    },
    /// A failed host may have held these modes.
    Dead {
        /// The lock name.
        name: Name,
        /// The failed host.
        member: Member,
        /// The modes.
        modes: ModeSet,
    },
    /// The sender was the master of this name, and the value block was at least this.
    Value {
        /// The lock name.
        name: Name,
        /// The value block.
        value: ValueBlock,
    },
    /// A process on the sender holds this byte range.
    PosixHeld {
        /// The lock name of the file.
        name: Name,
        /// The range.
        lock: PosixLock,
    },
    /// A failed host held byte ranges of this file.
    PosixDead {
        /// The lock name of the file.
        name: Name,
        /// The failed host.
        member: Member,
    },
}

impl Record {
    /// The name that the record is about.
    pub(crate) fn name(&self) -> &Name {
        match self {
            Self::Held { name, .. }
            | Self::Dead { name, .. }
            | Self::Value { name, .. }
            | Self::PosixHeld { name, .. }
            | Self::PosixDead { name, .. } => name,
        }
    }

    /// Whether `slot` may send this record. A host may report only byte ranges of its own processes, and only valid
    /// ones.
    pub(crate) fn is_from(&self, slot: u16) -> bool {
        match self {
            Self::PosixHeld { lock, .. } => lock.owner.slot == slot && lock.start <= lock.end,
            _ => true,
        }
    }
}

/// A gap in the knowledge about the locks of failed hosts: the master that knew them is gone too.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Hole {
    /// No remaining member has been in a complete view: the failed host may hold any lock.
    Everything,
    /// The failed host may hold any name whose master was one of `lost` in one of `views`.
    Mastered {
        /// Member lists of some epochs.
        views: BTreeSet<Vec<Member>>,
        /// Masters that are gone.
        lost: BTreeSet<Member>,
    },
}

/// What a host knows about earlier views; see `core/rebuild.rs`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct History {
    /// The members of every view since the last one that was complete on all hosts, which is included. `None`: this
    /// host has not been in a complete view yet.
    pub recent: Option<BTreeSet<Vec<Member>>>,
    /// The gaps, each with the failed hosts that it concerns.
    pub holes: Vec<(BTreeSet<Member>, Hole)>,
}

//! What the jobs on a host report to the simulation. `observe` acts on it.

use super::oracle::data::{Change, File};
use super::oracle::names::{Got, Op};
use crate::check::HostId;
use luna_format::Ino;
use luna_node::cluster::router::RouterInput;
use std::sync::Arc;

/// Reports of the jobs that run on a host.
pub(crate) enum JobReport {
    /// The volume is mounted.
    Mounted(Arc<luna_fs::Fs>),
    /// An error. It is a violation, unless this host is about to be evicted.
    Failed(String),
    /// The volume has withdrawn this host by itself.
    Withdrawn(String),
    /// An operation on names: its journal batch, the operation, the result.
    Name(u64, Op, Got),
    /// A guest read the size of this inode.
    Size(u64, u64),
    /// A session opened an inode.
    Opened(u64, u64),
    /// A session closed its file.
    Closed(u64),
    /// A session starts a change with this number.
    Begin(u64, u64, Change),
    /// A change ended: its number; whether it succeeded, else it may have happened; the newest journal batch of its inode.
    End(u64, bool, u64),
    /// The lock of an inode is about to be released: nothing of it is in memory only.
    WrittenBack(u64),
    /// A session starts to read these cells; the second value is the number of the read.
    ReadBegins(u64, u64, usize, usize),
    /// A read ended, with these bytes; `None`: it failed.
    ReadEnds(u64, Option<Vec<u8>>),
    /// An fsync or sync with this number starts.
    SyncBegins(u64),
    /// An fsync of a session completed.
    Synced(u64, u64),
    /// A sync completed; everything up to this journal batch is durable.
    SyncedAll(u64, u64),
    /// A replay has read the journal of this host: the newest batch in it.
    Found(HostId, u64),
    /// A guest makes a snapshot, a clone or a rollback, or finds a snapshot.
    Version(VersionReport),
    /// A feature has taken effect.
    Used(Feature),
    /// Something has happened to an attached disk.
    Device(DeviceReport),
    /// An input for the router.
    Input(Box<RouterInput>),
    /// Chunks were copied to the other LUN.
    Copied(u64),
    /// The last host has read everything.
    Walked,
}

impl std::fmt::Debug for JobReport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Mounted(_) => write!(f, "mounted"),
            Self::Failed(why) => write!(f, "failed: {why}"),
            Self::Withdrawn(why) => write!(f, "withdrawn: {why}"),
            Self::Name(seq, op, got) => write!(f, "batch {seq}: {op:?} = {got:?}"),
            Self::Size(ino, size) => write!(f, "size of {ino} is {size}"),
            Self::Opened(s, ino) => write!(f, "session {s} opens {ino}"),
            Self::Closed(s) => write!(f, "session {s} closes"),
            Self::Begin(s, id, change) => write!(f, "session {s} begins {id}: {change:?}"),
            Self::End(id, happened, seq) => write!(f, "{id} ends, happened {happened}, batch {seq}"),
            Self::WrittenBack(ino) => write!(f, "{ino} is written back"),
            Self::ReadBegins(s, id, from, to) => write!(f, "session {s} begins {id}: read {from}..{to}"),
            Self::ReadEnds(id, bytes) => write!(f, "{id} ends with {:?} bytes", bytes.as_ref().map(Vec::len)),
            Self::SyncBegins(id) => write!(f, "sync {id} begins"),
            Self::Synced(s, id) => write!(f, "session {s}: fsync {id} ends"),
            Self::SyncedAll(id, seq) => write!(f, "sync {id} ends: batch {seq}"),
            Self::Found(who, last) => write!(f, "journal of {who:?} contains batches up to {last}"),
            Self::Version(r) => write!(f, "versions: {r:?}"),
            Self::Used(feature) => write!(f, "used: {feature:?}"),
            Self::Device(r) => write!(f, "device: {r:?}"),
            Self::Input(_) => write!(f, "an input for the router"),
            Self::Copied(n) => write!(f, "{n} pieces are copied"),
            Self::Walked => write!(f, "the last host has read everything"),
        }
    }
}

/// What is counted, so that a test fails if it never happens.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Feature {
    Undelete,
    EarlyPurge,
    Quiesce,
    Split,
    DefragPass,
    Export,
}

/// What a guest makes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Make {
    Snapshot,
    Clone,
    Rollback,
}

/// Reports of guests that make versions.
#[derive(Debug)]
pub(crate) enum VersionReport {
    /// A defragmentation has moved data.
    Defragmented,
    /// The command with this number starts: the second file gets the content of the first one.
    Begins(u64, Make, File, File),
    /// It ended.
    Ends(u64, Result<(), Refusal>),
    /// An inode cannot be opened for writing, because it is a snapshot.
    NotOpened(Ino),
    /// A file that was opened before it became a snapshot refused a change.
    NotChanged(u64),
}

/// Reports about attached disks.
#[derive(Debug)]
pub(crate) enum DeviceReport {
    /// The change with the second number goes through the device of this session.
    Sent(u64, u64),
    /// A flush of the device completed. `is_map_durable`: the host has no change of the inode in its memory only.
    Flushed { session: u64, id: u64, is_map_durable: bool },
    /// The kernel has written to the LUN.
    DirectWrite,
    /// The kernel has flushed the LUN.
    DirectFlush,
    /// The kernel has read inherited blocks from the LUN.
    InheritedRead,
    /// Regions of a switch go to its second device from now on.
    Diverted,
    /// A shortcut has replaced one that still led to the LUN.
    Folded,
    /// The shortcuts were wanted, and are taken back.
    TakenBack,
}

/// How a command failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// It changed nothing.
    Clean,
    /// The host has failed meanwhile: it may have happened.
    Unknown,
}

//! The events of a simulation: those for one process, and those that do not depend on a process.

use crate::check::HostId;
use luna_cluster::LinkState;
use luna_dlm::{Mode, Name};
use luna_format::Block;
use luna_node::cluster::router::{DiskJob, RouterInput};
use luna_node::links::link::LinkFrame;

pub(crate) type Fallible = Result<(), String>;

/// What a reader has read: the value of the block, and the number of writes by its own host until then.
pub(crate) type Saw = (u64, u64);

/// An event for a process.
pub(crate) enum HostEvent {
    Tick,
    Input(Box<RouterInput>),
    Serve,
    Frame { conn: u64, packet: LinkFrame },
    Closed { conn: u64, how: LinkState },
    Dial { slot: u16, incarnation: u64, target: Option<usize> },
    MailRound,
    RequestLock,
    FsResume { id: u64 },
    FsGuest,
    FsRound,
    FsMap,
    HoldWork { name: Name, id: u64, mode: Mode },
    HoldWritten { name: Name, id: u64, base: u64 },
    HoldEnd { name: Name, id: u64, saw: Option<Saw> },
    Downgraded { name: Name, from: Mode, to: Mode },
    Bast { name: Name, wanted: Mode, polite: bool },
    Exit,
}

/// The identity with which a request of the membership core was sent, and the number of power failures of the target until then.
#[derive(Clone, Copy, Default)]
pub(crate) struct Sent {
    pub(crate) who: Option<HostId>,
    pub(crate) power: u64,
}

/// An event that does not depend on a process.
pub(crate) enum WorldEvent {
    For { host: usize, life: u64, event: HostEvent },
    Wake { host: usize },
    Lun { host: usize, life: u64, job: DiskJob, sent: Sent },
    RepeatedBeat { block: u64, bytes: Box<Block>, sent: Sent },
    FsWrite { flight: u64 },
    DataWrite { host: usize, life: u64, who: (u16, u64), name: Name, id: u64, base: u64 },
    Fault,
    Heal { pair: (usize, usize) },
    CalmLun,
    Start { host: usize },
}

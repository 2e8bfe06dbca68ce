//! The interface types of the cluster core: configuration, inputs and outputs.
//!
//! Times are milliseconds of a monotonic clock that also counts while the host is suspended (CLOCK_BOOTTIME). With another
//! clock, a host could use its lease after a suspend.

use luna_format::cluster::{ADDRESS_BYTES, Beat, FENCE_WATCHDOG, Settings, untext};
use luna_format::superblock::Superblock;
use luna_format::{Block, BlockNo, Epoch, Incarnation, Slot, VolumeId};
use serde::{Deserialize, Serialize};

/// A monotonic time in milliseconds.
pub type Ms = u64;

/// All time limits of the protocol. They must be the same on all hosts of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Period of the heartbeat.
    pub beat_ms: Ms,
    /// L: a host without a heartbeat for longer is considered failed.
    pub lease_ms: Ms,
    /// How long a host may write no heartbeat while its TCP connection is up, so that its SAN paths can fail over. At
    /// least L. Safety does not depend on it.
    pub away_ms: Ms,
    /// Replaces `away_ms` for a host that the storage can fence. It also applies without a connection, unless an application waits.
    pub fenced_away_ms: Ms,
    /// M: a host stops using the LUN this long before L has passed.
    pub margin_ms: Ms,
    /// D: after this time, a request that was submitted to the LUN has reached the disk or never will.
    pub request_ms: Ms,
    /// Time until a watchdog resets a host that does not feed it; 0 without a watchdog.
    pub reset_ms: Ms,
    /// P: the longest pause of a host between its lease check and the submission of the request.
    pub pause_ms: Ms,
    /// Maximum clock drift, in thousandths.
    pub drift_permille: u64,
    /// How long a claim on a slot must remain unchanged before it is valid. Claims are used only if no member is alive
    /// to admit a host.
    pub claim_ms: Ms,
    /// How often a host that waits for a record reads the log.
    pub poll_ms: Ms,
    /// Period of the raft clock.
    pub raft_tick_ms: Ms,
}

/// A watchdog resets a host that has not fed it for this time.
pub const WATCHDOG_MS: Ms = 10_000;

impl Default for Timing {
    fn default() -> Self {
        Self {
            beat_ms: 400,
            lease_ms: 12_000,
            away_ms: 12_000,
            // The kernel's usual timeouts for a SAN path are up to one minute.
            fenced_away_ms: 75_000,
            margin_ms: 4000,
            request_ms: 5000,
            reset_ms: 0,
            pause_ms: 2000,
            drift_permille: 10,
            claim_ms: 300,
            poll_ms: 20,
            raft_tick_ms: 100,
        }
    }
}

impl Timing {
    /// The default limits divided by `n`, for tests and demonstrations.
    pub fn shrunk(n: u64) -> Self {
        let d = Self::default();
        Self {
            beat_ms: (d.beat_ms / n).max(20),
            lease_ms: (d.lease_ms / n).max(120),
            away_ms: (d.away_ms / n).max(120),
            fenced_away_ms: (d.fenced_away_ms / n).max(120),
            margin_ms: (d.margin_ms / n).max(40),
            request_ms: (d.request_ms / n).max(50),
            pause_ms: (d.pause_ms / n).max(20),
            ..d
        }
    }

    /// These limits, with the settings of the volume applied.
    pub fn with(self, s: &Settings) -> Self {
        let or = |value: u32, default: Ms| if value == 0 { default } else { Ms::from(value) };
        let beat_ms = or(s.beat_ms, self.beat_ms);
        let lease_ms = or(s.lease_ms, self.lease_ms);
        let margin_ms = if s.lease_ms == 0 { self.margin_ms } else { lease_ms / 3 };
        let reset_ms = if s.fence == FENCE_WATCHDOG { WATCHDOG_MS } else { self.reset_ms };
        let away_ms = or(s.failover_ms, self.away_ms);
        let fenced_away_ms = or(s.failover_ms, self.fenced_away_ms);
        Self { beat_ms, lease_ms, away_ms, fenced_away_ms, margin_ms, reset_ms, ..self }
    }

    /// How long a host may use the LUN after it sent its last confirmed heartbeat.
    pub fn act_ms(&self) -> Ms {
        self.lease_ms - self.margin_ms
    }

    /// W: `((L - M)(1 + rho) + P + D) / (1 - rho)`, rounded up to half a heartbeat period. A host without a heartbeat
    /// for W writes no more.
    pub fn wait_ms(&self) -> Ms {
        let rho = self.drift_permille;
        let scaled = self.act_ms() * (1000 + rho) + (self.pause_ms + self.reset_ms + self.request_ms) * 1000;
        scaled.div_ceil(1000 - rho).next_multiple_of((self.beat_ms / 2).max(1))
    }
}

/// What waits for a silent member, from the least to the most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Waiter {
    /// The daemon's own maintenance.
    Background,
    /// A VM, another process or a command.
    Application,
    /// This host's mount, which has found no live member.
    Mount,
}

/// The longest loss of all links that does not get this host evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutageLimits {
    /// Even if another host waits for this one.
    pub needed_ms: Ms,
    /// If none does.
    pub unneeded_ms: Ms,
}

/// Addresses of the cluster blocks on the LUN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterLayout {
    /// The volume.
    pub volume: VolumeId,
    /// Number of slots.
    pub slots: Slot,
    /// First heartbeat block.
    pub beat_start: BlockNo,
    /// First Paxos register.
    pub px_start: BlockNo,
    /// First block of the membership log.
    pub log_start: BlockNo,
    /// Number of blocks in the log, which is a ring.
    pub log_blocks: u64,
}

impl ClusterLayout {
    /// The addresses from a superblock.
    pub fn of(volume: VolumeId, sb: &Superblock) -> Self {
        Self {
            volume,
            slots: sb.slots as Slot,
            beat_start: sb.beat_start,
            px_start: sb.px_start,
            log_start: sb.log_start,
            log_blocks: sb.log_blocks,
        }
    }

    /// Address of the heartbeat block of slot `s`.
    pub fn beat(&self, s: Slot) -> BlockNo {
        self.beat_start + u64::from(s)
    }

    /// Address of the Paxos register of slot `s`.
    pub fn px(&self, s: Slot) -> BlockNo {
        self.px_start + u64::from(s)
    }

    /// Address of record `k`.
    pub fn log(&self, k: Epoch) -> BlockNo {
        self.log_start + k % self.log_blocks
    }
}

/// The range of wire versions that a host supports. Currently every host supports one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WireVersions {
    /// The oldest.
    pub min: u16,
    /// The newest.
    pub max: u16,
}

impl WireVersions {
    /// Whether both hosts support a common version.
    pub fn meets(self, other: Self) -> bool {
        self.min <= other.max && other.min <= self.max
    }

    /// The range in a heartbeat.
    pub(crate) fn of(b: &Beat) -> Self {
        Self { min: b.wire_min, max: b.wire_max }
    }
}

impl std::fmt::Display for WireVersions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.min, self.max) {
            (_, 0) => write!(f, "an older wire version"),
            (min, max) if min == max => write!(f, "wire version {max}"),
            (min, max) => write!(f, "wire versions {min} to {max}"),
        }
    }
}

/// The configuration of a core.
#[derive(Clone, Debug)]
pub struct Config {
    /// Addresses on the LUN.
    pub layout: ClusterLayout,
    /// Time limits before the settings of the volume are applied.
    pub timing: Timing,
    /// Name of this host, unique among the mounts (at most 64 bytes).
    pub name: String,
    /// Identity of this host. Two mounts on one server need different ones.
    pub host_id: [u8; 16],
    /// A random number, different for each process.
    pub nonce: u64,
    /// Listening addresses (at most 4, at most 48 bytes each).
    pub addresses: Vec<String>,
    /// Public key for the connections of this host.
    pub link_key: [u8; 32],
    /// Wire versions for connections and mailboxes.
    pub wire: WireVersions,
    /// Newest feature level that this host supports.
    pub level: u32,
    /// Version of the map that this host uses while it joins; 0 = the volume has none.
    pub map: u64,
}

/// How a failed incarnation was fenced. The numbers are part of the disk format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum FenceMethod {
    /// The host itself reported that none of its requests is in flight.
    Acknowledged = 0,
    /// SCSI persistent reservation.
    Reservation = 1,
    /// The storage target rejects its requests.
    Target = 2,
    /// The fence command powered off the host, and D has passed since.
    Command = 3,
    /// Only time: the core waits W after the last heartbeat.
    Lease = 4,
    /// An operator confirmed that the host is down.
    Operator = 5,
}

/// A message about membership between two hosts. The caller encodes and authenticates it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Msg {
    /// The log has a new record. The record is included for hosts that cannot reach the LUN at the moment. Without it
    /// such a host would not confirm the new view, and no host would get any lock until then.
    Nudge {
        /// Index of the newest record.
        index: Epoch,
        /// The block of the record, as stored in the log.
        record: Vec<u8>,
    },
    /// A host that wants to join has written its heartbeat: read the heartbeats. The only message that a non-member may
    /// send.
    JoinRequest,
    /// A raft message for the group of one view.
    Raft {
        /// Epoch of the view.
        view: Epoch,
        /// The encoded raft message.
        bytes: Vec<u8>,
    },
    /// From the coordinator, which reads all heartbeats. While digests arrive, other members need to read them only
    /// rarely.
    Digest {
        /// Hash of the heartbeat contents (see `HeartbeatMonitor::content_hash`). If it changes, members read the
        /// heartbeats.
        news: u32,
        /// Milliseconds since the last heartbeat of each slot's owner.
        silent: Vec<u32>,
    },
    /// From a member that cannot read the LUN: what is the heartbeat of the member in this slot? It contains the key with which that
    /// member connects.
    AskHeartbeat {
        /// The slot.
        slot: Slot,
    },
    /// The answer to [`Msg::AskHeartbeat`].
    Heartbeat {
        /// The slot.
        slot: Slot,
        /// The heartbeat block, as stored on the LUN.
        block: Vec<u8>,
    },
}

/// Matches a completion to its request.
pub type Token = u64;

/// The state of the TCP connection to a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    /// Connected.
    Up,
    /// The other end closed or reset the connection: its process exited, or a kernel reports that the host is
    /// unreachable.
    Reset,
    /// All its addresses refuse connections: the host answers, but its daemon has exited. A firewall can cause the same.
    Refused,
    /// This host closed the connection after a timeout. The other process may only be stopped.
    GivenUp,
    /// The connection still exists, but not even the peer's kernel acknowledges anything: the host is off or partitioned. If it answers
    /// again, the next state is `Up`.
    Mute,
}

/// A host that was recovered, and has not joined since. The times are in milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostHost {
    /// Its name.
    pub name: String,
    /// When it was recovered; 0 if unknown.
    pub at_ms: u64,
    /// Until when it may resume its open files.
    pub resumes_until_ms: Option<u64>,
}

/// A host's knowledge of the size and the map of the volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KnownSize {
    /// Size of the LUN in MiB; of all LUNs together if the volume has a map.
    pub lun_mib: u32,
    /// Version of the superblock that the host uses.
    pub shape: u32,
    /// Version of the map that the host uses. No request that it sent through an older one is in flight.
    pub map: u32,
    /// Bitmap of the LUNs that the host can use at the size recorded in the map.
    pub luns: u32,
}

/// An entry for the event history. See `luna_format::cluster::EVENT_TWO_WRITERS` and the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// One of `EVENT_*`.
    pub kind: u16,
    /// Its argument; the meaning depends on `kind`.
    pub value: u64,
    /// What it is about; up to 64 bytes.
    pub subject: String,
    /// One line for the logs of all hosts; up to 55 bytes.
    pub line: &'static str,
}

/// A member that the LUN listed before this host joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spared {
    /// Its slot.
    pub slot: Slot,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// The counter in its heartbeat at that time, if it had one.
    pub counter: Option<u64>,
}

/// What a host must not do, because its LUN may be a copy ([`crate::origin`]).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Doubts {
    /// Members that may be alive on the original. None of them is powered off unless it has written another heartbeat to this LUN.
    pub spared: Vec<Spared>,
    /// The host joins only if a member admits it. Heartbeats also change on a replica, but no member reads one.
    pub needs_admission: bool,
}

/// An event for the core.
#[derive(Clone, Debug)]
pub enum Input {
    /// Start to join. Send it once.
    Start,
    /// Only the time changed.
    Tick,
    /// A read completed.
    ReadDone {
        /// The token of the read.
        token: Token,
        /// The blocks, or an error text.
        result: Result<Vec<Block>, String>,
    },
    /// A write completed.
    WriteDone {
        /// The token of the write.
        token: Token,
        /// Success, or an error text. A failed write may still reach the disk.
        result: Result<(), String>,
    },
    /// A write of the Paxos register was dropped, because the claim or lease had ended when its turn came. No attempt is in flight.
    WriteWithheld {
        /// The token of the write.
        token: Token,
    },
    /// A message from another host.
    Message {
        /// The authenticated sender; `None` if it is not a member yet.
        from: Option<(Slot, Incarnation)>,
        /// The message.
        msg: Msg,
    },
    /// The TCP connection to a slot was opened or ended.
    PeerLink {
        /// Slot of the other host.
        slot: Slot,
        /// The new state of the connection.
        now: LinkState,
    },
    /// What this host currently knows about the size of the volume.
    KnownSize(KnownSize),
    /// Propose this version of the map, which is on the LUN, as soon as all hosts use the current one.
    SetMap {
        /// The next version.
        version: u64,
        /// Index of the newest record when this host began to copy chunks. If a host was evicted since, this map never becomes valid.
        copied_at: Epoch,
        /// Digest of the map.
        digest: [u8; 16],
        /// Whether the front gains or loses a location.
        moves_front: bool,
    },
    /// Another host reports a new record in the log.
    Nudge,
    /// An unknown host waits to connect. Read the heartbeats now: its key may be there.
    UnknownHost,
    /// This host can no longer use the volume: the target rejects its requests, or it withdrew. It stops its heartbeat,
    /// so that the other hosts recover it.
    Withdraw {
        /// The reason, for the log and `luna status`.
        reason: String,
    },
    /// Answer to [`TakeoverStep::Fence`].
    FenceDone {
        /// Slot of the failed host.
        slot: Slot,
        /// Incarnation of the failed host.
        incarnation: Incarnation,
        /// The method, or an error text; the core then tries again. For `Lease` the core itself waits.
        result: Result<FenceMethod, String>,
    },
    /// Answer to [`TakeoverStep::Replay`].
    ReplayDone {
        /// Slot of the failed host.
        slot: Slot,
        /// Incarnation of the failed host.
        incarnation: Incarnation,
        /// The first batch that the journal lacked, or an error text; the core then tries again.
        result: Result<u64, String>,
    },
    /// This host wants to power off a failed host with the fence command. Repeat it while
    /// [`Core::may_switch_off`](crate::Core::may_switch_off) answers [`SwitchOff::Wait`].
    SwitchOff {
        /// Slot of the failed host.
        slot: Slot,
        /// Incarnation of the failed host.
        incarnation: Incarnation,
    },
    /// From now on, all requests of this host carry its slot and incarnation, and no earlier request is in flight. So
    /// the storage target can fence this incarnation.
    NamedAtTarget,
    /// Whether [`Input::NamedAtTarget`] may still follow. Meanwhile, the other hosts wait for this one as if the storage could fence it.
    FencingUntested(bool),
    /// Something has waited several seconds for a lock while a member is late. Repeat it at least twice a second for as long as that lasts.
    Waits(Waiter),
    /// From its next heartbeat on, this host asks to be evicted a few seconds after it has lost both the LUN and the network.
    QuickEvict,
    /// From its next heartbeat on, this host announces that it may resume its open files for so many seconds after a failure.
    ResumesWithin(u32),
    /// Change a setting for all hosts of the volume. Only members can do this. It is done when the newest record
    /// contains the value.
    Set {
        /// A key of `Settings`.
        key: &'static str,
        /// The new value.
        value: u32,
    },
    /// Write an event to the membership log, where it survives all hosts. Only members can do this.
    Event(Event),
    /// The time of day in milliseconds since 1970, for the records. Without it, they have no time.
    TimeOfDay(u64),
    /// A watchdog resets this host when its lease ends. Send it before [`Input::Start`].
    WatchdogRuns,
    /// This host stops its VMs when it is evicted, so that they can restart elsewhere. From its next heartbeat on, it asks to be evicted
    /// if it loses the LUN for the path failover timeout while a writable member keeps it, even if no host needs its locks.
    EvictWhenCutOff,
    /// This mount is read-only, so it cannot take over the VMs of another host.
    ReadOnly,
    /// Replaces [`Config::addresses`] from the next heartbeat on.
    Addresses(Vec<String>),
    /// The LUN may be a copy. Send it before [`Input::Start`].
    Doubts(Doubts),
    /// Whether this host is about to replace its daemon. The other hosts then wait longer for its heartbeats.
    AnnounceRestart(bool),
    /// Sent instead of [`Input::Start`]: take over the membership of the process that had this nonce. None of its writes may be in flight.
    Resume,
    /// This host wants to leave. The caller then stops the file system and closes the journal.
    LeaveRequested,
    /// The journal of this host is closed and clean: it may leave.
    JournalClean,
    /// After [`Output::Evicted`]: all I/O of this host has completed, and it submits no more.
    Drained,
}

/// One member of a view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Slot of the member.
    pub slot: Slot,
    /// Incarnation of the member.
    pub incarnation: Incarnation,
    /// Host name; empty until its heartbeat was read.
    pub name: String,
    /// Listening addresses. Those of another host are empty until its heartbeat was read.
    pub addresses: Vec<String>,
    /// Public key for its connections.
    pub link_key: [u8; 32],
}

/// Whether this host may run the fence command, which powers off a failed host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SwitchOff {
    /// Yes.
    Now,
    /// Not yet: another host may run it.
    Wait,
    /// No: the failed host has mounted the volume again, or is doing so. The command would power it off.
    IsBack,
    /// No: another host has its name now.
    NameIsTaken,
    /// No: it may be alive on another LUN, of which this one is a copy ([`Doubts`]).
    Spared,
    /// No: it is fenced, or has reported that none of its requests is in flight.
    Settled,
    /// No: this host has no lease, or the other one was never evicted and is back.
    Stopped,
}

/// A failed host: evicted and not yet recovered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailedHost {
    /// Slot of the failed host.
    pub slot: Slot,
    /// Incarnation of the failed host.
    pub incarnation: Incarnation,
    /// Epoch of its EVICT record.
    pub died_epoch: Epoch,
    /// Members of its last view (bit = slot).
    pub last_members: u64,
    /// Whether its FENCED record was chosen.
    pub fenced: bool,
}

/// The members and failed hosts at one epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// Index of the newest record.
    pub epoch: Epoch,
    /// Index of the record that last changed the members.
    pub view_epoch: Epoch,
    /// In the order of their slots.
    pub members: Vec<Member>,
    /// Failed hosts: evicted or fenced, and not yet recovered.
    pub dead: Vec<FailedHost>,
}

/// A request to perform one step of the takeover of a failed host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Takeover {
    /// Slot of the failed host.
    pub slot: Slot,
    /// Incarnation of the failed host.
    pub incarnation: Incarnation,
    /// What to do.
    pub step: TakeoverStep,
}

/// The steps of a takeover, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakeoverStep {
    /// Make sure that this incarnation can no longer write. Answer with [`Input::FenceDone`]. May be repeated.
    Fence {
        /// Whether the storage target can identify the requests of this incarnation, so that it can fence it.
        at_target: bool,
    },
    /// Replay the journal of this fenced host. Answer with [`Input::ReplayDone`].
    Replay {
        /// An epoch at which the host is fenced, for `Fenced::attest`.
        fenced_epoch: Epoch,
    },
    /// The failed host is recovered: release its locks.
    Release,
}

/// Why this host cannot join the cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// A live member has the name of this host.
    #[error(
        "host name {name} is already mounted from slot {slot}; unmount it there (after a lazy unmount: stop the processes that \
         still use it), or mount with another name (option name=)"
    )]
    NameInUse {
        /// The name.
        name: String,
        /// The slot of that member.
        slot: Slot,
    },
    /// This release is too old for the volume.
    #[error("the volume uses feature level {level}, this host supports up to {supported}; install a newer Luna on this host")]
    FeatureLevel {
        /// The feature level of the volume.
        level: u32,
        /// The highest level of this host.
        supported: u32,
    },
    /// A live member has no wire version in common with this host.
    #[error("host {host} has mounted the volume and uses {theirs}, this host uses {ours}; install the same Luna version on all hosts")]
    WireVersion {
        /// The name of that member.
        host: String,
        /// Its versions.
        theirs: WireVersions,
        /// The versions of this host.
        ours: WireVersions,
    },
    /// Only a live member could prove that the LUN is the original.
    #[error("this LUN may be a copy: its device is not the recorded one, and no member has admitted this host")]
    PossibleCopy,
    /// Live hosts own all slots.
    #[error("all {0} slots of the volume are in use by mounted hosts; unmount one of them first")]
    NoFreeSlot(Slot),
    /// The map that this host has read is no longer valid. It can try again immediately.
    #[error("the LUNs of the volume changed while this host joined; mount again")]
    MapChanged,
    /// This host had to stop while it joined, for a reason that also evicts a member.
    #[error("{0}")]
    Stopped(String),
}

/// An action for the caller of [`Core::step`](crate::Core::step). Perform the actions in order.
#[derive(Clone, Debug)]
pub enum Output {
    /// Read blocks. Answer with [`Input::ReadDone`].
    Read {
        /// Repeat it in the answer.
        token: Token,
        /// First block.
        start: BlockNo,
        /// Number of blocks.
        count: u64,
    },
    /// Write one block. Answer with [`Input::WriteDone`] or [`Input::WriteWithheld`]. Never retry the write.
    Write {
        /// Repeat it in the answer.
        token: Token,
        /// Address of the block.
        block: BlockNo,
        /// Its new content.
        bytes: Box<Block>,
        /// The data must be durable before the answer.
        forced: bool,
    },
    /// Send a message to a member, by TCP or through its mailbox.
    Send {
        /// Slot of the receiver.
        to: Slot,
        /// The message.
        msg: Msg,
    },
    /// A new view. Repeated with the same epoch when the name or the addresses of a member become known.
    View(View),
    /// Perform a step of the takeover of a failed host.
    Takeover(Takeover),
    /// This host is a member.
    Joined {
        /// Slot of this host.
        slot: Slot,
        /// Incarnation of this host.
        incarnation: Incarnation,
        /// Failed hosts that still have to be recovered.
        needs_replay_of: Vec<FailedHost>,
    },
    /// The lease has expired: submit no requests until [`Output::Resumed`].
    Paused,
    /// The lease is valid again.
    Resumed,
    /// This host must stop using the volume: stop I/O, reset connections, drop locks and caches, return EIO. Then send
    /// [`Input::Drained`].
    Evicted {
        /// The reason, for the log and `luna status`.
        reason: String,
    },
    /// This host has left, and its slot is free.
    Left,
    /// This host cannot join.
    Refused {
        /// Why not.
        reason: Refusal,
    },
    /// A log line, level info.
    Log(String),
}

/// Why a host has lost the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopCause {
    /// A record has removed it.
    Evicted,
    /// The LUN has failed or rejected an I/O that cannot be repeated, as it does for a fenced host.
    IoFailed,
    /// The LUN has an older content than before.
    LunReverted,
    /// Another process has its identity.
    HostCloned,
    /// Any cause that nobody needs to tell apart.
    Other,
}

/// Whether this host may use the LUN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseState {
    /// Yes, until the lease expires.
    Active {
        /// Submit no request at or after this time.
        until_ms: Ms,
    },
    /// Not now: the lease has expired, but the host may still be a member.
    Paused,
    /// Never again as this incarnation. Also before joining and after leaving.
    Evicted,
}

/// The host name in a heartbeat.
pub(crate) fn beat_name(b: &Beat) -> String {
    untext(&b.name)
}

/// The addresses in a heartbeat.
pub(crate) fn beat_addresses(b: &Beat) -> Vec<String> {
    b.addresses.iter().map(|a| untext(a)).filter(|a| !a.is_empty()).collect()
}

/// Addresses in the format of a heartbeat.
pub(crate) fn address_fields(from: &[String]) -> [[u8; ADDRESS_BYTES]; luna_format::cluster::MAX_ADDRESSES] {
    let mut out = [[0; ADDRESS_BYTES]; luna_format::cluster::MAX_ADDRESSES];
    for (to, a) in out.iter_mut().zip(from.iter().filter(|a| a.len() <= ADDRESS_BYTES)) {
        to[..a.len()].copy_from_slice(a.as_bytes());
    }
    out
}

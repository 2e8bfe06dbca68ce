//! The blocks that coordinate the hosts through the LUN: heartbeats, Disk Paxos registers, membership records,
//! mailboxes.
//!
//! Invariants
//! * All fields of a heartbeat or a Paxos register that ever change are in the first 512 bytes of the block. 512 bytes
//!   are written atomically, so a torn write leaves the old or the new block.
//! * A record block depends only on the record before it and on the decision. So all hosts that write record k write
//!   the same bytes. Each record has the complete state of all slots: the newest record is enough to know the
//!   membership.
//! * A block that is all zero, or sealed for another volume, was not written since mkfs: the readers here return
//!   `None`. Every other block that fails a check is an error. Reading it as empty would lose a member.
//!
//! What a decision means is in the crate `luna-cluster`.

mod events;

pub use events::*;

use crate::superblock::Superblock;
use crate::{
    BLOCK_BYTES, Block, BlockNo, COUNT_MAX, CheckError, Epoch, Expect, HEADER_BYTES, Header, Incarnation, Kind, MAX_SLOTS, Slot, Stamp,
    VolumeId, open, seal,
};
use siphasher::sip128::{Hasher128, SipHasher24};
use std::hash::Hasher;
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

/// Size in bytes of a text field: UTF-8, padded with zeroes.
pub const TEXT_BYTES: usize = 64;
/// Size in bytes of a network address in text form. The longest one, IPv6 with port, has 47.
pub const ADDRESS_BYTES: usize = 48;
/// Maximum number of addresses in a heartbeat.
pub const MAX_ADDRESSES: usize = 4;
/// Number of bytes that the LUN writes atomically.
pub const ATOMIC_BYTES: usize = 512;

/// Heartbeat state: the slot is not used.
pub const BEAT_FREE: u32 = 0;
/// Heartbeat state: the host asks to join.
pub const BEAT_JOINING: u32 = 1;
/// Heartbeat state: the host is a member.
pub const BEAT_MEMBER: u32 = 2;
/// Heartbeat state: the host is a member and is unmounting.
pub const BEAT_LEAVING: u32 = 3;
/// Heartbeat state: the host was evicted, has no I/O in flight and has closed its lease gate. This incarnation never writes again.
pub const BEAT_WITHDRAWN: u32 = 4;

/// Bit of [`Beat::target_fence`]: every request of this incarnation carries its own name or key, so the storage target can reject it.
pub const FENCED_AT_TARGET: u32 = 1;
/// Bit of [`Beat::target_fence`]: a watchdog resets the host when its lease has expired.
pub const FENCED_BY_WATCHDOG: u32 = 2;

/// Bit of [`Beat::flags`]: the host asks to be evicted if it loses the LUN for the path failover timeout while another member keeps it.
pub const EVICT_WHEN_CUT_OFF: u64 = 1;
/// Bit of [`Beat::flags`]: the host is replacing its daemon, so a closed connection does not mean that it has failed.
pub const RESTARTING: u64 = 2;
/// Bit of [`Beat::flags`]: the host asks to be evicted after a quarter of the lease if it loses both the LUN and the network.
pub const QUICK_EVICT: u64 = 4;
/// Bit of [`Beat::flags`]: the host evicts others that quickly only if they ask for it. It is always set, because 0.7.0 reads it.
pub const GIVES_GRACE: u64 = 8;
/// Bit of [`Beat::flags`]: the host is mounting, and does not know yet whether the storage can fence it. This only delays its eviction.
pub const FENCING_UNTESTED: u64 = 16;
/// From this bit on, [`Beat::flags`] has the seconds after this heartbeat within which the host may resume its open files.
pub const RESUME_SECONDS_SHIFT: u32 = 32;

/// Body of a heartbeat, at byte 64 of its block. Only the owner of the slot writes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Beat {
    /// 64: identity of the host, the same for all its mounts.
    pub host_id: [u8; 16],
    /// 80: name of the host.
    pub name: [u8; TEXT_BYTES],
    /// 144: incarnation of the slot; 0 while joining.
    pub incarnation: u64,
    /// 152: grows with each heartbeat. A change shows that the host is running.
    pub counter: u64,
    /// 160: index of the newest record that the host has read.
    pub epoch_seen: u64,
    /// 168: identifies one attempt of the host to join.
    pub nonce: u64,
    /// 176: bit s is set while the TCP connection to slot s is up.
    pub connectivity: u64,
    /// 184: one of `BEAT_*`.
    pub state: u32,
    /// 188: time between two heartbeats, in milliseconds.
    pub beat_ms: u32,
    /// 192: lease length L, in milliseconds.
    pub lease_ms: u32,
    /// 196: lease margin M, in milliseconds. The host stops acting L - M after its last good heartbeat.
    pub margin_ms: u32,
    /// 200: public key of the host's TCP connections.
    pub link_key: [u8; 32],
    /// 232: addresses on which the host listens; unused entries are zero.
    pub addresses: [[u8; ADDRESS_BYTES]; MAX_ADDRESSES],
    /// 424: what stops the writes of this incarnation: [`FENCED_AT_TARGET`], [`FENCED_BY_WATCHDOG`].
    pub target_fence: u32,
    /// 428: oldest wire version that the host supports; 0 = not announced.
    pub wire_min: u16,
    /// 430: newest wire version that the host supports.
    pub wire_max: u16,
    /// 432: newest feature level that the host supports.
    pub level: u32,
    /// 436: size of the LUN in MiB, as the host sees it.
    pub lun_mib: u32,
    /// 440: version of the superblock that the host uses.
    pub shape: u32,
    /// 444: version of the map that the host uses (`map::Map`); 0 = none.
    pub map: u32,
    /// 448: bitmap of the LUNs that the host can use at the size recorded in the map.
    pub luns: u32,
    /// 452: the highest recent latency of this host's heartbeat I/O, in milliseconds, rounded up to a power of two; 1 = below 256. Earlier
    /// releases write 0.
    pub slow_ms: u32,
    /// 456: when the host sent it, by its own clock, in milliseconds. No two heartbeats of a host have the same time.
    pub sent_ms: u64,
    /// 464: bitmap of the slots whose failed hosts this host is powering off with the fence command, or is about to. Earlier releases write
    /// zero.
    pub switches_off: u64,
    /// 472: [`EVICT_WHEN_CUT_OFF`] and the following bits. Unknown bits are ignored, and earlier releases write zero. The rest of the 512 bytes is zero.
    pub flags: u64,
}
const _: () = assert!(HEADER_BYTES + size_of::<Beat>() <= ATOMIC_BYTES);
const _: () = assert!(std::mem::offset_of!(Beat, addresses) == 232 - 64);

/// Heartbeat of a repair, at byte 64 of its block. The running repair rewrites it at
/// [`crate::superblock::REPAIR_BEAT_BLOCK`]. Its first heartbeat is also stored at
/// [`crate::superblock::REPAIR_HOLDER_BLOCK`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct RepairBeat {
    /// 64: random; identifies one repair.
    pub nonce: [u8; 16],
    /// 80: grows with each heartbeat.
    pub counter: u64,
    /// 88: name of the host that runs the repair.
    pub name: [u8; TEXT_BYTES],
}
const _: () = assert!(HEADER_BYTES + size_of::<RepairBeat>() <= ATOMIC_BYTES);

/// Decision: a no-op that only takes a log index. With a `method`, it records an *event* for the administrator, one of `EVENT_*`.
pub const DECIDE_NOTHING: u16 = 0;
/// Decision: a host gets a slot. It is in no view before ENTER, unless it claimed the slot itself (`by` = `slot`): then it
/// is a member immediately.
pub const DECIDE_JOIN: u16 = 1;
/// Decision: members are evicted. Their writes may still reach the disk.
pub const DECIDE_EVICT: u16 = 2;
/// Decision: evicted hosts are fenced; none of their writes reaches the disk any more.
pub const DECIDE_FENCED: u16 = 3;
/// Decision: the journal of a fenced host was replayed; the slot is free.
pub const DECIDE_RECOVERED: u16 = 4;
/// Decision: a member unmounted with a clean journal; the slot is free.
pub const DECIDE_LEAVE: u16 = 5;
/// Decision: a setting of the volume changes.
pub const DECIDE_SETTING: u16 = 6;

/// Decision: another host replays the journal of a fenced host, because the previous recoverer is no longer a member.
pub const DECIDE_TAKEOVER: u16 = 7;
/// Decision: joined hosts whose heartbeat shows the new incarnation become members.
pub const DECIDE_ENTER: u16 = 8;

/// Decision: all hosts use the next map of the volume (`map::Map`).
pub const DECIDE_MAP: u16 = 9;
/// Decision: a member has replaced its daemon, and continues as the next incarnation, which the decision names. It keeps its nonce.
pub const DECIDE_RESTART: u16 = 10;

/// What a record decides: the value that Disk Paxos chooses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Decision {
    /// 0: one of `DECIDE_*`.
    pub kind: u16,
    /// 2: the slot that the decision concerns.
    pub slot: u16,
    /// 4: slot of the host that proposed the decision.
    pub by: u16,
    /// 6: FENCED: number of the fencing method. EVICT: number of the reason. NOTHING: number of an event, 0 = none.
    /// MAP: 1 if the front gains or loses a location. SETTING: [`TELLS_GROWTH`].
    pub method: u16,
    /// 8: incarnation in that slot. MAP: index of the newest record when the copy of the chunks began.
    pub incarnation: u64,
    /// 16: JOIN: identity of the host. MAP: digest of the map. RECOVERED: see [`Self::resumes_until_ms`].
    pub host_id: [u8; 16],
    /// 32: its meaning depends on `kind`. Read it through [`Self::nonce`], [`Self::slots`] and the accessors beside them.
    pub argument: u64,
    /// 40: JOIN and RECOVERED: name of the host (earlier releases write none for RECOVERED). SETTING: name of the setting.
    pub name: [u8; TEXT_BYTES],
    /// 104: human-readable reason or proof: up to 55 bytes and a zero. Then the time of the proposal, 8 bytes (see
    /// [`Decision::at`]); earlier releases wrote text or zeroes there.
    pub text: [u8; TEXT_BYTES],
}
const _: () = assert!(size_of::<Decision>() == 168);
/// Where the time is in [`Decision::text`].
const TIME_AT: usize = TEXT_BYTES - 8;
/// A decision has a time if it is in this range (milliseconds since 1970).
const VALID_TIMES_MS: std::ops::Range<u64> = 1 << 40..1 << 45;

impl Decision {
    /// A decision with all other fields zero.
    pub fn new(kind: u16, slot: Slot, incarnation: Incarnation, by: Slot) -> Self {
        Self { kind, slot, incarnation, by, ..Self::new_zeroed() }
    }

    /// Adds the time of the proposal, in milliseconds since 1970. It is informational: no decision depends on it. The text is truncated to
    /// 55 bytes.
    #[must_use]
    pub fn at(mut self, ms: u64) -> Self {
        if VALID_TIMES_MS.contains(&ms) {
            self.text = field(&untext(&self.text), TIME_AT);
            self.text[TIME_AT..].copy_from_slice(&ms.to_le_bytes());
        }
        self
    }

    /// The time of the proposal, in milliseconds since 1970. `None` if an earlier release has proposed it.
    pub fn time(&self) -> Option<u64> {
        let ms = self.text.last_chunk().map(|b| u64::from_le_bytes(*b))?;
        (self.text[TIME_AT - 1] == 0 && VALID_TIMES_MS.contains(&ms)).then_some(ms)
    }

    /// All slots that the decision concerns (bit = slot).
    pub fn slots(&self) -> u64 {
        let own = 1_u64.checked_shl(self.slot.into()).unwrap_or(0);
        match self.kind {
            DECIDE_ENTER | DECIDE_EVICT | DECIDE_FENCED => own | self.argument,
            _ => own,
        }
    }

    /// ENTER, EVICT, FENCED: extends the decision to another slot.
    pub fn add_slot(&mut self, slot: Slot) {
        self.argument |= 1 << slot;
    }

    /// JOIN, RESTART: the nonce of the process.
    pub fn nonce(&self) -> u64 {
        self.argument
    }

    /// RECOVERED: the sequence number of the first batch that the replayed journal lacked. Earlier releases do not record it.
    pub fn journal_end(&self) -> Option<u64> {
        (self.argument != 0).then_some(self.argument)
    }

    /// RECOVERED: until when the host may resume its open files, in milliseconds since 1970. No decision depends on it, and earlier
    /// releases do not record it.
    pub fn resumes_until_ms(&self) -> Option<u64> {
        Some(u128::from_le_bytes(self.host_id) as u64).filter(|ms| VALID_TIMES_MS.contains(ms))
    }

    /// RECOVERED: sets [`Self::resumes_until_ms`].
    #[must_use]
    pub fn resuming_until(self, ms: Option<u64>) -> Self {
        Self { host_id: u128::from(ms.unwrap_or(0)).to_le_bytes(), ..self }
    }

    /// SETTING: the new value.
    pub fn setting_value(&self) -> u64 {
        self.argument
    }

    /// MAP: the version that becomes valid.
    pub fn map_version(&self) -> u64 {
        self.argument
    }

    /// The value of an event, as its `EVENT_*` constant describes it.
    pub fn event_value(&self) -> u64 {
        self.argument
    }
}

/// Disk Paxos register of one slot, at byte 64 of its block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Paxos {
    /// 64: index of the record that is being chosen.
    pub instance: u64,
    /// 72: greatest ballot that the owner has started.
    pub mbal: u64,
    /// 80: greatest ballot in which the owner accepted `value`; 0 = none.
    pub bal: u64,
    /// 88: the accepted value, valid if `bal` is not 0.
    pub value: Decision,
}
const _: () = assert!(HEADER_BYTES + size_of::<Paxos>() <= ATOMIC_BYTES);

/// Slot state: no host uses the slot.
pub const SLOT_FREE: u32 = 0;
/// Slot state: its incarnation is a member.
pub const SLOT_MEMBER: u32 = 1;
/// Slot state: its incarnation was evicted; its writes may still reach the disk.
pub const SLOT_EVICTED: u32 = 2;
/// Slot state: its incarnation is fenced; its journal is not replayed yet.
pub const SLOT_FENCED: u32 = 3;
/// Slot state: its incarnation has joined, but is in no view until its heartbeat shows the new incarnation.
pub const SLOT_JOINED: u32 = 4;

/// State of one slot after a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct SlotState {
    /// 0: current or last incarnation; 0 = never used.
    pub incarnation: u64,
    /// 8: identity of the current or last host.
    pub host_id: [u8; 16],
    /// 24: nonce that this host joined with.
    pub nonce: u64,
    /// 32: epoch in which the owner ended. Evicted or fenced: index of the EVICT record. Free: index of the LEAVE record, 0
    /// after a recovery.
    pub died_epoch: u64,
    /// 40: evicted or fenced: members of the last view that contained the host (bit = slot).
    pub last_members: u64,
    /// 48: one of `SLOT_*`.
    pub state: u32,
    /// 52: fenced: 1 + slot of the host that replays the journal.
    pub recoverer: u32,
}
const _: () = assert!(size_of::<SlotState>() == 56);

/// Body of a membership record, at byte 64 of its block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Record {
    /// 64: index of the record. Its block is `log_start + index % log_blocks`.
    pub index: u64,
    /// 72: [`chain`] of the record before it; zero in record 1.
    pub prev: [u8; 16],
    /// 88: index of the last record that changed the members.
    pub view_epoch: u64,
    /// 96: what this record decides.
    pub decision: Decision,
    /// 264: state of all slots after this record.
    pub slots: [SlotState; MAX_SLOTS as usize],
    /// 3848: settings of the volume after this record.
    pub settings: Settings,
    /// 3872: the map that is valid after this record.
    pub map: MapState,
    /// 3912: the setting [`RETENTION_KEY`]: how long deleted images are retained; 0 = not at all.
    pub retention_seconds: u64,
    /// 3920: index of the record with the setting [`RESUME_KEY`]; 0 = no host may resume files, so writers store no epochs.
    pub resumable_since: u64,
    /// 3928: grows with each eviction while `resumable_since` is set, and never decreases.
    pub writer_epoch: u32,
    /// 3932: zero.
    pub zero: u32,
}
const _: () = assert!(HEADER_BYTES + size_of::<Record>() <= BLOCK_BYTES);
const _: () = assert!(std::mem::offset_of!(Record, settings) == 3848 - 64);
const _: () = assert!(std::mem::offset_of!(Record, retention_seconds) == 3912 - 64);
const _: () = assert!(std::mem::offset_of!(Record, slots) == 264 - 64);

impl Record {
    /// The state before record 1: all slots are free.
    pub fn genesis() -> Self {
        Self::new_zeroed()
    }

    /// Like [`Settings::get`], including the settings that are stored outside of [`Settings`].
    pub fn setting(&self, key: &str) -> Option<u32> {
        match key {
            RETENTION_KEY => u32::try_from(self.retention_seconds).ok(),
            RESUME_KEY => Some((self.resumable_since != 0).into()),
            _ => self.settings.get(key),
        }
    }

    /// Whether a host may propose this setting.
    pub fn allows_setting(&self, key: &str, value: u64) -> bool {
        if key == RETENTION_KEY {
            return self.settings.level >= RETENTION_LEVEL && value <= u64::from(MAX_RETENTION_SECONDS);
        }
        if key == RESUME_KEY {
            return self.settings.level >= RESUME_LEVEL && value == 1;
        }
        self.settings.clone().set(key, value)
    }

    /// Applies a SETTING record. A key has no effect below its level, because the records that follow it on the LUN were computed that way.
    pub fn store_setting(&mut self, key: &str, value: u64) {
        if key == RETENTION_KEY && self.settings.level >= RETENTION_LEVEL {
            self.retention_seconds = value;
        }
        if key == RESUME_KEY && self.settings.level >= RESUME_LEVEL && self.resumable_since == 0 {
            self.resumable_since = self.index;
        }
        self.settings.store(key, value);
    }

    /// Begins a new writer epoch for an eviction. At the last epoch, nothing can be resumed any more.
    pub fn count_eviction(&mut self) {
        match self.writer_epoch.checked_add((self.resumable_since != 0).into()) {
            Some(next) => self.writer_epoch = next,
            None => self.resumable_since = 0,
        }
    }
}

/// What the records say about the map of a volume over several LUNs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct MapState {
    /// 0: version of the valid map; 0 = the volume has none.
    pub version: u64,
    /// 8: index of the last record that evicted a host, since there is a map.
    pub last_evict: u64,
    /// 16: [`digest`] of the blocks of the map. A host that failed may have left another map with the same version.
    pub digest: [u8; 16],
    /// 32: version of the last map in which the front gained or lost a location.
    pub front: u64,
}

/// Settings of a volume; all hosts use the same. 0 is the default, which can depend on the kind of LUN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Settings {
    /// 0: how failed hosts are fenced if the storage target cannot do it: one of `FENCE_*`.
    pub fence: u32,
    /// 4: lease length L, in milliseconds.
    pub lease_ms: u32,
    /// 8: how long a host may miss its heartbeats while it still answers on the network, in milliseconds.
    pub failover_ms: u32,
    /// 12: time between two heartbeats, in milliseconds.
    pub beat_ms: u32,
    /// 16: feature level that all hosts support, so all may use it. 0 means 1. Never decreases.
    pub level: u32,
    /// 20: version of the superblock that all hosts must use since the volume has grown. Never decreases.
    pub shape: u32,
}

/// Newest feature level that this release supports. The meaning of a level never changes: what a volume of this level
/// may contain, and what its hosts may send to each other.
///
/// | level | new |
/// |---|---|
/// | 2 | snapshots and clones: the fields `birth` to `dropped_last` of an inode, birth generations in extents and tree nodes, `Kind::Dropped` |
/// | 3 | quotas: the fields `quota` and `inherited` of an inode, `Kind::Quota`, `Kind::Grant` |
/// | 4 | volumes over several LUNs: `map::Map`, the decision MAP, `Record::map` |
/// | 5 | undelete: `FLAG_RETAINED` with its entries and notes, `Record::retention_seconds` |
/// | 6 | POSIX ACLs (`acl`), `FLAG_IMMUTABLE` and `FLAG_APPEND_ONLY` |
/// | 7 | the decision RESTART |
/// | 8 | an inherited extent may have any birth generation of its owner |
/// | 9 | writer epochs in records and inodes |
pub const FEATURE_LEVEL: u32 = 9;
/// The level to which a mount raises every volume. The file system uses the features up to this level without asking.
pub const MIN_MOUNTED_LEVEL: u32 = 9;
/// The first level at which a host may resume its open files after an eviction.
pub const RESUME_LEVEL: u32 = 9;
/// The name of the setting with which the first host that has the mount option `resume` starts the writer epochs.
pub const RESUME_KEY: &str = "resume";
/// The first level at which a host may replace its daemon without leaving the cluster.
pub const RESTART_LEVEL: u32 = 7;
/// The first level at which a volume may retain deleted images.
pub const RETENTION_LEVEL: u32 = 5;
/// The name of the setting that is stored in [`Record::retention_seconds`].
pub const RETENTION_KEY: &str = "undelete";
/// Its highest value: 365 days.
pub const MAX_RETENTION_SECONDS: u32 = 365 * 86_400;
/// How long a new volume retains deleted images.
pub const DEFAULT_RETENTION_SECONDS: u32 = 86_400;
/// The first level at which a volume may have a map.
pub const MAP_LEVEL: u32 = 4;

/// Fencing, the default: a shared block device needs storage-enforced fencing or a fence command. On NBD exports, files and loop devices,
/// an expired lease is also enough.
pub const FENCE_EXACT: u32 = 0;
/// Fencing: an expired lease is enough.
pub const FENCE_LEASE: u32 = 1;
/// Fencing: an expired lease is enough, because a watchdog resets each host whose lease has expired.
pub const FENCE_WATCHDOG: u32 = 2;

impl Settings {
    /// Settings that the administrator may change: name, minimum, maximum. The value 0 (default) is always allowed, except for `level`.
    pub const KEYS: [(&'static str, u32, u32); 5] = [
        ("fence", 0, FENCE_WATCHDOG),
        ("lease", 6000, 300_000),
        ("failover", 5000, 3_600_000),
        ("beat", 100, 5000),
        ("level", 1, u32::MAX),
    ];

    /// The value of a setting; `None` if the name is unknown.
    pub fn get(&self, key: &str) -> Option<u32> {
        match key {
            "fence" => Some(self.fence),
            "lease" => Some(self.lease_ms),
            "failover" => Some(self.failover_ms),
            "beat" => Some(self.beat_ms),
            "level" => Some(self.level.max(1)),
            "shape" => Some(self.shape),
            _ => None,
        }
    }

    /// Applies a SETTING record. This must never change between versions, even if [`Self::set`] accepts other values:
    /// all hosts must compute the same record.
    pub fn store(&mut self, key: &str, value: u64) {
        let Ok(value) = u32::try_from(value) else { return };
        match key {
            "fence" => self.fence = value,
            "lease" => self.lease_ms = value,
            "failover" => self.failover_ms = value,
            "beat" => self.beat_ms = value,
            "level" => self.level = value.max(self.level),
            "shape" => self.shape = value.max(self.shape),
            _ => {}
        }
    }

    /// Changes a setting if the value is allowed. Otherwise returns `false` and changes nothing. A lease must last at
    /// least 15 heartbeats; with a shorter one, a single slow write would end it.
    #[must_use]
    pub fn set(&mut self, key: &str, value: u64) -> bool {
        let mut new = *self;
        new.store(key, value);
        if matches!(key, "level" | "shape") {
            return new != std::mem::replace(self, new);
        }
        let Some(&(_, min, max)) = Self::KEYS.iter().find(|(name, ..)| *name == key) else { return false };
        let Ok(value) = u32::try_from(value) else { return false };
        let or = |value: u32, default: u32| if value == 0 { default } else { value };
        let is_in_range = value == 0 || (min..=max).contains(&value);
        let is_lease_long_enough = or(new.lease_ms, 12_000) >= or(new.beat_ms, 400).saturating_mul(15);
        if is_in_range && is_lease_long_enough {
            *self = new;
        }
        is_in_range && is_lease_long_enough
    }
}

/// Converts a string to a zero-padded field. Longer strings are truncated at a character boundary.
pub fn text(s: &str) -> [u8; TEXT_BYTES] {
    field(s, TEXT_BYTES + 1)
}

/// Like [`text`], with less than `limit` bytes.
fn field(s: &str, limit: usize) -> [u8; TEXT_BYTES] {
    let mut out = [0; TEXT_BYTES];
    let mut end = s.len().min(limit - 1);
    while !s.is_char_boundary(end) {
        end -= 1;
    }
    out[..end].copy_from_slice(&s.as_bytes()[..end]);
    out
}

/// Converts a zero-padded field to a string.
pub fn untext(b: &[u8]) -> String {
    let end = b.iter().position(|c| *c == 0).unwrap_or(b.len());
    String::from_utf8_lossy(&b[..end]).into_owned()
}

/// Hash of a whole record block. The next record stores it in `prev`.
pub fn chain(record: &Block) -> [u8; 16] {
    digest(std::slice::from_ref(record))
}

/// Hash of several blocks.
pub fn digest(blocks: &[Block]) -> [u8; 16] {
    let mut h = SipHasher24::new();
    blocks.iter().for_each(|b| h.write(&b.0));
    h.finish128().as_bytes()
}

/// Builds a block with this body and seals it.
fn seal_body(body: &[u8], stamp: &Stamp) -> Block {
    let mut b = Block::zeroed();
    b.0[HEADER_BYTES..HEADER_BYTES + body.len()].copy_from_slice(body);
    seal(&mut b, stamp);
    b
}

/// Opens a block of the cluster area; `None` if it was not written since mkfs.
fn open_if_written(b: &Block, e: &Expect) -> Result<Option<Header>, CheckError> {
    if b.is_zero() {
        return Ok(None);
    }
    match open(b, e) {
        Ok(h) => Ok(Some(h)),
        Err(CheckError::Volume { .. }) => Ok(None),
        Err(e) => Err(e),
    }
}

/// Rejects counters above [`COUNT_MAX`], which could overflow at the next increment.
fn check_counters(block: BlockNo, counters: &[u64]) -> Result<(), CheckError> {
    let bad = counters.iter().find(|n| **n > COUNT_MAX);
    bad.map_or(Ok(()), |n| Err(CheckError::Field { block, what: "counter", found: *n }))
}

/// Seals the heartbeat of `slot` for the address `block`.
pub fn seal_beat(beat: &Beat, volume: VolumeId, block: BlockNo, slot: Slot) -> Block {
    let owner = u64::from(slot);
    let version = beat.counter;
    let epoch = beat.epoch_seen;
    seal_body(beat.as_bytes(), &Stamp { kind: Kind::Beat, volume, block, owner, version, writer: slot, epoch })
}

/// Reads the heartbeat of `slot`; `None` if there is none since mkfs.
pub fn read_beat(b: &Block, volume: VolumeId, block: BlockNo, slot: Slot) -> Result<Option<Beat>, CheckError> {
    let h = open_if_written(b, &Expect { kind: Kind::Beat, volume, block, owner: Some(u64::from(slot)) })?;
    let beat = h.and_then(|_| b.view::<Beat>(HEADER_BYTES).copied());
    if let Some(beat) = &beat {
        check_counters(block, &[beat.incarnation, beat.counter, beat.epoch_seen, beat.sent_ms])?;
    }
    Ok(beat)
}

/// Seals the heartbeat of a repair for the address `block`.
pub fn seal_repair_beat(beat: &RepairBeat, volume: VolumeId, block: BlockNo) -> Block {
    let stamp = Stamp { kind: Kind::RepairBeat, volume, block, owner: 0, version: beat.counter, writer: 0, epoch: 0 };
    seal_body(beat.as_bytes(), &stamp)
}

/// Reads the heartbeat of a repair; `None` if the block has none. A repair that was killed leaves one: a repair is running
/// only if `counter` changes.
pub fn read_repair_beat(b: &Block, volume: VolumeId, block: BlockNo) -> Result<Option<RepairBeat>, CheckError> {
    let e = Expect { kind: Kind::RepairBeat, volume, block, owner: Some(0) };
    let beat = open_if_written(b, &e)?.and_then(|_| b.view::<RepairBeat>(HEADER_BYTES).copied());
    if let Some(beat) = &beat {
        check_counters(block, &[beat.counter])?;
    }
    Ok(beat)
}

/// Seals the Paxos register of `slot` for the address `block`.
pub fn seal_paxos(px: &Paxos, volume: VolumeId, block: BlockNo, slot: Slot) -> Block {
    let owner = u64::from(slot);
    seal_body(px.as_bytes(), &Stamp { kind: Kind::Paxos, volume, block, owner, version: px.mbal, writer: slot, epoch: px.instance })
}

/// Reads the Paxos register of `slot`; `None` if it was not written since mkfs.
pub fn read_paxos(b: &Block, volume: VolumeId, block: BlockNo, slot: Slot) -> Result<Option<Paxos>, CheckError> {
    let h = open_if_written(b, &Expect { kind: Kind::Paxos, volume, block, owner: Some(u64::from(slot)) })?;
    let px = h.and_then(|_| b.view::<Paxos>(HEADER_BYTES).copied());
    if let Some(px) = &px {
        check_counters(block, &[px.instance, px.mbal, px.bal, px.value.incarnation])?;
    }
    Ok(px)
}

/// Seals a record for the address `block`. The result does not depend on the host that calls this.
pub fn seal_record(r: &Record, volume: VolumeId, block: BlockNo) -> Block {
    let stamp = Stamp { kind: Kind::Record, volume, block, owner: r.index, version: r.index, writer: r.decision.by, epoch: r.index };
    seal_body(r.as_bytes(), &stamp)
}

/// Reads the record at position `at` of a log with `log_blocks` blocks; `None` if that block was not written since mkfs.
pub fn read_record(b: &Block, volume: VolumeId, log_start: BlockNo, log_blocks: u64, at: u64) -> Result<Option<Record>, CheckError> {
    let block = log_start + at;
    let Some(h) = open_if_written(b, &Expect { kind: Kind::Record, volume, block, owner: None })? else { return Ok(None) };
    let Some(r) = b.view::<Record>(HEADER_BYTES).copied() else { return Ok(None) };
    if r.index == 0 || r.index % log_blocks != at || r.index != h.owner || r.view_epoch > r.index {
        return Err(CheckError::Field { block, what: "record index", found: r.index });
    }
    check_counters(block, &[r.index, r.decision.incarnation])?;
    r.slots.iter().try_for_each(|s| check_counters(block, &[s.incarnation, s.died_epoch]))?;
    if let Some(s) = r.slots.iter().find(|s| s.state > SLOT_JOINED) {
        return Err(CheckError::Field { block, what: "slot state", found: u64::from(s.state) });
    }
    Ok(Some(r))
}

/// The newest valid record in `log`, which has all blocks of the log. A record of a newer format is an error: it may be the newest one.
pub fn newest_record<'a>(
    log: impl IntoIterator<Item = &'a Block>,
    volume: VolumeId,
    sb: &Superblock,
) -> Result<Option<Record>, CheckError> {
    let mut newest: Option<Record> = None;
    for (at, b) in (0..).zip(log) {
        match read_record(b, volume, sb.log_start, sb.log_blocks, at) {
            Ok(Some(r)) if newest.is_none_or(|old| r.index > old.index) => newest = Some(r),
            Err(error @ CheckError::Future { .. }) => return Err(error),
            _ => {}
        }
    }
    Ok(newest)
}

/// Fixed fields of a mailbox block, at byte 64. The frames follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct MailHead {
    /// 64: incarnation of the sender.
    pub incarnation: u64,
    /// 72: number of this block, consecutive in each incarnation. It is stored at position `number % mail_blocks` of the sender's ring.
    pub number: u64,
    /// 80: for each slot: greatest number of that slot's mailbox blocks that the sender has read.
    pub acks: [u64; MAX_SLOTS as usize],
    /// 592: for each slot: incarnation that the entry in `acks` refers to.
    pub ack_incarnations: [u64; MAX_SLOTS as usize],
    /// 1104: size of the frames in bytes.
    pub used: u32,
    /// 1108: number of frames.
    pub count: u32,
}
const _: () = assert!(size_of::<MailHead>() == 1112 - 64);

/// Byte offset of the first frame in a mailbox block.
pub const MAIL_FRAMES_AT: usize = HEADER_BYTES + size_of::<MailHead>();
/// Space for frames in a mailbox block, in bytes.
pub const MAIL_FRAME_BYTES: usize = BLOCK_BYTES - MAIL_FRAMES_AT;
/// Size of the header of a frame, in bytes.
pub const FRAME_HEAD_BYTES: usize = 8;

/// A message, or a part of one, in a mailbox block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// Slot of the receiver.
    pub to: Slot,
    /// The next frame for this receiver continues the same message.
    pub more: bool,
    /// The message, or this part of it.
    pub bytes: Vec<u8>,
}

/// Packs frames into one mailbox block, from the first on, as many as fit. Returns the block and the number of packed frames.
pub fn seal_mail(head: &MailHead, frames: &[Frame], volume: VolumeId, block: BlockNo, slot: Slot, epoch: Epoch) -> (Block, usize) {
    let mut b = Block::zeroed();
    let mut at = MAIL_FRAMES_AT;
    let mut count = 0;
    for f in frames {
        let end = at + FRAME_HEAD_BYTES + f.bytes.len();
        if end > BLOCK_BYTES {
            break;
        }
        b.0[at..at + 2].copy_from_slice(&f.to.to_le_bytes());
        b.0[at + 2..at + 4].copy_from_slice(&u16::from(f.more).to_le_bytes());
        b.0[at + 4..at + 8].copy_from_slice(&(f.bytes.len() as u32).to_le_bytes());
        b.0[at + FRAME_HEAD_BYTES..end].copy_from_slice(&f.bytes);
        at = end;
        count += 1;
    }
    let head = MailHead { used: (at - MAIL_FRAMES_AT) as u32, count: count as u32, ..*head };
    b.0[HEADER_BYTES..MAIL_FRAMES_AT].copy_from_slice(head.as_bytes());
    let owner = u64::from(slot);
    let version = head.number;
    seal(&mut b, &Stamp { kind: Kind::Mail, volume, block, owner, version, writer: slot, epoch });
    (b, count)
}

/// Splits a message into frames that fit a mailbox block.
pub fn frames_of(to: Slot, message: &[u8]) -> Vec<Frame> {
    let max_payload = MAIL_FRAME_BYTES - FRAME_HEAD_BYTES;
    if message.is_empty() {
        return vec![Frame { to, more: false, bytes: Vec::new() }];
    }
    let last = (message.len() - 1) / max_payload;
    message.chunks(max_payload).enumerate().map(|(i, c)| Frame { to, more: i < last, bytes: c.to_vec() }).collect()
}

/// Reads a mailbox block of `slot`; `None` if it was not written since mkfs. Checks all lengths before it copies data.
pub fn read_mail(b: &Block, volume: VolumeId, block: BlockNo, slot: Slot) -> Result<Option<(MailHead, Vec<Frame>)>, CheckError> {
    let expect = Expect { kind: Kind::Mail, volume, block, owner: Some(u64::from(slot)) };
    if open_if_written(b, &expect)?.is_none() {
        return Ok(None);
    }
    let Some(head) = b.view::<MailHead>(HEADER_BYTES).copied() else { return Ok(None) };
    check_counters(block, &[head.incarnation, head.number])?;
    let bad = |what, found| CheckError::Field { block, what, found };
    if head.used as usize > MAIL_FRAME_BYTES {
        return Err(bad("bytes of frames", u64::from(head.used)));
    }
    let mut rest = &b.0[MAIL_FRAMES_AT..MAIL_FRAMES_AT + head.used as usize];
    let mut frames = Vec::new();
    while !rest.is_empty() {
        let Some((h, tail)) = rest.split_first_chunk::<FRAME_HEAD_BYTES>() else {
            return Err(bad("frame head", rest.len() as u64));
        };
        let to = u16::from_le_bytes([h[0], h[1]]);
        let len = u32::from_le_bytes([h[4], h[5], h[6], h[7]]) as usize;
        if len > tail.len() || to >= MAX_SLOTS {
            return Err(bad("frame length", len as u64));
        }
        let (bytes, tail) = tail.split_at(len);
        frames.push(Frame { to, more: h[2] != 0, bytes: bytes.to_vec() });
        rest = tail;
    }
    if frames.len() != head.count as usize {
        return Err(bad("number of frames", u64::from(head.count)));
    }
    Ok(Some((head, frames)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: VolumeId = [5; 16];

    #[test]
    fn heartbeats_and_registers_round_trip() {
        let mut beat = Beat::new_zeroed();
        (beat.counter, beat.state, beat.name) = (9, BEAT_MEMBER, text("host-a"));
        let b = seal_beat(&beat, VOLUME, 11, 3);
        assert_eq!(read_beat(&b, VOLUME, 11, 3), Ok(Some(beat)));
        assert!(read_beat(&b, VOLUME, 11, 4).is_err());
        assert_eq!(read_beat(&b, [6; 16], 11, 3), Ok(None), "a heartbeat from before mkfs does not count");
        assert_eq!(read_beat(&Block::zeroed(), VOLUME, 11, 3), Ok(None));
        let px = Paxos { instance: 4, mbal: 67, bal: 3, value: Decision::new(DECIDE_EVICT, 2, 8, 1) };
        let b = seal_paxos(&px, VOLUME, 20, 1);
        assert_eq!(read_paxos(&b, VOLUME, 20, 1), Ok(Some(px)));
        assert!(b.0[ATOMIC_BYTES..].iter().all(|x| *x == 0), "all fields that change are in the first sector");
        let mut damaged = b.clone();
        damaged.0[100] ^= 1;
        assert!(read_paxos(&damaged, VOLUME, 20, 1).is_err());
    }

    #[test]
    fn a_decision_has_the_time_of_its_proposal_behind_its_text() {
        let now = 1_797_000_000_123;
        let d = |reason: &str| Decision { text: text(reason), ..Decision::new(DECIDE_EVICT, 1, 2, 0) };
        assert_eq!((d("why").at(now).time(), untext(&d("why").at(now).text)), (Some(now), "why".into()));
        let long = "é".repeat(40);
        assert_eq!((d(&long).at(now).time(), untext(&d(&long).at(now).text)), (Some(now), "é".repeat(27)));
        // of older versions, and without a clock
        for len in 0..=TEXT_BYTES {
            assert_eq!(d(&"x".repeat(len)).time(), None, "{len}");
            assert_eq!(d(&"x".repeat(len)).at(7), d(&"x".repeat(len)));
        }
    }

    #[test]
    fn a_record_is_valid_only_at_its_own_address() {
        let r = Record { index: 1030, ..Record::genesis() };
        let b = seal_record(&r, VOLUME, 106);
        assert_eq!(read_record(&b, VOLUME, 100, 1024, 6), Ok(Some(r)));
        assert!(read_record(&b, VOLUME, 99, 1024, 7).is_err());
        assert_ne!(chain(&b), chain(&Block::zeroed()));
    }

    /// Regression: the next incarnation, record or ballot overflowed: a panic, or number 0.
    #[test]
    fn counters_above_the_limit_are_rejected() {
        let beat = |change: fn(&mut Beat)| {
            let mut beat = Beat::new_zeroed();
            change(&mut beat);
            //
            // seal with a valid version first: the version in the header is checked, too
            let sealed = Beat { counter: 1, ..beat };
            let mut b = seal_beat(&sealed, VOLUME, 11, 3);
            b.0[HEADER_BYTES..HEADER_BYTES + size_of::<Beat>()].copy_from_slice(beat.as_bytes());
            seal(&mut b, &Stamp { kind: Kind::Beat, volume: VOLUME, block: 11, owner: 3, version: 1, writer: 3, epoch: 1 });
            read_beat(&b, VOLUME, 11, 3).is_ok()
        };
        assert!(beat(|b| (b.counter, b.incarnation) = (COUNT_MAX, COUNT_MAX)));
        assert!(!beat(|b| b.counter = u64::MAX) && !beat(|b| b.incarnation = u64::MAX) && !beat(|b| b.epoch_seen = u64::MAX));
        let px = |instance, mbal| {
            let px = Paxos { instance, mbal: 1, bal: 0, value: Decision::new(0, 0, 0, 0) };
            let mut b = seal_paxos(&px, VOLUME, 20, 1);
            b.0[HEADER_BYTES..HEADER_BYTES + size_of::<Paxos>()].copy_from_slice(Paxos { mbal, ..px }.as_bytes());
            seal(&mut b, &Stamp { kind: Kind::Paxos, volume: VOLUME, block: 20, owner: 1, version: 1, writer: 1, epoch: 1 });
            read_paxos(&b, VOLUME, 20, 1).is_ok()
        };
        assert!(px(COUNT_MAX, COUNT_MAX) && !px(u64::MAX, 1) && !px(1, u64::MAX));
        let mut r = Record { index: 1030, ..Record::genesis() };
        r.slots[3].incarnation = u64::MAX;
        assert!(read_record(&seal_record(&r, VOLUME, 106), VOLUME, 100, 1024, 6).is_err());
    }

    #[test]
    fn settings_reject_values_that_are_not_allowed() {
        let mut s = Settings::default();
        assert!(s.set("lease", 60_000) && s.set("beat", 2000) && s.set("fence", 1) && s.set("failover", 90_000));
        assert_eq!((s.get("lease"), s.get("beat"), s.get("nothing")), (Some(60_000), Some(2000), None));
        let before = s;
        for (key, value) in [("lease", 5), ("lease", 20_000), ("beat", 1 << 31), ("beat", 1 << 40), ("nothing", 1), ("fence", 3)] {
            assert!(!s.set(key, value), "{key} {value}");
        }
        assert_eq!(s, before);
        assert!(s.set("beat", 0) && s.set("lease", 0));
        assert!(s.set("level", 2) && !s.set("level", 2) && !s.set("level", 1) && s.get("level") == Some(2));
        assert!(s.set("shape", 5) && !s.set("shape", 4) && s.get("shape") == Some(5));
    }

    #[test]
    fn text_is_cut_between_characters() {
        assert_eq!(untext(&text("häuschen")), "häuschen");
        assert_eq!(untext(&text(&"ä".repeat(40))), "ä".repeat(32));
    }

    #[test]
    fn mail_round_trips_and_wrong_lengths_are_rejected() {
        let long: Vec<u8> = (0..10_000u32).map(|i| i as u8).collect();
        let mut frames = vec![Frame { to: 1, more: false, bytes: b"hello".to_vec() }];
        frames.extend(frames_of(2, &long));
        let mut head = MailHead::new_zeroed();
        (head.incarnation, head.number) = (3, 7);
        let (mut got, mut rest) = (Vec::new(), &frames[..]);
        while !rest.is_empty() {
            let (b, n) = seal_mail(&head, rest, VOLUME, 50, 0, 1);
            assert!(n > 0);
            let (h, f) = read_mail(&b, VOLUME, 50, 0).expect("valid").expect("written");
            assert_eq!((h.number, h.count as usize), (7, n));
            got.extend(f);
            rest = &rest[n..];
        }
        assert_eq!(got, frames);
        let joined: Vec<u8> = got[1..].iter().flat_map(|f| f.bytes.clone()).collect();
        assert_eq!(joined, long);
        let (b, _) = seal_mail(&head, &frames[..1], VOLUME, 50, 0, 1);
        for wrong in [u32::MAX, 4, 5000] {
            let mut c = b.clone();
            c.0[MAIL_FRAMES_AT + 4..MAIL_FRAMES_AT + 8].copy_from_slice(&wrong.to_le_bytes());
            seal(&mut c, &Stamp { kind: Kind::Mail, volume: VOLUME, block: 50, owner: 0, version: 7, writer: 0, epoch: 1 });
            assert!(read_mail(&c, VOLUME, 50, 0).is_err(), "{wrong}");
        }
    }
}

//! The reply to `status`: the state of a host and the cluster.

use crate::counters::{Counters, Times};
use crate::state::{DiskState, FenceState, HostState, Link, MemberState};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The settings of the volume by name; also the reply to `set`. 0 is the default. A later release may have some that are no numbers.
pub type Settings = BTreeMap<String, Value>;

/// Why a volume with [`Status::discard_is_unsafe`] gets no discards.
pub const UNSAFE_DISCARDS: &str =
    "luna certify has found that discards destroy data on this storage; if that has been fixed, mount with discard=force";

/// State of a host and the cluster. Write it with [`Self::json_of_daemon`] or [`Self::json_without_daemon`].
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Status {
    /// The volume.
    pub volume: Volume,
    /// Slot of the host that replied; `None` if the LUN was read.
    pub slot: Option<u16>,
    /// Whether the host can use the volume.
    pub state: HostState,
    /// Of the program that serves the mount.
    pub version: String,
    /// The commit that its binary was built from.
    pub commit: String,
    /// Why the host has withdrawn; else empty.
    pub reason: String,
    /// The host found damaged metadata.
    pub damage: bool,
    /// Index of the newest membership record.
    pub epoch: u64,
    /// Slot of the coordinator.
    pub leader: Option<u16>,
    /// All members, then the failed hosts.
    pub members: Vec<Member>,
    /// The lease of this host.
    pub lease: Option<Lease>,
    /// The times that apply now.
    pub timing: Timing,
    /// As `luna tune` has set them.
    pub settings: Settings,
    /// How this host would fence a failed host.
    pub rung: Option<Fencing>,
    /// The outages that this host survives.
    pub outage: Option<Outage>,
    /// `None` without the mount option `resume`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resume: Option<crate::resume::Resume>,
    /// Whether the mount has the option `on_evict`. `None` for a standalone mount.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_evict: Option<bool>,
    /// `None` until the file system has started, like `journal`, `locks`, `counters` and `times`.
    pub space: Option<Space>,
    /// The journal of this host.
    pub journal: Option<Journal>,
    /// The locks of this host.
    pub locks: Option<LockCounts>,
    /// The disks that are attached on this host.
    pub disks: Vec<AttachedDisk>,
    /// The disks that several hosts write now.
    pub conflicts: Vec<Conflict>,
    /// The images that were deleted while VMs use them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deleted_in_use: Vec<DeletedInUse>,
    /// The volume had files with lost writes when this host last knew. Listing them takes I/O, so `luna status` does that separately.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_lost_writes: bool,
    /// The hosts that have failed and not returned.
    pub lost: Vec<LostHost>,
    /// The LUNs that do not answer this host.
    pub silent_luns: Vec<SilentLun>,
    /// The LUNs to which this host has fewer working paths than it should.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lacking_paths: Vec<LackingPaths>,
    /// The paths of this host on which the array keeps refusing its reservation key.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paths_without_key: Vec<String>,
    /// The LUNs without space for a write of some host.
    pub full_luns: Vec<String>,
    /// The membership records say that the storage below a LUN is full.
    pub storage_full: bool,
    /// Data that programs of this host have written, and that is not on the LUN yet.
    pub unwritten_bytes: u64,
    /// Whether the space of deleted files goes back to the LUN.
    pub discard: Option<bool>,
    /// `luna certify` has found that discards destroy data on a LUN of this volume.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub discard_is_unsafe: bool,
    /// The slot whose damaged Paxos register prevents all decisions about members.
    pub damaged_register: Option<u16>,
    /// Set while `luna freeze` makes the writers of this host wait.
    pub freeze: Option<Freeze>,
    /// The counters of this host.
    pub counters: Option<Counters>,
    /// How long its requests took.
    pub times: Option<Times>,
    /// Only a standalone mount has this key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standalone: Option<Standalone>,
}

/// What a standalone mount has replayed in memory.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Standalone {
    /// The hosts whose journals were dirty.
    pub replayed_hosts: Vec<String>,
    /// The number of blocks from these journals that the daemon holds in memory.
    pub replayed_blocks: u64,
}

impl Status {
    /// The reply of a daemon. It leaves out the keys that do not apply.
    pub fn json_of_daemon(&self) -> Value {
        let mut json = json!(self);
        if self.reason.is_empty() {
            remove(&mut json, &["reason"]);
        }
        if self.space.is_none() {
            remove(&mut json, &["damage", "space", "journal", "locks", "counters", "times"]);
            remove(&mut json["volume"], &["more_bytes"]);
        }
        for (n, member) in self.members.iter().enumerate() {
            let keys: &[&str] = match member.state {
                MemberState::Member => &["fence", "fence_error"],
                _ => &["silent", "late", "addr", "beat_age_ms", "level", "version", "commit", "link_down_ms", "link_loses", "data_waits"],
            };
            remove(&mut json["members"][n], keys);
        }
        json
    }

    /// What `luna status --json` prints if it has read the LUN, or the daemon does not reply.
    pub fn json_without_daemon(&self) -> Value {
        let mut json = json!(self);
        remove(&mut json, &["timing", "outage", "settings", "storage_full", "unwritten_bytes", "times", "freeze"]);
        (0..self.members.len()).for_each(|n| remove(&mut json["members"][n], &["level", "late"]));
        json["counters"] = json!({});
        json
    }

    /// The member or failed host in this slot.
    pub fn member(&self, slot: u16) -> Option<&Member> {
        self.members.iter().find(|member| member.slot == slot)
    }

    /// Whether a host that may hold locks is late or not recovered yet.
    pub fn has_absent_member(&self) -> bool {
        self.members.iter().any(Member::is_absent)
    }

    /// Whether I/O of the host that replied is waiting for a LUN.
    pub fn is_lun_unreachable(&self) -> bool {
        self.state == HostState::Paused || !self.silent_luns.is_empty()
    }

    /// The value of a setting; 0 if the daemon does not know it.
    pub fn setting(&self, key: &str) -> u64 {
        self.settings.get(key).and_then(Value::as_u64).unwrap_or(0)
    }
}

fn remove(object: &mut Value, keys: &[&str]) {
    if let Some(all) = object.as_object_mut() {
        all.retain(|key, _| !keys.contains(&key.as_str()));
    }
}

/// A freeze in progress.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Freeze {
    /// The host on which `luna freeze` is running.
    pub by: String,
    /// How long writers have been waiting.
    pub ms: u64,
    /// When `ms` reaches this value, the host thaws by itself.
    pub limit_ms: u64,
}

/// What the volume is called, and where it lies.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Volume {
    /// Its identity.
    pub id: String,
    /// Empty if it has none.
    pub label: String,
    /// Its LUNs, for people.
    pub lun: String,
    /// Their addresses.
    pub luns: Vec<String>,
    /// How many hosts can mount it.
    pub slots: u32,
    /// Space of the LUN that the volume does not use yet.
    pub more_bytes: u64,
}

impl Volume {
    /// The address of one of the LUNs. It leads to the others.
    pub fn first_lun(&self) -> &str {
        self.luns.first().unwrap_or(&self.lun)
    }
}

/// A member, or a failed host that is not recovered yet.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Member {
    /// Its slot.
    pub slot: u16,
    /// Its name.
    pub name: String,
    /// Each mount gets a new one.
    pub incarnation: u64,
    /// What the membership log says about it.
    pub state: MemberState,
    /// Its heartbeat has not changed for too long.
    pub silent: bool,
    /// It has missed a few heartbeats. Whoever waits for one of its locks now may get it evicted.
    pub late: bool,
    /// Its addresses, separated by spaces.
    pub addr: String,
    /// Time since its last heartbeat.
    pub beat_age_ms: Option<u64>,
    /// How messages reach it.
    pub link: Link,
    /// For how long there was no connection.
    pub link_down_ms: Option<u64>,
    /// The highest feature level that its program can use.
    pub level: Option<u32>,
    /// Of its program. `None` if there was no connection.
    pub version: Option<String>,
    /// The commit that its binary was built from. `None` if there was no connection.
    pub commit: Option<String>,
    /// Its mount point. `None` if there was no connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dir: Option<String>,
    /// Data that its programs have written waits for space on a full LUN. `None`: unknown.
    pub data_waits: Option<bool>,
    /// It has said over the network that it cannot reach the LUN.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_lost_lun: bool,
    /// The network loses messages to this host, so they go through the LUN although a connection is possible.
    pub link_loses: bool,
    /// Of an evicted host. Empty if the host that replied has not tried to fence it.
    pub fence: FenceState,
    /// Why it is not fenced.
    pub fence_error: String,
    /// Why the replay of its journal has failed. Only the host that recovers it knows that.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub replay_error: String,
    /// Until then, in milliseconds since 1970, this failed host may return and resume its open files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resumes_until_ms: Option<u64>,
    /// `luna restart` is replacing its daemon.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub restarting: bool,
    /// Its paths to the LUNs. Empty without a SAN, and without a connection to the host.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<LunPath>,
}

impl Member {
    /// Whether it is late or not recovered yet.
    pub fn is_absent(&self) -> bool {
        self.silent || self.late || self.state != MemberState::Member
    }
}

/// A path from a host to a LUN.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct LunPath {
    /// The number of the LUN in the volume.
    pub lun: usize,
    /// The name in that host's kernel, such as `sdb`.
    pub name: String,
    /// Why it is not used. `None` if it is up.
    pub failure: Option<String>,
}

/// A LUN with paths that have failed, or that this host has had and no longer has.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct LackingPaths {
    /// Its address on this host.
    pub lun: String,
    /// The number of paths that are up.
    pub working: usize,
    /// The number of paths that the kernel has, or the most that have ever been up together.
    pub expected: usize,
    /// The names of the paths that the kernel has, but cannot use.
    pub failed: Vec<String>,
    /// For how long paths have been lacking without a break.
    pub ms: u64,
}

impl LackingPaths {
    /// The number of paths that the kernel no longer has. It does not try to reconnect them.
    pub fn missing(&self) -> usize {
        self.expected.saturating_sub(self.working + self.failed.len())
    }
}

/// The time for which a host may use the LUN.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Lease {
    /// Time until this host must stop using the LUN, unless it renews the lease.
    pub margin_ms: i64,
    /// Length of a new lease.
    pub length_ms: u64,
    /// Interval of the heartbeats.
    pub beat_ms: u64,
}

/// Times in milliseconds, from the settings or their defaults.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Timing {
    /// Length of a lease.
    pub lease: u64,
    /// How long a host may be without paths to the LUN.
    pub failover: u64,
    /// Interval of the heartbeats.
    pub beat: u64,
    /// Time until a silent host can write no more.
    pub wait: u64,
}

/// For how long a host may lose both the LUN and the network without losing the volume.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Outage {
    /// Even if another host waits for this one.
    pub needed_ms: u64,
    /// If none does.
    pub unneeded_ms: u64,
    /// What shortens these times, for people; empty if nothing does.
    pub limited_by: String,
}

/// A fencing method.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Fencing {
    /// 1 to 3; a lower number is a stronger method.
    pub number: u32,
    /// Its name.
    pub name: String,
    /// What it guarantees, for people.
    pub promise: String,
    /// Longest usual time from the last heartbeat of a failed host to its recovery.
    pub takeover_ms: u64,
    /// Why the target would not confirm a fence now; else empty.
    pub doubt: String,
}

/// The space of the volume.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Space {
    /// Its size.
    pub total_bytes: u64,
    /// What is free, including `retained_bytes`.
    pub free_bytes: u64,
    /// What deleted images occupy until their space is needed.
    pub retained_bytes: u64,
    /// The part of `free_bytes` that metadata can use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metadata_free_bytes: Option<u64>,
}

/// The journal of one host.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Journal {
    /// Its size.
    pub total_blocks: u64,
    /// What is in use.
    pub used_blocks: u64,
    /// Number of the running transaction.
    pub sequence: u64,
}

/// The numbers of locks on one host.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct LockCounts {
    /// Locks that this host holds.
    pub held: usize,
    /// Locks whose master is this host.
    pub mastered: usize,
    /// Local operations that wait for a lock.
    pub waiting: usize,
}

/// A disk of `luna attach`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct AttachedDisk {
    /// Path below the mount point.
    pub file: String,
    /// Path of its block device.
    pub device: String,
    /// Whether its device serves I/O.
    pub state: DiskState,
    /// Its size, if that is known now.
    pub bytes: Option<u64>,
    /// The kernel serves its written blocks at the moment. Otherwise all requests go through the file.
    pub direct: bool,
    /// Why it cannot be direct.
    pub why_slow: Option<String>,
    /// It was attached with `--bypass-writes`.
    pub bypass_writes: bool,
    /// For how long its direct mapping has been about to end. Other hosts and processes that need the image wait for that.
    pub revoking_ms: Option<u64>,
    /// The attachment holds the lock of `--lock`.
    pub locked: bool,
    /// The `--holder` of the lock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// The share of its requests in the last minutes that bypassed the daemon. `None` if there were too few to tell.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bypass_percent: Option<u8>,
}

/// A disk that several hosts write.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Conflict {
    /// Path below the mount point.
    pub file: String,
    /// Its inode number.
    pub inode: u64,
    /// These hosts.
    pub slots: Vec<u16>,
    /// The one of them that began to write last, by the clocks of the hosts.
    pub last_writer: Option<u16>,
}

/// An image that has lost its last name while a VM uses it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct DeletedInUse {
    /// Its former path below the mount point. An unknown part is `...`.
    pub file: String,
    /// Its inode number, which is its ID for `luna undelete`.
    pub inode: u64,
    /// The hosts that use it.
    pub hosts: Vec<String>,
    /// The volume keeps it for a while after its last close.
    pub retained: bool,
    /// The command that gives it a name again, on the host that replied.
    pub rescue: String,
}

/// A host that has failed, was recovered, and has not mounted the volume again.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct LostHost {
    /// Its name.
    pub name: String,
    /// Milliseconds since 1970; 0 if unknown.
    pub at_ms: u64,
    /// Until then, in milliseconds since 1970, this failed host may return and resume its open files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resumes_until_ms: Option<u64>,
}

/// A LUN of the volume that has completed no request of this host for some seconds.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct SilentLun {
    /// Its address on this host.
    pub lun: Option<String>,
    /// For how long.
    pub ms: u64,
    /// Programs get errors after this time. `None`: they wait without a limit.
    pub errors_in_ms: Option<u64>,
    /// It responds, but refuses all writes.
    pub write_protected: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(object: &Value) -> String {
        object.as_object().expect("an object").keys().map(String::as_str).collect::<Vec<_>>().join(" ")
    }

    fn status() -> Status {
        Status {
            members: ["member", "evicted"].map(|state| Member { state: state.into(), ..Member::default() }).into(),
            ..Status::default()
        }
    }

    #[test]
    fn a_daemon_sends_the_keys_that_apply() {
        let json = status().json_of_daemon();
        let always = "commit conflicts damaged_register discard disks epoch freeze full_luns leader lease lost members outage rung settings silent_luns \
            slot state storage_full timing unwritten_bytes version volume";
        assert_eq!(keys(&json), always);
        assert_eq!(keys(&json["volume"]), "id label lun luns slots");
        let live = "addr beat_age_ms commit data_waits incarnation late level link link_down_ms link_loses name silent slot state version";
        assert_eq!(keys(&json["members"][0]), live);
        assert_eq!(keys(&json["members"][1]), "fence fence_error incarnation link name slot state");
        let json = Status { space: Some(Space::default()), reason: "evicted".into(), ..status() }.json_of_daemon();
        let all = keys(&json);
        let more: Vec<&str> = all.split(' ').filter(|key| !always.split(' ').any(|known| known == *key)).collect();
        assert_eq!(more, ["counters", "damage", "journal", "locks", "reason", "space", "times"]);
        assert_eq!(json["volume"]["more_bytes"], 0);
    }

    #[test]
    fn without_a_daemon_the_keys_are_always_the_same() {
        let json = status().json_without_daemon();
        let all = "commit conflicts counters damage damaged_register discard disks epoch full_luns journal leader lease locks lost members reason rung \
            silent_luns slot space state version volume";
        assert_eq!(keys(&json), all);
        let member =
            "addr beat_age_ms commit data_waits fence fence_error incarnation link link_down_ms link_loses name silent slot state version";
        assert_eq!([keys(&json["members"][0]), keys(&json["members"][1])], [member; 2]);
        assert_eq!(json["counters"], json!({}));
    }

    #[test]
    fn counters_are_read_beside_those_of_links() {
        let counters = json!({
            "runs": 3, "link_1": { "slot": 1 }, "io_fast": 0, "io_slow": 0, "io_buffered": 0, "io_parked": 0, "revokes": 0,
            "lane_takeovers": 0, "lane_waits": 5,
        });
        let read = Counters::deserialize(counters).expect("reads");
        assert_eq!((read.runs, read.files.map(|files| files.lane_waits)), (3, Some(5)));
        assert!(read.others.contains_key("link_1"));
        assert!(Counters::deserialize(json!({ "runs": 3 })).expect("reads").files.is_none());
    }
}

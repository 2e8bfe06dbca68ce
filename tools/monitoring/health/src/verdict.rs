//! Derives the health of a volume from a status report, with the cause and the recommended action for each problem.
//!
//! Invariant: a command in `action` can be copied to a shell as it is.

pub use crate::kinds::Kind;
use crate::settings::Monitoring;
use luna_client::duration::outage;
use luna_client::fstab;
use luna_client::local_time;
use luna_client::paste::word;
use luna_client::size::human;
use luna_control::release::{self, PREVIOUS_RELEASE};
use luna_control::state::{FenceState, HostState, Link, MemberState};
use luna_control::status::{Conflict, LackingPaths, LostHost, Member, SilentLun, Space, Status};
use luna_format::attribute::SHARED;
use luna_format::pressure::{MIN_FREE_PERCENT_FOR_METADATA, MIN_FREE_PERCENT_FOR_REQUESTED_DEFRAG};
use serde::Serialize;
use std::fmt::{self, Write as _};
use std::path::Path;

/// The state of a volume as seen from one host, from good to bad.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Health {
    /// Nothing to do.
    #[default]
    Ok,
    /// A failed host is being recovered. Everything else works, and no action is needed.
    Recovering,
    /// The volume works, but something needs attention.
    Degraded,
    /// This host cannot use the volume.
    Stopped,
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ok => "OK",
            Self::Recovering => "RECOVERING",
            Self::Degraded => "DEGRADED",
            Self::Stopped => "STOPPED",
        })
    }
}

/// One problem.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// What it is about; scripts can rely on this.
    pub kind: Kind,
    /// The volume is at best in this state while the problem lasts.
    pub health: Health,
    /// The cause.
    pub why: String,
    /// The recommended action.
    #[serde(rename = "do")]
    pub action: String,
    /// The host, LUN or image that tells it from other problems of its kind. Empty where those are listed together.
    #[serde(skip)]
    pub subject: String,
    /// The VMs, jobs or sets that it stands for, where many can have one cause. That includes those that `why` only counts.
    #[serde(skip)]
    pub affected: Vec<String>,
}

impl Problem {
    /// A problem without a subject.
    pub fn new(kind: Kind, health: Health, why: String, action: String) -> Self {
        Self { kind, health, why, action, subject: String::new(), affected: Vec::new() }
    }

    pub(crate) fn affecting(self, name: &str) -> Self {
        Self { affected: vec![name.to_owned()], ..self }
    }

    fn about(self, subject: &str) -> Self {
        Self { subject: subject.to_owned(), ..self }
    }
}

/// A shorter loss of the connection is not reported, because the other host may have just failed or just joined.
const LINK_DOWN_MS: u64 = 5000;
/// A host without a connection counts as silent after this time without a heartbeat, and at least four of them. Shorter than [`LINK_DOWN_MS`].
const GONE_MS: u64 = 4000;
/// A path that returns sooner is not reported. multipathd may need 20 s just to notice that it is back.
const PATH_DOWN_MS: u64 = 30_000;
/// Ending FUSE bypass for an image normally takes milliseconds.
const STUCK_BYPASS_MS: u64 = 3000;
/// Below this share, the detour of the other requests through a loop device costs more than FUSE bypass saves.
const MIN_BYPASS_PERCENT: u8 = 40;

/// Returns the overall health and all problems, the worst first.
pub fn judge(r: &Status, target: &str) -> (Health, Vec<Problem>) {
    let mut all = without_links(r, target);
    all.extend(links(r));
    all.extend(unsupported_hosts(r));
    all.extend(pending_upgrade(r, target, env!("CARGO_PKG_VERSION")));
    worst_first(all)
}

/// Sorts problems, and returns them with the health that they add up to.
pub fn worst_first(mut all: Vec<Problem>) -> (Health, Vec<Problem>) {
    all.sort_by_key(|p| std::cmp::Reverse(p.health));
    (all.first().map_or(Health::Ok, |p| p.health), all)
}

fn without_links(r: &Status, target: &str) -> Vec<Problem> {
    if r.standalone.is_some() {
        return standalone(r, target);
    }
    let checks = [
        stopped,
        lun_outage,
        lacking_paths,
        paths_without_key,
        full,
        damaged_register,
        damage,
        conflicts,
        deleted_in_use,
        resume,
        stuck_bypass,
        failed_hosts,
        restarting_hosts,
        silent_hosts,
        hosts_that_have_not_left,
        fencing,
        space,
        hosts_that_may_resume,
        lost_hosts,
        small_cache,
        ineffective_attachments,
    ];
    checks.iter().flat_map(|check| check(r, target)).collect()
}

/// A standalone mount has no cluster, needs no free space, and cannot repair its volume.
fn standalone(r: &Status, target: &str) -> Vec<Problem> {
    let mut all = Vec::new();
    if !r.reason.is_empty() {
        let why = format!("this host has stopped using the volume: {}", r.reason);
        let action = format!("run: luna umount {}; then mount a snapshot that nothing writes to", word(target));
        all.extend(problem(Kind::Stopped, Health::Stopped, why, action));
    }
    if r.damage {
        let why = "this host found damaged metadata, or an earlier mount did; some files may be unreadable".to_owned();
        let action = "use another snapshot, or make a writable copy of the LUN and repair it with 'luna fsck -y'".to_owned();
        all.extend(problem(Kind::Damage, Health::Degraded, why, action));
    }
    all
}

/// Installing a package leaves the daemons running, so a fix has no effect until they are restarted.
fn pending_upgrade(status: &Status, target: &str, installed: &str) -> Vec<Problem> {
    let can_be_restarted = status.state == HostState::Member && !release::is_unsupported(&status.version);
    if !can_be_restarted || !release::is_before(&status.version, installed) {
        return Vec::new();
    }
    let why = format!("Luna {installed} is installed, but this mount still runs {}", status.version);
    let action =
        format!("run 'luna restart {}', or migrate the VMs of this host, then unmount the volume and mount it again", word(target));
    problem(Kind::UpgradePending, Health::Ok, why, action)
}

/// Heartbeats do not tell the releases with the same feature level apart, so such a host cannot be kept out.
fn unsupported_hosts(status: &Status) -> Vec<Problem> {
    let is_unsupported = |member: &&Member| member.version.as_deref().is_some_and(release::is_unsupported);
    let hosts = Vec::from_iter(status.members.iter().filter(is_unsupported).map(|member| member.name.as_str()));
    if hosts.is_empty() {
        return Vec::new();
    }
    let why = format!("the volume is mounted with a release before {PREVIOUS_RELEASE} on {}", hosts.join(" and "));
    let action = format!(
        "upgrade that daemon to {PREVIOUS_RELEASE} first, or migrate the VMs of that host, and mount the volume again with this release"
    );
    problem(Kind::UnsupportedRelease, Health::Degraded, why, action)
}

fn small_cache(status: &Status, _: &str) -> Vec<Problem> {
    let files = status.counters.as_ref().and_then(|counters| counters.files.as_ref());
    let Some(files) = files.filter(|files| files.cache_lasting_miss_percent > 0) else { return Vec::new() };
    let percent = files.cache_lasting_miss_percent;
    let why = format!("the cache is too small for the images on this host: {percent} % of their I/O has to read the extent tree first");
    // Extent maps get half of a fixed cache and metadata a quarter, so this at least doubles both shares.
    let gib = (4 * files.cache_extent_bytes).max(8 * files.cache_metadata_bytes).max(2 * files.cache_budget_bytes).div_ceil(1 << 30);
    let action =
        format!("move some VMs to another host or, if this one has memory to spare, mount the volume with the option cache={gib}G");
    problem(Kind::CacheTooSmall, Health::Ok, why, action)
}

fn ineffective_attachments(status: &Status, target: &str) -> Vec<Problem> {
    let one = |disk: &luna_control::status::AttachedDisk| {
        let percent = disk.bypass_percent.filter(|percent| *percent < MIN_BYPASS_PERCENT)?;
        let file = word(&format!("{}/{}", target.trim_end_matches('/'), disk.file));
        let cause = disk.why_slow.as_deref().unwrap_or(if disk.bypass_writes {
            "frequent snapshots are the usual cause"
        } else {
            "all writes do, and many reads after frequent snapshots"
        });
        let why =
            format!("{file} gains nothing from being attached: {} % of its recent I/O passed through the daemon ({cause})", 100 - percent);
        let action = "if this lasts, let its VM open the image file instead of the device at its next start".to_owned();
        Some(Problem::new(Kind::AttachIneffective, Health::Ok, why, action))
    };
    status.disks.iter().filter_map(one).collect()
}

fn problem(kind: Kind, health: Health, why: String, action: String) -> Vec<Problem> {
    vec![Problem::new(kind, health, why, action)]
}

fn name(r: &Status, slot: u16) -> String {
    r.members.iter().find(|m| m.slot == slot && !m.name.is_empty()).map_or_else(|| format!("the host in slot {slot}"), |m| m.name.clone())
}

fn stopped(r: &Status, target: &str) -> Vec<Problem> {
    if r.reason.is_empty() && r.state != HostState::Withdrawn {
        return Vec::new();
    }
    let why = format!("this host has stopped using the volume: {}", if r.reason.is_empty() { "it was evicted" } else { &r.reason });
    let fstab = fstab::read().unwrap_or_default();
    let dir = word(target);
    let mount = match fstab.iter().any(|line| line.dir == Path::new(target)) {
        true => format!("mount {dir}"),
        false => format!("luna mount {} {dir}  # add the original options", word(r.volume.first_lun())),
    };
    let action = format!("stop the VMs and other processes that use {dir}, then run: luna umount {dir}; {mount}");
    problem(Kind::Stopped, Health::Stopped, why, action)
}

/// The name to use in messages for the unreachable LUN, and its address.
fn silent_lun(r: &Status) -> (&str, &str) {
    match r.silent_luns.iter().max_by_key(|lun| lun.ms) {
        Some(SilentLun { lun: Some(lun), .. }) if r.volume.luns.len() > 1 => (lun, lun),
        _ => ("the LUN", r.volume.first_lun()),
    }
}

fn lun_outage(status: &Status, _: &str) -> Vec<Problem> {
    let protected = status.silent_luns.iter().find(|lun| lun.write_protected && status.state != HostState::Withdrawn);
    let Some(protected) = protected else { return [paused(status), late_heartbeats(status)].concat() };
    let lun = protected.lun.as_deref().filter(|_| status.volume.luns.len() > 1).unwrap_or("the LUN");
    let mut why = format!("{lun} has been write-protected for {}; I/O is paused until it accepts writes again", outage(protected.ms));
    if let Some(ms) = protected.errors_in_ms {
        let _ = write!(why, ", and will fail in {}", outage(ms));
    }
    let action = "make the LUN writable for this host: check its access mode, its replication role and the free space of its pool";
    problem(Kind::WriteProtected, Health::Degraded, why, action.into())
}

fn lacking_paths(status: &Status, target: &str) -> Vec<Problem> {
    let one = |paths: &LackingPaths| {
        let LackingPaths { lun, working, expected, failed, ms } = paths;
        let lun = if status.volume.luns.len() > 1 { lun } else { "the LUN" };
        let mut why = format!("only {working} of {expected} paths to {lun} have been up for {}", outage(*ms));
        let mut action = "check the cables, switches and array ports: multipath -ll, or nvme list-subsys".to_owned();
        if !failed.is_empty() {
            let _ = write!(why, " (failed: {})", failed.join(", "));
        }
        if paths.missing() > 0 {
            let _ = write!(
                action,
                ". Connect the missing paths with 'iscsiadm -m node --loginall=automatic' or 'nvme connect-all'. If they were removed on \
                 purpose, run: luna status {} --forget-paths",
                word(target)
            );
        }
        why += "; the next failure may stall the VMs of this host";
        Problem::new(Kind::PathDown, Health::Degraded, why, action).about(lun)
    };
    let is_outage = |paths: &LackingPaths| paths.working == 0 && status.is_lun_unreachable();
    status.lacking_paths.iter().filter(|paths| paths.ms >= PATH_DOWN_MS && !is_outage(paths)).map(one).collect()
}

fn paths_without_key(status: &Status, _: &str) -> Vec<Problem> {
    if status.paths_without_key.is_empty() {
        return Vec::new();
    }
    let paths = status.paths_without_key.join(", ");
    let why = format!("the array keeps refusing this host's reservation key on {paths}; each write over such a path stalls all others");
    let action = "check the array's log and its limit of registrations for a LUN. If that is reached, give the hosts fewer paths";
    problem(Kind::PathWithoutKey, Health::Degraded, why, action.into())
}

/// Some storage refuses even overwrites when it is full, and so the heartbeats.
fn is_paused_for_space(status: &Status) -> bool {
    let is_full = |silent: &SilentLun| status.full_luns.iter().any(|full| silent.lun.as_ref().is_none_or(|lun| lun == full));
    let has_paths = status.lacking_paths.iter().all(|paths| paths.working > 0);
    status.state == HostState::Paused && !status.silent_luns.is_empty() && has_paths && status.silent_luns.iter().all(is_full)
}

fn paused(r: &Status) -> Vec<Problem> {
    if r.state != HostState::Paused || is_paused_for_space(r) {
        return Vec::new();
    }
    let (lun, address) = silent_lun(r);
    let since = r.silent_luns.iter().map(|lun| lun.ms).max().map_or("several seconds".into(), outage);
    let is_server = address.contains("://");
    let then = match r.silent_luns.iter().filter_map(|lun| lun.errors_in_ms).min() {
        Some(0) => "I/O is now failing, and this host must mount the volume again".into(),
        Some(ms) => {
            format!(
                "I/O is paused until it returns. In {} I/O will fail, and this host must then mount the volume again. \
                 Hosts that still reach the LUN may evict this one sooner",
                outage(ms)
            )
        }
        None => "I/O is paused and will resume when it returns".to_owned(),
    };
    let action =
        if is_server { "check the storage target and the network to it" } else { "check the paths: multipath -ll, or nvme list-subsys" };
    let mut why = format!("{lun} has been unreachable from this host for {since}; {then}");
    let others = Vec::from_iter(r.members.iter().filter(|m| m.has_lost_lun).map(|m| m.name.clone()));
    if !others.is_empty() {
        let _ = write!(why, ". It is also unreachable from {}", luna_client::processes::enumerate(others));
    }
    problem(Kind::LunAway, Health::Degraded, why, action.into())
}

/// Heartbeats renew the lease every 0.4 s, so less than 30 % of it remains only if they are late.
fn late_heartbeats(r: &Status) -> Vec<Problem> {
    let Some(lease) = r.lease.as_ref().filter(|l| r.state == HostState::Member && l.margin_ms * 10 < l.length_ms as i64 * 3) else {
        return Vec::new();
    };
    // A lease that has just been made longer is short of its new length until the next heartbeat.
    if r.slot.and_then(|slot| r.member(slot)?.beat_age_ms).is_some_and(|age_ms| age_ms < 2 * lease.beat_ms) {
        return Vec::new();
    }
    let (lun, _) = silent_lun(r);
    let seconds = lease.margin_ms as f64 / 1000.0;
    let why = format!("{lun} has not responded for several seconds; I/O on this host will be paused in {seconds:.0} s");
    problem(Kind::LunSlow, Health::Degraded, why, "check the array and the paths to the LUN".into())
}

/// The storage behind a thin-provisioned LUN is full. The volume itself may have free space.
fn full(r: &Status, target: &str) -> Vec<Problem> {
    let Some(address) = r.full_luns.first().map(String::as_str) else { return Vec::new() };
    let lun = if r.volume.luns.len() > 1 { address } else { "the LUN" };
    let paused = if is_paused_for_space(r) { "the LUN accepts no heartbeats, so all I/O is" } else { "allocating writes are" };
    let mut why = format!("the backing storage is out of space for {lun}; {paused} paused until space is available");
    let waiting: Vec<&str> = r.members.iter().filter(|m| m.data_waits == Some(true)).map(|m| m.name.as_str()).collect();
    if !waiting.is_empty() {
        let _ =
            write!(why, ". Processes on other hosts also block if they access files with pending writes from {}", waiting.join(" and "));
    }
    let action = match address {
        server if server.contains("://") => "free up space on the backing file system of the NBD server, or extend it",
        device if device.starts_with("/dev/") => "extend the thin pool on the array",
        _ => "free up space on the file system that holds the LUN file, or extend it",
    };
    let deleting = match r.discard {
        _ if r.state == HostState::Paused => String::new(),
        Some(true) => ". Deleting images that have no snapshots also frees space, if the storage supports discard".to_owned(),
        Some(false) if r.discard_is_unsafe => String::new(),
        // The volume is mounted without the `discard` option.
        Some(false) => format!(". To reclaim the space of deleted images, run: luna trim {}", word(target)),
        None => String::new(),
    };
    problem(Kind::StorageFull, Health::Degraded, why, format!("{action}{deleting}"))
}

fn damaged_register(r: &Status, _: &str) -> Vec<Problem> {
    let Some(slot) = r.damaged_register else { return Vec::new() };
    let why =
        format!("a block of slot {slot} on the LUN is damaged, so no host can mount, unmount or be recovered; mounted hosts keep working");
    problem(
        Kind::DamagedSlot,
        Health::Degraded,
        why,
        format!("unmount the volume on all hosts, then run: luna fsck -y {}", word(r.volume.first_lun())),
    )
}

fn damage(r: &Status, _: &str) -> Vec<Problem> {
    if !r.damage {
        return Vec::new();
    }
    let why = "this host found damaged metadata".to_owned();
    let action = format!("unmount the volume on all hosts, then run: luna fsck -p {}", word(r.volume.first_lun()));
    problem(Kind::Damage, Health::Degraded, why, action)
}

fn conflicts(r: &Status, target: &str) -> Vec<Problem> {
    let one = |c: &Conflict| {
        let hosts: Vec<String> = c.slots.iter().map(|slot| name(r, *slot)).collect();
        let file = word(&format!("{}/{}", target.trim_end_matches('/'), c.file));
        let hosts = hosts.join(" and ");
        let why = format!("{hosts} are writing to {file} concurrently, which corrupts the image");
        let which =
            c.last_writer.map_or_else(|| "that was started last".into(), |slot| format!("on {}, which began to write last", name(r, slot)));
        let action = format!(
            "power off the VM {which}; use 'virsh destroy', 'qm stop' or 'xl destroy', because a shutdown writes more. To find its process, \
             run: luna disks {file}. If the image is shared on purpose, run: setfattr -n {SHARED} -v 1 {file}"
        );
        Problem::new(Kind::TwoWriters, Health::Degraded, why, action).about(&file)
    };
    // A host that has left or failed is no longer writing.
    let is_member = |slot: &u16| r.members.iter().any(|m| m.slot == *slot && m.state == MemberState::Member);
    r.conflicts.iter().filter(|c| c.slots.iter().all(is_member)).map(one).collect()
}

fn deleted_in_use(status: &Status, target: &str) -> Vec<Problem> {
    let one = |image: &luna_control::status::DeletedInUse| {
        let file = word(&format!("{}/{}", target.trim_end_matches('/'), image.file));
        let outlook = if image.retained { "its VM could not start from it again" } else { "its data will be lost when its VM stops" };
        let why = format!("{file} was deleted, but is still in use on {}; {outlook}", image.hosts.join(" and "));
        let action = format!("stop the VM only if the deletion was intended. Otherwise keep it running, and run: {}", image.rescue);
        Problem::new(Kind::DeletedInUse, Health::Degraded, why, action).about(&file)
    };
    status.deleted_in_use.iter().map(one).collect()
}

fn resume(status: &Status, _target: &str) -> Vec<Problem> {
    let Some(resume) = status.resume.as_ref().filter(|_| status.reason.is_empty()) else { return Vec::new() };
    let culprit = |processes: &[String]| match processes {
        [] => "that VM or process".to_owned(),
        _ => format!("process {}", luna_client::processes::enumerate(processes.to_vec())),
    };
    let lost = resume.lost_files.iter().filter(|lost| lost.is_open).map(|lost| {
        Problem::new(
            Kind::NotResumed,
            Health::Degraded,
            format!(
                "{} was not resumed ({}), so its process on this host gets I/O errors{}",
                word(&lost.file),
                lost.cause,
                if lost.has_lost_lock { " for all files, because it has lost its lock" } else { "" }
            ),
            format!(
                "stop {} here; before you start it again, check that it is not running on another host",
                culprit(&lost.failed_processes)
            ),
        )
    });
    let unready = resume.obstacle.iter().filter(|_| !resume.is_automatic).map(|obstacle| {
        let (cause, action) = obstacle.split_once("; ").unwrap_or((obstacle, "unmount the volume and mount it again"));
        let why = format!("the mount option resume has no effect, because {cause}");
        Problem::new(Kind::CannotResume, Health::Degraded, why, action.into())
    });
    lost.chain(unready).collect()
}

fn stuck_bypass(r: &Status, target: &str) -> Vec<Problem> {
    let one = |disk: &luna_control::status::AttachedDisk| {
        let waited = outage(disk.revoking_ms.filter(|ms| *ms >= STUCK_BYPASS_MS)?);
        let file = word(&format!("{}/{}", target.trim_end_matches('/'), disk.file));
        let why = format!("FUSE bypass for {file} could not be ended for {waited}, so others that need the image are waiting");
        let action = "check the paths to the LUN with 'multipath -ll', and read this mount's log".to_owned();
        Some(Problem::new(Kind::BypassStuck, Health::Degraded, why, action))
    };
    r.disks.iter().filter_map(one).collect()
}

fn failed_hosts(r: &Status, target: &str) -> Vec<Problem> {
    let failed = r.members.iter().filter(|m| m.state == MemberState::Evicted || m.state == MemberState::Fenced);
    let one = |m: &Member| {
        let host = name(r, m.slot);
        let error = &m.fence_error;
        let blocked = "Only the files it was writing are blocked";
        let leader = r.leader.filter(|leader| Some(*leader) != r.slot).map(|leader| name(r, leader));
        let ask_leader = leader.map_or("wait".into(), |other| format!("wait; if this persists, run 'luna status' on {other}"));
        // Recommend `confirm-dead` only if the daemon knows that the host has no write in flight, which could overwrite newer data.
        let (kind, health, why, action) = match &m.fence {
            _ if !m.replay_error.is_empty() => (
                Kind::ReplayFailing,
                Health::Degraded,
                format!("{host} has failed, and its journal cannot be replayed: {}. {blocked}", m.replay_error),
                format!(
                    "check the storage; the replay is retried. If the journal is readable but damaged, unmount the volume on all hosts and run: luna fsck -y {}",
                    word(r.volume.first_lun())
                ),
            ),
            _ if m.state == MemberState::Fenced => {
                let why = format!("{host} has failed, and its journal is being replayed. {blocked}");
                (Kind::BeingReplayed, Health::Recovering, why, ask_leader)
            }
            FenceState::MayStillRun => (
                Kind::WriteInStorage,
                Health::Recovering,
                format!(
                    "{host} has failed, and one of its writes may still be in flight in the storage: {error}. The files it was writing stay blocked"
                ),
                format!(
                    "wait; if this persists, repair the storage. Do not confirm {host} as dead, even if the host is powered off: \
                     the write could overwrite newer data"
                ),
            ),
            FenceState::NoMethod => (
                Kind::CannotBeFenced,
                Health::Degraded,
                format!("{host} has failed and cannot be fenced: {error}. The files it was writing stay blocked"),
                format!(
                    "repair the fencing method. Otherwise, power off the HOST {host} (not just its VMs), and only after you have verified \
                     that it is powered off, run: luna confirm-dead {} {} --yes --incarnation {}",
                    word(target),
                    m.slot,
                    m.incarnation
                ),
            ),
            fence => {
                let action = if fence.as_str().is_empty() { ask_leader } else { "wait".into() };
                let why = format!("{host} has failed and is being fenced. {blocked}");
                (Kind::BeingFenced, Health::Recovering, why, action)
            }
        };
        let (health, action) = without_daemon(r).unwrap_or((health, action));
        Problem::new(kind, health, why, action).about(&host)
    };
    failed.map(one).collect()
}

/// State and action for a failed host, if the report was read from the LUN: only hosts that have the volume mounted recover others.
fn without_daemon(r: &Status) -> Option<(Health, String)> {
    let is_mounted = r.members.iter().any(|m| m.state == MemberState::Member && !m.silent);
    r.slot.is_none().then(|| match is_mounted {
        true => (Health::Recovering, "wait: the hosts that have the volume mounted will recover it".into()),
        false => (
            Health::Degraded,
            "mount the volume on any host to start recovery. Until then, do not use the LUN for anything else. If the hosts are only \
             cut off, restore their links instead, because a mount evicts them"
                .into(),
        ),
    })
}

/// Failed hosts that were never evicted. They occur only in reports read from the LUN, because a running daemon would evict them.
fn hosts_that_have_not_left(r: &Status, _: &str) -> Vec<Problem> {
    let Some((health, action)) = without_daemon(r) else { return Vec::new() };
    let one = |m: &Member| {
        let why = format!("{} has stopped writing heartbeats without unmounting the volume", name(r, m.slot));
        Problem::new(Kind::NotLeft, health, why, action.clone())
    };
    r.members.iter().filter(|m| m.silent).map(one).collect()
}

fn silent_hosts(r: &Status, _: &str) -> Vec<Problem> {
    let one = |m: &Member| {
        let host = name(r, m.slot);
        let seconds = m.beat_age_ms.unwrap_or(0) / 1000;
        let has_failover_time = r.timing.failover > r.timing.lease;
        let failover = r.timing.failover / 1000;
        let condition = match m.link {
            _ if !has_failover_time => String::new(),
            Link::Tcp => " and has on_evict set, blocks another host, or loses its network".to_owned(),
            _ => format!(" for {failover} s, or for {} s while another host waits for it", r.timing.lease / 1000),
        };
        let why =
            format!("{host} has not written a heartbeat for {seconds} s; it will be evicted and recovered if it stays silent{condition}");
        let action = format!(
            "check {host} and its paths to the LUN; unless it is off, do not start its VMs elsewhere yet, because they may survive"
        );
        Problem::new(Kind::Silent, Health::Degraded, why, action).about(&host)
    };
    // without a slot, the report was read from the LUN: unmounted hosts are not members there
    let can_know = r.slot.is_some() && r.state == HostState::Member && r.silent_luns.is_empty();
    r.members.iter().filter(|m| is_silent(r, m) && !m.restarting && can_know).map(one).collect()
}

fn restarting_hosts(r: &Status, _: &str) -> Vec<Problem> {
    let hosts = r.members.iter().filter(|m| m.restarting).map(|m| name(r, m.slot));
    hosts.map(|host| restarting(format!("{host} is restarting; its I/O waits for the new daemon"), &host)).collect()
}

pub(crate) fn restarting(why: String, host: &str) -> Problem {
    let action = format!("wait; if this persists, check the log of {host} and its paths to the LUN");
    Problem::new(Kind::Restarting, Health::Recovering, why, action).about(host)
}

pub(crate) fn lost_socket(dir: &Path) -> Problem {
    let why = "the daemon is running, but its control socket is missing, so its state is unknown and most luna commands fail".to_owned();
    Problem::new(Kind::SocketLost, Health::Degraded, why, luna_client::absence::advice_for_lost_socket(dir))
}

/// A host that has lost its connection and stopped its heartbeats is reported as silent, not as a network problem.
pub fn is_silent(r: &Status, m: &Member) -> bool {
    let limit = GONE_MS.max(r.lease.as_ref().map_or(0, |lease| 4 * lease.beat_ms));
    m.silent || m.state == MemberState::Member && m.link == Link::Lun && m.beat_age_ms.is_some_and(|ms| ms > limit)
}

/// The target has not confirmed the fencing test that every mount performs.
fn fencing(r: &Status, _: &str) -> Vec<Problem> {
    let Some(f) = r.rung.as_ref().filter(|f| !f.doubt.is_empty()) else { return Vec::new() };
    let why = format!("if a host failed now, the files it was writing would stay blocked: {}", f.doubt);
    problem(
        Kind::FenceInDoubt,
        Health::Degraded,
        why,
        "if this persists for more than a minute, repair the storage behind the target".into(),
    )
}

fn space(r: &Status, target: &str) -> Vec<Problem> {
    let settings = Monitoring::remembered(&r.volume.id);
    let Some(s) = r.space.as_ref().filter(|s| s.free_bytes < settings.min_free_bytes(s.total_bytes)) else {
        return metadata_space(r, target);
    };
    let why =
        format!("only {} of {} is free; guests will get write errors when the volume is full", human(s.free_bytes), human(s.total_bytes));
    let dir = word(target);
    let action = match r.volume.more_bytes {
        0 => format!("find out what uses the space: luna disks {dir}; or extend the LUN, then run: luna grow {dir}"),
        more => format!("the LUN has {} more than the volume uses; run: luna grow {dir}", human(more)),
    };
    [problem(Kind::LowSpace, Health::Degraded, why, action), metadata_space(r, target)].concat()
}

fn metadata_space(r: &Status, target: &str) -> Vec<Problem> {
    // On a volume that is simply full, defragmenting would not help.
    let has_free_space = |s: &&Space| s.free_bytes >= s.total_bytes / 100 * MIN_FREE_PERCENT_FOR_REQUESTED_DEFRAG;
    let Some(space) = r.space.as_ref().filter(has_free_space) else { return Vec::new() };
    let is_low = |bytes: &u64| *bytes < space.total_bytes / 100 * MIN_FREE_PERCENT_FOR_METADATA;
    let Some(bytes) = space.metadata_free_bytes.filter(is_low) else { return Vec::new() };
    let why =
        format!("the free space is so fragmented that only {} is left for metadata; writes and snapshots fail without it", human(bytes));
    let dir = word(target);
    let action = format!(
        "delete the snapshots of busy images, then run: luna defrag --in-place {dir}; or extend the LUN, then run: luna grow {dir}"
    );
    problem(Kind::LowMetadataSpace, Health::Degraded, why, action)
}

/// Luna notices a new writer of the same image, but not a VM that was recovered on an overlay, a clone or a copy.
fn hosts_that_may_resume(r: &Status, _: &str) -> Vec<Problem> {
    let failed = r.members.iter().map(|host| (&host.name, host.resumes_until_ms));
    let recovered = r.lost.iter().map(|host| (&host.name, host.resumes_until_ms));
    let one = |(host, until_ms): (&String, Option<u64>)| {
        let time = local_time::from_unix_ms(until_ms?.next_multiple_of(1000) as i64)?;
        let why = format!("{host} has failed, but may still resume its VMs until {time}");
        let action = format!(
            "until then, start them elsewhere only from their own images; power off {host} before you use an overlay, a clone or a backup"
        );
        Some(Problem::new(Kind::MayResume, Health::Recovering, why, action).about(host))
    };
    failed.chain(recovered).filter_map(one).collect()
}

/// The time that a crash takes without another host or without exact fencing, in seconds, if this mount would not resume after it.
pub fn crash_beyond_resume_limit(status: &Status) -> Option<u64> {
    /// What a new daemon needs to start, to join and to reclaim its files.
    const TAKEOVER_SECONDS: u64 = 5;
    let resume = status.resume.as_ref().filter(|resume| resume.obstacle.is_none())?;
    let seconds = status.timing.wait.div_ceil(1000) + TAKEOVER_SECONDS;
    (1..seconds).contains(&resume.within_seconds).then_some(seconds)
}

/// Recovered hosts that have not returned. The volume is healthy, but the administrator should know.
fn lost_hosts(r: &Status, target: &str) -> Vec<Problem> {
    let dir = word(target);
    let one = |h: &LostHost| {
        let at = local_time::at_known_time(h.at_ms);
        let why = format!("{} failed and was recovered{at}; it has not mounted the volume since", h.name);
        let action = format!(
            "see what happened: luna events {dir}; then mount the volume on that host again. If the host is gone for good, run: luna status {dir} --forget {}",
            word(&h.name)
        );
        Problem::new(Kind::Missing, Health::Ok, why, action).about(&h.name)
    };
    r.lost.iter().map(one).collect()
}

fn links(r: &Status) -> Vec<Problem> {
    let one = |m: &Member| {
        let host = name(r, m.slot);
        let addr = &m.addr;
        if m.link_loses {
            let why = format!("the network is dropping messages to {host}; they go through the LUN instead, which slows down locking");
            let action = format!("check that 1280-byte packets reach {host} ({addr}): ping -M do -s 1252 ADDRESS");
            return Problem::new(Kind::LossyNetwork, Health::Degraded, why, action).about(&host);
        }
        let why = format!("no connection to {host}; messages go through the LUN, which slows down locking");
        let action = format!(
            "if this persists, check that {host} is up, that the network works, and that its firewall allows the TCP port ({addr})"
        );
        Problem::new(Kind::NoConnection, Health::Degraded, why, action).about(&host)
    };
    let is_cut = |m: &&Member| m.link == Link::Lun && m.link_down_ms.is_none_or(|ms| ms > LINK_DOWN_MS);
    r.members.iter().filter(|m| is_cut(m) && !m.restarting && !is_silent(r, m) && m.state == MemberState::Member).map(one).collect()
}

#[cfg(test)]
mod tests;

//! The replies to `status`, `locks` and `contested`.
//!
//! Invariant: these only read. They change nothing, and wait for no other host.

use crate::cluster::host::now_ms;
use crate::commands::undelete;
use crate::state::MountState;
use crate::state::activity::{VERSION, unix_ms};
use crate::state::health::{full_luns, has_waiting_data, silent_luns};
use luna_control::counters::{self, Counters, FileCounters, Times};
use luna_control::locks::{Contested, ContestedLock, Lock};
use luna_control::state::{FenceState, HostState, Link, MemberState};
use luna_control::status::{self, Fencing, Journal, Lease, LockCounts, LostHost, Member, Space, Status, Timing};
use luna_format::cluster::{RETENTION_KEY, Settings};
use luna_fs::error::FsError;
use luna_fs::metadata::lock_names;
use luna_lun::latency::Latency;
use serde_json::json;
use std::collections::BTreeSet;

/// Locks that `contested` lists.
const MAX_CONTESTED: usize = 200;

/// The addresses of the LUNs of the volume. The one by which it was mounted may have left it.
fn luns(mount: &MountState) -> Vec<String> {
    let map = mount.data.get().and_then(|data| data.map());
    let names: Vec<String> = map.iter().flat_map(|map| map.used_luns()).filter_map(|n| Some(mount.luns.get(n)?.spec.to_string())).collect();
    if names.is_empty() { vec![mount.options.source.clone()] } else { names }
}

/// The LUNs that have no space now for a write of any host. Files of that host may keep others waiting.
fn all_full_luns(mount: &MountState) -> Vec<String> {
    let all: BTreeSet<usize> = full_luns(mount).into_iter().chain(mount.activity.full_luns()).collect();
    all.into_iter().filter_map(|n| Some(mount.luns.get(n)?.spec.to_string())).collect()
}

fn paths_without_key(mount: &MountState) -> Vec<String> {
    let luns = mount.luns.in_use();
    let reservations = luns.iter().filter_map(|lun| lun.attachment.reservation.as_ref());
    reservations.flat_map(|reservation| reservation.paths_refusing_key()).map(|path| path.display().to_string()).collect()
}

/// A host that is not recovered yet, and what this host's last attempt to fence it has shown.
fn failed_host(mount: &MountState, d: &luna_cluster::FailedHost, core: &luna_cluster::Core) -> Member {
    let (fence, error) = match mount.fencer.last_result(d.slot, d.incarnation).filter(|_| !d.fenced) {
        None => (FenceState::default(), String::new()),
        Some(Ok(_)) => (FenceState::Done, String::new()),
        Some(Err(failure)) => (failure.parts().0, failure.parts().1.to_owned()),
    };
    let state = if d.fenced { MemberState::Fenced } else { MemberState::Evicted };
    let name = core.name_of(d.slot, d.incarnation);
    let replay_error = core.replay_error(d.slot, d.incarnation).unwrap_or_default().to_owned();
    let resumes_until_ms = if_future(core.resumes_until_ms(d.slot));
    Member {
        slot: d.slot,
        name,
        incarnation: d.incarnation,
        state,
        fence,
        fence_error: error,
        replay_error,
        resumes_until_ms,
        ..Member::default()
    }
}

fn if_future(time_ms: Option<u64>) -> Option<u64> {
    time_ms.filter(|time_ms| *time_ms > unix_ms())
}

/// All members and failed hosts.
fn members(mount: &MountState) -> Vec<Member> {
    let me = mount.member_id.get().copied();
    mount.host.inspect(|c, _, view| {
        let said = c.member_reports();
        let longest = c.timing().act_ms();
        let member = |m: &luna_cluster::Member| {
            let own = me == Some((m.slot, m.incarnation));
            let link = match mount.peers.is_up(m.slot) {
                _ if own => Link::Own,
                true => Link::Tcp,
                false => Link::Lun,
            };
            // it cannot reach the LUN, or has failed and will be evicted soon
            let silent = !own && c.known_silence_ms(m.slot) > longest;
            let version = if own { Some(VERSION.to_owned()) } else { mount.activity.version(m.slot, m.incarnation) };
            let commit = if own { Some(mount.options.commit.to_owned()) } else { mount.activity.commit(m.slot, m.incarnation) };
            Member {
                slot: m.slot,
                name: m.name.clone(),
                incarnation: m.incarnation,
                state: MemberState::Member,
                silent,
                // This host may have read the last heartbeat some seconds ago, so a working connection outweighs it.
                restarting: c.is_restarting(m.slot) && (link == Link::Lun || silent),
                late: !own && c.known_silence_ms(m.slot) > longest / 4,
                addr: m.addresses.join(" "),
                beat_age_ms: c.beat_age_ms(m.slot, now_ms()),
                link: link.clone(),
                level: said.iter().find(|s| s.0 == m.name).and_then(|s| s.2),
                version,
                commit,
                dir: if own { Some(mount.options.dir.to_string_lossy().into_owned()) } else { mount.activity.dir(m.slot, m.incarnation) },
                link_down_ms: Some(if own { 0 } else { mount.peers.down_ms(m.slot) }),
                paths: if link == Link::Lun { Vec::new() } else { mount.activity.lun_paths(m.slot, m.incarnation) },
                has_lost_lun: link == Link::Tcp && mount.activity.has_lost_lun(m.slot, m.incarnation),
                link_loses: mount.peers.is_barred(m.slot),
                data_waits: if own {
                    Some(has_waiting_data(mount))
                } else {
                    mount.activity.data_waits(m.slot, m.incarnation, link == Link::Tcp)
                },
                ..Member::default()
            }
        };
        let live = view.iter().flat_map(|v| &v.members).map(member);
        live.chain(view.iter().flat_map(|v| &v.dead).map(|d| failed_host(mount, d, c))).collect()
    })
}

pub(super) fn status(mount: &MountState) -> Status {
    let t = mount.host.inspect(|c, _, _| *c.timing());
    let members = members(mount);
    let (epoch, leader, gate, lost) = mount.host.inspect(|c, _, _| (c.epoch(), c.coordinator(), c.lease_state(), c.lost_hosts()));
    let lost = lost
        .into_iter()
        .map(|host| LostHost { name: host.name, at_ms: host.at_ms, resumes_until_ms: if_future(host.resumes_until_ms) })
        .collect();
    let (state, margin_ms) = match gate {
        luna_cluster::LeaseState::Active { until_ms } => (HostState::Member, until_ms as i64 - now_ms() as i64),
        luna_cluster::LeaseState::Paused => (HostState::Paused, 0),
        luna_cluster::LeaseState::Evicted => (HostState::Withdrawn, 0),
    };
    let sb = &mount.sb;
    let luns = luns(mount);
    let id = hex::encode(mount.volume_id);
    let label = mount.label.text(sb);
    let mut out = Status {
        volume: status::Volume { id, label, lun: luns.join(" + "), luns, slots: sb.slots, more_bytes: 0 },
        slot: mount.member_id.get().map(|m| m.0),
        state,
        version: VERSION.into(),
        commit: mount.options.commit.into(),
        epoch,
        leader,
        deleted_in_use: undelete::deleted_in_use(mount, &members),
        members,
        lease: Some(Lease { margin_ms, length_ms: t.lease_ms, beat_ms: t.beat_ms }),
        timing: Timing { lease: t.lease_ms, failover: mount.host.inspect(|c, _, _| c.failover_ms()), beat: t.beat_ms, wait: t.wait_ms() },
        rung: Some(fencing(mount)),
        outage: Some(outage(mount)),
        resume: mount.resume_status(),
        on_evict: Some(mount.ending.is_awaited()),
        settings: by_name(mount),
        disks: crate::commands::attach::status(mount),
        conflicts: mount.activity.conflicts(),
        lost,
        silent_luns: silent_luns(mount),
        lacking_paths: mount.activity.path_watch.lacking(std::time::Instant::now()),
        paths_without_key: paths_without_key(mount),
        full_luns: all_full_luns(mount),
        has_lost_writes: mount.fs().is_some_and(|fs| fs.knows_lost_writes()),
        unwritten_bytes: mount.fs().map_or(0, |fs| fs.unwritten_bytes()),
        discard: Some(mount.volume().map_or_else(|| mount.options.discards(sb), |volume| volume.discards())),
        discard_is_unsafe: mount.has_unsafe_discards.load(std::sync::atomic::Ordering::Relaxed),
        storage_full: mount.host.inspect(|c, _, _| c.is_storage_full()),
        damaged_register: mount.host.inspect(|c, _, _| c.blocking_register(now_ms())),
        freeze: mount.freezes.status(),
        ..Status::default()
    };
    if let Some(v) = mount.volume() {
        if let Err(e) = v.check_active() {
            out.reason = if let FsError::Withdrawn(why) = e { why } else { e.to_string() };
        }
        add_volume(mount, v, &mut out);
    }
    out
}

/// Adds what a host knows when its file system has started.
fn add_volume(mount: &MountState, v: &luna_fs::Volume, out: &mut Status) {
    let j = v.journal.stats();
    let (blocks, dirty) = v.meta_counts();
    let space = v.available();
    let volume = v.sb();
    let lun = v.disk.geometry().size_bytes;
    out.volume.more_bytes = luna_format::geometry::gain_bytes(&volume, lun);
    out.damage = v.journal.has_met_damage();
    out.space = Some(Space {
        total_bytes: space.blocks * 4096,
        free_bytes: space.free * 4096,
        retained_bytes: v.retention().retained_blocks() * 4096,
        metadata_free_bytes: Some(space.metadata_room() * 4096),
    });
    out.journal = Some(Journal { total_blocks: j.ring_blocks, used_blocks: j.used_blocks, sequence: v.journal.running() });
    let mastered = mount.host.inspect(|_, d, _| d.map_or(0, luna_dlm::Core::mastered));
    let (held, waiting) = v.locks.count();
    out.locks = Some(LockCounts { held, mastered, waiting });
    out.counters = Some(counters(mount, v, blocks, dirty));
    out.times = Some(times(mount, v));
}

/// The settings of the volume, for a reply.
pub(super) fn by_name(mount: &MountState) -> status::Settings {
    let (settings, retention_seconds) = mount.host.inspect(|c, _, _| (*c.settings(), c.retention_seconds()));
    let others = Settings::KEYS.iter().map(|(key, ..)| ((*key).to_owned(), json!(settings.get(key))));
    others.chain([(RETENTION_KEY.to_owned(), json!(retention_seconds))]).collect()
}

/// How this host would fence a failed host.
fn fencing(mount: &MountState) -> Fencing {
    let capability = mount.fencer.capability.get().copied().unwrap_or(crate::fencing::fencer::FenceCapability::Lease);
    let (number, name) = capability.title();
    let takeover_ms = mount.fencer.worst_takeover_ms(capability);
    let doubt = mount.fencer.doubt.lock().clone().unwrap_or_default();
    Fencing { number, name: name.into(), promise: capability.promise().into(), takeover_ms, doubt }
}

fn outage(mount: &MountState) -> status::Outage {
    let limits = mount.host.inspect(|c, _, _| c.outage_limits());
    let max_ms = mount.data.get().and_then(|data| luna_lun::Disk::max_outage(&**data)).map_or(u64::MAX, |limit| limit.as_millis() as u64);
    let limited_by = if max_ms < limits.unneeded_ms {
        "the NBD server"
    } else if mount.options.quick_evict {
        "quick_evict"
    } else {
        ""
    };
    status::Outage { needed_ms: limits.needed_ms.min(max_ms), unneeded_ms: limits.unneeded_ms.min(max_ms), limited_by: limited_by.into() }
}

/// How long requests took since the mount.
fn times(mount: &MountState, v: &luna_fs::Volume) -> Times {
    let shown = |l: &Latency| {
        let sum = l.sum();
        Some(counters::Latency { count: sum.count(), nanos: sum.nanos, buckets: sum.buckets.to_vec() })
    };
    let lun = mount.host.gate().times();
    let transfers = mount.fs().map(|fs| fs.transfer_times());
    Times {
        read: transfers.and_then(|t| shown(&t.read)),
        write: transfers.and_then(|t| shown(&t.write)),
        lock_wait: shown(&v.waits.lock),
        journal_wait: shown(&v.waits.journal),
        lun_read: shown(&lun.read),
        lun_write: shown(&lun.write),
        lun_flush: shown(&lun.flush),
    }
}

fn counters(mount: &MountState, v: &luna_fs::Volume, blocks: usize, dirty: usize) -> Counters {
    use std::sync::atomic::Ordering::Relaxed;
    let c = v.locks.counters();
    let p = &mount.peers.counters;
    let (lock_epoch, lock_open, lock_view_ms) = mount.host.inspect(|_, d, _| d.map_or((0, false, 0), luna_dlm::Core::status));
    let files = mount.fs().map(|fs| {
        let f = &fs.counters;
        let lanes = fs.lane_counts();
        let freeing = fs.freeing().backlog();
        let discards = fs.volume.discard_counts();
        let defrag = fs.defragmenter().counts();
        let cache = fs.cache_use();
        FileCounters {
            io_fast: f.fast.load(Relaxed),
            io_slow: f.slow.load(Relaxed),
            io_buffered: f.buffered.load(Relaxed),
            io_parked: f.parked.load(Relaxed),
            revokes: f.revokes.load(Relaxed),
            lanes: lanes.lanes,
            lane_openings: lanes.openings,
            lane_takeovers: lanes.takeovers,
            lane_waits: lanes.waits,
            uncopied_writes: lanes.uncopied_writes,
            shared_lock_ns: luna_lun::lock_times::total_ns(),
            freeing_backlog_files: freeing.files,
            freeing_backlog_bytes: freeing.bytes,
            discard_backlog_bytes: discards.backlog_bytes,
            discard_skipped_bytes: discards.skipped_bytes,
            defrag_backlog_bytes: defrag.backlog_bytes,
            defrag_moved_bytes: defrag.moved_bytes,
            cache_budget_bytes: cache.budget_bytes,
            cache_extent_bytes: cache.extent_bytes,
            cache_metadata_bytes: cache.metadata_bytes,
            cache_write_bytes: cache.write_copy_bytes,
            cache_misses: cache.misses,
            cache_evictions: cache.evictions,
            cache_lasting_miss_percent: cache.lasting_miss_percent,
        }
    });
    Counters {
        meta_blocks: blocks,
        meta_dirty: dirty,
        meta_blocks_read: v.meta_blocks_read(),
        runs: v.runs.load(Relaxed),
        restarts: v.restarts.load(Relaxed),
        lock_requests: c.requests,
        lock_grants: c.grants,
        lock_basts: c.basts,
        lock_come_downs: c.downgrades,
        lock_waits: c.waits,
        lock_epoch,
        lock_open,
        lock_view_ms,
        messages_sent: p.sent.load(Relaxed),
        messages_received: p.received.load(Relaxed),
        messages_mailed: p.mailed.load(Relaxed),
        links_refused: p.refused.total(),
        links_refused_by: p.refused.by_name().into_iter().map(|(reason, n)| (reason.into(), n)).collect(),
        garbage: mount.host.garbage.load(Relaxed),
        files,
        others: mount.peers.links().iter().map(|l| (format!("link_{}", l.slot), json!(l))).collect(),
    }
}

fn lock(l: &luna_dlm::CacheDump) -> Lock {
    let (class, number) = lock_names::split(&l.name).map_or(("?".to_owned(), 0), |(class, number)| (class.label().to_owned(), number));
    Lock { class, number, mode: l.granted.to_string(), live: l.live, waiters: l.waiters, asked_down: l.asked_down, contests: l.contests }
}

/// The locks for which callers here or other hosts had to wait most often.
pub(super) fn contested(mount: &MountState) -> Contested {
    let mut lines = mount.volume().map_or_default(|v| v.locks.dump());
    lines.retain(|l| l.contests > 0);
    lines.sort_by_key(|l| std::cmp::Reverse(l.contests));
    lines.truncate(MAX_CONTESTED);
    let file = |l: &luna_dlm::CacheDump| lock_names::split(&l.name).and_then(|(_, number)| mount.activity.path(number));
    Contested { locks: lines.iter().map(|l| ContestedLock { lock: lock(l), file: file(l) }).collect() }
}

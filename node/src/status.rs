//! Executes the commands of the control socket. The replies are JSON objects.
//!
//! `status`, `locks`, `contested`, `disks` and `manager` only read: they change nothing and wait for no other host. `confirm-dead` confirms that a failed host is
//! off, `freeze` stops metadata changes for a check, `set` changes a setting of the volume, `label` its label, `forget` ends the note about a
//! failed host, `trim` gives the space of free blocks back, and `grow` grows the volume. `attach` and `detach` are for disks that the kernel serves (`disks`). `await-leave` is answered
//! after the unmount (`departure`).
//!
//! Invariant: a freeze ends by itself after its time limit.

use crate::activity::VERSION;
use crate::history::tell;
use crate::host::now_ms;
use crate::luns::AWAY;
use crate::site::MountState;
use luna_format::cluster::{EVENT_FORGET, Settings};
use luna_format::{Incarnation, Slot};
use luna_fs::error::FsError;
use luna_fs::metadata::lock_names;
use luna_lun::LunSpec;
use luna_lun::latency::Latency;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Longest freeze. Guests report I/O errors if a write takes one or two minutes.
const MAX_FREEZE_MS: u64 = 30_000;

/// Locks that `contested` lists.
const MAX_CONTESTED: usize = 200;

/// A LUN that has completed no request for a longer time is named in the status. Heartbeats are sent more often.
const SILENT: Duration = Duration::from_secs(2);

/// Follows the slot in `confirm-dead`: also while a request of the host may run in the storage.
const ACCEPT_DATA_LOSS: &str = " accept-data-loss";

/// Time limit until a new setting, or an event, is in a record.
const SETTING: Duration = Duration::from_secs(8);

/// Executes one request and returns the reply. `client` is the connection, for commands that last.
pub(crate) fn answer(mount: &Arc<MountState>, line: &str, client: &UnixStream) -> String {
    if line == "await-leave" {
        // its answers come later
        mount.departure.ask(client, mount.volume().is_none_or(|v| v.check_active().is_err()));
        return String::new();
    }
    let value = match line {
        "status" => status(mount),
        "locks" => locks(mount),
        "contested" => contested(mount),
        "disks" => json!({ "disks": mount.activity.disks() }),
        "grow" => crate::grow::grow(mount),
        "label" => crate::label::set(mount, ""),
        "manager" => json!({ "manager": mount.host.inspect(|_, d, _| format!("{d:#?}")) }),
        other => match other.split_once(' ') {
            Some(("confirm-dead", slot)) => confirm_dead(mount, slot),
            Some(("freeze", ms)) => freeze(mount, ms, client),
            Some(("set", words)) => set(mount, words),
            Some(("forget", host)) => forget(mount, host),
            Some(("trim", place)) => trim(mount, place),
            Some(("label", label)) => crate::label::set(mount, label),
            Some(("attach", words)) => crate::disks::attach(mount, words),
            Some(("volume", words)) => crate::volume::answer(mount, words),
            Some(("detach", which)) => crate::disks::detach(mount, which),
            _ => {
                let known = "status, locks, contested, disks, manager, grow, await-leave, confirm-dead SLOT, freeze MS, set KEY VALUE, label NAME, forget HOST, trim GROUP SEGMENT, attach INODE PATH, detach INODE, volume COMMAND";
                json!({ "error": format!("unknown command '{other}'; the commands are {known}") })
            }
        },
    };
    format!("{value}\n")
}

/// Freezes the metadata of the volume on all hosts. The freeze ends when the client sends a byte or disconnects, or after `ms`.
fn freeze(mount: &MountState, ms: &str, client: &UnixStream) -> Value {
    let Some(limit) = ms.trim().parse().ok().filter(|ms| (1..=MAX_FREEZE_MS).contains(ms)).map(Duration::from_millis) else {
        return json!({ "error": format!("a freeze lasts 1 to {MAX_FREEZE_MS} ms, not '{ms}'") });
    };
    let Some(fs) = mount.fs() else { return json!({ "error": "this host is not a member yet; try again" }) };
    let frozen = match fs.freeze() {
        Ok(frozen) => frozen,
        Err(e) => return json!({ "error": format!("cannot freeze the volume: {e}") }),
    };
    let begun = Instant::now();
    let replied = client.set_read_timeout(Some(limit)).is_ok() && (&*client).write_all(b"{\"frozen\":true}\n").is_ok();
    let expired = replied && (&*client).read(&mut [0]).is_err();
    drop(frozen);
    let ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
    tracing::info!(ms, expired, "metadata was frozen for a check");
    json!({ "frozen_ms": ms, "expired": expired })
}

/// Gives the space of free blocks back to the LUN, for a part of the volume. The reply has the place for the next request.
fn trim(mount: &MountState, place: &str) -> Value {
    let numbers: Vec<u64> = place.split(' ').filter_map(|word| word.parse().ok()).collect();
    let [group, segment] = numbers[..] else { return json!({ "error": format!("'{place}' is not GROUP SEGMENT") }) };
    let Some(volume) = mount.volume() else { return json!({ "error": "this host is not a member yet; try again" }) };
    if mount.options.read_only {
        return json!({ "error": "this host has mounted the volume read-only; use another one" });
    }
    if !volume.disk.geometry().can_trim {
        return json!({ "error": "the LUN supports no discard, so it keeps its space" });
    }
    let _step = mount.trimming.lock();
    if mount.is_leaving() {
        return json!({ "error": "the volume is being unmounted; run the command on another host" });
    }
    match volume.trim((group, segment)) {
        Ok(done) => {
            json!({ "bytes": done.bytes, "next": done.next.map(|(group, segment)| [group, segment]), "groups": volume.sb().ag_count })
        }
        Err(e) => json!({ "error": format!("cannot give space back: {e}") }),
    }
}

/// The operator confirms that an evicted host is off. The FENCED record then has the method Operator. Refused while a request of the host
/// may still take effect in the storage: the host is off, but its write would replace newer data.
fn confirm_dead(mount: &MountState, words: &str) -> Value {
    let (slot, accepts_data_loss) = words.strip_suffix(ACCEPT_DATA_LOSS).map_or((words, false), |slot| (slot, true));
    let unfenced = |view: Option<&luna_cluster::View>| -> Vec<(Slot, Incarnation)> {
        view.iter().flat_map(|v| &v.dead).filter(|d| !d.fenced).map(|d| (d.slot, d.incarnation)).collect()
    };
    let waiting = mount.host.inspect(|_, _, view| unfenced(view));
    let Some(&(slot, incarnation)) = waiting.iter().find(|(s, _)| s.to_string() == slot.trim()) else {
        let all: Vec<String> = waiting.iter().map(|(s, i)| format!("slot {s} incarnation {i}")).collect();
        let text =
            if all.is_empty() { "no host waits to be fenced".to_owned() } else { format!("waiting to be fenced: {}", all.join(", ")) };
        return json!({ "error": format!("the host in slot {slot} does not wait to be fenced; {text}") });
    };
    if let Err(why) = mount.fencer.check_confirmation(slot, incarnation)
        && !accepts_data_loss
    {
        return json!({ "error": why });
    }
    tracing::warn!(slot, incarnation, accepts_data_loss, "the operator has confirmed that this host is off");
    // requests that the target received before the host was switched off may take effect for up to D
    std::thread::sleep(Duration::from_millis(mount.fencer.timing.request_ms));
    let result = Ok(luna_cluster::FenceMethod::Operator);
    mount.host.post(crate::host::RouterInput::Cluster(luna_cluster::Input::FenceDone { slot, incarnation, result }));
    json!({ "slot": slot, "incarnation": incarnation })
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

/// The addresses of the LUNs of the volume. The one by which it was mounted may have left it.
fn luns(mount: &MountState) -> Vec<String> {
    let map = mount.data.get().and_then(|data| data.map());
    let names: Vec<String> = map.iter().flat_map(|map| map.used_luns()).filter_map(|n| Some(mount.luns.get(n)?.spec.to_string())).collect();
    if names.is_empty() { vec![mount.options.source.clone()] } else { names }
}

/// For how long no heartbeat of this host has reached the LUN. After the end of its membership, it writes none.
fn heartbeat_silence(mount: &MountState) -> Duration {
    let Some(&(me, _)) = mount.member_id.get() else { return Duration::ZERO };
    let age = mount.host.inspect(|c, _, _| match c.lease_state() {
        luna_cluster::LeaseState::Evicted => None,
        _ => c.beat_age_ms(me, now_ms()),
    });
    Duration::from_millis(age.unwrap_or(0))
}

/// The LUNs of the volume that have completed no request of this host for a while. `errors_in_ms`: programs get errors after this time.
pub(crate) fn silent_luns(mount: &MountState) -> Vec<Value> {
    let (data, beats) = (mount.data.get(), mount.cluster_disk.span());
    let numbers: Vec<usize> = data.and_then(|data| data.map()).map_or_else(|| vec![0], |map| map.used_luns().collect());
    let name = |n: usize| mount.luns.get(n).map_or_else(|| format!("LUN {n}"), |lun| lun.spec.to_string());
    // requests to a disk wait without a limit
    let is_disk = |n: usize| mount.luns.get(n).is_none_or(|lun| matches!(lun.spec, LunSpec::Path(_)));
    let show = |luns: &[usize], silent: Duration| {
        let errors_in = (!luns.iter().all(|n| is_disk(*n))).then(|| AWAY.saturating_sub(silent).as_millis() as u64);
        let names: Vec<String> = luns.iter().map(|n| name(*n)).collect();
        json!({ "lun": names.join(" or "), "ms": silent.as_millis() as u64, "errors_in_ms": errors_in })
    };
    let silent = numbers.iter().map(|n| (*n, beats.silent_for(*n))).filter(|(_, silent)| *silent > SILENT);
    let found: Vec<Value> = silent.map(|(n, silent)| show(&[n], silent)).collect();
    // Only writes are noted for each LUN. While a read of the heartbeats hangs, this host writes none, and each LUN may be the silent one.
    let unwritten = heartbeat_silence(mount);
    if found.is_empty() && unwritten > 2 * SILENT { vec![show(&numbers, unwritten)] } else { found }
}

/// The numbers of the LUNs that have no space now for a write of this host.
pub(crate) fn full_luns(mount: &MountState) -> Vec<usize> {
    let spans = [mount.data.get().cloned(), Some(mount.cluster_disk.span())];
    let is_full = |n: &usize| spans.iter().flatten().filter_map(|span| span.lun(*n)).any(|lun| lun.disk.is_full());
    let map = mount.data.get().and_then(|data| data.map());
    let numbers: Vec<usize> = map.map_or_else(|| vec![0], |map| map.used_luns().collect());
    numbers.into_iter().filter(is_full).collect()
}

/// Whether data waits for space that programs have written already.
pub(crate) fn has_waiting_data(mount: &MountState) -> bool {
    !full_luns(mount).is_empty() && mount.fs().is_some_and(|fs| fs.unwritten_bytes() > 0)
}

/// The LUNs that have no space now for a write of any host. Files of that host may keep others waiting.
fn all_full_luns(mount: &MountState) -> Vec<String> {
    let all: BTreeSet<usize> = full_luns(mount).into_iter().chain(mount.activity.full_luns()).collect();
    all.into_iter().filter_map(|n| Some(mount.luns.get(n)?.spec.to_string())).collect()
}

/// A host that is not recovered yet, and what this host's last attempt to fence it has shown.
fn failed_host(mount: &MountState, d: &luna_cluster::FailedHost, name: &str) -> Value {
    let (fence, error) = match mount.fencer.last_result(d.slot, d.incarnation).filter(|_| !d.fenced) {
        None => ("", String::new()),
        Some(Ok(_)) => ("done", String::new()),
        Some(Err(failure)) => (failure.parts().0, failure.parts().1.to_owned()),
    };
    json!({
        "slot": d.slot, "name": name, "incarnation": d.incarnation, "state": if d.fenced { "fenced" } else { "evicted" }, "link": "",
        "fence": fence, "fence_error": error,
    })
}

/// All members and failed hosts.
fn members(mount: &MountState) -> Vec<Value> {
    let me = mount.member_id.get().copied();
    mount.host.inspect(|c, _, view| {
        let (said, longest) = (c.member_reports(), c.timing().act_ms());
        let member = |m: &luna_cluster::Member| {
            let own = me == Some((m.slot, m.incarnation));
            let link = match mount.peers.is_up(m.slot) {
                _ if own => "self",
                true => "tcp",
                false => "lun",
            };
            let version = if own { Some(VERSION.to_owned()) } else { mount.activity.version(m.slot, m.incarnation) };
            json!({
                "slot": m.slot, "name": m.name, "incarnation": m.incarnation, "state": "member",
                // it cannot reach the LUN, or has failed and will be evicted soon
                "silent": !own && c.known_silence_ms(m.slot) > longest,
                "addr": m.addresses.join(" "), "beat_age_ms": c.beat_age_ms(m.slot, now_ms()), "link": link,
                "level": said.iter().find(|s| s.0 == m.name).map(|s| s.2), "version": version,
                "link_down_ms": if own { 0 } else { mount.peers.down_ms(m.slot) }, "link_loses": mount.peers.is_barred(m.slot),
                "data_waits": if own { Some(has_waiting_data(mount)) } else { mount.activity.data_waits(m.slot, m.incarnation, link == "tcp") },
            })
        };
        let live = view.iter().flat_map(|v| &v.members).map(member);
        live.chain(view.iter().flat_map(|v| &v.dead).map(|d| failed_host(mount, d, &c.name_of(d.slot, d.incarnation)))).collect()
    })
}

fn status(mount: &MountState) -> Value {
    let (t, settings) = mount.host.inspect(|c, _, _| (*c.timing(), *c.settings()));
    let members = members(mount);
    let (epoch, leader, gate, lost) = mount.host.inspect(|c, _, _| (c.epoch(), c.coordinator(), c.lease_state(), c.lost_hosts()));
    let lost: Vec<Value> = lost.into_iter().map(|(name, ms)| json!({ "name": name, "at_ms": ms })).collect();
    let (state, margin_ms) = match gate {
        luna_cluster::LeaseState::Active { until_ms } => ("member", until_ms as i64 - now_ms() as i64),
        luna_cluster::LeaseState::Paused => ("paused", 0),
        luna_cluster::LeaseState::Evicted => ("withdrawn", 0),
    };
    let (sb, luns) = (&mount.sb, luns(mount));
    let mut out = json!({
        "volume": { "id": hex(&mount.volume_id), "label": mount.label.text(sb), "lun": luns.join(" + "), "luns": luns, "slots": sb.slots },
        "slot": mount.member_id.get().map(|m| m.0), "state": state, "version": VERSION, "epoch": epoch, "leader": leader, "members": members,
        "lease": { "margin_ms": margin_ms, "length_ms": t.lease_ms, "beat_ms": t.beat_ms },
        "timing": { "lease": t.lease_ms, "failover": t.away_ms, "beat": t.beat_ms, "wait": t.wait_ms() },
        "rung": fencing(mount), "settings": settings_json(&settings), "disks": mount.disks.status(),
        "conflicts": mount.activity.conflicts(), "lost": lost, "silent_luns": silent_luns(mount), "full_luns": all_full_luns(mount),
        "unwritten_bytes": mount.fs().map_or(0, |fs| fs.unwritten_bytes()),
        "discard": mount.options.discard,
        "storage_full": mount.host.inspect(|c, _, _| c.is_storage_full()),
        "damaged_register": mount.host.inspect(|c, _, _| c.blocking_register(now_ms())),
    });
    if let Some(v) = mount.volume() {
        if let Err(e) = v.check_active() {
            out["reason"] = json!(if let FsError::Withdrawn(why) = e { why } else { e.to_string() });
        }
        add_volume(mount, v, &mut out);
    }
    out
}

/// Adds what a host knows when its file system has started.
fn add_volume(mount: &MountState, v: &luna_fs::Volume, out: &mut Value) {
    let j = v.journal.stats();
    let (blocks, dirty) = v.meta_counts();
    let space = v.space();
    let (volume, lun) = (v.sb(), v.disk.geometry().size_bytes);
    let more = luna_format::geometry::gain_bytes(&volume, lun);
    out["volume"]["more_bytes"] = json!(more);
    out["damage"] = json!(v.journal.has_met_damage());
    out["space"] = json!({ "total_bytes": space.0 * 4096, "free_bytes": space.1 * 4096 });
    out["journal"] = json!({ "total_blocks": j.ring_blocks, "used_blocks": j.used_blocks, "sequence": v.journal.running() });
    let mastered = mount.host.inspect(|_, d, _| d.map_or(0, luna_dlm::Core::mastered));
    let (held, waiting) = v.locks.count();
    out["locks"] = json!({ "held": held, "mastered": mastered, "waiting": waiting });
    out["counters"] = counters(mount, v, blocks, dirty);
    out["times"] = times(mount, v);
}

/// The settings of the volume as an object.
fn settings_json(settings: &Settings) -> Value {
    let keys = Settings::KEYS.iter().map(|k| k.0);
    keys.map(|key| (key.to_owned(), json!(settings.get(key)))).collect::<serde_json::Map<_, _>>().into()
}

/// Changes a setting of the volume for all hosts, and waits until this host has read it.
fn set(mount: &MountState, words: &str) -> Value {
    let parsed = words.split_once(' ').and_then(|(key, value)| {
        let key = Settings::KEYS.iter().map(|k| k.0).find(|k| *k == key)?;
        Some((key, value.trim().parse::<u32>().ok()?))
    });
    if let Some(("level", value)) = parsed {
        let all = mount.host.inspect(|c, _, _| c.member_reports());
        let old: Vec<String> = all.iter().filter(|m| m.2 < value).map(|m| format!("{} ({})", m.0, m.2)).collect();
        if !old.is_empty() {
            let hosts = old.join(", ");
            return json!({ "error": format!("these hosts are too old for level {value}: {hosts}; install a newer Luna there first") });
        }
        let now = mount.host.inspect(|c, _, _| c.settings().level).max(1);
        // it is never lowered, because files may use it; what the caller wants to allow is allowed
        if value <= now {
            return settings_json(&mount.host.inspect(|c, _, _| *c.settings()));
        }
    }
    let settings = || mount.host.inspect(|c, _, _| *c.settings());
    let Some((key, value)) = parsed.filter(|(key, value)| settings().set(key, u64::from(*value))) else {
        return json!({ "error": format!("invalid setting '{words}'") });
    };
    mount.host.post(crate::host::RouterInput::Cluster(luna_cluster::Input::Set { key, value }));
    if !is_soon(&|| settings().get(key) == Some(value)) {
        return json!({ "error": "the setting was not stored in time; it may still take effect: check it later with 'luna tune'" });
    }
    settings_json(&settings())
}

/// Waits until a record has changed what `is_done` looks at. `false`: not in time.
fn is_soon(is_done: &dyn Fn() -> bool) -> bool {
    let begun = Instant::now();
    while !is_done() {
        if begun.elapsed() > SETTING {
            return false;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    true
}

/// An administrator knows that a failed host will not return: no host mentions it any more.
fn forget(mount: &MountState, host: &str) -> Value {
    let lost = || mount.host.inspect(|c, _, _| c.lost_hosts()).into_iter().map(|(name, _)| name).collect::<Vec<_>>();
    let known = lost();
    if !known.iter().any(|name| name == host) {
        let others = if known.is_empty() { "no host is missing".into() } else { format!("missing: {}", known.join(", ")) };
        return json!({ "error": format!("'{host}' is no host that has failed and not returned; {others}") });
    }
    tell(mount, EVENT_FORGET, 0, host, "a failed host will not return");
    if !is_soon(&|| !lost().iter().any(|name| name == host)) {
        return json!({ "error": "this could not be stored in time; it may still take effect: see 'luna status'" });
    }
    json!({ "forgotten": host })
}

/// How this host would fence a failed host.
fn fencing(mount: &MountState) -> Value {
    let capability = mount.fencer.capability.get().copied().unwrap_or(crate::fence::FenceCapability::Lease);
    let (number, name) = capability.title();
    let takeover_ms = mount.fencer.worst_takeover_ms(capability);
    let doubt = mount.fencer.doubt.lock().clone().unwrap_or_default();
    json!({ "number": number, "name": name, "promise": capability.promise(), "takeover_ms": takeover_ms, "doubt": doubt })
}

/// How long requests took since the mount. Bucket n counts those of up to 2^n microseconds that are in no bucket before it.
fn times(mount: &MountState, v: &luna_fs::Volume) -> Value {
    let shown = |l: &Latency| {
        let sum = l.sum();
        json!({ "count": sum.count(), "nanos": sum.nanos, "buckets": sum.buckets })
    };
    let lun = mount.host.gate().times();
    let mut out = json!({
        "lock_wait": shown(&v.waits.lock), "journal_wait": shown(&v.waits.journal),
        "lun_read": shown(&lun.read), "lun_write": shown(&lun.write), "lun_flush": shown(&lun.flush),
    });
    if let Some(fs) = mount.fs() {
        let transfers = fs.transfer_times();
        out["read"] = shown(&transfers.read);
        out["write"] = shown(&transfers.write);
    }
    out
}

fn counters(mount: &MountState, v: &luna_fs::Volume, blocks: usize, dirty: usize) -> Value {
    use std::sync::atomic::Ordering::Relaxed;
    let c = v.locks.counters();
    let p = &mount.peers.counters;
    let mut out = json!({
        "meta_blocks": blocks, "meta_dirty": dirty, "runs": v.runs.load(Relaxed), "restarts": v.restarts.load(Relaxed),
        "lock_requests": c.requests, "lock_grants": c.grants, "lock_basts": c.basts, "lock_come_downs": c.downgrades, "lock_waits": c.waits,
        "messages_sent": p.sent.load(Relaxed), "messages_received": p.received.load(Relaxed), "messages_mailed": p.mailed.load(Relaxed),
        "links_refused": p.refused.total(), "links_refused_by": p.refused.by_name(), "garbage": mount.host.garbage.load(Relaxed),
    });
    let (lock_epoch, lock_open, lock_view_ms) = mount.host.inspect(|_, d, _| d.map_or((0, false, 0), luna_dlm::Core::status));
    out["lock_epoch"] = json!(lock_epoch);
    out["lock_open"] = json!(lock_open);
    out["lock_view_ms"] = json!(lock_view_ms);
    for l in mount.peers.links() {
        out[format!("link_{}", l.slot)] = json!(l);
    }
    if let Some(fs) = mount.fs() {
        let f = &fs.counters;
        out["io_fast"] = json!(f.fast.load(Relaxed));
        out["io_slow"] = json!(f.slow.load(Relaxed));
        out["io_buffered"] = json!(f.buffered.load(Relaxed));
        out["io_parked"] = json!(f.parked.load(Relaxed));
        out["revokes"] = json!(f.revokes.load(Relaxed));
        (out["lane_takeovers"], out["lane_waits"]) = {
            let (kept, waits) = fs.lanes.counts();
            (json!(kept), json!(waits))
        };
    }
    out
}

fn locks(mount: &MountState) -> Value {
    let lines = mount.volume().map(|v| v.locks.dump()).unwrap_or_default();
    let shown = lines.iter().filter(|l| l.granted != luna_dlm::Mode::Nl || l.waiters > 0).take(10_000).map(lock);
    json!({ "locks": shown.collect::<Vec<_>>() })
}

fn lock(l: &luna_dlm::CacheDump) -> Value {
    let (class, number) = lock_names::split(&l.name).map_or(("?".to_owned(), 0), |(c, n)| (format!("{c:?}").to_lowercase(), n));
    json!({
        "class": class, "number": number, "mode": l.granted.to_string(), "live": l.live, "waiters": l.waiters, "asked_down": l.asked_down,
        "contests": l.contests,
    })
}

/// The locks for which callers here or other hosts had to wait most often.
fn contested(mount: &MountState) -> Value {
    let mut lines = mount.volume().map(|v| v.locks.dump()).unwrap_or_default();
    lines.retain(|l| l.contests > 0);
    lines.sort_by_key(|l| std::cmp::Reverse(l.contests));
    lines.truncate(MAX_CONTESTED);
    let shown = lines.iter().map(|l| {
        let mut shown = lock(l);
        shown["file"] = json!(lock_names::split(&l.name).and_then(|(_, number)| mount.activity.path(number)));
        shown
    });
    json!({ "locks": shown.collect::<Vec<_>>() })
}

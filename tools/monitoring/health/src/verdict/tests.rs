//! The problems that status reports lead to.

use super::*;
use serde_json::json;

fn judged(report: serde_json::Value) -> (Health, Vec<Problem>) {
    let mut all = json!({
        "slot": 0, "state": "member", "volume": { "lun": "/dev/mapper/a" }, "space": { "total_bytes": 100, "free_bytes": 50 },
        "members": [{ "slot": 0, "name": "a", "state": "member", "link": "self" }, { "slot": 1, "name": "b", "state": "member", "link": "tcp" }],
    });
    all.as_object_mut().expect("object").extend(report.as_object().expect("object").clone());
    judge(&serde_json::from_value(all).expect("a report"), "/srv/vms")
}

#[test]
fn lasting_cache_misses_get_advice_but_leave_the_volume_healthy() {
    let mut files = luna_control::counters::FileCounters { cache_budget_bytes: 1 << 30, cache_misses: 1 << 30, ..Default::default() };
    assert_eq!(judged(json!({ "counters": files })), (Health::Ok, Vec::new()));
    files.cache_lasting_miss_percent = 40;
    let (health, problems) = judged(json!({ "counters": files }));
    assert_eq!((health, problems[0].kind), (Health::Ok, Kind::CacheTooSmall));
    assert!(problems[0].why.contains("40 %") && problems[0].action.ends_with("cache=2G"), "{problems:?}");
}

#[test]
fn a_lease_that_has_just_been_made_longer_is_no_slow_lun() {
    for (beat_age_ms, health) in [(100, Health::Ok), (22_000, Health::Degraded)] {
        let members = json!([{ "slot": 0, "name": "a", "state": "member", "link": "self", "beat_age_ms": beat_age_ms }]);
        assert_eq!(judged(json!({ "members": members, "lease": { "margin_ms": 8000, "length_ms": 30_000, "beat_ms": 400 } })).0, health);
    }
}

#[test]
fn a_pause_is_blamed_on_one_cause() {
    let paused = |silent: &str, lacking_paths: serde_json::Value| {
        let silent_luns = json!([{ "lun": silent, "ms": 40_000 }]);
        judged(
            json!({ "state": "paused", "discard": true, "full_luns": ["a"], "silent_luns": silent_luns, "lacking_paths": lacking_paths }),
        )
        .1
    };
    let kinds = |problems: Vec<Problem>| Vec::from_iter(problems.iter().map(|problem| problem.kind));
    let full = paused("a", json!([]));
    assert!(full[0].why.contains("all I/O is paused") && !full[0].action.contains("Deleting"), "{full:?}");
    assert_eq!(kinds(full), [Kind::StorageFull]);
    assert_eq!(kinds(paused("b", json!([]))), [Kind::LunAway, Kind::StorageFull]);
    assert_eq!(kinds(paused("a", json!([{ "working": 0, "expected": 2, "ms": 40_000 }]))), [Kind::LunAway, Kind::StorageFull]);
}

#[test]
fn each_problem_has_a_state_and_an_action() {
    let member = |state: &str, link: &str| json!({ "members": [{ "slot": 1, "name": "b", "state": state, "link": link }] });
    for (report, health, action) in [
        (json!({}), Health::Ok, ""),
        (json!({ "version": "0.7.0" }), Health::Ok, "luna restart /srv/vms"),
        (json!({ "members": [{ "slot": 1, "name": "b", "state": "member", "version": "0.7.0" }] }), Health::Ok, ""),
        (json!({ "members": [{ "slot": 1, "name": "b", "state": "member", "version": "0.6.0" }] }), Health::Degraded, "to 0.7.0 first"),
        (json!({ "reason": "no lease" }), Health::Stopped, "luna umount /srv/vms; luna mount /dev/mapper/a /srv/vms"),
        (json!({ "state": "paused" }), Health::Degraded, "multipath -ll"),
        (
            json!({ "state": "paused", "volume": { "luns": ["/dev/a", "nbd://b"] }, "silent_luns": [{ "lun": "nbd://b", "ms": 9000 }] }),
            Health::Degraded,
            "storage target",
        ),
        (json!({ "lease": { "margin_ms": 3000, "length_ms": 12000 } }), Health::Degraded, "the array"),
        (json!({ "state": "paused", "silent_luns": [{ "ms": 9000, "write_protected": true }] }), Health::Degraded, "make the LUN writable"),
        (json!({ "lacking_paths": [{ "working": 1, "expected": 2, "failed": ["sdb"], "ms": 29_000 }] }), Health::Ok, ""),
        (json!({ "lacking_paths": [{ "working": 1, "expected": 2, "failed": ["sdb"], "ms": 30_000 }] }), Health::Degraded, "multipath -ll"),
        (
            json!({ "lacking_paths": [{ "working": 2, "expected": 4, "ms": 30_000 }] }),
            Health::Degraded,
            "luna status /srv/vms --forget-paths",
        ),
        (json!({ "full_luns": ["/dev/mapper/a"] }), Health::Degraded, "thin pool"),
        (json!({ "full_luns": ["nbd://b/lun"] }), Health::Degraded, "backing file system of the NBD server"),
        (json!({ "disks": [{ "file": "a.raw", "revoking_ms": 20 }] }), Health::Ok, ""),
        (json!({ "disks": [{ "file": "a.raw", "revoking_ms": 9000 }] }), Health::Degraded, "multipath -ll"),
        (json!({ "damage": true }), Health::Degraded, "luna fsck -p /dev/mapper/a"),
        (json!({ "rung": { "name": "target", "doubt": "cannot store the fence" } }), Health::Degraded, "behind the target"),
        (json!({ "damaged_register": 9 }), Health::Degraded, "luna fsck -y /dev/mapper/a"),
        (json!({ "conflicts": [{ "file": "d.raw", "slots": [0, 1] }] }), Health::Degraded, "user.luna.shared -v 1 /srv/vms/d.raw"),
        (member("evicted", ""), Health::Recovering, "wait"),
        (member("fenced", ""), Health::Recovering, "wait"),
        (member("member", "lun"), Health::Degraded, "firewall"),
        (json!({ "members": [{ "slot": 1, "name": "b", "state": "member", "link": "tcp", "silent": true }] }), Health::Degraded, "check b"),
        (json!({ "lost": [{ "name": "c", "at_ms": 0 }] }), Health::Ok, "luna events /srv/vms"),
        (json!({ "lost": [{ "name": "c", "resumes_until_ms": 1_800_000_000_000_u64 }] }), Health::Recovering, "power off c"),
        (
            json!({ "space": { "total_bytes": 1000, "free_bytes": 150, "metadata_free_bytes": 9 } }),
            Health::Degraded,
            "luna defrag --in-place /srv/vms",
        ),
        (json!({ "space": { "total_bytes": 100, "free_bytes": 4 } }), Health::Degraded, "luna disks /srv/vms"),
    ] {
        let (found, problems) = judged(report.clone());
        assert_eq!(found, health, "{report}");
        assert!(problems.first().map_or(action.is_empty(), |p| p.action.contains(action)), "{report}: {problems:?}");
        assert!(problems.iter().all(|p| p.why.contains(p.kind.words())), "{problems:?}");
    }
    let lossy = json!({ "members": [{ "slot": 1, "name": "b", "state": "member", "link": "lun", "link_loses": true }] });
    assert!(judged(lossy).1[0].why.contains("dropping messages to b"));
    // it may have failed a moment ago
    let cut = json!({ "members": [{ "slot": 1, "name": "b", "state": "member", "link": "lun", "link_down_ms": 300 }] });
    assert_eq!(judged(cut), (Health::Ok, Vec::new()));
    for (beat_ms, kind) in [(400, Kind::Silent), (5000, Kind::NoConnection)] {
        let members = json!([{ "slot": 1, "name": "b", "state": "member", "link": "lun", "beat_age_ms": 6000 }]);
        let (_, all) = judged(json!({ "members": members, "lease": { "margin_ms": 40_000, "length_ms": 60_000, "beat_ms": beat_ms } }));
        assert_eq!(all.iter().map(|p| p.kind).collect::<Vec<_>>(), [kind]);
    }
    let (health, all) = judged(json!({ "damage": true, "reason": "x" }));
    assert_eq!((health, all.len()), (Health::Stopped, 2), "the worst comes first");
}

/// While this host does not reach the LUN, it cannot know whether others write heartbeats.
#[test]
fn an_outage_of_the_lun_is_counted_down_and_blames_no_other_host() {
    let members = json!([{ "slot": 0, "name": "a", "state": "member" }, { "slot": 1, "name": "b", "state": "member", "silent": true, "link": "tcp" }]);
    let away = |ms: u64, errors_in: Option<u64>| {
        let silent = json!([{ "lun": "nbd://x/y", "ms": ms, "errors_in_ms": errors_in }]);
        let (_, all) = judged(json!({ "state": "paused", "members": members, "silent_luns": silent }));
        assert_eq!(all.len(), 1, "{all:?}");
        all[0].why.clone()
    };
    let nbd = away(245_000, Some(355_000));
    assert!(nbd.contains("for 4 min") && nbd.contains("In 5 min I/O will fail"), "{nbd}");
    assert!(away(590_000, Some(10_000)).contains("In 10 s I/O will fail"));
    assert!(away(601_000, Some(0)).contains("I/O is now failing"));
    let disk = away(90_000, None);
    assert!(disk.contains("for 90 s") && !disk.contains("fail"), "{disk}");
    let (_, all) = judged(json!({ "members": members, "silent_luns": [{ "lun": "x", "ms": 9000 }] }));
    assert!(all.is_empty(), "the pause has not begun: {all:?}");
}

/// Regression test: the LUN of a host that had crashed was called OK, also after `luna umount` had sent the administrator there.
#[test]
fn a_lun_that_a_host_has_not_left_is_not_ok() {
    let of_lun = |members: serde_json::Value| {
        judge(&serde_json::from_value(json!({ "volume": { "lun": "/dev/a" }, "members": members })).expect("a report"), "/dev/a")
    };
    let member = |slot: u16, state: &str, silent: bool| json!({ "slot": slot, "name": "b", "state": state, "silent": silent });
    assert_eq!(of_lun(json!([member(0, "member", false)])), (Health::Ok, Vec::new()));
    for failed in [member(1, "member", true), member(1, "joined", true), member(1, "evicted", false), member(1, "fenced", false)] {
        let (health, all) = of_lun(json!([failed]));
        assert!(health == Health::Degraded && all.len() == 1 && all[0].action.contains("mount the volume on any host"), "{all:?}");
        assert!(all[0].why.contains(all[0].kind.words()), "{all:?}");
        let (health, all) = of_lun(json!([member(0, "member", false), failed]));
        assert!(health == Health::Recovering && all.len() == 1 && all[0].action.starts_with("wait"), "{all:?}");
    }
}

#[test]
fn only_an_earlier_release_awaits_its_upgrade() {
    for (running, is_pending) in [("0.9.7", true), ("0.10.0-rc1", true), ("0.10.1", false), ("1.0.0", false), ("", false)] {
        let status = Status { version: running.into(), state: HostState::Member, ..Status::default() };
        assert_eq!(pending_upgrade(&status, "/srv/vms", "0.10.1").len(), usize::from(is_pending), "{running}");
    }
}

#[test]
fn names_of_disks_are_quoted() {
    let (_, all) = judged(json!({ "conflicts": [{ "file": "a; reboot", "slots": [0, 1] }] }));
    assert!(all[0].action.ends_with("-v 1 '/srv/vms/a; reboot'") && all[0].why.contains("'/srv/vms/a; reboot'"), "{all:?}");
}

#[test]
fn the_alarm_for_two_writers_names_the_one_to_stop() {
    let members = json!([{ "slot": 0, "name": "a", "state": "member" }, { "slot": 1, "name": "b", "state": "member" }]);
    let (_, all) = judged(json!({ "members": members, "conflicts": [{ "file": "disk", "slots": [0, 1], "last_writer": 1 }] }));
    assert!(all[0].action.starts_with("power off the VM on b,") && all[0].action.contains("luna disks /srv/vms/disk"), "{all:?}");
}

/// Regression test: the command was advised for every evicted host, also while the storage held one of its writes. That write replaced
/// newer data.
#[test]
fn confirm_dead_is_advised_only_if_no_write_can_run_in_the_storage() {
    for (fence, leader, health, action) in [
        ("", 0, Health::Recovering, "wait"),
        ("", 2, Health::Recovering, "'luna status' on c"),
        ("done", 2, Health::Recovering, "wait"),
        ("may_still_run", 0, Health::Recovering, "repair the storage"),
        ("no_method", 0, Health::Degraded, "luna confirm-dead /srv/vms 1 --yes --incarnation 7"),
    ] {
        let failed = json!({ "slot": 1, "name": "b", "incarnation": 7, "state": "evicted", "fence": fence, "fence_error": "no reply" });
        let (found, all) = judged(json!({ "leader": leader, "members": [failed, { "slot": 2, "name": "c", "state": "member" }] }));
        assert_eq!((found, all.len()), (health, 1), "{fence}");
        assert!(all[0].action.contains(action), "{fence}: {all:?}");
        assert_eq!(all[0].action.contains("confirm-dead"), fence == "no_method", "{fence}: {all:?}");
        assert_eq!(all[0].action.contains("verified that it is powered off"), fence == "no_method", "{fence}: {all:?}");
        assert_eq!(all[0].why.contains("no reply"), matches!(fence, "may_still_run" | "no_method"), "{fence}: {all:?}");
        assert!(all[0].why.contains(all[0].kind.words()), "{all:?}");
    }
}

#[test]
fn an_ineffective_attachment_is_noted_but_leaves_the_volume_healthy() {
    let (health, problems) = judged(json!({ "disks": [{ "file": "a", "bypass_percent": 39 }, { "bypass_percent": 40 }, {}] }));
    assert!(health == Health::Ok && problems.len() == 1 && problems[0].why.contains("61 %"), "{problems:?}");
}

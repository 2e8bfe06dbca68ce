//! Tests of the cluster core in a simulated cluster: single scenarios with their times, then random schedules.

use crate::world::*;
use luna_cluster::*;
use luna_format::cluster::*;
use zerocopy::FromZeros;

#[test]
fn the_computed_wait_is_the_documented_one() {
    // The formula gives 15,233 ms; rounded up to half a heartbeat period.
    assert_eq!(Timing::default().wait_ms(), 15_400);
}

#[test]
fn mounts_and_umounts_take_less_than_a_second() {
    let mut w = World::new(1, 3, 8, Timing::default());
    for i in 0..3 {
        w.start(i);
        assert!(w.run_until(1000, |w| w.hosts[i].joined.is_some()), "{}", w.tail());
        let took = w.hosts[i].joined_at - w.hosts[i].started;
        assert!(took < if i == 0 { 800 } else { 400 }, "host {i} took {took} ms\n{}", w.tail());
    }
    assert!(w.run_until(1000, World::is_healthy), "{}", w.tail());
    let named = |w: &World| w.hosts[0].view.as_ref().unwrap().members.iter().all(|m| !m.name.is_empty() && m.addresses.len() == 1);
    assert!(w.run_until(3000, named), "names and addresses arrive");
    for i in 0..3 {
        w.leave(i);
        assert!(w.run_until(500, |w| w.hosts[i].left == 1), "host {i}\n{}", w.tail());
    }
    assert_eq!(w.newest().slots.iter().filter(|s| s.state != SLOT_FREE).count(), 0);
    assert!(w.decisions().iter().all(|d| matches!(d.0, DECIDE_JOIN | DECIDE_ENTER | DECIDE_LEAVE)));
}

#[test]
fn all_at_once_on_a_fresh_volume() {
    let mut w = World::new(1, 6, 8, Timing::default());
    (0..6).for_each(|i| w.start(i));
    assert!(w.run_until(5000, World::is_healthy), "{}", w.tail());
    assert!(w.hosts.iter().all(|h| h.joined.is_some()));
}

#[test]
fn a_killed_host_is_evicted_fenced_replayed_and_comes_back() {
    let mut w = up(3, 8, Timing::default());
    let dead = w.hosts[1].joined.unwrap();
    let t = w.now;
    w.crash(1);
    assert!(w.run_until(30_000, |w| w.is_healthy() && w.decisions().contains(&(DECIDE_RECOVERED, dead.0, dead.1))), "{}", w.tail());
    let took = w.now - t;
    assert!((14_000..22_000).contains(&took), "lease takeover took {took} ms");
    let order: Vec<u16> = w.decisions().iter().filter(|d| d.1 == dead.0).map(|d| d.0).collect();
    assert_eq!(order, [DECIDE_JOIN, DECIDE_ENTER, DECIDE_EVICT, DECIDE_FENCED, DECIDE_RECOVERED]);
    w.start(1);
    assert!(w.run_until(1000, World::is_healthy), "{}", w.tail());
}

/// Also one that has joined later. An administrator can end it on all of them.
#[test]
fn all_hosts_miss_the_same_host_until_it_is_forgotten() {
    let mut w = up_of(3, 4, 8, Timing::default());
    w.crash(1);
    let all_miss = |w: &World, wanted: &[&str]| {
        let lost = |c: &Core| c.lost_hosts().into_iter().map(|host| host.name).collect::<Vec<_>>();
        w.hosts.iter().filter_map(|h| h.core.as_ref()).all(|c| lost(c) == wanted)
    };
    assert!(w.run_until(30_000, |w| w.is_healthy() && all_miss(w, &["host-1"])), "{}", w.tail());
    w.start(3);
    let has_joined = |w: &World| w.is_healthy() && w.hosts[3].joined.is_some();
    assert!(w.run_until(3000, |w| has_joined(w) && all_miss(w, &["host-1"])), "{}", w.tail());
    w.give(3, Input::Event(Event { kind: EVENT_FORGET, value: 0, subject: "host-1".into(), line: "" }));
    assert!(w.run_until(3000, |w| all_miss(w, &[])), "{}", w.tail());
}

#[test]
fn a_host_that_cannot_write_ends_with_the_reason() {
    // The first host claims a slot; the second one is admitted by the first.
    for i in [0, 1] {
        let mut w = World::new(1, i + 1, 8, Timing::default());
        if i == 1 {
            w.start(0);
            assert!(w.run_until(3000, |w| w.hosts[0].joined.is_some()), "{}", w.tail());
        }
        w.shut_out = Some(i);
        w.start(i);
        assert!(w.run_until(20_000, |w| w.hosts[i].core.is_none()), "host {i} continues forever\n{}", w.tail());
        assert!(w.trace.iter().any(|l| l.contains("this host cannot write to the LUN: EIO")), "{}", w.tail());
        assert!(w.hosts[i].joined.is_none());
        let tries = w.trace.iter().filter(|l| l.contains("writing the heartbeat failed")).count();
        assert_eq!(tries, 1, "lines in the log");
    }
}

/// An evicted host reports that all its requests have completed. But the first copy of a request that was sent twice
/// may still be running at the target.
#[test]
fn a_request_running_at_the_target_prevents_fenced() {
    let mut w = up(2, 8, quick());
    let dead = w.hosts[1].joined.unwrap();
    w.runs_on = true;
    let long = w.timing.wait_ms();
    w.stop(1, long);
    w.run(w.now + 3 * long);
    assert_eq!(w.hosts[1].evicted, 1, "{}", w.tail());
    let is_fenced = |w: &World| w.decisions().contains(&(DECIDE_FENCED, dead.0, dead.1));
    assert!(!is_fenced(&w), "FENCED was recorded while a request was still running\n{}", w.tail());
    w.runs_on = false;
    assert!(w.run_until(10_000, is_fenced), "{}", w.tail());
}

#[test]
fn an_exact_fence_needs_no_lease_wait() {
    let mut w = up(3, 8, Timing::default());
    w.fence = FenceMethod::Target;
    let t = w.now;
    w.crash(0);
    assert!(w.run_until(30_000, World::is_healthy), "{}", w.tail());
    assert!(w.now - t < 8_000, "took {} ms", w.now - t);
}

/// How often a program was started to switch a host off, and how often one has ended with success.
fn programs(w: &World) -> (usize, usize) {
    let count = |text: &str| w.trace.iter().filter(|line| line.contains(text)).count();
    (count("switches off"), count("Ok(Command)"))
}

/// Four hosts. The one in slot 0 has left, the last one has failed, and host 1 switches it off, which takes 3 s.
fn up_to_switch_off() -> World {
    let mut w = up(4, 8, quick());
    w.program_ms = Some(3000);
    w.leave(0);
    assert!(w.run_until(5000, World::is_healthy), "{}", w.tail());
    w.crash(3);
    assert!(w.run_until(5000, |w| !w.programs.is_empty()), "{}", w.tail());
    w
}

/// Regression test: each host that became the coordinator started the program anew, also when the failed host was back.
#[test]
fn one_host_at_a_time_switches_a_failed_host_off() {
    let mut w = up_to_switch_off();
    w.start(0);
    assert!(w.run_until(10_000, World::is_healthy), "{}", w.tail());
    assert_eq!(programs(&w), (1, 1), "a new coordinator waits for the result\n{}", w.tail());
    w.start(3);
    w.run(w.now + 10_000);
    assert!(w.is_healthy() && programs(&w) == (1, 1), "{}", w.tail());
}

#[test]
fn another_host_switches_off_when_the_first_one_has_failed_too() {
    let mut w = up_to_switch_off();
    let first = *w.programs.values().next().unwrap();
    w.crash(first);
    assert!(w.run_until(30_000, World::is_healthy), "{}", w.tail());
    assert_eq!(programs(&w), (3, 2), "one for each failed host, and the one that did not end\n{}", w.tail());
}

/// Regression test: the program was called with the name of a host that had mounted the volume again, even by that host itself.
#[test]
fn a_host_that_is_back_is_not_switched_off() {
    let mut w = up_to_switch_off();
    w.start(3);
    assert!(w.run_until(10_000, World::is_healthy), "{}", w.tail());
    assert_eq!(programs(&w), (1, 0), "{}", w.tail());
    // all fail, and each one finds its own slot
    let mut w = up(3, 3, quick());
    w.program_ms = Some(3000);
    (0..3).for_each(|i| w.crash(i));
    w.run(w.now + 3000);
    (0..3).for_each(|i| w.start(i));
    assert!(w.run_until(30_000, World::is_healthy), "{}", w.tail());
    assert_eq!(programs(&w), (0, 0), "{}", w.tail());
}

/// It reads its eviction while the program runs, and reports that none of its requests is in flight. Regression test: its machine was switched
/// off all the same, with all that ran there.
#[test]
fn a_host_that_has_stopped_by_itself_is_not_switched_off() {
    let mut w = up(2, 8, quick());
    let (dead, lease) = (w.hosts[1].joined.unwrap(), w.timing.lease_ms);
    (w.program_ms, w.runs_on) = (Some(10 * lease), true);
    w.stop(1, 2 * lease);
    let is_recovered = |w: &World| w.decisions().contains(&(DECIDE_RECOVERED, dead.0, dead.1));
    assert!(w.run_until(5 * lease, is_recovered), "{}", w.tail());
    assert_eq!(programs(&w), (1, 0), "{}", w.tail());
}

#[test]
fn an_earlier_failed_process_does_not_block_its_host() {
    let mut w = up(2, 8, quick());
    w.crash(1);
    w.run(w.now + 30);
    w.start(1);
    assert!(w.run_until(10_000, World::is_healthy), "{}", w.tail());
    assert_eq!(w.hosts[1].refused.len(), 0);
}

#[test]
fn all_hosts_fail_and_one_comes_back() {
    let mut w = up(3, 8, Timing::default());
    (0..3).for_each(|i| w.crash(i));
    w.run(w.now + 1000);
    let t = w.now;
    w.start(2);
    assert!(w.run_until(40_000, World::is_healthy), "{}", w.tail());
    assert!(w.now - t < 22_000, "took {} ms\n{}", w.now - t, w.tail());
    assert_eq!(w.decisions().iter().filter(|d| d.0 == DECIDE_RECOVERED).count(), 3);
}

#[test]
fn failed_hosts_own_all_slots() {
    let mut w = up(2, 2, quick());
    w.crash(0);
    w.crash(1);
    w.start(0);
    assert!(w.run_until(10_000, World::is_healthy), "{}", w.tail());
    w.start(1);
    assert!(w.run_until(10_000, World::is_healthy), "{}", w.tail());
}

/// A host that claimed a slot and then failed is in no record, but may have written to journals and files.
#[test]
fn a_claim_after_another_claim_fences_first() {
    let mut is_seen = false;
    for at in 0..60 {
        let mut w = up_of(2, 4, 2, quick());
        w.fence = FenceMethod::Reservation;
        w.crash(0);
        w.crash(1);
        w.start(2);
        let claimed = |w: &World, host| w.trace.iter().any(|l| l.contains(&format!("host {host}: claimed")));
        assert!(w.run_until(10_000, |w| claimed(w, 2)), "{}", w.tail());
        w.run(w.now + at * 10);
        w.crash(2);
        w.start(3);
        assert!(w.run_until(10_000, |w| claimed(w, 3)), "{}", w.tail());
        let slots = w.record(w.hosts[3].core.as_ref().map_or(0, Core::epoch)).slots;
        is_seen |= slots[0].state == SLOT_FENCED;
        let has_fenced = w.trace.iter().any(|l| l.contains("host 3 fences"));
        assert!(has_fenced || slots[..2].iter().any(|s| s.state == SLOT_FREE), "{at}\n{}", w.tail());
    }
    assert!(is_seen, "no host failed between FENCED and the end of its replay");
}

#[test]
fn the_same_name_twice_and_no_free_slot_are_refused() {
    let mut w = World::new(1, 4, 2, quick());
    w.start(0);
    assert!(w.run_until(2000, World::is_healthy), "{}", w.tail());
    w.hosts[1].name = "host-0".to_owned();
    w.start(1);
    assert!(w.run_until(2000, |w| w.hosts[1].refused.len() == 1), "{}", w.tail());
    assert!(w.hosts[1].refused[0].starts_with("host name host-0 is already mounted from slot 0"));
    w.start(2);
    assert!(w.run_until(2000, World::is_healthy), "{}", w.tail());
    w.start(3);
    assert!(w.run_until(2000, |w| w.hosts[3].refused.len() == 1), "{}", w.tail());
    assert!(w.hosts[3].refused[0].starts_with("all 2 slots"));
}

#[test]
fn without_a_network_the_lun_is_enough() {
    let mut w = World::new(1, 3, 8, quick());
    w.faults.lose_percent = 100;
    for i in 0..3 {
        w.start(i);
        assert!(w.run_until(5000, World::is_healthy), "host {i}\n{}", w.tail());
    }
    w.crash(0);
    assert!(w.run_until(10_000, World::is_healthy), "{}", w.tail());
    w.leave(1);
    assert!(w.run_until(5000, |w| w.is_healthy() && w.hosts[1].left == 1), "{}", w.tail());
}

#[test]
fn as_many_hosts_as_slots_join_without_waiting_for_old_claims() {
    let mut w = up(6, 6, Timing::default());
    (1..6).for_each(|i| w.leave(i));
    assert!(w.run_until(3000, |w| w.hosts[1..].iter().all(|h| h.left == 1)), "{}", w.tail());
    // All hosts ask with a heartbeat, in slots that other hosts used last, and get them again.
    w.faults.lose_percent = 100;
    (1..6).rev().for_each(|i| w.start(i));
    assert!(w.run_until(9000, World::is_healthy), "{}", w.tail());
}

#[test]
fn a_recovered_host_causes_no_additional_reads() {
    let mut w = up(3, 8, Timing::default());
    w.crash(1);
    assert!(w.run_until(30_000, World::is_healthy), "{}", w.tail());
    w.run(w.now + 1000);
    let before = w.reads;
    w.run(w.now + 10_000);
    // Two hosts. Both read the log and their own heartbeat 2.5 times a second; only the coordinator also reads all heartbeats that often.
    assert!(w.reads - before < 160, "{} reads in ten seconds", w.reads - before);
}

/// An overloaded array. A member reads its block before it writes its heartbeat, so both requests take that long.
#[test]
fn a_slow_lun_costs_no_host_its_lease() {
    for each_takes_ms in [500, 1000, 1500] {
        let mut w = up(3, 8, Timing::default());
        w.faults.each_takes_ms = each_takes_ms;
        for _ in 0..2400 {
            w.run(w.now + 50);
            assert!(w.is_healthy() && (0..3).all(|i| members(&w, i) == 3), "{each_takes_ms} ms: {}", w.tail());
        }
    }
}

/// Hosts with `quick_evict` that the storage can fence, some seconds after the start.
fn up_and_fenced_exactly(n: usize) -> World {
    let mut w = up(n, 8, Timing::default());
    w.fence = FenceMethod::Target;
    (0..n).for_each(|i| w.give(i, Input::NamedAtTarget));
    (0..n).for_each(|i| w.give(i, Input::QuickEvict));
    w.run(w.now + 3000);
    w
}

/// Nothing answers any more: no heartbeat, and no reply on any connection. The others need not wait for the lease, because the storage
/// rejects the writes of the host.
#[test]
fn a_machine_without_power_is_replaced_in_five_seconds() {
    for (hosts, off) in [(2, 0), (2, 1), (3, 0), (3, 1), (3, 2)] {
        let mut w = up_and_fenced_exactly(hosts);
        let t = w.now;
        w.cut_power(off);
        assert!(w.run_until(12_000, World::is_healthy), "{}", w.tail());
        assert!(w.now - t < 5000, "host {off} of {hosts}: {} ms\n{}", w.now - t, w.tail());
    }
}

/// The process does nothing for many seconds: the machine swaps, or its processors are busy. Its kernel still acknowledges what others send.
#[test]
fn a_busy_host_keeps_its_lease() {
    let mut w = up_and_fenced_exactly(3);
    for round in 0..20 {
        w.faults.each_takes_ms = [0, 300, 1000][round % 3];
        w.stop(round % 3, 7000);
        w.run(w.now + 9000);
        assert!(w.hosts.iter().all(|h| h.evicted == 0), "{round}\n{}", w.tail());
    }
    w.faults.each_takes_ms = 0;
    assert!(w.run_until(3000, World::is_healthy), "{}", w.tail());
}

/// All hosts but the last one, on a SAN, where a path may need a minute to return.
fn up_on_a_san(hosts: usize) -> World {
    let mut w = up_of(hosts - 1, hosts, 8, Timing { away_ms: 75_000, ..Timing::default() });
    (w.needs_keys, w.fence) = (true, FenceMethod::Reservation);
    w.run(w.now + 3000);
    w
}

/// Regression: the new host knew nothing of the member without paths but its silence, and evicted it after the lease. The member did not
/// accept the connection of the new host, so all hosts waited for locks.
#[test]
fn a_member_without_paths_survives_the_mount_of_another_host() {
    for away in 0..2 {
        let mut w = up_on_a_san(3);
        w.without_lun.insert(away);
        w.run(w.now + 16_000);
        w.start(2);
        assert!(w.run_until(20_000, |w| w.hosts[2].joined.is_some()), "{}", w.tail());
        let new = w.hosts[2].joined.unwrap();
        assert!(
            w.run_until(2000, |w| w.knows(away, new)),
            "it cannot read the key of the new host, and no other host tells it\n{}",
            w.tail()
        );
        w.run(w.now + 30_000);
        assert!(w.hosts.iter().all(|h| h.evicted == 0 && h.refused.is_empty()), "{}", w.tail());
        w.without_lun.clear();
        assert!(w.run_until(3000, World::is_healthy) && members(&w, away) == 3, "{}", w.tail());
    }
}

/// The same, if the member is the only one.
#[test]
fn a_mount_waits_for_the_paths_of_the_only_member() {
    for returns in [true, false] {
        let mut w = up_on_a_san(2);
        w.without_lun.insert(0);
        w.run(w.now + 2000);
        w.start(1);
        w.run(w.now + 40_000);
        assert!(w.hosts[1].joined.is_none() && w.hosts[1].core.as_ref().unwrap().cut_off() == ["host-0"], "{}", w.tail());
        if returns {
            w.without_lun.clear();
            assert!(w.run_until(3000, |w| w.is_healthy() && w.hosts[1].joined.is_some()), "{}", w.tail());
        } else {
            assert!(w.run_until(45_000, |w| w.hosts[1].joined.is_some()), "{}", w.tail());
            let is_alone = |w: &World| w.newest().slots.iter().filter(|s| s.state != SLOT_FREE).count() == 1;
            assert!(w.run_until(3000, is_alone), "the new host waits for the old one\n{}", w.tail());
        }
    }
}

/// Regression: requests to a LUN that was gone failed at once, and were sent again at once. This took a third of a processor.
#[test]
fn a_lun_that_fails_at_once_is_not_asked_all_the_time() {
    let mut w = up(1, 2, Timing::default());
    w.without_lun.insert(0);
    let before = w.reads;
    w.run(w.now + 20_000);
    assert!(w.reads - before < 800, "{} reads in 20 s", w.reads - before);
    w.without_lun.clear();
    assert!(w.run_until(1000, World::is_healthy), "{}", w.tail());
}

/// Number of members in the view of host `i`. In a new view, no lock is granted before all of them have confirmed it.
fn members(w: &World, i: usize) -> usize {
    w.hosts[i].view.as_ref().map_or(0, |v| v.members.len())
}

/// Regression: a host that failed between its request and its first heartbeat became a member, and all locks of the
/// cluster waited until it was evicted. It must enter no view.
#[test]
fn a_host_that_fails_while_joining_is_in_no_view() {
    for late in 0..3 {
        let mut w = up_of(3, 4, 8, Timing::default());
        w.start(3);
        let joined = |w: &World| w.decisions().iter().filter(|d| d.0 == DECIDE_JOIN).count() == 4;
        while !joined(&w) {
            w.run(w.now + 1);
        }
        w.run(w.now + late);
        w.crash(3);
        while w.newest().slots.iter().any(|s| s.state != SLOT_FREE && s.state != SLOT_MEMBER) {
            assert!((0..3).all(|i| members(&w, i) == 3), "a host that does not live is in the view\n{}", w.tail());
            w.run(w.now + 20);
        }
        assert!(w.run_until(1000, World::is_healthy), "{}", w.tail());
    }
}

/// Regression: any program that can read the LUN can send this message, and it made the members assign slots to hosts that
/// did not exist. It must only make them read the heartbeats.
#[test]
fn a_message_alone_admits_no_host() {
    let mut w = up_of(3, 4, 8, Timing::default());
    let before = w.newest().index;
    for _ in 0..100 {
        (0..3).for_each(|i| w.give(i, Input::Message { from: None, msg: Msg::JoinRequest }));
        w.run(w.now + 50);
    }
    assert_eq!(w.newest().index, before, "{}", w.tail());
    assert!(w.reads < 3 * (5 + 12) * 10, "each message costs a read: {}", w.reads);
}

/// A stopped member confirms no view. A mount must wait until it continues; otherwise all locks of the cluster would
/// wait.
#[test]
fn no_host_enters_while_a_member_is_stopped() {
    let mut w = up_of(3, 4, 8, Timing::default());
    let stopped = (0..3).rev().find(|i| !w.hosts[*i].core.as_ref().is_some_and(Core::is_coordinator)).unwrap();
    w.stop(stopped, 6000);
    w.run(w.now + 2000);
    w.start(3);
    w.run(w.now + 3900);
    assert!((0..3).all(|i| members(&w, i) == 3) && w.hosts[3].joined.is_none(), "{}", w.tail());
    assert!(w.run_until(2000, World::is_healthy), "{}", w.tail());
    assert_eq!(members(&w, 0), 4);
    // If the member does not return, it is evicted, and the mount continues.
    w.stop(stopped, 60_000);
    w.run(w.now + 2000);
    w.leave(3);
    w.run(w.now + 1000);
    w.start(3);
    assert!(w.run_until(14_000, |w| w.hosts[3].joined.is_some()), "{}", w.tail());
}

/// Hosts with different wire versions would misread each other's lock messages. A new host gets an error. Members do
/// not admit hosts that cannot detect the problem.
#[test]
fn an_incompatible_wire_version_is_refused() {
    let (mine, both, next) = (WireVersions { min: 3, max: 3 }, WireVersions { min: 3, max: 4 }, WireVersions { min: 4, max: 4 });
    let mut w = up_of(2, 4, 8, Timing::default());
    let before = w.newest().index;
    w.hosts[2].wire = next;
    w.start(2);
    assert!(w.run_until(3000, |w| w.hosts[2].refused.len() == 1), "{}", w.tail());
    let said = &w.hosts[2].refused[0];
    assert!(said.contains("uses wire version 3, this host uses wire version 4; install the same Luna"), "{said}");
    // An old version of Luna that does not compare wire versions.
    let mut beat = Beat::new_zeroed();
    (beat.name, beat.state, beat.nonce) = (text("old"), BEAT_JOINING, 99);
    for counter in 1..12 {
        beat.counter = counter;
        w.put(w.layout.beat(5), seal_beat(&beat, VOLUME, w.layout.beat(5), 5));
        w.run(w.now + 300);
    }
    assert_eq!(w.newest().index, before, "{}", w.tail());
    w.hosts[3].wire = both;
    w.start(3);
    assert!(w.run_until(3000, World::is_healthy) && w.hosts[3].joined.is_some(), "{}", w.tail());
    // Hosts with different versions claim slots on an empty volume at the same time.
    for seed in 0..40 {
        let mut w = World::new(seed, 4, 8, quick());
        (0..4).for_each(|i| w.hosts[i].wire = if i % 2 == 0 { mine } else { next });
        (0..4).for_each(|i| w.start(i));
        w.run(w.now + 8000);
        let live: Vec<usize> = (0..4).filter(|i| w.hosts[*i].core.is_some()).collect();
        assert!(!live.is_empty() && w.is_healthy() && live.iter().all(|i| i % 2 == live[0] % 2), "{seed}: {live:?}\n{}", w.tail());
    }
}

/// The hosts have agreed on a feature that one of them does not support. That host was away at the time.
#[test]
fn a_host_without_the_feature_level_is_refused() {
    let mut w = World::new(1, 3, 8, quick());
    (0..2).for_each(|i| w.hosts[i].level = 2);
    (0..2).for_each(|i| w.start(i));
    assert!(w.run_until(3000, World::is_healthy), "{}", w.tail());
    w.give(0, Input::Set { key: "level", value: 2 });
    let is_set = |w: &World| (0..2).all(|i| w.hosts[i].core.as_ref().is_some_and(|c| c.settings().level == 2));
    assert!(w.run_until(3000, is_set), "{}", w.tail());
    w.start(2);
    assert!(w.run_until(3000, |w| w.hosts[2].refused.len() == 1), "{}", w.tail());
    assert!(w.hosts[2].refused[0].contains("feature level 2"), "{}", w.hosts[2].refused[0]);
    assert!(w.run_until(3000, World::is_healthy), "{}", w.tail());
}

/// Regression: while a register write of a leaving host was in flight, another host completed its LEAVE, and the next owner
/// of the slot found its register overwritten with an older one. The slot must not be used again before that write has ended.
/// (The simulated cluster checks each such write.)
#[test]
fn a_slot_is_free_only_after_the_last_write_of_its_owner() {
    for seed in 0..200 {
        let mut w = World::new(seed, 6, 3, quick());
        (0..3).for_each(|i| w.start(i));
        assert!(w.run_until(8000, World::is_healthy), "{}", w.tail());
        for _ in 0..4 {
            w.faults.slow_percent = 30;
            let (up, down): (Vec<usize>, Vec<usize>) = (0..6).partition(|i| w.hosts[*i].core.is_some());
            up.iter().take(2).for_each(|i| w.leave(*i));
            down.iter().take(2).for_each(|i| w.start(*i));
            w.run(w.now + 1500);
            w.faults.slow_percent = 0;
            w.run(w.now + 500);
        }
    }
}

/// Every slot belongs to a sleeping host. A new host claims one of them, and its heartbeats hide those of the owner,
/// which wakes up at that moment. Regression: the owner was fenced at once, but continued to write until it read the
/// record. None of its data writes may reach the disk after FENCED.
#[test]
fn an_owner_wakes_up_while_its_slot_is_claimed() {
    for late in 0..300 {
        let mut w = up_of(2, 3, 2, quick());
        w.rng = Rng(late | 1);
        w.start(2);
        w.stop(0, 1500 + late * 2);
        let more = w.rng.below(100);
        w.stop(1, 1500 + late * 2 + more);
        w.run(w.now + 3000);
        assert!(w.run_until(9000, World::is_healthy), "{late}\n{}", w.tail());
    }
}

/// Regression: a host that had slept continued to write to a volume that was created meanwhile. It must write nothing
/// there, not even a heartbeat.
#[test]
fn a_host_wakes_up_on_another_volume() {
    for seed in 0..50 {
        let mut w = up_of(1, 1, 2, quick());
        w.rng = Rng(seed | 1);
        let long = w.timing.wait_ms() + w.rng.below(500);
        w.stop(0, long);
        let early = w.timing.request_ms + w.rng.below(500);
        w.run(w.now + early);
        w.wipe();
        w.run(w.now + long + 2000);
        assert_eq!((w.hosts[0].evicted, w.written()), (1, 0), "{seed}\n{}", w.tail());
    }
}

/// The last member disappears after it assigned a slot. The new host enters by itself.
#[test]
fn a_host_enters_by_itself_when_no_member_is_left() {
    for how in 0..2 {
        let mut w = up_of(1, 2, 8, quick());
        w.start(1);
        while w.newest().slots.iter().all(|s| s.state != SLOT_JOINED) {
            w.run(w.now + 1);
        }
        if how == 0 {
            w.crash(0)
        } else {
            w.leave(0)
        }
        assert!(w.run_until(10_000, World::is_healthy), "{how}\n{}", w.tail());
        assert_eq!(w.hosts[1].refused.len() + w.hosts[1].evicted as usize, 0);
    }
}

#[test]
fn a_stopped_host_pauses_and_continues_or_is_evicted() {
    let mut w = up(3, 8, quick());
    w.stop(1, 900);
    w.run(w.now + 1000);
    assert!(w.run_until(2000, World::is_healthy), "{}", w.tail());
    assert_eq!(w.hosts[1].evicted, 0);
    w.stop(1, 4000);
    assert!(w.run_until(8000, |w| w.hosts[1].evicted == 1), "{}", w.tail());
    assert!(w.run_until(8000, World::is_healthy), "{}", w.tail());
}

/// Hosts that wake up while they are being evicted. In a random schedule, a heartbeat and a log read completed just
/// before the EVICT record. They let a host act, while its fence was based on older reads. Now both sides read again.
/// This test covers similar schedules, but also passes without the second read: only `random_lives` finds that error.
#[test]
fn a_host_wakes_up_during_its_own_eviction() {
    for round in 0..240 {
        let mut w = up(3, 8, quick());
        // The other hosts sleep as well, so that the silence is long enough for the fence when they wake up.
        w.rng = Rng(round | 1);
        w.stop(0, 2000);
        w.stop(2, 2000);
        w.stop(1, 1990 + round % 60);
        w.run(w.now + 5000);
        assert!(w.run_until(8000, World::is_healthy), "{round}\n{}", w.tail());
    }
}

#[test]
fn the_recoverer_fails_during_recovery() {
    for at in 0..40 {
        let mut w = up(4, 8, quick());
        w.crash(3);
        w.run(w.now + 1000 + at * 60);
        let leader = (0..3).find(|i| w.hosts[*i].core.as_ref().is_some_and(Core::is_coordinator)).unwrap_or(0);
        w.crash(leader);
        assert!(w.run_until(15_000, World::is_healthy), "{at}\n{}", w.tail());
    }
}

/// Two hosts that can be copied.
fn up_to_copy(seed: u64) -> World {
    let mut w = World::new(seed, 2, 8, Timing::default());
    w.has_copies = true;
    for i in 0..2 {
        w.start(i);
        assert!(w.run_until(3000, World::is_healthy), "{}", w.tail());
    }
    w
}

/// Writes to heartbeat blocks by copies.
fn copied_beats(w: &World) -> usize {
    w.copied_writes.iter().filter(|(_, block)| *block < w.layout.px_start).count()
}

/// A virtual machine is set back to a snapshot with its memory, or such a snapshot is started beside it. Its lease is valid by its own clock.
/// Regression: it continued as the same member.
#[test]
fn a_copy_from_the_past_stops_before_its_first_heartbeat() {
    let mut missed = 0;
    for late in 0..200 {
        let mut w = up_to_copy(late);
        w.run(w.now + 500 + late * 3);
        let (host, has_ended) = ((late % 2) as usize, late % 4 > 1);
        let memory = w.snapshot(host);
        w.run(w.now + 1000 + late * 10);
        if has_ended {
            w.vanish(host);
        }
        let (copy, at) = (w.restore(&memory), w.now);
        w.run(w.now + 1500);
        if w.hosts[copy].evicted == 0 {
            // Its heartbeat was in flight, and has replaced the only sign of what happened since.
            assert!(has_ended && memory.has_heartbeat_in_flight(&w), "{late}\n{}", w.tail());
            missed += 1;
            continue;
        }
        assert!(copied_beats(&w) == 0 || memory.has_heartbeat_in_flight(&w), "{late}\n{}", w.tail());
        // What remains possible: writes until its next heartbeat is due.
        assert!(w.copied_data.iter().all(|t| *t < at + w.timing.beat_ms + 20), "{late}: {at} {:?}", w.copied_data);
        assert!(w.run_until(20_000, World::is_healthy), "{late}\n{}", w.tail());
        assert!((0..2).all(|i| w.hosts[i].evicted == 0), "{late}: the original must continue\n{}", w.tail());
    }
    assert!(missed < 10, "{missed} copies continue");
}

/// Both copies continue at the same moment, and neither is older.
#[test]
fn one_of_two_equal_copies_stops() {
    let mut ended = 0;
    for seed in 0..100 {
        let mut w = up_to_copy(seed);
        w.run(w.now + 500 + seed * 7);
        let memory = w.snapshot(1);
        w.vanish(1);
        let copies = [w.restore(&memory), w.restore(&memory)];
        w.run(w.now + 4000);
        let live = copies.iter().filter(|i| w.hosts[**i].core.is_some()).count();
        assert!(live < 2, "{seed}\n{}", w.tail());
        ended += usize::from(live == 0);
    }
    assert!(ended < 10, "both copies stopped, {ended} times");
}

/// An array sets the LUN back to a snapshot while hosts have the volume mounted.
#[test]
fn hosts_stop_if_their_lun_is_set_back() {
    let stopped = |w: &World| w.trace.iter().filter(|l| l.contains("evicted: the LUN has an older content")).count();
    let mut missed = 0;
    for seed in 0..30 {
        let mut w = up_to_copy(seed);
        let old = w.content();
        w.run(w.now + 125_000 + seed * 17);
        w.set_back(old);
        w.run(w.now + 1000);
        // A host does not notice it between the read and the end of the write.
        missed += 2 - stopped(&w);
        assert!(stopped(&w) > 0, "{seed}\n{}", w.tail());
    }
    assert!(missed < 6, "{missed} of 60 hosts continue");
    // After a shorter time, missing records show it.
    for seed in 0..20 {
        let mut w = World::new(seed, 3, 8, Timing::default());
        w.has_copies = true;
        w.start(0);
        assert!(w.run_until(3000, World::is_healthy), "{}", w.tail());
        let old = w.content();
        (1..3).for_each(|i| w.start(i));
        assert!(w.run_until(3000, World::is_healthy), "{}", w.tail());
        w.set_back(old);
        assert!(w.run_until(1500, |w| stopped(w) == 3), "{seed}\n{}", w.tail());
    }
}

/// Runs one random schedule and returns its trace.
fn random(seed: u64) -> Vec<String> {
    random_in(World::new(seed, 4, if seed.is_multiple_of(3) { 4 } else { 8 }, quick()), seed)
}

fn random_in(mut w: World, seed: u64) -> Vec<String> {
    w.faults = Faults {
        lose_percent: w.rng.below(30),
        slow_percent: w.rng.below(8),
        each_takes_ms: 0,
        fail_percent: w.rng.below(4),
        restart: true,
        // a late copy of an earlier heartbeat can hide that a host runs the program
        repeat_percent: if w.program_ms.is_some() { 0 } else { w.rng.below(20) },
    };
    for i in 0..4 {
        w.start(i);
    }
    for _ in 0..25 {
        let (i, j) = (w.rng.below(4) as usize, w.rng.below(4) as usize);
        match w.rng.below(9) {
            0 | 1 => w.crash(i),
            2 => {
                let ms = w.rng.below(3000);
                w.stop(i, ms);
            }
            3 => w.leave(i),
            4 => {
                w.cut.insert((i.min(j), i.max(j)));
            }
            5 => w.cut.clear(),
            _ => {
                for i in 0..4 {
                    if w.hosts[i].core.is_none() && w.rng.chance(50) {
                        w.start(i);
                    }
                }
            }
        }
        let pause = w.rng.below(800);
        w.run(w.now + pause);
    }
    w.faults = Faults { restart: true, ..CALM };
    w.cut.clear();
    for i in 0..4 {
        if w.hosts[i].core.is_none() {
            w.start(i);
        }
    }
    assert!(w.run_until(30_000, World::is_healthy), "seed {seed} does not heal\n{}\n{:?}", w.tail(), w.cores());
    w.trace
}

#[test]
fn random_lives() {
    // Seeds that once found errors. 6: a host asked for a slot that it had owned under an older name. 204: a leaving
    // host still had to replay a journal.
    for seed in [6, 204] {
        random(seed);
    }
    luna_seeds::explore(40, |seed| drop(random(seed)));
}

/// A program switches failed hosts off. The world checks that no two hosts run it for the same one.
#[test]
fn random_lives_with_a_program() {
    let mut begun = 0;
    for seed in 1..60 {
        let mut w = World::new(seed, 4, 8, quick());
        w.program_ms = Some(w.rng.below(2000));
        begun += random_in(w, seed).iter().filter(|line| line.contains("switches off")).count();
    }
    assert!(begun > 60, "the program was started only {begun} times");
}

/// The hosts keep to their time limits, but the wait was computed from smaller ones. The test must see a write after a
/// fence.
#[test]
fn a_wait_that_is_too_short_is_detected() {
    let short = Timing { request_ms: 20, pause_ms: 10, margin_ms: 10, ..quick() };
    let caught = (0..40).filter(|seed| {
        std::panic::catch_unwind(|| {
            let mut w = World::new(*seed, 3, 8, short);
            w.data_late_ms = 3000;
            for i in 0..3 {
                w.start(i);
                w.run_until(3000, World::is_healthy);
            }
            w.crash(1);
            w.run(w.now + 8000);
        })
        .is_err_and(|e| e.downcast_ref::<String>().is_some_and(|s| s.starts_with("I2")))
    });
    assert!(caught.count() > 20);
}

#[test]
fn a_seed_determines_the_schedule() {
    assert_eq!(random(7), random(7));
    assert_ne!(random(7), random(8));
}

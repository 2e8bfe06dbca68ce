//! Hosts that register, fence and leave at the array of [`super::fake`].

use super::fake::{Array, Gateway, Kind, QueuedWrite, WRITE_TIME};
use super::order::Call;
use super::*;
use std::time::Instant;

const RESERVABLE: [Kind; 8] = [Kind::Scsi, Kind::Lio, Kind::Scst, Kind::NoAbort, Kind::Ctl, Kind::OldNvme, Kind::Nvme, Kind::Spdk];
const WITHOUT_APTPL: [Kind; 2] = [Kind::Ctl, Kind::Spdk];

// The keys of Luna processes, which look random, and of another cluster.
const A: u64 = 0x9d3c_71e5_a842_6b01;
const B: u64 = A + 1;
const C: u64 = A + 2;
const D: u64 = A + 3;
const FOREIGN: u64 = 0x3abe_0001;

/// A host that the membership log lists until the returned flag is cleared.
fn member(array: &Arc<Array>, host: usize, key: u64) -> (Arc<Reservation>, Arc<AtomicBool>) {
    let reservation = array.take(host, key, &Keys::default()).expect("reservable");
    let is_listed = Arc::new(AtomicBool::new(true));
    let flag = Arc::clone(&is_listed);
    reservation.listed_by(Box::new(move || Ok(listing(flag.load(Ordering::Acquire)))));
    (reservation, is_listed)
}

fn listing(is_listed: bool) -> Listing {
    if is_listed { Listing::Member } else { Listing::Removed }
}

/// A mount that has no slot yet.
fn joining(array: &Arc<Array>, host: usize, key: u64) -> Arc<Reservation> {
    let reservation = array.take(host, key, &Keys::default()).expect("reservable");
    reservation.listed_by(Box::new(|| Ok(Listing::NotJoined)));
    reservation
}

fn is_registration(call: &Call) -> bool {
    matches!(call, Call::Register { new: 1.., .. } | Call::RegisterWithoutAptpl { new: 1.., .. })
}

fn refusal(result: std::result::Result<Arc<Reservation>, NoReservation>) -> String {
    match result {
        Err(NoReservation::Refused(why)) => why,
        other => panic!("not refused: {other:?}"),
    }
}

fn past(keys: &[u64]) -> Keys {
    Keys { past: keys.to_vec(), ..Keys::default() }
}

/// Regression test: on NVMe, a host could register only once, and a second host could not reserve.
#[test]
fn hosts_mount_unmount_fence_and_mount_again() {
    for kind in RESERVABLE {
        let array = Array::new(kind);
        let other = |key| Keys { others: vec![(key, "a".into())], ..Keys::default() };
        let first = array.take(0, A, &Keys::default()).expect("the first host");
        let second = array.take(1, B, &other(A)).expect("the second host");
        assert!(array.serves(0) && array.serves(1) && !array.serves(2), "{kind:?}");
        drop(first);
        let first = array.take(0, C, &past(&[A])).unwrap_or_else(|e| panic!("{kind:?}: mounts again: {e}"));
        assert!(array.serves(0) && first.test() == FenceOutcome::Fenced, "{kind:?}");
        assert_eq!(second.fence(C), FenceOutcome::Fenced, "{kind:?}");
        assert!(!array.serves(0) && array.serves(1), "{kind:?}: {:?}", array.keys());
        // its process was killed, and has removed nothing
        first.has_registered.store(false, Ordering::Release);
        drop(first);
        let first = array.take(0, D, &past(&[A, C])).expect("after the fence");
        assert!(array.serves(0), "{kind:?}");
        for last in [first, second] {
            last.may_end();
        }
        assert!(array.keys().is_empty() && !array.is_reserved(), "{kind:?}: {:?}", array.keys());
    }
}

#[test]
fn a_successor_takes_over_the_registration_without_a_command() {
    for kind in RESERVABLE {
        let array = Array::new(kind);
        let (predecessor, _) = member(&array, 0, A);
        let _peer = member(&array, 1, B);
        predecessor.abandon();
        array.take_calls();
        let successor = predecessor.save().restore_over(&predecessor.device, Arc::clone(&predecessor.paths), None);
        assert!(array.take_calls().is_empty() && successor.path_without_key().is_none(), "{kind:?}");
        assert_eq!((successor.no_abort(), successor.loses_keys()), (predecessor.no_abort(), predecessor.loses_keys()));
        assert_eq!(successor.write_time(), predecessor.write_time(), "{kind:?}");
        assert_eq!(successor.fence(B), FenceOutcome::Fenced, "{kind:?}");
        assert!(array.serves(0) && !array.serves(1), "{kind:?}");
        drop(successor);
        assert!(!array.keys().contains(&A), "{kind:?}");
    }
}

#[test]
fn a_lun_stays_reserved_when_a_fenced_host_has_not_returned() {
    for kind in RESERVABLE {
        let array = Array::new(kind);
        let (first, second) = (array.take(0, A, &Keys::default()).expect("free"), array.take(1, B, &Keys::default()).expect("free"));
        assert_eq!(second.fence(A), FenceOutcome::Fenced, "{kind:?}");
        drop(second);
        assert!(!array.serves(0), "{kind:?}: its kernel may still hold writes");
        first.has_registered.store(false, Ordering::Release);
    }
}

/// Regression test: the target of Linux waited for the data of a host without power, and all hosts hung.
#[test]
fn a_host_that_lost_power_in_a_write_is_fenced_without_an_abort_at_lio() {
    for (kind, aborts) in [(Kind::Lio, false), (Kind::Scsi, true)] {
        let array = Array::new(kind);
        let dead = array.take(0, A, &Keys::default()).expect("free");
        let by = array.take(1, B, &Keys::default()).expect("free");
        array.state.lock().gateways[0].half_written = Some(0);
        let begun = Instant::now();
        assert_eq!(by.fence(A), FenceOutcome::Fenced, "{kind:?}");
        assert!(begun.elapsed() >= WRITE_TIME, "writes that the target had received may still run");
        let state = array.state.lock();
        assert!(
            !state.gateways[0].hangs && state.calls.contains(&Call::Preempt { mine: B, victim: A, aborts }),
            "{kind:?}: {:?}",
            state.calls
        );
        drop(state);
        dead.has_registered.store(false, Ordering::Release);
    }
}

fn with_abort(preempt_abort: Option<bool>) -> Policy {
    Policy { preempt_abort, ..Policy::default() }
}

/// Runs `fence` on host 1 while a write of host 0 is held up on each path for `delay`. Returns the writes that are not complete afterwards.
fn unfinished_writes(kind: Kind, setting: Option<bool>, delay: Duration, fence: fn(&Reservation) -> FenceOutcome) -> Vec<QueuedWrite> {
    let array = Array::new(kind);
    let victim = array.take_with(0, A, &Keys::default(), with_abort(setting)).expect("free");
    let by = array.take_with(1, B, &Keys::default(), with_abort(setting)).expect("free");
    let write = QueuedWrite::LandsAt(Instant::now() + delay);
    array.state.lock().gateways[0].queued = [((0, 0), write), ((0, 1), write)].into();
    assert_eq!(fence(&by), FenceOutcome::Fenced, "{kind:?}");
    let fenced_at = Instant::now();
    victim.abandon();
    let is_unfinished = |write: &QueuedWrite| !matches!(write, QueuedWrite::LandsAt(time) if *time <= fenced_at);
    array.state.lock().gateways[0].queued.values().copied().filter(is_unfinished).collect()
}

const FENCES: [fn(&Reservation) -> FenceOutcome; 2] = [|by| by.fence(A), Reservation::fence_others];
const STUCK: Duration = Duration::from_hours(1);

/// Regression test: the standby controller of SCST confirmed the ABORT, and a write on the active one landed after the recovery.
#[test]
fn a_fence_outlasts_the_writes_on_another_controller() {
    for fence in FENCES {
        assert_eq!(unfinished_writes(Kind::RenamedScst, None, WRITE_TIME, fence), [QueuedWrite::Dropped]);
        assert_eq!(unfinished_writes(Kind::Scst, None, WRITE_TIME, fence), [], "no command of the victim is left without a reply");
        assert_eq!(unfinished_writes(Kind::RenamedScst, Some(false), WRITE_TIME, fence), []);
    }
}

#[test]
fn an_unknown_array_may_abort_a_stuck_write() {
    for fence in FENCES {
        assert_eq!(unfinished_writes(Kind::Scsi, None, STUCK, fence), [QueuedWrite::Aborted; 2]);
    }
}

#[test]
fn only_nvme_and_the_administrator_spare_a_fence_its_wait() {
    for (kind, setting, waits) in [
        (Kind::Scsi, None, true),
        (Kind::Scsi, Some(true), false),
        (Kind::Scst, Some(true), false),
        (Kind::NoAbort, Some(true), true),
        (Kind::Nvme, None, false),
        (Kind::Nvme, Some(false), true),
        (Kind::Spdk, None, true),
    ] {
        let array = Array::new(kind);
        let _victim = array.take(0, A, &Keys::default()).expect("free");
        let by = array.take_with(1, B, &Keys::default(), with_abort(setting)).expect("free");
        let successor = by.save().restore_over(&by.device, Arc::clone(&by.paths), setting);
        assert_eq!([by.write_time(), successor.write_time()].map(|time| time == WRITE_TIME), [waits; 2], "{kind:?}, {setting:?}");
        let removal = Fence::default().remove(by.registration(), A).expect("all paths work");
        assert_eq!(matches!(removal, Removal::Since(_)), waits, "{kind:?}, {setting:?}");
    }
}

/// Regression test: an ABORT crashed SCST while it was freeing a session of the victim.
#[test]
fn scst_never_gets_an_abort() {
    for (setting, crashes) in [(None, false), (Some(true), true)] {
        let array = Array::new(Kind::Scst);
        let take = |host, key, known: &Keys| array.take_with(host, key, known, with_abort(setting)).expect("reservable");
        take(0, A, &Keys::default()).abandon();
        let by = take(1, B, &Keys::default());
        array.state.lock().gateways[0].closing_session = Some(0);
        assert_eq!([by.test(), by.fence(A), by.fence_others()], [FenceOutcome::Fenced, FenceOutcome::Fenced, FenceOutcome::Fenced]);
        drop(by);
        take(0, C, &past(&[A])).may_end();
        let has_aborted = array.take_calls().iter().any(|call| matches!(call, Call::Preempt { aborts: true, .. }));
        assert_eq!([has_aborted, array.state.lock().gateways[0].hangs], [crashes; 2]);
    }
}

#[test]
fn a_successor_does_not_inherit_the_abort_that_an_earlier_release_sent_to_scst() {
    let array = Array::new(Kind::Scst);
    // This saves the same state as a release that does not know SCST.
    let predecessor = array.take_with(0, A, &Keys::default(), with_abort(Some(true))).expect("free");
    let successor = predecessor.save().restore_over(&predecessor.device, Arc::clone(&predecessor.paths), None);
    assert_eq!((successor.no_abort(), successor.write_time()), (Some(NoAbort::CanHang), WRITE_TIME));
}

/// Regression test: a second host could not mount a disk without reservations.
#[test]
fn a_lun_is_not_reserved_while_hosts_write_without_a_key() {
    let known = Keys { without: vec!["a".into()], ..Keys::default() };
    for kind in RESERVABLE.into_iter().filter(|kind| !WITHOUT_APTPL.contains(kind)) {
        let array = Array::new(kind);
        let refused = array.take(1, B, &known).err();
        assert!(
            matches!(&refused, Some(NoReservation::Refused(why)) if why.contains("the writes of a would fail")),
            "{kind:?}: {refused:?}"
        );
        assert!(array.serves(0) && array.keys().is_empty(), "{kind:?}: {:?}", array.keys());
    }
    let Err(NoReservation::Unable(why)) = Array::new(Kind::Simple).take(1, B, &known) else { panic!("another method is possible") };
    assert!(why.contains("cannot be reserved"), "{why}");
}

/// Hosts use another method there, so none of them may lock the others out.
#[test]
fn a_lun_that_could_fence_no_host_is_not_reserved() {
    for kind in [Kind::NoPreempt, Kind::OneHost, Kind::Tgt, Kind::TwoGateways, Kind::LioWithoutDirectory, Kind::ListsOnly] {
        let array = Array::new(kind);
        assert!(matches!(array.take(0, A, &Keys::default()), Err(NoReservation::Unable(_))), "{kind:?}");
        assert!(array.keys().is_empty() && !array.is_reserved(), "{kind:?}: {:?}", array.keys());
    }
    let known = Keys { without: vec!["a".into()], ..Keys::default() };
    assert!(matches!(Array::new(Kind::NoPreempt).take(1, B, &known), Err(NoReservation::Unable(_))), "the second host");
}

/// The threads of a mount may still be running when it gives up its LUNs.
#[test]
fn a_host_that_has_left_neither_fences_nor_registers() {
    for kind in RESERVABLE {
        let array = Array::new(kind);
        let (left, _) = member(&array, 0, A);
        let _other = member(&array, 1, B);
        left.may_end();
        left.leave();
        left.check();
        for outcome in [left.test(), left.fence(B), left.fence_others()] {
            assert!(matches!(outcome, FenceOutcome::MayStillRun(_)), "{kind:?}: {outcome:?}");
        }
        assert!(!array.serves(0) && array.serves(1), "{kind:?}: {:?}", array.keys());
    }
}

/// A host that claims the volume removes all keys at once. LIO does not abort the writes then, and other LUNs cannot.
#[test]
fn writes_that_are_not_aborted_get_time_to_end() {
    for (kind, waits) in [(Kind::Lio, true), (Kind::NoAbort, true), (Kind::Ctl, true), (Kind::Scsi, true), (Kind::Nvme, false)] {
        let array = Array::new(kind);
        let dead = array.take(0, A, &Keys::default()).expect("free");
        let by = array.take(1, B, &Keys::default()).expect("free");
        assert_eq!(by.write_time() > Duration::ZERO, waits, "{kind:?}: the status tells it");
        let begun = Instant::now();
        assert_eq!(by.fence_others(), FenceOutcome::Fenced, "{kind:?}");
        assert!(!waits || begun.elapsed() >= WRITE_TIME, "{kind:?}: a write may still run");
        assert!(array.serves(1) && !array.serves(0), "{kind:?}: {:?}", array.keys());
        dead.has_registered.store(false, Ordering::Release);
    }
}

/// Lets host 1 fence all others before each request in turn that host 0 sends to do the same. The paths `down` fail at that moment, and
/// return later.
fn preempt_at_each_request(kind: Kind, down: &'static [usize]) {
    for requests in 0.. {
        let array = Array::new(kind);
        let loser = joining(&array, 0, A);
        let shared = Arc::clone(&array);
        let (sender, rival) = std::sync::mpsc::channel();
        array.interrupt_after(requests, move || {
            let winner = joining(&shared, 1, B);
            let outcome = winner.fence_others();
            shared.set_down(down);
            sender.send((winner, outcome)).expect("the test waits");
        });
        let outcome = loser.fence_others();
        if array.cancel_interruption() {
            assert_eq!(outcome, FenceOutcome::Fenced, "{kind:?} without a rival");
            return;
        }
        let case = format!("{kind:?} after {requests} requests");
        let (_winner, rival_outcome) = rival.recv().expect("the rival has run");
        assert_eq!(rival_outcome, FenceOutcome::Fenced, "{case}");
        assert_ne!(outcome, FenceOutcome::Fenced, "{case}");
        loser.check();
        assert!(!loser.may_write(), "{case}");
        assert_ne!(loser.fence_others(), FenceOutcome::Fenced, "{case}");
        array.set_down(&[]);
        loser.check();
        assert!(loser.end_reason().is_some(), "{case}");
        assert!(array.serves(1) && !array.keys().contains(&A), "{case}: {:x?}", array.keys());
    }
}

#[test]
fn only_one_of_two_rivals_fences_the_others() {
    for kind in RESERVABLE {
        preempt_at_each_request(kind, &[]);
    }
}

#[test]
fn a_key_that_was_registered_after_a_fence_is_no_witness() {
    preempt_at_each_request(Kind::Scsi, &[0]);
}

#[test]
fn a_claimant_gives_up_if_its_witness_never_returns() {
    let mut silent_witnesses = 0;
    for requests in 0.. {
        let array = Array::new(Kind::Scsi);
        let host = joining(&array, 0, A);
        let shared = Arc::clone(&array);
        array.interrupt_after(requests, move || shared.set_down(&[0]));
        let _ = host.fence_others();
        if array.cancel_interruption() {
            break;
        }
        let Some(witness) = host.pending_witness.lock().clone() else { continue };
        silent_witnesses += 1;
        assert!(matches!(host.examine(0), FenceCheck::Unknown), "after {requests} requests");
        *host.pending_witness.lock() = Some(Witness { deadline: Instant::now(), ..witness });
        assert!(matches!(host.examine(0), FenceCheck::Fenced(_)), "after {requests} requests");
    }
    assert!(silent_witnesses > 0);
}

#[test]
fn a_preempted_claimant_does_not_get_its_key_back() {
    for kind in RESERVABLE {
        let array = Array::new(kind);
        let first = joining(&array, 0, A);
        let second = joining(&array, 1, B);
        assert_eq!(first.fence_others(), FenceOutcome::Fenced, "{kind:?}");
        second.check();
        assert!(array.serves(1), "{kind:?}: a host that only waits for admission registers again");
        assert_eq!(second.fence_others(), FenceOutcome::Fenced, "{kind:?}");
        first.check();
        assert!(first.end_reason().is_some() && !array.keys().contains(&A), "{kind:?}: {:x?}", array.keys());
    }
}

#[test]
fn a_claimant_that_has_joined_survives_the_loss_of_all_keys() {
    let array = Array::new(Kind::Scsi);
    let host = joining(&array, 0, A);
    assert_eq!(host.fence_others(), FenceOutcome::Fenced);
    host.listed_by(Box::new(|| Ok(Listing::Member)));
    array.state.lock().gateways[0] = Gateway::default();
    host.check();
    assert!(host.may_write() && array.serves(0) && !array.serves(1));
}

#[test]
fn the_loser_at_one_lun_leaves_the_next_lun_to_the_winner() {
    let arrays = [Array::new(Kind::Scsi), Array::new(Kind::Scsi)];
    let winner = arrays.each_ref().map(|array| joining(array, 0, A));
    let loser = arrays.each_ref().map(|array| joining(array, 1, B));
    assert_eq!(winner[0].fence_others(), FenceOutcome::Fenced);
    assert_ne!(crate::span::all_fenced(loser.iter().map(|lun| lun.fence_others())), FenceOutcome::Fenced);
    assert_eq!(winner[1].fence_others(), FenceOutcome::Fenced);
}

#[test]
fn hosts_with_one_initiator_are_found() {
    for kind in RESERVABLE {
        let array = Array::new(kind);
        let _first = array.take(0, A, &Keys::default()).expect("free");
        let copy = array.take(0, B, &Keys { others: vec![(A, "a".into())], ..Keys::default() });
        assert!(matches!(copy, Err(NoReservation::Shared(_, A))), "{kind:?}");
        assert_eq!(array.keys().iter().filter(|key| **key != A).count(), 0, "{kind:?}: its key was not touched");
    }
}

/// LIO hangs if two hosts remove each other's keys at the same moment. A host that leaves removes the placeholder key, so it must not have it.
#[test]
fn hosts_that_leave_together_do_not_remove_each_other() {
    for kind in RESERVABLE {
        let array = Array::new(kind);
        let [earlier, first, second] = [0, 1, 2].map(|host| array.take(host, A + host as u64, &Keys::default()).expect("free"));
        drop(earlier);
        array.state.lock().calls.clear();
        first.may_end();
        drop(first);
        assert!(array.keys().iter().all(|key| *key == C) && array.serves(2), "{kind:?}: {:?}", array.keys());
        let calls = array.state.lock().calls.clone();
        assert!(!calls.iter().any(|call| matches!(call, Call::Register { new: PARKED, .. })), "{kind:?}: {calls:?}");
        drop(second);
    }
}

#[test]
fn a_host_does_not_remove_its_present_key() {
    for kind in RESERVABLE {
        let array = Array::new(kind);
        let _host = array.take(0, B, &past(&[A, B])).unwrap_or_else(|e| panic!("{kind:?}: {e}"));
        assert!(array.serves(0) && !array.serves(1), "{kind:?}: {:?}", array.keys());
    }
}

/// The path with the key has failed, and another path has taken over.
#[test]
fn a_host_that_leaves_removes_its_key_from_a_path_that_is_down() {
    for (kind, may_end) in [(Kind::Scsi, true), (Kind::Scsi, false), (Kind::Ctl, true), (Kind::Ctl, false)] {
        let array = Array::new(kind);
        array.set_down(&[1]);
        let host = array.take(0, A, &Keys::default()).expect("free");
        array.set_down(&[0]);
        host.may_end.store(may_end, Ordering::Release);
        drop(host);
        assert_eq!(array.keys(), if may_end { vec![] } else { vec![PARKED] }, "{kind:?}");
    }
}

#[test]
fn an_idle_host_only_reads_the_keys_even_while_others_come_and_go() {
    for kind in RESERVABLE {
        let array = Array::new(kind);
        let (host, _) = member(&array, 0, A);
        assert_eq!(host.test(), FenceOutcome::Fenced);
        for key in [B, C] {
            drop(array.take(1, key, &Keys::default()).expect("a second host"));
            array.take_calls();
            host.check();
            assert_eq!(host.test(), FenceOutcome::Fenced);
            assert_eq!(array.take_calls(), [], "{kind:?}");
        }
    }
}

#[test]
fn the_check_repairs_every_kind_of_loss() {
    type Loss = fn(&mut Gateway);
    let losses: [(&str, Loss); 4] = [
        ("all keys", |gateway| *gateway = Gateway::default()),
        ("the reservation", |gateway| gateway.holder = None),
        ("the key of one path", |gateway| _ = gateway.keys.remove(&(0, 1))),
        ("a restart gives one path a new identity", |gateway| {
            gateway.keys.remove(&(0, 1));
            gateway.keys.insert((0, 9), A);
            gateway.generation = 0;
        }),
    ];
    for (what, lose) in losses {
        let array = Array::new(Kind::Scsi);
        let (host, _) = member(&array, 0, A);
        lose(&mut array.state.lock().gateways[0]);
        host.check();
        assert!(array.serves(0) && !array.serves(1), "{what}: {:x?}", array.keys());
        array.take_calls();
        host.check();
        assert_eq!(array.take_calls(), [], "{what}");
        assert_eq!(host.fence(B), FenceOutcome::Fenced, "{what}");
    }
}

#[test]
fn a_path_that_comes_up_later_gets_the_key_and_flushes() {
    let array = Array::new(Kind::Scsi);
    array.set_down(&[1]);
    let (host, _) = member(&array, 0, A);
    assert_eq!(host.path_without_key(), Some("1".into()));
    assert_eq!(host.fence(B), FenceOutcome::Fenced, "a dead path does not block a recovery");
    array.set_down(&[]);
    host.check();
    assert!(array.serves(0) && host.path_without_key().is_none());
    assert_eq!(array.state.lock().flushed_paths.len(), 2);
}

#[test]
fn a_host_whose_key_fits_only_on_some_paths_is_refused() {
    let array = Array::new(Kind::Scsi);
    array.set_busy(|path, call| path == 1 && is_registration(&call));
    let why = refusal(array.take(0, A, &Keys::default()));
    assert!(why.contains("its path 1 refuses the key") && why.contains("no room for another key"), "{why}");
    assert!(array.keys().is_empty(), "{:x?}", array.keys());
}

#[test]
fn a_path_that_keeps_refusing_the_key_is_tried_less_often() {
    let array = Array::new(Kind::Scsi);
    array.set_busy(|path, call| path == 1 && is_registration(&call));
    array.set_down(&[1]);
    let (host, _) = member(&array, 0, A);
    assert!(host.paths_refusing_key().is_empty());
    array.set_down(&[]);
    let registers = || {
        host.check();
        array.take_calls().iter().any(is_registration)
    };
    assert!((2..20).contains(&(0..100).filter(|_| registers()).count()));
    assert_eq!(host.paths_refusing_key(), [Path::new("1")]);
    array.set_busy(|_, _| false);
    assert!((0..20).any(|_| registers()) && array.serves(0) && host.paths_refusing_key().is_empty());
}

#[test]
fn a_fenced_host_notices_it_and_never_registers_again() {
    type Event = fn(&Reservation);
    let events: [Event; 3] = [|host| host.check(), |host| _ = host.examine(0), |host| host.leave()];
    for kind in RESERVABLE {
        for (event, is_member) in events.into_iter().flat_map(|event| [(event, true), (event, false)]) {
            let array = Array::new(kind);
            let (victim, is_listed) = member(&array, 0, A);
            if !is_member {
                *victim.still_listed.lock() = None;
            }
            let (other, _) = member(&array, 1, B);
            is_listed.store(false, Ordering::Release);
            array.state.lock().gateways[0].keys.retain(|_, key| *key != A);
            array.state.lock().gateways[0].holder = Some((1, 0));
            array.take_calls();
            event(&victim);
            assert!(victim.end_reason().is_some(), "{kind:?}");
            drop(victim);
            assert!(!array.take_calls().iter().any(is_registration) && !array.serves(0), "{kind:?}");
            drop(other);
        }
    }
}

#[test]
fn a_host_that_is_evicted_while_it_registers_removes_its_key_again() {
    let array = Array::new(Kind::Scsi);
    let (victim, is_listed) = member(&array, 0, A);
    let (other, _) = member(&array, 1, B);
    assert_eq!(other.fence(A), FenceOutcome::Fenced);
    victim.listed_by(Box::new(move || Ok(listing(is_listed.swap(false, Ordering::AcqRel)))));
    std::assert_matches!(victim.examine(0), FenceCheck::Fenced(_));
    assert_eq!(array.keys(), [B, B]);
}

#[test]
fn a_gateway_that_appears_later_ends_the_enforced_fence() {
    for checks_first in [true, false] {
        let array = Array::new(Kind::TwoGateways);
        array.set_down(&[1]);
        let (host, _) = member(&array, 0, A);
        assert_eq!(host.test(), FenceOutcome::Fenced);
        array.set_down(&[]);
        if checks_first {
            host.check();
        }
        for outcome in [host.fence(B), host.test(), host.fence_others()] {
            assert!(matches!(&outcome, FenceOutcome::CannotFence(why) if why.contains("do not share")), "{outcome:?}");
        }
        assert!(array.serves(0) && host.path_without_key().is_some());
        assert!(array.state.lock().gateways[1].keys.is_empty(), "a key there would make the gateways look alike");
    }
}

/// The host cannot tell this from an array that has lost its keys, until it sees both paths.
#[test]
fn a_failover_to_an_unknown_path_is_in_doubt_until_the_old_one_returns() {
    for kind in [Kind::TwoGateways, Kind::Scsi] {
        let array = Array::new(kind);
        array.set_down(&[1]);
        let (host, _) = member(&array, 0, A);
        array.set_down(&[0]);
        if kind == Kind::Scsi {
            array.state.lock().gateways[0] = Gateway::default();
        }
        host.check();
        assert!(matches!(host.fence(B), FenceOutcome::CannotFence(_)), "{kind:?}");
        array.set_down(&[]);
        host.check();
        assert!(array.serves(0), "{kind:?}");
        assert_eq!(host.fence(B) == FenceOutcome::Fenced, kind == Kind::Scsi, "{kind:?}");
    }
}

#[test]
fn a_reserved_lun_allows_no_other_fencing_method() {
    let array = Array::new(Kind::TwoGateways);
    array.set_down(&[1]);
    let _first = member(&array, 0, A);
    array.set_down(&[]);
    assert!(refusal(array.take(1, B, &Keys::default())).contains("do not share"));
    assert_eq!(array.keys(), [A]);
}

#[test]
fn a_busy_array_is_never_taken_for_one_without_reservations() {
    let policy = Policy { has_other_method: true, ..Policy::default() };
    for has_host in [false, true] {
        let array = Array::new(Kind::Scsi);
        let _first = has_host.then(|| member(&array, 0, A));
        let before = array.keys();
        array.set_busy(|_, call| matches!(call, Call::Register { .. }));
        let why = refusal(array.take_with(1, B, &Keys::default(), policy));
        assert!(why.contains(&format!("the LUN has {}", before.len())), "{why}");
        assert_eq!(array.keys(), before, "a registration without APTPL would turn it off for all hosts");
    }
}

#[test]
fn each_command_of_a_mount_may_be_refused_for_a_moment() {
    type Filter = fn(Call) -> bool;
    let commands: [Filter; 4] = [
        |call| matches!(call, Call::Register { .. }),
        |call| matches!(call, Call::Reserve(_)),
        |call| matches!(call, Call::Preempt { aborts: false, .. }),
        |call| matches!(call, Call::Preempt { aborts: true, .. }),
    ];
    for is_hit in commands {
        let array = Array::new(Kind::Scsi);
        // A command is sent 9 times if it gets this status, and there are two paths.
        let mut refusals = 0..18;
        array.set_busy(move |_, call| is_hit(call) && refusals.next().is_some());
        let host = array.take(0, A, &Keys::default()).expect("the array has recovered");
        assert!(array.serves(0) && !array.serves(1) && host.no_abort().is_none());
    }
}

#[test]
fn a_lun_that_is_not_ready_has_not_lost_a_key() {
    let array = Array::new(Kind::Scsi);
    let host = array.take(0, A, &Keys::default()).expect("free");
    array.set_busy(|_, _| true);
    assert_eq!(host.is_registered_as(Path::new("0"), A), None);
    assert_eq!(host.is_registered_as(Path::new("0"), B), Some(false), "the key is not listed");
    assert_eq!(host.examine(0), FenceCheck::Unknown);
    array.set_busy(|_, _| false);
    assert_eq!(host.examine(0), FenceCheck::NotFenced);
}

/// The other method survives a restart of the array, unlike a reservation without APTPL.
#[test]
fn a_lun_without_aptpl_is_not_reserved_if_another_method_is_in_use() {
    let with_method = Policy { has_other_method: true, ..Policy::default() };
    let beside_host = Keys { without: vec!["a".into()], ..Keys::default() };
    for kind in WITHOUT_APTPL {
        let array = Array::new(kind);
        assert!(matches!(array.take_with(0, A, &Keys::default(), with_method), Err(NoReservation::Unable(_))), "{kind:?}");
        assert!(matches!(array.take(0, A, &beside_host), Err(NoReservation::Unable(_))), "{kind:?}");
        let first = array.take(0, A, &Keys::default()).expect("without another method");
        assert_eq!(first.no_abort(), Some(NoAbort::NotTrusted));
        let _second = array.take_with(1, B, &Keys::default(), with_method).expect("the LUN is reserved now");
        assert!(array.serves(1) && !array.serves(2), "{kind:?}");
    }
}

#[test]
fn the_keys_of_another_cluster_are_never_touched() {
    let tool = Policy { removes_stray_keys: true, ..Policy::default() };
    for (is_reserved, has_other_type) in [(true, true), (true, false), (false, false)] {
        let array = Array::new(Kind::Scsi);
        let keys = BTreeMap::from([((0, 0), FOREIGN), ((0, 1), FOREIGN), ((1, 0), FOREIGN + 1)]);
        array.state.lock().gateways[0] = Gateway { keys, holder: is_reserved.then_some((1, 0)), has_other_type, ..Gateway::default() };
        let why = refusal(array.take(0, A, &Keys::default()));
        assert!(why.contains(if has_other_type { "reserved by others" } else { "0x3abe0001" }), "{why}");
        assert_eq!(array.take_calls(), []);
        assert_eq!(array.take_with(0, A, &Keys::default(), tool).is_ok(), !is_reserved, "mkfs and fsck remove keys that are left over");
    }
}

#[test]
fn a_running_host_does_not_register_at_a_lun_that_another_cluster_has_taken() {
    let array = Array::new(Kind::Scsi);
    let (host, _) = member(&array, 0, A);
    let keys = BTreeMap::from([((0, 0), FOREIGN)]);
    array.state.lock().gateways[0] = Gateway { keys, holder: Some((0, 0)), has_other_type: true, ..Gateway::default() };
    host.check();
    drop(host);
    assert_eq!(array.keys(), [FOREIGN]);
}

#[test]
fn a_failed_mount_leaves_the_keys_as_they_were() {
    for is_parked in [false, true] {
        let array = Array::new(Kind::Scsi);
        if is_parked {
            drop(array.take(0, A, &Keys::default()).expect("free"));
        }
        let before = array.keys();
        array.set_busy(|_, call| matches!(call, Call::Preempt { victim: C, .. }));
        assert!(refusal(array.take(0, B, &past(&[C]))).contains("cannot remove an old key"));
        assert_eq!(array.keys(), before);
        assert_eq!(array.is_reserved(), is_parked);
    }
}

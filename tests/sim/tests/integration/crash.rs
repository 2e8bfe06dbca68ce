//! Crash states of short workloads: no state is wrong, and every disabled rule is noticed.
//!
//! More workloads: `cargo run --release -p luna-sim -- --world crash --length 2 --hosts 2`.
#![allow(clippy::unwrap_used)] // a test may

use luna_sim::Broken;
use luna_sim::crash::{Counts, Effort, Setup, World};

fn short(length: usize, hosts: usize, sample: u64) -> Setup {
    Setup { effort: Effort::SHORT, sample, ..Setup::all(length, hosts) }
}

/// Explores the workloads of a setup. There must be no violation.
fn expect_no_violation(setup: Setup) -> Counts {
    let world = World::new(setup).unwrap();
    let (mut sum, mut explorer) = (Counts::default(), world.explorer());
    for n in world.chosen() {
        match explorer.explore(n) {
            None => {}
            Some(Ok(c)) => sum.add(&c),
            Some(Err(v)) => panic!("{v}"),
        }
    }
    println!("{sum:?}");
    sum
}

/// Explores one workload: operations and syncs, and whether the sync is on the other host.
fn case(length: usize, hosts: usize, steps: &[(&str, &str, bool)]) {
    let world = World::new(Setup { effort: Effort::CASE, ..Setup::all(length, hosts) }).unwrap();
    let n = world.number(steps).expect("no such workload");
    let c = world.explorer().explore(n).expect("the workload is not possible").unwrap_or_else(|v| panic!("{v}"));
    assert!(c.states.iter().sum::<u64>() > 10 && c.no_space == 0, "too little was tried: {c:?}");
}

/// The first violation that a disabled rule causes.
fn first_violation(broken: Broken, setup: Setup) -> String {
    let world = World::new(Setup { broken: Some(broken), ..setup }).unwrap();
    let mut explorer = world.explorer();
    let found = world.chosen().into_iter().find_map(|n| explorer.explore(n)?.err());
    found.unwrap_or_else(|| panic!("{broken:?} was not noticed")).to_string()
}

#[test]
fn one_operation_on_one_host() {
    let c = expect_no_violation(short(1, 1, 0));
    assert!(c.workloads > 200 && c.states.iter().all(|n| *n > 500) && c.replays_cut > 50, "too quiet: {c:?}");
}

#[test]
fn two_operations_on_one_host() {
    let c = expect_no_violation(short(2, 1, 30));
    assert!(c.workloads > 8 && c.states.iter().all(|n| *n > 50), "too quiet: {c:?}");
}

#[test]
fn two_operations_on_two_hosts() {
    let c = expect_no_violation(short(2, 2, 24));
    assert!(c.workloads > 3 && c.deaths > 50, "too quiet: {c:?}");
}

#[test]
fn two_operations_on_an_almost_full_volume() {
    let c = expect_no_violation(Setup { full: true, ..short(2, 1, 24) });
    assert!(c.workloads > c.no_space + 5, "too quiet: {c:?}");
}

/// On a volume with a snapshot: changes of borrowed blocks, new snapshots, clones, rollbacks and deletions.
#[test]
fn one_operation_with_versions() {
    let c = expect_no_violation(Setup { versions: true, ..short(1, 1, 90) });
    assert!(c.workloads > 70, "too quiet: {c:?}");
    let broken = Setup { versions: true, ..short(1, 1, 0) };
    assert!(first_violation(Broken::SnapshotsInMemory, broken).contains("no legal set"));
}

#[test]
fn a_defragmentation_loses_nothing() {
    let explore = |hosts, broken| {
        let world = World::new(Setup { versions: true, broken, effort: Effort::CASE, ..Setup::all(1, hosts) }).unwrap();
        let n = world.number(&[("Defrag(\"foo\")", "File", false)]).expect("no such workload");
        world.explorer().explore(n).expect("the workload is not possible")
    };
    assert!(explore(1, None).unwrap_or_else(|v| panic!("{v}")).states.iter().sum::<u64>() > 10);
    assert!(explore(2, None).unwrap_or_else(|v| panic!("{v}")).deaths > 3);
    assert!(explore(1, Some(Broken::MovesBeforeTheFlush)).is_err());
}

/// The block returns to where the snapshot had its old content, and nobody has synced the deletion of that snapshot.
#[test]
fn a_move_in_place_loses_nothing() {
    let explore = |hosts, broken| {
        let world = World::new(Setup { versions: true, broken, effort: Effort::CASE, ..Setup::all(2, hosts) }).unwrap();
        let n = world.number(&[("Unlink(\"snap\")", "None", false), ("DefragPass(\"foo\")", "File", false)]).expect("no such workload");
        world.explorer().explore(n).expect("the workload is not possible")
    };
    assert!(explore(1, None).unwrap_or_else(|v| panic!("{v}")).states.iter().sum::<u64>() > 10);
    assert!(explore(2, None).unwrap_or_else(|v| panic!("{v}")).deaths > 3);
    assert!(explore(1, Some(Broken::MovesBeforeTheFlush)).is_err());
}

/// A host fails while it makes a snapshot of a file that the other one has written.
#[test]
fn a_snapshot_by_another_host() {
    let setup = Setup { versions: true, effort: Effort::SHORT, ..Setup::all(2, 2) };
    let world = World::new(setup).unwrap();
    for op in ["Snapshot(\"foo\", \"new\")", "Clone(\"foo\", \"new\")", "Rollback(\"snap\", \"foo\")"] {
        let n = world.number(&[("Write(\"foo\", 0, 4096)", "None", false), (op, "None", false)]).expect("no such workload");
        let c = world.explorer().explore(n).expect("the workload is not possible").unwrap_or_else(|v| panic!("{v}"));
        assert!(c.deaths > 10, "too little was tried: {c:?}");
    }
}

/// A host that had written nothing sent no flush in fsync.
#[test]
fn an_fsync_covers_what_another_host_overwrote() {
    case(1, 2, &[("Write(\"foo\", 0, 4096)", "File", true)]);
}

/// A synchronous overwrite was durable, but the earlier transaction that had allocated its blocks was not.
#[test]
fn a_synchronous_write_makes_its_allocation_durable() {
    case(2, 1, &[("Write(\"foo\", 40960, 4096)", "None", false), ("Dsync(\"foo\", 40960, 4096)", "None", false)]);
}

/// A recovery wrote back a record that was only in the cache of the target. Then the target lost power, and the record with it.
#[test]
fn recovery_makes_the_log_durable_before_write_back() {
    case(2, 2, &[("Truncate(\"A/foo\", 4096)", "File", false), ("Write(\"foo\", 8192, 16384)", "None", false)]);
}

/// Not a bug: a truncation is lost, but the new bytes of its block survive. They end where the truncated file ended.
#[test]
fn bytes_may_run_ahead_of_a_truncation() {
    case(2, 1, &[("Truncate(\"foo\", 5000)", "None", false), ("Write(\"foo\", 5000, 3000)", "File", false)]);
}

#[test]
fn disabled_rules_are_noticed() {
    let one = short(1, 1, 0);
    first_violation(Broken::AnswersBeforeDurable, one);
    assert!(first_violation(Broken::WritesHomeBeforeTheRecord, one).contains("fsck"));
    assert!(first_violation(Broken::RecordsBeforeTheirData, one).contains(" shows "));
    assert!(first_violation(Broken::RevealsNothing, one).contains(" shows "));
    assert!(first_violation(Broken::LeavesTornBlocks, one).contains("checksum"));
    assert!(first_violation(Broken::LeavesTheJournalDirty, one).contains("dirty"));
    assert!(first_violation(Broken::SyncsInWordsOnly, one).contains("no legal set"));
}

#[test]
fn reuse_of_pending_free_blocks_is_noticed() {
    let what = first_violation(Broken::ReusesFreedBlocksAtOnce, Setup { full: true, ..short(2, 1, 600) });
    assert!(what.contains("bytes that it may not have"), "{what}");
}

#[test]
fn replay_without_versions_is_noticed() {
    first_violation(Broken::ReplaysWithoutVersions, short(2, 2, 200));
}

/// The file was lost with the host that had created it, so a later operation on it failed. The judge had counted that operation.
#[test]
fn an_operation_on_a_lost_file_never_began() {
    case(2, 2, &[("Creat(\"bar\")", "None", false), ("Write(\"bar\", 512, 1000)", "File", false)]);
}

/// The file exists again because its removal was lost with the other host. An fsync then covers this file, not all changes of its host.
/// The judge had expected more.
#[test]
fn an_fsync_of_a_restored_file_covers_only_that_file() {
    case(2, 2, &[("Truncate(\"foo\", 30000)", "Dir", true), ("Unlink(\"A/bar\")", "File", true)]);
}

/// Only bytes change, so nothing but their versions shows the loss.
#[test]
fn the_loss_of_a_synced_overwrite_is_noticed() {
    let world = World::new(Setup { broken: Some(Broken::SyncsInWordsOnly), ..short(1, 1, 0) }).unwrap();
    let n = world.number(&[("Write(\"foo\", 0, 4096)", "File", false)]).unwrap();
    assert!(world.explorer().explore(n).unwrap().unwrap_err().what.contains("foo shows"));
}

const OVERWRITE: &str = "GuestWrite(0, 4096)";
const INTO_INHERITED: &str = "GuestWrite(8192, 4096)";
const INTO_HOLE: &str = "GuestWrite(16384, 4096)";
const ACROSS: &str = "GuestWrite(4096, 16384)";
const TO_FILE: &str = "Route(SendFlushes(ToFile))";
const SNAPSHOT: &str = "Snapshot(\"disk\", \"newer\")";

fn guests(length: usize, hosts: usize, sample: u64) -> Setup {
    Setup { attach: true, ..short(length, hosts, sample) }
}

/// Explores these operations of guests, with a flush after the last one. Two hosts take turns.
fn guest_case(hosts: usize, ops: &[&str], broken: Option<Broken>) -> Result<Counts, String> {
    let world = World::new(Setup { broken, ..guests(ops.len(), hosts, 0) }).unwrap();
    let steps: Vec<_> = ops.iter().enumerate().map(|(n, op)| (*op, if n + 1 == ops.len() { "Flush" } else { "None" }, false)).collect();
    let n = world.number(&steps).expect("no such workload");
    world.explorer().explore(n).expect("the workload is not possible").map_err(|v| v.to_string())
}

#[test]
fn one_operation_of_a_guest() {
    let c = expect_no_violation(guests(1, 1, 0));
    let g = c.guests;
    assert!(
        c.workloads == 38 && g.direct_writes >= 8 && g.slow_writes >= 14 && g.direct_flushes >= 14 && g.take_backs > 0,
        "too quiet: {c:?}"
    );
}

#[test]
fn three_operations_of_a_guest() {
    let c = expect_no_violation(guests(3, 1, 30));
    assert!(c.workloads > 20 && c.guests.direct_writes > 5 && c.guests.take_backs > 2, "too quiet: {c:?}");
}

#[test]
fn guests_on_two_hosts() {
    let c = expect_no_violation(guests(2, 2, 24));
    assert!(c.workloads > 3 && c.deaths > 50, "too quiet: {c:?}");
}

/// The write is not flushed when its way, or that of the flushes, changes.
#[test]
fn a_flush_covers_writes_that_took_another_way() {
    for ops in [
        &[TO_FILE, INTO_HOLE, "Route(SendFlushes(ToLun))"][..],
        &[TO_FILE, INTO_INHERITED, "Route(Build(ToFile))", INTO_INHERITED],
        &[TO_FILE, OVERWRITE, "Route(TakeBack)"],
        &[OVERWRITE, "Route(Leave)"],
    ] {
        let g = guest_case(1, ops, None).unwrap().guests;
        assert_eq!(g.direct_writes + g.direct_flushes, 1, "one of them goes past the file: {ops:?}");
    }
}

#[test]
fn a_snapshot_between_writes_of_a_guest() {
    for hosts in [1, 2] {
        let g = guest_case(hosts, &[ACROSS, SNAPSHOT, OVERWRITE], None).unwrap().guests;
        assert!(g.direct_writes == 1 && g.take_backs > 0 && g.direct_flushes == 1, "{g:?}");
    }
}

#[test]
fn disabled_rules_for_guests_are_noticed() {
    for (broken, ops, what) in [
        (Broken::AnswersGuestsBeforeTheJournal, &[INTO_HOLE][..], "disk shows"),
        (Broken::AnswersGuestsBeforeTheJournal, &[INTO_INHERITED], "disk shows"),
        (Broken::AnswersGuestsBeforeTheJournal, &["GuestZero(8192, 4096)"], "disk shows"),
        (Broken::FlushesPastTheFile, &[TO_FILE, INTO_HOLE], "disk shows"),
        (Broken::SyncsNoDirectWrites, &[TO_FILE, OVERWRITE], "disk shows"),
        (Broken::TakesNothingBack, &[SNAPSHOT, OVERWRITE], "newer shows"),
    ] {
        guest_case(1, ops, None).unwrap();
        let found = guest_case(1, ops, Some(broken)).expect_err(&format!("{broken:?} was not noticed in {ops:?}"));
        assert!(found.contains(what), "{broken:?}: {found}");
    }
}

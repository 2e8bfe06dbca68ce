//! Simulation of files: seeds have no violations, the same seed gives the same run, and disabled rules are noticed.
//!
//! More seeds: `cargo run --release -p luna-sim -- --world fs --seeds 1000`, or `LUNA_SEEDS` for this test.
#![allow(clippy::unwrap_used)] // a test may

use luna_seeds::explore;
use luna_sim::{Broken, Report, Setup, run};

fn expect_no_violation(setup: Setup) -> Report {
    run(&setup).unwrap_or_else(|v| panic!("{}\n{v}", v.tail))
}

/// With one request in flight, nothing else runs on the host. Old seeds need this.
fn one_at_a_time(seed: u64) -> Setup {
    Setup { at_once: 1, ..Setup::files(seed) }
}

/// With guests that make snapshots and clones, and roll disks back.
fn with_versions(seed: u64) -> Setup {
    Setup { versions: true, ..Setup::files(seed) }
}

/// Runs seeds with a disabled rule, from `first` on, until one of `many` reports a violation. Returns the violation.
fn first_violation(broken: Broken, first: u64, many: u64) -> String {
    first_violation_of(Setup::files, broken, first, many)
}

fn first_violation_of(setup: fn(u64) -> Setup, broken: Broken, first: u64, many: u64) -> String {
    let found = (first..first + many).find_map(|seed| run(&Setup { broken: Some(broken), ..setup(seed) }).err());
    found.unwrap_or_else(|| panic!("{broken:?} was not noticed in {many} seeds")).to_string()
}

#[test]
fn random_lives() {
    let mut runs = explore(25, |seed| expect_no_violation(Setup::files(seed)).files);
    runs.expect_average("operations", 100.0, |stats| stats.operations);
    runs.expect_average("crashes", 1.0, |stats| stats.crash_points);
    runs.expect_average("replays", 1.0, |stats| stats.replays);
    runs.expect_average("overlapping requests", 100.0, |stats| stats.beside);
}

#[test]
fn random_seeds_with_one_request_at_a_time() {
    explore(10, |seed| assert_eq!(expect_no_violation(one_at_a_time(seed)).files.beside, 0));
}

/// Snapshots, clones and rollbacks of files that other hosts use, with all faults.
#[test]
fn versions_keep_their_content() {
    let mut runs = explore(10, |seed| expect_no_violation(with_versions(seed)).files);
    runs.expect_average("versions", 3.0, |stats| stats.versions);
    runs.expect_average("defragmentations", 1.0, |stats| stats.defrags);
}

/// Several hosts write to one image at a full quota. Each of them has a sweep of that image in its queue, which needs the writer's lock.
#[test]
fn a_write_does_not_wait_for_a_sweep_that_it_blocks() {
    expect_no_violation(with_versions(48_752_906));
}

fn with_streams(seed: u64) -> Setup {
    Setup { streams: true, ..with_versions(seed) }
}

/// Logs whose next stretch is prepared, and buffered imports, beside writes, discards and snapshots, with all faults.
#[test]
fn logs_and_imports_change_nothing_else() {
    explore(10, |seed| expect_no_violation(with_streams(seed)).files).expect_average("versions", 1.0, |stats| stats.versions);
}

#[test]
fn a_log_that_prepares_without_locks_is_noticed() {
    let violation = first_violation_of(with_streams, Broken::PreparesWithoutLocks, 1, 100);
    assert!(!violation.contains("progress"), "{violation}");
}

fn with_maintenance(seed: u64) -> Setup {
    Setup { maintenance: true, ..with_versions(seed) }
}

/// Undelete, `luna freeze`, split and export beside snapshots and defragmentation, with all faults.
#[test]
fn all_features_work_together() {
    let mut runs = explore(8, |seed| expect_no_violation(with_maintenance(seed)).files);
    runs.expect_any("undelete", |stats| stats.undeletes > 0);
    runs.expect_any("freeze", |stats| stats.quiesces > 0);
    runs.expect_any("split", |stats| stats.splits > 0);
    runs.expect_any("export", |stats| stats.exports > 0);
    runs.expect_any("defragmentation", |stats| stats.defrags > 0);
    runs.expect_any("automatic defragmentation", |stats| stats.defrag_passes > 0);
    runs.expect_any("freeing a retained image for its space", |stats| stats.early_purges > 0);
    runs.expect_determinism();
}

/// The volume is on two LUNs, and its chunks move between them all the time. All faults are enabled.
#[test]
fn pieces_move_between_luns() {
    let moving = |seed| Setup { luns: true, ..Setup::files(seed) };
    explore(10, |seed| expect_no_violation(moving(seed)).files).expect_average("copies", 20.0, |stats| stats.copies);
    for broken in [Broken::WritesToOnePlace, Broken::CopiesWithoutACheck] {
        let noticed = |seed| run(&Setup { broken: Some(broken), ..moving(seed) }).is_err();
        assert!((1..100).any(noticed), "{broken:?} is not noticed");
    }
}

/// The target refuses to fence for a while, or it loses its write cache and tells each host at its next flush. All other faults are enabled.
#[test]
fn no_synced_data_is_lost_with_a_failing_target() {
    let failing = |seed| Setup { target: true, ..Setup::files(seed) };
    let mut runs = explore(8, |seed| expect_no_violation(failing(seed)).files);
    runs.expect_average("withdrawals", 0.5, |stats| stats.withdrawals);
    runs.expect_average("refused fences", 1.0, |stats| stats.refused_fences);
    let noticed = |seed| run(&Setup { broken: Some(Broken::TakesARefusalForInability), ..failing(seed) }).is_err();
    assert!((1..100).any(noticed), "a fence by lease is not noticed while the target holds a write");
    // about one seed in a hundred notices `TellsOneHostOfLostWrites`
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in [2, 5, 14] {
        assert_eq!(expect_no_violation(Setup::files(seed)), expect_no_violation(Setup::files(seed)));
    }
    assert_ne!(expect_no_violation(Setup::files(2)).trace, expect_no_violation(Setup::files(3)).trace);
}

/// Opening the number of a removed directory gave EIO, because its block had become an attribute block.
#[test]
fn seed_349_holds() {
    expect_no_violation(one_at_a_time(349));
}

#[test]
fn locks_released_too_early_are_noticed() {
    assert!(first_violation(Broken::ThawsBeforeRecovery, 1, 100).contains("locks"));
    first_violation(Broken::GivesLocksBackDirty, 1, 100);
    first_violation(Broken::RemembersWithoutALock, 1, 100);
    first_violation(Broken::KeepsAppends, 1, 100);
}

#[test]
fn locks_that_are_never_granted_are_noticed() {
    assert!(first_violation(Broken::IgnoresBasts, 1, 100).contains("progress"));
    assert!(first_violation(Broken::DropsEarlyLockMessages, 1, 100).contains("progress"));
    // with most seeds, guests wait forever before a lock is granted wrongly
    let violations = (1..=100).filter_map(|seed| run(&Setup { broken: Some(Broken::DeliversTwice), ..Setup::files(seed) }).err());
    assert!({ violations }.any(|v| v.to_string().contains("locks")));
}

#[test]
fn writes_of_fenced_hosts_are_noticed() {
    assert!(first_violation(Broken::FenceDoesNothing, 1, 100).contains("I2"));
    assert!(first_violation(Broken::DoesNotWaitForTheLease, 1, 100).contains("I2"));
    // `WritesThroughAShutGate` is noticed by one seed in a hundred here, and by about one in twenty in the simulation of locks (seeds.rs).
}

#[test]
fn lost_synced_data_is_noticed() {
    first_violation(Broken::AnswersBeforeDurable, 1, 100);
    first_violation(Broken::SyncsInWordsOnly, 1, 100);
    first_violation(Broken::ForgetsWhatItWrote, 1, 100);
    first_violation(Broken::SyncsNoAppends, 1, 100);
    // `RevealsNothing` is noticed in crash.rs.
}

/// These rules matter only if a host has several requests in flight.
#[test]
fn broken_rules_for_overlapping_requests_are_noticed() {
    assert!(first_violation(Broken::RetiresTooEarly, 1, 50).contains("drops version"));
    assert!(first_violation(Broken::CountsWritesLate, 1, 50).contains("I5"));
    first_violation(Broken::MapsBeforeTheData, 1, 50);
    first_violation(Broken::AnswersBeforeTheMap, 1, 50);
    assert!(first_violation(Broken::WritesHomeTwiceAtOnce, 1, 100).contains("I6"));
}

#[test]
fn a_release_that_trusts_the_early_write_back_is_noticed() {
    let violation = first_violation(Broken::TrustsTheEarlyWriteBack, 1, 50);
    println!("{violation}");
    assert!(!violation.contains("progress"), "{violation}");
}

#[test]
fn broken_rules_for_versions_are_noticed() {
    let notice = |broken, many| first_violation_of(with_versions, broken, 1, many);
    notice(Broken::OwnsWhatItLends, 10);
    notice(Broken::FreesInheritedBlocks, 40);
    notice(Broken::ChangesInheritedNodes, 40);
    assert!(notice(Broken::NotesNothingDropped, 40).contains("fsck"));
    assert!(notice(Broken::LosesTheListOfDropped, 40).contains("fsck"));
    // crash.rs notices `SnapshotsInMemory` sooner
}

#[test]
fn broken_rules_for_guest_writes_are_noticed() {
    for broken in [Broken::PadsWithoutLocks, Broken::WritesThroughOnlyData] {
        let violation = first_violation_of(with_versions, broken, 1, 200);
        assert!(!violation.contains("progress"), "{violation}");
    }
}

#[test]
fn broken_rules_for_defragmentation_are_noticed() {
    for broken in [Broken::KeepsCachedOwnership, Broken::MovesAfterAnInterruption] {
        first_violation_of(with_versions, broken, 1, 100);
    }
    for broken in [Broken::MovesOverNewerWrites, Broken::MovesBeforeTheFlush] {
        let violation = first_violation_of(|seed| Setup { hosts: 3, ..with_maintenance(seed) }, broken, 1, 100);
        assert!(!violation.contains("progress"), "{violation}");
    }
}

#[test]
fn wrong_replays_are_noticed() {
    assert!(first_violation(Broken::ReplaysWithoutVersions, 1, 100).contains("I6"));
    assert!(first_violation(Broken::LeavesTheJournalDirty, 1, 100).contains("dirty"));
    // `LeavesTornBlocks` is noticed in crash.rs. Here too few seeds notice it, because most changes of a block are in one sector.
}

/// With guests of attached disks. Few hosts, so that a shortcut lasts for some requests.
fn attached(seed: u64) -> Setup {
    Setup { attach: true, hosts: 2 + seed as usize % 2, ..with_versions(seed) }
}

/// Guests use their disks through the devices of the production route, with snapshots, other hosts and all faults.
#[test]
fn attached_disks_keep_their_content() {
    let mut runs = explore(6, |seed| expect_no_violation(attached(seed)).files);
    runs.expect_average("direct writes", 5.0, |stats| stats.direct_writes);
    runs.expect_average("direct flushes", 3.0, |stats| stats.direct_flushes);
    runs.expect_average("direct reads of shared blocks", 1.0, |stats| stats.inherited_reads);
    runs.expect_average("diversions", 1.0, |stats| stats.diversions);
    runs.expect_average("folds", 3.0, |stats| stats.folds);
    runs.expect_average("take-backs", 3.0, |stats| stats.take_backs);
    runs.expect_determinism();
}

#[test]
fn broken_rules_for_shortcuts_are_noticed() {
    let notice = |broken| first_violation_of(attached, broken, 1, 100);
    assert!(notice(Broken::DivertsNothing).contains("read write"));
    notice(Broken::TakesNothingBack);
    notice(Broken::TakesBackWithoutWaiting);
}

#[test]
fn broken_rules_for_flushes_of_attached_disks_are_noticed() {
    let notice = |broken| first_violation_of(attached, broken, 1, 100);
    notice(Broken::FlushesPastTheFile);
    notice(Broken::AnswersGuestsBeforeTheJournal);
    assert!(notice(Broken::SyncsNoDirectWrites).contains("I5"));
    assert!(notice(Broken::PassesAMapInMemory).contains("a map that is not durable"));
}

//! Simulates crashes and evictions under the mount option `resume`. The seed fixes the order of the requests, but not that of the threads.

mod cluster;
mod world;

use crate::file::OpenMode;
use crate::metadata::rule::Rule;
use crate::volume::Wait;
use world::{Coverage, Request, Verdict, World};

const WRONG_DATA: &str = "wrong data";
const IGNORED_RIVAL: &str = "resumed although";
/// Most mutants are found within a few dozen seeds.
const MAX_MUTANT_SEEDS: u64 = 3000;

#[test]
fn resumed_handles_lose_nothing_and_disturb_nobody() {
    let seeds = std::env::var("LUNA_RESUME_SEEDS").map_or(100, |count| count.parse().expect("a number"));
    let mut coverage = Coverage::default();
    for seed in 0..seeds {
        let mut world = World::new(seed, None, &mut coverage);
        if let Err(violation) = world.run() {
            panic!("seed {seed}: {violation}\n{}", world.trace.join("\n"));
        }
    }
    println!("{seeds} seeds: {coverage:?}");
    let Coverage { redone, refused, both_down, crashed_in_redo, snapshot_in_gap, too_full, .. } = coverage;
    assert!(![redone, refused, both_down, crashed_in_redo, snapshot_in_gap, too_full].contains(&0));
}

#[test]
fn nothing_is_resumed_on_a_reverted_lun_unless_the_ring_has_all_that_was_lost() {
    let mut coverage = Coverage::default();
    for seed in 0..100 {
        let mut world = World::new(seed, None, &mut coverage);
        if let Err(violation) = world.run_with_revert() {
            panic!("seed {seed}: {violation}\n{}", world.trace.join("\n"));
        }
    }
    assert!(coverage.reverts_found > 0 && coverage.redone > 0, "{coverage:?}");
    let run_mutant = |seed| World::new(seed, Some(Rule::RequireWholeJournal), &mut Coverage::default()).run_with_revert();
    assert!((0..100).map(run_mutant).any(|verdict| verdict.is_err_and(|found| found.starts_with(WRONG_DATA))), "the mutant survives");
}

fn expect_violation(rule: Rule, violation: &str) {
    let violates =
        |seed: &u64| World::new(*seed, Some(rule), &mut Coverage::default()).run().is_err_and(|found| found.starts_with(violation));
    let seed = (0..MAX_MUTANT_SEEDS).find(violates).unwrap_or_else(|| panic!("{rule:?} is not needed"));
    println!("without {rule:?}: '{violation}' at seed {seed}");
}

#[test]
fn each_mark_is_needed() {
    for rule in [Rule::MarkAtOpen, Rule::MarkAtWrite, Rule::MarkAtLock, Rule::MarkAtResize, Rule::MarkAtRollback, Rule::MarkDurably] {
        expect_violation(rule, IGNORED_RIVAL);
    }
}

#[test]
fn the_ring_and_the_file_locks_are_needed() {
    for rule in [Rule::Redo, Rule::TrimAtRelease, Rule::RecordOverwrites, Rule::JournalIfRingIsFull] {
        expect_violation(rule, WRONG_DATA);
    }
    // The journal then lacks a batch that the ring has dropped.
    expect_violation(Rule::TrimOnlyDurable, "the LUN was taken for a reverted one");
    expect_violation(Rule::RetakeFileLocks, "both hosts hold");
}

/// For a rule that few seeds need. The script begins when host 0 has the cells from 2 on in its ring.
fn expect_need(rule: Rule, script: impl Fn(&mut World<'_>) -> Verdict) {
    let [with_rule, without] = [None, Some(rule)].map(|mutant| {
        let mut coverage = Coverage::default();
        let mut world = World::new(0, mutant, &mut coverage);
        world.take_snapshot(0);
        [Request::Open, Request::Write(0..2, 1), Request::Write(2..12, 2)].into_iter().try_for_each(|request| world.request(0, request))?;
        script(&mut world)?;
        world.come_back(0, u64::MAX)
    });
    assert_eq!(with_rule, Ok(()));
    assert!(without.is_err_and(|found| found.starts_with(WRONG_DATA)), "{rule:?} is not needed");
}

#[test]
fn entries_from_before_a_close_do_not_undo_a_later_overwrite() {
    expect_need(Rule::TrimAtOpen, |world| {
        world.close(0);
        world.cluster.fs(0).volume.checkpoint().expect("checkpoint");
        [Request::Open, Request::Write(2..4, 3)].into_iter().try_for_each(|request| world.request(0, request))?;
        world.crash(0)
    });
}

#[test]
fn entries_do_not_undo_a_rollback() {
    expect_need(Rule::TrimBeforeRollback, |world| {
        world.roll_back(0);
        world.crash(0)
    });
}

#[test]
fn an_interrupted_redo_reverts_no_flushed_data() {
    expect_need(Rule::RedoOnlyNewest, |world| {
        [Request::Write(2..12, 3), Request::Sync].into_iter().try_for_each(|request| world.request(0, request))?;
        world.crash(0)?;
        world.come_back(0, 2)?;
        world.check_content(1)
    });
}

#[test]
fn a_file_is_given_up_if_the_volume_is_too_full_for_its_redo() {
    expect_need(Rule::FailWithRedo, |world| world.crash(0).map(|()| world.fill_volume(1)));
}

/// A FUSE thread stores the mark, and leaves the wait for the journal to a worker.
#[test]
fn a_mark_is_durable_even_if_an_earlier_attempt_has_stored_it() -> Verdict {
    let mut coverage = Coverage::default();
    let mut world = World::new(0, None, &mut coverage);
    world.request(0, Request::Open)?;
    [Request::Open, Request::Truncate(2)].into_iter().try_for_each(|request| world.request(1, request))?;
    world.close(1);
    world.crash(0)?;
    let fs = world.cluster.fs(1);
    assert!(fs.open(world.image, OpenMode::from_flags(libc::O_RDWR), Wait::No).expect("open").is_none());
    world.request(1, Request::Open)?;
    world.crash(1)?;
    world.come_back(0, u64::MAX)
}

#[test]
fn a_rival_marks_even_before_it_has_heard_of_the_recovery() -> Verdict {
    let mut coverage = Coverage::default();
    let mut world = World::new(0, None, &mut coverage);
    world.request(1, Request::Open)?;
    world.request(0, Request::Open)?;
    world.request(0, Request::Write(0..2, 1))?;
    world.request(0, Request::Write(2..4, 2))?;
    let member = world.cluster.evict(0);
    world.cluster.recover(member);
    world.request(1, Request::Write(0..4, 3))?;
    world.come_back(0, u64::MAX)
}

#[test]
fn a_running_vm_needs_no_mark_until_the_other_host_is_recovered() -> Verdict {
    let mut coverage = Coverage::default();
    let mut world = World::new(0, None, &mut coverage);
    [Request::Open, Request::Write(0..2, 1), Request::Sync].into_iter().try_for_each(|request| world.request(1, request))?;
    let fs = world.cluster.fs(1);
    let before = fs.volume.journal.durable();
    let member = world.cluster.evict(0);
    world.request(1, Request::Write(0..2, 2))?;
    assert_eq!(fs.volume.journal.durable(), before);
    world.cluster.recover(member);
    world.cluster.announce_recovery();
    (3..6).try_for_each(|value| world.request(1, Request::Write(0..2, value)))?;
    assert_eq!(fs.volume.journal.durable(), before + 1);
    Ok(())
}

//! With the mount option `resume`, applications lose nothing and disturb nobody, and each rule is needed for that.
//!
//! More seeds: `cargo run --release -p luna-sim -- --world resume --seeds 10000`.

use luna_dlm::posix::{Op, PosixLock, Space};
use luna_format::Ino;
use luna_fs::metadata::rule::Rule;
use luna_fs::mount::{LossCause, Reclaimed};
use luna_seeds::explore;
use luna_sim::resume::Attribute::{Mode, Mtime};
use luna_sim::resume::Request::{Lock, Open, Read, Set, Sync, Truncate, Write};
use luna_sim::resume::{BLOCK_CELLS, Coverage, Kind, Options, Outage, Request, Return, Scene, Verdict, play};
use std::ops::Range;

/// Most mutants are found within a few dozen seeds.
const MAX_MUTANT_SEEDS: u64 = 1000;
/// In a script, the seed chooses only the cluster, the latencies and the order of the threads.
const SCRIPT_SEEDS: u64 = 4;
const OPEN_DIRECT: Request = Open(libc::O_DIRECT);

/// The bytes that QEMU locks: 100 and 101 to read and to write, and 201 to keep other writers away.
const RUNNING_VM: &[u64] = &[100, 101, 201];
const COPYING_READER: &[u64] = &[100, 201];
const MIGRATION_TARGET: &[u64] = &[100];

fn write_blocks(blocks: Range<usize>, value: u8) -> Request {
    Write(blocks.start * BLOCK_CELLS..blocks.end * BLOCK_CELLS, value)
}

fn scripted(seed: u64) -> Options {
    Options { has_background_writeback: false, ..Options::of(seed) }
}

fn expect_success(runs: impl Iterator<Item = Options>, story: impl Fn(&mut Scene<'_>) -> Verdict) -> Coverage {
    let mut coverage = Coverage::default();
    for options in runs {
        play(options, &mut coverage, &story).unwrap_or_else(|failure| panic!("{}\n{}", failure.violation.tail, failure.violation));
    }
    coverage
}

fn expect_finding(kind: Kind, options: impl Fn(u64) -> Options, story: impl Fn(&mut Scene<'_>) -> Verdict) {
    let finds = |options: &Options| play(*options, &mut Coverage::default(), &story).is_err_and(|failure| failure.kind == kind);
    let found = (0..MAX_MUTANT_SEEDS).map(&options).find(finds).unwrap_or_else(|| panic!("no {kind:?} with {:?}", options(0)));
    println!("{kind:?} with {found:?}");
}

fn expect_need(rules: &[Rule], kind: Kind) {
    for rule in rules {
        expect_finding(kind, |seed| Options { mutant: Some(*rule), ..Options::of(seed) }, |scene| scene.improvise());
    }
}

fn run_script(script: impl Fn(&mut Scene<'_>) -> Verdict) -> Coverage {
    expect_success((0..SCRIPT_SEEDS).map(scripted), script)
}

/// For a rule that few random runs need.
fn expect_need_in(rule: Rule, kind: Kind, script: impl Fn(&mut Scene<'_>) -> Verdict) {
    run_script(&script);
    expect_finding(kind, |seed| Options { mutant: Some(rule), ..scripted(seed) }, script);
}

/// Leaves the blocks from 1 on in the ring of host 0.
fn write_into_ring(scene: &mut Scene<'_>) -> Verdict {
    scene.take_snapshot(0)?;
    scene.requests(0, [OPEN_DIRECT, write_blocks(0..1, 1), write_blocks(1..6, 2)])
}

fn crash_and_resume(scene: &mut Scene<'_>) -> Verdict {
    scene.crash(0)?;
    scene.come_back(0)
}

/// Opens a file in the process `pid`, and takes shared locks on these bytes. Returns the handle.
fn open_as_qemu(scene: &mut Scene<'_>, host: usize, ino: Ino, pid: u32, bytes: &'static [u64]) -> Verdict<u64> {
    let access = if bytes == COPYING_READER { libc::O_RDONLY } else { libc::O_RDWR };
    scene.hosts.run(host, move |fs| {
        let handle = fs.open_handle(ino, access | libc::O_DIRECT)?;
        let file = fs.file_of_handle(handle).expect("an open handle");
        for byte in bytes {
            let lock = PosixLock { space: Space::Range, owner: fs.posix.owner(handle), start: *byte, end: *byte, write: false, pid };
            assert_eq!(fs.lock_file(&file, handle, Op::Set { lock, wait: false }), Ok(None));
        }
        Ok(handle)
    })
}

/// Replaces the daemon of host 0, for a script that judges the result itself.
fn reclaim(scene: &mut Scene<'_>) -> Verdict<Reclaimed> {
    match scene.hosts.replace_daemon(0, None)? {
        Return::Resumed(reclaimed) => Ok(reclaimed),
        other => Kind::NeedlessLoss.found(format!("{other:?}")),
    }
}

#[test]
fn resumed_handles_lose_nothing_and_disturb_nobody() {
    let mut runs = explore(25, |seed| expect_success([Options::of(seed)].into_iter(), |scene| scene.improvise()));
    runs.expect_any("redone writes", |coverage| coverage.redone > 0);
    runs.expect_any("resent requests", |coverage| coverage.resent > 0);
    runs.expect_any("lost files", |coverage| coverage.lost > 0);
    runs.expect_any("readers that were not resumed", |coverage| coverage.lost_reader > 0);
    runs.expect_any("evictions", |coverage| coverage.evicted > 0);
    runs.expect_any("both hosts down", |coverage| coverage.both_down > 0);
    runs.expect_any("crashes during the redo", |coverage| coverage.crashed_in_redo > 0);
    runs.expect_any("snapshots while a host is down", |coverage| coverage.snapshot_in_gap > 0);
    runs.expect_any("full rings", |coverage| coverage.too_full > 0);
}

#[test]
fn each_mark_is_needed() {
    expect_need(&[Rule::MarkAtOpen, Rule::MarkAtWrite, Rule::MarkDurably, Rule::RequireEvidence], Kind::IgnoredRival);
    for rule in [Rule::MarkAtLock, Rule::MarkAtResize, Rule::MarkAtRollback] {
        expect_need_in(rule, Kind::IgnoredRival, |scene| {
            scene.requests(1, [OPEN_DIRECT])?;
            write_into_ring(scene)?;
            scene.crash(0)?;
            match rule {
                Rule::MarkAtLock => scene.requests(1, [Lock])?,
                Rule::MarkAtResize => scene.requests(1, [Truncate(0)])?,
                _ => scene.roll_back(1)?,
            }
            scene.come_back(0)
        });
    }
}

#[test]
fn the_ring_and_the_file_locks_are_needed() {
    expect_need(&[Rule::Redo, Rule::TrimAtRelease, Rule::RecordOverwrites, Rule::JournalIfRingIsFull], Kind::WrongData);
    // The journal then lacks a batch that the ring has dropped.
    expect_need(&[Rule::TrimOnlyDurable], Kind::ImaginedRevert);
    expect_need_in(Rule::RetakeFileLocks, Kind::ConflictingLocks, |scene| {
        scene.requests(0, [OPEN_DIRECT, Lock])?;
        crash_and_resume(scene)?;
        scene.requests(1, [OPEN_DIRECT, Lock])
    });
}

#[test]
fn the_entries_for_appends_and_attributes_are_needed() {
    expect_need(&[Rule::KeepBufferedEntries, Rule::RecordUnbufferedAppends], Kind::WrongData);
    expect_need(&[Rule::RecordAttributes], Kind::WrongAttributes);
}

#[test]
fn a_repeated_append_keeps_a_time_that_was_set_after_it() {
    for is_time_durable in [false, true] {
        expect_need_in(Rule::KeepTimesInRedo, Kind::WrongAttributes, |scene| {
            scene.requests(0, [Open(0), write_blocks(0..2, 1), write_blocks(2..3, 2), Set(Mtime, 1)])?;
            if is_time_durable {
                scene.sync_journal(0)?;
            }
            crash_and_resume(scene)
        });
    }
}

/// The crash leaves the mode 0.
#[test]
fn a_later_chmod_stays_even_if_it_seems_to_change_nothing() {
    for later_mode in [0, 2] {
        expect_need_in(Rule::RedoOnlyUndoneAttributes, Kind::WrongAttributes, |scene| {
            scene.requests(0, [Open(0), write_blocks(0..2, 1), Set(Mode, 1)])?;
            scene.crash(0)?;
            scene.requests(1, [Set(Mode, later_mode)])?;
            scene.come_back(0)
        });
    }
}

#[test]
fn a_later_chmod_stays_even_if_its_host_crashes_too() {
    expect_need_in(Rule::RecordAttributesOnlyIfMarked, Kind::WrongAttributes, |scene| {
        scene.requests(1, [Open(0)])?;
        scene.requests(0, [Open(0), Set(Mode, 1)])?;
        scene.crash(0)?;
        scene.requests(1, [Set(Mode, 2)])?;
        scene.crash(1)?;
        (0..2).try_for_each(|host| scene.come_back(host))
    });
}

#[test]
fn a_snapshot_in_the_gap_costs_no_change_of_attributes() {
    run_script(|scene| {
        scene.requests(0, [Open(0), write_blocks(0..2, 1), Set(Mode, 1)])?;
        scene.crash(0)?;
        scene.take_snapshot(1)?;
        scene.come_back(0)
    });
}

#[test]
fn appends_that_an_evicted_daemon_fails_to_write_are_repeated() {
    let coverage = run_script(|scene| {
        scene.requests(0, [Open(0), write_blocks(0..2, 1), write_blocks(2..3, 2)])?;
        scene.evict(0, Outage::NoPaths, &Sync)?;
        scene.come_back(0)
    });
    assert_eq!(u64::from(coverage.redone), SCRIPT_SEEDS);
}

#[test]
fn entries_from_before_a_close_do_not_undo_a_later_overwrite() {
    expect_need_in(Rule::TrimAtOpen, Kind::WrongData, |scene| {
        write_into_ring(scene)?;
        scene.close(0)?;
        scene.hosts.run(0, |fs| fs.volume.checkpoint())?;
        scene.requests(0, [OPEN_DIRECT, write_blocks(1..2, 3)])?;
        crash_and_resume(scene)
    });
}

#[test]
fn entries_do_not_undo_a_rollback() {
    expect_need_in(Rule::TrimBeforeRollback, Kind::WrongData, |scene| {
        write_into_ring(scene)?;
        scene.roll_back(0)?;
        crash_and_resume(scene)
    });
}

#[test]
fn an_interrupted_redo_reverts_no_flushed_data() {
    expect_need_in(Rule::RedoOnlyNewest, Kind::WrongData, |scene| {
        write_into_ring(scene)?;
        scene.requests(0, [write_blocks(1..6, 3), Sync])?;
        scene.crash(0)?;
        (0..12).try_for_each(|lun_requests| scene.crash_in_redo(0, lun_requests).and_then(|()| scene.check(1)))?;
        scene.come_back(0)
    });
}

#[test]
fn a_file_is_given_up_if_the_volume_is_too_full_for_its_redo() {
    expect_need_in(Rule::FailWithRedo, Kind::WrongData, |scene| {
        write_into_ring(scene)?;
        scene.crash(0)?;
        scene.fill_volume(1)?;
        scene.come_back(0)
    });
}

/// A FUSE thread stores the mark, and leaves the wait for the journal to a worker.
#[test]
fn a_mark_is_durable_even_if_an_earlier_attempt_has_stored_it() {
    expect_need_in(Rule::MarkDurably, Kind::IgnoredRival, |scene| {
        scene.requests(0, [OPEN_DIRECT, write_blocks(0..1, 1)])?;
        scene.requests(1, [OPEN_DIRECT, Truncate(BLOCK_CELLS)])?;
        scene.close(1)?;
        scene.crash(0)?;
        let image = scene.image;
        if scene.hosts.run(1, move |fs| fs.try_open(image, libc::O_RDWR))?.is_some() {
            return Kind::IgnoredRival.found("the file was opened without waiting for its mark");
        }
        scene.requests(1, [OPEN_DIRECT])?;
        scene.crash(1)?;
        scene.come_back(0)
    });
}

#[test]
fn a_rival_marks_even_before_it_has_heard_of_the_recovery() {
    let coverage = run_script(|scene| {
        scene.requests(1, [OPEN_DIRECT])?;
        scene.requests(0, [OPEN_DIRECT, write_blocks(0..1, 1), write_blocks(1..2, 2)])?;
        scene.hosts.hide_recoveries_from(1);
        scene.crash(0)?;
        scene.requests(1, [write_blocks(0..2, 3)])?;
        scene.come_back(0)
    });
    assert_eq!(u64::from(coverage.lost), SCRIPT_SEEDS);
}

#[test]
fn a_running_vm_needs_no_mark_until_the_other_host_is_recovered() {
    run_script(|scene| {
        scene.requests(1, [OPEN_DIRECT, write_blocks(0..1, 1), write_blocks(0..1, 1), Sync])?;
        let fs = scene.hosts.fs(1);
        let before = fs.volume.journal.durable();
        scene.hosts.delay_fencing(true);
        scene.hosts.kill(0);
        scene.hosts.await_eviction()?;
        scene.requests(1, [write_blocks(0..1, 2)])?;
        assert_eq!(fs.volume.journal.durable(), before);
        scene.hosts.delay_fencing(false);
        scene.hosts.await_recovery()?;
        scene.requests(1, (3..6).map(|value| write_blocks(0..1, value)))?;
        assert_eq!(fs.volume.journal.durable(), before + 1);
        Ok(())
    });
}

/// A new daemon reads the journal itself if the record of its recovery lacks the end of the journal.
#[test]
fn a_replayed_journal_ends_where_the_record_of_its_recovery_says() {
    expect_success((0..20).map(Options::of), |scene| {
        scene.work(0)?;
        scene.crash(0)?;
        assert_eq!(scene.hosts.recorded_journal_end(0), Some(scene.hosts.present_journal_end(0)));
        Ok(())
    });
}

/// All blocks are shared at first, so that no mere overwrite is lost, and the journal alone must reveal the revert.
#[test]
fn nothing_is_resumed_on_a_reverted_lun_unless_the_ring_has_all_that_was_lost() {
    let story = |scene: &mut Scene<'_>| {
        scene.work(0)?;
        scene.take_snapshot(0)?;
        let snapshot = scene.hosts.snapshot_lun();
        scene.work(0)?;
        scene.revert_lun(snapshot)?;
        scene.come_back(0)
    };
    let options = |seed| Options { checks_heartbeat: false, ..Options::of(seed) };
    let coverage = expect_success((0..100).map(options), story);
    assert!(coverage.reverts_found > 0 && coverage.redone > 0, "{coverage:?}");
    expect_finding(Kind::WrongData, |seed| Options { mutant: Some(Rule::RequireWholeJournal), ..options(seed) }, story);
}

#[test]
fn the_heartbeat_and_the_log_each_reveal_a_revert_that_loses_only_an_overwrite() {
    let story = |scene: &mut Scene<'_>| {
        scene.requests(0, [OPEN_DIRECT, write_blocks(0..2, 1), Sync])?;
        let snapshot = scene.hosts.snapshot_lun();
        scene.requests(0, [write_blocks(0..2, 2)])?;
        scene.crash(1)?;
        scene.hosts.wait(1000)?;
        scene.revert_lun(snapshot)?;
        scene.come_back(0)
    };
    for checks_log in [false, true] {
        let runs = (0..SCRIPT_SEEDS).map(|seed| Options { checks_log, checks_heartbeat: !checks_log, ..scripted(seed) });
        assert_eq!(u64::from(expect_success(runs, story).reverts_found), SCRIPT_SEEDS);
    }
    expect_finding(Kind::WrongData, |seed| Options { checks_log: false, checks_heartbeat: false, ..scripted(seed) }, story);
}

#[test]
fn a_handle_whose_appends_the_lun_has_rejected_is_not_resumed() {
    expect_need_in(Rule::NoteLostAppends, Kind::WrongData, |scene| {
        scene.requests(0, [Open(0), Lock, write_blocks(0..2, 1), Sync, write_blocks(2..3, 2)])?;
        // The data is given up after it has been rejected at two other locations too.
        scene.hosts.fail_next_writes(0, 3);
        // A stat(2) on another host has the buffer written, and tells no application of the error.
        let image = scene.image;
        scene.hosts.run(1, move |fs| fs.run(|tx| luna_fs::op::getattr(tx, image)))?;
        scene.sync_journal(0)?;
        scene.crash(0)?;
        match &reclaim(scene)?.lost[..] {
            [] => scene.check(0),
            [lost] if lost.has_lost_lock() => Ok(()),
            other => Kind::ConflictingLocks.found(format!("{other:?}")),
        }
    });
}

#[test]
fn a_vm_is_not_resumed_while_another_host_copies_its_image() {
    expect_need_in(Rule::RepeatQemuTests, Kind::ConflictingLocks, |scene| {
        open_as_qemu(scene, 0, scene.image, 1, RUNNING_VM)?;
        scene.crash(0)?;
        open_as_qemu(scene, 1, scene.image, 1, COPYING_READER)?;
        match &reclaim(scene)?.lost[..] {
            [lost] if matches!(lost.cause, LossCause::Locked) && lost.has_lost_lock() => Ok(()),
            other => Kind::ConflictingLocks.found(format!("the VM runs beside the copy: {other:?}")),
        }
    });
}

#[test]
fn a_vm_loses_all_images_that_it_writes_and_other_vms_lose_none() {
    expect_need_in(Rule::FailOtherImages, Kind::PartialVm, |scene| {
        let second_disk = scene.create_file(0)?;
        let disk_of_other_vm = scene.create_file(0)?;
        for (ino, pid) in [(scene.image, 1), (second_disk, 1), (disk_of_other_vm, 2)] {
            open_as_qemu(scene, 0, ino, pid, RUNNING_VM)?;
        }
        scene.crash(0)?;
        open_as_qemu(scene, 1, scene.image, 1, RUNNING_VM)?;
        let resumed = reclaim(scene)?.resumed;
        if resumed.contains(&second_disk) {
            return Kind::PartialVm.found("the second disk was resumed without the first");
        }
        assert_eq!(resumed, [disk_of_other_vm]);
        Ok(())
    });
}

#[test]
fn the_target_of_a_migration_is_resumed_while_the_source_writes() {
    run_script(|scene| {
        open_as_qemu(scene, 1, scene.image, 1, RUNNING_VM)?;
        open_as_qemu(scene, 0, scene.image, 1, MIGRATION_TARGET)?;
        scene.crash(0)?;
        scene.requests(1, [OPEN_DIRECT, write_blocks(0..2, 1)])?;
        assert_eq!(reclaim(scene)?.resumed, [scene.image]);
        scene.check(0)
    });
}

#[test]
fn a_reader_without_locks_is_not_resumed_after_a_write_on_another_host() {
    expect_need_in(Rule::RequireEvidence, Kind::IgnoredRival, |scene| {
        scene.requests(0, [OPEN_DIRECT, Read])?;
        scene.crash(0)?;
        scene.requests(1, [OPEN_DIRECT, write_blocks(0..2, 1), Sync])?;
        scene.come_back(0)
    });
}

#[test]
fn the_lock_of_a_migration_covers_neither_a_write_nor_another_handle() {
    let expect_loss = |scene: &mut Scene<'_>| {
        scene.crash(0)?;
        scene.requests(1, [OPEN_DIRECT])?;
        if reclaim(scene)?.lost.is_empty() { Kind::IgnoredRival.found("the image was resumed") } else { Ok(()) }
    };
    expect_need_in(Rule::NoteUse, Kind::IgnoredRival, |scene| {
        scene.requests(1, [OPEN_DIRECT, write_blocks(0..1, 1), Sync])?;
        scene.close(1)?;
        let handle = open_as_qemu(scene, 0, scene.image, 1, MIGRATION_TARGET)?;
        scene.hosts.run(0, move |fs| {
            let file = fs.file_of_handle(handle).expect("an open handle");
            fs.note_use(&file, handle);
            fs.pwrite(&file, 0, &[2; 4096], |_| ()).map(drop)
        })?;
        scene.sync_journal(0)?;
        expect_loss(scene)
    });
    expect_need_in(Rule::RequireEvidence, Kind::IgnoredRival, |scene| {
        open_as_qemu(scene, 0, scene.image, 1, MIGRATION_TARGET)?;
        open_as_qemu(scene, 0, scene.image, 2, &[])?;
        expect_loss(scene)
    });
}

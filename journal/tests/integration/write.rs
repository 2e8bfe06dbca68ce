//! Tests of the writer: batches, group commit, space, the ring, failed writes, open and close.

use crate::common::*;
use luna_journal::{Fenced, Image, InFlightWrites, Journal, JournalError, ReplayProof, clear_damage, inspect, plan, provide_space};
use luna_lun::faulty::{FaultyDisk, Operation, Verdict};
use luna_lun::memory::MemoryDisk;
use luna_lun::recording::{Event, RecordingDisk};
use luna_lun::{Disk, Durability};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

const REGION: (u64, u64) = (16, 65);

fn memory() -> Arc<dyn Disk> {
    Arc::new(MemoryDisk::new(DISK_BYTES))
}

fn proof(incarnation: u64) -> ReplayProof {
    ReplayProof::Fenced(Fenced::attest(3, incarnation, 9))
}

#[test]
fn a_batch_is_one_record_and_later_images_replace_earlier_ones() {
    let disk = memory();
    let j = fresh(&disk, REGION);
    let a = j.append(vec![image(HOME, 1), image(HOME + 1, 1)]).unwrap();
    let b = j.append(vec![image(HOME, 2)]).unwrap();
    assert_eq!((a, b, j.durable()), (1, 1, 0));
    j.flush_to(b).unwrap();
    assert_eq!((j.durable(), j.running()), (1, 2));
    let s = j.stats();
    assert_eq!((s.transactions, s.records, s.images, s.absorbed), (2, 1, 2, 1));
    let p = plan(&*disk, VOLUME, REGION, HOMES, 3, proof(1)).unwrap();
    let got: Vec<_> = p.images().map(|(at, b)| (at, b.header().version)).collect();
    assert_eq!(got, [(HOME, 2), (HOME + 1, 1)]);
}

#[test]
fn flush_of_nothing_writes_nothing() {
    let disk = Arc::new(RecordingDisk::new(memory()));
    let j = fresh(&(disk.clone() as Arc<dyn Disk>), REGION);
    disk.take();
    j.flush_to(j.running()).unwrap();
    j.flush_to(1000).unwrap();
    assert_eq!(disk.events(), 0);
}

/// A thin LUN may be full when the writer comes to a part of the ring for the first time.
#[test]
fn the_ring_gets_its_space_once() {
    let disk = Arc::new(RecordingDisk::new(memory()));
    let j = fresh(&(disk.clone() as Arc<dyn Disk>), REGION);
    let provide = || provide_space(&*disk, VOLUME, REGION, 3).unwrap();
    let s = j.append(vec![image(HOME, 1)]).unwrap();
    j.flush_to(s).unwrap();
    j.retire(s);
    assert!(!provide(), "its records are needed");
    j.close().unwrap();
    let before = inspect(&*disk, VOLUME, REGION, 3).unwrap();
    disk.take();
    assert!(provide());
    let ring = REGION.1 - 1;
    assert!(disk.take().contains(&Event::Zeroes { offset: (REGION.0 + 1) * luna_format::BLOCK_U64, len: ring * luna_format::BLOCK_U64 }));
    let after = inspect(&*disk, VOLUME, REGION, 3).unwrap();
    assert_eq!((after.tail, after.tail_sequence, after.clean), (before.tail + ring, before.tail_sequence, true), "the same block is next");
    assert!(!provide() && disk.events() == 0);
    let j = Journal::open(disk.clone(), VOLUME, REGION, 3, 2).unwrap();
    let s = j.append(vec![image(HOME, 2)]).unwrap();
    j.flush_to(s).unwrap();
    let found = plan(&*disk, VOLUME, REGION, HOMES, 3, proof(2)).unwrap();
    assert_eq!((found.records(), found.images().count()), (1, 1));
}

#[test]
fn a_noted_data_write_is_flushed_before_the_record_and_only_once() {
    let disk = Arc::new(RecordingDisk::new(memory()));
    let j = fresh(&(disk.clone() as Arc<dyn Disk>), REGION);
    disk.take();
    j.note_data_write();
    let s = j.append(vec![image(HOME, 1)]).unwrap();
    j.flush_to(s).unwrap();
    let s = j.append(vec![image(HOME, 2)]).unwrap();
    j.flush_to(s).unwrap();
    let kinds: Vec<_> = disk.log().iter().map(|e| matches!(e, Event::Flush)).collect();
    assert_eq!(kinds, [true, false, false]);
    let forced = |e: &Event| !matches!(e, Event::Write { durability: Durability::Plain, .. });
    assert!(disk.log().iter().all(forced), "a record is forced");
}

#[test]
fn fsync_and_records_share_flushes() {
    let disk = Arc::new(RecordingDisk::new(memory()));
    let j = fresh(&(disk.clone() as Arc<dyn Disk>), REGION);
    disk.take();
    j.note_data_write();
    let s = j.append(vec![image(HOME, 1)]).unwrap();
    j.flush_to(s).unwrap();
    j.flush_data(j.data_mark()).unwrap();
    let mark = j.note_data_write();
    j.flush_data(mark).unwrap();
    let s = j.append(vec![image(HOME, 2)]).unwrap();
    j.flush_to(s).unwrap();
    assert_eq!(kinds(&disk), "flush, forced, flush, forced");
}

/// The changes of the LUN since the last call.
fn kinds(disk: &RecordingDisk) -> String {
    let kind = |e: &Event| match e {
        Event::Flush => "flush",
        Event::Write { durability: Durability::Fua, .. } => "forced",
        _ => "write",
    };
    disk.take().iter().map(kind).collect::<Vec<_>>().join(", ")
}

/// A target may report only once that it has lost data. Programs that call fsync at that time must all get the error.
#[test]
fn no_flush_succeeds_after_a_failed_one() {
    let fails = Arc::new(AtomicBool::new(false));
    let theirs = Arc::clone(&fails);
    let rule = move |_, op| if op == Operation::Flush && theirs.swap(false, Ordering::SeqCst) { Verdict::Fail } else { Verdict::Pass };
    let disk: Arc<dyn Disk> = Arc::new(FaultyDisk::new(memory(), Box::new(rule)));
    let j = fresh(&disk, REGION);
    let durable = j.note_data_write();
    j.flush_data(durable).unwrap();
    let lost = j.note_data_write();
    fails.store(true, Ordering::SeqCst);
    j.flush_data(lost).unwrap_err();
    assert!(!fails.load(Ordering::SeqCst), "only one flush fails");
    j.flush_data(lost).unwrap_err();
    j.flush_data(durable).unwrap();
    let s = j.append_without_data(vec![image(HOME, 1)]).unwrap();
    j.flush_with_data(s, lost).unwrap_err();
}

/// A record that makes no data reachable waits for none. If its caller waits for data, one flush makes both durable.
#[test]
fn a_record_without_data_needs_no_flush_of_its_own() {
    let disk = Arc::new(RecordingDisk::new(memory()));
    // large enough for all records without a new header
    let j = fresh(&(disk.clone() as Arc<dyn Disk>), (16, 513));
    disk.take();
    let mark = j.note_data_write();
    let s = j.append_without_data(vec![image(HOME, 1)]).unwrap();
    j.flush_to(s).unwrap();
    assert_eq!(kinds(&disk), "forced", "no caller waits for the data");
    let s = j.append_without_data(vec![image(HOME, 2)]).unwrap();
    j.flush_with_data(s, mark).unwrap();
    j.flush_data(mark).unwrap();
    assert_eq!(kinds(&disk), "write, flush");
    // one transaction of the batch refers to data: the record waits for it
    j.note_data_write();
    j.append(vec![image(HOME, 3)]).unwrap();
    let mark = j.note_data_write();
    let s = j.append_without_data(vec![image(HOME + 1, 3)]).unwrap();
    j.flush_with_data(s, mark).unwrap();
    j.flush_data(mark).unwrap();
    assert_eq!(kinds(&disk), "flush, forced");
    // data that is written later does not delay the record
    j.append(vec![image(HOME, 4)]).unwrap();
    j.note_data_write();
    j.flush_to(j.running()).unwrap();
    assert_eq!(kinds(&disk), "forced");
}

#[test]
fn eight_threads_share_records() {
    let disk = memory();
    let region = (16, 513);
    let j = Arc::new(fresh(&disk, region));
    let slow = Arc::new(AtomicU64::new(0));
    std::thread::scope(|s| {
        for t in 0..8u64 {
            let (j, slow) = (j.clone(), slow.clone());
            s.spawn(move || {
                for v in 1..=20 {
                    let seq = j.append(vec![image(HOME + t, v)]).unwrap();
                    j.flush_to(seq).unwrap();
                    assert!(j.durable() >= seq);
                    slow.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    });
    let s = j.stats();
    assert_eq!(s.transactions, 160);
    assert_eq!(s.images + s.absorbed, 160);
    let p = plan(&*disk, VOLUME, region, HOMES, 3, proof(1)).unwrap();
    assert_eq!(p.records(), s.records);
    for t in 0..8 {
        let (_, b) = p.images().find(|(at, _)| *at == HOME + t).unwrap();
        assert_eq!(b.header().version, 20);
    }
}

#[test]
fn waiters_of_a_slow_leader_are_committed_together() {
    let gate = Arc::new(AtomicBool::new(false));
    let (seen, open) = (Arc::new(AtomicU64::new(0)), gate.clone());
    let writes = seen.clone();
    let rule = move |_, op: Operation| {
        if matches!(op, Operation::Write { .. }) && writes.fetch_add(1, Ordering::SeqCst) == 2 {
            while !open.load(Ordering::SeqCst) {
                std::thread::yield_now();
            }
        }
        Verdict::Pass
    };
    let disk: Arc<dyn Disk> = Arc::new(FaultyDisk::new(memory(), Box::new(rule)));
    let j = fresh(&disk, REGION);
    std::thread::scope(|s| {
        let first = j.append(vec![image(HOME, 1)]).unwrap();
        let j = &j;
        s.spawn(move || j.flush_to(first).unwrap());
        while seen.load(Ordering::SeqCst) < 3 {
            std::thread::yield_now();
        }
        // the leader waits in its write; these transactions collect in one batch
        let seqs: Vec<_> = (1..=7).map(|t| j.append(vec![image(HOME + t, 1)]).unwrap()).collect();
        assert!(seqs.iter().all(|q| *q == 2));
        for q in seqs {
            s.spawn(move || j.flush_to(q).unwrap());
        }
        gate.store(true, Ordering::SeqCst);
    });
    assert_eq!((j.stats().records, j.durable()), (2, 2));
}

#[test]
fn a_full_ring_accepts_records_after_retire() {
    let disk = memory();
    let j = fresh(&disk, REGION);
    assert_eq!((j.free_images(), j.max_transaction()), (63, 63));
    let many = |v| (0..31).map(|i| image(HOME + i, v)).collect::<Vec<_>>();
    for v in 1..=2 {
        let s = j.append(many(v)).unwrap();
        j.flush_to(s).unwrap();
    }
    assert_eq!(j.free_images(), 0);
    std::assert_matches!(j.append(vec![image(HOME, 3)]), Err(JournalError::Full { wanted: 1, free: 0, .. }));
    j.retire(1);
    assert_eq!(j.free_images(), 31);
    assert_eq!((j.stats().used_blocks, j.stats().ring_blocks), (32, 64));
    let before = j.stats().headers;
    let s = j.append(many(3)).unwrap();
    j.flush_to(s).unwrap();
    assert_eq!(j.stats().headers, before + 1, "the tail on the LUN moves before its record is overwritten");
    let p = plan(&*disk, VOLUME, REGION, HOMES, 3, proof(1)).unwrap();
    assert_eq!(p.records(), 2);
    assert!(p.images().all(|(_, b)| b.header().version == 3));
    std::assert_matches!(j.append((0..64).map(|i| image(HOME + i, 9)).collect()), Err(JournalError::TooLarge { limit: 63, .. }));
}

#[test]
fn a_failed_write_withdraws_the_journal() {
    let inner = memory();
    fresh(&inner, REGION).close().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(FaultyDisk::fail_after_writes(inner, 2));
    let j = Journal::open(disk, VOLUME, REGION, 3, 2).unwrap();
    let s = j.append(vec![image(HOME, 1)]).unwrap();
    j.flush_to(s).unwrap();
    let s = j.append(vec![image(HOME, 2)]).unwrap();
    std::assert_matches!(j.flush_to(s), Err(JournalError::Lun { .. }));
    std::assert_matches!(j.flush_to(1), Err(JournalError::Withdrawn { .. }));
    std::assert_matches!(j.append(vec![image(HOME, 3)]), Err(JournalError::Withdrawn { .. }));
    std::assert_matches!(j.close(), Err(JournalError::Withdrawn { .. }));
    assert_eq!(j.durable(), 1);
}

#[test]
fn a_failed_data_flush_withdraws_too() {
    let rule = |_, op| if op == Operation::Flush { Verdict::Fail } else { Verdict::Pass };
    let disk: Arc<dyn Disk> = Arc::new(FaultyDisk::new(memory(), Box::new(rule)));
    let j = fresh(&disk, REGION);
    j.note_data_write();
    let s = j.append(vec![image(HOME, 1)]).unwrap();
    assert!(j.flush_to(s).is_err());
    std::assert_matches!(j.flush_to(s), Err(JournalError::Withdrawn { .. }));
    assert_eq!(j.durable(), 0);
}

#[test]
fn open_and_close_keep_the_order_of_incarnations() {
    let disk = memory();
    let j = fresh(&disk, REGION);
    assert!(matches!(Journal::open(disk.clone(), VOLUME, REGION, 3, 2), Err(JournalError::Dirty { incarnation: 1, .. })));
    let s = j.append(vec![image(HOME, 1)]).unwrap();
    std::assert_matches!(j.close(), Err(JournalError::NotRetired { .. }));
    j.flush_to(s).unwrap();
    std::assert_matches!(j.close(), Err(JournalError::NotRetired { durable: 1, retired: 0, .. }));
    j.retire(s);
    j.close().unwrap();
    std::assert_matches!(j.append(vec![image(HOME, 1)]), Err(JournalError::Withdrawn { .. }));
    let h = inspect(&*disk, VOLUME, REGION, 3).unwrap();
    assert_eq!((h.clean, h.incarnation, h.tail, h.tail_sequence), (true, 2, 2, 2));
    assert!(matches!(Journal::open(disk.clone(), VOLUME, REGION, 3, 1), Err(JournalError::NotOwner { found: 2, ours: 1, .. })));
    let j = Journal::open(disk.clone(), VOLUME, REGION, 3, 7).unwrap();
    assert_eq!((j.running(), j.durable()), (2, 1));
    assert!(Journal::open(disk.clone(), VOLUME, REGION, 4, 8).is_err(), "the header names its slot");
    assert!(Journal::open(disk, [1; 16], REGION, 3, 8).is_err(), "the header names its volume");
}

/// Regression: during unmount the journal was already closed when another host requested a lock. The release then
/// failed with `Withdrawn`.
#[test]
fn a_closed_journal_is_durable() {
    let disk = memory();
    let j = fresh(&disk, REGION);
    let s = j.append(vec![image(HOME, 1)]).unwrap();
    j.flush_to(s).unwrap();
    j.retire(s);
    j.close().unwrap();
    j.flush_to(j.running()).unwrap();
    std::assert_matches!(j.append(vec![image(HOME, 2)]), Err(JournalError::Withdrawn { .. }));
}

#[test]
fn an_image_must_name_its_home_address() {
    let disk = memory();
    let j = fresh(&disk, REGION);
    let wrong = Image { block: HOME, bytes: Arc::new(block(HOME + 1, 1)) };
    std::assert_matches!(j.append(vec![wrong]), Err(JournalError::BadImage { .. }));
    let inside = Image { block: 17, bytes: Arc::new(block(17, 1)) };
    std::assert_matches!(j.append(vec![inside]), Err(JournalError::BadImage { .. }));
}

#[test]
fn persist_tail_leaves_nothing_to_replay() {
    let disk = memory();
    let j = fresh(&disk, REGION);
    let s = j.append(vec![image(HOME, 1)]).unwrap();
    j.flush_to(s).unwrap();
    j.retire(s);
    assert_eq!(plan(&*disk, VOLUME, REGION, HOMES, 3, proof(1)).unwrap().records(), 1);
    j.persist_tail().unwrap();
    assert_eq!(plan(&*disk, VOLUME, REGION, HOMES, 3, proof(1)).unwrap().records(), 0);
}

/// Replay compares the version of the header to notice that the journal has changed since it was read.
#[test]
fn each_header_has_the_next_version() {
    let disk = memory();
    let journal = fresh(&disk, REGION);
    assert_eq!(version(&*disk, REGION.0), 2);
    let sequence = journal.append(vec![image(HOME, 1)]).unwrap();
    journal.flush_to(sequence).unwrap();
    journal.retire(sequence);
    journal.persist_tail().unwrap();
    assert_eq!(version(&*disk, REGION.0), 3);
    journal.close().unwrap();
    assert_eq!(version(&*disk, REGION.0), 4);
}

#[test]
fn the_damage_flag_survives_replay_and_remount_until_a_repair_clears_it() {
    let disk = memory();
    let is_stored = || inspect(&*disk, VOLUME, REGION, 3).unwrap().damage;
    let journal = fresh(&disk, REGION);
    assert!(!journal.has_met_damage());
    journal.note_damage();
    assert!(journal.has_met_damage() && !is_stored());
    journal.store_damage().unwrap();
    assert!(is_stored());
    drop(journal);
    clear_damage(&*disk, VOLUME, REGION, 3).unwrap();
    assert!(is_stored(), "a dirty journal must not be changed");

    let recovery = plan(&*disk, VOLUME, REGION, HOMES, 3, proof(1)).unwrap();
    assert!(recovery.has_damage_flag());
    recovery.replay(&*disk, &InFlightWrites::NONE).unwrap();
    let journal = Journal::open(disk.clone(), VOLUME, REGION, 3, 2).unwrap();
    assert!(journal.has_met_damage());
    journal.close().unwrap();
    assert!(is_stored());
    clear_damage(&*disk, VOLUME, REGION, 3).unwrap();
    assert!(!is_stored());
}

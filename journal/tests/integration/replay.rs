//! Tests of replay: power cuts at every write, torn records, wrap-around, several parts, repetition, versions, damage,
//! proofs.

use crate::common::*;
use luna_format::journal::{Descriptor, JournalHeader, MAX_IMAGES};
use luna_format::{BLOCK_U64, Block, HEADER_BYTES, Kind, Stamp, seal};
use luna_journal::{Fenced, InFlightWrites, Journal, JournalError, ReplayProof, inspect, plan};
use luna_lun::faulty::{FaultyDisk, Operation, Verdict};
use luna_lun::memory::MemoryDisk;
use luna_lun::recording::{Event, RecordingDisk};
use luna_lun::{Disk, Durability};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const REGION: (u64, u64) = (16, 33);

fn proof(incarnation: u64) -> ReplayProof {
    ReplayProof::Fenced(Fenced::attest(3, incarnation, 9))
}

/// A recorded run of several records. The ring is small, so that it wraps and the tail moves.
struct Run {
    base: MemoryDisk,
    events: Vec<Event>,
    /// For each transaction: number of events after which it was acknowledged, and the version of each block then.
    acknowledged: Vec<(usize, BTreeMap<u64, u64>)>,
}

fn run(region: (u64, u64), steps: &[usize]) -> Run {
    let base = Arc::new(MemoryDisk::new(DISK_BYTES));
    Journal::format(&*base, VOLUME, region, 3).unwrap();
    let start = base.snapshot();
    let disk = Arc::new(RecordingDisk::new(base));
    let dynamic: Arc<dyn Disk> = disk.clone();
    let j = Journal::open(dynamic.clone(), VOLUME, region, 3, 1).unwrap();
    let mut now = BTreeMap::new();
    let mut acknowledged = vec![(disk.events(), now.clone())];
    let mut checkpoints: u64 = 0;
    for (step, images) in steps.iter().enumerate() {
        let v = step as u64 + 1;
        let blocks: Vec<u64> = (0..*images as u64).map(|i| HOME + (i * 7 + v) % 400).collect();
        while j.free_images() < blocks.len() as u64 {
            // checkpoint: write back, flush, retire
            for (b, v) in &now {
                write(&*dynamic, &block(*b, *v), *b);
            }
            dynamic.flush().unwrap();
            checkpoints += 1;
            j.retire(j.durable());
        }
        let s = j.append(blocks.iter().map(|b| image(*b, v)).collect()).unwrap();
        j.flush_to(s).unwrap();
        for b in blocks {
            now.insert(b, v);
        }
        acknowledged.push((disk.events(), now.clone()));
    }
    assert!(checkpoints > 0 || steps.len() < 3, "the ring must wrap");
    Run { base: start, events: disk.take(), acknowledged }
}

/// Replays the journal. Each block must have at least the version in `must` (acknowledged) and at most the one in `may` (sent).
fn check(disk: &MemoryDisk, region: (u64, u64), must: &BTreeMap<u64, u64>, may: &BTreeMap<u64, u64>, what: &str) {
    let before = inspect(disk, VOLUME, region, 3).unwrap();
    let p = plan(disk, VOLUME, region, HOMES, 3, proof(1)).unwrap();
    assert_eq!(p.gap(), None, "{what}: a cut is not damage");
    p.replay(disk, &InFlightWrites::NONE).unwrap();
    for (b, v) in must {
        let found = version(disk, *b);
        assert!(found >= *v && found <= may[b], "{what}: block {b} has version {found}, acknowledged {v}, written {}", may[b]);
        assert_eq!(read(disk, *b).0, block(*b, found).0);
    }
    // all or nothing: all blocks of the record in flight are new, or none
    let newer: Vec<bool> = may.iter().filter(|(b, v)| must.get(b) != Some(v)).map(|(b, v)| version(disk, *b) == *v).collect();
    assert!(newer.iter().all(|n| *n) || newer.iter().all(|n| !*n), "{what}: part of a transaction");
    let after = inspect(disk, VOLUME, region, 3).unwrap();
    assert!(after.clean && after.tail >= before.tail && after.tail_sequence >= before.tail_sequence);
    // a second replay changes nothing
    let once = disk.snapshot();
    plan(disk, VOLUME, region, HOMES, 3, proof(1)).unwrap().replay(disk, &InFlightWrites::NONE).unwrap();
    for b in may.keys() {
        assert_eq!(read(disk, *b).0, read(&once, *b).0);
    }
}

fn maps(r: &Run, done: usize) -> (&BTreeMap<u64, u64>, &BTreeMap<u64, u64>) {
    let i = r.acknowledged.iter().rposition(|(e, _)| *e <= done).unwrap_or(0);
    (&r.acknowledged[i].1, &r.acknowledged[(i + 1).min(r.acknowledged.len() - 1)].1)
}

#[test]
fn cut_at_every_block_of_every_write() {
    let r = run(REGION, &[3, 9, 5, 14, 7, 1, 12, 20, 6]);
    let opened = r.acknowledged[0].0;
    for done in opened..=r.events.len() {
        let disk = r.base.snapshot();
        RecordingDisk::replay(&r.events[..done], &disk).unwrap();
        let (must, may) = maps(&r, done);
        check(&disk.snapshot(), REGION, must, may, &format!("after event {done}"));
        let Some(Event::Write { offset, data, .. }) = r.events.get(done) else { continue };
        // tear the next write: only the first 512-byte sectors, or all but one sector
        let sectors = data.len() / 512;
        for cut in 1..sectors {
            let torn = disk.snapshot();
            patch(&torn, *offset, data, |s| s < cut);
            check(&torn, REGION, must, may, &format!("event {done}, {cut} sectors"));
            if cut % 5 == 0 {
                let holed = disk.snapshot();
                patch(&holed, *offset, data, |s| s != cut);
                check(&holed, REGION, must, may, &format!("event {done}, without sector {cut}"));
            }
        }
    }
}

/// Writes the sectors of `data` that `take` selects.
fn patch(disk: &MemoryDisk, offset: u64, data: &[u8], take: impl Fn(usize) -> bool) {
    let mut old = vec![0; data.len()];
    disk.read_at(&mut old, offset).unwrap();
    for (s, sector) in data.chunks(512).enumerate() {
        if take(s) {
            old[s * 512..s * 512 + sector.len()].copy_from_slice(sector);
        }
    }
    disk.write_at(&old, offset, Durability::Plain).unwrap();
}

#[test]
fn a_record_of_several_parts_and_requests_is_atomic() {
    let region = (16, 700);
    let r = run(region, &[300, 260, 300, 399]);
    let last = r.events.len();
    let Event::Write { offset, data, .. } = &r.events[last - 1] else { panic!("the last event is a write") };
    let disk = r.base.snapshot();
    RecordingDisk::replay(&r.events[..last - 1], &disk).unwrap();
    let (must, may) = maps(&r, last - 1);
    for block in (0..data.len() / 4096).step_by(13) {
        let holed = disk.snapshot();
        patch(&holed, *offset, data, |s| s / 8 != block);
        check(&holed, region, must, may, &format!("without block {block}"));
    }
    let complete = r.base.snapshot();
    RecordingDisk::replay(&r.events, &complete).unwrap();
    let (must, may) = maps(&r, last);
    check(&complete, region, must, may, "complete");
}

#[test]
fn a_newer_home_is_left_alone_and_a_torn_one_is_rebuilt() {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new(DISK_BYTES));
    let j = fresh(&disk, REGION);
    let s = j.append((0..5).map(|i| image(HOME + i, 5)).collect()).unwrap();
    j.flush_to(s).unwrap();
    write(&*disk, &block(HOME, 4), HOME);
    write(&*disk, &block(HOME + 1, 5), HOME + 1);
    write(&*disk, &block(HOME + 2, 6), HOME + 2);
    let mut torn = block(HOME + 3, 6);
    torn.0[2048..].fill(0xee);
    write(&*disk, &torn, HOME + 3);
    let p = plan(&*disk, VOLUME, REGION, HOMES, 3, proof(1)).unwrap();
    let clock = Cell::new(0u64);
    let sleep = |long: Duration| clock.set(clock.get() + long.as_millis() as u64);
    let report = p.replay(&*disk, &InFlightWrites { limit_ms: 100, now_ms: &|| clock.get(), sleep: &sleep }).unwrap();
    assert_eq!(clock.get(), 100, "replay waits until no write can be in flight");
    // a block that was never written is not torn
    assert_eq!((report.records, report.images, report.written, report.current, report.torn), (1, 5, 3, 2, 1));
    let versions: Vec<u64> = (0..5).map(|i| version(&*disk, HOME + i)).collect();
    assert_eq!(versions, [5, 5, 6, 5, 5]);
}

/// While replay waits because of one torn block, another host starts to write a second one.
#[test]
fn a_block_that_becomes_torn_during_the_wait_is_not_overwritten() {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new(DISK_BYTES));
    let j = fresh(&disk, REGION);
    let s = j.append(vec![image(HOME, 5), image(HOME + 1, 5)]).unwrap();
    j.flush_to(s).unwrap();
    let torn = |b: u64| {
        let mut torn = block(b, 6);
        torn.0[2048..].fill(0xee);
        write(&*disk, &torn, b);
    };
    torn(HOME);
    write(&*disk, &block(HOME + 1, 5), HOME + 1);
    let clock = Cell::new(0u64);
    let sleep = |long: Duration| {
        clock.set(clock.get() + long.as_millis() as u64);
        torn(HOME + 1);
    };
    let p = plan(&*disk, VOLUME, REGION, HOMES, 3, proof(1)).unwrap();
    let result = p.replay(&*disk, &InFlightWrites { limit_ms: 100, now_ms: &|| clock.get(), sleep: &sleep });
    assert!(matches!(result, Err(JournalError::MaybeInFlight { block, .. }) if block == HOME + 1), "{result:?}");
    assert!(luna_format::peek(&read(&*disk, HOME), &VOLUME, HOME).is_err(), "nothing was written");
    assert!(!inspect(&*disk, VOLUME, REGION, 3).unwrap().clean);
}

/// Counterexample of the model: the log has an image of a block that another host holds now and is writing at this moment.
#[test]
fn a_block_that_is_being_written_by_a_live_host_is_not_overwritten() {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new(DISK_BYTES));
    let j = fresh(&disk, REGION);
    let s = j.append(vec![image(HOME, 1)]).unwrap();
    j.flush_to(s).unwrap();
    let whole = block(HOME, 2);
    let mut half = whole.clone();
    half.0[512..].copy_from_slice(&block(HOME, 1).0[512..]);
    half.0[2048..].fill(0xee);
    write(&*disk, &half, HOME);
    let p = plan(&*disk, VOLUME, REGION, HOMES, 3, proof(1)).unwrap();
    let writes = InFlightWrites { limit_ms: 100, now_ms: &|| 0, sleep: &|_| write(&*disk, &whole, HOME) };
    assert_eq!(p.replay(&*disk, &writes).unwrap().current, 1);
    assert_eq!(version(&*disk, HOME), 2);
}

/// A recoverer is stopped. Another one finishes, and the slot gets a new owner with a dirty log. The first one must not
/// change its header.
#[test]
fn a_sleeping_recoverer_does_not_touch_the_next_owners_log() {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new(DISK_BYTES));
    let j = fresh(&disk, REGION);
    let s = j.append(vec![image(HOME, 1)]).unwrap();
    j.flush_to(s).unwrap();
    drop(j);
    let sleeper = plan(&*disk, VOLUME, REGION, HOMES, 3, proof(1)).unwrap();
    plan(&*disk, VOLUME, REGION, HOMES, 3, proof(1)).unwrap().replay(&*disk, &InFlightWrites::NONE).unwrap();
    let j = Journal::open(disk.clone(), VOLUME, REGION, 3, 2).unwrap();
    let s = j.append(vec![image(HOME + 1, 1)]).unwrap();
    j.flush_to(s).unwrap();
    std::assert_matches!(sleeper.replay(&*disk, &InFlightWrites::NONE), Err(JournalError::Overtaken { incarnation: 2, .. }));
    let p = plan(&*disk, VOLUME, REGION, HOMES, 3, proof(2)).unwrap();
    assert!(!p.is_clean() && p.records() == 1, "the record of the new owner is still there");
}

/// Adjacent blocks are written in large requests. The version check must still be done for each block.
#[test]
fn adjacent_blocks_are_checked_one_by_one() {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new(DISK_BYTES));
    let region = (16, 400);
    let j = fresh(&disk, region);
    let last =
        (0..300).step_by(100).map(|from| j.append((from..from + 100).map(|i| image(HOME + i + i / 150, 5)).collect()).unwrap()).last();
    j.flush_to(last.unwrap()).unwrap();
    let all = || (0..300).map(|i| HOME + i + i / 150);
    let foreign = [HOME - 1, HOME + 150, HOME + 301];
    for b in foreign {
        write(&*disk, &block(b, 1), b);
    }
    for b in all() {
        match b % 5 {
            0 => {}
            1 => write(&*disk, &block(b, 4), b),
            2 => write(&*disk, &block(b, 6), b),
            3 => {
                let mut torn = block(b, 4);
                torn.0[100..].fill(0xee);
                torn.0[..8].fill(0xee);
                write(&*disk, &torn, b);
            }
            _ => write(&*disk, &block(b, 5), b),
        }
    }
    let mut p = plan(&*disk, VOLUME, region, HOMES, 3, proof(1)).unwrap();
    let dropped = |b: u64| b.is_multiple_of(7);
    assert_eq!(p.drop_images(&dropped), all().find(|b| dropped(*b)));
    let report = p.replay(&*disk, &InFlightWrites::NONE).unwrap();
    let count = |cases: &[u64]| all().filter(|b| !dropped(*b) && cases.contains(&(b % 5))).count() as u64;
    assert_eq!((report.images, report.written, report.torn), (count(&[0, 1, 2, 3, 4]), count(&[0, 1, 3]), count(&[3])));
    for b in all() {
        let before = [0, 4, 6, 0, 5][(b % 5) as usize];
        let torn = b % 5 == 3;
        match dropped(b) {
            true if torn => assert!(luna_format::peek(&read(&*disk, b), &VOLUME, b).is_err()),
            true => assert_eq!(version(&*disk, b), before, "{b}"),
            false => assert_eq!(version(&*disk, b), before.max(5), "{b}"),
        }
    }
    assert!(foreign.iter().all(|b| version(&*disk, *b) == 1), "no other block is written");
}

#[test]
fn an_interrupted_apply_can_be_repeated() {
    let base = Arc::new(MemoryDisk::new(DISK_BYTES));
    let dynamic: Arc<dyn Disk> = base.clone();
    let j = fresh(&dynamic, REGION);
    let s = j.append((0..6).map(|i| image(HOME + 2 * i, 2)).collect()).unwrap();
    j.flush_to(s).unwrap();
    // not adjacent, so that each block needs its own request
    for n in 0..8 {
        let copy = Arc::new(base.snapshot());
        let failing = luna_lun::faulty::FaultyDisk::fail_after_writes(copy.clone(), n);
        let p = plan(&failing, VOLUME, REGION, HOMES, 3, proof(1)).unwrap();
        assert!(p.replay(&failing, &InFlightWrites::NONE).is_err(), "{n}");
        let p = plan(&*copy, VOLUME, REGION, HOMES, 3, proof(1)).unwrap();
        assert!(!p.is_clean());
        p.replay(&*copy, &InFlightWrites::NONE).unwrap();
        assert!((0..6).all(|i| version(&*copy, HOME + 2 * i) == 2));
    }
}

#[test]
fn the_next_incarnation_never_sees_the_old_records() {
    let base = Arc::new(MemoryDisk::new(DISK_BYTES));
    let dynamic: Arc<dyn Disk> = base.clone();
    let j = fresh(&dynamic, REGION);
    for v in 1..=4 {
        let s = j.append(vec![image(HOME + v, 1)]).unwrap();
        j.flush_to(s).unwrap();
    }
    drop(j);
    plan(&*base, VOLUME, REGION, HOMES, 3, proof(1)).unwrap().replay(&*base, &InFlightWrites::NONE).unwrap();
    let h = inspect(&*base, VOLUME, REGION, 3).unwrap();
    assert_eq!((h.clean, h.incarnation, h.tail, h.tail_sequence), (true, 2, 8, 6));
    let j = Journal::open(dynamic.clone(), VOLUME, REGION, 3, 2).unwrap();
    assert_eq!(plan(&*base, VOLUME, REGION, HOMES, 3, proof(2)).unwrap().records(), 0);
    let s = j.append(vec![image(HOME, 9)]).unwrap();
    j.flush_to(s).unwrap();
    let p = plan(&*base, VOLUME, REGION, HOMES, 3, proof(2)).unwrap();
    assert_eq!((p.records(), p.images().count()), (1, 1));
}

#[test]
fn damage_before_a_valid_record_is_not_the_end() {
    let base = Arc::new(MemoryDisk::new(DISK_BYTES));
    let dynamic: Arc<dyn Disk> = base.clone();
    let j = fresh(&dynamic, REGION);
    for v in 1..=4 {
        let s = j.append(vec![image(HOME + v, 1)]).unwrap();
        j.flush_to(s).unwrap();
    }
    // damage the image of record 2, which is at positions 2 and 3
    base.write_at(&[0x55; 4096], (REGION.0 + 1 + 3) * BLOCK_U64, Durability::Plain).unwrap();
    let mut p = plan(&*base, VOLUME, REGION, HOMES, 3, proof(1)).unwrap();
    assert_eq!(p.gap().map(|g| (g.missing, g.position, g.later)), Some((2, 2, 3)));
    std::assert_matches!(p.replay(&*base, &InFlightWrites::NONE), Err(JournalError::Damaged { missing: 2, later: 3, .. }));
    assert!(!inspect(&*base, VOLUME, REGION, 3).unwrap().clean);
    p.accept_gap();
    p.replay(&*base, &InFlightWrites::NONE).unwrap();
    assert_eq!((version(&*base, HOME + 1), version(&*base, HOME + 3)), (1, 0));
}

#[test]
fn a_proof_must_cover_the_journal() {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new(DISK_BYTES));
    Journal::format(&*disk, VOLUME, REGION, 3).unwrap();
    let _j = Journal::open(disk.clone(), VOLUME, REGION, 3, 5).unwrap();
    let p = |proof| plan(&*disk, VOLUME, REGION, HOMES, 3, proof).map(drop);
    std::assert_matches!(p(proof(4)), Err(JournalError::Unproven { found: 5, .. }));
    std::assert_matches!(p(ReplayProof::Fenced(Fenced::attest(2, 9, 9))), Err(JournalError::Unproven { .. }));
    assert!(p(proof(5)).is_ok() && p(proof(6)).is_ok() && p(ReplayProof::FirstMount).is_ok());
}

#[test]
fn a_fence_of_a_host_that_never_opened_its_journal_still_closes_it() {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new(DISK_BYTES));
    Journal::format(&*disk, VOLUME, REGION, 3).unwrap();
    plan(&*disk, VOLUME, REGION, HOMES, 3, proof(4)).unwrap().replay(&*disk, &InFlightWrites::NONE).unwrap();
    assert!(matches!(Journal::open(disk.clone(), VOLUME, REGION, 3, 4), Err(JournalError::NotOwner { found: 5, .. })));
    Journal::open(disk, VOLUME, REGION, 3, 5).unwrap();
}

/// Regression: replay wrote an image to any address that it named: superblocks, heartbeats, other journals. Addresses
/// beyond 2^52 overflowed to the start of the LUN.
#[test]
fn images_for_other_regions_are_rejected() {
    for home in [0, 1, HOME - 1, HOMES.end, HOMES.end + 1, 1 << 52, (1 << 52) + HOME, u64::MAX] {
        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new(DISK_BYTES));
        let j = fresh(&disk, REGION);
        let s = j.append(vec![image(HOME, 5), image(home, 5)]).unwrap();
        j.flush_to(s).unwrap();
        let result = plan(&*disk, VOLUME, REGION, HOMES, 3, proof(1)).map(drop);
        assert!(matches!(result, Err(JournalError::BadImage { slot: 3, block }) if block == home), "{home}: {result:?}");
        assert_eq!(version(&*disk, HOME), 0);
    }
}

/// Regression: the next incarnation overflowed.
#[test]
fn incarnations_above_the_limit_are_rejected() {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new(DISK_BYTES));
    drop(fresh(&disk, REGION));
    let mut b = read(&*disk, REGION.0);
    b.0[64..72].copy_from_slice(&u64::MAX.to_le_bytes());
    let stamp = Stamp { kind: Kind::JournalHeader, volume: VOLUME, block: REGION.0, owner: 3, version: 7, writer: 3, epoch: 0 };
    seal(&mut b, &stamp);
    write(&*disk, &b, REGION.0);
    for proof in [ReplayProof::FirstMount, proof(1)] {
        let result = plan(&*disk, VOLUME, REGION, HOMES, 3, proof).map(drop);
        assert!(matches!(result, Err(JournalError::BadHeader { what: "incarnation", .. })), "{result:?}");
    }
}

/// A host may fail before its record is acknowledged; then the record may be only in the target's cache. Replay must
/// make it durable before it writes any part of it to its home.
#[test]
fn the_log_is_durable_before_images_are_written() {
    let memory = Arc::new(MemoryDisk::new(DISK_BYTES));
    let dynamic: Arc<dyn Disk> = memory.clone();
    let j = fresh(&dynamic, REGION);
    let s = j.append((0..3).map(|b| image(HOME + b, 1)).collect()).unwrap();
    j.flush_to(s).unwrap();
    let disk = RecordingDisk::new(memory);
    let p = plan(&disk, VOLUME, REGION, HOMES, 3, proof(1)).unwrap();
    p.replay(&disk, &InFlightWrites::NONE).unwrap();
    let log = disk.take();
    assert_eq!(log[0], Event::Flush);
    assert!(matches!(log[1], Event::Write { .. }) && log.len() == 4, "{} events", log.len());
}

/// Replay time limits recovery. So replay reads only the live records and one step more, not the whole ring. It must
/// still find damage everywhere in the ring.
#[test]
fn a_takeover_reads_little_of_a_large_ring_and_misses_no_damage() {
    const LARGE: (u64, u64) = (16, 1001);
    let base = Arc::new(MemoryDisk::new(DISK_BYTES));
    let dynamic: Arc<dyn Disk> = base.clone();
    let j = fresh(&dynamic, LARGE);
    let (mut before, mut position, mut most) = (0, 0, 0);
    for n in 0..900 {
        // the last two records are not retired
        j.retire((n - 1).max(0) as u64);
        let s = j.append((0..=n as u64 % 3).map(|i| image(HOME + i, n as u64 + 1)).collect()).unwrap();
        j.flush_to(s).unwrap();
        let read = Arc::new(AtomicU64::new(0));
        let sum = Arc::clone(&read);
        let rule = move |_, operation| {
            if let Operation::Read { len, .. } = operation {
                sum.fetch_add(len / BLOCK_U64, Ordering::Relaxed);
            }
            Verdict::Pass
        };
        let p = plan(&FaultyDisk::new(base.clone(), Box::new(rule)), VOLUME, LARGE, HOMES, 3, proof(1)).unwrap();
        assert_eq!(p.gap(), None);
        most = most.max(read.load(Ordering::Relaxed));
        if n % 7 == 1 {
            // damage the record before this one
            let damaged = base.snapshot();
            damaged.write_at(&[0x55; 4096], (LARGE.0 + 1 + before % 1000) * BLOCK_U64, Durability::Plain).unwrap();
            let p = plan(&damaged, VOLUME, LARGE, HOMES, 3, proof(1)).unwrap();
            assert_eq!(p.gap().map(|g| (g.missing, g.later)), Some((n as u64, n as u64 + 1)), "record {n}");
        }
        (before, position) = (position, position + 2 + n as u64 % 3);
    }
    assert!(position > 2000, "the ring was used twice");
    assert!(most < 800, "{most} blocks of 1001 were read");
}

/// A dirty journal of incarnation 1 with two records of one image each, at the ring positions 0 and 2.
fn two_records() -> Arc<dyn Disk> {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new(DISK_BYTES));
    let journal = fresh(&disk, REGION);
    for version in 1..=2 {
        let sequence = journal.append(vec![image(HOME, version)]).unwrap();
        journal.flush_to(sequence).unwrap();
    }
    disk
}

/// Changes a block of the journal and gives it a valid checksum, so that only the checks of its fields can reject it.
fn rewrite(disk: &dyn Disk, at: u64, kind: Kind, change: impl FnOnce(&mut Block)) {
    let mut block = read(disk, at);
    let version = block.header().version;
    change(&mut block);
    seal(&mut block, &Stamp { kind, volume: VOLUME, block: at, owner: 3, version, writer: 3, epoch: 0 });
    write(disk, &block, at);
}

fn rewrite_header(disk: &dyn Disk, change: impl FnOnce(&mut JournalHeader)) {
    rewrite(disk, REGION.0, Kind::JournalHeader, |block| change(block.view_mut(HEADER_BYTES).unwrap()));
}

#[test]
fn a_descriptor_with_one_wrong_field_ends_the_log() {
    let records_after = |change: fn(&mut Descriptor)| {
        let disk = two_records();
        rewrite(&*disk, REGION.0 + 1 + 2, Kind::JournalDescriptor, |block| change(block.view_mut(HEADER_BYTES).unwrap()));
        plan(&*disk, VOLUME, REGION, HOMES, 3, proof(1)).unwrap().records()
    };
    assert_eq!(records_after(|_| ()), 2);
    assert_eq!(records_after(|d| d.incarnation += 1), 1);
    assert_eq!(records_after(|d| d.sequence -= 1), 1);
    assert_eq!(records_after(|d| d.position += REGION.1 - 1), 1);
    assert_eq!(records_after(|d| d.part = 1), 1);
    assert_eq!(records_after(|d| d.parts = 0), 1);
    assert_eq!(records_after(|d| d.parts = 2), 1);
    assert_eq!(records_after(|d| d.parts = u32::MAX), 1);
    assert_eq!(records_after(|d| (d.count, d.chain) = (0, 0)), 1);
    assert_eq!(records_after(|d| d.count = MAX_IMAGES as u32 + 1), 1);
    assert_eq!(records_after(|d| d.chain ^= 1), 1);
}

#[test]
fn a_header_with_one_impossible_field_is_rejected() {
    const RING: u64 = REGION.1 - 1;
    let rejected_field = |change: fn(&mut JournalHeader)| {
        let disk = two_records();
        rewrite_header(&*disk, change);
        match inspect(&*disk, VOLUME, REGION, 3) {
            Ok(_) => None,
            Err(JournalError::BadHeader { what, .. }) => Some(what),
            Err(error) => panic!("{error}"),
        }
    };
    assert_eq!(rejected_field(|h| h.state = 3), Some("state"));
    assert_eq!(rejected_field(|h| h.tail = u64::MAX / 2 + 1), Some("tail"));
    assert_eq!(rejected_field(|h| h.tail_sequence = 0), Some("tail sequence"));
    assert_eq!(rejected_field(|h| h.tail_sequence = u64::MAX / 2 + 1), Some("tail sequence"));
    assert_eq!(rejected_field(|h| (h.tail, h.reach) = (100, 99)), Some("reach"));
    assert_eq!(rejected_field(|h| (h.tail, h.reach) = (100, 100 + RING + 1)), Some("reach"));
    assert_eq!(rejected_field(|h| (h.tail, h.reach) = (100, 100 + RING)), None);
    assert_eq!(rejected_field(|h| (h.tail, h.reach) = (100, 0)), None);
}

/// Older versions of Luna write no `reach`. Replay must then search the whole ring for records behind damage.
#[test]
fn without_a_reach_damage_is_found_anywhere_in_the_ring() {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new(DISK_BYTES));
    let journal = fresh(&disk, REGION);
    for images in [29, 1] {
        let sequence = journal.append((0..images).map(|n| image(HOME + n, 1)).collect()).unwrap();
        journal.flush_to(sequence).unwrap();
    }
    rewrite_header(&*disk, |header| header.reach = 0);
    write(&*disk, &Block::zeroed(), REGION.0 + 1);
    let gap = plan(&*disk, VOLUME, REGION, HOMES, 3, proof(1)).unwrap().gap();
    assert_eq!(gap.map(|gap| (gap.missing, gap.later)), Some((1, 2)));
}

/// If the failed incarnation could open its journal again, its old records could pass for new ones.
#[test]
fn replay_locks_out_the_failed_incarnation_with_either_proof() {
    for proof in [ReplayProof::FirstMount, proof(1)] {
        let disk = two_records();
        // The second replay finds a clean journal and must not use up another incarnation.
        for _ in 0..2 {
            plan(&*disk, VOLUME, REGION, HOMES, 3, proof).unwrap().replay(&*disk, &InFlightWrites::NONE).unwrap();
            let reopened = Journal::open(disk.clone(), VOLUME, REGION, 3, 1);
            assert!(matches!(reopened, Err(JournalError::NotOwner { found: 2, .. })), "{proof:?}");
        }
        assert_eq!(version(&*disk, HOME), 2);
    }
}

//! Replay skips an unreadable block only if no change is lost with it.

use crate::common::*;
use luna_format::BLOCK_U64;
use luna_journal::{InFlightWrites, Journal, ReplayProof, plan};
use luna_lun::faulty::{FaultyDisk, Operation, Verdict};
use luna_lun::memory::MemoryDisk;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const REGION: (u64, u64) = (16, 33);

#[test]
fn only_the_blocks_of_live_records_are_needed() {
    // The second ring has wrapped around, so its unused blocks hold old images.
    for last in [1, 15] {
        let memory = Arc::new(MemoryDisk::new(DISK_BYTES));
        Journal::format(&*memory, VOLUME, REGION, 3).unwrap();
        let journal = Journal::open(memory.clone(), VOLUME, REGION, 3, 1).unwrap();
        let homes = [HOME, HOME + 2];
        for round in 1..=last {
            journal.flush_to(journal.append(homes.iter().map(|home| image(*home, round)).collect()).unwrap()).unwrap();
            if round < last {
                homes.iter().for_each(|home| write(&*memory, &block(*home, round), *home));
                journal.retire(journal.durable());
                journal.persist_tail().unwrap();
            }
        }
        let fails = |bad: &u64| {
            let at = bad * BLOCK_U64;
            let rule = move |_: u64, operation: Operation| match operation {
                Operation::Read { offset, len } if (offset..offset + len).contains(&at) => Verdict::Fail,
                _ => Verdict::Pass,
            };
            let disk = FaultyDisk::new(Arc::new(memory.snapshot()), Box::new(rule));
            let planned = plan(&disk, VOLUME, REGION, HOMES, 3, ReplayProof::FirstMount);
            let replayed = planned.and_then(|plan| plan.replay(&disk, &InFlightWrites::NONE));
            replayed.inspect(|report| assert_eq!(report.written, 2, "block {bad}")).is_err()
        };
        let record = REGION.0 + 1 + (last - 1) * 3 % (REGION.1 - 1);
        let needed: Vec<u64> = (REGION.0..REGION.0 + REGION.1).chain(HOME..HOME + 3).filter(fails).collect();
        assert_eq!(needed, [REGION.0, record, record + 1, record + 2, HOME, HOME + 2]);
    }
}

#[test]
fn a_successor_and_its_rollback_need_no_header() {
    let memory = Arc::new(MemoryDisk::new(DISK_BYTES));
    let is_bad = AtomicBool::new(true);
    let rule = move |_: u64, operation: Operation| match operation {
        Operation::Read { offset, .. } if offset == REGION.0 * BLOCK_U64 && is_bad.load(Ordering::Relaxed) => Verdict::Fail,
        _ => {
            is_bad.fetch_and(matches!(operation, Operation::Read { .. }), Ordering::Relaxed);
            Verdict::Pass
        }
    };
    let disk = Arc::new(FaultyDisk::new(memory, Box::new(rule)));
    drop(Journal::take_over(disk.clone(), VOLUME, REGION, 3, 2, 70).unwrap());
    let journal = Journal::take_over(disk.clone(), VOLUME, REGION, 3, 3, 70).unwrap();
    journal.flush_to(journal.append(vec![image(HOME, 1)]).unwrap()).unwrap();
    assert_eq!(plan(&*disk, VOLUME, REGION, HOMES, 3, ReplayProof::FirstMount).unwrap().records(), 1);
}

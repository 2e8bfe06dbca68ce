//! Bad sectors are told apart from outages.
#![allow(clippy::unwrap_used)] // a test may

use luna_lun::faulty::{FaultyDisk, Operation, Verdict};
use luna_lun::memory::MemoryDisk;
use luna_lun::{BLOCK_BYTES, LunError, bad_blocks};
use std::ops::Range;
use std::sync::Arc;

const BLOCKS: u64 = 257;

fn disk(bad: Range<u64>, failing_requests: Range<u64>) -> FaultyDisk {
    let rule = move |number: u64, operation: Operation| match operation {
        _ if failing_requests.contains(&number) => Verdict::Fail,
        Operation::Read { offset, len } if bad.start * BLOCK_BYTES < offset + len && offset < bad.end * BLOCK_BYTES => Verdict::Fail,
        _ => Verdict::Pass,
    };
    FaultyDisk::new(Arc::new(MemoryDisk::new(BLOCKS * BLOCK_BYTES)), Box::new(rule))
}

#[test]
fn bad_sectors_hide_no_other_block() {
    for bad in [0..1, 11..12, 24..40, BLOCKS - 1..BLOCKS] {
        assert_eq!(bad_blocks::find(&disk(bad.clone(), 0..0), 0, BLOCKS).unwrap(), bad.collect::<Vec<_>>());
    }
    assert!(bad_blocks::find(&disk(0..17, 0..0), 0, BLOCKS).is_err());
}

#[test]
fn an_outage_of_any_length_at_any_step_is_not_damage() {
    for start in 0..30 {
        for len in (1..30).chain([1 << 20]) {
            if let Ok(found) = bad_blocks::find(&disk(11..12, start..start + len), 0, BLOCKS) {
                assert_eq!(found, [11], "{len} requests failed from request {start} on");
            }
        }
    }
}

#[test]
fn a_transport_error_is_not_damage() {
    let timeout = || LunError::io("read", 0, std::io::Error::from_raw_os_error(libc::ETIMEDOUT));
    assert!(bad_blocks::read_around_errors(|_, offset| if offset == 0 { Err(timeout()) } else { Ok(()) }, 0, 1).is_err());
}

#[test]
fn a_path_that_fails_every_other_request_is_not_damage() {
    for parity in 0..2 {
        let rule = move |number: u64, _: Operation| if number % 2 == parity { Verdict::Fail } else { Verdict::Pass };
        let disk = FaultyDisk::new(Arc::new(MemoryDisk::new(BLOCKS * BLOCK_BYTES)), Box::new(rule));
        assert!(!bad_blocks::read_block(&disk, 11).unwrap().is_unreadable());
    }
}

//! Replay in memory gives the same blocks as replay on the LUN, and a read-only journal never writes.

use crate::common::{DISK_BYTES, HOME, VOLUME, block, image, read, write};
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_BYTES, BLOCK_U64, Slot};
use luna_journal::{InFlightWrites, Journal, JournalError, Overlay, ReplayProof, plan};
use luna_lun::Disk;
use luna_lun::memory::MemoryDisk;
use std::sync::Arc;

const SLOTS: Slot = 3;
const BLOCKS: u64 = 7;

fn layout() -> Superblock {
    let total_blocks = DISK_BYTES / BLOCK_U64;
    Superblock { slots: SLOTS.into(), journal_start: 16, journal_blocks: 64, ag_start: HOME, total_blocks, ..Superblock::empty() }
}

#[test]
fn an_overlay_shows_what_a_replay_writes() {
    let sb = layout();
    let disk = Arc::new(MemoryDisk::new(DISK_BYTES));
    // The versions of each block in the journals of slots 0 and 1. Slot 2 stays clean.
    let logged = [[3, 5, 4, 2, 2, 6], [4, 2, 1, 1, 7, 1]];
    for slot in 0..SLOTS {
        Journal::format(&*disk, VOLUME, sb.journal_region(slot), slot).expect("format");
    }
    for (slot, versions) in (0..).zip(logged) {
        let journal = Journal::open(Arc::clone(&disk) as _, VOLUME, sb.journal_region(slot), slot, 1).expect("open");
        let sequence = journal.append((HOME..).zip(versions).map(|(at, version)| image(at, version)).collect()).expect("append");
        journal.flush_to(sequence).expect("flush");
    }
    // The home blocks: two older ones, one that was never written, a newer one, a torn one, a current one, and one without an image.
    for (n, version) in [(0, 1), (1, 1), (3, 9), (5, 6), (6, 8)] {
        write(&*disk, &block(HOME + n, version), HOME + n);
    }
    let mut torn = block(HOME + 4, 7);
    torn.0[2048..].fill(0);
    write(&*disk, &torn, HOME + 4);

    let overlay = Overlay::load(&*disk, VOLUME, &sb).expect("load");
    assert_eq!(overlay.dirty_slots(), [0, 1]);
    assert_eq!(overlay.blocks(), 6, "one image for each block");
    let mut seen = vec![0; BLOCKS as usize * BLOCK_BYTES];
    disk.read_at(&mut seen, HOME * BLOCK_U64).expect("read");
    overlay.apply(HOME, &mut seen);

    for slot in 0..SLOTS {
        let plan = plan(&*disk, VOLUME, sb.journal_region(slot), sb.homes(), slot, ReplayProof::FirstMount).expect("plan");
        plan.replay(&*disk, &InFlightWrites::NONE).expect("replay");
    }
    for ((at, seen), version) in (HOME..).zip(seen.chunks(BLOCK_BYTES)).zip([4, 5, 4, 9, 7, 6, 8]) {
        assert!(seen == block(at, version).0, "block {at} does not have version {version}");
        assert!(seen == read(&*disk, at).0, "block {at} differs from the replayed one");
    }
}

#[test]
fn a_read_only_journal_never_writes() {
    let disk = Arc::new(MemoryDisk::new(DISK_BYTES));
    let journal = Journal::read_only(Arc::clone(&disk) as _, VOLUME, layout().journal_region(0), 0);
    std::assert_matches!(journal.append(vec![image(HOME, 1)]), Err(JournalError::ReadOnly));
    journal.note_damage();
    journal.store_damage().expect("the note stays in memory");
    journal.flush_to(journal.running()).expect("there is nothing to flush");
    assert!(journal.has_met_damage());
    assert_eq!(disk.used_bytes(), 0);
}

//! Power failures at any write: any subset of the unflushed writes is lost, and some are torn. After the replay the
//! volume must be valid, with a state between the last sync and the last operation.

use super::tests::{Blocks, SPAN, blocks_of, check_all, make_file, mapped, one_op};
use super::*;
use crate::testkit::{kit_of, mount_through, recover};
use luna_lun::Disk;
use luna_lun::Durability;
use luna_lun::memory::MemoryDisk;
use luna_lun::recording::{Event, RecordingDisk};
use std::collections::BTreeMap;
use std::sync::Arc;

type Files = BTreeMap<Ino, Blocks>;

/// The state of the test at one moment: number of events, index of the newest synced state, index of the newest state.
struct Mark {
    events: usize,
    synced: usize,
    newest: usize,
}

/// Returns the disk after a power failure at event `at`.
fn after_power_cut(base: &MemoryDisk, log: &[Event], at: usize, rng: &mut fastrand::Rng) -> Arc<MemoryDisk> {
    let disk = Arc::new(base.snapshot());
    let flushed = log[..at].iter().rposition(|e| *e == Event::Flush).unwrap_or(0);
    RecordingDisk::replay(&log[..flushed], &*disk).expect("replay");
    for (n, event) in log[flushed..=at.min(log.len() - 1)].iter().enumerate() {
        let answered = flushed + n < at;
        let forced = matches!(event, Event::Write { durability: Durability::Fua, .. });
        if answered && (forced || rng.u8(0..3) > 0) {
            RecordingDisk::replay(std::slice::from_ref(event), &*disk).expect("replay");
        } else if let Event::Write { offset, data, .. } = event
            && rng.bool()
        {
            tear(&disk, *offset, data, rng);
        }
    }
    disk
}

/// Writes only some sectors of a write.
fn tear(disk: &MemoryDisk, offset: u64, data: &[u8], rng: &mut fastrand::Rng) {
    let mut now = vec![0; data.len()];
    disk.read_at(&mut now, offset).expect("read");
    let keep = rng.u8(1..8);
    for (old, new) in now.chunks_mut(512).zip(data.chunks(512)) {
        if rng.u8(0..8) < keep {
            old.copy_from_slice(new);
        }
    }
    disk.write_at(&now, offset, Durability::Plain).expect("write");
}

fn run(seed: u64, ops: usize, cuts: usize) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut kit = kit_of(96 << 20, 2);
    let mut files: Files = (0..3).map(|_| (make_file(&kit), Blocks::new())).collect();
    kit = kit.remount();
    let base = kit.disk.snapshot();
    // The volume above has used a copy of this disk. This one records all requests.
    let disk = Arc::new(base.snapshot());
    let recorder = Arc::new(RecordingDisk::new(disk.clone()));
    let wrapper: Arc<dyn Disk> = recorder.clone();
    let (slot, incarnation) = (1, 1);
    drop(kit);
    let kit = mount_through(wrapper, disk, slot, incarnation);
    let mut states = vec![files.clone()];
    let mut marks = vec![Mark { events: recorder.events(), synced: 0, newest: 0 }];
    let mut synced = 0;
    for _ in 0..ops {
        one_op(&kit, &mut files, &mut rng, seed);
        states.push(files.clone());
        let newest = states.len() - 1;
        marks.push(Mark { events: recorder.events(), synced, newest });
        match rng.u8(0..40) {
            0 => kit.vol.checkpoint().expect("checkpoint"),
            1..=4 => {
                kit.vol.sync_all().expect("sync");
                synced = newest;
            }
            _ => continue,
        }
        marks.push(Mark { events: recorder.events(), synced, newest });
    }
    let log = recorder.take();
    let first = marks[0].events;
    for _ in 0..cuts {
        let at = rng.usize(first..log.len());
        let low = marks.iter().rev().find(|m| m.events <= at).map_or(0, |m| m.synced);
        let high = marks.iter().find(|m| m.events > at).map_or(states.len() - 1, |m| m.newest);
        let kit = recover(after_power_cut(&base, &log, at, &mut rng), slot);
        let found: Files = files.keys().map(|ino| (*ino, blocks_of(&mapped(&kit, *ino, 0, SPAN)))).collect();
        // An operation can consist of several transactions. Then the state may be between two expected ones, and the
        // test checks only that the volume is valid.
        if let Some(state) = states[low..=high].iter().find(|s| **s == found) {
            check_all(&kit, state, seed);
        } else {
            check_all(&kit, &found, seed);
            assert!(
                states[low..=high].array_windows().any(|[left, right]| between(left, &found, right)),
                "seed {seed} cut {at}: no state between {low} and {high}"
            );
        }
    }
}

/// Whether `x` is `a` with a part of the changes that lead to `b`.
fn between(a: &Files, x: &Files, b: &Files) -> bool {
    x.iter().all(|(ino, blocks)| {
        let (a, b) = (&a[ino], &b[ino]);
        let known = blocks.iter().all(|(l, v)| a.get(l) == Some(v) || b.get(l) == Some(v));
        known && a.iter().all(|(l, v)| b.get(l) != Some(v) || blocks.contains_key(l))
    })
}

#[test]
fn the_volume_survives_a_power_failure_at_any_write() {
    for seed in 0..8 {
        run(seed, 400, 25);
    }
}

//! A recovery point shows all images of its set at one instant, even while they are written.
//!
//! `tests/san/cases/attach-replication.sh` checks the same for attached images.

use super::set::Set;
use super::sites::{A, B, BLOCK, MIB, PATIENCE, Sites, last_json, luna, receiver, setup, string};
use anyhow::ensure;
use luna_tests::{Result, io, wait_until};
use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

/// A database writes its log before its data.
const IMAGES: [&str; 2] = ["log.raw", "data.raw"];
const ROUNDS: usize = 5;

/// Writes 1, 2, 3 and so on to the start of both files in turn, and counts the numbers that both have.
fn write_in_turn(files: &[File], completed: &AtomicU64, must_stop: &AtomicBool) -> Result {
    let mut block = io::Aligned::new(BLOCK);
    while !must_stop.load(Ordering::SeqCst) {
        let number = completed.load(Ordering::SeqCst) + 1;
        block.bytes_mut()[..8].copy_from_slice(&number.to_le_bytes());
        for file in files {
            file.write_all_at(block.bytes(), 0)?;
            // A pause spares the CPU. Two snapshots that are taken one after the other are still several writes apart.
            std::thread::sleep(Duration::from_micros(200));
        }
        completed.store(number, Ordering::SeqCst);
    }
    Ok(())
}

fn check_rounds(set: &Set, completed: &AtomicU64) -> Result {
    let mut previous = 0;
    for _ in 0..ROUNDS {
        wait_until("the writer makes progress", PATIENCE, || completed.load(Ordering::SeqCst) > previous)?;
        let before = completed.load(Ordering::SeqCst);
        let point = string(&last_json(&luna(&set.send_args(A, &receiver(""), &[]))?.ok("luna send")?)?["recovery_point"])?;
        let read = |image| -> Result<u64> { Ok(u64::from_le_bytes(fs::read(set.snapshot(B, image, &point))?[..8].try_into()?)) };
        let log = read(IMAGES[0])?;
        let data = read(IMAGES[1])?;
        ensure!(log == data || log == data + 1, "{point} has write {log} in the log, and write {data} in the data");
        ensure!(data >= before, "{point} ends with write {data}, but {before} writes had completed before it");
        previous = log;
    }
    Ok(())
}

#[test]
fn images_that_another_host_writes_in_turn_are_consistent() -> Result {
    let sites = Sites::with("consistent", [setup(2), setup(1)])?;
    let mut set = Set::new(&sites, "db", &IMAGES.map(|image| (image, MIB)))?;
    let files = IMAGES.iter().map(|image| io::direct(&set.image(A, image))).collect::<Result<Vec<_>>>()?;
    set.hosts[A] = 1;
    let completed = AtomicU64::new(0);
    let must_stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| write_in_turn(&files, &completed, &must_stop));
        let outcome = check_rounds(&set, &completed);
        must_stop.store(true, Ordering::SeqCst);
        writer.join().expect("the writer does not panic").and(outcome)
    })?;
    drop(files);
    sites.finish()
}

//! QEMU writes, discards and verifies thin images with rotating snapshots and defragmentation, while their daemon is killed at random moments.

use super::kit::{UNLIMITED, crash, resuming, survive};
use crate::restart::guests::{ENGINES, Guest};
use crate::restart::kit::{signal, two_hosts};
use anyhow::ensure;
use luna_tests::io::{Aligned, direct};
use luna_tests::posix::{Mode, file_lock};
use luna_tests::{Cluster, Result, Setup, luna_bin};
use rustix::process::Signal;
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

fn sleep_up_to(ms: u64) {
    std::thread::sleep(Duration::from_micros(fastrand::u64(..ms * 1000)));
}

/// Returns the number of changes that were redone.
fn kill_once(cluster: &Cluster, images: &[String], round: usize) -> Result<u64> {
    let image = |host, index: usize| cluster.path(host, &images[index % images.len()]).display().to_string();
    cluster.luna(&["snapshot", &image(fastrand::usize(..2), round), "--name", &round.to_string()])?.ok("snapshot")?;
    if let Some(old) = round.checked_sub(2 * images.len()) {
        std::fs::remove_file(format!("{}@{old}", image(fastrand::usize(..2), round)))?;
    }
    let mut defrag = Command::new(luna_bin());
    let mut defrag =
        defrag.args(["defrag", &image(0, fastrand::usize(..images.len()))]).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    sleep_up_to(300);
    let state = survive(cluster, || {
        cluster.signal(0, Signal::KILL)?;
        // The next daemon sometimes dies too, while it joins or redoes.
        if fastrand::u8(..20) == 0 {
            sleep_up_to(1200);
            let _ = cluster.daemon_pid(0).and_then(|pid| signal(pid, Signal::KILL));
        }
        Ok(())
    });
    defrag.kill()?;
    let state = state?;
    defrag.wait()?;
    ensure!(state.lost_files.iter().all(|lost| lost.cause == "it was deleted"), "kill {round}: {state:?}");
    Ok(state.last.map_or(0, |last| last.redone_changes))
}

fn kill_under_qemu(name: &str, kills: usize, variables: &[&str]) -> Result {
    let setup = Setup { time_limit: Duration::from_secs(300 + 5 * kills as u64), ..two_hosts() };
    let cluster = resuming(name, setup, variables)?;
    let images: Vec<String> = ["raw", "qcow2"].iter().flat_map(|format| ENGINES.map(|engine| format!("{engine}.{format}"))).collect();
    let guests = images.iter().zip(ENGINES.iter().cycle()).map(|(image, engine)| Guest::start(&cluster.path(0, image), engine));
    let mut guests = guests.collect::<Result<Vec<_>>>()?;
    let is_over = &AtomicBool::new(false);
    let goes_on = |_: &usize| !is_over.load(Ordering::Relaxed);
    let work = |guest: &mut Guest, seed| {
        let mut random = fastrand::Rng::with_seed(seed);
        let rounds = (0..).take_while(goes_on).map(|_| guest.round(&mut random).map(|()| 1)).sum::<Result<u64>>();
        is_over.store(true, Ordering::Relaxed);
        rounds
    };
    let (redone, rounds) = std::thread::scope(|scope| {
        let threads: Vec<_> = guests.iter_mut().zip(0..).map(|(guest, seed)| scope.spawn(move || work(guest, seed))).collect();
        let redone = (0..kills).take_while(goes_on).map(|round| kill_once(&cluster, &images, round)).sum::<Result<u64>>();
        is_over.store(true, Ordering::Relaxed);
        (redone, threads.into_iter().map(|thread| thread.join().expect("no panic")).collect::<Result<Vec<_>>>())
    });
    let redone = redone?;
    let rounds = rounds?;
    guests.into_iter().zip(&images).try_for_each(|(guest, image)| guest.finish(&cluster.path(1, image)))?;
    println!("{kills} kills, {redone} redone changes, no I/O error and no wrong block; rounds of verified writes: {rounds:?}");
    ensure!(redone > 0 && !rounds.contains(&0));
    cluster.finish()
}

#[test]
fn qemu_loses_no_write() -> Result {
    kill_under_qemu("re-qemu", 20, &[UNLIMITED])
}

#[test]
fn without_the_redo_qemu_finds_wrong_blocks() {
    let error = kill_under_qemu("re-no-redo", 100, &[UNLIMITED, "LUNA_SKIP_REDO"]).expect_err("the test cannot see a lost write");
    assert!(["Pattern verification failed", "wrong blocks"].iter().any(|text| error.to_string().contains(text)), "{error:#}");
}

#[test]
#[ignore = "takes half an hour: make test-release"]
fn qemu_survives_a_thousand_kills() -> Result {
    kill_under_qemu("re-1000", 1000, &[UNLIMITED])
}

#[test]
#[ignore = "prints times: make bench-micro"]
fn the_pause_after_a_kill_with_100_open_images() -> Result {
    let cluster = resuming("re-pause", Setup { delay: "1ms", ..Setup::default() }, &[UNLIMITED])?;
    let images = (0..100).map(|number| direct(&cluster.path(0, format!("{number}.raw")))).collect::<Result<Vec<_>>>()?;
    for image in &images {
        image.set_len(64 << 20)?;
        ensure!(file_lock(image, Mode::Shared, (101, 1))?);
    }
    let block = Aligned::pattern(4096, 1);
    let mut longest_write = Duration::ZERO;
    let mut pauses = std::thread::scope(|scope| {
        let after_writes = |_| {
            std::thread::sleep(Duration::from_secs(1));
            Ok(crash(&cluster)?.last.map_or(0, |last| last.pause_ms))
        };
        let kills = scope.spawn(move || (0..20).map(after_writes).collect::<Result<Vec<_>>>());
        for image in images.iter().cycle().take_while(|_| !kills.is_finished()) {
            let begun = Instant::now();
            image.write_all_at(block.bytes(), fastrand::u64(..1024) * 4096)?;
            longest_write = longest_write.max(begun.elapsed());
        }
        kills.join().expect("no panic")
    })?;
    pauses.sort_unstable();
    println!("pause in 20 kills: median {} ms, at most {} ms; slowest write: {longest_write:.2?}", pauses[10], pauses[19]);
    drop(images);
    cluster.finish()
}

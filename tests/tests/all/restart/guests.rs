//! QEMU writes and verifies thin images with rotating snapshots, while their daemon is restarted again and again.

use super::kit::{restart, two_hosts};
use anyhow::{Context, ensure};
use luna_tests::io::{Aligned, direct};
use luna_tests::posix::{Mode, file_lock};
use luna_tests::{Cluster, Result, Setup, tool};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub(crate) const ENGINES: [&str; 3] = ["io_uring", "native", "threads"];
const BLOCK_BYTES: usize = 8192;
/// Such blocks share those of the volume with their neighbors.
const UNALIGNED_BLOCK_BYTES: usize = 7680;
const BLOCKS: usize = 4096;
const QUEUE_DEPTH: usize = 16;

/// One `qemu-io` that keeps its image open, and the byte that each block must consist of.
pub(crate) struct Guest {
    qemu: Child,
    output: BufReader<ChildStdout>,
    block_bytes: usize,
    patterns: Vec<u8>,
}

fn is_qcow2(image: &Path) -> bool {
    image.extension().is_some_and(|extension| extension == "qcow2")
}

impl Guest {
    /// Creates the image, which is raw unless its name ends in `.qcow2`.
    pub(crate) fn start(image: &Path, engine: &str) -> Result<Self> {
        let block_bytes = if is_qcow2(image) || engine == "threads" { BLOCK_BYTES } else { UNALIGNED_BLOCK_BYTES };
        let size = BLOCKS * block_bytes;
        if is_qcow2(image) {
            // With clusters of one block, the guest keeps allocating and discarding them.
            tool("qemu-img", &["create", "-f", "qcow2", "-o", "cluster_size=8k", &image.to_string_lossy(), &size.to_string()])?;
        } else {
            File::create(image)?.set_len(size as u64)?;
        }
        let mut command = Command::new("qemu-io");
        command.args(["-f", if is_qcow2(image) { "qcow2" } else { "raw" }, "-t", "none", "-d", "unmap", "-i", engine]).arg(image);
        let mut qemu = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(qemu.stdout.take().context("no pipe")?);
        let mut guest = Self { qemu, output, block_bytes, patterns: vec![0; BLOCKS] };
        guest.wait_for_prompt()?;
        Ok(guest)
    }

    /// Quiet commands print something only if they fail.
    fn wait_for_prompt(&mut self) -> Result {
        let mut text = Vec::new();
        self.output.read_until(b'>', &mut text)?;
        ensure!(text.trim_ascii() == b"qemu-io>", "QEMU reports: {}", String::from_utf8_lossy(&text));
        Ok(())
    }

    fn execute(&mut self, command: &str) -> Result {
        self.qemu.stdin.as_mut().context("no pipe")?.write_all(format!("{command}\n").as_bytes())?;
        self.wait_for_prompt()
    }

    /// Each block is verified before it is changed again, so no lost write can hide behind a later one.
    pub(crate) fn round(&mut self, random: &mut fastrand::Rng) -> Result {
        let block_bytes = self.block_bytes;
        let pairs = random.choose_multiple(0..BLOCKS / 2, QUEUE_DEPTH / 2);
        let blocks: Vec<usize> = pairs.into_iter().flat_map(|pair| [2 * pair, 2 * pair + 1]).collect();
        for block in &blocks {
            self.execute(&format!("aio_read -q -P {} {} {block_bytes}", self.patterns[*block], block * block_bytes))?;
        }
        self.execute("aio_flush")?;
        for block in blocks {
            let pattern = if random.u8(..8) == 0 { 0 } else { self.patterns[block] % 255 + 1 };
            let content = if pattern == 0 { "-z -u".to_owned() } else { format!("-P {pattern}") };
            self.execute(&format!("aio_write -q {content} {} {block_bytes}", block * block_bytes))?;
            self.patterns[block] = pattern;
        }
        // This waits for the requests, but sends no flush.
        self.execute("aio_flush")
    }

    pub(crate) fn finish(mut self, image: &Path) -> Result {
        ensure!(self.qemu.wait()?.success());
        let raw = if is_qcow2(image) { image.with_extension("converted") } else { image.to_owned() };
        if is_qcow2(image) {
            tool("qemu-img", &["check", &image.to_string_lossy()])?;
            tool("qemu-img", &["convert", &image.to_string_lossy(), &raw.to_string_lossy()])?;
        }
        let data = fs::read(raw)?;
        let wrong =
            data.chunks(self.block_bytes).zip(&self.patterns).filter(|(block, pattern)| block.iter().any(|byte| byte != *pattern)).count();
        ensure!(wrong == 0 && data.len() == BLOCKS * self.block_bytes, "{wrong} wrong blocks in {}", image.display());
        Ok(())
    }
}

/// Restarts the daemon of host 0 in the round with this number.
type Restart<'a> = &'a dyn Fn(&Cluster, usize) -> Result;

fn restart_and_snapshot(cluster: &Cluster, restarts: usize, restart: Restart<'_>) -> Result {
    for round in 0..restarts {
        let image = cluster.path(round % 2, ENGINES[round % 3]).display().to_string();
        cluster.luna(&["snapshot", &image, "--name", &round.to_string()])?.ok("snapshot")?;
        if round >= 6 {
            fs::remove_file(format!("{image}@{}", round - 6))?;
        }
        restart(cluster, round).with_context(|| format!("restart {round}"))?;
    }
    Ok(())
}

/// Tries to lock the images on the other host until `is_over`. Returns the number of attempts.
fn rival(cluster: &Cluster, is_over: &AtomicBool) -> Result<u64> {
    let mut attempts = 0;
    for engine in ENGINES.iter().cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
        let image = cluster.path(1, engine);
        // QEMU holds this byte while it may write.
        ensure!(!file_lock(&direct(&image)?, Mode::Exclusive, (101, 1))?, "another host has got the lock of {engine}");
        std::thread::sleep(Duration::from_millis(20));
        attempts += 1;
    }
    Ok(attempts)
}

fn restart_under_qemu(restarts: usize) -> Result {
    let cluster = Cluster::with("rs-qemu", Setup { time_limit: Duration::from_secs(300 + 3 * restarts as u64), ..two_hosts() })?;
    run_under_qemu(cluster, restarts, &|cluster, _| restart(cluster, 0).map(drop))
}

pub(crate) fn run_under_qemu(cluster: Cluster, restarts: usize, restart: Restart<'_>) -> Result {
    let mut guests = ENGINES.iter().map(|engine| Guest::start(&cluster.path(0, engine), engine)).collect::<Result<Vec<_>>>()?;
    let is_over = &AtomicBool::new(false);
    let work = |guest: &mut Guest, seed| {
        let mut random = fastrand::Rng::with_seed(seed);
        (0..).take_while(|_| !is_over.load(Ordering::Relaxed)).map(|_| guest.round(&mut random).map(|()| 1)).sum::<Result<u64>>()
    };
    let counts = std::thread::scope(|scope| {
        let mut threads: Vec<_> = guests.iter_mut().zip(0..).map(|(guest, seed)| scope.spawn(move || work(guest, seed))).collect();
        threads.push(scope.spawn(|| rival(&cluster, is_over)));
        let restarted = restart_and_snapshot(&cluster, restarts, restart);
        is_over.store(true, Ordering::Relaxed);
        restarted.and(threads.into_iter().map(|thread| thread.join().expect("no panic")).collect::<Result<Vec<_>>>())
    })?;
    println!("{restarts} restarts; rounds of {QUEUE_DEPTH} verified writes with {ENGINES:?}, and refused rivals: {counts:?}");
    ensure!(counts.iter().all(|count| *count > 0));
    guests.into_iter().zip(ENGINES).try_for_each(|(guest, engine)| guest.finish(&cluster.path(1, engine)))?;
    cluster.finish()
}

#[test]
fn qemu_keeps_its_data_and_its_locks() -> Result {
    restart_under_qemu(15)
}

#[test]
#[ignore = "takes several minutes: make test-release"]
fn qemu_survives_a_thousand_restarts() -> Result {
    restart_under_qemu(1000)
}

#[test]
#[ignore = "prints times: make bench-micro"]
fn the_pause_of_a_restart_with_100_open_images() -> Result {
    let cluster = Cluster::with("rs-pause", Setup { delay: "1ms", ..Setup::default() })?;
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
            restart(&cluster, 0)
        };
        let restarts = scope.spawn(move || (0..20).map(after_writes).collect::<Result<Vec<_>>>());
        for image in images.iter().cycle().take_while(|_| !restarts.is_finished()) {
            let begun = std::time::Instant::now();
            image.write_all_at(block.bytes(), fastrand::u64(..16_384) * 4096)?;
            longest_write = longest_write.max(begun.elapsed());
        }
        restarts.join().expect("no panic")
    })?;
    pauses.sort_unstable();
    println!("pause in 20 restarts: median {} ms, at most {} ms; slowest allocating write: {longest_write:.0?}", pauses[10], pauses[19]);
    drop(images);
    cluster.finish()
}

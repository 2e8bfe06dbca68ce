//! `luna freeze` with real mounts: what a frozen volume contains, that it does not change, and every way in which a freeze can end.

use anyhow::{Context, ensure};
use luna_format::{BLOCK_BYTES, Block, superblock};
use luna_tests::{Cluster, Kind, Output, Result, Server, Setup, have, io, luna_bin, tool, wait_until};
use rustix::fs::FallocateFlags;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::{
    ffi::OsString,
    fs::{self, File},
    io::{BufRead, BufReader, Read, Write},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};
use vmap::{Extent, MapMut};

const LUN_BYTES: u64 = 128 << 20;
/// Only reached if a test fails.
const TIMEOUT: Duration = Duration::from_mins(2);
/// Longer than the interval of the background write-back.
const OBSERVATION: Duration = Duration::from_millis(1200);
const NOT_HELD: i32 = 124;
const IMAGE_BLOCKS: u64 = 64;
const LOG_RECORD_BYTES: usize = 1000;

fn cluster(name: &str, hosts: usize) -> Result<Cluster> {
    Cluster::with(name, Setup { bytes: LUN_BYTES, slots: 4, hosts, options: "discard", ..Setup::default() })
}

fn freeze(cluster: &Cluster, host: usize, arguments: &[&str]) -> Result<Output> {
    cluster.luna(&[&["freeze", &cluster.hosts[host].dir.display().to_string()], arguments].concat())
}

/// A `luna freeze` whose command runs until the test ends it.
struct Frozen {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl Frozen {
    /// Freezes with the longest time limit.
    fn begin(cluster: &Cluster, host: usize) -> Result<Self> {
        Self::with_limit(cluster, host, "60s")
    }

    fn with_limit(cluster: &Cluster, host: usize, limit: &str) -> Result<Self> {
        let mut command = Command::new(luna_bin());
        command.arg("freeze").arg(&cluster.hosts[host].dir).args(["--timeout", limit, "--json", "--", "sh", "-c", "echo frozen; exec cat"]);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut output = BufReader::new(process.stdout.take().context("a pipe")?);
        let mut line = String::new();
        output.read_line(&mut line)?;
        ensure!(line == "frozen\n", "the command has not started: {line}");
        Ok(Self { process, output })
    }

    fn signal(&self, signal: Signal) -> Result {
        Ok(kill_process(Pid::from_child(&self.process), signal)?)
    }

    /// Ends the command. Returns the result of `luna freeze`, with its exit status as `exit`.
    fn end(mut self) -> Result<Value> {
        let status = self.process.wait()?;
        let mut text = String::new();
        self.output.read_to_string(&mut text)?;
        let mut result: Value = serde_json::from_str(&text).unwrap_or_default();
        result["exit"] = status.code().into();
        Ok(result)
    }

    fn expect_held(self) -> Result {
        let result = self.end()?;
        ensure!(result["exit"] == 0 && result["held"] == true, "{result}");
        Ok(())
    }

    fn expect_broken(self, exit: i32, reason: &str) -> Result {
        let result = self.end()?;
        ensure!(result["exit"] == exit && result["held"] == false && result["reason"].to_string().contains(reason), "{result}");
        Ok(())
    }
}

/// Waits for a write on `host`, and checks that something other than the time limit has thawed it.
fn expect_early_thaw(cluster: &Cluster, host: usize) -> Result {
    wait_until("the thaw", TIMEOUT, || cluster.ask_status(host).is_ok_and(|status| status.freeze.is_none()))?;
    fs::write(cluster.path(host, "after"), "thawed")?;
    let log = fs::read_to_string(cluster.dir.join(format!("{}.log", cluster.hosts[host].name)))?;
    ensure!(!log.contains("time limit of 60 s"), "{log}");
    Ok(())
}

/// The journals and allocation groups of a LUN. The cluster area lies before them.
fn content(lun: &Path) -> Result<Vec<u8>> {
    let mut bytes = fs::read(lun)?;
    let (_, _, sb) = superblock::read(&Block::from_slice(&bytes[..BLOCK_BYTES]).context("a block")?, 0)?;
    bytes[..sb.journal_start as usize * BLOCK_BYTES].fill(0);
    Ok(bytes)
}

fn expect_unchanged(luns: &[PathBuf], meanwhile: impl FnOnce() -> Result) -> Result {
    let before: Vec<_> = luns.iter().map(|lun| content(lun)).collect::<Result<_>>()?;
    meanwhile()?;
    std::thread::sleep(OBSERVATION);
    for (lun, before) in luns.iter().zip(before) {
        let changed = content(lun)?.chunks(BLOCK_BYTES).zip(before.chunks(BLOCK_BYTES)).position(|(now, then)| now != then);
        ensure!(changed.is_none(), "block {changed:?} of {} has changed during the freeze", lun.display());
    }
    Ok(())
}

fn copy_sparse(from: &Path, to: &Path) -> Result {
    tool("cp", &["--sparse=always".as_ref(), from.as_os_str(), to.as_os_str()]).map(drop)
}

/// Applications on one host that never call fsync. Each counts the steps that have returned.
#[derive(Default)]
struct Writers {
    overwrites: AtomicU64,
    appends: AtomicU64,
    replacements: AtomicU64,
}

impl Writers {
    fn counts(&self) -> [u64; 3] {
        [&self.overwrites, &self.appends, &self.replacements].map(|count| count.load(Ordering::SeqCst))
    }

    fn repeat(count: &AtomicU64, stop: &AtomicBool, mut step: impl FnMut(u64) -> Result) -> Result {
        while !stop.load(Ordering::SeqCst) {
            step(count.load(Ordering::SeqCst))?;
            count.fetch_add(1, Ordering::SeqCst);
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    fn overwrite(&self, dir: &Path, stop: &AtomicBool) -> Result {
        let image = io::direct(&dir.join("image"))?;
        Self::repeat(&self.overwrites, stop, |n| Ok(image.write_all_at(io::Aligned::pattern(4096, n).bytes(), n % IMAGE_BLOCKS * 4096)?))
    }

    fn append(&self, dir: &Path, stop: &AtomicBool) -> Result {
        let mut log = File::create(dir.join("log"))?;
        Self::repeat(&self.appends, stop, |n| Ok(log.write_all(&[n as u8; LOG_RECORD_BYTES])?))
    }

    /// Keeps the allocator, the reaper and discards busy.
    fn replace(&self, dir: &Path, stop: &AtomicBool) -> Result {
        Self::repeat(&self.replacements, stop, |n| {
            let file = File::create(dir.join("new"))?;
            file.write_all_at(&[n as u8; 16384], 0)?;
            rustix::fs::fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 4096, 8192)?;
            Ok(fs::rename(dir.join("new"), dir.join("replaced"))?)
        })
    }

    /// Checks that `dir` has the overwrites and appends that had returned.
    fn expect_in(dir: &Path, [overwrites, appends, _]: [u64; 3]) -> Result {
        let image = File::open(dir.join("image"))?;
        // The block of the next write may have either content.
        for n in overwrites - IMAGE_BLOCKS + 1..overwrites {
            io::expect(&image, n % IMAGE_BLOCKS * 4096, 4096, n, "an overwrite")?;
        }
        let log: Vec<u8> = (0..appends).flat_map(|n| [n as u8; LOG_RECORD_BYTES]).collect();
        ensure!(fs::read(dir.join("log"))?.starts_with(&log), "appends are missing in {}", dir.display());
        Ok(())
    }
}

/// Runs `test` while every host has writers, none of which may get an error.
fn with_writers<T>(cluster: &Cluster, test: impl FnOnce(&[Writers]) -> Result<T>) -> Result<T> {
    let writers: Vec<Writers> = cluster.hosts.iter().map(|_| Writers::default()).collect();
    let dirs: Vec<PathBuf> = cluster.hosts.iter().map(|host| host.path(&host.name)).collect();
    dirs.iter().try_for_each(fs::create_dir)?;
    let stop = &AtomicBool::new(false);
    let all_pass =
        |marks: &[[u64; 3]]| writers.iter().zip(marks).all(|(host, mark)| host.counts().iter().zip(mark).all(|(n, mark)| n > mark));
    std::thread::scope(|scope| {
        let rescue = cluster.rescue();
        let mut threads = Vec::new();
        for (host, dir) in writers.iter().zip(&dirs) {
            threads.extend([Writers::overwrite, Writers::append, Writers::replace].map(|work| scope.spawn(move || work(host, dir, stop))));
        }
        wait_until("the writers", TIMEOUT, || all_pass(&vec![[IMAGE_BLOCKS, 10, 2]; writers.len()]))?;
        let result = test(&writers)?;
        let at_thaw: Vec<_> = writers.iter().map(Writers::counts).collect();
        wait_until("the writers resume", TIMEOUT, || all_pass(&at_thaw))?;
        stop.store(true, Ordering::SeqCst);
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic"))?;
        rescue.disarm();
        Ok(result)
    })
}

#[test]
fn a_frozen_volume_does_not_change_and_its_copy_has_every_write() -> Result {
    let mut cluster = cluster("freeze-copy", 3)?;
    let copy = cluster.dir.join("copy.img");
    let mapped = io::buffered(&cluster.path(1, "mapped"))?;
    mapped.set_len(1 << 20)?;
    let mut map: MapMut = MapMut::with_options().len(Extent::Exact(1 << 20)).map(&mapped).map_err(std::io::Error::other)?;
    // Every child process would close its copy of the descriptor, which makes the kernel write the pages back.
    drop(mapped);
    let counts = with_writers(&cluster, |writers| {
        map[70_000..70_100].fill(5);
        let frozen = Frozen::begin(&cluster, 0)?;
        let counts: Vec<_> = writers.iter().map(Writers::counts).collect();
        expect_unchanged(&[cluster.lun_file()], || {
            copy_sparse(&cluster.lun_file(), &copy)?;
            // Each host reads the files of another one, which must release its locks for that.
            (0..3).try_for_each(|n| Writers::expect_in(&cluster.path((n + 1) % 3, &cluster.hosts[n].name), counts[n]))
        })?;
        let status = cluster.luna(&["status".as_ref(), cluster.hosts[2].dir.as_os_str()])?.ok("status")?.out;
        ensure!(status.contains("\nfrozen    by host-a for "), "{status}");
        frozen.expect_held()?;
        Ok(counts)
    })?;
    drop(map);
    let events = cluster.luna(&["events", &cluster.lun()])?.ok("events")?.out;
    ensure!(events.contains("host-a froze the volume and thawed it after") && !events.contains("evicted"), "{events}");
    cluster.umount_all()?;
    cluster.fsck()?;

    cluster.server = None;
    copy_sparse(&copy, &cluster.lun_file())?;
    cluster.start_server()?;
    cluster.fsck()?;
    cluster.mount(0)?;
    (0..3).try_for_each(|n| Writers::expect_in(&cluster.path(0, &cluster.hosts[n].name), counts[n]))?;
    ensure!(fs::read(cluster.path(0, "mapped"))?[70_000..70_100] == [5; 100], "the mapped page is not in the copy");
    cluster.finish()
}

#[test]
fn without_a_command_it_makes_the_files_of_another_host_durable() -> Result {
    let mut cluster = cluster("freeze-sync", 2)?;
    let data = io::Aligned::pattern(300_000, 1);
    let mut file = File::create(cluster.path(1, "seed.iso"))?;
    file.write_all(data.bytes())?;
    freeze(&cluster, 0, &[])?.ok("luna freeze")?;
    cluster.kill(1)?;
    drop(file);
    ensure!(fs::read(cluster.path(0, "seed.iso"))? == data.bytes(), "the file is incomplete");
    cluster.finish()
}

#[test]
fn the_exit_status_tells_whether_the_snapshot_can_be_trusted() -> Result {
    let cluster = cluster("freeze-status", 2)?;
    ensure!(freeze(&cluster, 0, &["--timeout", "60s", "--", "sh", "-c", "exit 7"])?.code == 7);

    let file = cluster.path(1, "written").display().to_string();
    // The limit must also cover the flush of both hosts, or the command would not be run.
    let late = freeze(&cluster, 0, &["--timeout", "10s", "--", "touch", &file])?;
    ensure!(late.code == NOT_HELD && late.err.contains("the time limit of 10 s expired") && Path::new(&file).exists(), "{late:?}");

    let frozen = Frozen::begin(&cluster, 1)?;
    for host in 0..2 {
        let second = freeze(&cluster, host, &["--", "echo", "ran"])?;
        ensure!(second.code == 1 && second.out.is_empty() && second.err.contains("already frozen by host-b"), "{second:?}");
    }
    frozen.expect_held()?;

    let frozen = Frozen::begin(&cluster, 0)?;
    frozen.signal(Signal::INT)?;
    expect_early_thaw(&cluster, 1)?;
    frozen.expect_broken(130, "interrupted")?;

    let frozen = Frozen::begin(&cluster, 0)?;
    frozen.signal(Signal::KILL)?;
    (0..2).try_for_each(|host| expect_early_thaw(&cluster, host))?;
    frozen.end()?;
    cluster.finish()
}

/// The IDs of the threads that perform the steps of a freeze on `host`. While the volume is frozen, only the one that thaws is left.
fn freeze_threads(cluster: &Cluster, host: usize) -> Result<Vec<OsString>> {
    let tasks = fs::read_dir(format!("/proc/{}/task", cluster.daemon_pid(host)?))?;
    let is_of_freeze = |task: &fs::DirEntry| fs::read_to_string(task.path().join("comm")).is_ok_and(|name| name == "luna-freeze\n");
    Ok(tasks.flatten().filter(is_of_freeze).map(|task| task.file_name()).collect())
}

/// A command that writes to the volume ends right after the thaw, and may ask for the verdict before the thread that has thawed runs again.
#[test]
fn the_verdict_names_the_time_limit_although_the_thaw_is_slow() -> Result {
    if !have("strace") {
        luna_prerequisite::missing("strace", luna_prerequisite::RUN_SETUP);
        return Ok(());
    }
    let cluster = cluster("freeze-slow-thaw", 1)?;
    let frozen = Frozen::with_limit(&cluster, 0, "15s")?;
    wait_until("the end of the steps", TIMEOUT, || freeze_threads(&cluster, 0).is_ok_and(|threads| threads.len() <= 1))?;
    let thread = freeze_threads(&cluster, 0)?.pop().context("the volume is already thawed")?;
    // The thread pauses whenever it has woken another one. strace exits with it.
    let delay = ["-qq", "-o", "/dev/null", "-e", "trace=futex", "-e", "inject=futex:delay_exit=1s", "-p"];
    let mut strace = Command::new("strace").args(delay).arg(thread).spawn()?;
    wait_until("the next freeze", TIMEOUT, || freeze(&cluster, 0, &["--", "true"]).is_ok_and(|next| next.code == 0))?;
    frozen.expect_broken(NOT_HELD, "the time limit of 15 s expired")?;
    ensure!(strace.wait()?.success(), "strace has failed");
    cluster.finish()
}

#[test]
fn an_unmount_waits_for_the_thaw() -> Result {
    let cluster = cluster("freeze-umount", 2)?;
    let frozen = Frozen::begin(&cluster, 0)?;
    std::thread::scope(|scope| {
        let cluster = &cluster;
        let unmounts = [0, 1].map(|host| scope.spawn(move || cluster.umount(host)));
        wait_until("the mounts are detached", TIMEOUT, || !cluster.is_mounted(0) && !cluster.is_mounted(1))?;
        expect_unchanged(&[cluster.lun_file()], || Ok(()))?;
        frozen.expect_held()?;
        unmounts.into_iter().try_for_each(|thread| thread.join().expect("no panic"))
    })?;
    cluster.finish()
}

#[test]
fn a_host_that_joins_or_fails_ends_the_freeze() -> Result {
    let mut cluster = cluster("freeze-members", 2)?;
    let frozen = Frozen::begin(&cluster, 0)?;
    cluster.add_host()?;
    cluster.mount(2)?;
    frozen.expect_broken(NOT_HELD, "host-c joined")?;

    // The command ends before anybody has noticed the failure.
    let frozen = Frozen::begin(&cluster, 0)?;
    cluster.kill(2)?;
    frozen.expect_broken(NOT_HELD, "host-c")?;
    wait_until("the recovery", TIMEOUT, || cluster.members(0) == Some(2) && cluster.members(1) == Some(2))?;

    let frozen = Frozen::begin(&cluster, 0)?;
    cluster.kill(0)?;
    expect_early_thaw(&cluster, 1)?;
    frozen.expect_broken(NOT_HELD, "has exited")?;
    cluster.finish()
}

#[test]
fn a_move_between_luns_pauses_and_their_separate_copies_are_consistent() -> Result {
    let mut cluster = cluster("freeze-move", 2)?;
    let luns = [cluster.lun_file(), cluster.dir.join("second.img")];
    File::create(&luns[1])?.set_len(2 * LUN_BYTES)?;
    let serve = |delay| Server::start(Kind::Luna, &luns[1], &luns[1].with_extension("sock"), &luns[1].with_extension("log"), delay);
    // The delay keeps the move running for some seconds.
    let second = serve("8ms,1ms")?;
    let data = io::Aligned::pattern(24 << 20, 1);
    fs::write(cluster.path(0, "data"), data.bytes())?;
    let dir = cluster.hosts[1].dir.display().to_string();
    let is_copying = || fs::metadata(&luns[1]).is_ok_and(|meta| meta.blocks() > 4096);
    std::thread::scope(|scope| {
        let rescue = cluster.rescue();
        let mover = scope.spawn(|| cluster.luna(&["volume", "replace", &dir, "0", &second.lun])?.ok("luna volume replace"));
        wait_until("the move", TIMEOUT, || mover.is_finished() || is_copying())?;
        let frozen = Frozen::begin(&cluster, 0)?;
        ensure!(!mover.is_finished(), "the move was over before the freeze: {:?}", mover.join());
        expect_unchanged(&luns, || copy_sparse(&luns[0], &luns[0].with_extension("copy")))?;
        copy_sparse(&luns[1], &luns[1].with_extension("copy"))?;
        frozen.expect_held()?;
        mover.join().expect("no panic")?;
        rescue.disarm();
        anyhow::Ok(())
    })?;
    cluster.umount_all()?;

    drop(second);
    cluster.server = None;
    luns.iter().try_for_each(|lun| copy_sparse(&lun.with_extension("copy"), lun))?;
    cluster.start_server()?;
    let _second = serve("")?;
    cluster.fsck()?;
    cluster.mount(0)?;
    ensure!(fs::read(cluster.path(0, "data"))? == data.bytes(), "the copy has other data");
    cluster.umount_all()?;
    cluster.discard();
    Ok(())
}

//! The memory of the daemon and of fsck follows what they have to hold.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, luna_bin, run, wait_until, wreck};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

const MIB: u64 = 1 << 20;

/// A size in `/proc/PID/FILE`, in bytes.
fn proc_bytes(pid: i32, file: &str, key: &str) -> Result<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}"))?;
    let line = text.lines().find_map(|line| line.strip_prefix(key)).with_context(|| format!("no {key} in {text}"))?;
    Ok(line.trim_end_matches("kB").trim().parse::<u64>()? << 10)
}

#[test]
fn the_daemon_returns_freed_memory_and_keeps_the_rest_locked() -> Result {
    let c = Cluster::with("memory", Setup { hosts: 1, ..Setup::default() })?;
    let pid = c.daemon_pid(0)?;
    let anonymous = || proc_bytes(pid, "status", "RssAnon:");
    let at_start = anonymous()?;
    ensure!(at_start < 48 * MIB, "a new daemon has {at_start} bytes of anonymous memory");
    // Short appends to open files stay in the daemon's buffers for a moment.
    let mut files = Vec::new();
    let mut peak = 0;
    while files.len() < 512 && peak < at_start + 64 * MIB {
        let file = File::create(c.path(0, files.len().to_string()))?;
        file.write_all_at(&vec![1; 900 << 10], 0)?;
        files.push(file);
        peak = peak.max(anonymous()?);
    }
    ensure!(peak > at_start + 24 * MIB, "the load has raised the memory only from {at_start} to {peak} bytes");
    drop(files);
    let goal = at_start + (peak - at_start) / 2;
    wait_until("the daemon returns its memory", Duration::from_mins(1), || anonymous().is_ok_and(|bytes| bytes < goal))
        .with_context(|| format!("{at_start} bytes at the start, {peak} at the peak, {:?} now", anonymous()))?;
    ensure!(proc_bytes(pid, "smaps_rollup", "AnonHugePages:")? <= 4 * MIB, "the heap has huge pages");
    let maps = fs::read_to_string(format!("/proc/{pid}/smaps"))?;
    let unlocked = maps.lines().find(|line| line.starts_with("VmFlags:") && line.contains(" wr ") && !line.contains(" lo "));
    ensure!(unlocked.is_none(), "a writable mapping is not locked: {unlocked:?}");
    c.finish()
}

#[test]
fn idle_lanes_return_their_memory() -> Result {
    let c = Cluster::with("lane-memory", Setup { hosts: 1, options: "lanes=8", ..Setup::default() })?;
    let pid = c.daemon_pid(0)?;
    let anonymous = || -> Result<u64> {
        let counters = c.status(0)?["counters"].take();
        let cached = ["extent", "metadata", "write"].map(|cache| counters[format!("cache_{cache}_bytes")].as_u64());
        let cached: u64 = cached.into_iter().sum::<Option<_>>().context("the sizes of the caches")?;
        Ok(proc_bytes(pid, "status", "RssAnon:")?.saturating_sub(cached))
    };
    let at_start = anonymous()?;
    let home = c.path(0, "vm");
    let create_images = |thread: usize| -> Result {
        for round in 0..8 {
            let dir = home.join(format!("{thread}-{round}"));
            fs::create_dir_all(&dir)?;
            let mut snapshot = vec!["snapshot".into()];
            for number in 0..20 {
                let image = dir.join(format!("{number}.raw"));
                File::create(&image)?.write_all_at(&vec![1; 4096 << (number % 7)], number * MIB)?;
                snapshot.push(image);
            }
            c.luna(&snapshot)?.ok("snapshot")?;
            fs::remove_dir_all(dir)?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..4).map(|thread| scope.spawn(move || create_images(thread))));
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic"))
    })?;
    let peak = anonymous()?;
    let is_small = || anonymous().is_ok_and(|bytes| bytes < at_start + 20 * MIB);
    let waited = wait_until("the daemon returns its memory", Duration::from_mins(1), is_small);
    eprintln!("{at_start} bytes at the start, {peak} after the load, {:?} now", anonymous());
    waited?;
    c.finish()
}

#[test]
fn fsck_needs_little_memory_for_free_and_preallocated_space() -> Result {
    let c = Cluster::with("fsck-memory", Setup { hosts: 1, bytes: 2 << 40, ..Setup::default() })?;
    let image = File::create(c.path(0, "thick.raw"))?;
    rustix::fs::fallocate(image, rustix::fs::FallocateFlags::empty(), 0, 100 << 30)?;
    c.umount_all()?;
    wreck(&c.lun(), "G02")?;
    for (mode, status) in [("-n", "4"), ("-y", "1")] {
        // getrusage(2) would include the children of other tests in this process.
        let measure = "import resource, subprocess, sys; assert subprocess.call(sys.argv[2:], stdout=sys.stderr) == int(sys.argv[1]); \
                       print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)";
        let peak_kib = run("python3", &["-c", measure, status, &luna_bin().display().to_string(), "fsck", mode, &c.lun()])?.ok("fsck")?.out;
        ensure!(peak_kib.trim().parse::<u64>()? << 10 < 96 * MIB, "fsck {mode} of 2 TiB has needed {peak_kib} KiB");
    }
    c.discard();
    Ok(())
}

//! `luna fsck -n` on a volume that three hosts are changing must find all damage, and nothing else.

use anyhow::{Context, anyhow, ensure};
use luna_tests::{Cluster, Result, Setup, wreck};
use std::{
    fs, io,
    path::Path,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

/// Accepts `ENOENT`, for a name that another host may have removed or that no round has created yet.
fn allow_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
}

/// Creates, renames, links and removes names, and writes files, for at least one round and until `stop` is true. All hosts share one
/// directory, and each host has one of its own.
fn churn(dir: &Path, host: usize, stop: &AtomicBool, rounds: &AtomicU64) -> Result {
    let own = dir.join(format!("own{host}"));
    let shared = |n: usize| dir.join(format!("shared/b{}", n % 17));
    for n in 0.. {
        let file = own.join(format!("a{}", n % 40));
        let subdir = own.join(format!("d{}", n % 7));
        allow_missing(fs::remove_file(&file)).context("unlink")?;
        fs::write(&file, vec![n as u8; n % 9 * 1000]).context("write")?;
        fs::rename(&file, shared(n)).context("rename to the shared directory")?;
        allow_missing(fs::hard_link(shared(n), &file)).context("link from the shared directory")?;
        fs::create_dir(&subdir).context("mkdir")?;
        allow_missing(fs::remove_file(shared(n + 8))).context("unlink in the shared directory")?;
        fs::remove_dir(&subdir).context("rmdir")?;
        rounds.fetch_add(1, Ordering::Relaxed);
        if stop.load(Ordering::Relaxed) {
            break;
        }
    }
    Ok(())
}

/// Runs the check `times` times under load. Returns the exit status and output of each run.
fn checks_under_load(c: &Cluster, times: usize) -> Result<Vec<(i32, String)>> {
    let (stop, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|s| {
        let stop = &stop;
        let rounds = &rounds;
        let workers: Vec<_> = c.hosts.iter().enumerate().map(|(host, h)| s.spawn(move || churn(&h.dir, host, stop, rounds))).collect();
        let look = |_| {
            let before = rounds.load(Ordering::Relaxed);
            let out = c.luna(&["fsck", "-n", &c.lun()])?;
            println!("{} rounds meanwhile: {}{}", rounds.load(Ordering::Relaxed) - before, out.out.trim(), out.err.trim());
            Ok((out.code, out.out + &out.err))
        };
        let all = (0..times).map(look).collect();
        stop.store(true, Ordering::Relaxed);
        for (host, worker) in workers.into_iter().enumerate() {
            worker.join().map_err(|_| anyhow!("a worker panicked"))?.with_context(|| format!("the load on host {host}"))?;
        }
        all
    })
}

#[test]
fn a_check_of_a_mounted_volume_finds_what_is_wrong_and_nothing_else() -> Result {
    let c = Cluster::with("live-check", Setup { bytes: 1 << 30, slots: 4, ..Setup::default() })?;
    fs::create_dir(c.path(0, "shared"))?;
    for (n, h) in c.hosts.iter().enumerate() {
        fs::create_dir(h.dir.join(format!("own{n}")))?;
    }
    for (code, text) in checks_under_load(&c, 6)? {
        ensure!(code == 0, "an undamaged volume: {code} {text}");
        ensure!(!text.contains("changes in progress"), "the check must not report changes during its run: {text}");
    }
    for n in 0..3 {
        c.umount(n)?;
    }
    wreck(&c.lun(), "U03")?;
    for n in 0..3 {
        c.mount(n)?;
    }
    for (code, text) in checks_under_load(&c, 3)? {
        let wrong = |l: &&str| matches!(l.split(' ').nth(1), Some("error" | "minor"));
        let others: Vec<&str> = text.lines().filter(wrong).filter(|l| !l.starts_with("U03 ")).collect();
        ensure!(code == 4 && text.contains("U03 ") && others.is_empty(), "blocks without an owner: {code} {text}");
    }
    for n in 0..3 {
        c.umount(n)?;
    }
    let out = c.luna(&["fsck", "-y", &c.lun()])?;
    ensure!(out.code == 1, "repaired afterwards: {} {}{}", out.code, out.out, out.err);
    c.finish()
}

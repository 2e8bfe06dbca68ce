//! `luna mkfs --force --force` on a volume that is in use: its hosts are evicted first, and none of their writes may reach the new
//! volume.

use anyhow::ensure;
use luna_tests::{Cluster, Result, Setup, run, wait_until};
use rustix::process::Signal;
use std::{fs, thread, time::Duration};

#[test]
fn a_volume_is_destroyed_under_its_hosts() -> Result {
    let c = Cluster::with("reformat", Setup { bytes: 1 << 30, slots: 4, ..Setup::default() })?;
    let lun = c.lun();
    for how in [&["mkfs", "--yes", &lun][..], &["mkfs", "--yes", "--force", &lun]] {
        let out = c.luna(how)?;
        ensure!(out.code == 1 && out.err.contains("nothing was written"), "{how:?} ended with {}: {}", out.code, out.err);
    }
    let work = |n: usize| {
        let rounds = (0..).map(|k| fs::write(c.path(n, format!("f{n}-{}", k % 50)), vec![k as u8; 20_000]));
        rounds.take_while(std::result::Result::is_ok).count()
    };
    thread::scope(|s| -> Result {
        let workers = [s.spawn(|| work(0)), s.spawn(|| work(1))];
        for n in 0..2 {
            wait_until("the programs work", Duration::from_secs(20), || c.path(2, format!("f{n}-9")).exists())?;
        }
        // This host is stopped during mkfs, and continues when the LUN has another volume.
        c.signal(2, Signal::STOP)?;
        let made = c.luna(&["mkfs", "--yes", "-f", "-f", "-L", "new", &lun]);
        let before = c.lun_file().with_extension("before");
        run("cp", &[c.lun_file().as_os_str(), before.as_os_str()])?.ok("cp")?;
        c.signal(2, Signal::CONT)?;
        let out = made?.ok("mkfs")?;
        ensure!(out.err.contains("mounted right now by"), "mkfs does not name the evicted hosts: {}", out.err);
        for worker in workers {
            ensure!(worker.join().is_ok_and(|files| files > 9), "a program continued without an error");
        }
        ensure!(fs::write(c.path(2, "after"), "x").is_err(), "the stopped host continued without an error");
        thread::sleep(Duration::from_secs(3));
        let changed = run("cmp", &["-l".as_ref(), before.as_os_str(), c.lun_file().as_os_str()])?;
        ensure!(changed.out.is_empty(), "a host wrote to the new volume: {}", changed.out.lines().take(9).collect::<Vec<_>>().join(", "));
        changed.ok("cmp")?;
        Ok(())
    })?;
    let status = c.luna(&["status", &c.hosts[0].dir.display().to_string()])?.ok("status")?.out;
    ensure!(
        status.starts_with("STOPPED") && status.contains("was evicted") && status.contains("luna umount"),
        "the status must show the reason and the next steps: {status}"
    );
    for n in 0..3 {
        c.umount(n)?;
        c.mount(n)?;
        ensure!(fs::read_dir(&c.hosts[n].dir)?.all(|e| e.is_ok_and(|e| e.file_name() == "lost+found")), "the new volume is not empty");
    }
    c.finish()
}

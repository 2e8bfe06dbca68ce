//! Two versions on one LUN: hosts are upgraded one by one, and downgraded again, while all of them work.
//!
//! The other version is the release named in `tests/previous-release`. `tests/earlier.sh` builds it before the tests run.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, load::SyncedSteps, luna_bin, run, wait_until};
use std::{
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

/// A program that works on one host between two mounts.
struct Worker {
    who: String,
    synced: SyncedSteps,
    stop: AtomicBool,
}

impl Worker {
    fn new(host: usize, round: usize) -> Self {
        Self { who: format!("h{host}r{round}"), synced: SyncedSteps::new(), stop: AtomicBool::new(false) }
    }
}

/// The binary of the previous release. `None`: it is missing, and the test may be skipped.
pub(crate) fn previous_release() -> Option<PathBuf> {
    let binary = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/earlier/luna");
    if !binary.exists() {
        luna_prerequisite::missing("the previous release in target/earlier", "run tests/earlier.sh");
        return None;
    }
    Some(binary)
}

/// Each host gets the other version while the others continue. Some hosts are killed instead of unmounted, and are recovered by hosts
/// with both versions. At the end, all synced changes are there.
#[test]
fn hosts_are_upgraded_and_taken_back_under_load() -> Result {
    let Some(old) = previous_release() else { return Ok(()) };
    let mut c = Cluster::without_volume("upgrade", Setup { bytes: 4 << 30, time_limit: Duration::from_secs(280), ..Setup::default() })?;
    run(&old.display().to_string(), &["mkfs", &c.lun(), "--slots", "8", "--yes"])?.ok("mkfs of the earlier version")?;
    for n in 0..3 {
        c.add_host()?;
        c.mount_by(n, &old)?;
    }
    let (new, mut done): (_, Vec<Worker>) = (luna_bin(), Vec::new());
    let rounds =
        [(0, &new, false), (1, &new, true), (2, &new, false), (1, &old, false), (0, &old, true), (2, &old, false), (0, &new, false)];
    for (round, (host, version, dies)) in rounds.into_iter().enumerate() {
        let workers: Vec<Worker> = (0..3).map(|n| Worker::new(n, round)).collect();
        let rescue = c.rescue();
        std::thread::scope(|s| -> Result {
            for (n, w) in workers.iter().enumerate() {
                let dir = c.hosts[n].dir.clone();
                s.spawn(move || w.synced.work(&dir, &w.who, &w.stop));
            }
            let all_go_on = |but: Option<usize>| {
                let before: Vec<u64> = workers.iter().map(|w| w.synced.count()).collect();
                let goes = |n: usize| Some(n) == but || workers[n].synced.count() > before[n] + 3;
                wait_until("all hosts continue", Duration::from_secs(60), || (0..3).all(goes))
                    .with_context(|| format!("round {round}: {before:?}"))
            };
            let done = (|| -> Result {
                all_go_on(None)?;
                if dies {
                    c.kill(host)?;
                } else {
                    workers[host].stop.store(true, Ordering::SeqCst);
                    // The program may still be in its last step.
                    wait_until("unmounting", Duration::from_secs(30), || c.umount(host).is_ok())?;
                }
                all_go_on(Some(host))?;
                c.mount_by(host, version)?;
                all_go_on(Some(host))
            })();
            workers.iter().for_each(|w| w.stop.store(true, Ordering::SeqCst));
            done
        })?;
        rescue.disarm();
        done.extend(workers);
    }
    for (n, w) in done.iter().enumerate() {
        ensure!(w.synced.count() > 3, "{} did nothing", w.who);
        w.synced.check(&c.hosts[n % 3].dir, &w.who)?;
    }
    c.umount_all()?;
    run(&old.display().to_string(), &["fsck", "-n", &c.lun()])?.ok("fsck of the earlier version")?;
    c.finish()
}

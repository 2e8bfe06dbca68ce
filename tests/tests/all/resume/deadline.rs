//! A host resumes only for a limited time after its last heartbeat, and the other hosts say until when.

use super::kit::{UNLIMITED, crash, expect_end, hold_gap, mount_again, state, wait_for_decision, wait_for_recovery};
use super::luns::loop_device;
use crate::restart::kit::{Image, LIMIT, restart_with, two_hosts};
use crate::upgrade::previous_release;
use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, luna_bin, wait_until};
use rustix::process::Signal;
use std::time::{Duration, UNIX_EPOCH};

const TOO_LATE: &str = "so the VMs may have been started elsewhere";

fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

fn announced_deadline_ms(cluster: &Cluster, host: usize) -> Option<u64> {
    cluster.ask_status(host).ok()?.lost.first()?.resumes_until_ms
}

/// A daemon that is killed after a hang has crashed only just now. Without fencing, one that wakes up can even write another heartbeat.
#[test]
fn the_time_counts_from_the_last_heartbeat_whatever_ends_the_daemon() -> Result {
    for (can_fence, signal) in [(true, Signal::KILL), (true, Signal::CONT), (false, Signal::CONT)] {
        let cluster = Cluster::with("re-deadline", two_hosts())?;
        cluster.umount_all()?;
        let (device, _open) = loop_device(&cluster)?;
        let lun = if can_fence { cluster.lun() } else { device };
        for host in &cluster.hosts {
            let log = cluster.dir.join(format!("{}.log", host.name));
            let options = format!("resume,resume_within=20s,listen=127.0.0.1:0,name={},log={}", host.name, log.display());
            cluster.luna(&["mount", &lun, &host.dir.to_string_lossy(), "-o", &options])?.ok("mount")?;
        }
        wait_for_decision(&cluster)?;
        ensure!(state(&cluster)?.obstacle.is_none(), "{:?}", state(&cluster));
        cluster.evict_after_lease()?;
        cluster.signal(0, Signal::STOP)?;
        let stopped_ms = now_ms();
        wait_for_recovery(&cluster)?;
        std::thread::sleep(Duration::from_millis((stopped_ms + 21_000).saturating_sub(now_ms())));
        cluster.signal(0, signal)?;
        expect_end(&cluster, TOO_LATE)?;
        cluster.finish()?;
    }
    Ok(())
}

#[test]
fn the_other_hosts_say_until_when_a_failed_one_may_resume() -> Result {
    let cluster = Cluster::with("re-announce", Setup { hosts: 3, ..two_hosts() })?;
    cluster.umount(2)?;
    mount_again(&cluster, "resume,resume_within=30s", &[])?;
    let dir = cluster.hosts[1].dir.display().to_string();
    // The next heartbeat announces the limit.
    std::thread::sleep(Duration::from_secs(2));
    let crashed_ms = now_ms();
    hold_gap(&cluster, || {
        wait_for_recovery(&cluster)?;
        let deadline_ms = announced_deadline_ms(&cluster, 1).context("no deadline")?;
        ensure!((crashed_ms + 25_000..now_ms() + 30_000).contains(&deadline_ms), "{deadline_ms} for a crash at {crashed_ms}");
        let status = cluster.luna(&["status", &dir])?.out;
        ensure!(status.starts_with("RECOVERING") && status.contains("may still resume its VMs until"), "{status}");
        cluster.mount(2)?;
        ensure!(announced_deadline_ms(&cluster, 2) == Some(deadline_ms), "a host that has mounted later does not know it");
        wait_until("the warning has ended", LIMIT, || announced_deadline_ms(&cluster, 1).is_none())?;
        ensure!(now_ms() >= deadline_ms);
        Ok(())
    })?;
    expect_end(&cluster, TOO_LATE)?;
    cluster.finish()
}

#[test]
fn each_mode_has_its_limit_and_the_option_outlasts_a_downgrade() -> Result {
    let cluster = Cluster::with("re-limits", two_hosts())?;
    for (options, seconds) in
        [("resume=auto", 30), ("resume=auto,resume_within=2min", 120), ("resume", 600), ("resume_within=90,resume", 90)]
    {
        mount_again(&cluster, options, &[UNLIMITED])?;
        ensure!(state(&cluster)?.within_seconds == seconds, "{options}: {:?}", state(&cluster));
    }
    let mut image = Image::create(&cluster)?;
    for program in previous_release().into_iter().chain([luna_bin()]) {
        restart_with(&cluster, &program)?.ok("restart")?;
    }
    cluster.record_serving_pid(0)?;
    ensure!(crash(&cluster)?.within_seconds == 90);
    image.check(&cluster)?;
    drop(image);
    cluster.finish()
}

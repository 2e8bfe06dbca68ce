//! What monitoring sees before and after the daemon of a mount is killed: `luna doctor`, `luna status` and `luna umount`.

use super::list::Part;
use super::observer::{Observer, TIMEOUT, elements, small_cluster};
use luna_tests::{Cluster, Result, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs;

fn has_state(findings: &Value, state: &str) -> bool {
    elements(findings).any(|finding| finding["state"] == state)
}

fn record_findings(observer: &mut Observer, findings: Value) {
    observer.record_values("doctor", &findings, "check");
    observer.record_values("doctor", &findings, "state");
    observer.record_keys("doctor", &[findings]);
}

fn observe_live_mounts(cluster: &Cluster, observer: &mut Observer) -> Result {
    observer.record_exit("doctor", "luna doctor LUN", "nothing is bad")?;
    let of_lun = observer.json("luna doctor LUN")?;
    record_findings(observer, of_lun);
    // The leftover of an import is a warning on every machine.
    fs::write(cluster.path(0, ".vm.raw.import-0123abcd"), "")?;
    let of_mount = observer.json_when("luna doctor DIR", "a warning", |findings| has_state(findings, "warn"))?;
    record_findings(observer, of_mount);

    // Each mount has the keys of `luna status DIR`, and `dir`.
    let mut status = observer.json("luna status")?;
    status["mounts"] =
        elements(&status["mounts"]).map(|mount| json!({ "dir": mount["dir"].as_str(), "health": mount["health"] })).collect();
    observer.record_keys("status (several mounts)", &[status]);
    Ok(())
}

/// Kills the daemon of host `n`, and waits until all its threads have exited.
fn kill_daemon(cluster: &Cluster, n: usize) -> Result {
    let tasks = format!("/proc/{}/task", cluster.recorded_pid(n)?);
    cluster.signal(n, Signal::KILL)?;
    let is_zombie = |task: fs::DirEntry| fs::read_to_string(task.path().join("stat")).is_ok_and(|stat| stat.contains(") Z "));
    wait_until("the killed daemon exits", TIMEOUT, || fs::read_dir(&tasks).into_iter().flatten().flatten().all(is_zombie))
}

#[test]
fn doctor_and_a_dead_daemon_are_as_listed() -> Result {
    let cluster = small_cluster("if-dead", 2)?;
    let mut observer = Observer::new(&cluster);
    observer.define("DIR2", &cluster.hosts[1].dir);
    observer.hide_other_mounts();
    observe_live_mounts(&cluster, &mut observer)?;

    kill_daemon(&cluster, 0)?;
    kill_daemon(&cluster, 1)?;
    let findings = observer.json_when("luna doctor LUN", "the dead mounts", |findings| has_state(findings, "bad"))?;
    record_findings(&mut observer, findings);
    observer.record_exit("doctor", "luna doctor LUN", "something is bad")?;
    observer.record_exit("dead-daemon", "luna status", "the host has several mounts")?;
    let status = observer.json("luna status DIR")?;
    observer.record_keys("status (dead daemon)", &[status]);
    for line in ["luna status DIR", "luna status DIR --json", "luna status DIR --metrics"] {
        observer.record_exit("dead-daemon", line, "")?;
    }
    observer.show_all_mounts();
    observer.record_exit("dead-daemon", "luna umount DIR", "")?;
    observer.record_exit("dead-daemon", "umount.fuse.luna DIR2", "")?;
    cluster.discard();
    observer.check(Part::DeadDaemon)
}

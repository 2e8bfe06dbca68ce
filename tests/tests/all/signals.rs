//! Signals that are sent to daemons and to their helper processes.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, luna_bin, tool, wait_until};
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_mins(1);
const HARMLESS: &str = "HUP USR1 USR2 PIPE ALRM VTALRM PROF IO PWR XCPU XFSZ TSTP TTIN TTOU RTMIN RTMIN+1 RTMAX";

fn send(signals: &str, pid: &str) -> Result {
    tool("bash", &["-c", r#"for signal in $0; do kill -s "$signal" "$1"; done"#, signals, pid]).map(drop)
}

fn logs_to(pid: &str, file: &Path) -> bool {
    fs::read_link(format!("/proc/{pid}/fd/2")).is_ok_and(|target| target == file)
}

fn catches_sighup(pid: &str) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigCgt:")?.trim(), 16).ok()).is_some_and(|set| set & 1 != 0)
}

#[test]
fn a_mount_reopens_its_log_on_sighup_and_survives_stray_signals() -> Result {
    let options = "metrics=127.0.0.1:0,on_evict=/bin/true";
    let c = Cluster::with("signals", Setup { hosts: 1, bytes: 1 << 30, options, ..Setup::default() })?;
    let daemon = c.recorded_pid(0)?.to_string();
    let children = tool("pgrep", &["--parent", &daemon])?;
    let processes: Vec<&str> = children.lines().chain([daemon.as_str()]).collect();
    ensure!(processes.len() == 4, "expected a daemon, its guard, its on_evict runner and its metrics server: {processes:?}");
    wait_until("all processes have started", TIMEOUT, || processes.iter().all(|pid| catches_sighup(pid)))?;
    let log = c.dir.join(format!("{}.log", c.hosts[0].name));
    for rotation in ["1", "2"] {
        fs::rename(&log, log.with_extension(rotation))?;
        send("HUP", &daemon)?;
        wait_until("all processes use the new log", TIMEOUT, || processes.iter().all(|pid| logs_to(pid, &log)))?;
        processes.iter().try_for_each(|pid| send(HARMLESS, pid))?;
        fs::write(c.path(0, rotation), "data")?;
        ensure!(c.is_mounted(0) && c.is_in(0, "member"), "a signal has ended the mount");
    }
    send("QUIT", &daemon)?;
    wait_until("the daemon has left", TIMEOUT, || fs::read_to_string(&log).is_ok_and(|text| text.contains("left the volume")))?;
    wait_until("all processes have exited", TIMEOUT, || !processes.iter().any(|pid| logs_to(pid, &log)))?;
    c.finish()
}

#[test]
fn a_server_reopens_its_log_on_sighup_and_survives_stray_signals() -> Result {
    let c = Cluster::without_volume("serve-signals", Setup { bytes: 1 << 30, ..Setup::default() })?;
    let log = c.dir.join("second.log");
    let mut command = Command::new(luna_bin());
    command.args(["serve", "second.img", "--create", "1M", "--socket", "second.sock"]).current_dir(&c.dir);
    let output = File::create(&log)?;
    let mut server = command.stdout(output.try_clone()?).stderr(output).spawn()?;
    let pid = server.id().to_string();
    let survived = (|| {
        wait_until("the server listens", TIMEOUT, || fs::read_to_string(&log).is_ok_and(|text| text.contains("serving a LUN")))?;
        fs::rename(&log, log.with_extension("1"))?;
        send(HARMLESS, &pid)?;
        wait_until("the server uses the new log", TIMEOUT, || logs_to(&pid, &log))?;
        std::os::unix::net::UnixStream::connect(c.dir.join("second.sock")).context("connecting after the signals")
    })();
    send("TERM CONT", &pid).or_else(|_| server.kill())?;
    let status = server.wait()?;
    survived?;
    ensure!(status.success(), "after SIGTERM: {status}");
    c.discard();
    Ok(())
}

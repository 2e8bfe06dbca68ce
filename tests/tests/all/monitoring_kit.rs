//! What the tests of the status and the metrics share: a replication set to report on, and a scraper.

use anyhow::{Context, ensure};
use luna_tests::ha::write_fixed_file;
use luna_tests::{Cluster, Result, luna_bin, wait_until};
use serde_json::{Value, json};
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// How long a test waits for a state. It is only reached if the test fails.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);
pub(crate) const SET: &str = "replica/web";
/// A link that fails with a message that would clear a terminal, end a label and overwrite its line.
const BROKEN_LINK: &str = r#"printf 'no "route"\033[2J\rluna_health 9\n' >&2; exit 255"#;

/// Repeats `luna status --json` until the key `replication` satisfies the condition. A busy host may report it as unknown at first.
pub(crate) fn status_when(cluster: &Cluster, host: usize, what: &str, condition: impl Fn(&Value) -> bool) -> Result<Value> {
    let mut status = Value::Null;
    let waited = wait_until(what, TIMEOUT, || {
        status = cluster.status(host).unwrap_or_default();
        status.is_object() && condition(&status["replication"])
    });
    waited.with_context(|| format!("{} {}", status["replication"], status["problems"]))?;
    Ok(status)
}

pub(crate) fn send_command(source: &Cluster, via: &str, to: &Path) -> Command {
    let mut command = Command::new(luna_bin());
    command.arg("send").arg(source.path(0, "web.raw")).args(["--via", via, "--to"]).arg(to).arg("--dir").arg(source.path(0, SET));
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command
}

/// Sends a recovery point, and marks the set on both sites as an hourly one. No policy continues it, as after `luna send --every` of 0.7.0.
pub(crate) fn add_hourly_set(source: &Cluster, target: &Cluster) -> Result {
    fs::write(source.path(0, "web.raw"), [1; 4096])?;
    let status = send_command(source, &format!("{} receive", luna_bin().display()), &target.path(0, SET)).status()?;
    ensure!(status.success(), "luna send has ended with {status}");
    for site in [source, target] {
        let path = site.path(0, SET).join("status.json");
        let mut status: Value = serde_json::from_slice(&fs::read(&path)?)?;
        status["interval_seconds"] = json!(3600);
        fs::write(path, status.to_string())?;
    }
    Ok(())
}

/// Gives the volume a scheduled set whose first copy has failed. That needs no second site, and produces every metric of replication.
pub(crate) fn add_failing_set(cluster: &Cluster) -> Result {
    const TARGET: &str = "/srv/vms/replica/web";
    fs::write(cluster.path(0, "web.raw"), [1; 4096])?;
    let output = send_command(cluster, BROKEN_LINK, Path::new(TARGET)).arg("--json").stdout(Stdio::piped()).output()?;
    let failure: Value = serde_json::from_slice(&output.stdout).context("luna send has printed no failure")?;
    // A single run does not record a failed first copy, and a policy would add problems of its own.
    let status = json!({ "peer": TARGET, "interval_seconds": 3600, "error": failure["error"] });
    fs::write(cluster.path(0, SET).join("status.json"), status.to_string())?;
    fs::create_dir_all(cluster.path(0, ".luna-replication"))?;
    symlink(format!("../{SET}"), cluster.path(0, ".luna-replication/web"))?;
    status_when(cluster, 0, "the error", |replication| replication["sets"][0]["error"].is_string()).map(drop)
}

/// Adds a VM with a policy and a schedule of its own, so that all metrics of the protection appear.
pub(crate) fn add_recurring_jobs(cluster: &Cluster) -> Result {
    let vm = cluster.path(0, "100").display().to_string();
    std::fs::create_dir(&vm)?;
    std::fs::write(format!("{vm}/disk.raw"), "data")?;
    cluster.luna(&["snapshot", &vm, "--keep", "daily=1"])?.ok("a schedule")?;
    cluster.luna(&["protect", &vm, "--snapshots", "daily=1"])?.ok("a policy").map(drop)
}

pub(crate) fn http(port: u16, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: luna\r\nConnection: close\r\n\r\n")?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply)?;
    Ok(reply)
}

/// Enables high availability with the records of `tests/golden/ha.jsonl`, without a service. `HOST` in them is the first host.
pub(crate) fn add_ha(cluster: &Cluster) -> Result {
    let status: serde_json::Value =
        serde_json::from_str(&cluster.luna(&["status", &cluster.path(0, "").to_string_lossy(), "--json"])?.out)?;
    let store = cluster.path(0, ".luna-protect/ha");
    std::fs::create_dir_all(store.join("vms"))?;
    write_fixed_file(&store.join("policy"), &format!(r#"{{"volume":{},"drained":["kvm9"]}}"#, status["volume"]["id"]))?;
    for (number, line) in include_str!("../../golden/ha.jsonl").lines().enumerate() {
        write_fixed_file(&store.join(format!("vms/{number}")), &line.replace(r#""HOST""#, &status["members"][0]["name"].to_string()))?;
    }
    Ok(())
}

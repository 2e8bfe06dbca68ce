//! Replication sets in `luna status` and in the metrics, and that reading them never makes these commands or an unmount hang.

use super::monitoring_kit::{SET, TIMEOUT, add_failing_set, add_hourly_set, http, send_command, status_when};
use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, luna_bin, run, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::path::Path;

fn site(name: &str, hosts: usize) -> Result<Cluster> {
    Cluster::with(name, Setup { bytes: 1 << 30, slots: 2, hosts, ..Setup::default() })
}

fn text_of(path: &Path) -> String {
    path.display().to_string()
}

/// The output of `luna status` on a host, which must succeed.
fn status_text(cluster: &Cluster, host: usize, flags: &[&str]) -> Result<String> {
    Ok(cluster.luna(&[&["status", &text_of(&cluster.hosts[host].dir)], flags].concat())?.ok("status")?.out)
}

fn status_with_health(cluster: &Cluster, host: usize, health: &str) -> Result<Value> {
    status_when(cluster, host, health, |replication| replication["sets"][0]["health"] == health)
}

/// Repeats a request until its output contains all these texts.
fn output_with(texts: &[&str], request: impl Fn() -> Result<String>) -> Result<String> {
    let mut output = String::new();
    let waited = wait_until(&format!("{texts:?}"), TIMEOUT, || {
        output = request().unwrap_or_else(|e| format!("{e:#}"));
        texts.iter().all(|text| output.contains(text))
    });
    waited.with_context(|| output.clone())?;
    Ok(output)
}

fn has_problem(status: &Value, kind: &str) -> bool {
    status["problems"].as_array().into_iter().flatten().any(|problem| problem["kind"] == kind)
}

/// Makes the newest recovery point of the set five hours older.
fn age(cluster: &Cluster) -> Result {
    let path = cluster.path(0, SET).join("status.json");
    let mut status: Value = serde_json::from_slice(&fs::read(&path)?)?;
    status["newest_time_ms"] = json!(status["newest_time_ms"].as_i64().context("the time of a recovery point")? - 5 * 3_600_000);
    Ok(fs::write(path, status.to_string())?)
}

#[test]
fn all_hosts_of_both_sites_show_the_lag_and_a_failover() -> Result {
    let primary = site("lag-a", 2)?;
    let mut replica = site("lag-b", 0)?;
    replica.add_host()?;
    let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
    replica.command(replica.mount_command(0, "a").args(["-o", &format!("metrics=127.0.0.1:{port}")]))?.ok("mount with metrics")?;
    let receive = format!("{} receive", luna_bin().display());
    add_hourly_set(&primary, &replica)?;

    let hosts = [(&primary, 0, "primary"), (&primary, 1, "primary"), (&replica, 0, "replica")];
    for (cluster, host, role) in hosts {
        let status = status_with_health(cluster, host, "ok")?;
        let set = &status["replication"]["sets"][0];
        ensure!(set["name"] == SET && set["directory"] == text_of(&cluster.path(host, SET)) && set["role"] == role, "{set}");
        ensure!(set["interval_seconds"] == 3600 && set["lag_seconds"].is_u64() && set["error"].is_null(), "{set}");
        ensure!(!has_problem(&status, "replication-late"), "{status}");
        output_with(&[&format!("\nreplica   {SET}: {role}, "), ", every 1h\n"], || status_text(cluster, host, &[]))?;
    }

    age(&primary)?;
    age(&replica)?;
    let late = [r#"luna_replication_health{set="replica/web",volume="test"} 1"#, r#"luna_health{volume="test"} 0"#];
    for (cluster, host, _) in hosts {
        let status = status_with_health(cluster, host, "late")?;
        ensure!(status["health"] == "DEGRADED" && has_problem(&status, "replication-late"), "{status}");
        ensure!(status["problems"].to_string().contains("'luna protect --replicate'; the replicas continue"), "{status}");
        output_with(&["DEGRADED: ", "lag 5 h (late)", "\ndo        check that luna-protect"], || status_text(cluster, host, &[]))?;
        output_with(&late, || status_text(cluster, host, &["--metrics"]))?;
    }
    output_with(&late, || http(port, "/metrics"))?;
    let dir = text_of(&primary.hosts[0].dir);
    let skipped = run("env", &["LUNA_STATUS_NO_REPLICATION=1", &text_of(&luna_bin()), "status", "--json", &dir])?.ok("status")?;
    ensure!(!skipped.out.contains("replication"), "{skipped:?}");

    replica.luna(&["replica", "failover", &text_of(&replica.path(0, SET))])?.ok("the failover")?;
    ensure!(send_command(&primary, &receive, &replica.path(0, SET)).status()?.code() == Some(3), "the old primary site has sent");
    let status = status_with_health(&primary, 1, "superseded")?;
    ensure!(status["health"] == "DEGRADED" && has_problem(&status, "replication-superseded"), "{status}");
    let status = status_when(&replica, 0, "the new role", |replication| replication["sets"][0]["role"] == "primary")?;
    ensure!(!has_problem(&status, "replication-superseded"), "{status}");

    fs::write(primary.path(0, SET).join("set.json"), "{")?;
    let status = status_with_health(&primary, 1, "unreadable")?;
    ensure!(has_problem(&status, "replication-unreadable"), "{status}");
    fs::remove_dir_all(primary.path(0, SET))?;
    status_when(&primary, 1, "the end of the set", Value::is_null)?;
    primary.finish()?;
    replica.finish()
}

#[test]
fn a_leftover_send_unit_is_reported_by_the_packages_and_by_status() -> Result {
    const CONFIGURE: &str = "mkdir /etc/luna; echo IMAGES=/srv/vms/images/100 >/etc/luna/send-100.conf";
    const ENABLE: &str = "mkdir -p $wants; ln -s /usr/lib/systemd/system/luna-send@.service $wants/luna-send@100.service";
    let cluster = site("lag-unit", 1)?;
    // The commands see an empty /etc.
    let run_after = |preparation: &str, arguments: &[&str]| {
        let script = format!("mount -t tmpfs none /etc; wants=/etc/systemd/system/multi-user.target.wants; {preparation}; exec \"$@\"");
        run("unshare", &[&["--mount", "--propagation", "private", "sh", "-ec", &script, "sh", &text_of(&luna_bin())], arguments].concat())
    };
    let dir = text_of(&cluster.hosts[0].dir);
    let both = format!("{CONFIGURE}; {ENABLE}");
    for (preparation, is_warned, is_problem) in
        [("true", false, false), (CONFIGURE, true, false), (ENABLE, true, true), (&both, true, true)]
    {
        let check = run_after(preparation, &["check-upgrade"])?;
        ensure!(check.err.contains("luna-send@100") == is_warned && (check.code == 1 || !is_warned), "{preparation}: {check:?}");
        let status: Value = serde_json::from_str(&run_after(preparation, &["status", &dir, "--json"])?.out)?;
        ensure!(has_problem(&status, "start-refused") == is_problem, "{preparation}: {status}");
    }
    for arguments in [&["check-upgrade"][..], &["status", &dir, "--json"]] {
        let output = run_after(&both, arguments)?;
        let said = output.out + &output.err;
        for text in
            ["no longer replicates /srv/vms/images/100", "luna protect DIR --replicate", "the replicas continue", "/etc/luna/send-100.conf"]
        {
            ensure!(said.contains(text), "'{text}' is missing: {said}");
        }
    }
    cluster.finish()
}

#[test]
fn an_outage_makes_the_sets_unknown_and_leaves_other_volumes_alone() -> Result {
    let plain = site("lag-plain", 1)?;
    status_when(&plain, 0, "no replication", Value::is_null)?;
    let replicated = site("lag-away", 1)?;
    status_when(&replicated, 0, "no replication yet", Value::is_null)?;
    add_failing_set(&replicated)?;
    let status = status_with_health(&replicated, 0, "no-first-copy")?;
    ensure!(status["health"] == "DEGRADED" && has_problem(&status, "replication-no-first-copy"), "{status}");
    for flags in [&[][..], &["--metrics"]] {
        let text = output_with(&["route"], || status_text(&replicated, 0, flags))?;
        ensure!(!text.contains(['\x1b', '\r']), "{text}");
    }

    let signal_servers = |signal| -> Result {
        for cluster in [&plain, &replicated] {
            kill_process(cluster.server.as_ref().and_then(|server| Pid::from_raw(server.pid())).context("a server")?, signal)?;
        }
        Ok(())
    };
    signal_servers(Signal::STOP)?;
    let checked = (|| {
        let unknown = json!({ "unknown": "the LUN is unreachable", "sets": [] });
        status_when(&replicated, 0, "the outage", |replication| *replication == unknown)?;
        output_with(&["\nreplica   unknown: the LUN is unreachable\n"], || status_text(&replicated, 0, &[]))?;
        let metrics = output_with(&[r#"luna_replication_known{volume="test"} 0"#], || status_text(&replicated, 0, &["--metrics"]))?;
        ensure!(!metrics.contains("luna_replication_lag_seconds"), "stale figures: {metrics}");
        wait_until("the other outage", TIMEOUT, || plain.ask_status(0).is_ok_and(|status| !status.silent_luns.is_empty()))?;
        for flags in [&[][..], &["--json"], &["--metrics"]] {
            let text = status_text(&plain, 0, flags)?;
            ensure!(!text.contains("replica"), "{text}");
        }
        Ok(())
    })();
    signal_servers(Signal::CONT)?;
    checked?;
    status_with_health(&replicated, 0, "no-first-copy")?;
    plain.finish()?;
    replicated.finish()
}

/// The number of processes that are reading the sets of this mount. The main thread of a killed one may have exited already.
fn readers(dir: &Path) -> usize {
    let arguments = format!("\0read-replication\0{}\0", dir.display());
    let is_reader = |process: &fs::DirEntry| {
        let mut threads = fs::read_dir(process.path().join("task")).into_iter().flatten().flatten();
        threads.any(|thread| fs::read_to_string(thread.path().join("cmdline")).is_ok_and(|line| line.contains(&arguments)))
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter(is_reader).count()
}

/// A host that hangs keeps its locks, and for some seconds the others cannot know that.
#[test]
#[ignore = "waits for several timeouts: make test-release"]
fn a_reader_that_waits_for_a_hung_host_is_killed() -> Result {
    let cluster = site("lag-stuck", 2)?;
    let dir = &cluster.hosts[0].dir;
    cluster.luna(&["tune", &text_of(dir), "lease=60s"])?.ok("tune")?;
    add_failing_set(&cluster)?;
    fs::write(cluster.path(1, SET).join(".held"), "")?;
    cluster.signal(1, Signal::STOP)?;
    let checked = (|| {
        let replication = cluster.status(0)?["replication"].take();
        ensure!(replication["unknown"].is_string() && replication["sets"][0]["lag_seconds"].is_null(), "{replication}");
        output_with(&[r#"luna_replication_known{volume="test"} 0"#], || status_text(&cluster, 0, &["--metrics"]))?;
        wait_until("no reader is left", TIMEOUT, || readers(dir) == 0)?;
        ensure!(cluster.members(0) == Some(2), "the readers have exited only after the eviction");
        Ok(())
    })();
    cluster.signal(1, Signal::CONT)?;
    checked?;
    status_when(&cluster, 0, "the sets", |replication| replication.is_object() && replication["unknown"].is_null())?;
    cluster.finish()
}

#[test]
#[ignore = "creates a thousand replica directories: make test-release"]
fn a_thousand_sets_are_reported_with_the_late_one_first() -> Result {
    let primary = site("lag-many", 2)?;
    let replica = site("lag-many-b", 1)?;
    add_hourly_set(&primary, &replica)?;
    for n in 1..1000 {
        let name = format!("replica/vm{n}");
        fs::create_dir(primary.path(0, &name))?;
        for file in ["set.json", "status.json"] {
            fs::write(primary.path(0, &name).join(file), fs::read(primary.path(0, SET).join(file))?)?;
        }
        symlink(format!("../{name}"), primary.path(0, format!(".luna-replication/{n}")))?;
    }
    age(&primary)?;
    let status = status_when(&primary, 1, "all sets", |replication| replication.is_object() && replication["unknown"].is_null())?;
    let sets = status["replication"]["sets"].as_array().context("the sets")?;
    ensure!(sets.len() == 1000 && sets[0]["name"] == SET && sets[0]["health"] == "late", "{} sets, from {}", sets.len(), sets[0]);
    let text = output_with(&["and 990 more: 990 OK"], || status_text(&primary, 1, &[]))?;
    ensure!(text.lines().find(|line| line.starts_with("replica ")).is_some_and(|line| line.contains("(late)")), "{text}");
    let metrics = output_with(&[r#"luna_replication_known{volume="test"} 1"#], || status_text(&primary, 1, &["--metrics"]))?;
    ensure!(metrics.matches("luna_replication_lag_seconds{").count() == 1000, "{metrics}");
    primary.finish()?;
    replica.finish()
}

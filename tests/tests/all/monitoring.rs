//! What an administrator and his programs see of a volume: status, disks, events, `luna top`, metrics, alert rules and the dashboard.

use super::monitoring_kit::{add_failing_set, add_ha, add_recurring_jobs, http};
use anyhow::{Context, ensure};
use luna_tests::{Cluster, Output, Result, Setup, luna_bin, run, run_in, tool, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::net::TcpListener;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const DISK: u64 = 32 << 20;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn luna(args: &[&str]) -> Result<Output> {
    run(&luna_bin().display().to_string(), args)
}

fn json(args: &[&str]) -> Result<Value> {
    let out = luna(args)?.ok(args[0])?.out;
    serde_json::from_str(&out).with_context(|| format!("{args:?} is not JSON: {out}"))
}

/// The names in the first column of the tables of a document that begin with `prefix`.
fn documented(prefix: &str) -> Result<BTreeSet<String>> {
    let text = fs::read_to_string(root().join("docs/reference/metrics.md"))?;
    let rows = text.lines().filter_map(|line| line.strip_prefix("| `")?.split(" |").next());
    let names = rows.flat_map(|cell| cell.split(", ")).map(|name| name.trim_matches('`').to_owned());
    Ok(names.filter(|name| name.starts_with(prefix) && !name.contains(' ')).collect())
}

/// Writes a block of a disk every 20 ms until `stop`, as a virtual machine does.
fn write_until(disk: &Path, stop: &AtomicBool) -> Result {
    let file = File::options().write(true).custom_flags(libc::O_DSYNC).open(disk)?;
    let block = [7; 4096];
    while !stop.load(Ordering::Relaxed) {
        file.write_all_at(&block, 0)?;
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

fn states(c: &Cluster) -> Result<Vec<Value>> {
    (0..c.hosts.len()).map(|n| Ok(c.status(n)?["health"].clone())).collect()
}

/// Programs rely on these keys. Never remove one from the document: it is the promise.
#[test]
fn the_documented_keys_exist() -> Result {
    let c = Cluster::with("keys", Setup { hosts: 1, ..Setup::default() })?;
    let status = c.status(0)?;
    let text = fs::read_to_string(root().join("docs/reference/monitoring.md"))?;
    let table = text.split("| key of `luna status --json` | meaning |").nth(1).context("the table of keys")?;
    let keys: Vec<&str> =
        table.lines().filter_map(|l| l.strip_prefix("| `")?.split('|').next()).flat_map(|cell| cell.split(", ")).collect();
    ensure!(keys.len() > 15, "only {keys:?} are documented");
    for key in keys.iter().map(|k| k.trim().trim_matches('`')) {
        ensure!(status.get(key).is_some(), "'{key}' is not in the status: {status}");
    }
    for path in
        ["/volume/lun", "/lease/margin_ms", "/space/free_bytes", "/journal/used_blocks", "/members/0/beat_age_ms", "/members/0/link"]
    {
        ensure!(status.pointer(path).is_some(), "{path} is not in the status: {status}");
    }
    ensure!((&status["format"], &status["health"]) == (&Value::from(1), &Value::from("OK")), "{status}");
    let text = luna(&["status", &c.hosts[0].dir.display().to_string()])?.ok("status")?.out;
    ensure!(text.starts_with("OK: ") && !text.contains("\nwhy "), "a healthy volume has nothing to explain: {text}");
    c.finish()
}

#[test]
fn two_hosts_that_write_one_disk_are_reported() -> Result {
    let c = Cluster::with("writers", Setup { hosts: 2, ..Setup::default() })?;
    let dirs: Vec<String> = c.hosts.iter().map(|h| h.dir.display().to_string()).collect();
    fs::create_dir(c.path(0, "vms"))?;
    for name in ["vms/a.raw", "vms/shared.raw"] {
        fs::write(c.path(0, name), vec![1; DISK as usize])?;
    }
    tool("setfattr", &["-n", "user.luna.shared", "-v", "1", &c.path(0, "vms/shared.raw").display().to_string()])?;
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let result = (|| {
            let one = scope.spawn(|| write_until(&c.path(0, "vms/a.raw"), &stop));
            for n in 0..2 {
                let (disk, stop) = (c.path(n, "vms/shared.raw"), &stop);
                scope.spawn(move || write_until(&disk, stop));
            }
            let written = |disks: &Value| {
                disks["disks"].as_array().into_iter().flatten().any(|d| d["file"] == "vms/a.raw" && d["writes_per_s"].as_f64() > Some(1.0))
            };
            wait_until("the other host shows who writes the disk", Duration::from_secs(30), || {
                json(&["disks", &dirs[1], "--json"]).is_ok_and(|d| written(&d))
            })?;
            let disks = json(&["disks", &dirs[1], "--json"])?;
            let disk = disks["disks"].as_array().into_iter().flatten().find(|d| d["file"] == "vms/a.raw").context("the disk")?;
            ensure!(disk["writers"] == serde_json::json!([c.hosts[0].name]) && disk["size"] == DISK, "{disk}");
            let text = luna(&["disks", &dirs[1]])?.ok("disks")?.out;
            ensure!(text.lines().any(|l| l.starts_with(&c.hosts[0].name) && l.ends_with("vms/a.raw")), "{text}");
            std::thread::sleep(Duration::from_secs(10));
            ensure!(
                states(&c)? == ["OK", "OK"],
                "one disk has one writer, the other one is shared on purpose: {:?}",
                c.status(0)?["problems"]
            );
            scope.spawn(|| write_until(&c.path(1, "vms/a.raw"), &stop));
            wait_until("both hosts report it", Duration::from_mins(1), || states(&c).is_ok_and(|s| s == ["DEGRADED", "DEGRADED"]))?;
            let problems = c.luna(&["status", &dirs[0]])?.out;
            ensure!(problems.contains(&format!("power off the VM on {},", c.hosts[1].name)), "{problems}");
            ensure!(!one.is_finished(), "the first writer has failed");
            Ok(())
        })();
        stop.store(true, Ordering::Relaxed);
        result
    })?;
    let found = |events: &Value| {
        events["events"].as_array().into_iter().flatten().filter(|e| e["kind"] == "two-writers").cloned().collect::<Vec<_>>()
    };
    wait_until("the event is on the LUN", Duration::from_secs(20), || {
        json(&["events", &dirs[1], "--json"]).is_ok_and(|e| !found(&e).is_empty())
    })?;
    let events = found(&json(&["events", &c.lun(), "--json"])?);
    let text = events[0]["text"].as_str().unwrap_or_default();
    ensure!(events.len() == 1 && text.contains("vms/a.raw") && c.hosts.iter().all(|h| text.contains(&h.name)), "{events:?}");
    c.finish()
}

#[test]
fn the_events_tell_of_a_failed_host() -> Result {
    let mut c = Cluster::with("events", Setup { hosts: 2, ..Setup::default() })?;
    c.signal(1, Signal::KILL)?;
    let (dir, failed) = (c.hosts[0].dir.display().to_string(), c.hosts[1].name.clone());
    let kinds = |lun: &str| -> Result<Vec<String>> {
        let events = json(&["events", lun, "--json"])?;
        let all = events["events"].as_array().into_iter().flatten();
        Ok(all.filter(|e| e["host"] == failed).map(|e| e["kind"].as_str().unwrap_or_default().to_owned()).collect())
    };
    wait_until("the host is recovered", Duration::from_mins(1), || kinds(&dir).is_ok_and(|k| k.last().is_some_and(|k| k == "recovered")))?;
    ensure!(kinds(&dir)? == ["joined", "evicted", "fenced", "recovered"], "{:?}", kinds(&dir)?);
    let text = luna(&["events", &dir])?.ok("events")?.out;
    let last = text.lines().last().unwrap_or_default();
    ensure!(last.starts_with("20") && last.contains("s after eviction"), "a local time and a duration: {text}");
    // all hosts say that it is missing, also one that was mounted later, until an administrator ends it
    let late = c.add_host()?;
    c.mount(late)?;
    let lost = |n: usize| -> Result<Value> { Ok(c.status(n)?["lost"].clone()) };
    ensure!(lost(0)?[0]["name"] == failed && lost(0)? == lost(late)?, "{} and {}", lost(0)?, lost(late)?);
    let status = c.status(0)?;
    let versions = |status: &Value| status["members"].as_array().into_iter().flatten().all(|m| m["version"] == status["version"]);
    ensure!(status["version"].is_string(), "{status}");
    wait_until("the hosts know the versions of each other", Duration::from_secs(20), || c.status(0).is_ok_and(|s| versions(&s)))?;
    luna(&["status", &dir, "--forget", &failed])?.ok("status --forget")?;
    wait_until("no host misses it", Duration::from_secs(20), || {
        [0, late].iter().all(|n| lost(*n).is_ok_and(|l| l == serde_json::json!([])))
    })?;
    let again = luna(&["status", &dir, "--forget", &failed])?;
    ensure!(again.code == 1 && again.err.contains("no host is missing"), "{again:?}");
    c.remount(1)?;
    c.umount_all()?;
    ensure!(kinds(&c.lun())?.last().is_some_and(|k| k == "left"), "the events survive all hosts: {:?}", kinds(&c.lun())?);
    c.finish()
}

/// Hypervisors declare a storage dead if `stat` or `df` of the mount point hangs.
#[test]
fn the_mount_point_answers_while_the_lun_is_away() -> Result {
    let c = Cluster::with("away", Setup { hosts: 2, ..Setup::default() })?;
    let dir = c.hosts[0].dir.display().to_string();
    tool("stat", &[&dir])?;
    // the other host has changed the directory, so this one has no valid copy of its attributes
    fs::write(c.path(1, "new"), "x")?;
    let server = Pid::from_raw(c.server.as_ref().context("a server")?.pid()).context("a process")?;
    kill_process(server, Signal::STOP)?;
    let answers = (|| {
        for _ in 0..3 {
            tool("stat", &[&dir])?;
            tool("df", &[&dir])?;
            std::thread::sleep(Duration::from_secs(2));
        }
        wait_until("the host waits for the LUN", Duration::from_secs(30), || c.is_in(0, "paused"))?;
        let status = c.status(0)?;
        let why = status["problems"][0]["why"].as_str().unwrap_or_default();
        ensure!(why.contains("has been unreachable from this host for") && why.contains("min I/O will fail"), "{status}");
        ensure!(status["problems"].as_array().is_some_and(|all| all.len() == 1), "another host is blamed: {status}");
        Ok(())
    })();
    kill_process(server, Signal::CONT)?;
    answers.and_then(|()| c.finish())
}

/// A heartbeat is a write and then a read, and the outage can begin with either. Regression test: if it began with the read, `luna status`
/// promised that programs continue, and named no time.
#[test]
fn an_outage_is_counted_down_whenever_it_begins() -> Result {
    let c = Cluster::with("silent", Setup { hosts: 2, ..Setup::default() })?;
    let server = Pid::from_raw(c.server.as_ref().context("a server")?.pid()).context("a process")?;
    let counts =
        |n: usize| c.status(n).is_ok_and(|s| s["silent_luns"][0]["lun"] == c.lun() && s["silent_luns"][0]["errors_in_ms"].is_u64());
    let is_well = |n: usize| c.status(n).is_ok_and(|s| s["silent_luns"] == serde_json::json!([]) && s["state"] == "member");
    for round in 0..4 {
        kill_process(server, Signal::STOP)?;
        let counted = wait_until("both hosts count", Duration::from_secs(20), || counts(0) && counts(1));
        kill_process(server, Signal::CONT)?;
        counted.with_context(|| format!("round {round}: {:?}", c.status(0).map(|s| s["silent_luns"].clone())))?;
        wait_until("the LUN answers again", Duration::from_secs(20), || is_well(0) && is_well(1))?;
    }
    c.finish()
}

/// The command of `luna-metrics.service`, as systemd would run it for this directory.
fn metrics_job(dir: &Path) -> Result<Output> {
    let unit = fs::read_to_string(root().join("integrations/systemd/luna-metrics.service"))?;
    let start = unit.lines().find_map(|l| l.strip_circumfix("ExecStart=/bin/sh -c '", '\'')).context("a command")?;
    let script = start.replace("@SBIN@/luna", &luna_bin().display().to_string()).replace("$$", "$");
    run("env", &[&format!("DIR={}", dir.display()), "sh", "-c", &script])
}

/// Regression test: the file of a host whose daemon was dead said for ever that all is well.
#[test]
fn the_file_with_metrics_tells_of_a_dead_daemon_and_an_unmount() -> Result {
    let c = Cluster::with("textfile", Setup { hosts: 1, bytes: 1 << 30, ..Setup::default() })?;
    let (file, dir) = (c.dir.join("luna.prom"), c.hosts[0].dir.display().to_string());
    // other tests have mounts too; a dead one has the address of its LUN as its label
    let health = |label: &str| -> Result<Option<String>> {
        let _ = metrics_job(&c.dir)?;
        let start = format!("luna_health{{volume=\"{label}\"}} ");
        Ok(fs::read_to_string(&file)?.lines().find_map(|l| l.strip_prefix(&start)).map(str::to_owned))
    };
    fs::write(&file, "old")?;
    ensure!(health("test")?.is_some(), "a volume that works");
    c.signal(0, Signal::KILL)?;
    wait_until("the file says that the daemon is dead", Duration::from_secs(20), || {
        health(&c.lun()).is_ok_and(|h| h.is_some_and(|h| h.starts_with('3')))
    })?;
    let out = luna(&["status", &dir, "--json"])?;
    let status: Value = serde_json::from_str(&out.out).with_context(|| format!("{out:?}"))?;
    ensure!(out.code == 1 && status["health"] == "STOPPED" && status["problems"][0]["kind"] == "stopped", "{out:?}");
    // who uses the LUN for something else next must know that this host has not left
    let out = luna(&["umount", &dir])?;
    ensure!(out.code == 3 && out.err.contains("could not leave the cluster"), "{out:?}");
    ensure!(health(&c.lun())?.is_none(), "the volume is not mounted any more");
    c.mount(0)?;
    c.finish()
}

/// `luna status --json` without a directory.
#[test]
fn the_state_of_several_mounts_is_one_object() -> Result {
    let c = Cluster::with("several", Setup { hosts: 2, bytes: 1 << 30, ..Setup::default() })?;
    let all = json(&["status", "--json"])?;
    // other tests have mounts too
    let mine = |host: &luna_tests::Host| {
        let mounts = all["mounts"].as_array().into_iter().flatten();
        mounts.clone().any(|m| m["dir"] == host.dir.display().to_string() && m["health"] == "OK" && m["slot"].is_u64())
    };
    ensure!(all["format"] == 1 && all["health"].is_string() && c.hosts.iter().all(mine), "{all}");
    c.finish()
}

/// What an administrator asks after a bad night. The other host has the same numbers, soon.
#[test]
fn a_rollback_and_a_full_volume_are_told() -> Result {
    let c = Cluster::with("told", Setup { hosts: 2, bytes: 1 << 30, ..Setup::default() })?;
    let disk = c.path(0, "web.raw");
    fs::write(&disk, vec![1; DISK as usize])?;
    let shown = disk.display().to_string();
    luna(&["snapshot", &shown, "--name", "before"])?.ok("snapshot")?;
    luna(&["rollback", &shown, "before", "--discard"])?.ok("rollback")?;
    let all = File::create(c.path(0, "all"))?;
    // a request that is larger than the free space allocates nothing
    let mut chunks = (0..8 << 10).map(|n| rustix::fs::fallocate(&all, rustix::fs::FallocateFlags::KEEP_SIZE, n << 20, 1 << 20));
    let full = chunks.find(|done| done.is_err());
    ensure!(full == Some(Err(rustix::io::Errno::NOSPC)), "{full:?}");
    ensure!(fs::write(c.path(0, "more"), vec![1; 2 * DISK as usize]).is_err(), "a program has written to a full volume");
    // small changes take up to 25 s
    let free = || rustix::fs::statvfs(&c.hosts[1].dir).map_or(u64::MAX, |v| v.f_bfree * v.f_frsize);
    wait_until("the other host sees the full volume", Duration::from_secs(12), || free() < 64 << 20)?;
    let dir = c.hosts[1].dir.display().to_string();
    let told = || luna(&["events", &dir]).map_or_default(|out| out.out);
    wait_until("the volume is called full", Duration::from_secs(30), || told().contains("the volume is full"))?;
    ensure!(told().contains("host-a rolled back web.raw to web.raw@before") && !told().contains("setting"), "{}", told());
    drop(all);
    c.finish()
}

#[test]
fn snapshots_are_listed_with_their_image_time_and_space() -> Result {
    const OVERWRITTEN: usize = 4 << 20;
    let c = Cluster::with("snaplist", Setup { hosts: 2, bytes: 1 << 30, ..Setup::default() })?;
    let dir = c.hosts[1].dir.display().to_string();
    let now_ms = || SystemTime::now().duration_since(UNIX_EPOCH).map(|time| time.as_millis() as u64);
    let snapshot = |image: &str, name: &str| luna(&["snapshot", &c.path(0, image).display().to_string(), "--name", name])?.ok("snapshot");
    ensure!(json(&["disks", &dir, "--snapshots", "--json"])?["snapshots"] == serde_json::json!([]), "a new volume has snapshots");

    fs::create_dir(c.path(0, "vms"))?;
    fs::write(c.path(0, "vms/web.raw"), vec![1; DISK as usize])?;
    let image = File::options().write(true).open(c.path(0, "vms/web.raw"))?;
    // A snapshot inherits the modification time of its image, which must not be reported as the time it was taken.
    image.sync_all()?;
    image.set_modified(UNIX_EPOCH + Duration::from_hours(24))?;
    let start_ms = now_ms()?;
    snapshot("vms/web.raw", "old")?;
    image.write_all_at(&vec![2; OVERWRITTEN], 0)?;
    image.sync_all()?;
    drop(image);
    snapshot("vms/web.raw", "new")?;
    fs::write(c.path(0, "vms/www.raw"), vec![1; 4096])?;
    snapshot("vms/www.raw", "small")?;
    fs::remove_file(c.path(0, "vms/www.raw"))?;
    let end_ms = now_ms()?;

    let listing = json(&["disks", &dir, "--snapshots", "--json"])?;
    let [old, new] = listing["snapshots"].as_array().map_or(&[][..], Vec::as_slice) else {
        anyhow::bail!("expected two snapshots: {listing}")
    };
    ensure!(old["file"] == "vms/web.raw@old" && new["file"] == "vms/web.raw@new", "the oldest comes first: {listing}");
    for entry in [old, new] {
        ensure!(entry["image"] == "vms/web.raw" && entry["size"] == DISK && entry["used"].as_u64() >= Some(DISK), "{entry}");
        let was_taken_now = entry["taken_ms"].as_u64().is_some_and(|ms| (start_ms - 1000..=end_ms + 1000).contains(&ms));
        ensure!(was_taken_now, "expected a time from {start_ms} to {end_ms}: {entry}");
    }
    let overwritten = Some(OVERWRITTEN as u64);
    ensure!(old["exclusive"].as_u64() >= overwritten && new["exclusive"].as_u64() < overwritten, "{listing}");

    let text = luna(&["disks", &dir, "--snapshots", "--all"])?.ok("disks --snapshots")?.out;
    let rows: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
    ensure!(rows.len() == 4 && rows[0] == ["TAKEN", "SIZE", "USED", "EXCLUSIVE", "IMAGE", "SNAPSHOT"], "{text}");
    ensure!(rows[1][0].starts_with("20") && rows[1].ends_with(&["vms/web.raw", "vms/web.raw@old"]), "{text}");
    ensure!(rows[3].ends_with(&["-", "vms/www.raw@small"]), "a small snapshot of a deleted image: {text}");
    c.finish()
}

/// All words in `text` that begin with `luna_`, as the parts of a histogram without their endings.
fn names_in(text: &str, histograms: &BTreeSet<String>) -> BTreeSet<String> {
    let words = text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_')).filter(|w| w.starts_with("luna_"));
    let short = |word: &str| {
        let found = ["_bucket", "_sum", "_count"].iter().filter_map(|end| word.strip_suffix(end)).find(|w| histograms.contains(*w));
        found.unwrap_or(word).to_owned()
    };
    words.map(short).collect()
}

#[test]
fn metrics_match_the_documents_the_alerts_and_the_dashboard() -> Result {
    let mut c = Cluster::without_volume("metrics", Setup { hosts: 0, ..Setup::default() })?;
    c.mkfs()?;
    c.add_host()?;
    let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
    c.command(c.mount_command(0, "a").args(["-o", &format!("metrics=127.0.0.1:{port}")]))?.ok("mount with metrics")?;
    add_failing_set(&c)?;
    add_recurring_jobs(&c)?;
    add_ha(&c)?;
    fs::write(c.path(0, "a.raw"), vec![1; DISK as usize])?;
    let mut open = File::options().write(true).open(c.path(0, "a.raw"))?;
    open.write_all(&[2; 4096])?;
    wait_until("the disk is in the metrics", Duration::from_secs(30), || {
        http(port, "/metrics").is_ok_and(|t| t.contains("disk=\"a.raw\""))
    })?;
    let reply = http(port, "/metrics")?;
    let text = luna(&["status", &c.hosts[0].dir.display().to_string(), "--metrics"])?.ok("status --metrics")?.out;
    drop(open);
    ensure!(reply.starts_with("HTTP/1.1 200") && http(port, "/")?.starts_with("HTTP/1.1 404"), "{reply}");
    let of_type = |wanted: &str| {
        let types = text.lines().filter_map(|l| l.strip_prefix("# TYPE ")?.split_once(' '));
        types.filter(|(_, t)| wanted.is_empty() || *t == wanted).map(|(name, _)| name.to_owned()).collect::<BTreeSet<_>>()
    };
    let (all, histograms) = (of_type(""), of_type("histogram"));
    // a host that is alone has no connection to another one
    let alone = BTreeSet::from(["luna_host_connected".to_owned()]);
    let known: BTreeSet<String> = documented("luna_")?;
    ensure!(all.union(&alone).cloned().collect::<BTreeSet<_>>() == known, "documented: {known:?}; found: {all:?}");
    for file in ["integrations/prometheus/luna-alerts.yml", "integrations/grafana/luna-volume.json"] {
        let used = names_in(&fs::read_to_string(root().join(file))?, &histograms);
        let unknown: Vec<&String> = used.iter().filter(|name| !known.contains(*name)).collect();
        ensure!(unknown.is_empty() && used.len() > 8, "{file} uses {unknown:?}");
    }
    let promtool = root().join("target/promtool");
    if !promtool.exists() {
        luna_prerequisite::missing("target/promtool to check the alert rules", luna_prerequisite::RUN_SETUP);
        return c.finish();
    }
    let (promtool, metrics) = (promtool.display().to_string(), c.dir.join("metrics"));
    fs::write(&metrics, &text)?;
    tool("sh", &["-c", &format!("{promtool} check metrics <{}", metrics.display())])?;
    run_in(&root().join("integrations/prometheus"), &promtool, &["check", "rules", "luna-alerts.yml"])?;
    run_in(&root().join("integrations/prometheus"), &promtool, &["test", "rules", "luna-alerts-test.yml"])?;
    c.finish()
}

/// A terminal that tmux provides.
struct Terminal(String);

impl Terminal {
    fn tmux(&self, args: &[&str]) -> Result<String> {
        let all: Vec<&str> = ["-L", &self.0].into_iter().chain(args.iter().copied()).collect();
        tool("tmux", &all)
    }

    fn shows(&self, what: &str, text: &str) -> Result {
        wait_until(what, Duration::from_secs(30), || self.tmux(&["capture-pane", "-p"]).is_ok_and(|screen| screen.contains(text)))
            .with_context(|| self.tmux(&["capture-pane", "-p"]).unwrap_or_default())
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.tmux(&["kill-server"]);
    }
}

#[test]
fn luna_top_in_a_terminal() -> Result {
    let c = Cluster::with("top", Setup { hosts: 2, ..Setup::default() })?;
    fs::write(c.path(0, "guest.raw"), vec![1; DISK as usize])?;
    let terminal = Terminal(format!("luna-{}", std::process::id()));
    let command = format!("{} top {} -d 500ms; echo ended; sleep 60", luna_bin().display(), c.hosts[1].dir.display());
    terminal.tmux(&["-f", "/dev/null", "new-session", "-d", "-x", "110", "-y", "30", &command])?;
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let result = (|| {
            scope.spawn(|| write_until(&c.path(0, "guest.raw"), &stop));
            terminal.shows("the state", " OK ")?;
            terminal.shows("the disk that the other host writes", "guest.raw")?;
            terminal.tmux(&["send-keys", "F1"])?;
            terminal.shows("the help", "Keys")?;
            terminal.tmux(&["send-keys", "Escape"])?;
            terminal.tmux(&["send-keys", "Tab"])?;
            terminal.tmux(&["send-keys", "Tab"])?;
            terminal.shows("the hosts", &c.hosts[0].name)?;
            terminal.tmux(&["send-keys", "q"])?;
            terminal.shows("the end", "ended")
        })();
        stop.store(true, Ordering::Relaxed);
        result
    })?;
    drop(terminal);
    c.finish()
}

#[test]
#[ignore = "fills the whole cluster log: make test-release"]
fn a_host_failure_stays_in_the_history_when_the_log_wraps() -> Result {
    let mut c = Cluster::with("old-failure", Setup { hosts: 2, bytes: 1 << 30, ..Setup::default() })?;
    let dir = c.hosts[0].dir.display().to_string();
    let events = || Ok::<_, anyhow::Error>(json(&["events", &dir, "--json", "-n", "2000"])?["events"].take());
    let find = |events: &Value, kind: &str| events.as_array().into_iter().flatten().find(|event| event["kind"] == kind).cloned();
    c.kill(1)?;
    wait_until("the host is recovered", Duration::from_mins(1), || events().is_ok_and(|all| find(&all, "recovered").is_some()))?;
    let original = find(&events()?, "evicted").context("the eviction")?;
    for n in 0..1100 {
        luna(&["tune", &dir, &format!("failover={}s", 100 + n)])?.ok("tune")?;
        if n % 400 == 0 {
            c.umount(0)?;
            c.mount(0)?;
        }
    }
    let all = events()?;
    ensure!(find(&all, "recovered").is_none(), "the log has not wrapped");
    let kept = find(&all, "evicted").context("the eviction is gone")?;
    ensure!(["record", "time_ms", "host"].iter().all(|key| kept[key] == original[key]), "{original} has become {kept}");
    c.finish()
}

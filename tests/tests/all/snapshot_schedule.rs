//! `luna snapshot --keep` on two real mounts. Each run gets its time from a preloaded clock.

use crate::{full_volume::take_all, wall_clock::clock_library};
use anyhow::{Context, ensure};
use luna_tests::{Cluster, Output, Result, Setup, luna_bin, tool};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::process::Command;
use std::thread;
use std::time::UNIX_EPOCH;

/// Hour 0 of the tests: Monday, January 4, 2100, 00:10 UTC. The preloaded clock can only be ahead.
const START_SECONDS: i64 = 4_102_704_600;
const YEAR_HOURS: i64 = 365 * 24;

/// A volume with the directory `vm`.
struct Site {
    cluster: Cluster,
    clock_library: String,
}

impl Site {
    fn new(name: &str, images: &[&str]) -> Result<Self> {
        let cluster = Cluster::with(name, Setup { hosts: 2, slots: 2, bytes: 1 << 30, ..Setup::default() })?;
        fs::create_dir(cluster.path(0, "vm"))?;
        let site = Self { clock_library: clock_library(&cluster)?, cluster };
        images.iter().try_for_each(|image| fs::write(site.path(image), image))?;
        Ok(site)
    }

    fn path(&self, name: &str) -> String {
        self.cluster.path(0, "vm").join(name).display().to_string()
    }

    /// Runs `luna snapshot ARGS --json` in the root directory of a host, below the `wrapper` command.
    fn run_below(&self, wrapper: &[&str], host: usize, hour: i64, args: &str) -> Result<Output> {
        let lead = self.cluster.dir.join(format!("lead-{:?}", thread::current().id()));
        File::create(&lead)?.set_len((START_SECONDS + hour * 3600).cast_unsigned() - UNIX_EPOCH.elapsed()?.as_secs())?;
        let mut command = Command::new("env");
        command.args(wrapper).arg(luna_bin().canonicalize()?).args(["snapshot", "--json"]).args(args.split(' '));
        command.env("LD_PRELOAD", &self.clock_library).env("CLOCK_LEAD", lead).env("TZ", ["NPT-5:45", "HST10"][host]);
        self.cluster.command(command.current_dir(self.cluster.path(host, "")))
    }

    fn run(&self, host: usize, hour: i64, args: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run_below(&[], host, hour, args)?.ok(args)?.out)?)
    }

    /// All names in `vm`.
    fn names(&self) -> Result<BTreeSet<String>> {
        fs::read_dir(self.path(""))?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    /// The times in the names of an image's snapshots in the schedule `auto`.
    fn times(&self, image: &str) -> Result<Vec<String>> {
        let prefix = format!("{image}@auto.");
        Ok(self.names()?.iter().filter_map(|name| Some(name.strip_prefix(&prefix)?.to_owned())).collect())
    }

    /// [`Self::times`] without the minutes and seconds.
    fn hours(&self, image: &str) -> Result<Vec<String>> {
        Ok(self.times(image)?.iter().map(|time| time.chars().take("2100-01-04-00".len()).collect()).collect())
    }
}

fn count(report: &Value, key: &str) -> usize {
    report[key].as_array().map_or(usize::MAX, Vec::len)
}

#[test]
fn hosts_that_run_concurrently_take_each_snapshot_once() -> Result {
    const ARGS: &str = "vm --keep hourly=2,daily=2";
    let site = Site::new("keep-once", &["a.raw", "b.raw", "notes.txt"])?;
    for hour in 21..27 {
        if hour == 25 {
            fs::write(site.path("new.qcow2"), "new")?;
        }
        let reports = thread::scope(|scope| {
            let site = &site;
            let runs = [0, 1, 0, 1].map(|host| scope.spawn(move || site.run(host, hour, ARGS)));
            runs.into_iter().map(|run| run.join().ok().context("a run has panicked")?).collect::<Result<Vec<Value>>>()
        })?;
        let created: usize = reports.iter().map(|report| count(report, "created")).sum();
        ensure!(created == if hour < 25 { 2 } else { 3 }, "hour {hour}: {reports:?}");
    }
    ensure!(site.hours("a.raw")? == ["2100-01-04-23", "2100-01-05-01", "2100-01-05-02"], "{:?}", site.names()?);
    ensure!(site.times("b.raw")? == site.times("a.raw")? && site.times("new.qcow2")? == site.times("a.raw")?[1..]);
    ensure!(site.names()?.len() == 4 + 8, "{:?}", site.names()?);
    ensure!(fs::read(site.path(&format!("b.raw@auto.{}", site.times("b.raw")?[0])))? == b"b.raw");

    let before = site.names()?;
    let planned = site.run(1, 27, &format!("{ARGS} --dry-run"))?;
    ensure!(site.names()? == before, "the dry run has changed something");
    let done = site.run(1, 27, ARGS)?;
    ensure!(count(&planned, "created") == 3 && count(&done, "deleted") == 3 && planned["deleted"] == done["deleted"], "{planned} {done}");

    // A clock that is ten years ahead, and then ten years behind. Each run costs one place in each rule.
    site.run(0, 10 * YEAR_HOURS, "vm --keep hourly=3 --shorten")?;
    let behind = site.run_below(&[], 1, -10 * YEAR_HOURS, "vm --keep hourly=3")?.ok("a run in the past")?;
    ensure!(behind.err.contains("check the clocks") && site.hours("a.raw")?[1] == "2100-01-05-03", "{behind:?} {:?}", site.names()?);
    (28..31).try_for_each(|hour| site.run(0, hour, "vm --keep hourly=3").map(drop))?;
    ensure!(site.hours("a.raw")? == ["2100-01-05-04", "2100-01-05-05", "2100-01-05-06"], "{:?}", site.names()?);
    site.cluster.finish()
}

#[test]
fn a_schedule_deletes_only_its_own_snapshots() -> Result {
    let site = Site::new("keep-own", &["a.raw", "gone.raw"])?;
    (0..5).try_for_each(|hour| site.run(0, hour, "vm --keep hourly=9").map(drop))?;
    let own: Vec<String> = site.times("a.raw")?.iter().map(|time| site.path(&format!("a.raw@auto.{time}"))).collect();
    let image = site.path("a.raw");
    let similar = |day: u32| format!("{image}@auto.2099-01-0{day}-000000Z");
    for name in ["auto.2099-01-01-000000Z", "before-upgrade", "20261222T101500Z-9f1c22ab"] {
        site.cluster.luna(&["snapshot", &image, "--name", name])?.ok("snapshot")?;
    }
    site.cluster.luna(&["clone", &own[0], &similar(2)])?.ok("clone")?;
    ensure!(rustix::fs::getxattr(similar(2), "user.luna.schedule", &mut [0; 99][..]).is_err(), "a clone inherits the mark");
    fs::rename(&own[0], similar(3))?;
    // This copy has both the name and the mark of a snapshot.
    tool("cp", &["-a", &own[1], &similar(4)])?;
    fs::rename(similar(4), &own[1])?;
    rustix::fs::getxattr(&own[1], "user.luna.schedule", &mut [0; 99][..]).context("cp has not copied the mark")?;
    tool("chattr", &["+i", &own[2]])?;
    site.run(1, 0, "vm/a.raw --name auto.2 --keep hourly=1")?;
    site.cluster.luna(&["rollback", &image, &own[3]])?.ok("rollback")?;
    fs::remove_file(site.path("gone.raw"))?;

    let before = site.names()?;
    let report = site.run(1, 5, "vm --keep hourly=1 --shorten")?;
    let deleted: Vec<String> = before.difference(&site.names()?).map(|name| site.path(name)).collect();
    ensure!(deleted == own[3..] && count(&report, "held") == 1 && count(&report, "orphaned") == 5, "{deleted:?} {report}");
    tool("chattr", &["-i", &own[2]])?;
    ensure!(count(&site.run(0, 5, "vm --keep hourly=1")?, "deleted") == 1 && !fs::exists(&own[2])?);

    // A missing image fails the run, but the others get their snapshots.
    let output = site.run_below(&[], 0, 6, "vm/gone.raw vm/a.raw --keep hourly=1")?;
    ensure!(output.code == 1 && output.err.contains("gone.raw") && site.hours("a.raw")?.contains(&"2100-01-04-06".into()), "{output:?}");
    site.cluster.finish()
}

#[test]
fn a_directory_stands_for_the_images_below_it() -> Result {
    let site = Site::new("keep-tree", &[])?;
    for (args, code, words) in [
        ("vm --keep daily=1", 1, "no disk images"),
        ("/dev/null --keep daily=1", 1, "not on a Luna mount"),
        ("vm --keep daily=1 --name a@b", 1, "must not contain"),
        ("vm --keep daily=1 --dir vm", 2, "cannot be used"),
        ("vm --keep yearly=1", 2, "unknown period"),
    ] {
        let output = site.run_below(&[], 0, 0, args)?;
        ensure!(output.code == code && output.err.contains(words), "{args}: {output:?}");
    }
    fs::create_dir_all(site.path("100/deeper"))?;
    fs::create_dir(site.path(".hidden"))?;
    let many = (0..40).map(|number| format!("100/{number}.raw"));
    for name in many.chain(["100/deeper/a@b\n.img", ".hidden/a.raw", ".a.raw", "set.json"].map(String::from)) {
        File::create(site.path(&name))?;
    }
    File::create(site.path("large"))?.set_len(16 << 20)?;
    fs::hard_link(site.path("large"), site.path("link"))?;
    std::os::unix::fs::symlink("large", site.path("symlink.raw"))?;
    let output = site.run_below(&[], 0, 0, "vm vm/100 --keep daily=1 --dry-run")?;
    let report: Value = serde_json::from_str(&output.out)?;
    ensure!(output.code == 1 && ["created", "missing"].map(|key| count(&report, key)) == [42, 1], "{output:?}");
    fs::remove_file(site.path("symlink.raw"))?;
    ensure!(count(&site.run(0, 0, "vm --keep daily=1")?, "created") == 42);
    File::create(site.path(&format!("{}.raw", "x".repeat(240))))?;
    let output = site.run_below(&[], 1, 24, "vm --keep daily=1")?;
    let report: Value = serde_json::from_str(&output.out)?;
    ensure!(output.code == 1 && ["created", "deleted", "errors"].map(|key| count(&report, key)) == [42, 42, 1], "{output:?}");
    site.cluster.finish()
}

/// strace kills the command at each system call that changes the volume.
#[test]
fn the_next_run_completes_one_that_was_killed() -> Result {
    const ARGS: &str = "vm --keep hourly=2";
    let site = Site::new("keep-killed", &["a.raw", "b.raw"])?;
    (0..2).try_for_each(|hour| site.run(0, hour, ARGS).map(drop))?;
    let mut hour = 2;
    for (call, calls) in [("flock", 3), ("fsetxattr", 6), ("renameat2", 2), ("fsync", 2), ("/^unlink", 3)] {
        for number in 1..=calls {
            let newest = site.times("a.raw")?.pop().context("no snapshot")?;
            let inject = format!("inject={call}:signal=KILL:when={number}");
            let killed = site.run_below(&["strace", "-o", "/dev/null", "-e", &format!("trace={call}"), "-e", &inject], 0, hour, ARGS)?;
            ensure!(killed.code != 0 && killed.out.is_empty(), "{inject}: {killed:?}");
            site.run(1, hour, ARGS)?;
            let times = site.times("a.raw")?;
            ensure!(times.len() == 2 && times[0] == newest && times == site.times("b.raw")?, "{inject}: {:?}", site.names()?);
            hour += 1;
        }
    }
    site.run(0, hour, ARGS)?;
    ensure!(site.names()?.len() == 6, "{:?}", site.names()?);
    site.cluster.finish()
}

#[test]
fn without_space_snapshots_stay_until_the_retention_is_lowered() -> Result {
    let site = Site::new("keep-full", &["a.raw"])?;
    for hour in 0..3 {
        fs::write(site.path("a.raw"), vec![1; 4 << 20])?;
        site.run(0, hour, "vm --keep hourly=3")?;
    }
    let before = site.times("a.raw")?;
    let strace = ["strace", "-o", "/dev/null", "-e", "trace=fsetxattr", "-e", "inject=fsetxattr:error=ENOSPC:when=3"];
    let output = site.run_below(&strace, 0, 4, "vm --keep hourly=3")?;
    ensure!(output.code == 1 && output.err.contains("no space is left") && site.times("a.raw")? == before, "{output:?}");
    // Not even the lock file fits into this quota, which fails like an exhausted reserve.
    site.cluster.luna(&["quota", &site.path(""), "--files", "1"])?.ok("quota")?;
    for (hours, remaining) in [(3, &before[..]), (1, &before[2..])] {
        let output = site.run_below(&[], 0, 4, &format!("vm --keep hourly={hours} --shorten"))?;
        ensure!(output.code == 1 && output.err.contains("a lower --keep") && site.times("a.raw")? == remaining, "{output:?}");
    }
    site.cluster.luna(&["quota", &site.path(""), "--files", "none"])?.ok("quota")?;
    site.run(0, 4, "vm --keep hourly=1")?;
    ensure!(site.hours("a.raw")? == ["2100-01-04-04"]);
    // Metadata has a reserve, so runs may still succeed when there is no space left for data.
    drop(take_all(&site.cluster.path(0, "filler"))?);
    let mut newest = 4;
    for hour in 5..8 {
        let output = site.run_below(&[], 0, hour, "vm --keep hourly=1")?;
        newest = if output.code == 0 { hour } else { newest };
        ensure!(site.hours("a.raw")? == [format!("2100-01-04-0{newest}")], "{output:?}");
    }
    site.cluster.finish()
}

#[test]
fn the_retention_shortens_only_on_request() -> Result {
    let site = Site::new("keep-stored", &["a.raw"])?;
    let deleted = |hour, keep: &str| site.run(1, hour, &format!("vm/a.raw --keep {keep}")).map(|report| count(&report, "deleted"));
    (0..5).try_for_each(|day| site.run(0, day * 24, "vm --keep daily=5").map(drop))?;
    let output = site.run_below(&[], 1, 120, "vm --keep hourly=1")?.ok("a shorter retention")?;
    ensure!(site.times("a.raw")?.len() == 5 && output.err.contains("--shorten"), "{output:?}");
    // No snapshot is due, but the new retention must be recorded.
    ensure!(deleted(120, "daily=4 --shorten")? == 1 && deleted(144, "daily=4")? == 1);
    // Earlier releases have recorded nothing.
    for time in site.times("a.raw")? {
        rustix::fs::removexattr(site.path(&format!("a.raw@auto.{time}")), "user.luna.schedule-terms")?;
    }
    ensure!(deleted(168, "hourly=1")? == 0 && deleted(168, "daily=4")? == 1);
    site.cluster.finish()
}

#[test]
fn a_replaced_image_is_due_and_keeps_the_last_snapshot_of_its_predecessor() -> Result {
    const ARGS: &str = "vm --keep hourly=2";
    let site = Site::new("keep-replaced", &["a.raw"])?;
    (0..2).try_for_each(|hour| site.run(0, hour, ARGS).map(drop))?;
    fs::remove_file(site.path("a.raw"))?;
    fs::write(site.path("a.raw"), "another VM")?;
    ensure!(count(&site.run(1, 1, ARGS)?, "created") == 1);
    (2..5).try_for_each(|hour| site.run(0, hour, ARGS).map(drop))?;
    ensure!(site.hours("a.raw")? == ["2100-01-04-01", "2100-01-04-03", "2100-01-04-04"], "{:?}", site.names()?);
    ensure!(fs::read(site.run(0, 4, ARGS)?["orphaned"][0].as_str().context("no orphan")?)? == b"a.raw");
    site.cluster.finish()
}

#[test]
fn auxiliary_volumes_get_no_snapshots() -> Result {
    let site = Site::new("keep-auxiliary", &["vm-1-disk-0.raw", "vm-1-cloudinit.qcow2", "vm-1-state-a.raw", "vm-1-fleece-0.raw"])?;
    ensure!(count(&site.run(0, 0, "vm --keep daily=1")?, "created") == 1);
    site.cluster.finish()
}

#[test]
fn each_run_names_what_it_does_not_cover() -> Result {
    let site = Site::new("keep-missing", &["../base.raw"])?;
    tool("qemu-img", &["create", "-f", "qcow2", "-F", "raw", "-b", "../base.raw", &site.path("a.qcow2")])?;
    for host in [0, 1] {
        let output = site.run_below(&[], host, 0, "vm --keep daily=1")?;
        ensure!(output.code == 1 && site.times("a.qcow2")?.len() == 1 && output.err.contains("base.raw"), "{output:?}");
    }
    ensure!(count(&site.run(0, 0, ". --keep daily=1")?, "missing") == 0);
    std::os::unix::fs::symlink("/elsewhere/b.raw", site.path("b.raw"))?;
    fs::write(site.path("100.conf"), "scsi1: lvm:vm-100-disk-1\n")?;
    let output = site.run_below(&[], 0, 0, ". --keep daily=1")?;
    ensure!(output.code == 1 && count(&serde_json::from_str(&output.out)?, "missing") == 2, "{output:?}");
    site.cluster.finish()
}

#[test]
fn a_run_records_its_result_if_that_has_changed() -> Result {
    const ARGS: &str = "vm --keep daily=1";
    let site = Site::new("keep-record", &["a.raw"])?;
    let record = || -> Result<Value> {
        let mut paths = fs::read_dir(site.cluster.path(0, ".luna-protect"))?.flatten().map(|entry| entry.path());
        let path = paths.find(|path| path.extension().is_some_and(|extension| extension == "job")).context("no record")?;
        Ok(serde_json::from_slice(&fs::read(path)?)?)
    };
    site.run(0, 0, &format!("{ARGS} --dry-run"))?;
    ensure!(record().is_err());
    site.run(0, 0, ARGS)?;
    let first = record()?;
    ensure!(first["job"]["source"] == "vm" && first["job"]["target"] == "auto" && first["interval_seconds"] == 86_400, "{first}");
    ensure!(first["newest"]["time_ms"].as_i64() >= Some(START_SECONDS * 1000) && first["newest"]["disks"][0]["path"] == "vm/a.raw");
    site.run(1, 1, ARGS)?;
    ensure!(record()? == first);
    fs::remove_file(site.path("a.raw"))?;
    ensure!(site.run_below(&[], 0, 24, ARGS)?.code == 1 && record()?["error"].is_string() && record()?["newest"] == first["newest"]);
    site.cluster.finish()
}

//! The backup repositories, policies and job records that earlier releases wrote are listed, verified, restored and continued.
//! `tests/golden/protection/make.sh` created them, and describes their content.

use crate::protect::lab::{scribble, text};
use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, copied_machine::tree, luna_bin, run_in, tool};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::UNIX_EPOCH;

/// The policies have absolute paths below this directory.
const WORK: &str = "/tmp/luna-golden/protection";
/// 2026-06-03 12:02 UTC, just after the last golden backups.
const LAST_DAY_SECONDS: i64 = 1_780_488_120;
const DAY_SECONDS: i64 = 86_400;

fn path(below: impl AsRef<Path>) -> PathBuf {
    Path::new(WORK).join(below)
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// These keys of each object, so that a later release may print more.
fn columns(array: &Value, keys: &[&str]) -> Value {
    items(array).map(|object| keys.iter().map(|key| object[*key].clone()).collect::<Value>()).collect()
}

fn stored(name: &str) -> Result<Value> {
    Ok(serde_json::from_slice(&fs::read(path(name))?)?)
}

fn mount(site: &str) -> Result<Cluster> {
    let cluster = Cluster::with(site, Setup { hosts: 1, devices: vec![text(path(format!("{site}.lun")))], ..Setup::default() })?;
    symlink(&cluster.hosts[0].dir, path(site))?;
    Ok(cluster)
}

/// Compares a file with its original, and the owners and permissions of it and its directories.
fn compare(expected: &str, restored: &str, file: &str) -> Result {
    tool("cmp", &[path(expected).join(file), path(restored).join(file)])?;
    for entry in Path::new(file).ancestors().filter(|entry| entry.parent().is_some()) {
        let rights = |root: &str| path(root).join(entry).metadata().map(|about| [about.uid(), about.gid(), about.mode()]);
        ensure!(rights(expected)? == rights(restored)?, "{} has another owner or mode in {restored}", entry.display());
    }
    Ok(())
}

/// Runs commands at a fixed time.
struct Day<'a> {
    cluster: &'a Cluster,
    time_seconds: i64,
}

impl Day<'_> {
    fn json(&self, line: &str, exit_code: i32) -> Result<Value> {
        let offset_seconds = self.time_seconds - UNIX_EPOCH.elapsed()?.as_secs().cast_signed();
        let mut command = Command::new("faketime");
        command.args(["-m", "-f", &format!("{offset_seconds:+}"), "./luna"]).args(line.split(' ')).arg("--json");
        command.current_dir(WORK).env("NO_FAKE_STAT", "1").env("DONT_FAKE_MONOTONIC", "1").env("TZ", "UTC");
        let output = self.cluster.command(&mut command)?;
        ensure!(output.code == exit_code, "{line}: {output:?}");
        serde_json::from_str(&output.out).with_context(|| format!("{line}: {output:?}"))
    }

    fn check_report(&self) -> Result {
        let summary = |report: &Value| {
            let jobs = items(&report["vms"]).flat_map(|vm| items(&vm["jobs"])).chain(items(&report["other_jobs"]));
            let describe =
                |job: &Value| json!([job["source"], job["target"], job["age_seconds"].is_null(), items(&job["problems"]).count()]);
            json!([
                columns(&report["vms"], &["vm", "state", "notes"]),
                jobs.map(describe).collect::<Value>(),
                report["hosts"],
                report["errors"]
            ])
        };
        let expected = summary(&stored("report.json")?);
        let found = summary(&self.json("protect primary", 1)?);
        ensure!(found == expected, "the report has changed from\n{expected}\nto\n{found}");
        Ok(())
    }

    fn list_and_restore(&self) -> Result {
        let expected = stored("list.json")?;
        let listed = self.json("backup list share", 1)?;
        let keys = ["vm", "volume", "backup", "time_ms", "full", "written_bytes", "missing"];
        ensure!(columns(&listed, &keys) == columns(&expected, &keys), "the list has changed: {listed}");
        ensure!(items(&listed).all(|backup| backup["error"].is_null() == (backup["vm"] != "manual/damaged")), "{listed}");
        for (index, backup) in items(&expected).enumerate() {
            let vm = backup["vm"].as_str().context("no VM")?;
            let name = backup["backup"].as_str().context("no name")?;
            if ["manual/damaged", "manual/unmarked"].contains(&vm) {
                continue;
            }
            let into = format!("restored/{index}");
            let is_incomplete = items(&backup["missing"]).next().is_some();
            self.json(&format!("backup restore share {vm} --at {name} --into {into}"), is_incomplete.into())?;
            let date = name.split(['-', 'T']).nth(1).context("no date")?;
            for file in items(&backup["files"]) {
                compare(&format!("expected/{date}"), &into, file["path"].as_str().context("no path")?)?;
            }
        }
        Ok(())
    }

    /// The numbers of backups, snapshots and recovery points of VM 100. All its backups must be in one chain.
    fn count_copies(&self) -> Result<[usize; 3]> {
        let backups = self.json("backup list share images/100", 0)?;
        ensure!(items(&backups).skip(1).all(|backup| backup["full"] == false), "the chain was not continued: {backups}");
        let snapshots = path("primary/images/100").read_dir()?.flatten().filter(|entry| text(entry.file_name()).starts_with("disk.raw@"));
        let replica = self.json("restore secondary/replica/100 --list", 0)?;
        Ok([items(&backups).count(), snapshots.count(), items(&replica["recovery_points"]).count()])
    }

    fn check_that_nothing_is_due(&self) -> Result {
        let before = self.count_copies()?;
        self.json("protect primary/images/100 --run", 0)?;
        ensure!(self.count_copies()? == before, "a job has run although its record says that it is not due");
        Ok(())
    }

    fn continue_policy(&self) -> Result {
        scribble(&path("primary/images/100/disk.raw"), 8192, 4096, 1)?;
        self.json("protect primary/images/100 --run", 0)?;
        let [backups, ..] = self.count_copies()?;
        ensure!(backups == 5, "there are {backups} backups");
        let names = run_in(&path("primary/images/100"), "ls", &["."])?;
        let has_snapshot = |day: u8| names.contains(&format!("disk.raw@protect.2026-06-0{day}"));
        ensure!([1, 2, 3, 4].map(has_snapshot) == [false, true, true, true], "only the oldest snapshot should have expired: {names}");
        self.json("backup restore share images/100 --into restored/newest", 0)?;
        self.json("restore secondary/replica/100 --into secondary/test", 0)?;
        for file in ["disk.raw", "data.raw", "100.conf"] {
            compare("primary", "restored/newest", &format!("images/100/{file}"))?;
            tool("cmp", &[path("primary/images/100").join(file), path("secondary/test").join(file)])?;
        }
        Ok(())
    }

    /// Once its overlay is gone, only the stored note says that this snapshot must not expire.
    fn keep_backing_file(&self) -> Result {
        let mut files = path("primary/images/104").read_dir()?.flatten().map(|entry| text(entry.path()));
        let snapshot = files.find(|file| file.contains("@protect.2026-06-01")).context("the backing file is missing")?;
        fs::remove_file(path("primary/images/101/overlay.qcow2"))?;
        tool("chattr", &["-i", &snapshot])?;
        self.json("protect primary/images/104 --run", 0)?;
        ensure!(Path::new(&snapshot).exists(), "the backing file {snapshot} has expired");
        Ok(())
    }

    fn continue_manual_backups(&self) -> Result {
        let full_share_notes = || run_in(&path("primary/.luna-protect"), "find", &["-name", "full-days"]);
        ensure!(!full_share_notes()?.is_empty());
        let results = self.json("backup run primary/manual --to share", 0)?;
        let expected = json!([["manual/damaged", true], ["manual/rotated", false], ["manual/unmarked", true]]);
        ensure!(columns(&results, &["vm", "full"]) == expected, "only known damage should start a new chain: {results}");
        ensure!(items(&results[1]["deleted"]).count() == 2, "the stored retention of two days was not applied: {results}");
        ensure!(full_share_notes()?.is_empty(), "the note that the share was full has not been removed");
        Ok(())
    }

    /// The volume's descriptions tell the guests of a shared directory apart, and a hold outlasts the retention.
    fn check_guests_and_holds(&self) -> Result {
        self.json("backup prune share pool/win --keep 1", 0)?;
        scribble(&path("primary/pool/win.raw"), 0, 4096, 1)?;
        self.json("backup run primary/pool --to share --full", 1)?;
        self.json("backup prune share pool/win --keep 1", 0)?;
        let backups = self.json("backup list share pool/win", 0)?;
        let days: Vec<_> = items(&backups).filter_map(|backup| backup["backup"].as_str()?.split(['-', 'T']).nth(1)).collect();
        ensure!(days == ["20260601", "20260701"], "only the held backup and the new one should be left: {backups}");
        self.json("backup restore share pool/win --into restored/win", 0)?;
        compare("expected/20260603", "restored/win", "pool/win.xml.nvram")?;
        ensure!(!path("restored/win/pool/dos.raw").exists(), "the disk of another guest was restored");
        Ok(())
    }

    /// This comes after the steps that must find the marks which it would renew.
    fn verify(&self) -> Result {
        let verified = self.json("backup verify share", 1)?;
        let damaged: Value = items(&verified).filter(|backup| !backup["error"].is_null()).map(|backup| backup["vm"].clone()).collect();
        ensure!(damaged == json!(["manual/damaged", "manual/unmarked"]), "{verified}");
        Ok(())
    }
}

fn check_release(release: &Path) -> Result {
    fs::create_dir_all(WORK)?;
    // Each test has its own mount namespace, so concurrent runs do not meet here.
    tool("mount", &["-t", "tmpfs", "-o", "mode=755", "none", WORK])?;
    tool("tar", &["-C", WORK, "-xf", &text(release.join("sites.tar.xz"))])?;
    symlink(luna_bin().canonicalize()?, path("luna"))?;
    let sites = [mount("primary")?, mount("secondary")?];
    let last_day = Day { cluster: &sites[0], time_seconds: LAST_DAY_SECONDS };
    last_day.check_report()?;
    last_day.list_and_restore()?;
    last_day.check_that_nothing_is_due()?;
    let next_day = Day { time_seconds: LAST_DAY_SECONDS + DAY_SECONDS, ..last_day };
    next_day.continue_policy()?;
    next_day.keep_backing_file()?;
    next_day.continue_manual_backups()?;
    next_day.verify()?;
    // Releases before 0.4.0 have neither.
    if release.join("descriptions.jsonl").exists() {
        Day { time_seconds: LAST_DAY_SECONDS + 28 * DAY_SECONDS, ..next_day }.check_guests_and_holds()?;
    }
    sites.into_iter().try_for_each(Cluster::finish)?;
    tool("umount", &["--lazy", WORK]).map(drop)
}

#[test]
fn backups_and_policies_of_earlier_releases_are_restored_and_continued() -> Result {
    let entries = fs::read_dir(tree().join("tests/golden/protection"))?.flatten().map(|entry| entry.path());
    let releases: Vec<PathBuf> = entries.filter(|entry| entry.is_dir()).collect();
    ensure!(!releases.is_empty(), "there are no golden policies");
    releases.iter().try_for_each(|release| check_release(release).with_context(|| text(release)))
}

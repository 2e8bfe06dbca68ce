//! The backup repositories, policies and job records that earlier releases wrote are listed, verified, restored and continued.
//! `tests/golden/protection/make.sh` created them, and describes their content.

use crate::protect::lab::{scribble, text};
use crate::protect::platform::{create_host, on_host};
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
/// Monday, 2027-01-04, at the same time of day.
const NEXT_YEAR_SECONDS: i64 = LAST_DAY_SECONDS + 215 * DAY_SECONDS;

fn path(below: impl AsRef<Path>) -> PathBuf {
    Path::new(WORK).join(below)
}

pub(crate) fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// These keys of each object, so that a later release may print more.
pub(crate) fn columns(array: &Value, keys: &[&str]) -> Value {
    items(array).map(|object| keys.iter().map(|key| object[*key].clone()).collect::<Value>()).collect()
}

fn stored(name: &str) -> Result<Value> {
    Ok(serde_json::from_slice(&fs::read(path(name))?)?)
}

/// Mounts a golden volume where its release had it, and with the same host name.
pub(crate) fn mount_as(host: &str, lun: &Path, mount_point: PathBuf) -> Result<Cluster> {
    let mut cluster = Cluster::with(host, Setup { hosts: 0, devices: vec![text(lun)], ..Setup::default() })?;
    fs::create_dir(&mount_point)?;
    cluster.add_host()?;
    host.clone_into(&mut cluster.hosts[0].name);
    cluster.hosts[0].dir = mount_point;
    cluster.mount(0)?;
    Ok(cluster)
}

fn mount(site: &str) -> Result<Cluster> {
    mount_as(site, &path(format!("{site}.lun")), path(site))
}

/// Checks that a document that this release has written anew still has all values of the stored one. Lists may have grown at their end.
pub(crate) fn expect_values(field: &str, stored: &Value, rewritten: &Value) -> Result {
    match stored {
        Value::Object(fields) => {
            fields.iter().try_for_each(|(key, value)| expect_values(&format!("{field}.{key}"), value, &rewritten[key]))
        }
        Value::Array(values) => values.iter().enumerate().try_for_each(|(index, value)| expect_values(field, value, &rewritten[index])),
        _ => {
            ensure!(stored == rewritten, "{field} has changed from {stored} to {rewritten}");
            Ok(())
        }
    }
}

/// The day of a backup, as in `20260601`.
fn date_of(backup: &Value) -> Result<&str> {
    backup["backup"].as_str().and_then(|name| name.split(['-', 'T']).nth(1)).context("no date")
}

/// Whether the golden release has recorded ACLs, as those from 0.8.0 on do. Its first backups are never written again.
fn records_acls() -> Result<bool> {
    let first = tool("find", &[&text(path("share")), "-name", "00001-*.json", "-path", "*/images-100.*", "-exec", "cat", "{}", "+"])?;
    Ok(first.contains("\"acl\""))
}

/// Compares a file with its original, and the owners and permissions of it and its directories.
fn compare(expected: &str, restored: &str, file: &str) -> Result {
    tool("cmp", &[path(expected).join(file), path(restored).join(file)])?;
    for entry in Path::new(file).ancestors().filter(|entry| entry.parent().is_some()) {
        let rights = |root: &str| path(root).join(entry).metadata().map(|about| [about.uid(), about.gid(), about.mode()]);
        let [uid, gid, mode] = rights(expected)?;
        // Where no ACL is recorded, the group bits may be the mask of one.
        let mode = if expected == "primary" || records_acls()? { mode } else { mode & (!0o070 | mode << 3) };
        ensure!([uid, gid, mode] == rights(restored)?, "{} has another owner or mode in {restored}", entry.display());
    }
    Ok(())
}

/// Compares the guest `mail` on the stand-in for its host with what it was on a day.
fn expect_guest(date: &str) -> Result {
    let expected = format!("expected/{date}");
    compare(&expected, "primary", "office/mail/disk.raw")?;
    for file in ["host/mail_VARS.fd", "host/mail-tpm/tpm2-00.permall"] {
        tool("cmp", &[path(&expected).join(file), path(file)])?;
    }
    tool("cmp", &[path(&expected).join("host/mail.xml"), path("host/etc/libvirt/qemu/mail.xml")]).map(drop)
}

/// Runs commands at a fixed time.
struct Day<'a> {
    cluster: &'a Cluster,
    time_seconds: i64,
}

impl Day<'_> {
    fn json(&self, line: &str, exit_code: i32) -> Result<Value> {
        self.json_by(Command::new("env"), line, exit_code)
    }

    /// `command` runs its further arguments.
    fn json_by(&self, mut command: Command, line: &str, exit_code: i32) -> Result<Value> {
        let offset_seconds = self.time_seconds - UNIX_EPOCH.elapsed()?.as_secs().cast_signed();
        command.args(["faketime", "-m", "-f", &format!("{offset_seconds:+}"), "./luna"]).args(line.split(' ')).arg("--json");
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
            let date = date_of(backup)?;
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
        let replica = self.json("replica list secondary/replica/100", 0)?;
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
        self.json("replica test secondary/replica/100 --into secondary/test", 0)?;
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
        let days = items(&backups).map(date_of).collect::<Result<Vec<_>>>()?;
        ensure!(days == ["20260601", "20260701"], "only the held backup and the new one should be left: {backups}");
        self.json("backup restore share pool/win --into restored/win", 0)?;
        compare("expected/20260603", "restored/win", "pool/win.xml.nvram")?;
        ensure!(!path("restored/win/pool/dos.raw").exists(), "the disk of another guest was restored");
        Ok(())
    }

    /// Each snapshot brings back the disk, the definition and the firmware state of its day, even on a host that has none of them.
    /// This comes before any job, which would note that this host no longer defines the guest.
    fn roll_back_guest(&self) -> Result {
        let expected = stored("history.json")?;
        let listed = self.json("vm list primary ./office/mail", 0)?;
        expect_values("snapshots", &expected["snapshots"], &listed["snapshots"])?;
        expect_values("defined_on", &expected["vms"][0]["defined_on"], &listed["vms"][0]["defined_on"])?;
        ensure!(items(&listed["snapshots"]).count() == 3, "{listed}");
        let history = format!("primary/.luna-protect/guests/{}", expected["vms"][0]["uuid"].as_str().context("no UUID")?);
        let instants = stored(&format!("{history}/instants.json"))?;
        let mut index = stored(&format!("{history}/index.json"))?;

        create_host(&path("host"))?;
        self.json_by(on_host(&path("host")), "vm register primary ./office/mail", 0)?;
        expect_guest("20260603")?;
        self.json_by(on_host(&path("host")), "vm rollback primary ./office/mail --at 2026-06-01", 0)?;
        expect_guest("20260601")?;

        expect_values("instants", &instants, &stored(&format!("{history}/instants.json"))?)?;
        let rewritten = stored(&format!("{history}/index.json"))?;
        for (suffix, versions) in index.as_object_mut().context("no index")? {
            // The rollback has changed only the first version and the last one.
            let second = versions[1].take();
            ensure!(
                second.is_object() && items(&rewritten[suffix]).any(|version| expect_values(suffix, &second, version).is_ok()),
                "{second} is not in {rewritten}"
            );
        }
        Ok(())
    }

    /// Compares the backups in the vault with lines such as `20260601 weekly monthly`.
    fn expect_vault(&self, expected: &[&str]) -> Result {
        let describe = |backup: &Value| {
            let periods = items(&backup["retained_as"]).filter_map(Value::as_str);
            Ok([date_of(backup)?].into_iter().chain(periods).collect::<Vec<_>>().join(" "))
        };
        let found = items(&self.json("backup list vault", 0)?).map(describe).collect::<Result<Vec<_>>>()?;
        ensure!(found == expected, "the vault has {found:?} instead of {expected:?}");
        Ok(())
    }

    fn restore_long_term_backups(&self) -> Result {
        let expected = stored("vault.json")?;
        let expect_unchanged = |keys: &[&str]| {
            let listed = self.json("backup list vault", 0)?;
            ensure!(columns(&listed, keys) == columns(&expected, keys), "the vault has changed: {listed}");
            Ok(listed)
        };
        expect_unchanged(&["backup", "time_ms", "full", "held", "retained_as", "error"])?;
        self.json("backup verify vault", 0)?;
        self.json("backup prune vault", 0)?;
        // The last full backup of a period now stands for it too, beside the first one that the earlier release has kept.
        let pruned = expect_unchanged(&["backup", "time_ms", "full", "held", "error"])?;
        for (before, after) in items(&expected).zip(items(&pruned)) {
            let is_kept = |period| items(&after["retained_as"]).any(|kept| kept == period);
            ensure!(items(&before["retained_as"]).all(is_kept), "{after} has lost a period of {}", before["retained_as"]);
        }
        for backup in items(&expected).filter(|backup| backup["retained_as"][0].is_string()) {
            let date = date_of(backup)?;
            let name = backup["backup"].as_str().context("no name")?;
            self.json(&format!("backup restore vault ledger --at {name} --into restored/{date}"), 0)?;
            compare(&format!("expected/{date}"), &format!("restored/{date}"), "ledger/disk.raw")?;
        }
        self.json("protect primary/ledger --run", 0)?;
        ensure!(!path("after.log").exists(), "the command has run again for the same backup");
        Ok(())
    }

    /// The vault keeps two days, three weeks, four months and two years. Each period ends with a backup of the new year.
    fn continue_long_term_backups(&self) -> Result {
        let later = |days: i64| Day { time_seconds: self.time_seconds + days * DAY_SECONDS, ..*self };
        let mut expected = vec![
            "20260110 yearly",
            "20260410 monthly",
            "20260504 monthly",
            "20260525 weekly monthly",
            "20260601 weekly monthly",
            "20260603 weekly monthly yearly",
            "20270104 weekly monthly yearly",
            "20270105",
            "20270106",
        ];
        // Only release 0.5.0 has kept the first full backup of each period.
        if path("attic").exists() {
            expected.retain(|line| !["20260110", "20260504", "20260601"].contains(&&line[..8]));
        }
        // Without the policy, only the repository has the counts.
        (0..3).try_for_each(|days| later(days).json("backup run primary/ledger --to vault --full", 0).map(drop))?;
        self.expect_vault(&expected)?;
        later(2).json("backup prune vault", 0)?;
        self.expect_vault(&expected)?;
        later(2).json("protect primary/ledger --run", 0)?;
        ensure!(fs::read_to_string(path("after.log"))? == "ledger\n", "the command should have run once");
        Ok(())
    }

    /// Each name selects the backups of its own guest, although both have had the same ID and path.
    fn restore_guests_of_one_id(&self) -> Result {
        for (name, date, count) in [("payroll", "20260602", 2), ("shop", "20260603", 1)] {
            let backups = self.json(&format!("backup list attic {name}"), 0)?;
            ensure!(items(&backups).count() == count, "the backups of {name}: {backups}");
            self.json(&format!("backup restore attic {name} --into restored/{name}"), 0)?;
            compare(&format!("expected/{date}"), &format!("restored/{name}"), "rented/images/105/vm-105-disk-0.raw")?;
        }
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
    // Releases before 0.6.0 record no owners of copies.
    if path("attic").exists() {
        last_day.restore_guests_of_one_id()?;
    }
    // Releases before 0.5.0 have neither a history of guests nor long-term backups.
    if path("vault").exists() {
        last_day.roll_back_guest()?;
        last_day.restore_long_term_backups()?;
        Day { time_seconds: NEXT_YEAR_SECONDS, ..last_day }.continue_long_term_backups()?;
    }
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

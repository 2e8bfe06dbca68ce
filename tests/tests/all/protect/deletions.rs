//! What the commands delete. `tests/interface.txt` pins their names, and these tests pin their meanings.
//!
//! Invariant: each command that has a deleting word in its name or in one of its flags has a case, or is listed as deleting no copies.

use self::Effect::{Deletes, Keeps};
use super::lab::{Lab, scribble, text};
use crate::upgrade::previous_release;
use anyhow::{Context, ensure};
use luna_tests::{Output, Result, luna_bin, tool};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

/// What the previous release does in a case. One that no longer finds anything to delete would prove nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    Deletes,
    Keeps,
}

/// They run in this order, each on what the earlier ones have left.
/// `DAY-N` is the date N days ago, and `POINT` is the name of the third recovery point of the VM 103.
const CASES: &[(Effect, &str)] = &[
    (Keeps, "backup prune SHARE"),
    (Keeps, "backup prune SHARE 100 --keep 1"),
    (Keeps, "backup prune SHARE --keep 1 --dry-run"),
    (Deletes, "protect VOLUME/ledger --backup-keep-weekly 1 --backup-keep-monthly 1 --backup-keep-yearly 1 --now"),
    (Deletes, "backup prune SHARE ledger --keep-weekly 1"),
    (Deletes, "backup prune SHARE ledger --keep-monthly 1"),
    (Deletes, "backup prune SHARE ledger --keep-yearly 1"),
    (Deletes, "backup prune SHARE retired --removed-vms"),
    (Deletes, "backup prune SHARE images/100 --keep 3"),
    (Deletes, "backup prune SHARE --keep 2"),
    (Deletes, "backup run VOLUME/images/103 --to SHARE --full --keep 1"),
    (Deletes, "backup prune SHARE --keep 1 --removed-disks"),
    (Deletes, "backup release SHARE 101"),
    (Keeps, "replica prune REMOTE/replica --before DAY-0 --dry-run"),
    (Deletes, "replica prune REMOTE/replica 104 --before 2999-01-01 --yes"),
    (Deletes, "replica prune REMOTE/replica/103 --before POINT"),
    (Keeps, "replica prune REMOTE/replica --before DAY-3"),
    (Deletes, "replica prune REMOTE/replica --before DAY-2"),
    (Deletes, "replica prune REMOTE/replica 101 --before DAY-2T12:30"),
    (Keeps, "replica prune REMOTE/replica/100 --before DAY-2"),
    (Deletes, "replica prune REMOTE/replica/100 --before DAY-1"),
    (Deletes, "send VOLUME/images/100 --dir VOLUME/replica/100 --to REMOTE/replica/100 --via RECEIVER_KEEPING_A_DAY --acknowledge"),
    (Deletes, "send VOLUME/images/103 --dir VOLUME/replica/103 --to REMOTE/replica/103 --via RECEIVER --keep 1"),
    (Deletes, "replica prune REMOTE/replica --before yesterday"),
    (Keeps, "snapshot VOLUME/images --keep daily=1"),
    (Keeps, "snapshot VOLUME/images --keep daily=1 --shorten --dry-run"),
    (Deletes, "snapshot VOLUME/images --keep daily=2 --shorten"),
    (Deletes, "protect VOLUME/images --snapshots daily=1 --backup-keep 1 --now"),
    (Deletes, "protect VOLUME/images --snapshots daily=2 --shorten"),
    (Keeps, "protect VOLUME/images --forget"),
    (Deletes, "backup prune SHARE --keep 1 --removed-vms"),
    (Keeps, "protect VOLUME/images/101 --exclude"),
    (Keeps, "protect VOLUME/images --backup off --replicate off"),
    (Keeps, "protect VOLUME/images --remove"),
    (Keeps, "undelete VOLUME --purge --dry-run"),
    (Deletes, "undelete VOLUME/deleted/a.raw --purge"),
    (Deletes, "undelete VOLUME/deleted --purge"),
];

/// The cases in which this release deletes more than the previous one on purpose, each with the reason.
const CORRECTIONS: &[(&str, &str)] = &[];

/// A command or a flag with one of these in its name is taken to delete something.
const DELETING_WORDS: [&str; 12] =
    ["prune", "purge", "delete", "remove", "forget", "shorten", "keep", "expire", "release", "acknowledge", "before", "older"];

/// These have such a word, but need no case of their own, each with the reason.
const WITHOUT_CASE: &[(&str, &str)] = &[
    ("vm delete", "the previous release lacks it"),
    ("vm snapshot --delete", "the previous release lacks it"),
    ("backup restore --removed-vms", "it restores"),
    ("backup restore --keep-shared", "it leaves a disk as it is"),
    ("replica failover --keep-shared", "it leaves a disk as it is"),
    ("replica test --keep-shared", "it leaves a disk as it is"),
    ("vm register --keep-shared", "it leaves a disk as it is"),
    ("vm restore --removed-vms", "it restores"),
    ("vm restore --keep-shared", "it leaves a disk as it is"),
    ("vm rollback --keep-shared", "it leaves a disk as it is"),
    ("demo --keep", "it keeps the demo running"),
    ("ha --forget", "it removes a record of HA, and no disk or definition"),
    ("quota --remove", "it removes a limit"),
    ("status --forget", "it clears a note"),
    ("status --forget-paths", "it clears the list of expected paths"),
    ("receive --keep", "it runs as RECEIVER_KEEPING_A_DAY"),
    ("volume remove", "it moves the data to other LUNs"),
];

/// Two sites with the copies of four days, and a release that works on them. Each command starts at a fixed time, so equal steps give equal states.
struct History {
    lab: Lab,
    luna: PathBuf,
    today: i64,
}

fn files_below(directory: &Path) -> Result<Vec<String>> {
    Ok(tool("find", &[&text(directory), "-type", "f", "-printf", "%P\n"])?.lines().map(String::from).collect())
}

fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

impl History {
    /// The copies are made at 12:00 and 13:00 UTC, and the last ones yesterday.
    fn made_by(name: &str, luna: PathBuf, today: i64) -> Result<Self> {
        let history = Self { lab: Lab::new(name, 1)?.with_second_site()?, luna, today };
        let lab = &history.lab;
        (100..=104).try_for_each(|id| lab.new_vm(id).map(drop))?;
        scribble(&lab.path("images/100/data.raw"), 0, 4096, 1)?;
        let policy = "protect VOLUME/images --snapshots daily=9 --backup SHARE --backup-chain 1 --replicate REMOTE/replica --via RECEIVER";
        history.run_at(4, 12, policy)?.ok("the policy")?;
        for (days_ago, hour) in [(4, 12), (3, 12), (2, 12), (2, 13), (1, 12)] {
            history.run_at(days_ago, hour, "protect VOLUME/images --now")?;
            history.run_at(days_ago, hour, "snapshot VOLUME/images --keep daily=9")?.ok("the schedule")?;
            if days_ago == 3 {
                history.run_at(days_ago, hour, "backup hold SHARE 101")?.ok("the hold")?;
                ["images/100/data.raw", "images/102/disk.raw"].iter().try_for_each(|disk| fs::remove_file(lab.path(disk)))?;
            }
        }
        lab.ok("tune VOLUME undelete=24h")?;
        fs::create_dir(lab.path("deleted"))?;
        for image in ["deleted/a.raw", "deleted/b.raw", "c.raw"].map(|image| lab.path(image)) {
            scribble(&image, 16 << 20, 4096, 1)?;
            File::open(&image)?.sync_all()?;
            fs::remove_file(image)?;
        }
        Ok(history)
    }

    /// Adds the VM `ledger`, with a backup that only its year keeps, one for its month, and one for its week, and the removed VM `retired`.
    fn with_long_term_backups(self) -> Result<Self> {
        /// Monday, 2021-03-15, in days since 1970. The dates are fixed, so that their periods do not depend on today.
        const LAST_MONDAY: i64 = 18_701;
        fs::create_dir(self.lab.path("ledger"))?;
        scribble(&self.lab.path("ledger/disk.raw"), 0, 4096, 1)?;
        let policy = "protect VOLUME/ledger --backup SHARE --backup-keep 1 --backup-chain 1 \
                      --backup-keep-weekly 2 --backup-keep-monthly 2 --backup-keep-yearly 2 --now";
        for offset_days in [-365, -70, -42, -14, -7, 0, 1] {
            self.run_at(self.today - (LAST_MONDAY + offset_days), 12, policy)?.ok("a long-term backup")?;
        }
        fs::create_dir(self.lab.path("retired"))?;
        scribble(&self.lab.path("retired/disk.raw"), 0, 4096, 1)?;
        for offset_days in [0, 1] {
            let policy = "protect VOLUME/retired --backup SHARE --backup-chain 1 --backup-keep-yearly 99 --now";
            self.run_at(self.today - (LAST_MONDAY + offset_days), 12, policy)?.ok("a backup of the retired VM")?;
        }
        fs::remove_file(self.lab.path("retired/disk.raw"))?;
        self.run("protect VOLUME/retired --forget")?.ok("forgetting it")?;
        Ok(self)
    }

    fn date(&self, days_ago: i64) -> Result<String> {
        Ok(tool("date", &["-u", "-d", &format!("@{}", (self.today - days_ago) * 86_400), "+%F"])?.trim().to_owned())
    }

    fn expand(&self, luna: &Path, word: &str) -> Result<String> {
        let receiver = format!("'{}' receive", text(luna));
        let word = word.replace("RECEIVER_KEEPING_A_DAY", "RECEIVER --keep 1").replace("RECEIVER", &receiver);
        if word == "POINT" {
            let points = self.lab.json("replica list REMOTE/replica/103")?;
            return Ok(points["recovery_points"][2]["name"].as_str().context("there is no third recovery point")?.to_owned());
        }
        let Some(rest) = word.strip_prefix("DAY-") else { return Ok(self.lab.expand(&word)) };
        Ok(self.date(rest[..1].parse()?)? + &rest[1..])
    }

    fn run_by(&self, luna: &Path, days_ago: i64, hour: u8, line: &str) -> Result<Output> {
        let words = line.split(' ').map(|word| self.expand(luna, word)).collect::<Result<Vec<_>>>()?;
        let mut command = Command::new("faketime");
        command.args(["-m", &format!("{} {hour}:00:00", self.date(days_ago)?)]).arg(luna).args(words);
        self.lab.cluster.command(command.env("NO_FAKE_STAT", "1").env("DONT_FAKE_MONOTONIC", "1").env("TZ", "UTC"))
    }

    fn run_at(&self, days_ago: i64, hour: u8, line: &str) -> Result<Output> {
        self.run_by(&self.luna, days_ago, hour, line)
    }

    fn run(&self, line: &str) -> Result<Output> {
        self.run_at(0, 12, line)
    }

    /// The times of the recovery points of a VM, to the hour.
    fn points(&self, vm: &str) -> Result<Vec<String>> {
        let list = self.lab.json(&format!("replica list REMOTE/replica/{vm}"))?;
        Ok(elements(&list["recovery_points"]).filter_map(|point| Some(point["time"].as_str()?[..13].to_owned())).collect())
    }

    /// All that could be restored, in words that do not depend on random names or on the seconds that a command takes.
    fn copies(&self) -> Result<BTreeSet<String>> {
        let mut copies = BTreeSet::new();
        for backup in elements(&self.lab.json("backup list SHARE")?).filter(|backup| backup["error"].is_null()) {
            let sequence = backup["backup"].as_str().and_then(|name| name.split('-').next());
            copies.insert(format!("backup {} {sequence:?}", backup["vm"]));
            copies.extend((backup["held"] == true).then(|| format!("hold {} {sequence:?}", backup["vm"])));
        }
        for vm in ["100", "101", "102", "103", "104"] {
            copies.extend(self.points(vm)?.iter().map(|time| format!("recovery point {vm} {time}")));
        }
        let without_minutes = |name: String| if name.contains('@') { name[..name.len() - "0000Z".len()].to_owned() } else { name };
        copies.extend(files_below(&self.lab.path("images"))?.into_iter().map(without_minutes).map(|name| format!("file {name}")));
        let root = self.lab.expand("VOLUME");
        let retained = self.lab.json("undelete VOLUME")?;
        copies.extend(elements(&retained["images"]).map(|image| format!("retained {}", image["path"]).replace(&root, "")));
        Ok(copies)
    }
}

fn today() -> Result<i64> {
    Ok(std::time::UNIX_EPOCH.elapsed()?.as_secs().cast_signed() / 86_400)
}

#[test]
fn no_command_deletes_what_the_previous_release_keeps() -> Result {
    let Some(previous) = previous_release() else { return Ok(()) };
    let today = today()?;
    let reference = History::made_by("deletions-previous", previous.clone(), today)?.with_long_term_backups()?;
    let mut subject = History::made_by("deletions-current", previous, today)?.with_long_term_backups()?;
    subject.luna = luna_bin();
    // The daemon decides what a purge frees.
    reference.lab.cluster.umount(0)?;
    reference.lab.cluster.mount_by(0, &reference.luna)?;
    let mut before = reference.copies()?;
    ensure!(before == subject.copies()?, "the states differ from the start: {before:#?} {:#?}", subject.copies()?);
    for (effect, line) in CASES {
        let expected = reference.run(line)?;
        let output = subject.run(line)?;
        let kept = reference.copies()?;
        let remaining = subject.copies()?;
        let lost: Vec<_> = kept.difference(&remaining).collect();
        let is_corrected = CORRECTIONS.iter().any(|(case, _)| case == line);
        ensure!(lost.is_empty() != is_corrected, "'{line}' has deleted {lost:?}, unlike the previous release: {output:?}");
        ensure!(expected.code != 2 && (output.code == 0 || expected.code != 0), "'{line}': {expected:?}, and now {output:?}");
        let observed = if before.is_subset(&kept) { Keeps } else { Deletes };
        ensure!(observed == *effect, "'{line}' is not listed as {observed:?}; give it something to delete, or correct that: {expected:?}");
        before = kept;
        if before != remaining {
            // Each release now does what the other one has done, so that the next case starts from equal states again.
            subject.run_by(&reference.luna, 0, 12, line)?;
            reference.run_by(&subject.luna, 0, 12, line)?;
            before = reference.copies()?;
            ensure!(before == subject.copies()?, "the states differ after '{line}': {before:#?} {:#?}", subject.copies()?);
        }
    }
    reference.lab.finish()?;
    subject.lab.finish()
}

#[test]
fn each_deleting_command_has_a_case() -> Result {
    let interface = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/interface.txt"))?;
    let is_deleting = |name: &str| DELETING_WORDS.iter().any(|word| name.split([' ', '-']).any(|part| part.starts_with(word)));
    let mut missing = BTreeSet::new();
    for fact in interface.lines() {
        let (command, flag) = match (fact.strip_prefix("command luna "), fact.strip_prefix("flag luna ")) {
            (Some(command), _) => (command, None),
            (_, Some(rest)) => rest.split_once(": ").map_or((rest, None), |(command, flag)| (command, flag.split(' ').next())),
            _ => continue,
        };
        let has_flag = |case: &str| flag.is_none_or(|flag| case.split(' ').any(|word| word == flag));
        let mut known = CASES.iter().map(|(_, line)| *line).chain(WITHOUT_CASE.iter().map(|(line, _)| *line));
        if is_deleting(flag.unwrap_or(command)) && !known.any(|case| case.starts_with(command) && has_flag(case)) {
            missing.insert(format!("{command} {}", flag.unwrap_or_default()));
        }
    }
    ensure!(missing.is_empty(), "add a case for each of these, or list it in WITHOUT_CASE: {missing:?}");
    Ok(())
}

#[test]
fn a_deletion_by_date_keeps_that_day_and_questions_the_future() -> Result {
    let history = History::made_by("deletions-dates", luna_bin(), today()?)?;
    let all = history.points("101")?;
    ensure!(all.len() == 5, "{all:?}");
    // The last recovery point before a day is the state at its start, so that one stays too.
    let line = "replica prune REMOTE/replica/101 --before";
    for (limit, count) in [("DAY-4", 0), ("DAY-3", 0), ("DAY-2", 1), ("DAY-2T12:30", 2), ("yesterday", 3), ("today", 4)] {
        let pruned: Value = serde_json::from_str(&history.run(&format!("{line} {limit} --dry-run --json"))?.ok(line)?.out)?;
        let hour = |key: &str| pruned[key]["time"].as_str().map(|time| time[..13].to_owned());
        ensure!(elements(&pruned["deleted"]).count() == count, "{line} {limit}: {pruned}");
        ensure!(hour("first_deleted").as_ref() == all[..count].first() && hour("last_deleted").as_ref() == all[..count].last(), "{pruned}");
    }
    let output = history.run("replica prune REMOTE/replica 101 --before DAY-2T12:30")?.ok("the prune")?;
    let shows = |label: &str, time: &str| output.out.lines().any(|line| line.contains(label) && line.contains(&time.replace('T', " ")));
    ensure!(
        shows("first:", &all[0]) && shows("last:", &all[1]) && output.err.is_empty() && history.points("101")? == all[2..],
        "{output:?}"
    );

    let on_terminal = |answer: &str, option: &str| {
        let prune = history.lab.expand(&format!("{} replica prune REMOTE/replica 101 --before 2999-01-01 {option}", text(luna_bin())));
        history.lab.cluster.command(Command::new("sh").arg("-c").arg(format!("echo {answer} | script -qec '{prune}' /dev/null")))
    };
    let output = on_terminal("n", "")?;
    ensure!(output.code == 1 && output.out.contains("first:") && output.out.contains("[y/N]"), "{output:?}");
    ensure!(on_terminal("n", "--dry-run")?.code == 0 && history.points("101")? == all[2..]);
    ensure!(on_terminal("y", "")?.code == 0 && history.points("101")? == all[4..]);
    ensure!(on_terminal("n", "--yes")?.code == 0);
    let output = history.run("replica prune REMOTE/replica 103 --before 23:00")?.ok("a time of yesterday")?;
    ensure!(output.err.is_empty() && history.points("103")?.len() == 1, "{output:?}");
    let refused = history.run("replica prune REMOTE/replica 100 --before DAY-0T23:00")?;
    ensure!(refused.code == 1 && refused.err.contains("--yes") && history.points("100")?.len() == 5, "{refused:?}");
    let output = history.run("replica prune REMOTE/replica 100 --before DAY-0T23:00 --yes")?.ok("a script with a future time")?;
    ensure!(output.err.contains("in the future") && history.points("100")?.len() < 5, "{output:?}");
    history.lab.finish()
}

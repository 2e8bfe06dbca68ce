//! What keeps backups small: compression, differential backups, and templates that clones share. `LUNA_SEED` chooses another history.

use super::lab::{Lab, compare, scribble, text};
use anyhow::{Context, ensure};
use fastrand::Rng;
use luna_tests::{Output, Result, luna_bin, tool};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;

const MIB: u64 = 1 << 20;
const TEMPLATE_BYTES: u64 = 3 * MIB;
const RUN: &str = "backup run VOLUME/images --to SHARE";

fn backups(lab: &Lab) -> Result<Vec<Value>> {
    lab.json("backup list SHARE")?.as_array().cloned().context("no list")
}

fn export_of(backup: &Value) -> PathBuf {
    backup["files"][0]["export"].as_str().unwrap_or_default().into()
}

fn disk_of(lab: &Lab, id: u64) -> PathBuf {
    lab.path(format!("images/{id}/disk.raw"))
}

/// The space of the share, with each file counted once.
fn share_bytes(lab: &Lab) -> Result<u64> {
    Ok(tool("du", &["-sb", &text(lab.share.path())])?.split('\t').next().unwrap_or_default().parse()?)
}

fn templates(lab: &Lab) -> Result<Vec<PathBuf>> {
    Ok(tool("find", &[&text(lab.share.path()), "-name", "*-template.*.qcow2"])?.lines().map(PathBuf::from).collect())
}

/// The clone gets some data of its own.
fn clone(lab: &Lab, source: &str, id: u64) -> Result {
    fs::create_dir_all(lab.path(format!("images/{id}")))?;
    lab.ok(&format!("clone VOLUME/{source} VOLUME/images/{id}/disk.raw"))?;
    scribble(&disk_of(lab, id), id % 20 * 65_536, 65_536, id)
}

fn with_three_clones(name: &str) -> Result<Lab> {
    let lab = Lab::new(name, 1)?;
    scribble(&lab.path("template.raw"), 0, TEMPLATE_BYTES, 1)?;
    (100..103).try_for_each(|id| clone(&lab, "template.raw", id))?;
    Ok(lab)
}

fn flip_a_byte(file: &Path) -> Result {
    let file = File::options().read(true).write(true).open(file)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, 2 * MIB)?;
    Ok(file.write_all_at(&[!byte[0]], 2 * MIB)?)
}

fn expect_newest_backups_to_be_right(lab: &Lab) -> Result {
    let newest = BTreeMap::from_iter(backups(lab)?.into_iter().map(|backup| (backup["vm"].to_string(), backup)));
    newest.values().try_for_each(|backup| compare(&export_of(backup), &lab.path(backup["files"][0]["path"].as_str().unwrap_or_default())))
}

/// Runs the backups under strace, which changes the result of a system call.
fn run_with_fault(lab: &Lab, calls: &str, fault: &str) -> Result<Output> {
    let mut command = Command::new("strace");
    command.args(["-f", "-o", "/dev/null", "-e", &format!("trace={calls}"), "-e", &format!("inject={calls}:{fault}")]);
    command.args(["faketime", "-m", "-f", &format!("{:+}d", lab.day.get())]).arg(luna_bin());
    command.args(format!("{RUN} --keep 9").split(' ').map(|word| lab.expand(word)));
    lab.cluster.command(command.env("NO_FAKE_STAT", "1").env("DONT_FAKE_MONOTONIC", "1"))
}

#[test]
fn backups_and_recovery_points_are_compressed_by_default() -> Result {
    let lab = Lab::new("space-compressed", 1)?.with_second_site()?;
    let disk = lab.new_vm(100)?;
    let log = String::from_iter((0..400_000).map(|line| format!("line {} of a log\n", line % 977)));
    fs::write(&disk, &log)?;
    lab.ok("protect VOLUME/images --backup SHARE --run")?;
    let export = export_of(&backups(&lab)?[0]);
    ensure!(export.metadata()?.len() < log.len() as u64 / 5);
    ensure!(tool("qemu-img", &["info", &text(&export)])?.contains("compression type: zstd"));
    lab.qemu_img(&format!("check {}", text(&export)))?;
    compare(&export, &disk)?;

    let counted = lab.cluster.dir.join("sent");
    let script = lab.cluster.dir.join("link");
    fs::write(&script, format!("tee {} | {}", text(&counted), lab.expand("RECEIVER")))?;
    lab.ok(&format!("send VOLUME/images/100 --dir VOLUME/replica/100 --to REMOTE/replica/100 --via sh\t{}", text(&script)))?;
    ensure!(counted.metadata()?.len() < log.len() as u64 / 5);
    lab.ok("replica test REMOTE/replica --into REMOTE/test")?;
    compare(lab.expand("REMOTE/test/images/100/disk.raw").as_ref(), &disk)?;

    lab.ok("protect VOLUME/images --no-compress --backup-chain 1 --now")?;
    ensure!(export_of(&backups(&lab)?[1]).metadata()?.len() > log.len() as u64);
    lab.finish()
}

#[test]
fn clones_share_their_template_and_the_directory_of_each_is_complete() -> Result {
    let lab = with_three_clones("space-clones")?;
    // The template may change and go.
    scribble(&lab.path("template.raw"), 0, MIB, 2)?;
    fs::remove_file(lab.path("template.raw"))?;
    lab.ok("protect VOLUME/images --backup SHARE --snapshots daily=2 --run")?;
    ensure!(share_bytes(&lab)? < TEMPLATE_BYTES * 3 / 2, "{} bytes", share_bytes(&lab)?);
    let all = backups(&lab)?;
    ensure!(all.iter().all(|backup| backup["full"] == true) && templates(&lab)?[0].metadata()?.nlink() == 3);
    scribble(&lab.path("original.raw"), 0, TEMPLATE_BYTES, 1)?;
    compare(&templates(&lab)?[0], &lab.path("original.raw"))?;

    let export = export_of(&all[1]);
    let copy = lab.cluster.dir.join("copy");
    tool("cp", &["-r", &text(export.with_file_name("")), &text(&copy)])?;
    for backup in &all {
        fs::remove_dir_all(export_of(backup).with_file_name(""))?;
    }
    compare(&copy.join(export.file_name().unwrap_or_default()), &disk_of(&lab, 101))?;
    lab.ok(&format!("backup restore {} --into VOLUME/restored", text(&copy)))?;
    compare(&lab.path("restored/images/101/disk.raw"), &disk_of(&lab, 101))?;
    ensure!(lab.ok("undelete VOLUME")?.out.lines().all(|line| !line.contains(".luna")), "a temporary file was retained");
    lab.finish()
}

#[test]
fn without_hard_links_each_clone_gets_its_own_copy() -> Result {
    let lab = with_three_clones("space-no-links")?;
    run_with_fault(&lab, "linkat", "error=EPERM")?.ok("the backups")?;
    ensure!(templates(&lab)?.is_empty() && share_bytes(&lab)? > 3 * TEMPLATE_BYTES);
    expect_newest_backups_to_be_right(&lab)?;
    lab.finish()
}

#[test]
fn damage_to_a_template_gives_each_of_its_clones_a_new_backup() -> Result {
    let lab = with_three_clones("space-damage")?;
    fs::write(lab.path("images/101/notes.txt"), "a file that is no disk")?;
    lab.ok("protect VOLUME/images --backup SHARE --backup-verify off --run")?;
    flip_a_byte(&templates(&lab)?[0])?;
    lab.fails("backup verify SHARE 101", "damaged")?;
    let all = backups(&lab)?;
    ensure!(all.iter().all(|backup| backup["error"].is_string()), "{all:?}");
    lab.expect_states(&["100 unprotected", "101 unprotected", "102 unprotected"])?;
    lab.run("protect VOLUME/images --run")?;
    lab.expect_states(&["100 protected", "101 protected", "102 protected"])?;
    expect_newest_backups_to_be_right(&lab)?;
    let files = BTreeSet::from_iter(templates(&lab)?.iter().filter_map(|link| Some(link.metadata().ok()?.ino())));
    let listed: Vec<Value> = serde_json::from_str(&lab.run("backup list SHARE --json")?.out)?;
    ensure!(listed.iter().all(|backup| backup["full"] == true), "{listed:?}");
    ensure!(files.len() == 2, "the new template is not shared");
    lab.finish()
}

#[test]
fn weeks_begin_with_a_differential_backup_and_a_wrong_one_does_not_outlast_a_month() -> Result {
    let lab = Lab::new("space-differential", 1)?;
    let disk = lab.new_vm(100)?;
    scribble(&disk, 0, TEMPLATE_BYTES, 1)?;
    let mut kinds = String::new();
    for day in 0..30 {
        lab.day.set(day);
        scribble(&disk, day as u64 % 9 * 16_384, 16_384, day as u64)?;
        if day == 10 {
            tool("fallocate", &["-p", "-o", "1000000", "-l", "300000", &text(&disk)])?;
        }
        let output = lab.ok(&format!("{RUN} --keep 40"))?;
        let newest = backups(&lab)?.pop().context("no backup")?;
        kinds.push(if newest["full"] == true {
            'F'
        } else if newest["differential"] == true {
            'D'
        } else {
            '.'
        });
        ensure!(output.out.contains("differential backup") == kinds.ends_with('D'), "day {day}: {output:?}");
        ensure!(output.err.contains("differed from its intact backup") == (day == 28), "day {day}: {output:?}");
        if !(21..28).contains(&day) {
            compare(&export_of(&newest), &disk).with_context(|| format!("day {day}"))?;
        }
        if day == 20 {
            ensure!(share_bytes(&lab)? < TEMPLATE_BYTES * 2);
            make_the_full_backup_wrong(&export_of(&backups(&lab)?[0]))?;
        }
    }
    ensure!(kinds == "F......D......D......D......F.", "{kinds}");
    lab.finish()
}

#[test]
fn a_full_share_does_not_continue_a_chain_that_the_same_run_has_found_wrong_or_damaged() -> Result {
    let lab = Lab::new("space-full", 1)?;
    for id in [100, 101] {
        scribble(&lab.new_vm(id)?, 0, TEMPLATE_BYTES, id)?;
    }
    for day in 0..28 {
        lab.day.set(day);
        [100, 101].into_iter().try_for_each(|id| scribble(&disk_of(&lab, id), 0, 4096, day as u64))?;
        lab.ok(&format!("{RUN} --keep 40"))?;
    }
    let all = backups(&lab)?;
    make_the_full_backup_wrong(&export_of(&all[0]))?;
    let increment = export_of(all.last().context("no backup")?);
    File::options().write(true).open(&increment)?.write_all_at(b"damage", 4096)?;
    lab.limit_share(MIB)?;
    for day in [28, 29] {
        lab.day.set(day);
        lab.fails(RUN, "is full")?;
        ensure!(
            lab.share
                .path()
                .read_dir()?
                .flatten()
                .flat_map(|set| set.path().read_dir())
                .flatten()
                .flatten()
                .all(|file| { !file.file_name().to_string_lossy().starts_with("00029-") })
        );
    }
    lab.finish()
}

#[test]
fn a_clone_keeps_one_name_for_its_template_and_takes_the_nearest_of_equal_ancestors() -> Result {
    let lab = Lab::new("space-ancestors", 1)?;
    scribble(&lab.path("template.raw"), 0, TEMPLATE_BYTES, 1)?;
    lab.ok("clone VOLUME/template.raw VOLUME/earlier.raw")?;
    scribble(&lab.path("template.raw"), 0, 4096, 2)?;
    clone(&lab, "template.raw", 100)?;
    for day in 0..3 {
        lab.day.set(day);
        lab.ok(&format!("{RUN} --chain 2"))?;
    }
    ensure!(backups(&lab)?[2]["full"] == true && templates(&lab)?.len() == 1);
    compare(&templates(&lab)?[0], &lab.path("template.raw"))?;
    lab.finish()
}

/// The chain gets a block that the disk does not have, as after a wrong list of changes. No checksum tells.
fn make_the_full_backup_wrong(export: &Path) -> Result {
    flip_a_byte(export)?;
    for manifest in export.with_file_name("").read_dir()?.flatten().filter(|entry| text(entry.path()).ends_with("Z.json")) {
        let mut json: Value = serde_json::from_slice(&fs::read(manifest.path())?)?;
        json["files"][0]["chain"][0]["checksum"] = Value::Null;
        fs::write(manifest.path(), json.to_string())?;
    }
    Ok(())
}

#[test]
fn a_differential_backup_trusts_no_damaged_table_and_no_file_that_has_shrunk() -> Result {
    let lab = Lab::new("space-doubts", 1)?;
    for id in [100, 101] {
        scribble(&lab.new_vm(id)?, 0, TEMPLATE_BYTES, id)?;
    }
    for day in 0..8 {
        lab.day.set(day);
        scribble(&disk_of(&lab, 100), day as u64 * 4096, 4096, day as u64)?;
        File::options().write(true).open(disk_of(&lab, 101))?.set_len(if day == 3 { TEMPLATE_BYTES - 5000 } else { TEMPLATE_BYTES })?;
        lab.ok(RUN)?;
        if day == 3 {
            // Only the header is left, so the file seems to change nothing.
            let export = export_of(&backups(&lab)?[3]);
            File::options().write(true).open(&export)?.write_all_at(&vec![0; export.metadata()?.len() as usize - 4096], 4096)?;
        }
    }
    expect_newest_backups_to_be_right(&lab)?;
    lab.finish()
}

#[test]
fn the_previous_release_continues_and_prunes_the_new_chains_without_harm() -> Result {
    let Some(previous) = crate::upgrade::previous_release() else { return Ok(()) };
    let lab = with_three_clones("space-previous")?;
    let earlier = |line: &str| {
        let mut command = Command::new("faketime");
        command.args(["-m", "-f", &format!("{:+}d", lab.day.get())]).arg(&previous).args(line.split(' ').map(|word| lab.expand(word)));
        lab.cluster.command(command.env("NO_FAKE_STAT", "1").env("DONT_FAKE_MONOTONIC", "1"))?.ok(line)
    };
    for day in 0..17 {
        lab.day.set(day);
        scribble(&disk_of(&lab, 100 + day as u64 % 3), 4096, 4096, day as u64)?;
        let line = format!("{RUN} --keep 2");
        if [2, 9, 15].contains(&day) { earlier(&line) } else { lab.ok(&line) }?;
        earlier("backup prune SHARE --volume VOLUME")?;
        expect_newest_backups_to_be_right(&lab).with_context(|| format!("day {day}"))?;
    }
    ensure!(backups(&lab)?.iter().any(|backup| backup["differential"] == true) && templates(&lab)?.len() == 3);
    earlier("backup verify SHARE")?;
    lab.finish()
}

/// The VMs of a site, and the content that each of their backups must have.
struct History {
    lab: Lab,
    rng: Rng,
    vms: BTreeSet<u64>,
    next_id: u64,
    expected: BTreeMap<PathBuf, Vec<u8>>,
}

impl History {
    /// Half of what a guest writes can be compressed.
    fn write(&mut self, id: u64) -> Result {
        let disk = disk_of(&self.lab, id);
        let length = [100, 4096, 16_384, 70_000][self.rng.usize(..4)];
        let offset = self.rng.u64(..TEMPLATE_BYTES);
        match self.rng.u8(..5) {
            0 => tool("fallocate", &["-p", "-o", &offset.to_string(), "-l", &(2 * length).to_string(), &text(&disk)]).map(drop),
            1 | 2 => Ok(File::options().write(true).open(&disk)?.write_all_at(&vec![self.rng.u8(..); length as usize], offset)?),
            _ => scribble(&disk, offset, length, self.rng.u64(..)),
        }
    }

    fn change_vms(&mut self) -> Result {
        let id = self.rng.choice(self.vms.iter().copied()).context("no VM")?;
        let image = format!("images/{id}/disk.raw");
        match self.rng.u8(..12) {
            choice @ (0 | 1) if self.vms.len() < 4 => {
                self.next_id += 1;
                self.vms.insert(self.next_id);
                clone(&self.lab, if choice == 0 { "template.raw" } else { &image }, self.next_id)
            }
            2 if self.vms.len() > 2 => {
                self.vms.remove(&id);
                Ok(fs::remove_dir_all(self.lab.path(format!("images/{id}")))?)
            }
            3 | 4 if self.lab.path(format!("{image}@kept")).exists() => {
                self.lab.ok(&format!("rollback VOLUME/{image} kept --discard")).map(drop)
            }
            3 | 4 => self.lab.ok(&format!("snapshot VOLUME/{image} --name kept")).map(drop),
            5 => Ok(File::options().write(true).open(disk_of(&self.lab, id))?.set_len(TEMPLATE_BYTES + self.rng.u64(..100_000))?),
            _ => Ok(()),
        }
    }

    fn back_up(&mut self) -> Result {
        let line = format!("{RUN} --keep 9");
        match self.rng.u8(..8) {
            0 => {
                self.lab.limit_share(self.rng.u64(..200_000))?;
                self.lab.run(&line)?;
                self.lab.limit_share(128 * MIB)?;
            }
            1 => _ = run_with_fault(&self.lab, "fsync,linkat", &format!("signal=KILL:when={}", self.rng.u32(1..30)))?,
            _ => _ = self.lab.ok(&line)?,
        }
        for backup in backups(&self.lab)?.iter().filter(|backup| !self.expected.contains_key(&export_of(backup))).collect::<Vec<_>>() {
            let disk = self.lab.path(backup["files"][0]["path"].as_str().unwrap_or_default());
            self.expected.insert(export_of(backup), fs::read(disk)?);
        }
        Ok(())
    }

    /// Restores each listed backup with Luna and with `qemu-img`.
    fn check(&self) -> Result {
        let restored = self.lab.cluster.dir.join("restored");
        for backup in backups(&self.lab)? {
            let export = export_of(&backup);
            let expected = &self.expected[&export];
            let name = backup["backup"].as_str().unwrap_or_default();
            self.lab.ok(&format!("backup restore {} --at {name} --into {}", text(export.with_file_name("")), text(&restored)))?;
            ensure!(fs::read(restored.join(backup["files"][0]["path"].as_str().unwrap_or_default()))? == *expected, "Luna: {backup}");
            let converted = restored.join("converted");
            self.lab.qemu_img(&format!("convert -O raw {} {}", text(&export), text(&converted)))?;
            ensure!(fs::read(converted)?.starts_with(expected), "qemu-img: {backup}");
            fs::remove_dir_all(&restored)?;
        }
        Ok(())
    }
}

#[test]
fn each_listed_backup_of_ninety_days_has_the_right_bytes() -> Result {
    let seed = std::env::var("LUNA_SEED").map_or(Ok(1), |seed| seed.parse())?;
    let lab = with_three_clones("space-days")?;
    let mut history = History { lab, rng: Rng::with_seed(seed), vms: (100..103).collect(), next_id: 102, expected: BTreeMap::new() };
    history.lab.ok("backup init SHARE")?;
    for day in 0..90 {
        history.lab.day.set(day);
        let mut live = || {
            history.change_vms()?;
            history.vms.clone().into_iter().try_for_each(|id| history.write(id))?;
            history.back_up()?;
            if day % 10 == 9 {
                history.lab.ok("backup prune SHARE --volume VOLUME --removed-vms")?;
                history.check()?;
            }
            anyhow::Ok(())
        };
        live().with_context(|| format!("LUNA_SEED={seed}, day {day}"))?;
    }
    let all = backups(&history.lab)?;
    ensure!(all.iter().any(|backup| backup["differential"] == true) && !templates(&history.lab)?.is_empty());
    history.lab.ok("backup verify SHARE")?;
    history.lab.finish()
}

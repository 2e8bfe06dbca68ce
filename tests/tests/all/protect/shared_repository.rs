//! Which backups a command selects in a repository that holds several volumes, or archive copies.

use super::lab::{Lab, compare, scribble, text};
use anyhow::{Context, ensure};
use luna_tests::{Result, tool};
use std::fs;
use std::path::{Path, PathBuf};

/// Makes a full backup of a new VM on each of five days, and returns the directory of its set.
fn back_up(lab: &Lab, vm: &str, seed: u64) -> Result<PathBuf> {
    let directory = PathBuf::from(lab.expand(vm));
    fs::create_dir_all(&directory)?;
    scribble(&directory.join("disk.raw"), 0, 8192, seed)?;
    let entries = || -> Result<Vec<PathBuf>> { Ok(lab.share.path().read_dir()?.flatten().map(|entry| entry.path()).collect()) };
    let before = entries()?;
    for day in -4..=0 {
        lab.day.set(day);
        lab.ok(&format!("backup run {vm} --to SHARE --full --keep 365"))?;
    }
    entries()?.into_iter().find(|path| path.is_dir() && !before.contains(path)).context("there is no new set")
}

fn files(set: &Path, extension: &str) -> Result<Vec<PathBuf>> {
    Ok(set.read_dir()?.flatten().map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|own| own == extension)).collect())
}

/// Runs a command, checks how many backups each set has afterwards, and returns the warnings.
fn expect_counts(lab: &Lab, line: &str, sets: &[PathBuf], expected: &[usize]) -> Result<String> {
    let output = lab.run(line)?;
    ensure!(output.code == i32::from(output.err.contains("skipping the volume")), "{line}: {output:?}");
    let counts = sets.iter().map(|set| Ok(files(set, "json")?.len())).collect::<Result<Vec<_>>>()?;
    ensure!(counts == expected, "'{line}' has left {counts:?} backups instead of {expected:?}: {output:?}");
    Ok(output.err)
}

fn uuid_of(lab: &Lab, set: &Path) -> Result<String> {
    Ok(lab.json(&format!("backup list {}", text(set)))?[0]["volume"].as_str().context("no volume")?.to_owned())
}

#[test]
fn a_prune_stays_within_one_volume() -> Result {
    let mut lab = Lab::new("backup-volumes", 1)?.with_second_site()?;
    let sets = [back_up(&lab, "VOLUME/images/100", 1)?, back_up(&lab, "REMOTE/images/100", 2)?, back_up(&lab, "REMOTE/images/101", 3)?];
    let other = uuid_of(&lab, &sets[1])?;
    expect_counts(&lab, "backup prune SHARE VOLUME/images/100 --keep 4", &sets, &[4, 5, 5])?;
    for line in ["backup prune SHARE --keep 1", "backup prune SHARE images/100 --keep 1"] {
        ensure!(expect_counts(&lab, line, &sets, &[4, 5, 5])?.contains(&format!("--volume {other}")));
    }
    lab.fails("backup prune SHARE VOLUME/images/101 --keep 1", "there is no backup of")?;
    lab.fails(&format!("backup prune SHARE --volume {} --keep 1", &other[..3]), "does not identify a volume")?;
    lab.fails("backup prune SHARE VOLUME/images/100 --volume REMOTE --keep 1", "is not on the volume that --volume names")?;
    lab.fails("backup prune SHARE --volume no-such-volume --keep 1", "there is no backup of the volume")?;
    fs::remove_dir_all(lab.path("images/100"))?;
    expect_counts(&lab, "backup prune SHARE VOLUME/images/100 --keep 3", &sets, &[3, 5, 5])?;
    for manifest in files(&sets[1], "json")? {
        ensure!(fs::read_to_string(manifest)?.contains("\"keep_days\": 365"), "the retention of the other volume has changed");
    }
    expect_counts(&lab, "backup prune SHARE --volume REMOTE --keep 4", &sets, &[3, 4, 4])?;
    expect_counts(&lab, "backup prune SHARE images/101 --keep 3", &sets, &[3, 4, 3])?;

    let unmounted = lab.expand("backup prune SHARE REMOTE/images/100 --keep 1");
    lab.remote.take().context("no second volume")?.finish()?;
    lab.fails(&unmounted, "is not on a Luna mount")?;
    expect_counts(&lab, "backup prune SHARE images/101 --keep 1", &sets, &[3, 4, 3])?;
    expect_counts(&lab, "backup prune SHARE --keep 2", &sets, &[2, 4, 3])?;
    expect_counts(&lab, &format!("backup prune SHARE images/100 --volume {} --keep 1", &other[..8]), &sets, &[2, 1, 3])?;
    lab.finish()
}

#[test]
fn list_verify_and_restore_tell_volumes_apart() -> Result {
    let mut lab = Lab::new("backup-namesakes", 1)?.with_second_site()?;
    let own_set = back_up(&lab, "VOLUME/images/100", 1)?;
    let other = uuid_of(&lab, &back_up(&lab, "REMOTE/images/100", 2)?)?;
    back_up(&lab, "REMOTE/images/101", 3)?;
    for command in ["list", "verify"] {
        for (selection, count) in [("VOLUME/images", 5), ("images/100", 10), ("--volume REMOTE", 10)] {
            let rows = lab.json(&format!("backup {command} SHARE {selection}"))?;
            ensure!(rows.as_array().map(Vec::len) == Some(count), "{command} {selection}: {rows}");
        }
    }
    ensure!(lab.ok("backup list SHARE")?.out.contains(&lab.expand(&format!("Volume {other}, mounted on REMOTE:"))));
    lab.fails("backup restore SHARE images/100 --into VOLUME/test", &format!("--volume {other}"))?;
    lab.ok(&format!("backup list SHARE --volume {}-{}", &other[..8], &other[8..]))?;
    ensure!(lab.ok("backup restore SHARE VOLUME/images/100 --into VOLUME/own")?.err.contains(&format!("--volume {other}")));
    compare(&lab.path("own/images/100/disk.raw"), &lab.path("images/100/disk.raw"))?;
    lab.ok(&format!("backup restore SHARE VOLUME/images/100 --volume {other} --into VOLUME/other"))?;
    compare(&lab.path("other/images/100/disk.raw"), lab.expand("REMOTE/images/100/disk.raw").as_ref())?;

    lab.fails("backup restore SHARE VOLUME/images/101 --into VOLUME", "there is no backup of")?;

    // This is how a VM returns to the replacement of a lost volume.
    fs::copy(lab.expand("REMOTE/images/101/disk.raw"), lab.path("expected"))?;
    lab.remote.take().context("no second volume")?.finish()?;
    lab.fails("backup verify SHARE VOLUME/images/101", "there is no backup of")?;
    lab.ok("backup restore SHARE images/100 --into VOLUME/successor")?;
    compare(&lab.path("successor/images/100/disk.raw"), &lab.path("images/100/disk.raw"))?;
    ensure!(lab.ok("backup restore SHARE VOLUME/images/101 --into VOLUME")?.err.contains(&other));
    compare(&lab.path("images/101/disk.raw"), &lab.path("expected"))?;
    files(&own_set, "json")?.iter().try_for_each(|manifest| fs::write(manifest, "damaged"))?;
    lab.fails("backup restore SHARE VOLUME/images/100 --into VOLUME/test", "cannot read")?;
    ensure!(!lab.path("test").exists(), "the VM of the other volume was restored instead");
    lab.finish()
}

#[test]
fn an_archive_copy_is_not_taken_for_its_original() -> Result {
    let lab = Lab::new("backup-archive", 1)?;
    let original = back_up(&lab, "VOLUME/images/100", 1)?;
    fs::create_dir(lab.expand("SHARE/archive"))?;
    let archived = lab.share.path().join("archive").join(original.file_name().context("no name")?);
    let sets = [original, archived, lab.share.path().join("renamed")];
    for copy in &sets[1..] {
        tool("cp", &["-a", &text(&sets[0]), &text(copy)])?;
    }
    ensure!(expect_counts(&lab, "backup prune SHARE --keep 4", &sets, &[4, 5, 5])?.contains(&lab.expand("SHARE/archive")));
    expect_counts(&lab, "backup prune SHARE VOLUME/images/100 --keep 3", &sets, &[3, 5, 5])?;
    expect_counts(&lab, "backup prune SHARE/archive --keep 2", &sets, &[3, 2, 5])?;
    expect_counts(&lab, "backup prune SHARE renamed --keep 1", &sets, &[3, 2, 1])?;

    files(&sets[2], "qcow2")?.iter().try_for_each(|export| scribble(export, 0, 100, 1))?;
    tool("mount", &["-o", "remount,ro", &text(lab.share.path())])?;
    lab.fails("backup verify SHARE", "1 of 6 backups cannot be restored")?;
    tool("mount", &["-o", "remount,rw", &text(lab.share.path())])?;
    lab.ok("protect VOLUME").context("the damage of a copy was recorded for the original")?;
    ensure!(lab.json("backup run VOLUME/images --to SHARE")?[0]["full"] == false, "the damage of a copy has ended the chain");
    lab.ok("backup restore SHARE images/100 --into VOLUME/test")?;
    compare(&lab.path("test/images/100/disk.raw"), &lab.path("images/100/disk.raw"))?;
    fs::remove_dir_all(&sets[0])?;
    expect_counts(&lab, "backup prune SHARE --keep 1", &sets[1..], &[2, 1])?;
    lab.finish()
}

#[test]
fn the_printed_commands_prune_only_what_they_are_about() -> Result {
    let lab = Lab::new("backup-advice", 1)?.with_second_site()?;
    let sets = [back_up(&lab, "VOLUME/images", 1)?, back_up(&lab, "VOLUME/images/100", 2)?, back_up(&lab, "REMOTE/images", 3)?];
    let first_advice = |line: &str| -> Result<String> {
        let errors = lab.run(line)?.err;
        let start = errors.find("backup prune").with_context(|| format!("no advice: {errors}"))?;
        Ok(errors[start..].split(['\n', '\'']).next().unwrap_or_default().to_owned())
    };
    lab.day.set(1);
    expect_counts(&lab, &first_advice("backup run VOLUME/images --to SHARE --full --keep 3")?, &sets, &[3, 6, 5])?;
    lab.limit_share(0)?;
    let advice = first_advice("backup run VOLUME/images/100 --to SHARE --full")?;
    expect_counts(&lab, &advice.replace("DAYS", "1"), &sets, &[1, 1, 5])?;
    lab.finish()
}

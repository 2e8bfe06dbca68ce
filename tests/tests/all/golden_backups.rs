//! The replica directories and export chains that earlier releases wrote can be restored, and continued without a full copy.
//! `tests/golden/backups/make.sh` created them, and describes their content.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, copied_machine::tree, luna_bin, run_in};
use serde_json::Value;
use std::{
    fs::{self, File},
    os::unix::fs::{FileExt, symlink},
    path::{Path, PathBuf},
};

/// More than one changed block takes in an export or on the link, and far less than the image.
const MAX_INCREMENT_BYTES: u64 = 64 << 10;

/// An unpacked archive. Commands run in its directory, where `primary` and `secondary` lead to the mounts.
struct Backups {
    dir: PathBuf,
}

impl Backups {
    fn mount(&self, site: &str) -> Result<Cluster> {
        let lun = self.dir.join(format!("{site}.lun")).display().to_string();
        let cluster = Cluster::with(site, Setup { hosts: 1, devices: vec![lun], ..Setup::default() })?;
        symlink(&cluster.hosts[0].dir, self.dir.join(site))?;
        Ok(cluster)
    }

    fn run(&self, arguments: &[&str]) -> Result<String> {
        run_in(&self.dir, &luna_bin().canonicalize()?.display().to_string(), arguments)
    }

    fn json(&self, arguments: &[&str]) -> Result<Value> {
        let output = self.run(&[arguments, &["--json"]].concat())?;
        serde_json::from_str(&output).with_context(|| format!("luna {arguments:?} has printed: {output}"))
    }

    fn compare_images(&self, expected: &str, found: &str) -> Result {
        for image in ["web.raw", "db.raw"] {
            run_in(&self.dir, "cmp", &[format!("{expected}/{image}"), format!("{found}/{image}")])?;
        }
        Ok(())
    }

    fn change_one_block(&self, site: &str) -> Result {
        let image = File::options().write(true).open(self.dir.join(site).join("vm/web.raw"))?;
        Ok(image.write_all_at(site.as_bytes(), 40 << 12)?)
    }

    fn restore_old_recovery_points(&self) -> Result {
        let list = self.json(&["replica", "list", "secondary/replica"])?;
        let names: Vec<&str> =
            list["recovery_points"].as_array().into_iter().flatten().filter_map(|point| point["name"].as_str()).collect();
        ensure!(names.len() >= 2, "recovery points are missing: {list}");
        for name in names {
            let copies = format!("secondary/test-{name}");
            self.json(&["replica", "test", "secondary/replica", "--at", name, "--into", &copies])?;
            self.compare_images(&format!("expected/{name}"), &copies)?;
        }
        Ok(())
    }

    fn continue_export_chain(&self) -> Result {
        self.run(&["snapshot", "primary/vm/web.raw", "--name", "4"])?;
        let export = self.json(&[
            "export",
            "primary/vm/web.raw@4",
            "chain/4.qcow2",
            "--since",
            "primary/vm/web.raw@3",
            "--backing",
            "chain/3.qcow2",
        ])?;
        let is_incremental = export["read_bytes"].as_u64().is_some_and(|bytes| bytes <= MAX_INCREMENT_BYTES);
        ensure!(is_incremental && export["chain_files"] == 4, "the chain was not continued: {export}");
        for (day, expected) in (1..).zip(["expected/1", "expected/2", "expected/3", "primary/vm"]) {
            run_in(&self.dir, "qemu-img", &["compare", "-F", "raw", &format!("chain/{day}.qcow2"), &format!("{expected}/web.raw")])?;
        }
        Ok(())
    }

    fn send_and_fail_over(&self, source: &str, target: &str) -> Result {
        let receiver = format!("'{}' receive", luna_bin().canonicalize()?.display());
        let replica = self.dir.join(target).join("replica").canonicalize()?.display().to_string();
        let images = format!("{source}/vm");
        let round = self.json(&["send", &images, "--dir", &format!("{source}/replica"), "--via", &receiver, "--to", &replica])?;
        ensure!(round["sent_bytes"].as_u64().is_some_and(|bytes| bytes <= MAX_INCREMENT_BYTES), "the old base was not used: {round}");
        self.json(&["replica", "failover", &replica, "--replace"])?;
        self.compare_images(&images, &format!("{target}/vm"))
    }
}

fn check_archive(archive: &Path) -> Result {
    let backups = Backups { dir: tempfile::TempDir::with_prefix("backups-")?.keep() };
    run_in(&backups.dir, "tar", &[Path::new("-xf"), archive])?;
    let sites = [backups.mount("primary")?, backups.mount("secondary")?];
    backups.restore_old_recovery_points()?;
    backups.change_one_block("primary")?;
    backups.continue_export_chain()?;
    backups.send_and_fail_over("primary", "secondary")?;
    backups.change_one_block("secondary")?;
    backups.send_and_fail_over("secondary", "primary").context("the failback")?;
    sites.into_iter().try_for_each(Cluster::finish)?;
    Ok(fs::remove_dir_all(backups.dir)?)
}

#[test]
fn replicas_and_exports_of_earlier_releases_are_restored_and_continued() -> Result {
    let files = fs::read_dir(tree().join("tests/golden/backups"))?.flatten().map(|entry| entry.path());
    let archives: Vec<PathBuf> = files.filter(|path| path.extension().is_some_and(|extension| extension == "xz")).collect();
    ensure!(!archives.is_empty(), "there are no golden backups");
    archives.iter().try_for_each(|archive| check_archive(archive).with_context(|| archive.display().to_string()))
}

#[test]
fn differential_backups_on_a_shared_template_are_restored() -> Result {
    let scratch = tempfile::tempdir()?;
    let backups = Backups { dir: scratch.path().to_owned() };
    run_in(&backups.dir, "tar", &[Path::new("-xf"), &tree().join("tests/golden/templates/0.8.0.tar.xz")])?;
    let list = backups.json(&["backup", "verify", "repository"])?;
    let list = list.as_array().context("no list")?;
    ensure!(list.len() == 18 && list.iter().filter(|backup| backup["differential"] == true).count() == 2, "{list:?}");
    for (index, backup) in list.iter().enumerate() {
        let [vm, name] = ["vm", "backup"].map(|key| backup[key].as_str().unwrap_or_default());
        let into = format!("restored-{index}");
        backups.run(&["backup", "restore", "repository", vm, "--at", name, "--into", &into])?;
        let expected = format!("../expected/{}", name[..5].parse::<u32>()?);
        run_in(&backups.dir.join(into), "sha256sum", &["--check", "--ignore-missing", &expected])?;
    }
    Ok(())
}

#[test]
fn the_previous_release_has_golden_volumes_and_backups() -> Result {
    let commit = fs::read_to_string(tree().join("tests/previous-release"))?;
    for dir in ["tests/golden/releases", "tests/golden/backups", "tests/golden/protection", "tests/golden/ha"] {
        let mut names = fs::read_dir(tree().join(dir))?.flatten().map(|entry| entry.file_name().display().to_string());
        ensure!(names.any(|name| commit.starts_with(name.trim_end_matches(".tar.xz"))), "run {dir}/make.sh for {commit}");
    }
    Ok(())
}

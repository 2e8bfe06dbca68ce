//! `luna export` on real mounts, with `qemu-img` as the judge of its files.

use crate::full_target::SmallDisk;
use anyhow::ensure;
use fastrand::Rng;
use luna_tests::{Cluster, Output, Result, Setup, io, luna_bin, run, tool, wait_until};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

const BLOCK: u64 = 4096;
const MIB: u64 = 1 << 20;
const TIB: u64 = 1 << 40;

/// A volume with the image `vm`, and a backup directory elsewhere. The export of `vm@NAME` is called `NAME.qcow2`.
struct Site {
    cluster: Cluster,
    image: File,
    backups: PathBuf,
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

fn names_in(dir: &Path) -> Result<Vec<String>> {
    let mut names = dir.read_dir()?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect::<Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

fn expect_refusal(output: Output, words: &str) -> Result {
    ensure!(output.code == 1 && output.err.lines().count() == 1 && output.err.contains(words), "expected '{words}': {output:?}");
    Ok(())
}

impl Site {
    fn new(name: &str, hosts: usize) -> Result<Self> {
        let cluster = Cluster::with(name, Setup { hosts, bytes: 2 << 30, options: "noautodefrag", ..Setup::default() })?;
        let backups = cluster.dir.join("backups");
        fs::create_dir(&backups)?;
        Ok(Self { image: io::buffered(&cluster.path(0, "vm"))?, cluster, backups })
    }

    fn write(&self, offset: u64, length: u64, seed: u64) -> Result {
        let data = io::Aligned::pattern(length.next_multiple_of(BLOCK) as usize, seed);
        Ok(self.image.write_all_at(&data.bytes()[..length as usize], offset)?)
    }

    fn discard(&self, offset: u64, length: u64) -> Result {
        Ok(fallocate(&self.image, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length)?)
    }

    fn take(&self, name: &str) -> Result {
        self.cluster.luna(&["snapshot", &text(&self.cluster.path(0, "vm")), "--name", name])?.ok("snapshot").map(drop)
    }

    fn snapshot(&self, host: usize, name: &str) -> String {
        text(&self.cluster.path(host, format!("vm@{name}")))
    }

    fn file(&self, name: &str) -> String {
        text(&self.backups.join(format!("{name}.qcow2")))
    }

    fn arguments(&self, host: usize, name: &str, base: Option<&str>) -> Vec<String> {
        let incremental = base.map(|base| ["--since".into(), self.snapshot(host, base), "--backing".into(), self.file(base)]);
        ["export".into(), "--json".into(), self.snapshot(host, name), self.file(name)]
            .into_iter()
            .chain(incremental.into_iter().flatten())
            .collect()
    }

    fn try_export(&self, name: &str, base: Option<&str>) -> Result<Output> {
        self.cluster.luna(&self.arguments(0, name, base))
    }

    /// Takes a snapshot on the first host, exports it on `host`, and returns the report.
    fn back_up(&self, host: usize, name: &str, base: Option<&str>) -> Result<Value> {
        self.take(name)?;
        Ok(serde_json::from_str(&self.cluster.luna(&self.arguments(host, name, base))?.ok("export")?.out)?)
    }

    /// `qemu-img check` also fails for leaked clusters.
    fn verify(&self, name: &str) -> Result {
        tool("qemu-img", &["check", "-f", "qcow2", &self.file(name)])?;
        tool("qemu-img", &["compare", "-f", "qcow2", "-F", "raw", &self.file(name), &self.snapshot(0, name)])?;
        let virtual_size = self.info(name)?["virtual-size"].as_u64();
        ensure!(
            virtual_size == Some(fs::metadata(self.snapshot(0, name))?.len().next_multiple_of(512)),
            "{name} has {virtual_size:?} bytes"
        );
        Ok(())
    }

    fn info(&self, name: &str) -> Result<Value> {
        Ok(serde_json::from_str(&tool("qemu-img", &["info", "--output=json", &self.file(name)])?)?)
    }

    fn finish(self) -> Result {
        drop(self.image);
        self.cluster.finish()
    }
}

fn change_at_random(site: &Site, rng: &mut Rng) -> Result {
    for _ in 0..12 {
        let size = site.image.metadata()?.len();
        let offset = rng.u64(..=size);
        match rng.u8(..12) {
            0 => site.image.set_len(rng.u64(..12 * MIB))?,
            1 => site.image.set_len(rng.u64(..24 * MIB / 512) * 512)?,
            2 | 3 => site.discard(offset, rng.u64(1..3 * MIB))?,
            4 => site.image.write_all_at(&[0; 3 * BLOCK as usize], offset)?,
            5 => site.write(offset, rng.u64(1..2 * MIB), rng.u64(..))?,
            _ => site.write(offset, rng.u64(1..3 * BLOCK), rng.u64(..))?,
        }
    }
    Ok(())
}

/// The hosts take turns, so each must recognize the exports of the other.
fn check_random_chain(length: u64) -> Result {
    let mut site = Site::new("backup-chain", 2)?;
    let mut rng = Rng::with_seed(length);
    site.write(0, 5 * MIB, 1)?;
    let names: Vec<String> = (0..length).map(|number| format!("01:{number:02}")).collect();
    for (number, name) in names.iter().enumerate() {
        change_at_random(&site, &mut rng)?;
        let report = site.back_up(number % 2, name, names[..number].last().map(String::as_str))?;
        ensure!(report["chain_files"] == number + 1, "{report}");
    }
    let moved = site.cluster.dir.join("moved");
    fs::rename(&site.backups, &moved)?;
    site.backups = moved;
    names.iter().try_for_each(|name| site.verify(name))?;
    site.finish()
}

#[test]
fn every_link_of_a_short_chain_equals_its_snapshot() -> Result {
    check_random_chain(6)
}

#[test]
#[ignore = "the long form of a test in CI: make test-release"]
fn every_link_of_a_chain_of_30_exports_equals_its_snapshot() -> Result {
    check_random_chain(30)
}

#[test]
fn data_that_was_cut_off_never_reappears() -> Result {
    let site = Site::new("backup-sizes", 1)?;
    let mut base: Option<String> = None;
    // The new size, and how much is then written from the start.
    let steps = [(0, 0), (90, 90), (70, 0), (MIB, MIB), (MIB - 100, 0), (MIB - 200, 0), (5120, 0), (3 * MIB, 0), (0, 0), (MIB, 0)];
    for (number, (size, written)) in steps.into_iter().enumerate() {
        let name = number.to_string();
        site.image.set_len(size)?;
        site.write(0, written, size)?;
        site.back_up(0, &name, base.as_deref())?;
        site.verify(&name)?;
        base = Some(name);
    }
    fs::remove_file(site.file("1"))?;
    let tiny = site.try_export("1", None)?.ok("export")?;
    ensure!(tiny.err.contains("truncate -s 90"), "the padding is not mentioned: {tiny:?}");
    site.verify("1")?;
    site.finish()
}

#[test]
fn only_changes_are_read_and_stored() -> Result {
    const CHANGES: u64 = 512;
    let site = Site::new("backup-bytes", 1)?;
    site.image.set_len(1 << 30)?;
    site.write(0, 40 * MIB, 1)?;
    let full = site.back_up(0, "full", None)?;
    ensure!(full["read_bytes"] == 40 * MIB && fs::metadata(site.file("full"))?.len() < 41 * MIB, "holes were exported: {full}");
    ensure!(site.info("full")?["cluster-size"] == 65536, "a dense image did not get the default cluster size");
    (0..CHANGES).try_for_each(|number| site.write(number * 16 * BLOCK, BLOCK, number + 2))?;
    site.discard(32 * MIB, 8 * MIB)?;
    site.take("next")?;

    // The kernel adds the counters of a process to those of the parent that waits for it.
    let mut line = vec!["-c".into(), r#""$@" >/dev/null && sed -n 's/^rchar: //p' /proc/$$/io"#.into(), "sh".into(), text(&luna_bin())];
    line.extend(site.arguments(0, "next", Some("full")));
    let read_bytes: u64 = tool("sh", &line)?.trim().parse()?;
    let changes = site.cluster.luna(&["diff", &site.snapshot(0, "full"), &site.snapshot(0, "next")])?.ok("diff")?.out;
    let lengths = changes.lines().filter_map(|line| line.strip_suffix(" data")?.split(' ').nth(1)?.parse::<u64>().ok());
    let changed_bytes: u64 = lengths.sum();
    ensure!(changed_bytes == CHANGES * BLOCK, "luna diff reports {changed_bytes} bytes");
    // Each block is read from both snapshots.
    ensure!((changed_bytes..=changed_bytes * 205 / 100).contains(&read_bytes), "read {read_bytes} bytes for {changed_bytes}");
    let file_bytes = fs::metadata(site.file("next"))?.len();
    ensure!(file_bytes <= changed_bytes * 106 / 100, "stored {file_bytes} bytes for {changed_bytes}");
    site.verify("next")?;

    let restored = site.cluster.dir.join("restored.raw");
    tool("qemu-img", &["convert", "-f", "qcow2", "-O", "raw", &site.file("next"), &text(&restored)])?;
    ensure!(restored.metadata()?.blocks() * 512 < 33 * MIB, "the restored image has lost its holes");

    // With 4 KiB clusters, this takes more than one refcount block.
    site.write(MIB, 9 * MIB, 0)?;
    site.back_up(0, "dense", Some("next"))?;
    site.verify("dense")?;

    // These blocks get new addresses, as in a defragmentation, but only one MiB of them gets new content.
    site.write(MIB, 9 * MIB, 0)?;
    site.write(2 * MIB + BLOCK, MIB, 9999)?;
    site.back_up(0, "moved", Some("dense"))?;
    let file_bytes = fs::metadata(site.file("moved"))?.len();
    ensure!(file_bytes <= MIB * 110 / 100, "stored {file_bytes} bytes for one changed MiB");
    site.verify("moved")?;
    site.finish()
}

/// `qemu-img compare` would take too long here, so `qemu-io` reads the blocks that matter.
#[test]
fn huge_images_get_clusters_that_qemu_can_open() -> Result {
    let site = Site::new("backup-huge", 1)?;
    let last = 64 * TIB - BLOCK;
    site.image.write_all_at(&[1; 64 * BLOCK as usize], 0)?;
    site.image.write_all_at(&[2; BLOCK as usize], last)?;
    site.back_up(0, "full", None)?;
    site.discard(BLOCK, 40 * BLOCK)?;
    site.image.write_all_at(&[3; BLOCK as usize], 2 * BLOCK)?;
    site.back_up(0, "few", Some("full"))?;
    site.discard(50 * BLOCK, 9 * BLOCK)?;
    (1..256).try_for_each(|number| site.image.write_all_at(&[4; BLOCK as usize], number * TIB / 4 + BLOCK))?;
    site.image.write_all_at(&[5; BLOCK as usize], 53 * BLOCK)?;
    site.back_up(0, "many", Some("few"))?;
    for (name, cluster_bytes) in [("full", 65536), ("few", 131_072), ("many", 16384)] {
        ensure!(site.info(name)?["cluster-size"] == cluster_bytes, "{name}: {}", site.info(name)?);
        tool("qemu-img", &["check", &site.file(name)])?;
    }
    let snapshot = File::open(site.snapshot(0, "many"))?;
    let mut line = vec!["-r".into(), "-f".into(), "qcow2".into(), site.file("many")];
    for offset in (0..66).map(|block| block * BLOCK).chain([TIB, TIB + BLOCK, TIB + 2 * BLOCK, 63 * TIB + BLOCK, last]) {
        let mut byte = [0];
        snapshot.read_exact_at(&mut byte, offset)?;
        line.extend(["-c".into(), format!("read -q -P {} {offset} {BLOCK}", byte[0])]);
    }
    tool("qemu-io", &line)?;
    drop(snapshot);
    site.finish()
}

fn refuse_broken_chains(site: &Site) -> Result {
    for name in ["a", "b"] {
        let file = site.file(name);
        let intact = fs::read(&file)?;
        let refused = |words: &str| -> Result {
            expect_refusal(site.try_export("c", Some("b"))?, &format!("{name}.qcow2{words}"))?;
            Ok(fs::write(&file, &intact)?)
        };
        fs::write(&file, &intact[..intact.len() - 1])?;
        refused(" is truncated")?;
        tool("qemu-io", &["-f", "qcow2", "-c", "write 0 512", &file])?;
        refused(" has been opened for writing")?;
        tool("qemu-img", &["convert", "-f", "raw", "-O", "qcow2", &site.snapshot(0, name), &file])?;
        refused(" was not written by 'luna export'")?;
        fs::write(&file, "")?;
        refused(" is not a qcow2 file")?;
        fs::remove_file(&file)?;
        refused(": No such file")?;
        fs::copy(site.file("other"), &file)?;
        refused(if name == "b" { " is the export of another snapshot" } else { " has been replaced" })?;
    }
    Ok(())
}

#[test]
fn only_the_intact_export_of_the_base_is_accepted() -> Result {
    let site = Site::new("backup-refusals", 1)?;
    site.write(0, 16 * BLOCK, 1)?;
    site.image.set_permissions(Permissions::from_mode(0o640))?;
    site.back_up(0, "other", None)?;
    site.back_up(0, "a", None)?;
    site.back_up(0, "b", Some("a"))?;
    ensure!(fs::metadata(site.file("b"))?.mode() & 0o777 == 0o600, "others can read the export");
    site.write(0, BLOCK, 2)?;
    site.take("c")?;
    refuse_broken_chains(&site)?;
    expect_refusal(site.try_export("b", None)?, "already exists")?;
    let image = text(&site.cluster.path(0, "vm"));
    let export = |source: &str, file: &str| site.cluster.luna(&["export", source, file]);
    expect_refusal(export(&image, &site.file("c"))?, &format!("luna snapshot {image}"))?;
    expect_refusal(export(&site.file("a"), &site.file("c"))?, "not a file on a Luna mount")?;
    expect_refusal(export(&site.snapshot(0, "c"), &text(&site.backups))?, "is a directory")?;
    expect_refusal(export(&site.snapshot(0, "c"), &site.file("missing/c"))?, "cannot create")?;
    fs::write(site.cluster.path(0, "unrelated"), "data")?;
    site.cluster.luna(&["snapshot", &text(&site.cluster.path(0, "unrelated")), "--name", "x"])?.ok("snapshot")?;
    fs::rename(site.cluster.path(0, "unrelated@x"), site.snapshot(0, "x"))?;
    expect_refusal(site.try_export("x", Some("b"))?, "vm@b is not a snapshot of")?;

    // The name of a snapshot means nothing, and neither does that of a link to its export.
    fs::rename(site.snapshot(0, "b"), site.snapshot(0, "latest"))?;
    site.take("b")?;
    expect_refusal(site.try_export("c", Some("b"))?, "is the export of another snapshot")?;
    ensure!(names_in(&site.backups)? == ["a.qcow2", "b.qcow2", "other.qcow2"], "a refused export has left a file");
    symlink("b.qcow2", site.file("latest"))?;
    site.verify("a")?;
    site.try_export("c", Some("latest"))?.ok("export since a renamed snapshot")?;
    fs::remove_file(site.file("latest"))?;
    site.verify("c")?;
    site.finish()
}

#[test]
fn an_interrupted_export_leaves_nothing_that_looks_complete() -> Result {
    let site = Site::new("backup-interrupted", 1)?;
    site.write(0, 24 * MIB, 1)?;
    site.take("a")?;
    let small = SmallDisk::new("backup", "2m")?;
    expect_refusal(site.cluster.luna(&["export", &site.snapshot(0, "a"), &text(&small.path().join("a.qcow2"))])?, "free some space")?;
    ensure!(names_in(small.path())?.is_empty(), "the export has left a file on the full file system");

    let limit = |mibs: &str| site.cluster.luna(&["limit", &site.snapshot(0, "a"), "--mibs", mibs])?.ok("limit");
    for (signal, leftovers) in [(Signal::TERM, 0), (Signal::KILL, 1)] {
        limit("2")?;
        let mut child = Command::new(luna_bin()).args(site.arguments(0, "a", None)).stdout(Stdio::null()).spawn()?;
        let has_data =
            || site.backups.read_dir().into_iter().flatten().flatten().any(|file| file.metadata().is_ok_and(|file| file.len() > 0));
        let begun = wait_until("the export has written data", Duration::from_mins(1), has_data);
        kill_process(Pid::from_child(&child), signal)?;
        limit("none")?;
        ensure!(!child.wait()?.success(), "the export has completed before the signal");
        begun?;
        let names = names_in(&site.backups)?;
        ensure!(names.len() == leftovers && names.iter().all(|name| name.starts_with('.')), "{signal:?} has left {names:?}");
        for name in names {
            ensure!(run("qemu-img", &["info", "-f", "qcow2", &text(&site.backups.join(name))])?.code != 0, "QEMU opens the leftover");
        }
    }
    site.try_export("a", None)?.ok("export")?;
    ensure!(names_in(&site.backups)? == ["a.qcow2"], "the leftover is still there");
    site.verify("a")?;
    site.finish()
}

//! `luna defrag`, `luna du --extents` and the advice of `luna doctor`, on real mounts.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, io};
use serde_json::Value;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::process::Stdio;

const MIB: usize = 1 << 20;
const IMAGE_MIB: usize = 16;

fn json(cluster: &Cluster, words: &[&str]) -> Result<Value> {
    Ok(serde_json::from_str(&cluster.luna(&[words, &["--json"]].concat())?.out)?)
}

/// An image with ten scattered writes in each MiB between two snapshots. It stays open, as for a VM.
fn fragmented_image(cluster: &Cluster, path: &str, size_mib: usize) -> Result<File> {
    let image = io::direct(path.as_ref())?;
    for mib in 0..size_mib {
        image.write_all_at(io::Aligned::pattern(MIB, mib as u64).bytes(), (mib * MIB) as u64)?;
    }
    cluster.luna(&["snapshot", path, "--name", "monday"])?.ok("luna snapshot")?;
    for block in (0..size_mib * 256).filter(|block| block % 256 % 25 == 7) {
        image.write_all_at(io::Aligned::pattern(4096, block as u64).bytes(), block as u64 * 4096)?;
    }
    cluster.luna(&["snapshot", path, "--name", "tuesday"])?.ok("luna snapshot")?;
    Ok(image)
}

#[test]
fn an_administrator_finds_a_fragmented_image_and_defragments_it() -> Result {
    let cluster = Cluster::with("defrag", Setup { hosts: 2, bytes: 1 << 30, slots: 2, options: "noautodefrag", ..Setup::default() })?;
    let path = |host, below: &str| cluster.path(host, below).display().to_string();
    fs::create_dir_all(cluster.path(0, "images/100"))?;
    let name = path(0, "images/100/a disk.raw");
    let image = fragmented_image(&cluster, &name, IMAGE_MIB)?;
    let modified = image.metadata()?.modified()?;
    let is_advised = || -> Result<bool> { Ok(cluster.luna(&["doctor", &path(0, "")])?.out.contains("luna defrag --dry-run")) };
    ensure!(is_advised()?, "luna doctor does not mention the image");
    let before = json(&cluster, &["du", "--extents", &name])?;
    ensure!(before[0]["read_requests"] == 21 * IMAGE_MIB, "{before}");

    let plan = cluster.luna(&["defrag", "--dry-run", &path(0, "")])?.ok("luna defrag --dry-run")?.out;
    ensure!(plan.contains("a disk.raw") && !plan.contains("@") && plan.contains("old copy of 16.0 MiB"), "{plan}");
    ensure!(json(&cluster, &["du", "--extents", &name])? == before, "a dry run has changed the image");
    let overlapping = json(&cluster, &["defrag", "--dry-run", &name, &format!("{name}@monday"), &path(0, "images")])?;
    ensure!(overlapping.as_array().is_some_and(|images| images.len() == 1), "{overlapping}");
    let refusal = cluster.luna(&["defrag", &format!("{name}@monday")])?;
    ensure!(refusal.code == 1 && refusal.err.contains("is a snapshot"), "{}", refusal.err);
    ensure!(cluster.luna(&["defrag", &name, "--rate", "50"])?.code == 2, "a rate without a unit was accepted");

    let done = json(&cluster, &["defrag", &path(1, "images")])?;
    let [result] = &done.as_array().context("no list")?[..] else { anyhow::bail!("{done}") };
    ensure!(result["moved_bytes"] == IMAGE_MIB * MIB && result["shared_bytes"] == IMAGE_MIB * MIB && result["error"].is_null(), "{done}");
    ensure!(json(&cluster, &["du", "--extents", &name])?[0]["read_requests"] == IMAGE_MIB);
    ensure!(fs::read(&name)? == fs::read(format!("{name}@tuesday"))?, "the content has changed");
    ensure!(image.metadata()?.modified()? == modified, "the modification time has changed");
    ensure!(!is_advised()?, "luna doctor still mentions the image");
    ensure!(cluster.luna(&["defrag", &name])?.ok("luna defrag")?.out == "Nothing is fragmented.\n");
    drop(image);
    cluster.finish()
}

#[test]
fn a_symbolic_link_leads_to_the_image_on_its_own_volume() -> Result {
    let setup = || Setup { hosts: 1, bytes: 1 << 30, slots: 2, options: "noautodefrag", ..Setup::default() };
    let near = Cluster::with("defrag-near", setup())?;
    let far = Cluster::with("defrag-far", setup())?;
    let target = far.path(0, "web.raw").display().to_string();
    let link = near.path(0, "link.raw").display().to_string();
    drop(fragmented_image(&far, &target, IMAGE_MIB)?);
    std::os::unix::fs::symlink(&target, &link)?;
    near.luna(&["defrag", &link])?.ok("luna defrag")?;
    ensure!(json(&far, &["du", "--extents", &target])?[0]["read_requests"] == IMAGE_MIB, "the image is still fragmented");
    near.finish()?;
    far.finish()
}

#[test]
fn a_snapshot_during_the_run_does_not_let_it_fill_the_volume() -> Result {
    let cluster = Cluster::with("defrag-full", Setup { hosts: 1, bytes: 4 << 30, slots: 2, options: "noautodefrag", ..Setup::default() })?;
    let name = cluster.path(0, "web.raw").display().to_string();
    let image = fragmented_image(&cluster, &name, 48)?;
    // Only displaced blocks are copied, and the run must last until the next snapshot.
    let data = io::Aligned::pattern(MIB / 4, 1);
    (0..48).try_for_each(|mib| image.write_all_at(data.bytes(), mib * MIB as u64))?;
    let space = rustix::fs::fstatvfs(&image)?;
    let filler = File::create(cluster.path(0, "filler"))?;
    rustix::fs::fallocate(&filler, rustix::fs::FallocateFlags::empty(), 0, space.f_bavail * space.f_frsize - 70 * MIB as u64)?;
    ["monday", "tuesday"].iter().try_for_each(|day| fs::remove_file(format!("{name}@{day}")))?;
    luna_tests::aging::wait_for_rest(&cluster.path(0, ""))?;
    let mut command = std::process::Command::new(luna_tests::luna_bin());
    let mut defrag = command.args(["defrag", &name, "--rate", "1M"]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut plan = BufReader::new(defrag.stdout.take().context("a pipe")?).lines();
    ensure!(plan.by_ref().map_while(std::io::Result::ok).any(|line| line.contains("takes no more space")), "the data is still shared");
    cluster.luna(&["snapshot", &name, "--name", "nightly"])?.ok("luna snapshot")?;
    let ended = defrag.wait_with_output()?;
    let error = String::from_utf8_lossy(&ended.stderr);
    ensure!(ended.status.code() == Some(1) && error.contains("too little space is left"), "{}: {error}", ended.status);
    drop((image, filler));
    cluster.finish()
}

#[test]
fn a_dry_run_predicts_that_a_quota_is_too_small() -> Result {
    let cluster = Cluster::with("defrag-quota", Setup { hosts: 1, bytes: 1 << 30, slots: 2, options: "noautodefrag", ..Setup::default() })?;
    let tenant = cluster.path(0, "tenant").display().to_string();
    fs::create_dir(&tenant)?;
    cluster.luna(&["quota", &tenant, "--size", "28M"])?.ok("luna quota")?;
    drop(fragmented_image(&cluster, &format!("{tenant}/web.raw"), IMAGE_MIB)?);
    for (words, code) in [(&["defrag", &tenant, "--dry-run"][..], 0), (&["defrag", &tenant], 1)] {
        let ended = cluster.luna(words)?;
        ensure!(ended.code == code && ended.err.contains("raise the quota"), "{words:?}: {}", ended.err);
    }
    fs::remove_file(format!("{tenant}/web.raw@monday"))?;
    luna_tests::aging::wait_for_rest(&cluster.path(0, ""))?;
    let plan = cluster.luna(&["defrag", &tenant, "--in-place", "--dry-run"])?.ok("luna defrag")?.out;
    ensure!(plan.contains("web.raw") && !plan.contains("TO COPY") && !plan.contains("more space is needed"), "{plan}");
    let in_place = json(&cluster, &["defrag", &tenant, "--in-place"])?;
    ensure!(in_place[0]["moved_bytes"] == IMAGE_MIB * 10 * 4096 && in_place[0]["error"].is_null(), "{in_place}");
    cluster.luna(&["quota", &tenant, "--size", "64M"])?.ok("luna quota")?;
    cluster.luna(&["defrag", &tenant])?.ok("luna defrag")?;
    cluster.finish()
}

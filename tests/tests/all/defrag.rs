//! `luna defrag`, `luna du --extents` and the advice of `luna doctor`, on real mounts.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, io};
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

const MIB: usize = 1 << 20;
const IMAGE_MIB: usize = 16;

fn json(cluster: &Cluster, words: &[&str]) -> Result<Value> {
    Ok(serde_json::from_str(&cluster.luna(&[words, &["--json"]].concat())?.out)?)
}

/// An image with ten scattered writes in each MiB between two snapshots. It stays open, as for a VM.
fn fragmented_image(cluster: &Cluster, path: &str) -> Result<File> {
    let image = io::direct(path.as_ref())?;
    for mib in 0..IMAGE_MIB {
        image.write_all_at(io::Aligned::pattern(MIB, mib as u64).bytes(), (mib * MIB) as u64)?;
    }
    cluster.luna(&["snapshot", path, "--name", "monday"])?.ok("luna snapshot")?;
    for block in (0..IMAGE_MIB * 256).filter(|block| block % 256 % 25 == 7) {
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
    let image = fragmented_image(&cluster, &name)?;
    let modified = image.metadata()?.modified()?;
    let is_advised = || -> Result<bool> { Ok(cluster.luna(&["doctor", &path(0, "")])?.out.contains("luna defrag --dry-run")) };
    ensure!(is_advised()?, "luna doctor does not mention the image");
    let before = json(&cluster, &["du", "--extents", &name])?;
    ensure!(before[0]["read_requests"] == 21 * IMAGE_MIB, "{before}");

    let plan = cluster.luna(&["defrag", "--dry-run", &path(0, "")])?.ok("luna defrag --dry-run")?.out;
    ensure!(plan.contains("a disk.raw") && !plan.contains("@") && plan.contains("old copy of 16.0 MiB"), "{plan}");
    ensure!(json(&cluster, &["du", "--extents", &name])? == before, "a dry run has changed the image");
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

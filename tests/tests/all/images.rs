//! Which files `luna disks` takes for images and snapshots.

use anyhow::{Context, ensure};
use luna_format::image::MIN_IMAGE_BYTES;
use luna_tests::{Cluster, Result, Setup};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use serde_json::{Value, json};
use std::fs::{self, File};

fn cluster_with(name: &str, images: &[&str]) -> Result<Cluster> {
    let cluster = Cluster::with(name, Setup { hosts: 1, bytes: 1 << 30, ..Setup::default() })?;
    for image in images {
        File::create(cluster.path(0, image))?.set_len(MIN_IMAGE_BYTES)?;
    }
    Ok(cluster)
}

/// One field of each file in the list `disks` or `snapshots`, by file name.
fn listed(cluster: &Cluster, list: &str, field: &str) -> Result<Value> {
    let dir = cluster.path(0, "").display().to_string();
    let mut words = vec!["disks", &dir, "--json"];
    words.extend((list == "snapshots").then_some("--snapshots"));
    let output: Value = serde_json::from_str(&cluster.luna(&words)?.ok("luna disks")?.out)?;
    let rows = output[list].as_array().context("no list")?;
    Ok(rows.iter().map(|row| (row["file"].as_str().unwrap_or_default(), row[field].clone())).collect())
}

#[test]
fn files_of_other_file_systems_are_not_listed() -> Result {
    let cluster = cluster_with("images-mounts", &["own.raw"])?;
    let other = cluster.path(0, "other");
    fs::create_dir(&other)?;
    mount("none", &other, "tmpfs", MountFlags::empty(), None)?;
    let created = File::create(other.join("foreign.raw")).and_then(|file| file.set_len(MIN_IMAGE_BYTES));
    let disks = listed(&cluster, "disks", "snapshots");
    unmount(&other, UnmountFlags::DETACH)?;
    created?;
    let disks = disks?;
    ensure!(disks == json!({ "own.raw": 0 }), "{disks}");
    cluster.finish()
}

#[test]
fn snapshots_are_not_recognized_by_their_names() -> Result {
    let cluster = cluster_with("images-names", &["mail", "mail@example.raw"])?;
    let image = cluster.path(0, "mail@example.raw").display().to_string();
    for name in ["a", "a@b", "c"] {
        cluster.luna(&["snapshot", &image, "--name", name])?.ok("luna snapshot")?;
    }
    fs::rename(format!("{image}@c"), cluster.path(0, "renamed"))?;
    let snapshots = listed(&cluster, "snapshots", "image")?;
    let expected = json!({ "mail@example.raw@a": "mail@example.raw", "mail@example.raw@a@b": "mail@example.raw", "renamed": null });
    ensure!(snapshots == expected, "{snapshots}");
    let disks = listed(&cluster, "disks", "snapshots")?;
    ensure!(disks == json!({ "mail": 0, "mail@example.raw": 2, "renamed": 0 }), "{disks}");
    cluster.finish()
}

//! `luna disks IMAGE` names the processes that have an image open or locked.

use anyhow::ensure;
use luna_tests::{Cluster, Result, Setup};
use rustix::fs::{FlockOperation, flock};
use serde_json::Value;
use std::fs::{self, File};

#[test]
fn an_idle_reader_of_a_small_file_is_found_on_another_host() -> Result {
    let cluster = Cluster::with("image-users", Setup { hosts: 2, bytes: 1 << 30, slots: 4, ..Setup::default() })?;
    let image = cluster.path(0, "web.qcow2").display().to_string();
    fs::write(cluster.path(1, "web.qcow2"), "small")?;
    let reader = File::open(cluster.path(1, "web.qcow2"))?;
    for (operation, is_locked) in [(FlockOperation::LockShared, true), (FlockOperation::Unlock, false)] {
        flock(&reader, operation)?;
        let listing: Value = serde_json::from_str(&cluster.luna(&["disks", &image, "--json"])?.ok("luna disks")?.out)?;
        let host = &listing["users"]["hosts"][0];
        let process = &host["processes"][0];
        ensure!(host["host"] == "host-b" && process["pid"] == std::process::id(), "{listing}");
        ensure!(process["locked"] == is_locked && process["writable"] == false, "{listing}");
    }
    drop(reader);
    cluster.finish()
}

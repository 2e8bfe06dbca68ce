//! The alarm about an image that is deleted under a VM, and its rescue without retention.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, io, wait_until};
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

const IMAGE_BYTES: u64 = 32 << 20;

fn status(cluster: &Cluster, host: usize) -> Result<Value> {
    Ok(serde_json::from_str(&cluster.luna(&["status", &cluster.path(host, "").to_string_lossy(), "--json"])?.out)?)
}

fn wait_for_health(cluster: &Cluster, health: &str) -> Result {
    wait_until(health, Duration::from_secs(30), || {
        (0..2).all(|host| status(cluster, host).is_ok_and(|status| status["health"] == health))
    })?;
    Ok(())
}

fn start_vm(cluster: &Cluster, name: &str) -> Result<File> {
    File::create(cluster.path(0, name))?.set_len(IMAGE_BYTES)?;
    let disk = io::direct(&cluster.path(0, name))?;
    disk.write_all_at(io::Aligned::pattern(4096, 1).bytes(), 0)?;
    disk.sync_all()?;
    Ok(disk)
}

#[test]
fn all_hosts_report_it_and_the_rescue_survives_a_crash() -> Result {
    let mut cluster = Cluster::with("deleted-in-use", Setup { hosts: 2, bytes: 1 << 30, slots: 4, ..Setup::default() })?;
    fs::create_dir(cluster.path(0, "web"))?;
    let temporary = File::create(cluster.path(0, "web/scratch"))?;
    temporary.set_len(IMAGE_BYTES)?;
    start_vm(&cluster, "web/stopped.raw")?;
    let backup = File::open(cluster.path(0, "web/stopped.raw"))?;
    let log = File::options().append(true).open(cluster.path(0, "web/stopped.raw"))?;
    let disk = start_vm(&cluster, "web/web.raw")?;
    fs::remove_dir_all(cluster.path(1, "web"))?;
    wait_for_health(&cluster, "DEGRADED")?;
    let reported = &status(&cluster, 1)?["deleted_in_use"];
    ensure!(reported[0]["file"] == "web/web.raw" && reported[0]["hosts"][0] == "host-a" && reported[1].is_null(), "{reported}");
    let rescue: Vec<&str> = reported[0]["rescue"].as_str().context("no command")?.split(' ').skip(1).collect();
    cluster.luna(&["undelete", &cluster.path(1, "").to_string_lossy(), "--purge"])?.ok("a purge, which leaves it alone")?;
    cluster.luna(&rescue)?.ok("the rescue")?;
    wait_for_health(&cluster, "OK")?;
    disk.write_all_at(io::Aligned::pattern(4096, 2).bytes(), 1 << 20)?;
    disk.sync_all()?;

    // The rescue does not have to wait for the alarm.
    fs::remove_file(cluster.path(0, "web/web.raw"))?;
    cluster.luna(&["undelete", &cluster.path(1, "web/web.raw").to_string_lossy()])?.ok("luna undelete")?;
    cluster.kill(1)?;
    drop((disk, temporary, backup, log));
    for (offset, seed) in [(0, 1), (1 << 20, 2)] {
        io::expect(&File::open(cluster.path(0, "web/web.raw"))?, offset, 4096, seed, "the rescued image")?;
    }
    cluster.finish()
}

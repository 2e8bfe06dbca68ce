//! Copies of a LUN without an identity: they are refused while their members use the original, never make a host power another one off, and
//! become volumes with `luna resignature`. `tests/san/cases/copy.sh` tests LUNs with a WWID.

use anyhow::ensure;
use luna_tests::{Cluster, Kind, Output, Result, Server, Setup, tool};
use rustix::process::Signal;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// A cluster whose first host is mounted, with the shortest lease. The second host is for the copy.
fn cluster(name: &str) -> Result<Cluster> {
    let mut cluster = Cluster::with(name, Setup { bytes: 1 << 30, slots: 2, hosts: 0, ..Setup::default() })?;
    cluster.add_host()?;
    cluster.add_host()?;
    cluster.mount(0)?;
    cluster.luna(&["tune", &text(&cluster.hosts[0].dir), "lease=6s", "beat=200ms", "failover=6s"])?.ok("tune")?;
    let program = cluster.dir.join("fence");
    fs::write(&program, format!("#!/bin/sh\necho \"$2\" >>{}/powered-off\n", cluster.dir.display()))?;
    fs::set_permissions(program, fs::Permissions::from_mode(0o755))?;
    write_day(&cluster, "monday")?;
    Ok(cluster)
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

fn write_day(cluster: &Cluster, day: &str) -> Result {
    fs::write(cluster.path(0, "day"), day)?;
    File::open(cluster.path(0, "day"))?.sync_all()?;
    Ok(File::open(cluster.path(0, ""))?.sync_all()?)
}

/// Copies image files at one moment, as an array does, and returns the paths of the copies.
fn copy<const N: usize>(cluster: &Cluster, images: [&Path; N]) -> Result<[String; N]> {
    let copies = images.map(|image| text(&image.with_extension("copy")));
    cluster.signal(0, Signal::STOP)?;
    let copied = images.iter().zip(&copies).try_for_each(|(image, copy)| tool("cp", &["--sparse=always", &text(image), copy]).map(drop));
    cluster.signal(0, Signal::CONT)?;
    copied.map(|()| copies)
}

fn mount_second_host(cluster: &Cluster, lun: &str) -> Result<Output> {
    let options = format!("fence_cmd={0}/fence,log={0}/second.log", cluster.dir.display());
    cluster.luna(&["mount", lun, &text(&cluster.hosts[1].dir), "--name", "second", "--listen", "127.0.0.1:0", "-o", &options])
}

fn expect_refusal(output: &Output, reason: &str) -> Result {
    ensure!(output.code != 0 && output.err.contains(reason), "expected a refusal with '{reason}': {output:?}");
    Ok(())
}

/// Checks that the second host has the data of the copy and that the original has noticed nothing, then ends the test.
fn expect_two_volumes(cluster: Cluster, copy: &str) -> Result {
    ensure!(fs::read_to_string(cluster.path(1, "day"))? == "monday", "the copy has other data");
    fs::write(cluster.path(1, "day"), "tuesday")?;
    cluster.umount(1)?;
    cluster.luna(&["fsck", "-n", copy])?.ok("fsck of the copy")?;
    expect_undisturbed(cluster)
}

fn expect_undisturbed(cluster: Cluster) -> Result {
    write_day(&cluster, "sunday")?;
    ensure!(!cluster.dir.join("powered-off").exists(), "a host of the original was powered off");
    let log = fs::read_to_string(cluster.dir.join("host-a.log"))?;
    ensure!(!log.contains("connection refused"), "the original has logged a connection: {log}");
    cluster.finish()
}

#[test]
fn a_copy_of_a_live_lun_is_refused_until_it_is_resignatured() -> Result {
    let cluster = cluster("copy-live")?;
    let [copy] = copy(&cluster, [&cluster.lun_file()])?;
    write_day(&cluster, "friday")?;
    let modified = fs::metadata(&copy)?.modified()?;
    expect_refusal(&mount_second_host(&cluster, &copy)?, "is a copy: host-a writes its heartbeats to another one")?;
    expect_refusal(&cluster.luna(&["resignature", "--original", &copy])?, "host-a still uses the original")?;
    ensure!(fs::metadata(&copy)?.modified()? == modified, "the copy was written");
    expect_refusal(&cluster.luna(&["resignature", &cluster.lun()])?, "mounted right now by host-a")?;

    let result: serde_json::Value = serde_json::from_str(&cluster.luna(&["resignature", &copy, "--json"])?.ok("resignature")?.out)?;
    ensure!(result["uuid"] != result["old_uuid"] && result["label"].as_str().is_some_and(|label| label.starts_with("test-copy-")));
    mount_second_host(&cluster, &copy)?.ok("mounting the new volume")?;
    let events = cluster.luna(&["events", &copy])?.ok("events")?.out;
    ensure!(events.contains("made from a copy") && !events.contains("host-a"), "{events}");
    expect_two_volumes(cluster, &copy)
}

/// The host has mounted again since the copy was made, so it no longer listens at the address in the copy.
#[test]
fn a_copy_that_goes_unnoticed_powers_no_host_off() -> Result {
    let cluster = cluster("copy-stale")?;
    let [copy] = copy(&cluster, [&cluster.lun_file()])?;
    cluster.umount(0)?;
    cluster.mount(0)?;
    mount_second_host(&cluster, &copy)?.ok("mounting the copy")?;
    expect_two_volumes(cluster, &copy)
}

#[test]
fn a_host_without_paths_does_not_make_the_original_a_copy() -> Result {
    let mut cluster = cluster("copy-paths")?;
    cluster.umount(0)?;
    let cable = cluster.own_cable(0)?;
    cluster.mount(0)?;
    cable.cut();
    let [replica] = copy(&cluster, [&cluster.lun_file()])?;
    let failover = cluster.luna(&["resignature", "--original", &replica])?;
    ensure!(failover.code == 1 && failover.err.contains("nothing was written"), "a second site while the first one waits: {failover:?}");
    mount_second_host(&cluster, &cluster.lun())?.ok("mounting the original")?;
    ensure!(fs::read_to_string(cluster.path(1, "day"))? == "monday");
    cluster.kill(0)?;
    cluster.finish()
}

#[test]
fn a_replica_becomes_the_original() -> Result {
    let mut cluster = cluster("copy-site")?;
    let [copy] = copy(&cluster, [&cluster.lun_file()])?;
    cluster.kill(0)?;
    let result: serde_json::Value =
        serde_json::from_str(&cluster.luna(&["resignature", "--original", &copy, "--json"])?.ok("resignature")?.out)?;
    ensure!(result["uuid"] == result["old_uuid"] && result["label"] == "test", "{result}");
    let mount = mount_second_host(&cluster, &copy)?.ok("mounting the replica")?;
    ensure!(!mount.err.contains("waiting") && !cluster.dir.join("powered-off").exists(), "the old member was not dropped: {mount:?}");
    ensure!(fs::read_to_string(cluster.path(1, "day"))? == "monday");
    cluster.umount(1)?;
    cluster.luna(&["fsck", "-n", &copy])?.ok("fsck")?;
    cluster.discard();
    Ok(())
}

/// The map of the copy names the addresses of the original, whose servers would fence its host.
#[test]
fn commands_on_a_copy_of_several_luns_leave_the_original_alone() -> Result {
    let cluster = cluster("copy-luns")?;
    let dir = text(&cluster.hosts[0].dir);
    let image = cluster.dir.join("more.img");
    File::create(&image)?.set_len(1 << 30)?;
    let server = Server::start(Kind::Luna, &image, &cluster.dir.join("more.sock"), &cluster.dir.join("more.log"), "")?;
    cluster.luna(&["volume", "add", &dir, &server.lun])?.ok("volume add")?;
    let [first, second] = copy(&cluster, [&cluster.lun_file(), &image])?;

    ensure!(cluster.luna(&["resignature", &first])?.code == 1, "a LUN of the original was taken for one of the copy");
    let repair = cluster.luna(&["fsck", "-y", &first, "-o", &format!("lun={second}")])?;
    ensure!(repair.code <= 1, "{repair:?}");
    cluster.luna(&["resignature", &second, &first, "--label", "old"])?.ok("resignature")?;
    mount_second_host(&cluster, &second)?.ok("mounting the new volume")?;
    expect_two_volumes(cluster, &first)
}

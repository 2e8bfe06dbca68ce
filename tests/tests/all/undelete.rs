//! `luna undelete` and the events for deleted images, on real mounts.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Kind, Result, Server, Setup, io, wait_until};
use rustix::fs::FallocateFlags;
use serde_json::Value;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

const MIB: u64 = 1 << 20;
const IMAGE_BYTES: u64 = 32 * MIB;
const BLOCK: usize = 4096;
const TIMEOUT: Duration = Duration::from_mins(1);

fn setup(hosts: usize) -> Setup {
    Setup { hosts, bytes: 1 << 30, slots: 4, ..Setup::default() }
}

fn path(cluster: &Cluster, host: usize, below: &str) -> String {
    cluster.path(host, below).display().to_string()
}

/// Turns retention on, and waits until every host has been told.
fn retain_for(cluster: &Cluster, time: &str) -> Result {
    cluster.luna(&["tune", &path(cluster, 0, ""), &format!("undelete={time}")])?.ok("luna tune")?;
    for host in 0..cluster.hosts.len() {
        let is_on = || listing(cluster, host).is_ok_and(|listing| listing["retention_seconds"] != 0);
        wait_until("the setting has arrived", TIMEOUT, is_on)?;
    }
    Ok(())
}

fn create_image(path: &Path, seed: u64) -> Result<File> {
    let image = io::direct(path)?;
    image.set_len(IMAGE_BYTES)?;
    image.write_all_at(io::Aligned::pattern(BLOCK, seed).bytes(), 0)?;
    Ok(image)
}

fn allocate(path: &Path, bytes: u64) -> Result {
    Ok(rustix::fs::fallocate(File::create(path)?, FallocateFlags::empty(), 0, bytes)?)
}

fn listing(cluster: &Cluster, host: usize) -> Result<Value> {
    Ok(serde_json::from_str(&cluster.luna(&["undelete", &path(cluster, host, ""), "--json"])?.ok("luna undelete")?.out)?)
}

/// One field of each retained image, oldest first.
fn column(cluster: &Cluster, host: usize, key: &str) -> Result<Vec<Value>> {
    Ok(listing(cluster, host)?["images"].as_array().context("no images")?.iter().map(|image| image[key].clone()).collect())
}

fn events(cluster: &Cluster) -> Result<String> {
    Ok(cluster.luna(&["events", &cluster.lun()])?.ok("luna events")?.out)
}

fn available_bytes(cluster: &Cluster, host: usize) -> u64 {
    rustix::fs::statvfs(&cluster.hosts[host].dir).map_or(0, |space| space.f_bavail * space.f_frsize)
}

#[test]
fn a_new_volume_retains_images_for_a_day() -> Result {
    let cluster = Cluster::with("undelete-default", Setup { hosts: 2, has_undelete: true, ..Setup::default() })?;
    let image = cluster.path(0, "web.raw");
    let content = vec![7; 16 << 20];
    fs::write(&image, &content)?;
    fs::remove_file(cluster.path(1, "web.raw"))?;
    ensure!(listing(&cluster, 0)?["retention_seconds"] == 86_400);
    cluster.luna(&["undelete", &image.to_string_lossy()])?.ok("luna undelete")?;
    ensure!(fs::read(&image)? == content);
    cluster.finish()
}

#[test]
fn deletions_are_events_without_undelete_and_do_not_flood_the_log() -> Result {
    let cluster = Cluster::with("undelete-events", setup(1))?;
    fs::create_dir_all(cluster.path(0, "vms/many"))?;
    create_image(&cluster.path(0, "vms/db.raw"), 1)?;
    for n in 0..100 {
        File::create(cluster.path(0, format!("vms/many/{n}.raw")))?.set_len(IMAGE_BYTES)?;
    }
    fs::remove_file(cluster.path(0, "vms/db.raw"))?;
    fs::remove_dir_all(cluster.path(0, "vms"))?;
    let missing = cluster.luna(&["undelete", &path(&cluster, 0, "vms/db.raw")])?;
    ensure!(missing.code == 1 && missing.err.contains("undelete is off"), "{}", missing.err);
    cluster.umount(0)?;
    let events = events(&cluster)?;
    ensure!(events.contains("host-a deleted the image vms/db.raw (32.0 MiB)"), "{events}");
    ensure!(events.matches("deleted the image").count() == 12 && events.contains("deleted more images: 89;"), "{events}");
    cluster.finish()
}

#[test]
fn images_come_back_on_another_host_even_after_a_failure() -> Result {
    let mut cluster = Cluster::with("undelete-restore", setup(2))?;
    retain_for(&cluster, "24h")?;
    fs::create_dir(cluster.path(0, "100"))?;
    let odd_name = Path::new(OsStr::from_bytes(b"100/a \xff\n.raw"));
    create_image(&cluster.path(0, odd_name), 1)?;
    let running = create_image(&cluster.path(0, "100/running.raw"), 2)?;
    fs::remove_dir_all(cluster.path(1, "100"))?;

    let web = path(&cluster, 1, "web.raw");
    create_image(Path::new(&web), 3)?;
    std::os::unix::fs::chown(&web, Some(1234), Some(5678))?;
    fs::set_permissions(&web, Permissions::from_mode(0o640))?;
    cluster.luna(&["limit", &web, "--iops", "5000"])?.ok("luna limit")?;
    fs::write(&web, "overwritten")?;
    create_image(Path::new(&web), 4)?;
    fs::write(cluster.path(1, "new"), "new")?;
    fs::rename(cluster.path(1, "new"), &web)?;
    File::open(cluster.path(1, ""))?.sync_all()?;
    cluster.kill(1)?;

    ensure!(column(&cluster, 0, "cause")? == ["deleted", "deleted", "truncated", "replaced"], "{}", listing(&cluster, 0)?);
    ensure!(column(&cluster, 0, "host")? == ["host-b"; 4], "{}", listing(&cluster, 0)?);
    let web = path(&cluster, 0, "web.raw");
    let refused = cluster.luna(&["undelete", &web])?;
    ensure!(refused.code == 1 && refused.err.contains("exists") && fs::read(&web)? == b"new", "{}", refused.err);
    let older = path(&cluster, 0, "older.raw");
    cluster.luna(&["undelete", &web, "--id", &column(&cluster, 0, "id")?[2].to_string(), "--to", &older])?.ok("--id")?;
    io::expect(&File::open(&older)?, 0, BLOCK, 3, "the truncated image")?;
    let attributes = fs::metadata(&older)?;
    ensure!((attributes.uid(), attributes.gid(), attributes.mode() & 0o7777) == (1234, 5678, 0o640), "{attributes:?}");
    ensure!(cluster.luna(&["limit", &older])?.out.contains("5000"), "the limit is lost");
    fs::remove_file(&web)?;
    cluster.luna(&["undelete", &web])?.ok("luna undelete")?;
    io::expect(&File::open(&web)?, 0, BLOCK, 4, "the replaced image")?;

    // The VM keeps writing to the restored image.
    cluster.luna(&["undelete", &path(&cluster, 0, "100/running.raw")])?.ok("restoring an open image")?;
    running.write_all_at(io::Aligned::pattern(BLOCK, 5).bytes(), 0)?;
    drop(running);
    cluster.remount(0)?;
    io::expect(&File::open(cluster.path(0, "100/running.raw"))?, 0, BLOCK, 5, "the image of the running VM")?;
    cluster.luna(&[OsStr::new("undelete"), cluster.path(0, odd_name).as_os_str()])?.ok("restoring after a remount")?;
    io::expect(&File::open(cluster.path(0, odd_name))?, 0, BLOCK, 1, "the image with an odd name")?;
    cluster.finish()
}

#[test]
fn writers_on_two_hosts_get_the_space_of_retained_images() -> Result {
    let cluster = Cluster::with("undelete-space", setup(2))?;
    retain_for(&cluster, "24h")?;
    for name in ["first", "second", "third"] {
        allocate(&cluster.path(0, name), 64 * MIB)?;
    }
    allocate(&cluster.path(0, "filler"), available_bytes(&cluster, 0) - 4 * MIB)?;
    for name in ["first", "second", "third"] {
        fs::remove_file(cluster.path(0, name))?;
    }
    let is_counted = || cluster.status(1).is_ok_and(|status| status["space"]["retained_bytes"].as_u64() >= Some(192 * MIB));
    wait_until("the other host counts the retained space", TIMEOUT, is_counted)?;
    let status = cluster.luna(&["status", &path(&cluster, 1, "")])?.ok("luna status")?.out;
    ensure!(available_bytes(&cluster, 1) >= 192 * MIB && !status.contains("will get write errors"), "{status}");

    let write_range = |host: usize, n: u64| -> Result {
        let file = io::direct(&cluster.path(host, format!("writer{n}")))?;
        let data = io::Aligned::pattern(MIB as usize, n);
        Ok((0..20).try_for_each(|mib| file.write_all_at(data.bytes(), mib * MIB))?)
    };
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..4).map(|n| scope.spawn(move || write_range(n as usize % 2, n))).collect();
        writers.into_iter().try_for_each(|writer| writer.join().expect("a writer has panicked"))
    })?;
    ensure!(column(&cluster, 1, "path")? == [path(&cluster, 1, "third")], "{}", listing(&cluster, 1)?);
    wait_until("the event is recorded", TIMEOUT, || events(&cluster).is_ok_and(|text| text.contains("freed the retained image first")))?;
    cluster.luna(&["undelete", &path(&cluster, 1, ""), "--purge"])?.ok("--purge")?;
    ensure!(column(&cluster, 0, "id")?.is_empty(), "{}", listing(&cluster, 0)?);
    cluster.finish()
}

fn retaining_on_two_luns(name: &str) -> Result<(Server, Cluster)> {
    let cluster = Cluster::with(name, setup(1))?;
    retain_for(&cluster, "24h")?;
    let file = cluster.dir.join("second.img");
    File::create(&file)?.set_len(1 << 30)?;
    let server = Server::start(Kind::Luna, &file, &file.with_extension("sock"), &file.with_extension("log"), "")?;
    let dir = path(&cluster, 0, "");
    cluster.luna(&["volume", "add", &dir, &server.lun])?.ok("luna volume add")?;
    Ok((server, cluster))
}

#[test]
fn a_refused_removal_of_a_lun_costs_no_retained_image() -> Result {
    let (_server, cluster) = retaining_on_two_luns("undelete-refused")?;
    let dir = path(&cluster, 0, "");
    // Without the deleted image, the data would fit on one LUN, but no chunk would be empty.
    let interleaved = File::create(cluster.path(0, "interleaved"))?;
    rustix::fs::fallocate(&interleaved, FallocateFlags::empty(), 0, available_bytes(&cluster, 0) - 8 * MIB)?;
    for offset in (0..interleaved.metadata()?.len()).step_by(MIB as usize) {
        rustix::fs::fallocate(&interleaved, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, 3 * MIB / 4)?;
    }
    drop(interleaved);
    allocate(&cluster.path(0, "scattered"), 1300 * MIB)?;
    fs::remove_file(cluster.path(0, "scattered"))?;
    wait_until("the image counts as free", TIMEOUT, || available_bytes(&cluster, 0) > 1300 * MIB)?;
    let refused = cluster.luna(&["volume", "remove", &dir, "1"])?;
    ensure!(refused.code == 1 && column(&cluster, 0, "id")?.len() == 1, "{refused:?} has left {}", listing(&cluster, 0)?);
    cluster.finish()
}

#[test]
fn a_lun_can_be_removed_although_a_retained_image_fills_it() -> Result {
    let (_server, cluster) = retaining_on_two_luns("undelete-remove")?;
    let dir = path(&cluster, 0, "");
    allocate(&cluster.path(0, "large"), 1400 * MIB)?;
    allocate(&cluster.path(0, "small"), IMAGE_BYTES)?;
    for name in ["large", "small"] {
        fs::remove_file(cluster.path(0, name))?;
    }
    cluster.luna(&["volume", "remove", &dir, "1"])?.ok("luna volume remove")?;
    ensure!(column(&cluster, 0, "path")? == [path(&cluster, 0, "small")], "{}", listing(&cluster, 0)?);
    cluster.finish()
}

#[test]
#[ignore = "waits for the retention time: make test-release"]
fn an_image_expires_after_the_host_that_deleted_it_has_left() -> Result {
    let cluster = Cluster::with("undelete-expiry", setup(2))?;
    retain_for(&cluster, "5s")?;
    create_image(&cluster.path(1, "old.raw"), 1)?;
    fs::remove_file(cluster.path(1, "old.raw"))?;
    ensure!(column(&cluster, 1, "id")?.len() == 1, "the image was not retained");
    cluster.umount(1)?;
    wait_until("the image has expired", TIMEOUT * 2, || column(&cluster, 0, "id").is_ok_and(|ids| ids.is_empty()))?;
    cluster.finish()
}

#[test]
fn the_temporary_files_of_commands_are_not_retained() -> Result {
    let cluster = Cluster::with("undelete-temporary", setup(1))?;
    retain_for(&cluster, "1h")?;
    for name in [".web.raw.import-0123abcd", ".luna-new-0a.part", ".luna-export-0a-0b.part", ".luna-temp-web.raw", ".web.import-old"] {
        create_image(&cluster.path(0, name), 1)?;
        fs::remove_file(cluster.path(0, name))?;
    }
    let retained = column(&cluster, 0, "path")?;
    ensure!(retained.len() == 1 && retained[0].to_string().contains(".web.import-old"), "{retained:?}");
    cluster.finish()
}

//! The snapshots of a policy stay out of a libvirt pool's sight, and a round costs each VM the same at any number of VMs.

use super::lab::{Lab, compare, scribble, text};
use super::platform::{Platform, create_images, disk};
use anyhow::{Context, ensure};
use luna_tests::{Result, luna_bin, tool};
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};

fn snapshots(lab: &Lab) -> Result<Vec<String>> {
    let found = tool("find", &[&lab.expand("VOLUME/images"), "-name", "*@protect.*", "-printf", "%P\n"])?;
    let mut paths = Vec::from_iter(found.lines().map(String::from));
    paths.sort();
    Ok(paths)
}

fn expect_snapshots(lab: &Lab, expected: &[&str]) -> Result<Vec<String>> {
    let found = snapshots(lab)?;
    let images = Vec::from_iter(found.iter().filter_map(|path| Some(path.split_once('@')?.0)));
    ensure!(images == expected, "expected {expected:?}, found {found:?}");
    Ok(found)
}

const HIDDEN: &str = ".luna-snapshots/web.raw.d/web.raw";

#[test]
fn hidden_snapshots_serve_every_command_that_takes_a_snapshot() -> Result {
    let lab = Lab::new("hidden-snapshots", 1)?;
    let host = Platform::new(&lab, "host")?;
    let ok = |line: &str| host.run(line)?.ok(line).map(|output| output.out);
    chown(lab.path("images"), Some(7), Some(8))?;
    fs::set_permissions(lab.path("images"), fs::Permissions::from_mode(0o751))?;
    scribble(&lab.path("images/web.raw"), 0, 17 << 20, 1)?;
    host.define("web", "", &[disk("vda", "raw", "VOLUME/images/web.raw")])?;
    host.protect("VOLUME/images --snapshots daily=2 --run", &["images protected"])?;
    let path = expect_snapshots(&lab, &[HIDDEN])?.remove(0);
    let name = path.rsplit('@').next().unwrap_or_default();
    let directory = lab.path("images/.luna-snapshots/web.raw.d").metadata()?;
    ensure!((directory.uid(), directory.gid(), directory.mode() & 0o777) == (7, 8, 0o751), "{directory:?}");
    ensure!(lab.json("disks VOLUME --snapshots")?["snapshots"][0]["image"] == "images/web.raw");
    ensure!(ok("vm snapshot VOLUME web --list")?.contains(name));

    let snapshot = lab.path("images").join(&path);
    for restore in ["vm rollback VOLUME web".to_owned(), format!("rollback VOLUME/images/web.raw {name} --discard")] {
        scribble(&lab.path("images/web.raw"), 0, 4096, 2)?;
        ok(&restore)?;
        compare(&lab.path("images/web.raw"), &snapshot)?;
    }
    ok(&format!("clone VOLUME/images/web.raw@{name} VOLUME/copy.raw"))?;
    ok(&format!("export VOLUME/images/web.raw@{name} SHARE/copy.qcow2"))?;
    compare(&lab.path("copy.raw"), &lab.share.path().join("copy.qcow2"))?;
    ok(&format!("vm clone VOLUME web twin --at {name}"))?;
    ok("vm delete VOLUME twin --yes")?;

    fs::remove_file(lab.path("images/web.raw"))?;
    let report = lab.run("protect VOLUME")?.out;
    ensure!(report.contains(&lab.expand("those of its policy are in VOLUME/images/.luna-snapshots/web.raw.d")), "{report}");
    ok("vm rollback VOLUME web")?;
    compare(&lab.path("images/web.raw"), &snapshot)?;
    ok("vm delete VOLUME web --yes")?;
    ensure!(lab.path("images").read_dir()?.count() == 0, "{:?}", tool("find", &[text(lab.path("images"))]));
    lab.finish()
}

#[test]
fn earlier_snapshots_stay_beside_their_image_until_they_expire() -> Result {
    let lab = Lab::new("hidden-after-visible", 1)?;
    create_images(&lab, &["images/web.raw"])?;
    // Root must not follow this link, so the first snapshot goes where an earlier release has put it.
    fs::create_dir(lab.path("elsewhere"))?;
    symlink("../elsewhere", lab.path("images/.luna-snapshots"))?;
    lab.ok("protect VOLUME/images --snapshots daily=2 --run")?;
    ensure!(lab.path("elsewhere").read_dir()?.count() == 0);
    fs::remove_file(lab.path("images/.luna-snapshots"))?;
    for (day, expected) in [(0, &["web.raw"][..]), (1, &[HIDDEN, "web.raw"]), (2, &[HIDDEN, HIDDEN]), (3, &[HIDDEN, HIDDEN])] {
        lab.day.set(day);
        lab.ok("protect VOLUME/images --run")?;
        expect_snapshots(&lab, expected)?;
    }
    fs::remove_file(lab.path("images/web.raw"))?;
    let unused = &lab.json("vm list VOLUME")?["unused"][0];
    ensure!(unused["image"] == "images/web.raw" && unused["snapshots"][1].is_string(), "{unused}");
    lab.finish()
}

#[test]
fn snapshots_stay_beside_an_image_of_proxmox_ve_and_one_with_a_relative_backing_file() -> Result {
    let lab = Lab::new("hidden-exceptions", 1)?;
    create_images(&lab, &["images/100/vm-100-disk-0.raw", "images/db/base.raw"])?;
    lab.qemu_img("create -f qcow2 -F raw -b base.raw VOLUME/images/db/top.qcow2")?;
    lab.ok("protect VOLUME/images --snapshots daily=2 --run")?;
    let found = expect_snapshots(&lab, &["100/vm-100-disk-0.raw", "db/base.raw", "db/top.qcow2"])?;
    compare(&lab.path("images").join(&found[2]), &lab.path("images/db/base.raw"))?;
    lab.finish()
}

#[test]
fn the_job_of_an_unchanged_vm_reads_nothing_about_the_others() -> Result {
    let lab = Lab::new("hidden-round", 1)?;
    let host = Platform::new(&lab, "host")?;
    let names = ["db", "mail", "web"];
    for name in names {
        create_images(&lab, &[&format!("images/{name}.raw")])?;
        host.define(name, "", &[disk("vda", "raw", &format!("VOLUME/images/{name}.raw"))])?;
    }
    host.run("protect VOLUME/images --snapshots daily=2 --run")?.ok("the first round")?;
    let log = lab.cluster.dir.join("trace");
    let strace = ["strace", "-f", "-e", "trace=execve,openat", "-s", "200", "-o", &text(&log), &text(luna_bin())];
    host.run_by(&strace, "protect VOLUME/images --now")?.ok("the second round")?;
    let trace = fs::read_to_string(&log)?;
    let last_job = trace.rfind("\"protect-job\"").context("no job has run")?;
    let first_job = trace.find("\"protect-job\"").unwrap_or_default();
    let during_jobs = &trace[first_job..last_job];
    for file in ["guests.json", "owners.json", "hosts.json"] {
        ensure!(!during_jobs.contains(file), "a job has read {file}");
    }
    ensure!(snapshots(&lab)?.len() == 2 * names.len());
    lab.finish()
}

#[test]
fn a_snapshot_stays_in_the_page_cache_but_a_later_file_with_its_name_is_read_anew() -> Result {
    let lab = Lab::new("snapshot-pages", 2)?;
    let snapshot = lab.path("web.raw@kept");
    for seed in [1, 2] {
        scribble(&lab.path("web.raw"), 0, 65_536, seed)?;
        lab.ok("snapshot VOLUME/web.raw --name kept")?;
        let elsewhere = lab.cluster.path(1, "web.raw@kept");
        ensure!(fs::read(&elsewhere)? == fs::read(lab.path("web.raw"))?);
        let resident = || tool("fincore", &["--bytes", "--noheadings", "--output", "RES", &text(&elsewhere)]);
        // The kernel tells the daemon of a close only afterwards.
        luna_tests::wait_until("the pages stay", std::time::Duration::from_secs(20), || {
            let was_read = fs::read(&elsewhere).is_ok();
            std::thread::sleep(std::time::Duration::from_millis(200));
            was_read && resident().is_ok_and(|bytes| bytes.trim() == "65536")
        })?;
        fs::remove_file(&snapshot)?;
    }
    lab.finish()
}

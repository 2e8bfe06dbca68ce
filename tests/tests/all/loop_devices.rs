//! Loop devices that other programs create on an image, as Proxmox VE does for a container.

use anyhow::ensure;
use luna_tests::{Cluster, Result, Setup, run};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Returns the device, and the handle that keeps it. It goes away with that handle, even if the test is killed.
fn loop_device(file: &Path, options: &[&str]) -> Result<(String, File)> {
    let file = file.display().to_string();
    let device = run("losetup", &[&["--find", "--show", &file], options].concat())?.ok("losetup")?.out.trim().to_owned();
    let handle = File::options().read(true).write(true).open(&device)?;
    run("losetup", &["--detach", &device])?.ok("losetup")?;
    Ok((device, handle))
}

#[test]
fn udev_switches_only_those_on_luna_to_direct_io() -> Result {
    if File::options().write(true).open("/dev/loop-control").is_err() {
        luna_prerequisite::missing("a loop device", luna_prerequisite::RUN_AS_ROOT);
        return Ok(());
    }
    let cluster = Cluster::with("loop-direct", Setup { hosts: 1, ..Setup::default() })?;
    let image = cluster.path(0, "container.raw");
    let elsewhere = tempfile::NamedTempFile::new()?;
    // An offset inside a sector rules out direct I/O on some kernels. The device must work either way.
    for (file, offset, is_direct) in [(&*image, 0, Some(true)), (&*image, 100, None), (elsewhere.path(), 0, Some(false))] {
        fs::write(file, vec![7; 1 << 20])?;
        let (device, handle) = loop_device(file, &["--offset", &offset.to_string()])?;
        let answer = cluster.luna(&["udev", &device])?;
        ensure!(answer.out.is_empty(), "udev would import {}", answer.out);
        let setting = fs::read_to_string(format!("/sys/block/{}/loop/dio", device.trim_start_matches("/dev/")))?;
        ensure!(is_direct.is_none_or(|is_direct| is_direct == (setting.trim() == "1")), "{} has dio={setting}", file.display());
        handle.write_all_at(&[9; 512], 4096)?;
        handle.sync_all()?;
        let mut expected = vec![7; 1 << 20];
        expected[offset + 4096..][..512].fill(9);
        ensure!(fs::read(file)? == expected, "the write through {device} is not in {}", file.display());
    }
    cluster.finish()
}

//! A block device (a loop device over a file) as a LUN: size, direct I/O, discard, zeroes, claims. Needs root and `losetup`.
#![allow(clippy::unwrap_used, reason = "a failed step is a failed test")]
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::process::Command;

use luna_lun::{Disk, Durability, OpenOptions, file::FileDisk};
use luna_serve::{Listen, ServeOptions};

/// Number of flushes that the kernel sends to the device during `work`.
fn flushes_of(device: &str, work: impl FnOnce()) -> u64 {
    let count = || {
        let stat = std::fs::read_to_string(device.replace("/dev", "/sys/block") + "/stat").unwrap();
        stat.split_whitespace().nth(15).unwrap().parse::<u64>().unwrap()
    };
    let before = count();
    work();
    count() - before
}

#[test]
#[ignore = "needs root: make test-unit"]
fn a_loop_device_is_a_lun() {
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let path = scratch.path().join("lun");
    std::fs::File::create(&path).unwrap().set_len(32 << 20).unwrap();
    let made = Command::new("losetup").args(["--find", "--show", "--direct-io=on"]).arg(&path).output();
    let device = match made {
        Ok(out) if out.status.success() => String::from_utf8(out.stdout).unwrap().trim().to_owned(),
        _ => {
            luna_prerequisite::missing("a loop device", luna_prerequisite::RUN_AS_ROOT);
            return;
        }
    };
    let result = std::panic::catch_unwind(|| {
        let disk = FileDisk::open(device.as_ref(), &OpenOptions::default()).unwrap();
        assert!(disk.is_direct());
        assert_eq!(disk.geometry().size_bytes, 32 << 20);
        assert_eq!(
            flushes_of(&device, || disk.write_at(&[1; 3 << 20], 0, Durability::Fua).unwrap()),
            1,
            "one flush for three system calls"
        );
        assert_eq!(flushes_of(&device, || disk.write_and_flush(&[&[1; 4096], &[1; 4096]], 0).unwrap()), 1);
        let data: Vec<u8> = (0..8u32 << 20).map(|i| (i % 251) as u8 + 1).collect();
        disk.write_at(&data, 0, Durability::Fua).unwrap();
        let full = std::fs::metadata(&path).unwrap().blocks();
        disk.discard(0, 4 << 20).unwrap();
        disk.write_zeroes(4 << 20, 2 << 20).unwrap();
        disk.flush().unwrap();
        assert!(std::fs::metadata(&path).unwrap().blocks() <= full - (4 << 20) / 512, "the discard reached the file below");
        let mut back = vec![9; 4 << 20];
        disk.read_at(&mut back, 4 << 20).unwrap();
        assert!(back[..2 << 20].iter().all(|b| *b == 0));
        assert!(back[2 << 20..] == data[6 << 20..]);

        // while another program has claimed the device, an open LUN keeps working, but a second claim fails
        let claim = std::fs::OpenOptions::new().read(true).custom_flags(libc::O_EXCL).open(&device).unwrap();
        disk.write_zeroes(6 << 20, 1 << 20).unwrap();
        disk.discard(0, 1 << 20).unwrap();
        disk.read_at(&mut back, 4 << 20).unwrap();
        assert!(back[2 << 20..3 << 20].iter().all(|b| *b == 0) && back[3 << 20..] == data[7 << 20..]);
        let alone = OpenOptions { exclusive: true, ..OpenOptions::default() };
        let error = FileDisk::open(device.as_ref(), &alone).err().unwrap().to_string();
        assert!(error.contains(&device) && error.contains("in use on this host"), "{error}");
        let mut served = ServeOptions::new(&device, Listen::Unix(path.with_extension("sock")));
        served.fence_file = Some(path.with_extension("fence"));
        assert!(luna_serve::start(served).err().unwrap().to_string().contains(&device));
        drop(claim);
        let alone = FileDisk::open(device.as_ref(), &alone).unwrap();
        assert!(std::fs::OpenOptions::new().read(true).custom_flags(libc::O_EXCL).open(&device).is_err());
        drop(alone);
    });
    assert!(Command::new("losetup").args(["-d", &device]).status().unwrap().success());
    assert!(result.is_ok());
}

/// With the page cache, a host would read old data after another host has written.
#[test]
#[ignore = "needs root: make test-unit"]
fn a_shared_lun_needs_direct_io() {
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let dir = scratch.path();
    // ramfs has no direct I/O, and every kernel has it
    if !Command::new("mount").args(["-t", "ramfs", "ramfs"]).arg(dir).status().is_ok_and(|status| status.success()) {
        luna_prerequisite::missing("a ramfs mount", luna_prerequisite::RUN_AS_ROOT);
        return;
    }
    let path = dir.join("lun");
    std::fs::File::create(&path).unwrap().set_len(1 << 20).unwrap();
    let alone = FileDisk::open(&path, &OpenOptions::default()).map(|disk| disk.is_direct());
    let shared = FileDisk::open(&path, &OpenOptions { need_multi_conn: true, ..OpenOptions::default() });
    assert!(Command::new("umount").arg("-l").arg(dir).status().unwrap().success());
    assert!(!alone.unwrap(), "ramfs supports direct I/O here, so this test proves nothing");
    assert!(shared.err().unwrap().to_string().contains("no direct I/O"));
}

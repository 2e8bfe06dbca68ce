//! Snapshots, clones and rollbacks of disks, on two real mounts.

use anyhow::{Context, ensure};
use luna_tests::creds::become_user;
use luna_tests::{Cluster, Result, Setup, io, luna_bin, tool, wait_until};
use rustix::fs::{FallocateFlags, OFlags, XattrFlags, fallocate, getxattr, setxattr, statvfs};
use rustix::io::Errno;
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::Permissions;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

fn names(c: &Cluster, host: usize, file: &str) -> String {
    c.path(host, file).display().to_string()
}

/// Waits until the writer has completed a number above the last one in `minimums`, and appends it. The next snapshot must contain it.
fn record_progress(completed: &AtomicU64, minimums: &mut Vec<u64>) -> Result {
    let previous = minimums.last().copied().unwrap_or(0);
    wait_until("the writer makes progress", Duration::from_mins(1), || completed.load(Ordering::SeqCst) > previous)?;
    minimums.push(completed.load(Ordering::SeqCst));
    Ok(())
}

/// A program on one host writes numbers to the blocks of a disk, in order. The other host makes snapshots meanwhile. Each snapshot must have
/// the numbers up to one moment.
#[test]
fn snapshots_of_a_disk_that_another_host_writes() -> Result {
    const BLOCKS: u64 = 64;
    let c = Cluster::with("versions", Setup { hosts: 2, bytes: 4 << 30, ..Setup::default() })?;
    let (disk, other) = (names(&c, 0, "disk"), names(&c, 1, "disk"));
    fs::write(&disk, vec![0; (BLOCKS * 4096) as usize])?;
    let over = AtomicBool::new(false);
    let completed = AtomicU64::new(0);
    let mut minimums = Vec::new();
    thread::scope(|s| -> Result {
        let writer = s.spawn(|| -> Result<u64> {
            let f = io::direct(disk.as_ref())?;
            let mut block = io::Aligned::pattern(4096, 0);
            for n in 1.. {
                block.bytes_mut()[..8].copy_from_slice(&u64::to_le_bytes(n));
                f.write_all_at(block.bytes(), n % BLOCKS * 4096)?;
                completed.store(n, Ordering::SeqCst);
                if over.load(Ordering::Relaxed) {
                    return Ok(n);
                }
            }
            Ok(0)
        });
        let result = (0..8).try_for_each(|n| {
            record_progress(&completed, &mut minimums)?;
            c.luna(&["snapshot", "--name", &n.to_string(), &other])?.ok("snapshot")?;
            thread::sleep(Duration::from_millis(200));
            Ok(())
        });
        over.store(true, Ordering::Relaxed);
        let last = writer.join().map_err(|_| anyhow::anyhow!("the writer panicked"))??;
        result.and_then(|()| {
            ensure!(last > 100, "the writer has made only {last} writes");
            Ok(())
        })
    })?;
    let mut newest = 0;
    for (n, minimum) in minimums.into_iter().enumerate() {
        let content = fs::read(c.path(n % 2, format!("disk@{n}")))?;
        let mut numbers: Vec<u64> = content.chunks(4096).map(|b| u64::from_le_bytes(b[..8].try_into().unwrap_or_default())).collect();
        numbers.sort_unstable();
        let last = numbers.last().copied().unwrap_or(0);
        let expected: Vec<u64> = (0..BLOCKS).map(|i| (last + 1 + i).saturating_sub(BLOCKS)).collect();
        ensure!(last >= newest && numbers == expected, "snapshot {n} is not one moment: {numbers:?}");
        ensure!(last >= minimum, "snapshot {n} ends at write {last}, but write {minimum} had completed before it");
        newest = last;
    }
    let name = names(&c, 0, "disk@3");
    ensure!(fs::OpenOptions::new().write(true).open(&name).is_err(), "a snapshot can be written");
    // roll back, clone, delete in any order; then everything is free again
    let third = fs::read(&name)?;
    c.luna(&["rollback", &disk, &name, "--discard"])?.ok("rollback")?;
    ensure!(fs::read(&other)? == third, "the disk does not have the content of the snapshot");
    c.luna(&["clone", &name, &names(&c, 0, "a"), &names(&c, 0, "b")])?.ok("clone")?;
    fs::write(c.path(0, "a"), "another")?;
    ensure!(fs::read(c.path(1, "b"))? == third, "a write to one clone has changed the other one");
    for n in [3, 0, 7, 5, 1, 2, 6, 4] {
        fs::remove_file(c.path(n % 2, format!("disk@{n}")))?;
    }
    ensure!(fs::read_dir(&c.hosts[0].dir)?.all(|e| e.is_ok_and(|e| !e.file_name().to_string_lossy().contains('@'))), "a snapshot is left");
    ensure!(fs::read(&disk)? == third && fs::read(c.path(1, "b"))? == third, "deleting a snapshot has changed a disk");
    c.finish()
}

/// Programs on one host write a disk all the time. Snapshots are made, read and removed on both hosts meanwhile. Each of them must have, in
/// each block, a value that was the newest one at its moment, and the disk must lose no write.
#[test]
fn snapshots_come_and_go_under_load() -> Result {
    const BLOCKS: usize = 1024;
    let c = Cluster::with("comego", Setup { hosts: 2, bytes: 4 << 30, ..Setup::default() })?;
    let disk = names(&c, 0, "disk");
    fs::write(&disk, vec![0; BLOCKS * 4096])?;
    let counters = || -> Vec<AtomicU64> { (0..BLOCKS).map(|_| AtomicU64::new(0)).collect() };
    let (sent, answered, over) = (counters(), counters(), AtomicBool::new(false));
    let write = |thread: usize| -> Result<usize> {
        let f = io::direct(disk.as_ref())?;
        let (mut block, mut random) = (io::Aligned::pattern(4096, 0), fastrand::Rng::with_seed(thread as u64));
        for count in 0.. {
            let at = random.usize(..BLOCKS / 4) * 4 + thread;
            let n = sent[at].fetch_add(1, Ordering::SeqCst) + 1;
            block.bytes_mut()[..8].copy_from_slice(&n.to_le_bytes());
            f.write_all_at(block.bytes(), at as u64 * 4096)?;
            answered[at].store(n, Ordering::SeqCst);
            if over.load(Ordering::Relaxed) {
                return Ok(count);
            }
        }
        Ok(0)
    };
    let read = |path: &str| -> Result<Vec<u64>> {
        let content = fs::read(path)?;
        Ok(content.chunks(4096).map(|b| u64::from_le_bytes(b[..8].try_into().unwrap_or_default())).collect())
    };
    let load = |from: &[AtomicU64]| -> Vec<u64> { from.iter().map(|n| n.load(Ordering::SeqCst)).collect() };
    thread::scope(|s| -> Result {
        let writers: Vec<_> = (0..4).map(|t| s.spawn(move || write(t))).collect();
        let result = (0..24).try_for_each(|n| {
            let host = n / 2 % 2;
            let before = load(&answered);
            c.luna(&["snapshot", "--name", "s", &names(&c, host, "disk")])?.ok("snapshot")?;
            let after = load(&sent);
            for reader in [host, 1 - host] {
                let found = read(&names(&c, reader, "disk@s"))?;
                let wrong = (0..BLOCKS).find(|b| found[*b] < before[*b] || found[*b] > after[*b]);
                ensure!(wrong.is_none(), "round {n}, host {reader}: block {wrong:?} has a value of another time");
            }
            fs::remove_file(c.path(host, "disk@s"))?;
            // the space is freed a moment later, while the programs write
            thread::sleep(Duration::from_millis(400));
            Ok(())
        });
        over.store(true, Ordering::Relaxed);
        for writer in writers {
            let count = writer.join().map_err(|_| anyhow::anyhow!("a writer panicked"))??;
            ensure!(count > 100, "only {count} writes");
        }
        result
    })?;
    let (found, expected) = (read(&disk)?, load(&answered));
    let lost = (0..BLOCKS).find(|b| found[*b] != expected[*b]);
    ensure!(lost.is_none(), "the last write to block {lost:?} is lost");
    c.finish()
}

/// A program writes the numbers 1, 2, 3... to two disks in turn, each on another host. Snapshots of both disks must be from one moment: the
/// second one never has a newer number than the first one, and is at most one number behind.
#[test]
fn snapshots_of_several_disks_are_from_one_moment() -> Result {
    const BLOCKS: u64 = 16;
    let c = Cluster::with("moment", Setup { hosts: 2, bytes: 4 << 30, ..Setup::default() })?;
    for disk in ["a", "b"] {
        fs::write(c.path(0, disk), vec![0; (BLOCKS * 4096) as usize])?;
    }
    let over = AtomicBool::new(false);
    let completed = AtomicU64::new(0);
    let mut minimums = Vec::new();
    thread::scope(|s| -> Result {
        let writer = s.spawn(|| -> Result<u64> {
            let disks = [io::direct(&c.path(0, "a"))?, io::direct(&c.path(1, "b"))?];
            let mut block = io::Aligned::pattern(4096, 0);
            for n in 1.. {
                block.bytes_mut()[..8].copy_from_slice(&u64::to_le_bytes(n));
                for disk in &disks {
                    disk.write_all_at(block.bytes(), n % BLOCKS * 4096)?;
                }
                completed.store(n, Ordering::SeqCst);
                if over.load(Ordering::Relaxed) {
                    return Ok(n);
                }
            }
            Ok(0)
        });
        let result = (0..12).try_for_each(|n| {
            record_progress(&completed, &mut minimums)?;
            let host = n % 2;
            let mut disks = [names(&c, host, "a"), names(&c, host, "b")];
            disks.rotate_left(n / 2 % 2);
            c.luna(&["snapshot", "--name", &n.to_string(), &disks[0], &disks[1]])?.ok("snapshot")?;
            thread::sleep(Duration::from_millis(100));
            Ok(())
        });
        over.store(true, Ordering::Relaxed);
        let last = writer.join().map_err(|_| anyhow::anyhow!("the writer panicked"))??;
        result.and_then(|()| {
            ensure!(last > 100, "the writer has made only {last} writes");
            Ok(())
        })
    })?;
    let newest = |name: String| -> Result<u64> {
        let content = fs::read(c.path(0, name))?;
        Ok(content.chunks(4096).map(|b| u64::from_le_bytes(b[..8].try_into().unwrap_or_default())).max().unwrap_or(0))
    };
    for (n, minimum) in minimums.into_iter().enumerate() {
        let (a, b) = (newest(format!("a@{n}"))?, newest(format!("b@{n}"))?);
        ensure!(a == b || a == b + 1, "snapshot {n}: disk a has number {a}, disk b has {b}");
        ensure!(b >= minimum, "snapshot {n} ends at write {b}, but write {minimum} had completed before it");
    }
    // all or none
    fs::write(c.path(0, "b@taken"), "")?;
    fs::create_dir(c.path(0, "dir"))?;
    let path = |file: &str| names(&c, 0, file);
    for (name, third, expected) in [("taken", "b", "b@taken"), ("x", "a@0", "a@0"), ("y", "missing", "missing"), ("z", "dir", "dir")] {
        let out = c.luna(&["snapshot", "--name", name, &path("a"), &path(third)])?;
        ensure!(out.code == 1 && out.err.contains(expected), "snapshot {name}: {}", out.err);
        ensure!(!c.path(0, format!("a@{name}")).exists(), "the snapshot of the first disk is left: {name}");
        ensure!(!c.path(0, format!("{third}@{name}")).exists() || name == "taken", "a new file is left: {name}");
    }
    let many: Vec<String> = ["snapshot".to_owned()].into_iter().chain((0..33).map(|_| path("a"))).collect();
    let out = c.luna(&many)?;
    ensure!(out.code == 1 && out.err.contains("the limit is 32"), "33 disks: {}", out.err);
    c.finish()
}

/// Other file systems store the commands for Luna as ordinary attributes. So they refuse a path there:
/// otherwise an empty file looks like a copy.
#[test]
fn versions_of_a_disk_stay_on_its_mount() -> Result {
    let c = Cluster::with("elsewhere", Setup { hosts: 2, bytes: 4 << 30, ..Setup::default() })?;
    let (disk, root) = (names(&c, 0, "disk"), c.hosts[0].dir.display().to_string());
    fs::write(&disk, "content")?;
    c.luna(&["snapshot", "--name", "s", &disk])?.ok("snapshot")?;
    let refused = |words: &[&str], wanted: &str| -> Result {
        let out = c.luna(words)?;
        let is_right = out.code == 1 && out.err.lines().count() == 1 && out.err.contains(wanted);
        ensure!(is_right, "{words:?} ended with {}: {}{}", out.code, out.out, out.err);
        Ok(())
    };
    let local = c.dir.join("local");
    fs::create_dir(&local)?;
    for dir in [&local, &c.hosts[1].dir] {
        let path = |name: &str| dir.join(name).display().to_string();
        fs::write(dir.join("old"), "old")?;
        let before = fs::read_dir(dir)?.count();
        refused(&["clone", &disk, &path("new")], "not on the same mount")?;
        refused(&["snapshot", "--name", "t", "--dir", &path(""), &disk], "not on the same mount")?;
        refused(&["rollback", &path("old"), &names(&c, 0, "disk@s")], "not on the same mount")?;
        ensure!(fs::read_dir(dir)?.count() == before, "a file is left in {}", dir.display());
        ensure!(fs::read_to_string(dir.join("old"))? == "old", "a refused rollback has changed the disk");
    }
    // "all disks" is not the mount point: that would make one empty file beside it
    refused(&["snapshot", &root], "is a directory")?;
    refused(&["clone", &root, &names(&c, 0, "new")], "is a directory")?;
    ensure!(fs::read_dir(&c.dir)?.all(|e| e.is_ok_and(|e| !e.file_name().to_string_lossy().contains('@'))), "a file beside the mount");
    // the same volume by another path
    std::os::unix::fs::symlink(&root, local.join("link"))?;
    let link = local.join("link/new").display().to_string();
    c.luna(&["clone", &disk, &link])?.ok("clone by a symbolic link")?;
    ensure!(fs::read_to_string(c.path(1, "new"))? == "content", "the clone has other content");
    c.finish()
}

/// Names are bytes: two that differ only in a character that is not UTF-8 get two snapshots.
#[test]
fn snapshots_keep_the_bytes_of_a_name() -> Result {
    let c = Cluster::with("latin", Setup { hosts: 1, bytes: 4 << 30, ..Setup::default() })?;
    let disk = |name: &[u8]| c.path(0, OsStr::from_bytes(name));
    for name in [b"caf\xe8", b"caf\xe9"] {
        fs::write(disk(name), name)?;
        c.luna(&[OsStr::new("snapshot"), OsStr::new("--name"), OsStr::new("s"), disk(name).as_os_str()])?.ok("snapshot")?;
        fs::write(disk(name), "new")?;
    }
    for name in [b"caf\xe8", b"caf\xe9"] {
        ensure!(fs::read(disk(&[&name[..], b"@s"].concat()))? == name, "the snapshot has other content");
        c.luna(&[OsStr::new("rollback"), disk(name).as_os_str(), OsStr::new("s")])?.ok("rollback")?;
        ensure!(fs::read(disk(name))? == name, "the disk has other content");
    }
    c.finish()
}

/// A range of `luna diff`: offset, length, and whether it has data.
type Changed = (u64, u64, bool);

/// Random writes and discards from two hosts between snapshots. A copy of the first one must become the second one when only the ranges of
/// `luna diff` are copied, and they must have no more than what was written.
#[test]
fn differences_are_enough_for_a_backup() -> Result {
    const BLOCKS: u64 = 1 << 14;
    // The copies of automatic defragmentation would count as changes.
    let c = Cluster::with("differ", Setup { hosts: 2, bytes: 4 << 30, options: "noautodefrag", ..Setup::default() })?;
    let mut random = fastrand::Rng::with_seed(7);
    let disks = [io::direct(&c.path(0, "disk"))?, io::direct(&c.path(1, "disk"))?];
    disks[0].write_all_at(io::Aligned::pattern((BLOCKS * 4096) as usize, 1).bytes(), 0)?;
    let differences = |old: &str, new: &str| -> Result<(u64, Vec<Changed>)> {
        let out = c.luna(&["diff", "--json", &names(&c, 1, old), &names(&c, 1, new)])?.ok("diff")?.out;
        let value: serde_json::Value = serde_json::from_str(&out)?;
        let range = |r: &serde_json::Value| Some((r["offset"].as_u64()?, r["length"].as_u64()?, r["data"].as_bool()?));
        let ranges = value["ranges"].as_array().into_iter().flatten().map(range).collect::<Option<Vec<_>>>();
        Ok((value["size"].as_u64().context("size")?, ranges.context("ranges")?))
    };
    let snapshot = |name: &str| c.luna(&["snapshot", "--name", name, &names(&c, 0, "disk")])?.ok("snapshot").map(drop);
    snapshot("0")?;
    let mut backup = fs::read(c.path(0, "disk@0"))?;
    for round in 1..5u64 {
        let mut touched = BTreeSet::new();
        for n in 0..if round == 3 { 6000 } else { 200 } {
            let (at, len) = (random.u64(..BLOCKS - 16), random.u64(1..=3));
            let disk = &disks[n / 100 % 2];
            if random.u8(..8) == 0 {
                fallocate(disk, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at * 4096, len * 4096)?;
            } else {
                disk.write_all_at(io::Aligned::pattern((len * 4096) as usize, round * 10_000 + n as u64).bytes(), at * 4096)?;
            }
            touched.extend(at..at + len);
        }
        disks[0].set_len((BLOCKS + round) * 4096)?;
        snapshot(&round.to_string())?;
        let (size, ranges) = differences(&format!("disk@{}", round - 1), &format!("disk@{round}"))?;
        let new = fs::read(c.path(0, format!("disk@{round}")))?;
        backup.resize(size as usize, 0);
        for (offset, length, has_data) in &ranges {
            let range = *offset as usize..(offset + length) as usize;
            if *has_data { backup[range.clone()].copy_from_slice(&new[range]) } else { backup[range].fill(0) }
        }
        ensure!(backup == new, "round {round}: the backup is not the snapshot");
        let total: u64 = ranges.iter().map(|r| r.1).sum();
        ensure!(total <= touched.len() as u64 * 4096, "round {round}: {total} bytes differ, {} blocks were written", touched.len());
        ensure!(differences(&format!("disk@{round}"), "disk")?.1.is_empty(), "round {round}: the disk differs from its newest snapshot");
    }
    drop(disks);
    fs::write(c.path(0, "other"), "x")?;
    let out = c.luna(&["diff", &names(&c, 0, "disk@1"), &names(&c, 0, "other")])?;
    ensure!(out.code == 1 && out.err.contains("is not a snapshot of"), "two families: {}", out.err);
    c.finish()
}

/// What `luna du` reports for a file becomes free when the file is deleted. With one host, because `df` shows what other hosts free only 20 s
/// later.
#[test]
fn exclusive_space_becomes_free() -> Result {
    let c = Cluster::with("exclusive", Setup { hosts: 1, bytes: 4 << 30, ..Setup::default() })?;
    let disk = io::direct(&c.path(0, "disk"))?;
    let write = |from: u64, mib: u64| disk.write_all_at(io::Aligned::pattern((mib << 20) as usize, from).bytes(), from << 20);
    let run = |args: &[&str]| c.luna(args)?.ok(args[0]).map(drop);
    write(0, 64)?;
    for n in 0..4 {
        run(&["snapshot", "--name", &n.to_string(), &names(&c, 0, "disk")])?;
        write(n * 8, 12)?;
    }
    run(&["clone", &names(&c, 0, "disk@2"), &names(&c, 0, "clone")])?;
    run(&["clone", &names(&c, 0, "disk"), &names(&c, 0, "second")])?;
    write(40, 10)?;
    // This frees the blocks that the open image has allocated in advance. The deletion of a relative would free them too.
    run(&["snapshot", "--name", "last", &names(&c, 0, "disk")])?;
    let free = || statvfs(&c.hosts[0].dir).map_or(0, |v| v.f_bfree * v.f_frsize);
    for file in ["disk@1", "disk@2", "clone", "disk@3", "second", "disk@0"] {
        let out = c.luna(&["du", "--json", &names(&c, 0, file)])?.ok("du")?.out;
        let value: serde_json::Value = serde_json::from_str(&out)?;
        let promised = value[0]["exclusive"].as_u64().context("exclusive")?;
        let before = free();
        fs::remove_file(c.path(0, file))?;
        let freed = wait_until("space", Duration::from_secs(20), || free() == before + promised);
        ensure!(freed.is_ok(), "{file}: {} bytes of {before} are free, not {promised} more: {out}", free());
    }
    drop(disk);
    c.finish()
}

/// A clone is split while a program on another host writes it. No write may be lost. Then the template can be deleted, and its space is free.
#[test]
fn a_clone_is_split_while_it_is_written() -> Result {
    const BLOCKS: u64 = 1 << 15;
    let c = Cluster::with("split", Setup { hosts: 2, bytes: 4 << 30, ..Setup::default() })?;
    let template = io::Aligned::pattern((BLOCKS * 4096) as usize, 1);
    io::direct(&c.path(0, "template"))?.write_all_at(template.bytes(), 0)?;
    c.luna(&["clone", &names(&c, 0, "template"), &names(&c, 0, "a"), &names(&c, 0, "b")])?.ok("clone")?;
    let (over, mut expected) = (AtomicBool::new(false), template.bytes().to_vec());
    let split = |file: &str| c.luna(&["split", &names(&c, 0, file)])?.ok("split").map(drop);
    thread::scope(|s| -> Result {
        let (expected, over) = (&mut expected, &over);
        let writer = s.spawn(|| -> Result<Duration> {
            let (disk, mut random, mut longest) = (io::direct(&c.path(1, "a"))?, fastrand::Rng::with_seed(3), Duration::ZERO);
            for n in 2.. {
                let (at, block) = (random.usize(..BLOCKS as usize) * 4096, io::Aligned::pattern(4096, n));
                let begun = Instant::now();
                disk.write_all_at(block.bytes(), at as u64)?;
                longest = longest.max(begun.elapsed());
                expected[at..at + 4096].copy_from_slice(block.bytes());
                if over.load(Ordering::Relaxed) {
                    ensure!(n > 100, "only {n} writes");
                    break;
                }
            }
            Ok(longest)
        });
        let mut interrupted = Command::new(luna_bin()).arg("split").arg(c.path(0, "a")).spawn()?;
        thread::sleep(Duration::from_millis(100));
        interrupted.kill()?;
        interrupted.wait()?;
        let result = split("a");
        over.store(true, Ordering::Relaxed);
        let longest = writer.join().map_err(|_| anyhow::anyhow!("the writer panicked"))??;
        eprintln!("longest write: {longest:?}");
        result
    })?;
    ensure!(fs::read(c.path(0, "a"))? == expected, "the split disk has lost a write");
    split("b")?;
    for file in ["a", "b"] {
        let out = c.luna(&["du", "--json", &names(&c, 1, file)])?.ok("du")?.out;
        ensure!(out.contains("\"shared\":0"), "{file} shares something: {out}");
    }
    // A host learns only after some time what others have allocated. A request for too much makes it look.
    c.umount(1)?;
    let free = || {
        let refused = Command::new("fallocate").args(["-n", "-l", "1T"]).arg(c.path(0, "b")).output();
        let is_refused = refused.is_ok_and(|out| !out.status.success());
        statvfs(&c.hosts[0].dir).map_or(0, |v| if is_refused { v.f_bfree * v.f_frsize } else { 0 })
    };
    let before = free();
    fs::remove_file(c.path(0, "template"))?;
    wait_until("the space of the template is free", Duration::from_secs(20), || before > 0 && free() >= before + BLOCKS * 4096)?;
    c.mount(1)?;
    ensure!(
        fs::read(c.path(1, "a"))? == expected && fs::read(c.path(0, "b"))? == template.bytes(),
        "deleting the template has changed a disk"
    );
    let out = c.luna(&["snapshot", "--name", "s", &names(&c, 0, "a")]).and_then(|_| c.luna(&["split", &names(&c, 0, "a@s")]))?;
    ensure!(out.code == 1 && out.err.contains("snapshots cannot be split"), "a snapshot: {}", out.err);
    c.finish()
}

/// Snapshots come between the search for inherited blocks and the end of a split. Then it starts again.
#[test]
fn a_disk_is_split_while_it_gets_snapshots() -> Result {
    let c = Cluster::with("again", Setup { hosts: 1, bytes: 4 << 30, ..Setup::default() })?;
    let disk = names(&c, 0, "disk");
    fs::write(&disk, vec![7; 1 << 16])?;
    thread::scope(|s| -> Result {
        let snapshots =
            s.spawn(|| (0..30).try_for_each(|n| c.luna(&["snapshot", "--name", &n.to_string(), &disk])?.ok("snapshot").map(drop)));
        while !snapshots.is_finished() {
            c.luna(&["split", &disk])?.ok("split")?;
        }
        snapshots.join().map_err(|_| anyhow::anyhow!("the snapshots panicked"))?
    })?;
    ensure!(fs::read(&disk)? == vec![7; 1 << 16], "the disk has changed");
    c.finish()
}

/// Runs `f` as a user without any rights.
fn as_user<T: Send>(f: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    thread::scope(|s| {
        let run = move || become_user(65534, 65534).map_err(Into::into).and_then(|()| f());
        s.spawn(run).join().map_err(|_| anyhow::anyhow!("a program of a user panicked"))?
    })
}

fn attribute(file: &Path, name: &str) -> Result<Vec<u8>> {
    let mut value = vec![0; 1 << 10];
    let len = getxattr(file, name, &mut value[..])?;
    value.truncate(len);
    Ok(value)
}

/// Writes a command for versions, as `luna` does.
fn make(file: &Path, command: &str, argument: &[u8]) -> rustix::io::Result<()> {
    setxattr(file, "user.luna.make", &[command.as_bytes(), b" ", argument].concat(), XattrFlags::empty())
}

/// A user can read a template, and send all commands for its own files in any order. The template keeps its content and its blocks.
#[test]
fn a_reader_never_gets_the_blocks_of_a_template() -> Result {
    let c = Cluster::with("reader", Setup { hosts: 2, bytes: 4 << 30, ..Setup::default() })?;
    let content = io::Aligned::pattern(1 << 20, 1);
    fs::write(c.path(0, "template"), content.bytes())?;
    c.luna(&["snapshot", "--name", "s", &names(&c, 0, "template")])?.ok("snapshot")?;
    fs::create_dir(c.path(0, "own"))?;
    std::os::unix::fs::chown(c.path(0, "own"), Some(65534), Some(65534))?;
    let (own, snapshot) = (c.path(0, "own/disk"), c.path(0, "template@s"));
    as_user(|| {
        fs::write(&own, "")?;
        make(&own, "clone", &attribute(&snapshot, "user.luna.token")?)?;
        fs::OpenOptions::new().write(true).open(&own)?.set_len(0)?;
        let proof = attribute(&own, "user.luna.lent:0")?;
        ensure!(proof.starts_with(b"end "), "an empty disk borrows something: {}", String::from_utf8_lossy(&proof));
        make(&own, "rollback", &attribute(&snapshot, "user.luna.token")?)?;
        let split = make(&own, "split", &proof);
        ensure!(split == Err(Errno::STALE), "the disk leaves the template with all of its blocks: {split:?}");
        fs::OpenOptions::new().write(true).open(&own)?.write_all_at(b"OVERWRITTEN", 0)?;
        Ok(())
    })?;
    fs::remove_file(&own)?;
    for file in ["template", "template@s"] {
        ensure!(fs::read(c.path(1, file))? == content.bytes(), "{file} has changed");
    }
    c.finish()
}

/// A user who has kept a token gets nothing that was written after the disk was closed to it.
#[test]
fn a_token_ends_with_the_right_to_read() -> Result {
    let c = Cluster::with("token", Setup { hosts: 2, bytes: 4 << 30, ..Setup::default() })?;
    let (disk, copy) = (c.path(0, "disk"), c.path(0, "own/copy"));
    fs::write(&disk, "public")?;
    fs::create_dir(c.path(0, "own"))?;
    std::os::unix::fs::chown(c.path(0, "own"), Some(65534), Some(65534))?;
    let clone = |token: &[u8]| -> Result<rustix::io::Result<()>> {
        let _ = fs::remove_file(&copy);
        fs::write(&copy, "")?;
        Ok(make(&copy, "clone", token))
    };
    for closes in [0, 1] {
        fs::set_permissions(c.path(closes, "disk"), Permissions::from_mode(0o644))?;
        let token = as_user(|| {
            let token = attribute(&disk, "user.luna.token")?;
            ensure!(clone(&token)? == Ok(()), "a clone of a disk that the user can read");
            Ok(token)
        })?;
        fs::set_permissions(c.path(closes, "disk"), Permissions::from_mode(0o600))?;
        fs::write(c.path(closes, "disk"), "secret")?;
        let (refused, unreadable) = as_user(|| Ok((clone(&token)?, attribute(&disk, "user.luna.token").is_err())))?;
        ensure!(refused == Err(Errno::STALE) && unreadable, "host {closes} has closed the disk: {refused:?}, {unreadable}");
    }
    // its owner goes on, with the new permissions
    c.luna(&["clone", &names(&c, 0, "disk"), &names(&c, 0, "a"), &names(&c, 0, "b")])?.ok("clone")?;
    ensure!(fs::read_to_string(c.path(1, "b"))? == "secret", "the clone of the owner");
    c.finish()
}

/// A snapshot or clone whose command was started: its name, the numbers in its blocks, and whether the command has reported success.
struct Made {
    name: String,
    blocks: Vec<u64>,
    is_reported: bool,
}

/// A host is killed while it makes snapshots and clones and removes some. On the other host, each of them that exists has its exact content, and
/// each one that was reported exists.
#[test]
fn a_host_is_killed_while_it_makes_snapshots() -> Result {
    const BLOCKS: usize = 128;
    let c = Cluster::with("snapkill", Setup { hosts: 2, bytes: 4 << 30, ..Setup::default() })?;
    let mut blocks = vec![0; BLOCKS];
    fs::write(c.path(0, "disk"), vec![0; BLOCKS * 4096])?;
    io::direct(&c.path(0, "disk"))?.sync_all()?;
    let mut random = fastrand::Rng::with_seed(11);
    for round in 0..6 {
        let (victim, other) = (round % 2, 1 - round % 2);
        let after = Duration::from_millis(random.u64(100..900));
        let (made, removed, begun) = thread::scope(|s| -> Result<_> {
            let worker = s.spawn(|| work_until_killed(&c, victim, round, &mut blocks));
            thread::sleep(after);
            c.signal(victim, Signal::KILL)?;
            worker.join().map_err(|_| anyhow::anyhow!("the worker panicked"))?
        })?;
        let read = |name: &str| -> Result<Vec<u64>> {
            let content = fs::read(c.path(other, name)).with_context(|| name.to_owned())?;
            Ok(content.chunks(4096).map(|b| u64::from_le_bytes(b[..8].try_into().unwrap_or_default())).collect())
        };
        for made in &made {
            if c.path(other, &made.name).exists() {
                ensure!(read(&made.name)? == made.blocks, "round {round}: {} has other content", made.name);
            } else {
                ensure!(!made.is_reported || removed.contains(&made.name), "round {round}: {} is missing", made.name);
            }
        }
        // the last write may have reached the disk or not
        let found = read("disk")?;
        let is_right = |at: usize| found[at] == blocks[at] || begun.is_some_and(|(last, n)| last == at && n == found[at]);
        ensure!((0..BLOCKS).all(is_right), "round {round}: a write to the disk is lost");
        blocks = found;
        c.remount(victim)?;
    }
    c.finish()
}

/// What [`work_until_killed`] has made and removed, and its last write if that has not returned.
type Work = (Vec<Made>, BTreeSet<String>, Option<(usize, u64)>);

/// Writes to the disk, makes snapshots and clones of it, and removes some, until the host is killed.
fn work_until_killed(c: &Cluster, host: usize, round: usize, blocks: &mut [u64]) -> Result<Work> {
    let (mut made, mut removed) = (Vec::<Made>::new(), BTreeSet::new());
    let mut random = fastrand::Rng::with_seed(round as u64);
    let disk = io::direct(&c.path(host, "disk"))?;
    let mut block = io::Aligned::pattern(4096, 0);
    for n in 0.. {
        for write in 0..4 {
            let (at, number) = (random.usize(..blocks.len()), ((round as u64) << 32) + n * 4 + write + 1);
            block.bytes_mut()[..8].copy_from_slice(&number.to_le_bytes());
            if disk.write_all_at(block.bytes(), at as u64 * 4096).and_then(|()| disk.sync_data()).is_err() {
                return Ok((made, removed, Some((at, number))));
            }
            blocks[at] = number;
        }
        let (snapshot, clone) = (format!("disk@{round}.{n}"), format!("clone{round}.{n}"));
        let suffix = format!("{round}.{n}");
        let commands = [
            (&snapshot, vec!["snapshot".to_owned(), "--name".to_owned(), suffix, names(c, host, "disk")]),
            (&clone, vec!["clone".to_owned(), names(c, host, &snapshot), names(c, host, &clone)]),
        ];
        for (name, command) in commands {
            made.push(Made { name: name.clone(), blocks: blocks.to_vec(), is_reported: false });
            if c.luna(&command)?.code != 0 {
                return Ok((made, removed, None));
            }
            made.last_mut().context("made")?.is_reported = true;
        }
        let old = &made[random.usize(..made.len())].name;
        removed.insert(old.clone());
        if fs::remove_file(c.path(host, old)).is_err_and(|e| e.kind() != std::io::ErrorKind::NotFound) {
            break;
        }
    }
    Ok((made, removed, None))
}

/// Proxmox VE backs up a container through a loop device on its snapshot, and does not ask for a read-only one. losetup(8) retries read-only
/// only after EROFS or EACCES.
#[test]
fn a_snapshot_refuses_changes_like_a_read_only_file_system() -> Result {
    let c = Cluster::with("versions-erofs", Setup { hosts: 1, ..Setup::default() })?;
    let image = names(&c, 0, "image");
    let snapshot = names(&c, 0, "image@backup");
    let content = vec![7; 1 << 20];
    fs::write(&image, &content)?;
    c.luna(&["snapshot", "--name", "backup", &image])?.ok("snapshot")?;
    // O_TRUNC on a read-only handle reaches the daemon as truncate(2) does.
    for flags in [OFlags::WRONLY, OFlags::RDWR, OFlags::WRONLY | OFlags::APPEND | OFlags::CREATE, OFlags::RDONLY | OFlags::TRUNC] {
        let opened = rustix::fs::open(&snapshot, flags, rustix::fs::Mode::empty()).map(drop);
        ensure!(opened == Err(Errno::ROFS), "open with {flags:?}: {opened:?}");
    }
    if fs::File::options().write(true).open("/dev/loop-control").is_ok() {
        let device = tool("losetup", &["--find", "--show", &snapshot])?;
        let is_read_only = tool("blockdev", &["--getro", device.trim()]);
        let read = fs::read(device.trim());
        tool("losetup", &["--detach", device.trim()])?;
        ensure!(is_read_only?.trim() == "1" && read? == content, "the loop device is writable or has other data");
    } else {
        luna_prerequisite::missing("a loop device", luna_prerequisite::RUN_AS_ROOT);
    }
    ensure!(fs::read(&snapshot)? == content, "the snapshot has changed");
    c.finish()
}

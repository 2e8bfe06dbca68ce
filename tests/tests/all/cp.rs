//! GNU `cp` of a disk image creates a clone, unless that would harm the source.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, io, tool, wait_until};
use rustix::fs::{FallocateFlags, SeekFrom, copy_file_range, fallocate, seek};
use rustix::io::Errno;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

const MIB: u64 = 1 << 20;

/// The space of a file according to `luna du`.
#[derive(Debug)]
struct Space {
    exclusive: u64,
    shared: u64,
}

/// Runs `cp image NAME` on a host, and returns the space of the copy.
fn cp(c: &Cluster, host: usize, name: &str) -> Result<Space> {
    tool("cp", &[&c.path(host, "image"), &c.path(host, name)])?;
    space(c, host, name)
}

fn space(c: &Cluster, host: usize, name: &str) -> Result<Space> {
    let copy = c.path(host, name);
    let report: serde_json::Value = serde_json::from_str(&c.luna(&["du", "--json", &copy.display().to_string()])?.ok("luna du")?.out)?;
    let bytes = |key: &str| report[0][key].as_u64().with_context(|| format!("no '{key}' in {report}"));
    Ok(Space { exclusive: bytes("exclusive")?, shared: bytes("shared")? })
}

/// The kernel tells the daemon about a close in the background.
fn wait_for_close(c: &Cluster) -> Result {
    let mount = c.hosts[0].dir.display().to_string();
    let is_closed = || c.luna(&["disks", "--json", &mount]).is_ok_and(|out| out.code == 0 && !out.out.contains("host-a"));
    wait_until("the image has no writer", Duration::from_mins(1), is_closed)
}

/// The kernel asks for at most 4 GiB at a time, so this copy takes several calls.
#[test]
fn cp_shares_the_blocks() -> Result {
    const SIZE: u64 = 5 << 30;
    // the third range crosses the end of the first call
    const WRITTEN: [u64; 4] = [0, 1 << 30, (4 << 30) - MIB / 2, SIZE - MIB];
    let c = Cluster::with("cp", Setup { hosts: 2, bytes: 12 << 30, ..Setup::default() })?;
    let content = |offset: u64| io::Aligned::pattern(MIB as usize, offset / 4096 + 1);
    let image = io::direct(&c.path(0, "image"))?;
    fallocate(&image, FallocateFlags::empty(), 0, SIZE)?;
    WRITTEN.iter().try_for_each(|offset| image.write_all_at(content(*offset).bytes(), *offset))?;
    drop(image);
    wait_for_close(&c)?;
    let change_time = || fs::metadata(c.path(1, "image")).map(|metadata| (metadata.ctime(), metadata.ctime_nsec()));
    let changed_before = change_time()?;

    let spaces = thread::scope(|scope| -> Result<[Space; 2]> {
        let remote = scope.spawn(|| cp(&c, 1, "b"));
        Ok([cp(&c, 0, "a")?, remote.join().expect("cp runs")?])
    })?;
    for space in spaces {
        ensure!(space.exclusive < MIB && space.shared >= 4 * MIB, "the copy is not a clone: {space:?}");
    }
    ensure!(change_time()? == changed_before, "cp has changed the ctime of its source");

    io::direct(&c.path(0, "image"))?.write_all_at(content(4096).bytes(), WRITTEN[1])?;
    for (host, name) in [(0, "b"), (1, "a")] {
        let copy = fs::File::open(c.path(host, name))?;
        ensure!(copy.metadata()?.len() == SIZE, "{name} has {} bytes", copy.metadata()?.len());
        let mut found = vec![0; MIB as usize];
        for offset in WRITTEN {
            copy.read_exact_at(&mut found, offset)?;
            ensure!(found == content(offset).bytes(), "{name} has other data at {offset}");
        }
        copy.read_exact_at(&mut found, 2 << 30)?;
        ensure!(luna_format::block::is_zero(&found), "{name} has data in a range that was never written");
    }
    c.finish()
}

/// A clone would turn all further writes of a running VM into copy-on-write.
#[test]
fn cp_copies_the_data_of_an_image_that_is_being_written() -> Result {
    let c = Cluster::with("cp-busy", Setup { hosts: 2, bytes: 2 << 30, ..Setup::default() })?;
    let content = io::Aligned::pattern(16 * MIB as usize, 1);
    let image = io::direct(&c.path(0, "image"))?;
    image.write_all_at(content.bytes(), 0)?;
    let stop = AtomicBool::new(false);
    thread::scope(|scope| -> Result {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) && image.write_all_at(&content.bytes()[..4096], 0).is_ok() {
                thread::sleep(Duration::from_millis(5));
            }
        });
        let checked = (|| -> Result {
            let local = cp(&c, 0, "local")?;
            ensure!(local.shared == 0 && local.exclusive >= 16 * MIB, "cloned on the host of the writer: {local:?}");
            // Other hosts notice a writer only after its host has pinned the lock, which it checks once a second.
            let is_copied = || fs::remove_file(c.path(1, "remote")).is_ok() && cp(&c, 1, "remote").is_ok_and(|space| space.shared == 0);
            fs::write(c.path(1, "remote"), "")?;
            wait_until("another host copies the data", Duration::from_mins(1), is_copied)
        })();
        stop.store(true, Ordering::Relaxed);
        checked
    })?;
    for name in ["local", "remote"] {
        ensure!(fs::read(c.path(1, name))? == content.bytes(), "{name} has other data");
    }
    drop(image);
    c.finish()
}

#[test]
fn cp_leaves_an_image_its_space_if_its_vm_is_idle_or_no_copy_would_fit() -> Result {
    let c = Cluster::with("cp-thick", Setup { hosts: 2, bytes: 1 << 30, slots: 4, ..Setup::default() })?;
    let mount = c.hosts[1].dir.display().to_string();
    let image = io::direct(&c.path(0, "image"))?;
    fallocate(&image, FallocateFlags::empty(), 0, 32 * MIB)?;
    let is_reported = || c.luna(&["disks", "--json", &mount]).is_ok_and(|out| out.out.contains("host-a"));
    wait_until("the other host knows the writer", Duration::from_mins(1), is_reported)?;
    let copy = cp(&c, 1, "copy")?;
    ensure!(copy.shared == 0, "the image of an idle VM was cloned: {copy:?}");
    drop(image);
    wait_for_close(&c)?;

    let free = rustix::fs::statvfs(&c.hosts[0].dir)?;
    fallocate(fs::File::create(c.path(0, "filler"))?, FallocateFlags::empty(), 0, free.f_bavail * free.f_frsize - 16 * MIB)?;
    // The copy may fail, unless it leaves out the blocks that were never written.
    let _ = cp(&c, 0, "too large");
    let source = space(&c, 0, "image")?;
    ensure!(source.shared == 0, "the image can no longer be overwritten: {source:?}");
    c.finish()
}

#[test]
fn cp_copies_the_data_of_small_files_and_into_another_quota() -> Result {
    let c = Cluster::with("cp-quota", Setup { hosts: 1, bytes: 2 << 30, ..Setup::default() })?;
    fs::create_dir(c.path(0, "tenant"))?;
    c.luna(&["quota", &c.path(0, "tenant").display().to_string(), "--size", "1G"])?.ok("luna quota")?;
    for (size, copy, is_clone) in [(15 * MIB, "small", false), (16 * MIB, "tenant/copy", false), (16 * MIB, "copy", true)] {
        fs::write(c.path(0, "image"), io::Aligned::pattern(size as usize, 1).bytes())?;
        // The size that decides is the one on the LUN.
        fs::File::open(c.path(0, "image"))?.sync_all()?;
        wait_for_close(&c)?;
        let space = cp(&c, 0, copy)?;
        ensure!((space.shared > 0) == is_clone, "{copy}: {space:?}");
    }
    c.finish()
}

/// Makes the system calls with which `cp` 9.7 copies a sparse file. Debian 12 has version 9.1, which reads and writes such files instead.
struct SparseCopy {
    source: fs::File,
    target: fs::File,
    position: u64,
    /// Later versions also punch each hole that they skip.
    punches_holes: bool,
}

impl SparseCopy {
    fn start(c: &Cluster, host: usize, name: &str) -> Result<Self> {
        let source = fs::File::open(c.path(host, "image"))?;
        let target = fs::File::create_new(c.path(host, name))?;
        Ok(Self { source, target, position: 0, punches_holes: false })
    }

    /// Copies the next range of data. Returns `false` if there is none.
    fn step(&mut self) -> Result<bool> {
        let start = match seek(&self.source, SeekFrom::Data(self.position)) {
            Err(Errno::NXIO) => return Ok(false),
            found => found?,
        };
        let end = seek(&self.source, SeekFrom::Hole(start))?;
        self.skip_to(start)?;
        self.copy(start..end)?;
        Ok(true)
    }

    fn copy(&mut self, range: Range<u64>) -> Result {
        self.position = range.start;
        while self.position < range.end {
            let left = (range.end - self.position) as usize;
            let mut from = self.position;
            let copied = copy_file_range(&self.source, Some(&mut from), &self.target, Some(&mut self.position), left)?;
            ensure!(copied > 0, "the source ends at {from}");
        }
        Ok(())
    }

    fn skip_to(&self, offset: u64) -> Result {
        if self.punches_holes && offset > self.position {
            punch(&self.target, self.position..offset)?;
        }
        Ok(())
    }

    fn finish(mut self) -> Result {
        while self.step()? {}
        let size = self.source.metadata()?.len();
        if self.position < size {
            self.target.set_len(size)?;
        }
        self.skip_to(size)
    }
}

fn punch(file: &fs::File, range: Range<u64>) -> Result {
    Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, range.start, range.end - range.start)?)
}

const THIN_BYTES: u64 = 16 * MIB;
const THIN_DATA: [Range<u64>; 4] = [MIB..2 * MIB, 4 * MIB..5 * MIB, 7 * MIB..8 * MIB, 10 * MIB..11 * MIB];

/// Creates `image` with data in these ranges, and returns its content.
fn thin_image(c: &Cluster, ranges: &[Range<u64>]) -> Result<Vec<u8>> {
    let image = fs::File::create(c.path(0, "image"))?;
    image.set_len(THIN_BYTES)?;
    for range in ranges {
        let len = (range.end - range.start) as usize;
        image.write_all_at(&io::Aligned::pattern(len.next_multiple_of(4096), range.start + 1).bytes()[..len], range.start)?;
    }
    drop(image);
    wait_for_close(c)?;
    Ok(fs::read(c.path(0, "image"))?)
}

#[test]
fn cp_clones_a_thin_image() -> Result {
    let c = Cluster::with("cp-thin", Setup { hosts: 2, bytes: 2 << 30, ..Setup::default() })?;
    // More extents than an inode holds, with data in the first block and in a partial last one.
    let scattered: Vec<_> = (0..200).map(|n| n * 8192..n * 8192 + 4096).chain(std::iter::once(THIN_BYTES..THIN_BYTES + 100)).collect();
    for (layout, ranges) in [("holes-at-both-ends", &THIN_DATA[..]), ("scattered", &scattered[..])] {
        let content = thin_image(&c, ranges)?;
        for (host, punches_holes) in [(0, false), (1, true)] {
            let name = format!("{layout}-{host}");
            SparseCopy { punches_holes, ..SparseCopy::start(&c, host, &name)? }.finish()?;
            let space = space(&c, host, &name)?;
            ensure!(space.exclusive < 64 << 10 && space.shared >= 200 * 4096, "{name} is not a clone: {space:?}");
            ensure!(fs::read(c.path(1 - host, &name))? == content, "{name} has other data");
        }
        fs::remove_file(c.path(0, "image"))?;
    }
    c.finish()
}

#[test]
fn cp_of_a_thin_image_shows_only_what_was_copied() -> Result {
    let c = Cluster::with("cp-part", Setup { hosts: 2, bytes: 2 << 30, ..Setup::default() })?;
    let content = thin_image(&c, &THIN_DATA)?;
    let check = |name: &str, size: u64, copied: &[Range<u64>]| -> Result {
        let mut expected = vec![0; size as usize];
        for range in copied.iter().map(|range| range.start as usize..range.end as usize) {
            expected[range.clone()].copy_from_slice(&content[range]);
        }
        ensure!(fs::read(c.path(1, name))? == expected, "{name} does not consist of {copied:?}");
        Ok(())
    };

    // The first call shows that these processes want only a part.
    for (name, range) in [("half", MIB..MIB + MIB / 2), ("second", 4 * MIB..5 * MIB), ("into-hole", MIB..3 * MIB)] {
        SparseCopy::start(&c, 0, name)?.copy(range.clone())?;
        ensure!(space(&c, 0, name)?.shared == 0, "{name} is a clone");
        check(name, range.end, &[range])?;
    }

    let mut killed = SparseCopy::start(&c, 0, "killed")?;
    killed.step()?;
    killed.step()?;
    ensure!(space(&c, 0, "killed")?.shared >= 4 * MIB, "the rest of the image is not hidden in the copy");
    check("killed", 5 * MIB, &THIN_DATA[..2])?;
    drop(killed);
    let is_freed = || fs::metadata(c.path(0, "killed")).is_ok_and(|metadata| metadata.blocks() * 512 <= 2 * MIB);
    wait_until("the last close has freed the hidden rest", Duration::from_mins(1), is_freed)?;

    // Hidden data is skipped by a call, and then by a new size that another host sets.
    let mut skipping = SparseCopy::start(&c, 0, "skipping")?;
    skipping.step()?;
    skipping.copy(THIN_DATA[2].clone())?;
    fs::File::options().write(true).open(c.path(1, "skipping"))?.set_len(THIN_BYTES)?;
    check("skipping", THIN_BYTES, &[THIN_DATA[0].clone(), THIN_DATA[2].clone()])?;
    drop(skipping);

    // The source changes ahead of the copy: a range is punched, a hole is filled, and a block is overwritten.
    let mut overtaken = SparseCopy::start(&c, 0, "overtaken")?;
    overtaken.step()?;
    let image = fs::File::options().write(true).open(c.path(1, "image"))?;
    punch(&image, THIN_DATA[1].clone())?;
    for offset in [9 * MIB, 10 * MIB + 4096] {
        image.write_all_at(&[7; 4096], offset)?;
    }
    drop(image);
    overtaken.finish()?;
    ensure!(fs::read(c.path(1, "overtaken"))? == fs::read(c.path(1, "image"))?, "the copy has old data of its source");
    c.finish()
}

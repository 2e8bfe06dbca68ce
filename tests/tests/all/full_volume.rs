//! A full volume of up to 8 TiB with thousands of allocation groups: allocations fail with ENOSPC, and freed space is found again.
//!
//! No assertion depends on time. A search that never ends exceeds the time limit of the test.

use anyhow::{Context, bail, ensure};
use luna_tests::{Cluster, Result, Setup, wait_until};
use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
};
use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::Path,
    time::Duration,
};

/// More groups of 1 GiB than the metadata cache has blocks (6,144): a search must end although it cannot keep all headers.
const BYTES: u64 = 8 << 40;

/// Too large for an inode.
fn small(byte: u8) -> Vec<u8> {
    vec![byte; 1 << 20]
}

/// Allocates all free space to one file. A request for more than there is gets nothing, so the chunks become smaller.
pub(crate) fn take_all(path: &Path) -> Result<File> {
    let f = File::create(path)?;
    let (mut at, mut chunk) = (0, BYTES);
    while chunk >= 4096 {
        match fallocate(&f, FallocateFlags::KEEP_SIZE, at, chunk) {
            Ok(()) => at += chunk,
            Err(Errno::NOSPC) => chunk = chunk / 2 / 4096 * 4096,
            Err(e) => bail!("{}: {e}", path.display()),
        }
    }
    Ok(f)
}

/// Whether a small file can be written. Any error except ENOSPC ends the test.
fn has_room(path: &Path) -> Result<bool> {
    let done = fs::write(path, small(7));
    let _ = fs::remove_file(path);
    match done {
        Ok(()) => Ok(true),
        Err(e) if e.raw_os_error() == Some(Errno::NOSPC.raw_os_error()) => Ok(false),
        Err(e) => Err(e.into()),
    }
}

fn runs_full(name: &str, hosts: usize, bytes: u64) -> Result {
    let c = Cluster::with(name, Setup { bytes, hosts, time_limit: Duration::from_secs(700), ..Setup::default() })?;
    for host in 0..hosts {
        fs::write(c.path(host, format!("small{host}")), small(1))?;
    }
    let rescue = c.rescue();
    let all = std::thread::scope(|s| {
        let take = |host| take_all(&c.path(host, format!("large{host}")));
        let threads: Vec<_> = (0..hosts).map(|host| s.spawn(move || take(host))).collect();
        threads.into_iter().map(|t| t.join().unwrap_or_else(|e| std::panic::resume_unwind(e))).collect::<Result<Vec<File>>>()
    })?;
    for _ in 0..20 {
        for host in 0..hosts {
            ensure!(!has_room(&c.path(host, format!("more{host}")))?, "host {host} found room on a full volume");
        }
    }
    // Space that one host frees can be allocated by another host.
    for host in 0..hosts {
        fs::remove_file(c.path(host, format!("small{host}")))?;
        let other = (host + 1) % hosts;
        let new = c.path(other, format!("new{host}"));
        wait_until("another host can use the freed space", Duration::from_secs(30), || fs::write(&new, small(2)).is_ok())?;
        ensure!(fs::read(&new)? == small(2), "the new file has a wrong content");
    }
    rescue.disarm();
    drop(all);
    c.finish()
}

#[test]
fn on_one_host() -> Result {
    runs_full("full1", 1, BYTES)
}

#[test]
fn on_three_hosts_at_once() -> Result {
    runs_full("full3", 3, 1 << 40)
}

#[test]
#[ignore = "combines the two tests above, for minutes: make test-release"]
fn on_three_hosts_with_more_groups_than_their_caches_hold() -> Result {
    runs_full("full3-large", 3, BYTES)
}

/// A host that joined, wrote and failed within seconds was never noticed by the thread that reads the free space, and its files seemed to use none.
#[test]
fn the_space_of_a_host_that_failed_soon_is_counted() -> Result {
    let mut c = Cluster::with("soon", Setup { hosts: 2, bytes: 4 << 30, ..Setup::default() })?;
    let disk = File::create(c.path(1, "disk"))?;
    fallocate(&disk, FallocateFlags::empty(), 0, 1 << 30)?;
    disk.sync_all()?;
    drop(disk);
    c.kill(1)?;
    let used = || rustix::fs::statvfs(c.path(0, "")).is_ok_and(|s| (s.f_blocks - s.f_bfree) * s.f_frsize >= 1 << 30);
    wait_until("the space of the failed host is known", Duration::from_mins(2), used)?;
    c.finish()
}

/// Takes all data blocks, and then all metadata blocks that new files can get.
fn exhaust(cluster: &Cluster, name: &str) -> Result {
    let is_full = |error: &std::io::Error| error.raw_os_error() == Some(libc::ENOSPC);
    if File::create(cluster.path(0, name)).is_ok() {
        take_all(&cluster.path(0, name))?;
    }
    for n in 0.. {
        match File::create(cluster.path(0, format!("{name}.{n}"))) {
            Ok(_) => {}
            Err(error) if is_full(&error) => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Discards every other block of this many pairs, and checks that exactly those read as zeroes.
fn discard_alternate_blocks(path: &Path, pairs: u64) -> Result {
    let image = File::options().write(true).open(path)?;
    for n in 0..pairs {
        let punched = fallocate(&image, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, n * 8192, 4096);
        punched.with_context(|| format!("discard {n} of {}", path.display()))?;
    }
    let content = fs::read(path)?;
    let is_right = |pair: &[u8]| pair[..4096] == [0; 4096] && pair[4096..] == [1; 4096];
    ensure!(content.chunks(8192).take(pairs as usize).all(is_right), "{} has a wrong content", path.display());
    Ok(())
}

#[test]
fn giving_space_back_needs_no_space() -> Result {
    let cluster = Cluster::with("give-back", Setup { hosts: 1, slots: 2, bytes: 128 << 20, ..Setup::default() })?;
    let path = |name: &str| cluster.path(0, name);
    for (name, mib) in [("shared.raw", 16), ("plain.raw", 16), ("cut.raw", 16), ("deleted.raw", 16)] {
        fs::write(path(name), vec![1; mib << 20])?;
    }
    discard_alternate_blocks(&path("cut.raw"), 500)?;
    for name in ["shared.raw", "cut.raw", "deleted.raw"] {
        cluster.luna(&["snapshot", &path(name).to_string_lossy(), "--name", "old"])?.ok("the snapshot")?;
    }
    // Their entries stay in the orphan directory until they are closed.
    let open_files = (0..200).map(|n| File::create(path(&format!("open{n}")))).collect::<std::io::Result<Vec<File>>>()?;
    exhaust(&cluster, "filler")?;

    discard_alternate_blocks(&path("shared.raw"), 500)?;
    discard_alternate_blocks(&path("plain.raw"), 500)?;
    ensure!(fs::metadata(path("plain.raw"))?.blocks() * 512 < 15 << 20, "the discards have freed nothing");
    exhaust(&cluster, "second-filler")?;

    File::options().write(true).open(path("cut.raw"))?.set_len(8192).context("the truncation of an image with a snapshot")?;
    for n in 0..open_files.len() {
        fs::remove_file(path(&format!("open{n}"))).with_context(|| format!("the deletion of open file {n}"))?;
    }
    let free_bytes = || rustix::fs::statvfs(path("")).map_or(0, |space| space.f_bavail * space.f_frsize);
    for (names, bytes) in
        [(&["deleted.raw@old", "deleted.raw"][..], 15 << 20), (&["cut.raw@old"], 13 << 20), (&["shared.raw@old"], 1 << 20)]
    {
        let before = free_bytes();
        for name in names {
            fs::remove_file(path(name)).with_context(|| format!("the deletion of {name}"))?;
        }
        wait_until(&format!("the space of {names:?} is free"), Duration::from_mins(2), || free_bytes() >= before + bytes)?;
    }
    File::create(path("plain.raw")).context("the truncation to 0 bytes")?;
    drop(open_files);
    cluster.finish()
}

//! Sparse files: a hole uses no space, allocation is fast, and freed space returns to the LUN.

use anyhow::ensure;
use luna_tests::{Cluster, Kind, Result, Setup, io, tool};
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek, statvfs};
use std::{
    os::unix::fs::{FileExt, MetadataExt},
    time::{Duration, Instant},
};
use vmap::{Extent, MapMut};

const GIB: u64 = 1 << 30;

#[test]
fn a_terabyte_of_nothing() -> Result {
    let c = Cluster::new("thin")?;
    let free = |n: usize| statvfs(&c.hosts[n].dir).map(|v| v.f_bavail * v.f_frsize);
    let before = free(0)?;
    let f = io::direct(&c.path(0, "f"))?;
    f.set_len(1 << 40)?;
    ensure!(f.metadata()?.blocks() == 0, "an empty terabyte takes {} sectors", f.metadata()?.blocks());
    io::expect_zero(&f, (1 << 40) - (1 << 20), 1 << 20)?;
    ensure!(before - free(1)? <= 4 << 20, "an empty terabyte costs {} bytes", before - free(1)?);
    // One block near the end of the file.
    let at = (1 << 40) - 4096;
    f.write_all_at(io::Aligned::pattern(4096, 1).bytes(), at)?;
    let g = io::direct(&c.path(1, "f"))?;
    io::expect(&g, at, 4096, 1, "another host")?;
    io::expect_zero(&g, 1 << 39, 1 << 20)?;
    // SEEK_DATA and SEEK_HOLE work on every host.
    ensure!(seek(&g, SeekFrom::Data(0))? >= at - (64 << 20), "the data is not where it was written");
    ensure!(seek(&g, SeekFrom::Hole(at))? == 1 << 40, "the hole after the data");
    ensure!(seek(&g, SeekFrom::Data(1 << 40)).is_err(), "SEEK_DATA behind the end must fail");
    drop((f, g));
    c.finish()
}

#[test]
fn a_hundred_gigabytes_at_once() -> Result {
    let c = Cluster::with("fat", Setup { bytes: 200 << 30, ..Setup::default() })?;
    let f = io::direct(&c.path(0, "f"))?;
    let begin = Instant::now();
    fallocate(&f, FallocateFlags::empty(), 0, 100 << 30)?;
    let took = begin.elapsed();
    // The limit is generous, because the machine may be loaded. Writing 100 GiB would take longer.
    ensure!(took < Duration::from_secs(10), "fallocate of 100 GiB took {took:?}");
    let meta = std::fs::metadata(c.path(1, "f"))?;
    ensure!(
        meta.len() == 100 << 30 && meta.blocks() >= (100 << 30) / 512,
        "another host sees {} bytes in {} sectors",
        meta.len(),
        meta.blocks()
    );
    let g = io::direct(&c.path(2, "f"))?;
    for n in 0..20u64 {
        let at = n * (5 << 30) + 8192;
        io::expect_zero(&g, at, 8192)?;
        g.write_all_at(io::Aligned::pattern(4096, n).bytes(), at)?;
        io::expect(&f, at, 4096, n, "the host that allocated it")?;
        io::expect_zero(&f, at + 4096, 4096)?;
    }
    let on_lun = std::fs::metadata(c.lun_file())?.blocks() * 512;
    ensure!(on_lun < 4 << 30, "the LUN file itself takes {on_lun} bytes after a fallocate");
    drop((f, g));
    std::fs::remove_file(c.path(1, "f"))?;
    c.finish()
}

#[test]
fn freed_space_returns_to_the_lun() -> Result {
    let c = Cluster::with("trim", Setup { kind: Kind::Luna, options: "discard", ..Setup::default() })?;
    let lun = || std::fs::metadata(c.lun_file()).map(|m| m.blocks() * 512);
    let f = io::direct(&c.path(0, "f"))?;
    let chunk = io::Aligned::pattern(4 << 20, 5);
    for n in 0..64 {
        f.write_all_at(chunk.bytes(), n * (4 << 20))?;
    }
    f.sync_all()?;
    let full = lun()?;
    ensure!(full > 256 << 20, "256 MiB were written, the LUN file takes {full} bytes");
    // A hole in the middle, made on another host.
    let g = io::direct(&c.path(1, "f"))?;
    fallocate(&g, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 64 << 20, 128 << 20)?;
    g.sync_all()?;
    io::expect_zero(&f, 64 << 20, 1 << 20)?;
    io::expect(&f, 60 << 20, 4 << 20, 5, "in front of the hole")?;
    io::expect(&f, 192 << 20, 4 << 20, 5, "behind the hole")?;
    let taken = f.metadata()?.blocks() * 512;
    ensure!(taken <= 144 << 20, "with 128 MiB punched out of 256 the file still takes {} MiB", taken >> 20);
    luna_tests::wait_until("the hole returns to the LUN", Duration::from_secs(20), || lun().is_ok_and(|now| now + (100 << 20) < full))?;
    drop((f, g));
    std::fs::remove_file(c.path(2, "f"))?;
    luna_tests::wait_until("the file returns to the LUN", Duration::from_secs(30), || lun().is_ok_and(|now| now + (200 << 20) < full))?;
    c.finish()
}

#[test]
fn ranges_of_every_kind() -> Result {
    let c = Cluster::new("ranges")?;
    let f = io::buffered(&c.path(0, "f"))?;
    let g = io::buffered(&c.path(1, "f"))?;
    f.write_all_at(io::Aligned::pattern(1 << 20, 9).bytes(), 0)?;
    // Allocated behind the end, without a change of the size.
    fallocate(&f, FallocateFlags::KEEP_SIZE, 1 << 20, 1 << 20)?;
    ensure!(g.metadata()?.len() == 1 << 20, "keep size changed the size");
    ensure!(g.metadata()?.blocks() * 512 >= 2 << 20, "nothing was allocated behind the end");
    // Ranges that are not aligned.
    fallocate(&g, FallocateFlags::ZERO_RANGE, 1000, 10_000)?;
    fallocate(&g, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 500_001, 70_000)?;
    let mut want = io::Aligned::pattern(1 << 20, 9);
    want.bytes_mut()[1000..11_000].fill(0);
    want.bytes_mut()[500_001..570_001].fill(0);
    let mut got = vec![0; 1 << 20];
    f.read_exact_at(&mut got, 0)?;
    ensure!(got == want.bytes(), "zero range or hole with odd edges");
    // Unsupported operations must fail.
    ensure!(fallocate(&f, FallocateFlags::COLLAPSE_RANGE, 0, 4096).is_err(), "collapse range is not supported");
    drop((f, g));
    c.finish()
}

/// `tar --sparse` takes a file that uses no space for a hole, and reads nothing. Small files are in their inodes; appended data and mapped
/// pages may be in memory only.
#[test]
fn programs_for_sparse_files_find_all_data() -> Result {
    let c = Cluster::with("archive", Setup { hosts: 2, ..Setup::default() })?;
    let dir = c.path(0, "d");
    std::fs::create_dir(&dir)?;
    for len in [1, 100, 512, 600, 1500, 3840, 3841, 5000] {
        let small = io::Aligned::pattern(len, len as u64);
        std::fs::write(dir.join(format!("{len}")), small.bytes())?;
        // a larger one, with a hole behind the data
        std::fs::write(dir.join(format!("{len}-hole")), small.bytes())?;
        io::buffered(&dir.join(format!("{len}-hole")))?.set_len(300_000)?;
    }
    let log = io::buffered(&dir.join("log"))?;
    for host in [0, 1] {
        for n in 0..3 {
            log.write_all_at(io::Aligned::pattern(2000, n).bytes(), n * 2000 + host as u64 * 6000)?;
        }
        let mapped = io::buffered(&dir.join(format!("mapped{host}")))?;
        mapped.set_len(1 << 20)?;
        ensure!(mapped.metadata()?.blocks() == 0, "a hole takes space");
        let mut map: MapMut = MapMut::with_options().len(Extent::Exact(1 << 20)).map(&mapped).map_err(std::io::Error::other)?;
        map[70_000..70_100].fill(5);
        let (from, archive, to) = (c.path(host, "d"), c.dir.join(format!("{host}.tar")), c.dir.join(format!("from{host}")));
        std::fs::create_dir(&to)?;
        let [from, archive, to] = [from, archive, to].map(|path| path.display().to_string());
        tool("tar", &["-C", &from, "-Scf", &archive, "."])?;
        tool("tar", &["-C", &to, "-xf", &archive])?;
        tool("diff", &["-r", &from, &to])?;
        tool("cp", &["-r", "--sparse=auto", &from, &format!("{to}/copy")])?;
        tool("diff", &["-r", &from, &format!("{to}/copy")])?;
        let sizes = std::fs::read_dir(&from)?.map(|e| e?.metadata()).collect::<std::io::Result<Vec<_>>>()?;
        ensure!(sizes.iter().all(|m| m.blocks() > 0), "a file with data takes no space");
        drop(map);
    }
    drop(log);
    c.finish()
}

/// `fallocate -z` reserves the range, as without `-z`, also in a file that has no blocks.
#[test]
fn a_zeroed_range_has_its_space() -> Result {
    let c = Cluster::with("zeroed", Setup { hosts: 2, ..Setup::default() })?;
    for (name, content) in [("empty", ""), ("small", "0123456789")] {
        std::fs::write(c.path(0, name), content)?;
        fallocate(&io::buffered(&c.path(0, name))?, FallocateFlags::ZERO_RANGE, 5, 64 << 20)?;
        let meta = std::fs::metadata(c.path(1, name))?;
        ensure!(meta.len() == 5 + (64 << 20) && meta.blocks() >= (64 << 20) / 512, "{name}: {} sectors", meta.blocks());
    }
    c.finish()
}

/// What was removed on a mount without `discard`, and what was on the LUN before the volume.
#[test]
fn free_space_is_given_back_on_request() -> Result {
    let mut c = Cluster::without_volume("giveback", Setup { bytes: 4 * GIB, ..Setup::default() })?;
    let old = std::fs::File::options().write(true).open(c.lun_file())?;
    (0..64).try_for_each(|n| old.write_all_at(&[1; 1 << 20], 3 * GIB + (n << 20)))?;
    c.luna(&["mkfs", &c.lun(), "--slots", "2", "--undelete", "off", "--force", "--yes"])?.ok("mkfs")?;
    for n in 0..2 {
        c.add_host()?;
        c.mount(n)?;
        for name in ["kept", "gone"] {
            let f = io::direct(&c.path(n, format!("{name}{n}")))?;
            f.write_all_at(io::Aligned::pattern(32 << 20, n as u64).bytes(), 0)?;
            f.sync_all()?;
        }
    }
    let taken = || std::fs::metadata(c.lun_file()).map(|m| m.blocks() * 512);
    (0..2).try_for_each(|n| std::fs::remove_file(c.path(n, format!("gone{n}"))))?;
    let (before, dir) = (taken()?, c.hosts[0].dir.display().to_string());
    let trim = || c.luna(&["trim", "--json", &dir])?.ok("luna trim");
    let said: serde_json::Value = serde_json::from_str(&trim()?.out)?;
    // Half of the disks, and the data from before, less some blocks that the hosts write meanwhile. The other host frees its file in the background.
    let is_given_back = || taken().is_ok_and(|now| now + (127 << 20) <= before);
    luna_tests::wait_until("the space is given back", std::time::Duration::from_secs(30), || {
        is_given_back() || trim().is_ok() && is_given_back()
    })?;
    ensure!(said["free_bytes"].as_u64().is_some_and(|n| (3 * GIB..4 * GIB).contains(&n)), "{said}");
    for n in 0..2 {
        io::expect(&io::direct(&c.path(1 - n, format!("kept{n}")))?, 0, 32 << 20, n as u64, "a disk that was kept")?;
        let f = io::direct(&c.path(n, format!("new{n}")))?;
        f.write_all_at(io::Aligned::pattern(32 << 20, 7).bytes(), 0)?;
        f.sync_all()?;
    }
    c.finish()
}

//! Power failures of the target under load. Data that was not flushed is lost, torn or kept. Then all hosts are killed. After a new
//! mount, every host must find all synced changes.
//!
//! More rounds: `LUNA_SEEDS=10 cargo nextest run -p luna-tests -F mounts power_cut`. Each round needs the time in which a mount waits for the
//! leases of the failed hosts.

use anyhow::{Context, bail, ensure};
use luna_tests::{Cluster, Kind, Result, Setup, io, load::HostPrograms, wait_until};
use rustix::fs::{FallocateFlags, copy_file_range, fallocate};
use rustix::process::Signal;
use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::Path,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

/// Number of blocks in the shared file.
const BLOCKS: u64 = 64;

/// One host overwrites blocks with O_DIRECT. Another host, which writes nothing, reads each block and syncs the file. From then on, the
/// block must survive.
fn relay(writer: &File, reader: &File, synced: &AtomicU64, stop: &AtomicBool) {
    for n in 1.. {
        let (data, at) = (io::Aligned::pattern(4096, n), (n % BLOCKS) * 4096);
        let mut seen = io::Aligned::new(4096);
        let done = writer
            .write_all_at(data.bytes(), at)
            .and_then(|()| reader.read_exact_at(seen.bytes_mut(), at))
            .and_then(|()| reader.sync_data());
        if stop.load(Ordering::SeqCst) || done.is_err() || seen.bytes() != data.bytes() {
            return;
        }
        synced.store(n, Ordering::SeqCst);
    }
}

/// Each block must have its last synced content or a newer one.
fn check_relay(path: &Path, synced: u64) -> Result {
    let got = fs::read(path)?;
    for (n, block) in (synced.saturating_sub(BLOCKS - 1).max(1)..=synced).map(|n| (n, &got[((n % BLOCKS) * 4096) as usize..][..4096])) {
        let newer = (n % BLOCKS == (synced + 1) % BLOCKS).then(|| io::Aligned::pattern(4096, synced + 1));
        let sector = |s: usize| s * 512..(s + 1) * 512;
        let old = io::Aligned::pattern(4096, n);
        let fits = |s: usize| {
            block[sector(s)] == old.bytes()[sector(s)] || newer.as_ref().is_some_and(|new| block[sector(s)] == new.bytes()[sector(s)])
        };
        ensure!((0..8).all(fits), "block {} lost write {n} of {synced}, which another host had read and synced", n % BLOCKS);
    }
    Ok(())
}

fn round(seed: u64) -> Result {
    let c = Cluster::with("power", Setup { kind: Kind::LunaVolatile, bytes: 1 << 30, slots: 4, ..Setup::default() })?;
    let programs = HostPrograms::new(&c)?;
    fs::write(c.path(0, "shared"), vec![0; BLOCKS as usize * 4096])?;
    let (writer, reader) = (io::direct(&c.path(0, "shared"))?, io::direct(&c.path(1, "shared"))?);
    writer.sync_all()?;
    let (relayed, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let said = programs.during(|| {
        std::thread::scope(|scope| -> Result<String> {
            let rescue = c.rescue();
            scope.spawn(|| relay(&writer, &reader, &relayed, &stop));
            wait_until("another host syncs blocks", Duration::from_secs(30), || relayed.load(Ordering::SeqCst) > 100)?;
            let said = c.server.as_ref().context("a server")?.power_cut(seed)?;
            // Programs with unflushed data must stop by themselves. The others may continue until their hosts are killed.
            (0..3).try_for_each(|n| c.signal(n, Signal::KILL))?;
            stop.store(true, Ordering::SeqCst);
            rescue.disarm();
            Ok(said)
        })
    })?;
    drop((writer, reader));
    println!("seed {seed}: {said}; {:?} synced steps, {} blocks synced by another host", programs.counts(), relayed.load(Ordering::SeqCst));
    (0..3).try_for_each(|n| c.remove_mount(n))?;
    c.mount(2)?;
    programs.check_on(2)?;
    check_relay(&c.path(2, "shared"), relayed.load(Ordering::SeqCst))?;
    c.finish()
}

#[test]
fn synced_data_survives_a_power_cut_of_the_target() -> Result {
    let seeds = std::env::var("LUNA_SEEDS").ok().and_then(|s| s.parse().ok()).unwrap_or(1);
    (1..=seeds).try_for_each(round)
}

/// A cluster of three hosts, each with its own file of one block, and the data that is written there later.
fn with_files(name: &str) -> Result<(Cluster, Vec<File>, io::Aligned)> {
    let c = Cluster::with(name, Setup { kind: Kind::LunaVolatile, ..Setup::default() })?;
    let files = (0..3).map(|n| io::direct(&c.path(n, format!("f{n}")))).collect::<Result<Vec<_>>>()?;
    for file in &files {
        file.write_all_at(io::Aligned::pattern(1 << 20, 1).bytes(), 0)?;
        file.sync_all()?;
    }
    Ok((c, files, io::Aligned::pattern(1 << 20, 2)))
}

/// The disk of the target fails once, and the target tells one host. All hosts that have written must get an error, and the third one goes on.
#[test]
fn data_that_the_target_cannot_store_is_an_error_on_every_host() -> Result {
    // A background flush may store the data before the failure. Then fsync rightly succeeds, and the attempt proves nothing.
    for _ in 0..10 {
        if failed_flush_reaches_both_writers()? {
            return Ok(());
        }
    }
    bail!("the failed flush was never reported to both hosts that had written")
}

/// Fails one flush after two hosts have written. Returns whether both got an error from fsync. A host that got none must have its data.
fn failed_flush_reaches_both_writers() -> Result<bool> {
    let (c, files, new) = with_files("refused")?;
    (0..2).try_for_each(|n| files[n].write_all_at(new.bytes(), 0))?;
    c.server.as_ref().context("a server")?.control("fail-flush 1")?;
    let synced: Vec<bool> = (0..2).map(|n| files[n].sync_all().is_ok()).collect();
    files[2].write_all_at(new.bytes(), 0)?;
    files[2].sync_all()?;
    for n in (0..2).filter(|n| synced[*n]) {
        // the background may have flushed it before the failure
        io::expect(&io::direct(&c.path(2, format!("f{n}")))?, 0, 1 << 20, 2, "data that was synced")?;
    }
    println!("fsync succeeded, by host: {synced:?}");
    drop(files);
    c.discard();
    Ok(!synced.contains(&true))
}

/// A host that has only opened the file syncs it after a power cut. It has nothing unflushed, so its own flush succeeds.
#[test]
fn an_fsync_notices_that_data_of_another_host_is_lost() -> Result {
    let (c, files, new) = with_files("others")?;
    let reader = File::open(c.path(1, "f0"))?;
    files[0].write_all_at(new.bytes(), 0)?;
    c.server.as_ref().context("a server")?.power_cut(7)?;
    if reader.sync_all().is_ok() {
        io::expect(&io::direct(&c.path(1, "f0"))?, 0, 1 << 20, 2, "data that was synced")?;
    }
    drop((files, reader));
    c.discard();
    Ok(())
}

/// With the mount option `dirsync`, a name is durable when the call has returned.
#[test]
fn names_survive_a_power_cut_with_dirsync() -> Result {
    let mut c = Cluster::with("dirsync", Setup { kind: Kind::LunaVolatile, hosts: 2, options: "dirsync", ..Setup::default() })?;
    fs::create_dir(c.path(0, "old"))?;
    fs::rename(c.path(0, "old"), c.path(0, "dir"))?;
    drop(File::create(c.path(0, "dir/new"))?);
    c.server.as_ref().context("a server")?.power_cut(7)?;
    c.kill(0)?;
    // the other host replays the journal first
    let names: Vec<_> = fs::read_dir(c.path(1, "dir"))?.map(|entry| Ok(entry?.file_name())).collect::<Result<_>>()?;
    ensure!(names == ["new"] && !c.path(1, "old").exists(), "{names:?}");
    c.discard();
    Ok(())
}

/// A change of the file `path`, whose first 16 KiB are ones, and the same change of a copy in memory.
type Change = fn(&Path, &mut Vec<u8>) -> Result;

fn write_twos(file: &File, model: &mut Vec<u8>, offset: usize, len: usize) -> Result {
    let mut data = io::Aligned::new(len);
    data.bytes_mut().fill(2);
    model.resize(model.len().max(offset + len), 0);
    model[offset..offset + len].fill(2);
    Ok(file.write_all_at(data.bytes(), offset as u64)?)
}

const CHANGES: [(&str, Change); 8] = [
    ("direct write into a hole", |path, model| write_twos(&io::direct(path)?, model, 1 << 19, 1 << 16)),
    ("direct overwrite", |path, model| write_twos(&io::direct(path)?, model, 0, 16384)),
    ("buffered, unaligned write", |path, model| write_twos(&io::buffered(path)?, model, 100, 16000)),
    ("append", |path, model| write_twos(&io::buffered(path)?, model, 1 << 20, 100)),
    ("hole", |path, model| {
        model[100..12388].fill(0);
        Ok(fallocate(io::buffered(path)?, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 100, 12288)?)
    }),
    ("truncation", |path, model| {
        model.truncate(5000);
        Ok(io::buffered(path)?.set_len(5000)?)
    }),
    ("copy_file_range", |path, model| {
        model.copy_within(..16384, 1 << 19);
        let file = io::buffered(path)?;
        ensure!(copy_file_range(&file, Some(&mut 0), &file, Some(&mut (1 << 19)), 16384)? == 16384);
        Ok(())
    }),
    ("replacement by rename", |path, model| {
        *model = b"new".to_vec();
        fs::write(path.with_extension("new"), &model)?;
        Ok(fs::rename(path.with_extension("new"), path)?)
    }),
];

/// Each change is the last one before a power cut, because a later one would make it durable too.
#[test]
fn every_change_survives_a_power_cut_with_sync() -> Result {
    let cluster = Cluster::with("sync", Setup { kind: Kind::LunaVolatile, hosts: 2, options: "sync", ..Setup::default() })?;
    let mut lost = Vec::new();
    for (seed, (name, change)) in (1..).zip(CHANGES) {
        let file = io::buffered(&cluster.path(0, name))?;
        let mut model = vec![1; 16384];
        file.write_all_at(&model, 0)?;
        model.resize(1 << 20, 0);
        file.set_len(1 << 20)?;
        file.sync_all()?;
        drop(file);
        change(&cluster.path(0, name), &mut model)?;
        cluster.signal(0, Signal::KILL)?;
        cluster.server.as_ref().context("a server")?.power_cut(seed)?;
        cluster.remount(0)?;
        lost.extend((fs::read(cluster.path(0, name))? != model).then_some(name));
    }
    ensure!(lost.is_empty(), "lost: {lost:?}");
    cluster.discard();
    Ok(())
}

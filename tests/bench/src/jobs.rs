//! `luna-bench jobs`: the round trips of whole jobs that would otherwise wait for one request at a time.
//!
//! The LUN is so slow that requests which were sent together are also in flight together, even on a busy machine. Invariant: each job checks
//! its result before its row is printed.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use luna_tests::aging::{GIB, MIB, wait_for_rest};
use luna_tests::io::{self, Aligned, direct};
use luna_tests::large::{LargeVolume, PAGE_BYTES, Shape, Traffic, read_pages, write_ranges};

use crate::large::{luna, select_binary, week_of_rewrites};
use crate::world;

const LATENCY: Duration = Duration::from_millis(20);
const DISK_MIB: u64 = 64;
const BLOCK_BYTES: u64 = 4096;
const INCREMENTAL_BACKUPS: u64 = 6;
const COMMITS: u64 = 512;
/// The extent maps of such an image fit into the smallest cache, but its leaves do not.
const AGED_GIB: u64 = 60;
const ROUNDS: u64 = 20;

/// What to measure.
#[derive(clap::Args)]
pub struct Plan {
    /// The `luna` binary to measure, which may be of an earlier release [default: $LUNA_BIN, or the one beside this program]
    #[arg(long, value_name = "FILE")]
    luna: Option<PathBuf>,
}

/// Prints the table.
pub fn run(plan: &Plan) -> Result<()> {
    select_binary(plan.luna.clone())?;
    let shape =
        Shape { volume_bytes: 4 * AGED_GIB * GIB, image_bytes: AGED_GIB * GIB, rewrites: week_of_rewrites(AGED_GIB), is_crowded: false };
    let volume = LargeVolume::with_options(&shape, "noautodefrag,cache=64M")?;
    volume.cluster.mount(0)?;
    println!("| job | round trips |\n|---|---|");
    println!("| restore after six incremental backups, on the volume, per MiB | {:.2} |", restore(&volume)?);
    println!("| `qemu-img convert` of a compressed image into a new disk, per MiB | {:.2} |", import(&volume)?);
    println!("| 16 concurrent writes of a container | {:.2} |", container(&volume)?);
    println!("| leaf reads in series for 32 first writes, beyond the cache | {:.2} |", first_writes(&volume)?);
    let [thin, snapshotted] = commits(&volume)?;
    println!("| commit of a log on a thin image | {thin:.2} |\n| commit of a log after a snapshot | {snapshotted:.2} |");
    println!("\nFor a read beside a database on a LUN with a volatile cache, run: make bench-san BENCH_SAN=--write-cache");
    volume.cluster.finish()
}

fn measure(volume: &LargeVolume, job: impl FnOnce() -> Result<()>) -> Result<Traffic> {
    wait_for_rest(&volume.cluster.hosts[0].dir)?;
    volume.meter.set_latency(LATENCY);
    volume.meter.reset();
    job()?;
    let traffic = volume.meter.traffic();
    volume.meter.set_latency(Duration::ZERO);
    Ok(traffic)
}

/// Writes a disk of which each 64 KiB can be compressed, and returns its content.
fn write_disk(path: &Path) -> Result<Vec<u8>> {
    let mut content = Vec::new();
    for cluster in 0..DISK_MIB * 16 {
        let mut start = [0; 1024];
        io::fill(&mut start, cluster);
        content.extend(start.repeat(64));
    }
    fs::write(path, &content)?;
    File::open(path)?.sync_all()?;
    Ok(content)
}

/// Runs rounds of concurrent transfers. `transfer` gets the number of each.
fn in_rounds(depth: u64, transfer: impl Fn(u64) -> std::io::Result<()> + Sync) -> Result<()> {
    let run_share = &|thread: u64| (0..ROUNDS).try_for_each(|round| transfer(round * depth + thread));
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..depth).map(|thread| scope.spawn(move || run_share(thread))).collect();
        threads.into_iter().try_for_each(|thread| Ok(thread.join().map_err(|_| anyhow!("a thread of the guest panicked"))??))
    })
}

fn restore(volume: &LargeVolume) -> Result<f64> {
    let directory = volume.cluster.path(0, "vm");
    let disk = directory.join("disk.raw");
    let repository = volume.cluster.dir.join("repository");
    [&directory, &repository].into_iter().try_for_each(fs::create_dir)?;
    luna(&["backup", "init"], &[&repository])?;
    write_disk(&disk)?;
    for day in 0..=INCREMENTAL_BACKUPS {
        write_ranges(&direct(&disk)?, PAGE_BYTES, DISK_MIB * MIB / PAGE_BYTES / 50, day)?;
        luna(&["backup", "run", "--to"], &[&repository, &directory])?;
    }
    let content = fs::read(&disk)?;
    // With the original in place, the restore would clone it.
    fs::remove_dir_all(&directory)?;
    let traffic = measure(volume, || luna(&["backup", "restore", "--into"], &[&volume.cluster.hosts[0].dir, &repository]))?;
    ensure!(fs::read(&disk)? == content, "the restored disk differs");
    Ok(traffic.round_trips as f64 / DISK_MIB as f64)
}

/// `qemu-img` has the cache mode and the order that Proxmox VE leaves it.
fn import(volume: &LargeVolume) -> Result<f64> {
    let raw = volume.cluster.dir.join("source.raw");
    let compressed = raw.with_extension("qcow2");
    let content = write_disk(&raw)?;
    world::run(Command::new("qemu-img").args(["convert", "-c", "-f", "raw", "-O", "qcow2"]).args([&raw, &compressed]))?;
    let path = volume.cluster.path(0, "imported.raw");
    let disk = File::create_new(&path)?;
    disk.set_len(DISK_MIB * MIB)?;
    let traffic = measure(volume, || {
        world::run(Command::new("qemu-img").args(["convert", "-n", "--target-is-zero", "-O", "raw"]).args([&compressed, &path]))?;
        Ok(disk.sync_all()?)
    })?;
    ensure!(fs::read(&path)? == content, "the imported disk differs");
    Ok(traffic.round_trips as f64 / DISK_MIB as f64)
}

/// The loop device is created as by Proxmox VE, and then gets the command of Luna's udev rule.
fn container(volume: &LargeVolume) -> Result<f64> {
    let path = volume.cluster.path(0, "container.raw");
    write_disk(&path)?;
    let name = world::run(Command::new("losetup").args(["--show", "--find"]).arg(&path))?.trim().to_owned();
    let device = direct(Path::new(&name));
    // The device now goes away with its last user.
    world::run(Command::new("losetup").args(["--detach", &name]))?;
    let device = device?;
    // It exits with 1, because the device has no Luna volume.
    Command::new(luna_tests::luna_bin()).args(["udev", &name]).output().context("cannot run luna udev")?;
    let page = Aligned::pattern(8192, 1);
    let traffic = measure(volume, || in_rounds(16, |number| device.write_all_at(page.bytes(), number * 65536)))?;
    io::expect(&direct(&path)?, 65536, 8192, 1, "the image of the container")?;
    Ok(traffic.round_trips as f64 / ROUNDS as f64)
}

fn first_writes(volume: &LargeVolume) -> Result<f64> {
    let image = direct(&volume.image)?;
    let block = Aligned::pattern(BLOCK_BYTES as usize, 1);
    image.write_all_at(block.bytes(), 0)?;
    read_pages(&image, 500 * AGED_GIB, 1)?;
    let offset = |number: u64| fastrand::Rng::with_seed(number).u64(..AGED_GIB * GIB / BLOCK_BYTES) * BLOCK_BYTES;
    let traffic = measure(volume, || in_rounds(32, |number| image.write_all_at(block.bytes(), offset(number))))?;
    io::expect(&image, offset(7), BLOCK_BYTES as usize, 1, "a first write")?;
    Ok(traffic.read_round_trips as f64 / ROUNDS as f64)
}

/// On a thin image, and after a snapshot.
fn commits(volume: &LargeVolume) -> Result<[f64; 2]> {
    let path = volume.cluster.path(0, "database.raw");
    write_disk(&path)?;
    let image = direct(&path)?;
    image.set_len(GIB)?;
    luna(&["snapshot", "--name", "before"], &[&path])?;
    let block = Aligned::pattern(BLOCK_BYTES as usize, 1);
    let log = |start: u64| -> Result<f64> {
        let commit = |number: u64| image.write_all_at(block.bytes(), start + number * BLOCK_BYTES).and_then(|()| image.sync_data());
        let traffic = measure(volume, || Ok((0..COMMITS).try_for_each(commit)?))?;
        (0..COMMITS).try_for_each(|number| io::expect(&image, start + number * BLOCK_BYTES, BLOCK_BYTES as usize, 1, "the log"))?;
        Ok(traffic.round_trips as f64 / COMMITS as f64)
    };
    Ok([log(GIB / 2)?, log(0)?])
}

//! What an I/O costs in the daemon, beside the bare LUN and the floor: a FUSE server that only forwards I/O, in batches.
//!
//! Each LUN is a loop device with direct I/O on a real disk. Unlike the latency of a simulated array, its latency takes no CPU time from the
//! daemon.
//!
//! Invariant: the bare LUN, the floor and the binaries take turns within each round. Only the lock times come from a separate mount,
//! because taking them slows the daemon down.

mod programs;
mod table;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::plan::Plan;
use crate::product::{self, Mount};
use crate::world::{self, World};
use programs::{Programs, Sample};
pub use table::Table;
use table::{Round, Row};

const LUN_MIB: u64 = 1024;
const IMAGES: usize = 8;
const IMAGE_MIB: u64 = 32;
const SHARED_IMAGE: &str = "shared";
const SHARED_IMAGE_MIB: u64 = 128;
/// Half of the blocks of the image. A second write to a block would be an overwrite.
const MAX_COPIES: u64 = (SHARED_IMAGE_MIB << 20) / 4096 / 2;
/// The blocks of a deleted snapshot are freed in the background, which must not count for the next row.
const FREEING_TIME: Duration = Duration::from_millis(500);
/// A disk varies more than memory, so each round of the plan is split into this many shorter ones.
const ROUND_SPLIT: u32 = 3;

struct Workload {
    title: &'static str,
    /// For the load generator.
    options: &'static str,
    images: usize,
    /// Whether Luna takes a snapshot first. The bare LUN and the floor overwrite.
    is_copy_on_write: bool,
}

const fn workload(title: &'static str, options: &'static str, images: usize) -> Workload {
    Workload { title, options, images, is_copy_on_write: false }
}

const WORKLOADS: [Workload; 8] = [
    workload("read, depth 1", "-d 1", 1),
    workload("overwrite, depth 1", "-w -d 1", 1),
    workload("read, depth 32", "-d 32", 1),
    workload("overwrite, depth 32", "-w -d 32", 1),
    workload("read, 8 images, depth 32", "-d 32", IMAGES),
    workload("overwrite, 8 images, depth 32", "-w -d 32", IMAGES),
    workload("1 MiB overwrite, depth 4", "-w -b 1024 -d 4", 1),
    Workload { is_copy_on_write: true, ..workload("copy-on-write, depth 32", "-w -d 32", 1) },
];

/// A volume of one binary, and its figures.
struct Volume {
    name: String,
    lun: String,
    options: Option<String>,
    mount: Mount,
    rows: Vec<Row>,
}

struct Bench {
    world: World,
    programs: Programs,
    sample_ms: u128,
}

/// Measures all workloads, and returns one table for each binary.
pub fn measure(plan: &Plan) -> anyhow::Result<Vec<Table>> {
    let world = World::new(&plan.disk)?;
    let programs = Programs::compile(&world)?;
    let mut bench = Bench { world, programs, sample_ms: (plan.time / ROUND_SPLIT).as_millis() };
    let device = bench.create_lun("bare", IMAGES as u64 * IMAGE_MIB)?;
    let floor_dir = bench.world.folder("floor")?;
    let floor_pid = bench.programs.mount_floor(&mut bench.world, &device, IMAGE_MIB, &floor_dir)?;
    let bare_images = vec![device; IMAGES];
    let mut volumes = (0..plan.luna.len()).map(|build| bench.create_volume(plan, build)).collect::<anyhow::Result<Vec<_>>>()?;

    let rounds = plan.rounds * ROUND_SPLIT as usize;
    for round in 1..=rounds {
        eprintln!("data path: round {round}/{rounds}");
        for (index, workload) in WORKLOADS.iter().enumerate() {
            let bare = bench.sample(workload, &bare_images, "")?;
            let floor = bench.sample(workload, &images_in(&floor_dir), &format!("-p {floor_pid}"))?;
            for volume in &mut volumes {
                let luna = with_snapshot(workload, &volume.mount, || bench.sample_luna(workload, &volume.mount))?;
                volume.rows[index].rounds.push(Round { bare: bare.clone(), floor: floor.clone(), luna });
            }
        }
    }

    let mut tables = Vec::new();
    for mut volume in volumes {
        bench.measure_lock_times(&mut volume)?;
        let title = format!(
            "{} with {} on a loop device in {}; {rounds} rounds of {} ms. Times and context switches are per I/O.",
            volume.mount.binary.display(),
            volume.options.as_deref().unwrap_or("default options"),
            plan.disk.display(),
            bench.sample_ms
        );
        tables.push(Table { title, rows: volume.rows });
    }
    Ok(tables)
}

impl Bench {
    fn create_lun(&mut self, name: &str, mib: u64) -> anyhow::Result<PathBuf> {
        let file = self.world.dir.join(format!("{name}.img"));
        self.programs.create_filled(&file, mib)?;
        self.world.attach(&file)
    }

    fn create_volume(&mut self, plan: &Plan, build: usize) -> anyhow::Result<Volume> {
        let binary = &plan.luna[build];
        let name = format!("luna-{build}");
        let lun = self.create_lun(&name, LUN_MIB)?.display().to_string();
        world::run(Command::new(binary).args(["mkfs", &lun, "--slots", "2", "--force", "--yes"]))?;
        let options = plan.newest_options.clone().filter(|_| build + 1 == plan.luna.len());
        let mount = product::mount_with_options(&mut self.world, binary, &lun, &name, options.as_deref())?;
        for image in images_in(&mount.dir) {
            self.programs.create_filled(&image, IMAGE_MIB)?;
        }
        self.programs.create_filled(&mount.dir.join(SHARED_IMAGE), SHARED_IMAGE_MIB)?;
        let rows = WORKLOADS.iter().map(|workload| Row { title: workload.title, ..Row::default() }).collect();
        Ok(Volume { name, lun, options, mount, rows })
    }

    fn sample(&self, workload: &Workload, images: &[PathBuf], overrides: &str) -> anyhow::Result<Sample> {
        let options = format!("{} -s {IMAGE_MIB} -t {} {overrides}", workload.options, self.sample_ms);
        let sample = self.programs.load(&options, &images[..workload.images])?;
        // Luna flushes its LUN soon after a write. With the data of all earlier samples in the disk's cache, that would stall the next sample.
        std::fs::File::open(&images[0])?.sync_all()?;
        std::fs::File::create(self.world.dir.join("flush"))?.sync_all()?;
        Ok(sample)
    }

    fn sample_luna(&self, workload: &Workload, mount: &Mount) -> anyhow::Result<Sample> {
        let pid = mount.daemon;
        if workload.is_copy_on_write {
            self.sample(workload, &[mount.dir.join(SHARED_IMAGE)], &format!("-p {pid} -s {SHARED_IMAGE_MIB} -n {MAX_COPIES}"))
        } else {
            self.sample(workload, &images_in(&mount.dir), &format!("-p {pid}"))
        }
    }

    /// Mounts the volume again with a daemon that times its locks, and runs each workload once.
    fn measure_lock_times(&mut self, volume: &mut Volume) -> anyhow::Result<()> {
        volume.mount.unmount(&mut self.world)?;
        let mut command = Command::new(&volume.mount.binary);
        command.env("LUNA_LOCK_TIMES", "1");
        let name = format!("{}-timed", volume.name);
        let mount = product::mount_with_command(&mut self.world, command, &volume.lun, &name, volume.options.as_deref())?;
        // The first I/O on an image loads its extents.
        self.programs.load(&format!("-w -d 32 -s {IMAGE_MIB} -n 256"), &images_in(&mount.dir))?;
        for (workload, row) in WORKLOADS.iter().zip(&mut volume.rows) {
            row.shared_lock_us = with_snapshot(workload, &mount, || {
                let Some(before_ns) = shared_lock_ns(&mount)? else { return Ok(None) };
                let sample = self.sample_luna(workload, &mount)?;
                Ok(shared_lock_ns(&mount)?.map(|after_ns| (after_ns - before_ns) / sample.ios / 1e3))
            })?;
        }
        mount.unmount(&mut self.world).map(drop)
    }
}

fn images_in(dir: &Path) -> Vec<PathBuf> {
    (0..IMAGES).map(|index| dir.join(index.to_string())).collect()
}

/// Calls `measure`, with a new snapshot if the workload needs one.
fn with_snapshot<T>(workload: &Workload, mount: &Mount, measure: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
    if !workload.is_copy_on_write {
        return measure();
    }
    world::run(Command::new(&mount.binary).arg("snapshot").arg(mount.dir.join(SHARED_IMAGE)).args(["--name", "bench"]))?;
    let result = measure()?;
    std::fs::remove_file(mount.dir.join(format!("{SHARED_IMAGE}@bench")))?;
    std::thread::sleep(FREEING_TIME);
    Ok(result)
}

/// The status is read as untyped JSON, because the binary may be of another release.
fn shared_lock_ns(mount: &Mount) -> anyhow::Result<Option<f64>> {
    let output = world::run(Command::new(&mount.binary).args(["status", "--json"]).arg(&mount.dir))?;
    let status: serde_json::Value = serde_json::from_str(&output)?;
    Ok(status["counters"]["shared_lock_ns"].as_f64())
}

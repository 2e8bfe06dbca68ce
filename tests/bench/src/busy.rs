//! Random I/O on a LUN as fast as an all-flash array, on an idle host and while other processes keep all cores busy. Also counts how often an
//! idle mount wakes up.
//!
//! The simulated array runs at real-time priority, because a real one does not share the host's cores. Everything else is in one scheduling
//! group, which is the hard case for the daemon.
//!
//! Invariant: the bare LUN and the image files are measured in turns, in the same rounds.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::Context;

use crate::fio::{self, Job, Target, Task};
use crate::statistics::median;
use crate::world::{self, World};
use crate::{product, site};

const LUN_BYTES: u64 = 4 << 30;
/// A mount polls for a few seconds after it has joined the cluster.
const SETTLE_TIME: Duration = Duration::from_secs(4);
const IDLE_TIME: Duration = Duration::from_secs(4);

const JOBS: [Job; 4] = [
    fio::random("randread-1", "4 KiB random read, depth 1", false, 1),
    fio::random("randwrite-1", "4 KiB random write, depth 1", true, 1),
    fio::random("randread-16", "4 KiB random read, depth 16", false, 16),
    fio::random("randwrite-16", "4 KiB random write, depth 16", true, 16),
];

/// Settings of a run.
#[derive(Debug, clap::Args)]
pub struct Plan {
    /// Latency of the LUN in microseconds
    #[arg(long, value_name = "US", default_value_t = 200)]
    latency_us: u64,
    /// Numbers of busy processes per core
    #[arg(long, value_name = "COUNT", value_delimiter = ',', default_value = "0,2")]
    busy: Vec<usize>,
    /// Rounds; the table shows medians
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Duration of each measurement in milliseconds
    #[arg(long, default_value_t = 1000)]
    millis: u64,
    /// The `luna` binary to measure; several take turns [default: $LUNA_BIN, or the one beside this program]
    #[arg(long, value_name = "FILE")]
    luna: Vec<PathBuf>,
    /// Directory for the LUN files and the mount points
    #[arg(long, value_name = "DIR", default_value = "/dev/shm")]
    medium: PathBuf,
}

/// A process that computes until it is dropped.
struct BusyProcess(Child);

impl BusyProcess {
    fn start() -> anyhow::Result<Self> {
        let child = Command::new("setpriv").args(["--pdeathsig", "KILL", "sh", "-c", "while :; do :; done"]).spawn();
        child.map(Self).context("cannot start setpriv")
    }
}

impl Drop for BusyProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs the measurement and prints its table, with one column for each binary.
pub fn run(plan: &Plan) -> anyhow::Result<()> {
    let mut binaries = plan.luna.clone();
    if binaries.is_empty() {
        binaries.push(product::default_binary().context("no `luna` binary in the directory of this program; use --luna FILE")?);
    }
    let mut world = World::new(&plan.medium)?;
    let bare = start_array(&mut world, "bare", plan.latency_us)?;
    site::fill(&File::options().write(true).open(world.dir.join("bare.img"))?)?;
    let mut targets = vec![Target::Path(bare)];
    let mut mounts = Vec::new();
    for (index, binary) in binaries.iter().enumerate() {
        let name = format!("luna-{index}");
        let lun = start_array(&mut world, &name, plan.latency_us)?.display().to_string();
        product::mkfs(binary, &lun)?;
        let mount = product::mount(&mut world, binary, &lun, &name)?;
        let image = mount.dir.join("vm.raw");
        let file = File::create_new(&image)?;
        site::fill(&file)?;
        file.sync_all()?;
        targets.push(Target::Path(image));
        mounts.push(mount);
    }
    let rates = idle_wakeups_per_second(&mounts)?;

    let names: Vec<String> = binaries.iter().map(|binary| binary.display().to_string()).collect();
    println!("IOPS relative to a bare LUN of {} us ({})\n", plan.latency_us, world.awake());
    println!("| I/O | busy processes per core | bare LUN, IOPS | {} |\n|---|---|---|{}", names.join(" | "), "---|".repeat(names.len()));
    for per_core in &plan.busy {
        let _load = (0..per_core * world::cores()).map(|_| BusyProcess::start()).collect::<anyhow::Result<Vec<_>>>()?;
        print_rows(plan, *per_core, &targets)?;
    }
    let rates: Vec<String> = rates.iter().map(|rate| format!("{rate:.0}")).collect();
    println!("| wake-ups per second without I/O | 0 | | {} |", rates.join(" | "));
    mounts.iter().try_for_each(|mount| mount.unmount(&mut world).map(drop))
}

/// Returns the block device of a new LUN.
fn start_array(world: &mut World, name: &str, latency_us: u64) -> anyhow::Result<PathBuf> {
    let image = site::new_image(world, name, LUN_BYTES)?;
    let mut command = Command::new("chrt");
    command.args(["--fifo", "10"]).arg(std::env::current_exe()?).args(["door", "--delay-us", &latency_us.to_string()]);
    let file = site::start_door(world, &image.with_extension("door"), command.arg("--file").arg(&image))?;
    world.attach(&file)
}

/// Measures each job on each target. The first target is the bare LUN.
fn print_rows(plan: &Plan, per_core: usize, targets: &[Target]) -> anyhow::Result<()> {
    let tasks: Vec<Task> = JOBS.iter().flat_map(|job| targets.iter().map(|target| Task::new(*job, target.clone()))).collect();
    let mut samples = vec![Vec::new(); tasks.len()];
    for _ in 0..plan.rounds {
        let rates = fio::run(&tasks, Duration::from_millis(plan.millis))?;
        samples.iter_mut().zip(rates).for_each(|(of_task, rate)| of_task.extend(rate));
    }
    for (job, of_job) in JOBS.iter().zip(samples.chunks(targets.len())) {
        let bare = median(&of_job[0]).with_context(|| format!("{} has failed on the bare LUN", job.name))?;
        let ratio = |rates: &Vec<f64>| median(rates).map_or_else(|| "failed".to_owned(), |rate| format!("{:.2}", rate / bare));
        let ratios: Vec<String> = of_job[1..].iter().map(ratio).collect();
        println!("| {} | {per_core} | {bare:.0} | {} |", job.title, ratios.join(" | "));
    }
    Ok(())
}

fn idle_wakeups_per_second(mounts: &[product::Mount]) -> anyhow::Result<Vec<f64>> {
    let count = || mounts.iter().map(|mount| luna_tests::threads::of(mount.daemon.cast_signed())).collect::<anyhow::Result<Vec<_>>>();
    std::thread::sleep(SETTLE_TIME);
    let begun = Instant::now();
    let before = count()?;
    std::thread::sleep(IDLE_TIME);
    let after = count()?;
    let seconds = begun.elapsed().as_secs_f64();
    let rates = before.iter().zip(&after).map(|(before, after)| luna_tests::threads::wakeups_between(before, after) as f64 / seconds);
    Ok(rates.collect())
}

//! `luna-bench restores`: what a restore costs a share that has a latency.
//!
//! The share is a second volume, which is mounted anew before the restore. Invariant: the restored disk is compared before its row is printed.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use fastrand::Rng;
use luna_tests::aging::{GIB, MIB};

use crate::backups::{bytes_in, files_of_usr, luna_on, metered_volume, random_pages, rewrite, text};
use crate::large::select_binary;

const INCREMENTAL_BACKUPS: usize = 6;

/// What to measure.
#[derive(clap::Args)]
pub struct Plan {
    /// The data of the disks
    #[arg(long, value_name = "MIB", value_delimiter = ',', default_value = "100,1000", value_parser = clap::value_parser!(u64).range(8..=2048))]
    sizes: Vec<u64>,
    /// The latency of the share
    #[arg(long, value_name = "MS", default_value_t = 1)]
    latency: u64,
    /// The `luna` binary that makes the backups, such as that of an earlier release [default: the measured one]
    #[arg(long, value_name = "FILE")]
    backups_by: Option<PathBuf>,
    /// The `luna` binary to measure [default: $LUNA_BIN, or the one beside this program]
    #[arg(long, value_name = "FILE")]
    luna: Option<PathBuf>,
}

fn measure(plan: &Plan, mib: u64) -> Result<()> {
    let (volume, share) = (metered_volume()?, metered_volume()?);
    let (vm, repository) = (volume.cluster.path(0, "vm"), share.cluster.path(0, "repository"));
    fs::create_dir(&vm)?;
    fs::create_dir(&repository)?;
    let (path, content) = (vm.join("disk.raw"), files_of_usr(mib * MIB)?);
    fs::write(&path, &content)?;
    let mut rng = Rng::with_seed(1);
    for _ in 0..=INCREMENTAL_BACKUPS {
        let disk = File::options().write(true).open(&path)?;
        for blocks in random_pages(mib * MIB, &mut rng) {
            rewrite(&disk, blocks, &content, &mut rng)?;
        }
        let program = text(&plan.backups_by.clone().unwrap_or_else(luna_tests::luna_bin));
        luna_tests::tool(&program, &["backup", "run", &text(&vm), "--to", &text(&repository)])?;
    }
    let (expected, stored_bytes) = (fs::read(&path)?, bytes_in(&repository)?);
    // With the original in place, the restore would clone it.
    fs::remove_dir_all(&vm)?;
    share.cluster.umount(0)?;
    share.cluster.mount(0)?;
    share.meter.set_latency(Duration::from_millis(plan.latency));
    share.meter.reset();
    let start = Instant::now();
    luna_on(0, &["vm", "restore", &text(&repository), "--into", &text(&volume.cluster.hosts[0].dir)])?;
    let (seconds, traffic) = (start.elapsed().as_secs_f64(), share.meter.traffic());
    ensure!(fs::read(&path)? == expected, "the restored disk differs");
    println!(
        "| {mib} | {:.2} | {:.2} | {:.1} |",
        traffic.round_trips as f64 / mib as f64,
        traffic.read_bytes as f64 / stored_bytes,
        seconds * (GIB / MIB) as f64 / mib as f64
    );
    share.cluster.finish()?;
    volume.cluster.finish()
}

/// Prints the table.
pub fn run(plan: &Plan) -> Result<()> {
    select_binary(plan.luna.clone())?;
    println!("| MiB of data | round trips per MiB | MiB read per MiB stored | seconds per GiB |\n|---|---|---|---|");
    plan.sizes.iter().try_for_each(|mib| measure(plan, *mib))
}

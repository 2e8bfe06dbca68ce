//! `luna-bench backups`: the space and the time of backups, beside restic and `qemu-img`.
//!
//! The disks hold the files of this host's `/usr`. The share is a second volume whose LUN has a latency. Invariant: the last backup of each
//! case is compared with its disk before its row is printed.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use luna_tests::aging::workload::{Pattern, Year};
use luna_tests::aging::{GIB, MIB};
use luna_tests::large::{LargeVolume, Shape};
use luna_tests::{luna_bin, tool};
use serde_json::Value;

use crate::large::select_binary;

const LATENCY: Duration = Duration::from_millis(1);
const CLONES: u64 = 10;
const DAYS: usize = 35;
const BLOCK_BYTES: u64 = 4096;
const PAGE_BLOCKS: u64 = 4;

/// What to measure.
#[derive(clap::Args)]
pub struct Plan {
    /// The data of each disk
    #[arg(long, value_name = "MIB", default_value_t = 128, value_parser = clap::value_parser!(u64).range(8..=1024))]
    size: u64,
    /// The `luna` binary to measure, which may be of an earlier release [default: $LUNA_BIN, or the one beside this program]
    #[arg(long, value_name = "FILE")]
    luna: Option<PathBuf>,
}

struct Site {
    volume: LargeVolume,
    share: LargeVolume,
    /// That of a disk.
    content: Vec<u8>,
    rng: Rng,
}

/// A volume whose LUN has a meter.
pub(crate) fn metered_volume() -> Result<LargeVolume> {
    let volume = LargeVolume::generate(&Shape { volume_bytes: 64 * GIB, image_bytes: MIB, rewrites: vec![0], is_crowded: false })?;
    volume.cluster.mount(0)?;
    Ok(volume)
}

/// The files of an operating system, each from a block boundary on.
pub(crate) fn files_of_usr(bytes: u64) -> Result<Vec<u8>> {
    let listing = tool("find", &["/usr", "-type", "f", "-size", &format!("-{}c", bytes / 20)])?;
    let mut paths = Vec::from_iter(listing.lines());
    paths.sort_unstable();
    // A file system keeps the files of a directory together.
    let mut directories = Vec::from_iter(paths.chunk_by(|one, next| Path::new(one).parent() == Path::new(next).parent()));
    Rng::with_seed(1).shuffle(&mut directories);
    let mut content = Vec::new();
    for path in directories.into_iter().flatten() {
        content.extend(fs::read(path)?);
        content.resize(content.len().next_multiple_of(BLOCK_BYTES as usize), 0);
        if content.len() as u64 >= bytes {
            break;
        }
    }
    ensure!(content.len() as u64 >= bytes, "/usr has too few files; choose a smaller size");
    content.truncate(bytes as usize);
    Ok(content)
}

/// Runs `luna` with its clock some days ahead, and returns its output.
pub(crate) fn luna_on(day: usize, arguments: &[&str]) -> Result<String> {
    let clock = ["NO_FAKE_STAT=1", "DONT_FAKE_MONOTONIC=1", "faketime", "-m", "-f", &format!("+{day}d"), &text(&luna_bin())];
    tool("env", &[&clock, arguments].concat())
}

pub(crate) fn text(path: &Path) -> String {
    path.display().to_string()
}

fn restic(repository: &Path, arguments: &[&str]) -> Result<()> {
    let mut command = Command::new("restic");
    command.args(["--quiet", "--no-cache", "--repo"]).arg(repository).args(arguments).env("RESTIC_PASSWORD", "benchmark");
    let status = command.stdout(Stdio::null()).status().context("cannot run restic; install it")?;
    ensure!(status.success(), "restic {} has failed", arguments[0]);
    Ok(())
}

/// A file with several names counts once.
pub(crate) fn bytes_in(directory: &Path) -> Result<f64> {
    Ok(tool("du", &["-sb", &text(directory)])?.split('\t').next().unwrap_or_default().parse()?)
}

/// The time that `work` takes, and the CPU time of the processes that it runs, in seconds.
fn timed(work: impl FnOnce() -> Result<()>) -> Result<(f64, f64)> {
    let cpu_seconds = || crate::cpu::reaped_seconds(std::process::id());
    let before = cpu_seconds();
    let start = Instant::now();
    work()?;
    Ok((start.elapsed().as_secs_f64(), cpu_seconds() - before))
}

/// Gives a range of blocks other real content. It comes from an odd offset, so that it equals no other block.
pub(crate) fn rewrite(disk: &File, blocks: std::ops::Range<u64>, content: &[u8], rng: &mut Rng) -> Result<()> {
    let length = ((blocks.end - blocks.start) * BLOCK_BYTES) as usize;
    let start = rng.usize(..content.len() - length - 1) | 1;
    Ok(disk.write_all_at(&content[start..start + length], blocks.start * BLOCK_BYTES)?)
}

/// 2% of a disk, in random pages of 16 KiB.
pub(crate) fn random_pages(disk_bytes: u64, rng: &mut Rng) -> Vec<std::ops::Range<u64>> {
    let pages = disk_bytes / BLOCK_BYTES / PAGE_BLOCKS;
    (0..pages / 50).map(|_| rng.u64(..pages) * PAGE_BLOCKS).map(|block| block..block + PAGE_BLOCKS).collect()
}

/// The VMs of one case, and their two repositories.
struct Case {
    vms: PathBuf,
    repository: PathBuf,
    peer: PathBuf,
}

impl Case {
    fn back_up(&self, day: usize, options: &[&str]) -> Result<()> {
        luna_on(day, &[&["backup", "run", &text(&self.vms), "--to", &text(&self.repository)], options].concat()).map(drop)
    }

    /// Also checks the last backup, and removes the case.
    fn sizes(self) -> Result<(f64, f64)> {
        let list: Vec<Value> = serde_json::from_str(&luna_on(0, &["backup", "list", &text(&self.repository), "--json"])?)?;
        let file = &list.last().context("no backup")?["files"][0];
        let disk = self.vms.with_file_name(file["path"].as_str().unwrap_or_default());
        tool("qemu-img", &["compare", file["export"].as_str().unwrap_or_default(), &text(&disk)])?;
        let sizes = (bytes_in(&self.repository)?, bytes_in(&self.peer)?);
        for directory in [self.vms, self.repository, self.peer] {
            fs::remove_dir_all(directory)?;
        }
        Ok(sizes)
    }
}

impl Site {
    /// restic's time does not count, so its repository is on the local disk.
    fn case(&self, name: &str) -> Result<Case> {
        let case = Case {
            vms: self.volume.cluster.path(0, name),
            repository: self.share.cluster.path(0, name),
            peer: self.volume.cluster.dir.join(name),
        };
        fs::create_dir(&case.vms)?;
        fs::create_dir(&case.repository)?;
        restic(&case.peer, &["init"])?;
        Ok(case)
    }

    fn write_disk(&self, path: &Path) -> Result<File> {
        fs::write(path, &self.content)?;
        Ok(File::options().write(true).open(path)?)
    }

    fn clones(&self) -> Result<()> {
        let case = self.case("clones")?;
        let template = self.volume.cluster.path(0, "template.raw");
        self.write_disk(&template)?;
        let size = self.content.len() as u64;
        for number in 0..CLONES {
            let disk = case.vms.join(format!("{number}/disk.raw"));
            fs::create_dir(disk.with_file_name(""))?;
            luna_on(0, &["clone", &text(&template), &text(&disk)])?;
            // Shifted values compress like the original, but equal no other data.
            let own = self.content.iter().skip((number * size / 20) as usize).take(size as usize / 5);
            let own = Vec::from_iter(own.map(|byte| byte.wrapping_add(number as u8 + 1)));
            File::options().write(true).open(&disk)?.write_all_at(&own, size)?;
        }
        case.back_up(0, &[])?;
        restic(&case.peer, &["backup", &text(&case.vms)])?;
        let (own, peer) = case.sizes()?;
        println!(
            "| first backup of ten clones, in sizes of their template | {:.2} | restic {:.2} |",
            own / size as f64,
            peer / size as f64
        );
        Ok(())
    }

    fn five_weeks(&mut self, title: &str, days: Vec<Vec<std::ops::Range<u64>>>) -> Result<()> {
        let name = format!("weeks-{}", self.rng.u32(..));
        let case = self.case(&name)?;
        let disk = self.write_disk(&case.vms.join("disk.raw"))?;
        for (day, writes) in days.into_iter().enumerate() {
            for blocks in writes {
                rewrite(&disk, blocks, &self.content, &mut self.rng)?;
            }
            disk.sync_all()?;
            case.back_up(day, &[])?;
            restic(&case.peer, &["backup", "--force", &text(&case.vms)])?;
        }
        restic(&case.peer, &["forget", "--keep-last", "28", "--prune"])?;
        let (own, peer) = case.sizes()?;
        let size = self.content.len() as f64;
        println!("| five weeks {title}, in sizes of the disk | {:.2} | restic {:.2}; ratio {:.2} |", own / size, peer / size, own / peer);
        Ok(())
    }

    fn compression(&self) -> Result<()> {
        let case = self.case("compression")?;
        let disk = case.vms.join("disk.raw");
        self.write_disk(&disk)?.sync_all()?;
        let copy = self.share.cluster.path(0, "copy.qcow2");
        let convert =
            ["convert", "-c", "-W", "-m", "16", "-T", "none", "-O", "qcow2", "-o", "compression_type=zstd", &text(&disk), &text(&copy)];
        let (peer_seconds, peer_cpu) = timed(|| tool("qemu-img", &convert).map(drop))?;
        let (seconds, cpu) = timed(|| case.back_up(0, &[]))?;
        let gib = self.content.len() as f64 / GIB as f64;
        println!("| full backup, seconds per GiB | {:.1} | `qemu-img` with zstd {:.1} |", seconds / gib, peer_seconds / gib);
        println!("| the same, CPU seconds per GiB | {:.1} | `qemu-img` with zstd {:.1} |", cpu / gib, peer_cpu / gib);
        let mut random = vec![0; self.content.len()];
        Rng::with_seed(1).fill(&mut random);
        fs::write(&disk, random)?;
        let (_, compressing) = timed(|| case.back_up(1, &["--full"]))?;
        let (_, plain) = timed(|| case.back_up(2, &["--full", "--no-compress"]))?;
        println!("| the same for random data | {:.1} | with `--no-compress` {:.1} |", compressing / gib, plain / gib);
        case.sizes().map(drop)
    }

    fn replication(&self) -> Result<()> {
        let vm = self.volume.cluster.path(0, "replicated");
        fs::create_dir(&vm)?;
        self.write_disk(&vm.join("disk.raw"))?;
        let [own, far] = [&self.volume, &self.share].map(|site| text(&site.cluster.path(0, "replica/replicated")));
        let sent = self.volume.cluster.dir.join("sent");
        let via = format!("tee '{}' | '{}' receive", text(&sent), text(&luna_bin()));
        luna_on(0, &["send", &text(&vm), "--dir", &own, "--to", &far, "--via", &via])?;
        println!("| bytes that replication sends, per byte | {:.2} | |", sent.metadata()?.len() as f64 / self.content.len() as f64);
        Ok(())
    }

    fn pruning(&self) -> Result<()> {
        let case = self.case("pruning")?;
        let mut count = 0;
        for vms in [25, 100] {
            for number in count..vms {
                fs::create_dir(case.vms.join(number.to_string()))?;
                fs::write(case.vms.join(format!("{number}/disk.raw")), &self.content[..65_536])?;
            }
            count = vms;
            case.back_up(0, &[])?;
            let prune = ["backup", "prune", &text(&case.repository), "--volume", &text(&self.volume.cluster.hosts[0].dir)];
            let (_, cpu) = timed(|| luna_on(0, &prune).map(drop))?;
            println!("| `luna backup prune` with {vms} VMs, CPU milliseconds per VM | {:.1} | |", cpu * 1000.0 / f64::from(vms));
        }
        case.sizes().map(drop)
    }
}

/// Prints the table.
pub fn run(plan: &Plan) -> Result<()> {
    select_binary(plan.luna.clone())?;
    let size = plan.size * MIB;
    let mut site = Site { volume: metered_volume()?, share: metered_volume()?, content: files_of_usr(size)?, rng: Rng::with_seed(1) };
    site.share.meter.set_latency(LATENCY);
    println!("| | Luna | for comparison |\n|---|---|---|");
    site.clones()?;
    let year = Year { pattern: Pattern::Skewed, full_percent: 0, hosts: 1, is_thin: false, image_bytes: size, days: DAYS, seed: 1 };
    site.five_weeks("with 4% a day, mostly in busy places", year.daily_writes(0))?;
    let pages = (0..DAYS).map(|_| random_pages(size, &mut site.rng)).collect();
    site.five_weeks("with 2% a day in random pages of 16 KiB", pages)?;
    site.compression()?;
    site.replication()?;
    site.share.meter.set_latency(Duration::ZERO);
    site.pruning()?;
    site.share.cluster.finish()?;
    site.volume.cluster.finish()
}

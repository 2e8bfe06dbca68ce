//! What several LUNs cost: the bars of `docs/reference/performance.md` for them.
//!
//! A "guest" is a thread that overwrites random blocks of one disk with O_DIRECT, one at a time.
//!
//! Invariant: both sides of a ratio are measured in turns, in the same rounds, or directly before and after.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use luna_tests::io::{Aligned, direct};

use crate::product;
use crate::statistics::median;
use crate::world::{self, World};

/// Size of the disk of the guest, and of the LUNs.
const DISK: u64 = 1 << 30;
const LUN: u64 = 2 << 30;

/// A block device in memory. The servers of the other LUNs need the processors of this machine too.
const DEVICE: &str = "device";

/// Settings of a run.
pub struct Plan {
    /// Kinds of LUNs: `device`, or the latency of a LUN over NBD, for example `100us`.
    pub kinds: Vec<String>,
    /// Number of rounds.
    pub rounds: usize,
    /// Duration of one measurement.
    pub time: Duration,
    /// The `luna` binary. `None`: the one beside this program.
    pub luna: Option<PathBuf>,
    /// Directory for the LUN files and mount points.
    pub medium: PathBuf,
}

/// What a guest has done so far.
#[derive(Default)]
struct Guest {
    writes: AtomicU64,
    longest_us: AtomicU64,
    end: AtomicBool,
}

impl Guest {
    fn run(&self, disk: &Path) -> anyhow::Result<()> {
        let (file, block, mut state) = (direct(disk)?, Aligned::new(4096), 1u64);
        while !self.end.load(Ordering::Relaxed) {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let begin = Instant::now();
            file.write_all_at(block.bytes(), (state >> 33) % (DISK / 4096) * 4096)?;
            self.longest_us.fetch_max(begin.elapsed().as_micros() as u64, Ordering::Relaxed);
            self.writes.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Writes per second while `work` runs.
    fn rate(&self, work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<f64> {
        let (begin, before) = (Instant::now(), self.writes.load(Ordering::Relaxed));
        work()?;
        Ok((self.writes.load(Ordering::Relaxed) - before) as f64 / begin.elapsed().as_secs_f64())
    }
}

/// Runs `work` while a guest writes to `disk`.
fn beside<T>(disk: &Path, work: impl FnOnce(&Guest) -> anyhow::Result<T>) -> anyhow::Result<T> {
    let guest = Guest::default();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| guest.run(disk));
        let done = work(&guest);
        guest.end.store(true, Ordering::Relaxed);
        writer.join().map_err(|_| anyhow!("thread panicked"))??;
        done
    })
}

/// One mount, and the LUNs that were served for it.
struct Site<'a> {
    world: World,
    luna: &'a Path,
    luns: Vec<String>,
    dir: PathBuf,
}

impl<'a> Site<'a> {
    /// Serves `count` LUNs. The volume is on the first `used`, with stripes over them.
    fn new(plan: &Plan, luna: &'a Path, kind: &str, count: usize, used: usize) -> anyhow::Result<Self> {
        let mut world = World::new(&plan.medium)?;
        let mut luns = Vec::new();
        for n in 0..count {
            let (file, socket) = (world.dir.join(format!("{n}.img")), world.dir.join(format!("{n}.sock")));
            File::create(&file)?.set_len(LUN)?;
            if kind == DEVICE {
                luns.push(world.attach(&file)?.display().to_string());
                continue;
            }
            let mut server = Command::new(luna);
            server.arg("serve").arg(&file).arg("--socket").arg(&socket).args(["--export", "lun", "--delay", kind]);
            let id = world.start(server.stdout(Stdio::null()))?;
            world.wait(id, "luna serve", || socket.exists())?;
            luns.push(format!("nbd+unix:///lun?socket={}", socket.display()));
        }
        let dir = world.folder("mount")?;
        let stripe: &[&str] = if used > 1 { &["--stripe"] } else { &[] };
        world::run(Command::new(luna).args(["mkfs", "--yes", "--force"]).args(stripe).args(&luns[..used]))?;
        world::run(Command::new(luna).arg("mount").arg(&luns[0]).arg(&dir))?;
        world.mounted(&dir);
        let (file, data) = (File::create_new(dir.join("disk"))?, vec![7; 1 << 20]);
        (0..DISK >> 20).try_for_each(|n| file.write_all_at(&data, n << 20))?;
        file.sync_all()?;
        Ok(Self { world, luna, luns, dir })
    }

    fn disk(&self) -> PathBuf {
        self.dir.join("disk")
    }

    fn end(self) -> anyhow::Result<()> {
        world::run(Command::new(self.luna).arg("umount").arg(&self.dir))?;
        drop(self.world);
        Ok(())
    }
}

/// Runs the measurement and prints a table for each latency.
pub fn run(plan: &Plan) -> anyhow::Result<()> {
    let luna =
        plan.luna.clone().or_else(product::default_binary).context("no `luna` binary in the directory of this program; use --luna FILE")?;
    for kind in &plan.kinds {
        let title =
            if kind == DEVICE { "LUNs are block devices in memory".into() } else { format!("LUNs with a latency of {kind} over NBD") };
        println!("\n{title}\n\n| measure | figure | bar |\n|---|---|---|");
        let (mut two, mut kept, mut longest, mut seconds) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for _ in 0..plan.rounds {
            let mut rates = Vec::new();
            for luns in [1, 2] {
                let site = Site::new(plan, &luna, kind, luns, luns)?;
                rates.push(beside(&site.disk(), |guest| wait(guest, plan.time))?);
                site.end()?;
            }
            two.push(rates[1] / rates[0]);
            let site = Site::new(plan, &luna, kind, 2, 1)?;
            let (ratio, most, time) = beside(&site.disk(), |guest| {
                let before = wait(guest, plan.time)?;
                guest.longest_us.store(0, Ordering::Relaxed);
                let start = Instant::now();
                let during = guest.rate(|| {
                    let mut replace = Command::new(&luna);
                    world::run(replace.args(["volume", "replace", "--force"]).arg(&site.dir).args(&site.luns)).map(drop)
                })?;
                let (time, most) = (start.elapsed().as_secs_f64(), guest.longest_us.load(Ordering::Relaxed) as f64 / 1e3);
                let after = wait(guest, plan.time)?;
                Ok((2.0 * during / (before + after), most, time))
            })?;
            kept.push(ratio);
            longest.push(most);
            seconds.push(time);
            site.end()?;
        }
        let show = |values: &[f64]| format!("{:.2}", median(values).unwrap_or(f64::NAN));
        println!("| overwrites of a guest on two striped LUNs, compared with one | {} | |", show(&two));
        println!("| overwrites of a guest during `luna volume replace`, compared with before and after | {} | 0.7 |", show(&kept));
        println!("| longest of these, in ms | {} | 50 |", show(&longest));
        println!("| duration of the replace of 1 GiB, in s | {} | |", show(&seconds));
    }
    Ok(())
}

/// Writes per second of the guest in the next `time`.
fn wait(guest: &Guest, time: Duration) -> anyhow::Result<f64> {
    // until it has its locks
    std::thread::sleep(time / 4);
    guest.rate(|| {
        std::thread::sleep(time);
        Ok(())
    })
}

//! `luna-bench waits`: how long the first writes of a busy guest wait while an administrator or a service works on another host.
//!
//! Before each row, the guest scatters so many writes over an aged image that most of its leaves are dirty. Then the LUN becomes slow, the guest
//! continues with one write at a time, and the action runs. A wait is counted in round trips, so the load of the machine hardly matters.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use luna_tests::aging::{GIB, wait_for_rest};
use luna_tests::io::{Aligned, direct};
use luna_tests::large::{LargeVolume, PAGE_BYTES, Shape, read_pages, write_ranges};

use crate::large::{luna, select_binary, week_of_rewrites};
use crate::world;

const LATENCY: Duration = Duration::from_millis(20);
/// A guest with 400 first writes per second makes this many between two routine write-backs.
const SCATTERED_WRITES: u64 = 2000;
const MAX_ATTEMPTS: u64 = 8;
/// Each miss loads many leaves, so this many reads cache nearly all extents.
const WARMING_READS_PER_GIB: u64 = 500;
const GUEST_PAUSE: Duration = Duration::from_millis(40);
/// The guest writes for this long before and after an action.
const MARGIN: Duration = Duration::from_millis(300);
/// libvirt reads this much of each file when it refreshes a pool.
const PROBE_BYTES: usize = 0x8200;
const GUEST_HOST: usize = 0;
const OTHER_HOST: usize = 1;

/// What to measure.
#[derive(clap::Args)]
pub struct Plan {
    /// Size of the image in GiB
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(20..=4096))]
    gib: u64,
    /// Measure only the rows whose titles contain this text
    #[arg(long, value_name = "TEXT", default_value = "")]
    only: String,
    /// The `luna` binary to measure, which may be of an earlier release [default: $LUNA_BIN, or the one beside this program]
    #[arg(long, value_name = "FILE")]
    luna: Option<PathBuf>,
}

struct Site {
    volume: LargeVolume,
    /// The mount point and the image on the host of the administrator.
    root: PathBuf,
    image: PathBuf,
    /// The handles of the guests: the image, and a clone of it.
    disks: [File; 2],
    seeds: AtomicU64,
}

type Action = fn(&Site) -> Result<()>;

const ROWS: &[(&str, Action)] = &[
    ("nothing", |_| Ok(())),
    ("a routine write-back, and `ls -l` during it", list_during_write_back),
    ("`ls -l`", list),
    ("a refresh of a libvirt pool", |site| Ok(File::open(&site.image)?.read_exact(&mut [0; PROBE_BYTES])?)),
    ("`qemu-img info -U`", |site| world::run(Command::new("qemu-img").args(["info", "-U"]).arg(&site.image)).map(drop)),
    ("`luna disks`", |site| luna(&["disks"], &[&site.root])),
    ("`luna du`", |site| luna(&["du"], &[&site.root])),
    ("`luna snapshot`", |site| luna(&["snapshot", "--name", "there"], &[&site.image])),
    ("`luna snapshot` on the guest's host", |site| luna(&["snapshot", "--name", "here"], &[&site.volume.image])),
    ("deleting a snapshot", delete_snapshot),
    ("`luna protect --run`", |site| luna(&["protect", "--snapshots", "daily=7", "--run"], &[&site.root])),
    ("`luna status`, with a policy", |site| Ok(Command::new(luna_tests::luna_bin()).arg("status").arg(&site.root).output().map(drop)?)),
    ("`luna fsck -n`", |site| luna(&["fsck", "-n", &site.volume.meter.lun], &[])),
    ("an unmount and a mount", |site| site.volume.cluster.remount(OTHER_HOST)),
];
const MIGRATION: &str = "the first write after a live migration";

/// Prints the table.
pub fn run(plan: &Plan) -> Result<()> {
    select_binary(plan.luna.clone())?;
    let site = Site::new(plan.gib)?;
    println!("| on another host | longest wait of a first write, round trips | of a second guest |\n|---|---|---|");
    for (title, action) in ROWS.iter().filter(|(title, _)| title.contains(&plan.only)) {
        let [first, second] = site.longest_waits(*action).with_context(|| format!("cannot measure: {title}"))?;
        println!("| {title} | {first} | {second} |");
    }
    if MIGRATION.contains(&plan.only) {
        println!("| {MIGRATION} | {} | |", site.migrate()?);
    }
    drop(site.disks);
    site.volume.cluster.finish()
}

fn list(site: &Site) -> Result<()> {
    world::run(Command::new("ls").arg("-l").arg(&site.root)).map(drop)
}

fn list_during_write_back(site: &Site) -> Result<()> {
    let before = site.dirty_blocks()?;
    luna_tests::wait_until("the routine write-back", Duration::from_mins(1), || site.dirty_blocks().is_ok_and(|now| now < before))?;
    list(site)
}

fn delete_snapshot(site: &Site) -> Result<()> {
    let name = |path: &Path| path.file_name().map_or_default(ToOwned::to_owned);
    fs::remove_file(site.root.join(name(&site.volume.snapshot(0))))?;
    wait_for_rest(&site.root)
}

impl Site {
    fn new(gib: u64) -> Result<Self> {
        let shape = Shape { volume_bytes: 4 * gib * GIB, image_bytes: gib * GIB, rewrites: week_of_rewrites(gib), is_crowded: false };
        let mut volume = LargeVolume::with_options(&shape, "noautodefrag,cache=1G")?;
        volume.cluster.add_host()?;
        volume.cluster.connect_through(OTHER_HOST, volume.meter.lun.clone());
        volume.cluster.mount(GUEST_HOST)?;
        volume.cluster.mount(OTHER_HOST)?;
        let clone = volume.cluster.path(GUEST_HOST, "clone.raw");
        luna(&["clone"], &[&volume.image, &clone])?;
        let disks = [direct(&volume.image)?, direct(&clone)?];
        for disk in &disks {
            read_pages(disk, WARMING_READS_PER_GIB * gib, 1)?;
        }
        let root = volume.cluster.hosts[OTHER_HOST].dir.clone();
        let image = root.join(volume.image.file_name().unwrap_or_default());
        Ok(Self { volume, root, image, disks, seeds: AtomicU64::new(2) })
    }

    fn next_seed(&self) -> u64 {
        self.seeds.fetch_add(1, Ordering::Relaxed)
    }

    fn dirty_blocks(&self) -> Result<u64> {
        Ok(self.volume.cluster.ask_status(GUEST_HOST)?.counters.as_ref().context("the status has no counters")?.meta_dirty as u64)
    }

    /// Makes the guests dirty their leaves, and then the LUN slow.
    fn scatter(&self) -> Result<()> {
        self.volume.meter.set_latency(Duration::ZERO);
        for _ in 0..MAX_ATTEMPTS {
            let before = self.dirty_blocks()?;
            write_ranges(&self.disks[1], PAGE_BYTES, SCATTERED_WRITES / 4, self.next_seed())?;
            write_ranges(&self.disks[0], PAGE_BYTES, SCATTERED_WRITES.saturating_sub(before), self.next_seed())?;
            // Otherwise a routine write-back has come in between.
            if self.dirty_blocks()? >= SCATTERED_WRITES {
                self.volume.meter.set_latency(LATENCY);
                return Ok(());
            }
        }
        bail!("this machine is too slow to dirty {SCATTERED_WRITES} blocks between two write-backs")
    }

    /// Returns the round trips of one write to a random page.
    fn first_write(&self, disk: &File, pages: u64) -> Result<u64> {
        let page = Aligned::pattern(PAGE_BYTES as usize, 1);
        let offset = fastrand::Rng::with_seed(self.next_seed()).u64(..pages) * PAGE_BYTES;
        let before = self.volume.meter.traffic().round_trips;
        disk.write_all_at(page.bytes(), offset)?;
        Ok(self.volume.meter.traffic().round_trips - before)
    }

    fn run_guest(&self, disk: &File, has_ended: &AtomicBool) -> Result<u64> {
        let pages = disk.metadata()?.len() / PAGE_BYTES;
        let mut longest = 0;
        while !has_ended.load(Ordering::Relaxed) {
            longest = longest.max(self.first_write(disk, pages)?);
            std::thread::sleep(GUEST_PAUSE);
        }
        Ok(longest)
    }

    fn longest_waits(&self, action: Action) -> Result<[u64; 2]> {
        self.scatter()?;
        let has_ended = &AtomicBool::new(false);
        std::thread::scope(|scope| {
            let guests = self.disks.each_ref().map(|disk| scope.spawn(move || self.run_guest(disk, has_ended)));
            std::thread::sleep(MARGIN);
            let acted = action(self);
            std::thread::sleep(MARGIN);
            has_ended.store(true, Ordering::Relaxed);
            let [first, second] = guests.map(|guest| guest.join().map_err(|_| anyhow!("a guest has panicked"))?);
            acted.and(Ok([first?, second?]))
        })
    }

    /// As with QEMU, the destination opens the image early, and writes when the source has flushed it.
    fn migrate(&self) -> Result<u64> {
        let destination = direct(&self.image)?;
        let pages = destination.metadata()?.len() / PAGE_BYTES;
        self.scatter()?;
        let wait = self.first_write(&destination, pages);
        self.volume.meter.set_latency(Duration::ZERO);
        wait
    }
}

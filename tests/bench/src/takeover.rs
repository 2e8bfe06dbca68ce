//! Measures how long the other hosts wait when a host fails, and how long the replay of a full journal takes.
//!
//! Three real mounts use one LUN. The daemon of the third host is killed (`kill -9`) while it creates files in a directory; then the
//! first host creates a file there. Measured are the time from the kill until that file exists, and the longest overwrite of an
//! unrelated file by the first host, from the kill until one second after it. The duration of the replay comes from the log of the host
//! that did it. A machine without power is a host in a network namespace that is cut off just before the kill.
//!
//! A full journal has as many images as fit into the log of a slot, none of them written back. It is measured with home blocks side by
//! side, as for inodes that were created together, and with scattered home blocks.
//!
//! Invariant: the tables show median, minimum and maximum of all runs; no run is left out. `tests/tests/all/fencing.rs` checks that no
//! synced data is lost.

use anyhow::{Context, ensure};
use luna_format::{Block, Kind, Stamp, seal};
use luna_journal::{Fenced, Image, InFlightWrites, Journal, ReplayProof};
use luna_lun::OpenOptions;
use luna_tests::load::{SyncedSteps, kill_while_writing};
use luna_tests::{Cluster, Kind as Server, Setup, io, net::Net};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The times of one run, in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
struct Times {
    first: f64,
    stall: f64,
    replay: f64,
}

/// The fencing method, chosen by the kind of target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum FencingMethod {
    /// `luna serve` rejects the writes of the failed host.
    Target,
    /// The same, but the machine loses power: nothing tells the others that its process has ended.
    Power,
    /// A `qemu-storage-daemon`, which deletes the export of the failed host.
    StorageDaemon,
    /// `nbdkit`, which cannot fence: the others wait until the lease has expired.
    Lease,
}

impl FencingMethod {
    fn server(self) -> Server {
        match self {
            Self::Target | Self::Power => Server::Luna,
            Self::StorageDaemon => Server::StorageDaemon,
            Self::Lease => Server::Nbdkit,
        }
    }

    fn title(self) -> &'static str {
        match self {
            Self::Target => "target (`luna serve`)",
            Self::Power => "target (`luna serve`), loss of power with `quick_evict`",
            Self::StorageDaemon => "target (`qemu-storage-daemon`)",
            Self::Lease => "lease (`nbdkit`)",
        }
    }

    /// Limit for the first write, in ms. Without an exact fence: the wait for the lease plus 1 s.
    fn bar(self) -> f64 {
        match self {
            Self::Target | Self::StorageDaemon => 500.0,
            Self::Power => 5000.0,
            Self::Lease => 16_400.0,
        }
    }
}

/// Measures each method `runs` times and prints the tables.
pub fn run(methods: &[FencingMethod], runs: usize) -> anyhow::Result<()> {
    println!(
        "| fencing method | kills | first write in the failed host's directory, ms | bar | longest unrelated write, ms | bar | replay, ms |"
    );
    println!("|---|---|---|---|---|---|---|");
    for method in methods {
        let all = measure(*method, runs)?;
        let show = |f: &dyn Fn(&Times) -> f64| summary(all.iter().map(f).collect());
        let (first, stall, replay) = (show(&|f| f.first), show(&|f| f.stall), show(&|f| f.replay));
        println!("| {} | {runs} | {first} | {} | {stall} | 50 | {replay} |", method.title(), method.bar());
    }
    println!("\n| replay of a full journal, all blocks to write back | images | ms | bar |\n|---|---|---|---|");
    for (where_, stride) in [("home blocks side by side", 1), ("home blocks scattered", 2)] {
        let (images, times) = full_journal(runs, stride)?;
        println!("| {where_} | {images} | {} | 1000 |", summary(times));
    }
    Ok(())
}

/// Median (the upper one of two), minimum and maximum, as text.
fn summary(mut v: Vec<f64>) -> String {
    v.sort_by(f64::total_cmp);
    let (low, high) = (v.first().copied().unwrap_or_default(), v.last().copied().unwrap_or_default());
    format!("{:.0} ({low:.0} to {high:.0})", v.get(v.len() / 2).copied().unwrap_or_default())
}

fn measure(method: FencingMethod, runs: usize) -> anyhow::Result<Vec<Times>> {
    let net = (method == FencingMethod::Power).then(|| Net::new(3)).transpose()?;
    let mut setup = Setup { kind: method.server(), time_limit: Duration::from_hours(1), ..Setup::default() };
    if let Some(net) = &net {
        (setup.namespaces, setup.listen) = (net.namespaces.clone(), "10.77.0.{}:7700");
        setup.options = "quick_evict";
    }
    let c = Cluster::with("bench", setup)?;
    fs::create_dir(c.path(0, "d"))?;
    let other = io::direct(&c.path(0, "other"))?;
    other.write_all_at(io::Aligned::pattern(4096, 1).bytes(), 0)?;
    let mut all = Vec::new();
    for n in 0..runs {
        all.push(measure_once(&c, net.as_ref(), &other, n).with_context(|| format!("run {n}"))?);
        net.iter().try_for_each(|net| net.heal(2))?;
        c.remount(2)?;
    }
    drop(other);
    c.finish()?;
    Ok(all)
}

/// Kills the third host once.
fn measure_once(c: &Cluster, net: Option<&Net>, other: &File, n: usize) -> anyhow::Result<Times> {
    let (synced, who) = (SyncedSteps::new(), format!("v{n}"));
    let delays = kill_while_writing(c, net, &who, &synced, other)?;
    synced.check(&c.path(1, "d"), &who)?;
    Ok(Times { first: ms(delays.first), stall: ms(delays.longest), replay: replay_ms(&c.dir)? })
}

fn ms(d: Duration) -> f64 {
    d.as_secs_f64() * 1000.0
}

/// Duration of the newest replay in the logs of the hosts, in milliseconds.
fn replay_ms(dir: &Path) -> anyhow::Result<f64> {
    let mut newest: Option<(String, f64)> = None;
    for name in ["host-a.log", "host-b.log"] {
        let text = fs::read_to_string(dir.join(name)).unwrap_or_default();
        let Some(line) = text.lines().rev().find(|l| l.contains("journal replayed")) else { continue };
        let when = line.split_whitespace().next().unwrap_or_default().to_owned();
        let took = line.split("ms=").nth(1).and_then(|t| t.split_whitespace().next()?.parse().ok()).context("a replay without its time")?;
        if newest.as_ref().is_none_or(|(w, _)| *w < when) {
            newest = Some((when, took));
        }
    }
    newest.map(|n| n.1).context("no host's log has a replay")
}

/// Fills the journal of a slot and replays it, `runs` times. Every `stride`-th home block has an image. Returns the number of images,
/// and the milliseconds of each replay.
fn full_journal(runs: usize, stride: u64) -> anyhow::Result<(usize, Vec<f64>)> {
    let c = Cluster::without_volume("full", Setup::default())?;
    c.mkfs()?;
    let lun = luna_lun::open(&c.lun().parse()?, &OpenOptions::default())?;
    let (volume, sb) = luna_label::superblock::read_superblock(&*lun.disk)?;
    let (slot, region) = (3, sb.journal_region(3));
    // After the metadata blocks at the start of the group.
    let home = sb.ag_region(1).0 + 64;
    let (mut times, mut filled) = (Vec::new(), 0);
    for n in 0..runs as u64 {
        let incarnation = luna_journal::inspect(&*lun.disk, volume, region, slot)?.incarnation;
        let journal = Journal::open(Arc::clone(&lun.disk), volume, region, slot, incarnation)?;
        filled = 0;
        loop {
            let free = journal.free_images().min(64);
            if free == 0 {
                break;
            }
            let images = (0..free).map(|i| image(volume, home + (filled as u64 + i) * stride, n + 1)).collect();
            let Ok(sequence) = journal.append(images) else { break };
            journal.flush_to(sequence)?;
            filled += free as usize;
        }
        drop(journal);
        let begun = Instant::now();
        let proof = ReplayProof::Fenced(Fenced::attest(slot, incarnation, 1));
        let plan = luna_journal::plan(&*lun.disk, volume, region, sb.homes(), slot, proof)?;
        let report = plan.replay(&*lun.disk, &InFlightWrites::NONE)?;
        times.push(ms(begun.elapsed()));
        ensure!(report.written == filled as u64, "{report:?} of {filled}");
    }
    c.discard();
    Ok((filled, times))
}

fn image(volume: luna_format::VolumeId, block: u64, version: u64) -> Image {
    let mut b = Block::zeroed();
    b.0[1000..].fill(version as u8);
    seal(&mut b, &Stamp { kind: Kind::ExtentNode, volume, block, owner: 7, version, writer: 3, epoch: 1 });
    Image { block, bytes: Arc::new(b) }
}

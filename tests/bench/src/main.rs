//! `luna-bench`: one command that measures and prints, and four hidden commands for the processes that it starts.
//!
//! The server, the bare FUSE mounts and the load on the bare LUN run in separate processes, as in production: what they cost each other
//! is part of the figure. Invariant: a hidden command ends when it is killed or unmounted, and leaves nothing behind.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::builder::PossibleValuesParser;
use clap::{Args, Parser, Subcommand};
use luna_bench::report::Limits;
use luna_bench::site::Kind;
use luna_bench::{age, backups, bare_fuse, busy, check, ha, jobs, large, luns, raw, replication, restores, run, takeover, versions, waits};
use luna_lun::LunSpec;
use luna_serve::{Listen, ServeOptions};

#[derive(Parser)]
#[command(version, about = "Speed of a Luna mount compared with the bare LUN, a bare FUSE mount and ext4")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measures everything in one run and prints tables (needs root, fio, a C compiler, and ext4 tools for the comparison)
    Run(RunArgs),
    /// Measures random I/O on a flash array while all cores are busy, and the wake-ups of an idle mount (needs root and fio)
    BusyHost(busy::Plan),
    /// Kills hosts and measures how long the others wait (needs root; nbdkit and qemu-storage-daemon for their fencing methods)
    Takeover {
        /// Kills per fencing method; the table shows medians
        #[arg(long, default_value_t = 11)]
        runs: usize,
        /// Fencing methods to measure
        #[arg(long, value_enum, value_delimiter = ',', default_value = "target,power,storage-daemon,lease")]
        rung: Vec<takeover::FencingMethod>,
    },
    /// Powers hosts off, and measures how soon luna ha starts their VM (needs root and 'make setup-test-all')
    Ha {
        /// Failovers
        #[arg(long, default_value_t = 5)]
        runs: usize,
        /// Further records of stopped VMs on the volume
        #[arg(long, default_value_t = 1000)]
        records: usize,
    },
    /// Measures what snapshots and clones cost (needs root and fio)
    Versions {
        /// Latencies of the LUNs in milliseconds
        #[arg(long, value_name = "MS", value_delimiter = ',', default_value = "0,1")]
        latency: Vec<u64>,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Ages volumes with daily snapshots, and compares them with qcow2 on ext4 (needs root, fio, the QEMU tools and the ext4 tools)
    Age(AgeArgs),
    /// Generates large volumes with a history, and counts what each operation costs as they grow (needs root)
    Large(large::Plan),
    /// Counts the round trips of restores, imports, containers, first writes and commits (needs root, qemu-img and losetup)
    Jobs(jobs::Plan),
    /// Measures the space and the time of backups beside restic (needs root, restic, faketime and qemu-img)
    Backups(backups::Plan),
    /// Measures a restore from a share with a latency (needs root and faketime)
    Restores(restores::Plan),
    /// Counts how long a busy guest waits while an administrator or a service works on another host (needs root and qemu-img)
    Waits(waits::Plan),
    /// Measures incremental backups and replication to a second volume; takes over an hour by default (needs root)
    Replication(replication::Plan),
    /// Measures what several LUNs cost, and moves a volume under a guest (needs root)
    Luns {
        /// `device` for block devices in memory, and latencies of LUNs over NBD
        #[arg(long, value_name = "KIND", value_delimiter = ',', default_value = "device,0,100us")]
        kinds: Vec<String>,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Creates a large volume in a sparse file and measures how long its check takes
    Check {
        /// Directory of the file; it needs about 5 KiB for each small file
        #[arg(long, default_value = "/var/tmp")]
        dir: PathBuf,
        /// Size of the volume in GiB
        #[arg(long, default_value_t = 1024)]
        gib: u64,
        /// Number of disk files
        #[arg(long, default_value_t = 1000)]
        disks: u64,
        /// Number of small files
        #[arg(long, default_value_t = 1_000_000)]
        files: u64,
        /// Number of timed checks
        #[arg(long, default_value_t = 3)]
        runs: usize,
        /// The `luna` binary to measure [default: $LUNA_BIN, or the one beside this program]
        #[arg(long, value_name = "FILE")]
        luna: Option<PathBuf>,
    },
    /// Serves FILE over NBD until killed
    #[command(hide = true)]
    Serve {
        /// The file to serve
        file: PathBuf,
        /// Listen on this Unix socket
        #[arg(long)]
        socket: PathBuf,
        /// Latency of every request
        #[arg(long, default_value_t = 0)]
        delay_ms: u64,
    },
    /// Mounts a bare FUSE file system on DIR until it is unmounted
    #[command(hide = true)]
    Door {
        /// Mount point
        dir: PathBuf,
        /// The LUN; without it, requests are answered from memory
        #[arg(long)]
        lun: Option<String>,
        /// A file instead of a LUN
        #[arg(long, conflicts_with = "lun")]
        file: Option<PathBuf>,
        /// Latency of the file
        #[arg(long, default_value_t = 0)]
        delay_us: u64,
    },
    /// Gives an empty image with one snapshot a week of history, on an unmounted LUN
    #[command(hide = true)]
    History {
        /// The block device
        lun: PathBuf,
        /// Size of the image in GiB
        gib: u64,
        /// Inode of the snapshot
        snapshot: u64,
        /// Inode of the image
        image: u64,
    },
    /// Copies standard input to standard output at a limited rate
    #[command(hide = true)]
    Throttle {
        /// MiB per second
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        mib: u64,
    },
    /// Runs a job on the bare LUN and prints operations per second
    #[command(hide = true)]
    Raw {
        /// The LUN
        lun: String,
        /// Name of the job, as in the JSON
        job: String,
        /// Duration
        #[arg(long, default_value_t = 2000)]
        millis: u64,
    },
}

/// Arguments of the smaller measurements.
#[derive(Args)]
struct CommonArgs {
    /// Rounds; the tables show medians
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// The `luna` binary to measure [default: $LUNA_BIN, or the one beside this program]
    #[arg(long, value_name = "FILE")]
    luna: Option<PathBuf>,
    /// Directory for the LUN files and the mount points
    #[arg(long, value_name = "DIR", default_value = "/dev/shm")]
    medium: PathBuf,
}

#[derive(Args)]
struct AgeArgs {
    /// Source of the offsets that the guests read and write
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Use about a tenth of the sizes; the goals apply to the full sizes
    #[arg(long)]
    quick: bool,
    /// Run only these measurements [default: all]
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = PossibleValuesParser::new(age::names()))]
    only: Vec<String>,
    /// The `luna` binary to measure, which may be of an earlier release [default: $LUNA_BIN, or the one beside this program]
    #[arg(long, value_name = "FILE")]
    luna: Option<PathBuf>,
    /// Also write the figures as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Args)]
struct RunArgs {
    /// Short rounds, for one row in a few seconds, with more noise
    #[arg(long)]
    quick: bool,
    /// Latencies of the LUNs in milliseconds
    #[arg(long, value_name = "MS", value_delimiter = ',', default_value = "0,1,5")]
    latency: Vec<u64>,
    /// Measure LUNs that are block devices [default: these and NBD]
    #[arg(long)]
    device: bool,
    /// Measure LUNs over NBD
    #[arg(long)]
    nbd: bool,
    /// Measure only these rows or parts [default: all but the randread and randwrite rows]
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = PossibleValuesParser::new(run::names()))]
    only: Vec<String>,
    /// The `luna` binary to measure; given twice, the old and the new one, which take turns [default: $LUNA_BIN, or the one beside this program]
    #[arg(long, value_name = "FILE")]
    luna: Vec<PathBuf>,
    /// Directory for the LUN files and the mount points; in memory by default, so that the speed of a disk does not matter
    #[arg(long, value_name = "DIR", default_value = "/dev/shm")]
    medium: PathBuf,
    /// Also write the figures as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Directory on a real disk for the LUNs of the part `data-path`; needs 1.3 GiB, or 2.3 GiB for two binaries
    #[arg(long, value_name = "DIR", default_value = "/var/tmp")]
    disk: PathBuf,
    /// Mount with the option lanes=N; of two binaries, only the new one gets it
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    lanes: Option<u32>,
    /// Rounds; the tables show medians
    #[arg(long)]
    rounds: Option<usize>,
}

fn main() -> ExitCode {
    match command(Cli::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("luna-bench: {error:#}");
            ExitCode::from(1)
        }
    }
}

fn parse_lun(text: &str) -> anyhow::Result<LunSpec> {
    text.parse::<LunSpec>().with_context(|| format!("invalid LUN '{text}'"))
}

fn command(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Run(args) => run::run(run::Plan {
            rounds: args.rounds.unwrap_or(if args.quick { 2 } else { 3 }),
            time: Duration::from_millis(if args.quick { 250 } else { 600 }),
            latencies_ms: args.latency,
            kinds: match (args.device, args.nbd) {
                (true, false) => vec![Kind::Device],
                (false, true) => vec![Kind::Nbd],
                _ => vec![Kind::Device, Kind::Nbd],
            },
            only: args.only,
            luna: args.luna,
            newest_options: args.lanes.map(|lanes| format!("lanes={lanes}")),
            medium: args.medium,
            disk: args.disk,
            json: args.json,
        }),
        Command::Ha { runs, records } => ha::run(runs, records),
        Command::Check { dir, gib, disks, files, runs, luna } => {
            check::run(&check::Shape { dir, bytes: gib << 30, disks, files, runs, luna })
        }
        Command::Versions { latency, common: CommonArgs { rounds, luna, medium } } => {
            versions::run(&versions::Plan { latencies_ms: latency, rounds, time: Duration::from_millis(600), luna, medium })
        }
        Command::Age(AgeArgs { seed, quick, only, luna, json }) => age::run(&age::Plan { seed, is_quick: quick, only, luna, json }),
        Command::Luns { kinds, common: CommonArgs { rounds, luna, medium } } => {
            luns::run(&luns::Plan { kinds, rounds, time: Duration::from_secs(2), luna, medium })
        }
        Command::Large(plan) => large::run(&plan),
        Command::Backups(plan) => backups::run(&plan),
        Command::Restores(plan) => restores::run(&plan),
        Command::Jobs(plan) => jobs::run(&plan),
        Command::Waits(plan) => waits::run(&plan),
        Command::History { lun, gib, snapshot, image } => {
            luna_tests::large::write_history(&lun, &[snapshot, image], &large::week_of_rewrites(gib))
        }
        Command::BusyHost(plan) => busy::run(&plan),
        Command::Replication(plan) => replication::run(&plan),
        Command::Throttle { mib } => replication::throttle(mib),
        Command::Takeover { runs, rung } => takeover::run(&rung, runs),
        Command::Serve { file, socket, delay_ms } => {
            let mut options = ServeOptions::new(file, Listen::Unix(socket));
            options.delay = Duration::from_millis(delay_ms);
            options.flush_delay = options.delay;
            luna_serve::start(options)?.join();
            Ok(())
        }
        Command::Door { dir, lun, file, delay_us } => {
            let back = match (lun, file) {
                (Some(text), _) => bare_fuse::Backend::lun(&parse_lun(&text)?)?,
                (None, Some(file)) => bare_fuse::Backend::Slow(bare_fuse::SlowFile::open(&file, Duration::from_micros(delay_us))?),
                (None, None) => bare_fuse::Backend::memory(),
            };
            bare_fuse::serve(&dir, back)
        }
        Command::Raw { lun, job, millis } => {
            let job = Limits::jobs().find(|known| known.name == job).with_context(|| format!("unknown job {job}"))?;
            let rate = raw::load(&parse_lun(&lun)?, job, Duration::from_millis(millis))?;
            println!("{rate:.1}");
            Ok(())
        }
    }
}

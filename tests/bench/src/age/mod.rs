//! `luna-bench age`: what a year of snapshots does to a volume, beside qcow2 on ext4 on the same kind of LUN.
//!
//! The workloads and Luna's side of the measurements are in [`luna_tests::aging`], which the tests share. This module chooses their sizes,
//! adds the counterparts (`qcow2`) and the write speeds (`speed`), and prints the table (`table`).
//!
//! Invariant: a figure that cannot be measured is replaced by the reason, and the run continues.

mod qcow2;
mod speed;
mod table;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use luna_tests::aging::workload::{Pattern, Scattered, Year};
use luna_tests::aging::{self, Autodefrag, BLOCK_BYTES, GIB, MIB, YearFigures};

use crate::product;
use table::{Cell, Row, Unit};

/// Settings of a run.
pub struct Plan {
    /// Source of all offsets.
    pub seed: u64,
    /// Whether to use about a tenth of the full sizes.
    pub is_quick: bool,
    /// The measurements to run, from [`names`]; all if this is empty.
    pub only: Vec<String>,
    /// The `luna` binary. `None`: the one beside this program.
    pub luna: Option<PathBuf>,
    /// File for the figures as JSON.
    pub json: Option<PathBuf>,
}

impl Plan {
    fn scaled(&self, full: usize) -> usize {
        if self.is_quick { full / 10 } else { full }
    }

    /// Scattered writes. A quick run shrinks the image with them, so that they stay equally dense.
    fn scattered(&self, image_mib: usize, days: usize, writes_per_day: usize) -> Scattered {
        Scattered { image_bytes: self.scaled(image_mib) as u64 * MIB, days, writes_per_day: self.scaled(writes_per_day), seed: self.seed }
    }

    /// One fully written image on one host.
    fn year(&self, pattern: Pattern, full_percent: u64) -> Year {
        let (image_mib, days) = if self.is_quick { (128, 60) } else { (256, 365) };
        Year { pattern, full_percent, hosts: 1, is_thin: false, image_bytes: image_mib * MIB, days, seed: self.seed }
    }

    /// A workload that leaves about 200 extents in each MiB, and 100,000 at full size.
    fn fragmenting(&self) -> Scattered {
        self.scattered(512, 7, 10_300)
    }
}

/// One workload, and the rows that it yields.
struct Measurement {
    name: &'static str,
    run: fn(&Plan) -> Vec<Row>,
}

/// These measure times, so nothing else runs beside them.
const TIMED: &[Measurement] =
    &[Measurement { name: "wait", run: guest_waits }, Measurement { name: "speed", run: |plan| speed::rows(plan.is_quick) }];
const COUNTED: &[Measurement] = &[
    Measurement { name: "discards", run: discards },
    Measurement { name: "thin", run: thin_space },
    Measurement { name: "memory", run: daemon_memory },
    Measurement { name: "map", run: map_growth },
    Measurement { name: "fsck", run: fsck_memory },
    Measurement { name: "tree-reads", run: tree_reads },
    Measurement { name: "year", run: |plan| year(&plan.year(Pattern::Skewed, 70), ["at most 8", "at most 1.6"]) },
    Measurement { name: "year-full", run: |plan| year(&plan.year(Pattern::Skewed, 85), ["at most 40", "at most 1.3"]) },
    Measurement { name: "year-uniform", run: |plan| year(&plan.year(Pattern::Uniform, 70), ["at most 40", "at most 3.0"]) },
    Measurement { name: "year-uniform-full", run: |plan| year(&plan.year(Pattern::Uniform, 85), NO_FAILURE) },
    Measurement {
        name: "year-hosts",
        run: |plan| year(&Year { hosts: 3, image_bytes: 100 * MIB, ..plan.year(Pattern::Skewed, 85) }, NO_FAILURE),
    },
    Measurement { name: "year-thin", run: |plan| year(&Year { is_thin: true, ..plan.year(Pattern::Skewed, 85) }, NO_FAILURE) },
];
const NO_FAILURE: [&str; 2] = ["no write fails", ""];

impl Measurement {
    /// Yields no rows if the plan does not select this measurement.
    fn rows(&self, plan: &Plan) -> Vec<Row> {
        let is_selected = plan.only.is_empty() || plan.only.iter().any(|name| name == self.name);
        if is_selected { (self.run)(plan) } else { Vec::new() }
    }
}

/// The names that `--only` accepts.
pub fn names() -> Vec<&'static str> {
    TIMED.iter().chain(COUNTED).map(|measurement| measurement.name).collect()
}

/// Runs the selected measurements, and prints each row as soon as it is known.
pub fn run(plan: &Plan) -> anyhow::Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "cannot create loop devices and mounts; run this command as root");
    let luna =
        plan.luna.clone().or_else(product::default_binary).context("no `luna` binary in the directory of this program; use --luna FILE")?;
    let luna = luna.canonicalize().with_context(|| format!("cannot find {}", luna.display()))?;
    let version = luna_tests::tool(&luna.display().to_string(), &["--version"])?;
    let version = version.lines().next().unwrap_or_default();
    luna_tests::select_luna_bin(luna)?;

    let mut rows = Vec::new();
    let save = |rows: &[Row]| {
        let Some(path) = &plan.json else { return Ok(()) };
        let report = serde_json::json!({ "version": version, "seed": plan.seed, "quick": plan.is_quick, "rows": rows });
        std::fs::write(path, format!("{report:#}\n")).with_context(|| format!("cannot write {}", path.display()))
    };
    // A wrong path must fail now, and not after minutes.
    save(&rows)?;
    println!("{version}, seed {}{}\n\n{}", plan.seed, if plan.is_quick { ", reduced sizes" } else { "" }, table::HEADER);
    let mut report = |new_rows: Vec<Row>| {
        for row in new_rows {
            println!("{row}");
            rows.push(row);
        }
        save(&rows)
    };
    TIMED.iter().chain(COUNTED).try_for_each(|measurement| report(measurement.rows(plan)))
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / MIB as f64
}

fn guest_waits(plan: &Plan) -> Vec<Row> {
    let mut rows = Vec::new();
    for full_writes in [10_000, 50_000] {
        let workload = plan.scattered(768, 1, full_writes);
        let writes = workload.writes();
        let wait = aging::guest_wait(&workload);
        let row = |key: &str, verb: &str| {
            let title = format!("longest request of a guest on another host while a snapshot is {verb}, after {writes} scattered writes");
            Row::new(&format!("wait-{key}-{writes}"), &title, Unit::Milliseconds, "under 50 ms")
        };
        rows.push(row("snapshot", "created").luna(Cell::of(&wait, |wait| wait.during_snapshot.as_secs_f64() * 1e3)));
        rows.push(row("deletion", "deleted").luna(Cell::of(&wait, |wait| wait.during_deletion.as_secs_f64() * 1e3)));
    }
    rows
}

fn discards(plan: &Plan) -> Vec<Row> {
    let workload = plan.scattered(768, 1, 10_000);
    let row = Row::new("discards", "discards per copy-on-write", Unit::Ratio, "under 0.01");
    vec![row.luna(aging::discards_per_write(&workload).into()).qcow2(qcow2::discards_per_write(&workload).into())]
}

fn year(year: &Year, [requests_goal, space_goal]: [&'static str; 2]) -> Vec<Row> {
    let has_counterpart = year.hosts == 1 && !year.is_thin;
    // All figures are counts, so the three subjects can age concurrently.
    let [luna, noautodefrag, qcow2] = std::thread::scope(|scope| {
        let threads = [
            scope.spawn(|| aging::age_for_a_year(year, Autodefrag::Default)),
            scope.spawn(|| {
                ensure!(aging::has_noautodefrag()?, "no such mount option");
                aging::age_for_a_year(year, Autodefrag::Off)
            }),
            scope.spawn(|| {
                ensure!(has_counterpart, "no counterpart");
                qcow2::age_for_a_year(year)
            }),
        ];
        threads.map(|thread| thread.join().unwrap_or_else(|_| Err(anyhow!("the measurement panicked"))))
    });
    let compare = |row: Row, figure: fn(&YearFigures) -> f64| {
        let row = row.luna(Cell::of(&luna, figure)).noautodefrag(Cell::of(&noautodefrag, figure));
        if has_counterpart { row.qcow2(Cell::of(&qcow2, figure)) } else { row }
    };
    let Year { full_percent, hosts, days, .. } = year;
    let pattern = format!("{:?}", year.pattern).to_lowercase();
    let kind = if year.is_thin { "thin" } else { "thick" };
    let key = format!("{pattern}-{full_percent}-{kind}-{hosts}");
    let title = format!("LUN requests per MiB after {days} days: {pattern}, {full_percent}% full, {kind}, hosts: {hosts}");
    let requests = Row::new(&format!("requests-{key}"), &title, Unit::Average, requests_goal);
    let space = Row::new(&format!("space-{key}"), "its snapshot space per changed byte", Unit::Ratio, space_goal);
    vec![compare(requests, |figures| figures.requests_per_mib), compare(space, |figures| figures.space_per_changed_byte)]
}

fn thin_space(plan: &Plan) -> Vec<Row> {
    let workload = plan.scattered(1024, 7, 1000);
    let written_mib = mib(workload.writes() as u64 * BLOCK_BYTES);
    let title = format!("space for {written_mib:.0} MiB written to a {} MiB thin image over 7 snapshots", workload.image_bytes / MIB);
    let row = Row::new("thin-space", &title, Unit::Mib, "no more than qcow2");
    vec![row.luna(aging::thin_space_bytes(&workload).map(mib).into()).qcow2(qcow2::thin_space_bytes(&workload).map(mib).into())]
}

fn daemon_memory(plan: &Plan) -> Vec<Row> {
    let images = plan.scaled(50);
    let idle_seconds = plan.scaled(30);
    let memory = aging::daemon_memory(&plan.fragmenting(), images, Duration::from_secs(idle_seconds as u64));
    let open = Row::new("memory-open", &format!("memory of a daemon with {images} fragmented images open"), Unit::Mib, "at most 256 MiB");
    let closed = Row::new("memory-closed", &format!("the same, {idle_seconds} s after they are closed"), Unit::Mib, "at most 100 MiB");
    vec![open.luna(Cell::of(&memory, |memory| mib(memory.open_bytes))), closed.luna(Cell::of(&memory, |memory| mib(memory.closed_bytes)))]
}

fn map_growth(plan: &Plan) -> Vec<Row> {
    let few = plan.scaled(20_000);
    let many = 10 * few;
    let work = aging::map_work(few, plan.seed).and_then(|small| Ok([small, aging::map_work(many, plan.seed)?]));
    let row = |key: &str, what: &str| {
        Row::new(key, &format!("growth of the {what} of `qemu-img map` from {few} to {many} extents"), Unit::Average, "at most 12")
    };
    let growth = |small: u64, large: u64| large as f64 / small.max(1) as f64;
    vec![
        row("map-transactions", "transactions").luna(Cell::of(&work, |[small, large]| growth(small.transactions, large.transactions))),
        row("map-reads", "LUN reads").luna(Cell::of(&work, |[small, large]| growth(small.lun_reads, large.lun_reads))),
    ]
}

fn fsck_memory(plan: &Plan) -> Vec<Row> {
    let tib = plan.scaled(64) as u64;
    let row = Row::new("fsck-memory", &format!("memory of fsck on an empty {tib} TiB volume"), Unit::Mib, "at most 256 MiB");
    vec![row.luna(aging::fsck_peak_bytes(tib * 1024 * GIB).map(mib).into())]
}

fn tree_reads(plan: &Plan) -> Vec<Row> {
    let row = Row::new("tree-reads", "extent tree reads per I/O after a snapshot", Unit::Ratio, "0");
    vec![row.luna(aging::tree_reads_per_io(&plan.fragmenting(), plan.scaled(2000)).into())]
}

//! One run: for each latency, starts the subjects, measures them side by side in short rounds, and prints the tables.
//!
//! Invariant: all figures of a row come from the same rounds. A subject that fails is reported as missing and the run continues.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};

use crate::fio::{self, Load, RANDOM, Target, Task};
pub use crate::plan::Plan;
use crate::report::{Report, Table};
use crate::rows::{Measure, Row, rows};
use crate::site::{Kind, Site, Subject};
use crate::world::{self, World};
use crate::{calls, data_path, hosts, limits, product};

/// Size of the sparse file for first writes: so large that few blocks are written twice.
const THIN_BYTES: u64 = 10 << 30;
const THIN: &str = "bench-thin";
/// Parts that are not rows of the table of bars: what FUSE allows; mount times, large files and memory.
const PARTS: [&str; 2] = ["limits", "volume"];
/// The part that measures the cost of an I/O.
const DATA_PATH: &str = "data-path";

/// All names for `--only`.
pub fn names() -> Vec<&'static str> {
    rows().iter().map(|row| row.name).chain(PARTS).chain([DATA_PATH]).collect()
}

/// Runs the measurement and prints the tables.
pub fn run(mut plan: Plan) -> anyhow::Result<()> {
    if plan.luna.is_empty() {
        plan.luna.push(product::default_binary().context("no `luna` binary in the directory of this program; use --luna FILE")?);
    }
    ensure!(plan.luna.len() <= 2, "--luna can be given twice at most: the old binary and the new one");
    let mut report = Report {
        date: world::run(Command::new("date").args(["-u", "+%Y-%m-%d %H:%M UTC"]))?.trim().to_string(),
        kernel: std::fs::read_to_string("/proc/sys/kernel/osrelease")?.trim().to_string(),
        cores: world::cores(),
        load: std::fs::read_to_string("/proc/loadavg")?.split(' ').next().unwrap_or("?").to_string(),
        builds: plan.luna.iter().map(|path| path.display().to_string()).collect(),
        ..Report::default()
    };
    if plan.wants(DATA_PATH) {
        match data_path::measure(&plan) {
            Ok(tables) => report.data_path = tables,
            Err(error) => report.missing.push(format!("the data path: {error:#}")),
        }
    }
    let wanted: Vec<Row> = rows().into_iter().filter(|row| plan.wants_row(row)).collect();
    for latency_ms in plan.latencies_ms.iter().filter(|_| !wanted.is_empty()) {
        let table = bars(&plan, *latency_ms, &wanted, &mut report)?;
        report.tables.push(table);
    }
    if PARTS.iter().any(|part| plan.wants(part)) {
        memory_lun(&plan, &mut report)?;
    }
    print!("{}", report.markdown());
    if let Some(path) = &plan.json {
        let text = serde_json::to_string_pretty(&report.json())?;
        std::fs::write(path, text + "\n").with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Measures [`PARTS`].
fn memory_lun(plan: &Plan, report: &mut Report) -> anyhow::Result<()> {
    let mut world = World::new(&plan.medium)?;
    let site =
        Site::start(&mut world, 0, &[Kind::Nbd], &plan.luna[plan.luna.len() - 1..], plan.newest_options.as_deref(), &mut report.missing)?;
    if plan.wants(PARTS[0]) {
        report.limits = limits::measure(&mut world, &site, plan.rounds, plan.time)?;
    }
    if let Some(volume) = site.volumes.first().filter(|_| plan.wants(PARTS[1])) {
        (report.extra.mkfs_seconds, report.extra.mount_seconds) = (Some(volume.mkfs_seconds), Some(volume.mount.seconds));
        if let Err(error) = volume.mount.measure_extra(&mut report.extra) {
            report.missing.push(format!("large files and memory: {error:#}"));
        }
        match volume.mount.unmount(&mut world) {
            Ok(seconds) => report.extra.umount_seconds = Some(seconds),
            Err(error) => report.missing.push(format!("umount: {error:#}")),
        }
    }
    Ok(())
}

/// Measures the rows on LUNs of one latency: first all that need one host, because a second one makes locks a matter of the network.
fn bars(plan: &Plan, latency_ms: u64, wanted: &[Row], report: &mut Report) -> anyhow::Result<Table> {
    let mut world = World::new(&plan.medium)?;
    report.effort = format!("{} rounds of {} ms; {}", plan.rounds, plan.time.as_millis(), world.awake());
    let mut site = Site::start(&mut world, latency_ms, &plan.kinds, &plan.luna, plan.newest_options.as_deref(), &mut report.missing)?;
    if wanted.iter().any(|row| matches!(row.measure, Measure::Calls(_) | Measure::FirstWrites(_))) {
        site.mount_ext4(&mut world, &mut report.missing);
    }
    let (two_hosts, one_host): (Vec<Row>, Vec<Row>) = wanted.iter().partition(|row| row.needs_two_hosts());
    let mut rounds =
        Rounds { time: plan.time, scratch: world.dir.clone(), table: Table { latency_ms, ..Table::default() }, missing: Vec::new() };
    for (rows, hosts) in [(one_host, 1), (two_hosts, 2)].into_iter().filter(|(rows, _)| !rows.is_empty()) {
        if hosts == 2 {
            site.mount_second_hosts(&mut world, &mut report.missing);
        }
        for round in 1..=plan.rounds {
            eprintln!("LUN of {latency_ms} ms, {hosts} host(s): round {round}/{}", plan.rounds);
            rounds.measure(&site, &rows)?;
        }
    }
    report.missing.append(&mut rounds.missing);
    Ok(rounds.table)
}

/// A figure of Luna.
struct Figure {
    value: f64,
    reference: Option<f64>,
    tail: Option<f64>,
}

/// The rounds of one table.
struct Rounds {
    time: Duration,
    scratch: PathBuf,
    table: Table,
    missing: Vec<String>,
}

impl Rounds {
    fn add(&mut self, row: &Row, volume: &Subject, figure: anyhow::Result<Figure>) {
        match figure {
            Ok(figure) => {
                let cell = self.table.cells.entry((row.name, volume.kind, volume.build)).or_default();
                cell.values.push(figure.value);
                cell.references.extend(figure.reference);
                cell.tails.extend(figure.tail);
            }
            Err(error) => self.miss(format!("{} on a {} of {} ms: {error:#}", row.name, volume.kind.title(), self.table.latency_ms)),
        }
    }

    /// Reports the same failure of several rounds once.
    fn miss(&mut self, what: String) {
        if !self.missing.contains(&what) {
            self.missing.push(what);
        }
    }

    /// One round of all rows.
    fn measure(&mut self, site: &Site, rows: &[Row]) -> anyhow::Result<()> {
        let round_trips = self.fio(site, rows)?;
        let tcp = hosts::tcp_round_trip(Duration::from_millis(50))?;
        for row in rows {
            let ext4 = match (row.measure, &site.ext4) {
                (Measure::Calls(call), Some(dir)) => Some(call(dir, self.time).with_context(|| format!("{} on ext4", row.name))?),
                _ => None,
            };
            for volume in &site.volumes {
                let round_trip = round_trips.get(&volume.kind).copied();
                let reference = match row.measure {
                    Measure::InTurn if site.latency_ms == 0 => Some(tcp),
                    Measure::InTurn | Measure::RoundTrips(_) => round_trip,
                    _ => ext4,
                };
                if let Some(figure) = self.figure(row, volume, reference) {
                    self.add(row, volume, figure);
                }
            }
        }
        Ok(())
    }

    /// One figure of a row that is not measured by fio.
    fn figure(&self, row: &Row, volume: &Subject, reference: Option<f64>) -> Option<anyhow::Result<Figure>> {
        let (dir, time) = (&volume.mount.dir, self.time);
        let plain = |value| Figure { value, reference, tail: None };
        let times = |(value, tail)| Figure { value, reference: None, tail: Some(tail) };
        let both = || volume.second.as_deref().map(|second| [dir.as_path(), second]).context("there is no second host");
        Some(match row.measure {
            Measure::Data(_) | Measure::FirstWrites(_) => return None,
            Measure::Calls(call) | Measure::RoundTrips(call) => call(dir, time).map(plain),
            Measure::StatBesideReads(job) => {
                let load = Load::start(job, &volume.disk, &self.scratch);
                load.and_then(|_load| calls::stat_times(dir, time)).map(times)
            }
            Measure::StatBesideSyncs => std::thread::scope(|scope| {
                let load = scope.spawn(|| calls::write_fsync(dir, time * 2));
                let measured = calls::stat_times(dir, time);
                load.join().map_err(|_| anyhow!("thread panicked"))??;
                measured.map(times)
            }),
            Measure::InTurn => both().and_then(|dirs| hosts::in_turn(dirs, time)).map(plain),
            Measure::CreateTogether => both().and_then(|dirs| hosts::create_together(dirs, time)).map(|(alone, together)| Figure {
                value: together,
                reference: Some(alone),
                tail: None,
            }),
        })
    }

    /// The rows that fio measures, in one process. Returns the duration of a write to each kind of bare LUN, in microseconds.
    fn fio(&mut self, site: &Site, rows: &[Row]) -> anyhow::Result<BTreeMap<Kind, f64>> {
        let path = |path: &Path| Target::Path(path.into());
        let first_writes = |job, dir: &Path| Task { span_bytes: THIN_BYTES, ..Task::new(job, path(&dir.join(THIN))) };
        let mut pairs = Vec::new();
        for (row, volume) in rows.iter().flat_map(|row| site.volumes.iter().map(move |volume| (row, volume))) {
            let bare = site.bare.get(&volume.kind);
            match row.measure {
                Measure::Data(job) => {
                    pairs.push((row, volume, bare.map(|lun| Task::new(job, lun.clone())), Task::new(job, path(&volume.disk))));
                }
                Measure::FirstWrites(job) => {
                    let ext4 = site.ext4.as_ref().map(|dir| first_writes(job, dir));
                    pairs.push((row, volume, ext4, first_writes(job, &volume.mount.dir)));
                }
                _ => {}
            }
        }
        let needs_round_trip = rows.iter().any(|row| matches!(row.measure, Measure::RoundTrips(_) | Measure::InTurn));
        let writes: Vec<_> =
            (site.bare.iter().filter(|_| needs_round_trip)).map(|(kind, lun)| (*kind, Task::new(RANDOM[1], lun.clone()))).collect();
        let mut tasks: Vec<Task> = Vec::new();
        for task in pairs.iter().flat_map(|pair| pair.2.iter().chain([&pair.3])).chain(writes.iter().map(|write| &write.1)) {
            if !tasks.contains(task) {
                tasks.push(task.clone());
            }
        }
        if tasks.is_empty() {
            return Ok(BTreeMap::new());
        }
        let has_first_writes = rows.iter().any(|row| matches!(row.measure, Measure::FirstWrites(_)));
        let dirs = site.volumes.iter().map(|volume| &volume.mount.dir).chain(&site.ext4).filter(|_| has_first_writes);
        let thin: Vec<_> = dirs.map(|dir| dir.join(THIN)).collect();
        // A file that cannot be created is missing in the figures of fio.
        thin.iter().for_each(|path| drop(File::create_new(path).and_then(|file| file.set_len(THIN_BYTES))));
        let rates = fio::run(&tasks, self.time)?;
        thin.iter().for_each(|path| drop(std::fs::remove_file(path)));
        let rate = |task: &Task| rates[tasks.iter().position(|other| other == task)?];
        for (row, volume, reference, task) in &pairs {
            let figure = rate(task).map(|value| Figure { value, reference: reference.as_ref().and_then(rate), tail: None });
            self.add(row, volume, figure.context("fio failed"));
        }
        Ok(writes.iter().filter_map(|(kind, task)| Some((*kind, 1e6 / rate(task)?))).collect())
    }
}

//! The tables of a run: medians, ratios and bars, as markdown for `docs/reference/performance.md` and as JSON.
//!
//! Pure functions. A missing figure is printed as a dash and is never part of a ratio. The limit is computed here from figures of the
//! same run: the cost per operation of the LUN and of the bare FUSE mount in memory are added. At depth 1 this cost is the latency.

use std::collections::BTreeMap;
use std::fmt::Write;

use serde::Serialize;

use crate::data_path;
use crate::fio::{Job, RANDOM, SEQUENTIAL};
use crate::product::Extra;
use crate::rows::{Row, rows};
use crate::site::Kind;
use crate::statistics::median;

/// What was measured for the table of limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Subject {
    /// The bare LUN.
    Lun,
    /// A bare FUSE mount that answers from memory.
    MemoryDoor,
    /// A bare FUSE mount over the LUN.
    Door,
    /// Our mount.
    Mount,
}

/// All samples of the table of limits, by subject and job.
#[derive(Debug, Clone, Default)]
pub struct Limits(BTreeMap<(Subject, &'static str), Vec<f64>>);

impl Limits {
    /// The jobs, in the order of the table.
    pub fn jobs() -> impl Iterator<Item = Job> {
        RANDOM.into_iter().filter(|job| job.depth < 128).chain(SEQUENTIAL)
    }

    /// Adds a sample.
    pub fn add(&mut self, subject: Subject, job: &'static str, value: f64) {
        self.0.entry((subject, job)).or_default().push(value);
    }

    fn median(&self, subject: Subject, job: &'static str) -> Option<f64> {
        median(self.0.get(&(subject, job))?)
    }

    /// The best possible rate of a FUSE mount over this LUN.
    fn limit(&self, job: &'static str) -> Option<f64> {
        Some(1.0 / (1.0 / self.median(Subject::Lun, job)? + 1.0 / self.median(Subject::MemoryDoor, job)?))
    }
}

/// Samples of one row and one Luna volume.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Cell {
    /// Figures of Luna.
    pub values: Vec<f64>,
    /// Figures of what it is compared with, from the same rounds.
    pub references: Vec<f64>,
    /// 99th percentiles, where they are measured.
    pub tails: Vec<f64>,
}

/// The table of bars for LUNs of one latency.
#[derive(Debug, Clone, Default)]
pub struct Table {
    /// Latency of the LUNs.
    pub latency_ms: u64,
    /// By name of the row, kind of the LUN and index of the binary.
    pub cells: BTreeMap<(&'static str, Kind, usize), Cell>,
}

/// All figures of one run, and the conditions.
#[derive(Debug, Clone, Default)]
pub struct Report {
    /// Start of the run, UTC.
    pub date: String,
    /// Kernel release.
    pub kernel: String,
    /// Number of CPU cores.
    pub cores: usize,
    /// Load average at the start. Above the number of cores, other programs influence the figures.
    pub load: String,
    /// Number and length of the rounds.
    pub effort: String,
    /// Names of the binaries, the oldest first.
    pub builds: Vec<String>,
    /// One for each binary.
    pub data_path: Vec<data_path::Table>,
    /// One for each latency.
    pub tables: Vec<Table>,
    /// What FUSE allows.
    pub limits: Limits,
    /// Figures that only our mount has.
    pub extra: Extra,
    /// What could not be measured, and why.
    pub missing: Vec<String>,
}

fn ratio(value: Option<f64>, base: Option<f64>) -> Option<f64> {
    match (value, base) {
        (Some(value), Some(base)) if base > 0.0 => Some(value / base),
        _ => None,
    }
}

fn number(value: Option<f64>) -> String {
    match value {
        None => "–".into(),
        Some(value) if value >= 100.0 => {
            let digits = format!("{value:.0}");
            let mut out = String::new();
            for (index, digit) in digits.chars().enumerate() {
                if index > 0 && (digits.len() - index) % 3 == 0 {
                    out.push(',');
                }
                out.push(digit);
            }
            out
        }
        Some(value) => format!("{value:.1}"),
    }
}

fn with_bar(value: Option<f64>, bar: f64) -> String {
    match value {
        None => "–".into(),
        Some(value) if value >= bar => format!("{value:.2}"),
        Some(value) => format!("**{value:.2}** (bar {bar:.2})"),
    }
}

impl Table {
    fn markdown(&self, out: &mut String, builds: usize) {
        let kinds: Vec<Kind> = [Kind::Device, Kind::Nbd].into_iter().filter(|kind| self.cells.keys().any(|key| key.1 == *kind)).collect();
        let _ = write!(out, "| LUN of {} ms | compared with |", self.latency_ms);
        for kind in &kinds {
            let luna = if builds == 2 { "old Luna | new Luna | new/old" } else { "Luna" };
            let _ = write!(out, " {}: that | {luna} | ratio |", kind.title());
        }
        let _ = writeln!(out, " bar |\n|---|---|{}---|", "---|".repeat(kinds.len() * if builds == 2 { 5 } else { 3 }));
        for row in rows().iter().filter(|row| self.cells.keys().any(|key| key.0 == row.name)) {
            let _ = write!(out, "| {} | {} |", row.title, row.reference().unwrap_or("–"));
            for kind in &kinds {
                self.row_of_kind(out, row, *kind, builds);
            }
            let bar = row.bar(self.latency_ms).map_or("–".into(), |bar| if bar >= 100.0 { number(Some(bar)) } else { bar.to_string() });
            let _ = writeln!(out, " {bar} |");
        }
        out.push('\n');
    }

    fn row_of_kind(&self, out: &mut String, row: &Row, kind: Kind, builds: usize) {
        let cells: Vec<Cell> = (0..builds).map(|build| self.cells.get(&(row.name, kind, build)).cloned().unwrap_or_default()).collect();
        let values: Vec<_> = cells.iter().map(|cell| median(&cell.values)).collect();
        let (newest, reference) = (values.last().copied().flatten(), cells.last().and_then(|cell| median(&cell.references)));
        let bold = |text: String, figure: Option<f64>| match figure {
            Some(figure) if row.misses_bar(figure, self.latency_ms) => format!("**{text}**"),
            _ => text,
        };
        let _ = write!(out, " {} |", number(reference));
        for (cell, value) in cells.iter().zip(&values) {
            let tail = median(&cell.tails).map_or_default(|tail| format!(" (99 %: {})", number(Some(tail))));
            let text = number(*value) + &tail;
            let _ = write!(out, " {} |", if row.reference().is_some() { text } else { bold(text, *value) });
        }
        if builds == 2 {
            let _ = write!(out, " {} |", with_bar(ratio(newest, values[0]), 0.0));
        }
        let share = ratio(newest, reference);
        let _ = write!(out, " {} |", bold(with_bar(share, 0.0), share));
    }
}

impl Report {
    /// The tables as markdown.
    pub fn markdown(&self) -> String {
        let mut out = String::new();
        let _ = writeln!(out, "Measured {} on Linux {}, {} cores (load {} at the start).", self.date, self.kernel, self.cores, self.load);
        if let [old, new] = &self.builds[..] {
            let _ = writeln!(out, "Old: {old}; new: {new}; the ratio is that of the new one.");
        }
        let _ = writeln!(out, "Medians; operations per second where no unit is given; a figure in bold misses its bar.\n");
        out.extend(self.data_path.iter().map(data_path::Table::markdown));
        if !self.tables.is_empty() {
            let _ = writeln!(out, "The following LUNs are files in memory; {}.\n", self.effort);
        }
        for table in self.tables.iter().filter(|table| !table.cells.is_empty()) {
            table.markdown(&mut out, self.builds.len());
        }
        self.limits_table(&mut out);
        self.extra_table(&mut out);
        for line in &self.missing {
            let _ = writeln!(out, "- not measured: {line}");
        }
        out
    }

    fn limits_table(&self, out: &mut String) {
        if self.limits.0.is_empty() {
            return;
        }
        let _ = writeln!(
            out,
            "| O_DIRECT, NBD, 0 ms | bare LUN | FUSE alone | limit | pass-through | pass-through/limit | Luna | Luna/pass-through | mount/limit |"
        );
        let _ = writeln!(out, "|---|---|---|---|---|---|---|---|---|");
        for job in Limits::jobs() {
            let of = |subject| self.limits.median(subject, job.name);
            let limit = self.limits.limit(job.name);
            let (door, mount) = (of(Subject::Door), of(Subject::Mount));
            let (limit_bar, door_bar) = match (job.is_sequential(), job.depth) {
                (true, _) => (0.0, 0.90),
                (false, 1) => (0.75, 0.95),
                (false, _) => (0.60, 0.95),
            };
            let _ = writeln!(
                out,
                "| {} | {} | {} | {} | {} | {} | {} | {} | {} |",
                job.title,
                number(of(Subject::Lun)),
                number(of(Subject::MemoryDoor)),
                number(limit),
                number(door),
                with_bar(ratio(door, limit), limit_bar),
                number(mount),
                with_bar(ratio(mount, door), door_bar),
                with_bar(ratio(mount, limit), limit_bar),
            );
        }
        out.push('\n');
    }

    fn extra_table(&self, out: &mut String) {
        let extra = &self.extra;
        let rows = [
            ("mkfs", extra.mkfs_seconds, "s", None),
            ("mount", extra.mount_seconds, "s", Some(1.0)),
            ("umount", extra.umount_seconds, "s", Some(1.0)),
            ("fallocate of 100 GiB", extra.fallocate_100g_seconds, "s", Some(1.0)),
            ("1 TiB sparse file, time", extra.sparse_1t_seconds, "s", Some(1.0)),
            ("1 TiB sparse file, space", extra.sparse_1t_mib, "MiB", Some(1.0)),
            ("daemon memory, 100 GiB of disk files open", extra.daemon_rss_mib, "MiB", Some(150.0)),
        ];
        if rows.iter().all(|row| row.1.is_none()) {
            return;
        }
        let _ = writeln!(out, "| our mount | measured | bar |\n|---|---|---|");
        for (title, value, unit, bar) in rows {
            let measured = match (value, bar) {
                (None, _) => "–".into(),
                (Some(value), Some(bar)) if value > bar => format!("**{value:.3} {unit}**"),
                (Some(value), _) => format!("{value:.3} {unit}"),
            };
            let bar = bar.map_or("–".into(), |bar| format!("{bar} {unit}"));
            let _ = writeln!(out, "| {title} | {measured} | {bar} |");
        }
        out.push('\n');
    }

    /// All figures as JSON, with the samples.
    pub fn json(&self) -> serde_json::Value {
        let bars: Vec<_> = (self.tables.iter())
            .flat_map(|table| table.cells.iter().map(|((row, kind, build), cell)| (table.latency_ms, row, kind, build, cell)))
            .map(|(latency_ms, row, kind, build, cell)| {
                serde_json::json!({
                    "latency_ms": latency_ms, "row": row, "lun": kind, "luna": self.builds.get(*build),
                    "median": median(&cell.values), "reference": median(&cell.references), "samples": cell,
                })
            })
            .collect();
        let limits: Vec<_> = (self.limits.0.iter())
            .map(|((subject, job), samples)| serde_json::json!({"subject": subject, "job": job, "median": median(samples), "samples": samples}))
            .collect();
        serde_json::json!({
            "date": self.date, "kernel": self.kernel, "cores": self.cores, "load": self.load, "effort": self.effort,
            "data_path": self.data_path, "bars": bars, "limits": limits, "mount": self.extra, "missing": self.missing,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_of_odd_even_and_none() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[9.0, 1.0, 4.0]), Some(4.0));
        assert_eq!(median(&[9.0, 1.0, 4.0, 6.0]), Some(5.0));
    }

    #[test]
    fn the_limit_adds_costs() {
        let mut limits = Limits::default();
        limits.add(Subject::Lun, "randread-1", 20_000.0);
        assert_eq!(limits.limit("randread-1"), None);
        limits.add(Subject::MemoryDoor, "randread-1", 20_000.0);
        limits.add(Subject::Door, "randread-1", 5_000.0);
        let text = Report { limits, ..Report::default() }.markdown();
        assert!(
            text.contains("| 4 KiB random read, depth 1 | 20,000 | 20,000 | 10,000 | 5,000 | **0.50** (bar 0.75) | – | – | – |"),
            "{text}"
        );
    }

    #[test]
    fn a_missed_bar_is_bold_and_a_missing_figure_is_a_dash() {
        let cell = |value, reference, tails: &[f64]| Cell { values: vec![value], references: reference, tails: tails.to_vec() };
        let mut table = Table { latency_ms: 1, ..Table::default() };
        table.cells.insert(("randread-1", Kind::Device, 0), cell(500.0, vec![1000.0], &[]));
        table.cells.insert(("dd", Kind::Nbd, 0), cell(9.0, vec![10.0], &[]));
        table.cells.insert(("stat-beside-reads", Kind::Device, 0), cell(2000.0, vec![], &[3000.0]));
        table.cells.insert(("write-fsync", Kind::Device, 0), cell(3400.0, vec![1000.0], &[]));
        let extra = Extra { mount_seconds: Some(2.0), ..Extra::default() };
        let missing = vec!["our mount: no binary".into()];
        let report = Report { tables: vec![table], builds: vec!["luna".into()], extra, missing, ..Report::default() };
        let text = report.markdown();
        for line in [
            "| 4 KiB random read, depth 1 | bare LUN | 1,000 | 500 | **0.50** | – | – | – | 0.8 |",
            "| `dd bs=4k conv=fsync` into a new file, MiB/s | ext4 | – | – | – | 10.0 | 9.0 | 0.90 | 0.8 |",
            "| – | – | **2,000 (99 %: 3,000)** | – | – | – | – | 1,000 |",
            "| 1,000 | 3,400 | 3.40 | – | – | – | 3 |",
            "| mount | **2.000 s** | 1 s |",
            "- not measured: our mount: no binary",
        ] {
            assert!(text.contains(line), "{line}\n{text}");
        }
        assert_eq!(report.json()["bars"][0]["row"], "dd");
    }
}

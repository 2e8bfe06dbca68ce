//! What `luna top` shows: rates from two replies of the daemon, and sorted tables.

use luna_control::counters::{Latency, TimeOf};
use luna_control::disks::{Disks, OpenDisk};
use luna_control::locks::{Contested, ContestedLock};
use luna_control::status::Member;
use luna_control::{Reply, Status};
use luna_health::assessment::judged;
use luna_health::verdict::{Health, Problem};
use std::cmp::Ordering;
use std::time::Instant;

/// A table on the lower half of the screen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Page {
    Images,
    Locks,
    Hosts,
}

impl Page {
    pub(super) const ALL: [Self; 3] = [Self::Images, Self::Locks, Self::Hosts];
}

/// A column: its title, its width, and whether the table is sorted by it from the largest number down.
#[derive(Clone, Copy, Debug)]
pub(super) struct Column {
    pub(super) title: &'static str,
    pub(super) width: u16,
    pub(super) is_number: bool,
}

impl Column {
    const fn text(title: &'static str, width: u16) -> Self {
        Self { title, width, is_number: false }
    }

    const fn number(title: &'static str, width: u16) -> Self {
        Self { title, width, is_number: true }
    }

    /// The columns of a page. The table is sorted by the first one until the user selects another.
    pub(super) fn of(page: Page) -> &'static [Self] {
        const DISKS: &[Column] = &[
            Column::number("IOPS", 8),
            Column::number("READ/s", 8),
            Column::number("WRITE/s", 8),
            Column::number("MiB/s", 8),
            Column::number("READ ms", 8),
            Column::number("WRITE ms", 8),
            Column::text("HOST", 12),
            Column::text("IMAGE", 0),
        ];
        const LOCKS: &[Column] = &[
            Column::number("WAITS/s", 8),
            Column::number("WAITS", 9),
            Column::number("WAITING", 8),
            Column::text("MODE", 5),
            Column::text("LOCK", 20),
            Column::text("FILE", 0),
        ];
        const HOSTS: &[Column] = &[
            Column::number("SLOT", 5),
            Column::text("HOST", 16),
            Column::text("STATE", 10),
            Column::number("HEARTBEAT ms", 12),
            Column::text("LINK", 5),
            Column::number("IOPS", 8),
            Column::text("ADDRESS", 0),
        ];
        match page {
            Page::Images => DISKS,
            Page::Locks => LOCKS,
            Page::Hosts => HOSTS,
        }
    }

    /// The column with the name of the object.
    #[cfg(test)]
    pub(super) fn name_at(page: Page) -> usize {
        Self::of(page).len() - 1
    }
}

/// The replies of the daemon at one moment.
pub(super) struct Sample {
    pub(super) at: Instant,
    pub(super) status: Reply<Status>,
    disks: Vec<OpenDisk>,
    locks: Vec<ContestedLock>,
}

impl Sample {
    pub(super) fn new(status: Reply<Status>, disks: Disks, contested: Contested) -> Self {
        Self { at: Instant::now(), status, disks: disks.disks, locks: contested.locks }
    }
}

/// Requests of one kind since the last sample.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Rate {
    pub(super) per_s: f64,
    pub(super) average_ms: f64,
    /// The 99th percentile of the latency.
    pub(super) p99_ms: f64,
}

/// The state of the screen.
pub(super) struct Screen {
    pub(super) dir: String,
    pub(super) now: Sample,
    before: Option<Sample>,
    pub(super) error: Option<String>,
    pub(super) page: Page,
    pub(super) sorted_by: usize,
    pub(super) is_reversed: bool,
    pub(super) row: usize,
    pub(super) filter: String,
    pub(super) typing: bool,
    pub(super) is_paused: bool,
    pub(super) shows_help: bool,
}

impl Screen {
    pub(super) fn new(dir: String, first: Sample) -> Self {
        Self {
            dir,
            now: first,
            before: None,
            error: None,
            page: Page::Images,
            sorted_by: 0,
            is_reversed: false,
            row: 0,
            filter: String::new(),
            typing: false,
            is_paused: false,
            shows_help: false,
        }
    }

    pub(super) fn add(&mut self, sample: Sample) {
        self.before = Some(std::mem::replace(&mut self.now, sample));
        self.error = None;
    }

    pub(super) fn health(&self) -> (Health, Vec<Problem>) {
        judged(&self.now.status, &self.dir)
    }

    /// Shows another page.
    pub(super) fn turn(&mut self, by: usize) {
        let at = Page::ALL.iter().position(|p| *p == self.page).unwrap_or(0);
        self.page = Page::ALL[(at + by) % Page::ALL.len()];
        self.row = 0;
        self.sorted_by = 0;
        self.is_reversed = false;
    }

    pub(super) fn sort_by_next(&mut self) {
        self.sorted_by = (self.sorted_by + 1) % Column::of(self.page).len();
        self.is_reversed = false;
    }

    /// The requests of one kind in `times` of the status.
    pub(super) fn rate(&self, kind: TimeOf) -> Rate {
        let Some(before) = &self.before else { return Rate::default() };
        let seconds = (self.now.at - before.at).as_secs_f64().max(0.001);
        let none = Latency::default();
        let [new, old] = [&self.now, before].map(|sample| sample.status.times.as_ref().and_then(kind).unwrap_or(&none));
        let count = new.count as f64 - old.count as f64;
        if count <= 0.0 {
            return Rate::default();
        }
        let mut left = count * 0.99;
        let mut p99_ms = 0.0;
        for (n, bucket) in (0..).zip(&new.buckets) {
            left -= *bucket as f64 - old.buckets.get(n as usize).copied().unwrap_or(0) as f64;
            if left <= 0.0 {
                p99_ms = 2_f64.powi(n) / 1000.0;
                break;
            }
        }
        Rate { per_s: count / seconds, average_ms: (new.nanos as f64 - old.nanos as f64) / count / 1e6, p99_ms }
    }

    /// The rows of the page, sorted and filtered.
    pub(super) fn rows(&self) -> Vec<Vec<String>> {
        let mut rows = match self.page {
            Page::Images => self.now.disks.iter().map(|d| self.disk(d)).collect(),
            Page::Locks => self.now.locks.iter().map(|l| self.lock(l)).collect(),
            Page::Hosts => self.now.status.members.iter().map(|m| self.host(m)).collect::<Vec<_>>(),
        };
        let filter = self.filter.to_lowercase();
        rows.retain(|row| filter.is_empty() || row.iter().any(|cell| cell.to_lowercase().contains(&filter)));
        let number = |text: &str| text.parse::<f64>().unwrap_or(-1.0);
        let at = self.sorted_by;
        let column = Column::of(self.page)[self.sorted_by];
        rows.sort_by(|a, b| {
            let order = match column.is_number {
                true => number(&b[at]).partial_cmp(&number(&a[at])).unwrap_or(Ordering::Equal),
                false => a[at].cmp(&b[at]),
            };
            if self.is_reversed { order.reverse() } else { order }
        });
        rows
    }

    fn host_name(&self, slot: u16) -> String {
        self.now.status.member(slot).map_or_else(|| format!("slot {slot}"), |m| m.name.clone())
    }

    fn disk(&self, d: &OpenDisk) -> Vec<String> {
        let reads = d.read.per_s;
        let writes = d.write.per_s;
        let latency = |us: f64| format!("{:.2}", us / 1000.0);
        let mib = (d.read.bytes_per_s + d.write.bytes_per_s) / 1_048_576.0;
        vec![
            format!("{:.0}", reads + writes),
            format!("{reads:.0}"),
            format!("{writes:.0}"),
            format!("{mib:.1}"),
            latency(d.read.latency_us),
            latency(d.write.latency_us),
            self.host_name(d.slot),
            d.file.clone().unwrap_or_else(|| format!("inode {}", d.inode)),
        ]
    }

    fn lock(&self, ContestedLock { lock: l, file }: &ContestedLock) -> Vec<String> {
        let waits = l.contests as f64;
        let rate = self.before.as_ref().map_or(0.0, |before| {
            let old = before.locks.iter().map(|o| &o.lock).find(|o| o.class == l.class && o.number == l.number);
            let seconds = (self.now.at - before.at).as_secs_f64().max(0.001);
            (waits - old.map_or(0.0, |o| o.contests as f64)) / seconds
        });
        vec![
            format!("{:.0}", rate.max(0.0)),
            format!("{waits:.0}"),
            l.waiters.to_string(),
            l.mode.clone(),
            format!("{} {}", l.class, l.number),
            file.clone().unwrap_or_default(),
        ]
    }

    fn host(&self, m: &Member) -> Vec<String> {
        let own = self.now.disks.iter().filter(|d| d.slot == m.slot);
        let iops: f64 = own.map(|d| d.read.per_s + d.write.per_s).sum();
        let state = if m.silent { "silent".to_owned() } else { m.state.to_string() };
        let beat = m.beat_age_ms.map_or_else(|| "-".to_owned(), |ms| ms.to_string());
        vec![m.slot.to_string(), m.name.clone(), state, beat, m.link.to_string(), format!("{:.0}", iops.abs()), m.addr.clone()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn rates_come_from_two_samples() {
        let sample = |count: u64, nanos: u64, buckets: [u64; 4]| {
            let status = json!({ "times": { "read": { "count": count, "nanos": nanos, "buckets": buckets } } });
            Sample::new(Reply::new(status), Disks::default(), Contested::default())
        };
        let mut s = Screen::new(String::new(), sample(100, 1_000_000, [100, 0, 0, 0]));
        assert_eq!(s.rate(|t| t.read.as_ref()), Rate::default(), "one sample has no rate");
        let mut second = sample(300, 801_000_000, [101, 0, 0, 199]);
        second.at = s.now.at + std::time::Duration::from_secs(2);
        s.add(second);
        assert_eq!(s.rate(|t| t.read.as_ref()), Rate { per_s: 100.0, average_ms: 4.0, p99_ms: 0.008 });
    }
}

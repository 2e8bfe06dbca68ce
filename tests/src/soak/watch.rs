//! Memory, threads and descriptors of the daemons, and their growth.
//!
//! A leak shows in the anonymous memory without the caches. The resident size also has the program, the mirror and the caches.
//!
//! Growth is the slope of a line through the samples. The first quarter of the lifetime (at most two minutes) is left out, because
//! caches fill then. Growth is reported only for long lifetimes, peaks for all.

use crate::{Result, proc::memory_bytes};
use anyhow::Context;
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use std::{collections::BTreeMap, fs, path::Path};

/// More descriptors or threads than this are an error, whatever the load is.
const MOST: u64 = 400;

/// Values at one time.
#[derive(Clone, Copy, Debug)]
struct Sample {
    at_s: f64,
    rss_kib: u64,
    uncached_kib: u64,
    threads: u64,
    descriptors: u64,
}

/// The samples of one process.
#[derive(Clone, Debug)]
pub(super) struct Life {
    label: String,
    samples: Vec<Sample>,
}

#[derive(Debug)]
pub(super) struct Watch {
    begun: Instant,
    lives: BTreeMap<i32, Life>,
}

/// The resident memory of the daemon that lives for the whole run.
#[derive(Debug)]
pub(super) struct Survivor {
    host: String,
    pid: i32,
    start_bytes: u64,
    peak_bytes: u64,
    last_bytes: u64,
}

impl Survivor {
    /// Takes the first sample, before any work.
    pub(super) fn new(host: &str, pid: i32) -> Result<Self> {
        let mut survivor = Self { host: host.to_owned(), pid, start_bytes: 0, peak_bytes: 0, last_bytes: 0 };
        survivor.sample()?;
        survivor.start_bytes = survivor.last_bytes;
        Ok(survivor)
    }

    /// Fails if the daemon has exited. The peak is the kernel's high-water mark, so it includes the time between samples.
    pub(super) fn sample(&mut self) -> Result {
        let read = |field| memory_bytes(self.pid, field).with_context(|| format!("the daemon of {} has exited", self.host));
        self.last_bytes = read("VmRSS")?;
        self.peak_bytes = read("VmHWM")?.max(self.peak_bytes);
        Ok(())
    }

    pub(super) fn report(&self) -> Value {
        json!({ "host": self.host, "start_mib": self.start_bytes >> 20, "peak_mib": self.peak_bytes >> 20, "end_mib": self.last_bytes >> 20 })
    }
}

/// The size of the caches of the daemon on `dir`. `None` if it does not reply at once, as during a fault.
pub(super) fn cache_bytes(dir: &Path) -> Option<u64> {
    let dir = dir.to_owned();
    let ask = move || luna_client::daemon::status(&dir).ok()?.fields.counters?.files;
    let files = luna_sys::threads::finish_within("soak-status", Duration::from_millis(500), ask).ok()???;
    Some(files.cache_extent_bytes + files.cache_metadata_bytes + files.cache_write_bytes)
}

fn read_sample(pid: i32, cache_bytes: u64, at_s: f64) -> Option<Sample> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let field = |name: &str| -> Option<u64> {
        let line = status.lines().find_map(|l| l.strip_prefix(name))?;
        line.split_whitespace().next()?.parse().ok()
    };
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count() as u64;
    let uncached_kib = field("RssAnon:")?.saturating_sub(cache_bytes >> 10);
    Some(Sample { at_s, rss_kib: field("VmRSS:")?, uncached_kib, threads: field("Threads:")?, descriptors })
}

impl Watch {
    pub(super) fn new() -> Self {
        Self { begun: Instant::now(), lives: BTreeMap::new() }
    }

    /// Samples the process `pid`, which is called `label` in the report.
    pub(super) fn sample(&mut self, label: &str, pid: i32, cache_bytes: u64) {
        if let Some(s) = read_sample(pid, cache_bytes, self.begun.elapsed().as_secs_f64()) {
            let life = self.lives.entry(pid).or_insert_with(|| Life { label: label.to_owned(), samples: Vec::new() });
            life.samples.push(s);
        }
    }

    /// All processes, the longest lifetime first.
    fn longest(&self) -> Vec<&Life> {
        let mut all: Vec<&Life> = self.lives.values().collect();
        all.sort_by(|a, b| b.seconds().total_cmp(&a.seconds()));
        all
    }

    pub(super) fn report(&self) -> Value {
        let all = self.longest();
        json!({ "processes": all.len(), "longest_lives": all.iter().take(8).map(|l| l.report()).collect::<Vec<_>>() })
    }

    /// The first error of any process.
    pub(super) fn verdict(&self) -> Option<String> {
        self.lives.values().find_map(Life::verdict)
    }

    /// Memory of the largest process now, in MiB.
    pub(super) fn peak_mib(&self) -> u64 {
        self.lives.values().filter_map(|l| l.samples.last()).map(|s| s.rss_kib / 1024).max().unwrap_or(0)
    }
}

impl Life {
    fn seconds(&self) -> f64 {
        let at = |s: Option<&Sample>| s.map_or(0.0, |s| s.at_s);
        at(self.samples.last()) - at(self.samples.first())
    }

    /// Growth of `what` per hour.
    fn growth(&self, what: impl Fn(&Sample) -> u64) -> f64 {
        let begin = self.samples.first().map_or(0.0, |s| s.at_s) + (self.seconds() / 4.0).min(120.0);
        let points: Vec<(f64, f64)> = self.samples.iter().filter(|s| s.at_s >= begin).map(|s| (s.at_s / 3600.0, what(s) as f64)).collect();
        let n = points.len() as f64;
        let mean = points.iter().fold((0.0, 0.0), |m, p| (m.0 + p.0 / n, m.1 + p.1 / n));
        let over = points.iter().map(|p| (p.0 - mean.0).powi(2)).sum::<f64>();
        if over > 0.0 { points.iter().map(|p| (p.0 - mean.0) * (p.1 - mean.1)).sum::<f64>() / over } else { 0.0 }
    }

    fn report(&self) -> Value {
        let peak = |what: fn(&Sample) -> u64| self.samples.iter().map(what).max().unwrap_or(0);
        let last = |what: fn(&Sample) -> u64| self.samples.last().map_or(0, what);
        let round = |v: f64| (v * 10.0).round() / 10.0;
        let mut out = json!({
            "process": self.label, "minutes": round(self.seconds() / 60.0),
            "rss_mib": { "last": last(|s| s.rss_kib) / 1024, "peak": peak(|s| s.rss_kib) / 1024 },
            "uncached_anonymous_mib": { "last": last(|s| s.uncached_kib) / 1024, "peak": peak(|s| s.uncached_kib) / 1024 },
            "threads": { "last": last(|s| s.threads), "peak": peak(|s| s.threads) },
            "descriptors": { "last": last(|s| s.descriptors), "peak": peak(|s| s.descriptors) },
        });
        // The slope of a shorter lifetime has no meaning.
        if self.seconds() >= 300.0 {
            out["growth_per_hour"] = json!({
                "rss_mib": round(self.growth(|s| s.rss_kib) / 1024.0),
                "uncached_anonymous_mib": round(self.growth(|s| s.uncached_kib) / 1024.0),
                "threads": round(self.growth(|s| s.threads)),
                "descriptors": round(self.growth(|s| s.descriptors)),
            });
        }
        out
    }

    fn verdict(&self) -> Option<String> {
        let most = self.samples.iter().map(|s| s.threads.max(s.descriptors)).max().unwrap_or(0);
        (most > MOST).then(|| format!("{} had {most} threads or descriptors", self.label))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn life(rss_kib: impl Fn(u64) -> u64) -> Life {
        let sample = |n: u64| Sample { at_s: n as f64 * 10.0, rss_kib: rss_kib(n), uncached_kib: 0, threads: 9, descriptors: 20 };
        Life { label: "x".into(), samples: (0..180).map(sample).collect() }
    }

    #[test]
    fn a_leak_is_a_slope_and_a_cache_that_fills_is_not() {
        // 10 KiB every ten seconds
        let leak = life(|n| 50_000 + n * 10).growth(|s| s.rss_kib);
        assert!((leak - 3600.0).abs() < 1.0, "{leak}");
        let filling = life(|n| 50_000 + n.min(10) * 5000).growth(|s| s.rss_kib);
        assert!(filling.abs() < 1.0, "{filling}");
        let mut broken = life(|_| 1);
        assert!(broken.verdict().is_none());
        broken.samples[3].descriptors = MOST + 1;
        assert!(broken.verdict().is_some());
    }

    #[test]
    fn it_sees_its_own_process() {
        let s = read_sample(std::process::id() as i32, 0, 0.0).expect("this process");
        let cached = read_sample(std::process::id() as i32, 1 << 40, 0.0).expect("this process");
        assert!((1..s.rss_kib).contains(&s.uncached_kib) && cached.uncached_kib == 0);
        assert!(s.rss_kib > 500 && s.threads >= 1 && s.descriptors >= 3);
    }
}

//! Generates VM-like I/O through the same data queue as a mount, with one thread for each I/O in flight.

use crate::control::Control;
use crate::error::Result;
use crate::sealed::BLOCK;
use luna_lun::{Durability, Lun, LunError};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

/// The delay before a failed I/O is retried.
const RETRY: Duration = Duration::from_millis(50);
/// However short the measurement is, this many attempts must fail before it ends without any flush.
const MIN_FAILED_FLUSHES: u64 = 100;

/// A kind of I/O, with its size in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Read(usize),
    Write(usize),
    /// A write of one block, then a flush. Only the flush is timed.
    Flush,
}

/// Latency and error statistics.
#[derive(Debug, Default)]
pub(crate) struct Times {
    /// A histogram of latencies in microseconds, rounded down to 6 significant bits.
    counts: BTreeMap<u64, u64>,
    pub(crate) requests: u64,
    pub(crate) bytes: u64,
    /// The highest latency, including retries.
    pub(crate) longest: Duration,
    pub(crate) errors: u64,
    pub(crate) first_error: Option<LunError>,
    pub(crate) elapsed: Duration,
}

impl Times {
    fn record(&mut self, took: Duration, bytes: usize) {
        let us = took.as_micros() as u64;
        let cut = us.max(1).ilog2().saturating_sub(5);
        *self.counts.entry(us >> cut << cut).or_default() += 1;
        self.requests += 1;
        self.bytes += bytes as u64;
        self.longest = self.longest.max(took);
    }

    fn add(mut self, other: Self) -> Self {
        other.counts.into_iter().for_each(|(us, count)| *self.counts.entry(us).or_default() += count);
        self.requests += other.requests;
        self.bytes += other.bytes;
        self.errors += other.errors;
        Self { longest: self.longest.max(other.longest), first_error: self.first_error.or(other.first_error), ..self }
    }

    /// The latency at this percentile.
    pub(crate) fn percentile(&self, percent: u64) -> Duration {
        let mut rest = (self.requests * percent).div_ceil(100);
        let reached = self.counts.iter().find(|(_, count)| {
            rest = rest.saturating_sub(**count);
            rest == 0
        });
        Duration::from_micros(reached.map_or(0, |(us, _)| *us))
    }

    pub(crate) fn per_second(&self, what: u64) -> f64 {
        what as f64 / self.elapsed.as_secs_f64().max(1e-6)
    }
}

/// Keeps the I/Os of `mix` in flight at random offsets in `range` while `meanwhile` runs, then waits for them to complete.
pub(crate) fn run<T>(
    lun: &Lun,
    control: &Control,
    range: &Range<u64>,
    mix: &[(Request, usize)],
    meanwhile: impl FnOnce() -> Result<T>,
) -> Result<(Times, T)> {
    let is_over = &AtomicBool::new(false);
    let begun = Instant::now();
    std::thread::scope(|scope| {
        let requests = mix.iter().flat_map(|(request, depth)| std::iter::repeat_n(*request, *depth));
        let threads: Vec<_> = requests.map(|request| scope.spawn(move || repeat(lun, control, range, request, is_over))).collect();
        let result = meanwhile();
        is_over.store(true, Relaxed);
        let times = threads.into_iter().filter_map(|thread| thread.join().ok()).fold(Times::default(), Times::add);
        control.require_running()?;
        Ok((Times { elapsed: begun.elapsed(), ..times }, result?))
    })
}

fn repeat(lun: &Lun, control: &Control, range: &Range<u64>, request: Request, is_over: &AtomicBool) -> Times {
    let (Request::Read(len) | Request::Write(len)) = request else { return repeat_flush(lun, control, range, is_over) };
    let mut times = Times::default();
    let mut random = fastrand::Rng::new();
    let mut failed_since = None;
    let mut data = vec![0; if request == Request::Write(len) { len } else { 0 }];
    random.fill(&mut data);
    let (sender, results) = channel();
    while control.gate.wait_until_open().is_ok() {
        let at = range.start + random.u64(..(range.end - range.start) / len as u64) * len as u64;
        // Make every block unique, so that the array cannot deduplicate it.
        data.as_chunks_mut::<BLOCK>().0.iter_mut().for_each(|block| random.fill(&mut block[..8]));
        let sender = sender.clone();
        let begun = failed_since.take().unwrap_or_else(Instant::now);
        let done = move |result: luna_lun::Result<()>| drop(sender.send((result, begun.elapsed())));
        if data.is_empty() {
            lun.queue.read(at, len as u32, Box::new(move |result| done(result.map(drop))));
        } else {
            lun.queue.write(at, &data, Durability::Plain, Box::new(done));
        }
        lun.queue.poll_completions(&|| false);
        match results.recv() {
            Ok((Ok(()), took)) => times.record(took, len),
            Ok((Err(error), took)) => {
                failed_since = Some(begun);
                times.longest = times.longest.max(took);
                note_error(&mut times, error);
            }
            Err(_) => break,
        }
        if is_over.load(Relaxed) {
            break;
        }
    }
    times
}

fn repeat_flush(lun: &Lun, control: &Control, range: &Range<u64>, is_over: &AtomicBool) -> Times {
    let mut times = Times::default();
    let mut data = [0; BLOCK];
    while control.gate.wait_until_open().is_ok() {
        fastrand::fill(&mut data);
        let at = range.start + fastrand::u64(..(range.end - range.start) / BLOCK as u64) * BLOCK as u64;
        let flushed = lun.disk.write_at(&data, at, Durability::Plain).and_then(|()| {
            let begun = Instant::now();
            lun.disk.flush().map(|()| begun.elapsed())
        });
        match flushed {
            Ok(took) => times.record(took, BLOCK),
            Err(error) => note_error(&mut times, error),
        }
        let is_conclusive = times.requests > 0 || times.errors >= MIN_FAILED_FLUSHES;
        if is_conclusive && is_over.load(Relaxed) {
            break;
        }
    }
    times
}

fn note_error(times: &mut Times, error: LunError) {
    times.errors += 1;
    times.first_error.get_or_insert(error);
    std::thread::sleep(RETRY);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_within_four_percent() {
        let mut times = Times::default();
        (1..=1000).for_each(|n| times.record(Duration::from_micros(n * 100), 0));
        for (percent, us) in [(50, 50_000), (99, 99_000), (100, 100_000)] {
            assert!((us * 96 / 100..=us).contains(&times.percentile(percent).as_micros()), "{percent}");
        }
        assert_eq!(Times::default().percentile(50), Duration::ZERO);
    }
}

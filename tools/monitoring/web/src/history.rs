//! The I/O of the last hour, which exists only in the memory of this process.
//!
//! Invariant: a time without a sample stays a gap. It is never drawn as zero, because the hosts may have been busy.

use luna_control::disks::{OpenDisk, Traffic};
use serde::Serialize;
use std::collections::{HashMap, VecDeque};
use std::time::Instant;

const KEPT_SECONDS: u32 = 3600;
/// The hosts report their rates at this interval.
const VOLUME_STEP_SECONDS: u32 = 2;
/// An open image costs 16 KiB at this resolution.
const IMAGE_STEP_SECONDS: u32 = 10;
const MAX_POINTS: u32 = 180;

/// Reads, writes or both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Rate {
    pub iops: f32,
    pub bytes_per_s: f32,
    /// The average of all requests; 0 without any.
    pub latency_us: f32,
}

impl Rate {
    fn of(traffic: &Traffic) -> Self {
        Self { iops: traffic.per_s as f32, bytes_per_s: traffic.bytes_per_s as f32, latency_us: traffic.latency_us as f32 }
    }

    fn plus(self, other: Self) -> Self {
        let iops = self.iops + other.iops;
        let busy_us = self.iops * self.latency_us + other.iops * other.latency_us;
        Self { iops, bytes_per_s: self.bytes_per_s + other.bytes_per_s, latency_us: if iops > 0.0 { busy_us / iops } else { 0.0 } }
    }

    fn per_sample(self, samples: u32) -> Self {
        Self { iops: self.iops / samples as f32, bytes_per_s: self.bytes_per_s / samples as f32, ..self }
    }
}

/// The I/O of an image, a host or the volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Load {
    pub read: Rate,
    pub write: Rate,
}

impl Load {
    pub(crate) fn of<'a>(disks: impl IntoIterator<Item = &'a OpenDisk>) -> Self {
        disks.into_iter().map(|disk| Self { read: Rate::of(&disk.read), write: Rate::of(&disk.write) }).fold(Self::default(), Self::plus)
    }

    pub(crate) fn total(self) -> Rate {
        self.read.plus(self.write)
    }

    fn plus(self, other: Self) -> Self {
        Self { read: self.read.plus(other.read), write: self.write.plus(other.write) }
    }
}

#[derive(Clone, Copy)]
struct Bucket {
    start_seconds: u32,
    samples: u32,
    sum: Load,
}

#[derive(Default)]
struct Series(VecDeque<Bucket>);

impl Series {
    fn add(&mut self, bucket: Bucket, step_seconds: u32) {
        let start_seconds = bucket.start_seconds / step_seconds * step_seconds;
        match self.0.back_mut() {
            Some(last) if last.start_seconds == start_seconds => {
                last.samples += bucket.samples;
                last.sum = last.sum.plus(bucket.sum);
            }
            _ => self.0.push_back(Bucket { start_seconds, ..bucket }),
        }
    }

    fn expire(&mut self, now_seconds: u32) {
        let expired = self.0.partition_point(|bucket| bucket.start_seconds + KEPT_SECONDS < now_seconds);
        self.0.drain(..expired);
    }

    fn chart(&self, now_seconds: u32, min_step_seconds: u32) -> Chart {
        let oldest = self.0.front().map_or(0, |bucket| now_seconds - bucket.start_seconds);
        // The time axis grows by whole minutes until it shows an hour.
        let span_seconds = oldest.next_multiple_of(60).clamp(60, KEPT_SECONDS);
        let step_seconds = span_seconds.div_ceil(MAX_POINTS).next_multiple_of(min_step_seconds);
        let mut coarse = Self::default();
        self.0.iter().for_each(|bucket| coarse.add(*bucket, step_seconds));
        let point = |Bucket { start_seconds, samples, sum }| Point {
            age_seconds: now_seconds / step_seconds * step_seconds - start_seconds,
            load: Load { read: sum.read.per_sample(samples), write: sum.write.per_sample(samples) },
        };
        Chart {
            span_seconds,
            step_seconds,
            points: coarse.0.into_iter().map(point).filter(|point| point.age_seconds <= span_seconds).collect(),
        }
    }
}

/// Averages over equal steps, the oldest first.
#[derive(Debug, Serialize)]
pub(crate) struct Chart {
    pub span_seconds: u32,
    pub step_seconds: u32,
    pub points: Vec<Point>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Point {
    pub age_seconds: u32,
    #[serde(flatten)]
    pub load: Load,
}

/// That of an image that these hosts have open.
pub(crate) fn generation_of(uses: &[OpenDisk]) -> Option<u64> {
    uses.iter().find_map(|disk| disk.generation)
}

pub(crate) struct History {
    started: Instant,
    volume: Series,
    /// By inode number and generation, because a new image may get the number of a deleted one.
    images: HashMap<(u64, Option<u64>), Series>,
}

impl History {
    pub(crate) fn new(started: Instant) -> Self {
        Self { started, volume: Series::default(), images: HashMap::new() }
    }

    fn seconds(&self, now: Instant) -> u32 {
        (now - self.started).as_secs() as u32
    }

    /// `disks` must be sorted by inode.
    pub(crate) fn record(&mut self, now: Instant, disks: &[OpenDisk]) {
        let now_seconds = self.seconds(now);
        let sample = |disks| Bucket { start_seconds: now_seconds, samples: 1, sum: Load::of(disks) };
        self.volume.add(sample(disks), VOLUME_STEP_SECONDS);
        for image in disks.chunk_by(|one, next| one.inode == next.inode) {
            self.images.entry((image[0].inode, generation_of(image))).or_default().add(sample(image), IMAGE_STEP_SECONDS);
        }
        self.images.values_mut().chain([&mut self.volume]).for_each(|series| series.expire(now_seconds));
        self.images.retain(|_, series| !series.0.is_empty());
    }

    pub(crate) fn of_volume(&self, now: Instant) -> Chart {
        self.volume.chart(self.seconds(now), VOLUME_STEP_SECONDS)
    }

    pub(crate) fn of_image(&self, now: Instant, inode: u64, generation: Option<u64>) -> Chart {
        // A host with 0.7.0 reports no generations.
        let series = self.images.get(&(inode, generation)).or(self.images.get(&(inode, None)));
        series.unwrap_or(&Series::default()).chart(self.seconds(now), IMAGE_STEP_SECONDS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn reading(inode: u64, per_s: f64, latency_us: f64) -> OpenDisk {
        OpenDisk { inode, read: Traffic { per_s, latency_us, ..Traffic::default() }, ..OpenDisk::default() }
    }

    #[test]
    fn rates_add_up_over_hosts_and_average_over_time_and_gaps_stay() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut history = History::new(start);
        history.record(at(0), &[reading(1, 300.0, 100.0), reading(1, 100.0, 500.0)]);
        history.record(at(1), &[reading(1, 0.0, 0.0)]);
        history.record(at(30), &[reading(1, 10.0, 50.0)]);
        for chart in [history.of_volume(at(30)), history.of_image(at(30), 1, None)] {
            let points: Vec<_> =
                chart.points.iter().map(|point| (point.age_seconds, point.load.read.iops, point.load.read.latency_us)).collect();
            assert_eq!(points, [(30, 200.0, 200.0), (0, 10.0, 50.0)]);
        }
    }

    #[test]
    fn only_the_last_hour_is_kept() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut history = History::new(start);
        (0..=20_000).for_each(|second| history.record(at(second), &[reading(second / 1000, 1.0, 1.0)]));
        assert_eq!((history.volume.0.len(), history.images.len()), (1801, 5));
        assert_eq!(history.of_volume(at(20_000)).points.len(), 181);
        assert!(history.of_volume(at(24_000)).points.is_empty());
    }
}

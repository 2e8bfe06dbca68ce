//! Decides when a step of an attached image is worth its cost. No I/O and no clock. Only performance depends on these decisions.
//!
//! - An image gets a direct mapping once enough I/O, not counting allocating writes, has taken the loop path to pay for it, and its backoff has
//!   expired.
//! - The mapping is rebuilt under the same conditions if the extents have changed, at most once per second and for at most 5% of the time.
//!   A mapping that cannot hold all extents is rebuilt only if `heat` expects a gain, and then even if they have not changed.
//! - Flushes take the loop path while allocating writes are frequent, because each of those would otherwise wait for the journal.
//! - The mapping is removed after it was revoked, and is not rebuilt while the guest discards, because each discard would revoke it.

use crate::disks::heat::RemapGain;
use crate::disks::route::Flushes;
use crate::disks::selection::SEGMENTS_PER_IO;
use luna_fs::file::Served;
use std::time::Duration;

/// Building a direct mapping costs about as much as this many I/Os on the loop path, so wait for that many.
const MIN_IOS_BEFORE_REMAP: i64 = 128;
/// An allocating write counts as a change when it starts, but as an I/O only when it completes. The difference can reach this value.
const MAX_WRITES_IN_FLIGHT: i64 = 128;
/// The delay before an unmapped image is mapped again. It doubles each time, up to [`MAX_BACKOFF`].
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// The backoff returns to its minimum if the previous unmapping was at least this long ago.
const BACKOFF_RESET: Duration = Duration::from_secs(10);
/// The delay after a failed step.
const ERROR_BACKOFF: Duration = Duration::from_secs(30);
/// The delay before a failed unmapping is retried.
const STUCK_RETRY_DELAY: Duration = Duration::from_secs(1);
const MIN_REMAP_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REMAP_INTERVAL: Duration = Duration::from_secs(30);
/// The delay after a step that gave up because it held up the guest.
const STALL_BACKOFF: Duration = Duration::from_secs(10);
/// Remapping may take one part in this many of the elapsed time.
const TIME_BUDGET_DIVISOR: u32 = 20;
/// The interval over which allocating writes are counted.
const CHANGE_WINDOW: Duration = Duration::from_secs(1);
/// At this many allocating writes per window, flushes switch to the loop path.
const CHANGES_HIGH_WATERMARK: u64 = 16;
/// Below this many allocating writes per window, flushes switch back to the LUN.
const CHANGES_LOW_WATERMARK: u64 = 4;
/// After a discard, the image stays on the loop path for this long, because more discards are likely.
const DISCARD_HOLD: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Remap(Flushes),
    SendFlushes(Flushes),
    Unmap,
}

/// The result of a step.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Outcome {
    /// The image has a new direct mapping.
    Remapped {
        segments: usize,
        took: Duration,
    },
    FlushesRerouted,
    Unmapped,
    /// The step gave up, and nothing has changed.
    Stalled,
    /// The step failed, and the direct mapping was removed.
    Failed,
    /// The direct mapping could not be removed.
    Stuck,
}

/// The state of an image at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    pub(crate) now: Duration,
    pub(crate) served: Served,
    pub(crate) is_direct: bool,
    pub(crate) may_be_direct: bool,
    pub(crate) remap_gain: RemapGain,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    LoopPath,
    Direct(Flushes),
    Stuck,
}

/// The current [`CHANGE_WINDOW`].
#[derive(Debug, Default)]
struct Window {
    start: Duration,
    changes_at_start: u64,
    changes_at_previous_start: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Pacer {
    state: State,
    /// The step in progress.
    step: Option<Step>,
    last: Sample,
    /// I/Os on the loop path that a new direct mapping would probably have served, minus the cost of its segments.
    avoidable_ios: i64,
    /// The number of changes that the direct mapping is known to include.
    mapped_changes: u64,
    not_before: Duration,
    backoff: Duration,
    unmapped_at: Duration,
    window: Window,
    has_many_changes: bool,
    discards_until: Duration,
    stalled_until: Duration,
}

impl Pacer {
    /// Returns the step to run now. The caller must report its outcome to [`Self::finish_step`].
    pub(crate) fn next_step(&mut self, sample: Sample) -> Option<Step> {
        let last = std::mem::replace(&mut self.last, sample);
        self.track_ios(&sample, &last);
        if sample.served.discards > last.served.discards {
            self.discards_until = sample.now + DISCARD_HOLD;
        }
        if self.step.is_some() || sample.now < self.stalled_until {
            return None;
        }
        let flushes = if self.has_many_changes { Flushes::ToFile } else { Flushes::ToLun };
        let may_be_direct = sample.may_be_direct;
        let is_worthwhile = self.avoidable_ios >= MIN_IOS_BEFORE_REMAP && sample.now >= self.not_before.max(self.discards_until);
        let would_gain = match sample.remap_gain {
            RemapGain::Nothing => false,
            RemapGain::IfChanged => sample.served.changes > self.mapped_changes,
            RemapGain::Likely => true,
        };
        self.step = match self.state {
            State::LoopPath => (may_be_direct && is_worthwhile).then_some(Step::Remap(flushes)),
            State::Stuck => (sample.now >= self.not_before).then_some(Step::Unmap),
            State::Direct(_) if !may_be_direct || !sample.is_direct => Some(Step::Unmap),
            State::Direct(_) if is_worthwhile && would_gain => Some(Step::Remap(flushes)),
            State::Direct(current) => (current != flushes).then_some(Step::SendFlushes(flushes)),
        };
        if matches!(self.step, Some(Step::Remap(_))) {
            // More recent changes may still be in flight, so the new mapping may miss them.
            self.mapped_changes = self.window.changes_at_previous_start;
        }
        self.step
    }

    fn track_ios(&mut self, sample: &Sample, last: &Sample) {
        let Sample { now, served, .. } = *sample;
        let ios = served.requests.saturating_sub(last.served.requests) as i64;
        let changes = served.changes.saturating_sub(last.served.changes) as i64;
        self.avoidable_ios = (self.avoidable_ios + ios - changes).max(self.avoidable_ios.min(-MAX_WRITES_IN_FLIGHT));
        let recent_changes = served.changes.saturating_sub(self.window.changes_at_start);
        self.has_many_changes |= recent_changes >= CHANGES_HIGH_WATERMARK;
        if now >= self.window.start + CHANGE_WINDOW {
            self.has_many_changes &= recent_changes >= CHANGES_LOW_WATERMARK;
            self.window = Window { start: now, changes_at_start: served.changes, changes_at_previous_start: self.window.changes_at_start };
        }
    }

    /// Whether the daemon has served I/O for the image since the last sample.
    pub(crate) fn has_served_since(&self, served: Served) -> bool {
        self.last.served != served
    }

    /// Whether the image had a direct mapping after the last step.
    pub(crate) fn is_direct(&self) -> bool {
        matches!(self.state, State::Direct(_))
    }

    /// Records the outcome of the step in progress.
    pub(crate) fn finish_step(&mut self, now: Duration, outcome: Outcome) {
        let step = self.step.take();
        self.record(now, step, outcome);
    }

    /// Records an attempt to unmap the image outside a step.
    pub(crate) fn interrupt(&mut self, now: Duration, outcome: Outcome) {
        self.record(now, None, outcome);
    }

    fn record(&mut self, now: Duration, step: Option<Step>, outcome: Outcome) {
        match (outcome, step) {
            (Outcome::Remapped { segments, took }, Some(Step::Remap(flushes))) => {
                self.state = State::Direct(flushes);
                self.avoidable_ios = -((segments / SEGMENTS_PER_IO) as i64);
                self.not_before = now + (took * TIME_BUDGET_DIVISOR).clamp(MIN_REMAP_INTERVAL, MAX_REMAP_INTERVAL);
            }
            (Outcome::FlushesRerouted, Some(Step::SendFlushes(flushes))) => self.state = State::Direct(flushes),
            (Outcome::Unmapped, _) => {
                let was_quiet = now >= self.unmapped_at + BACKOFF_RESET;
                self.backoff = if was_quiet { MIN_BACKOFF } else { (2 * self.backoff).clamp(MIN_BACKOFF, MAX_BACKOFF) };
                self.state = State::LoopPath;
                self.avoidable_ios = self.avoidable_ios.min(0);
                self.unmapped_at = now;
                self.not_before = now + self.backoff;
            }
            (Outcome::Stalled, _) => self.stalled_until = now + STALL_BACKOFF,
            (Outcome::Failed, _) => {
                self.state = State::LoopPath;
                self.not_before = now + ERROR_BACKOFF;
            }
            _ => {
                self.state = State::Stuck;
                self.not_before = now + STUCK_RETRY_DELAY;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(10);

    /// An image whose steps take no time.
    #[derive(Default)]
    struct Disk {
        pacer: Pacer,
        sample: Sample,
    }

    impl Disk {
        /// In each tick, `requests` I/Os take the loop path, of which `changes` are allocating writes.
        fn run(&mut self, ticks: u32, (requests, changes): (u64, u64), discards: u64) -> Vec<Step> {
            let tick = |_| {
                let Self { pacer, sample, .. } = self;
                sample.now += TICK;
                sample.may_be_direct = true;
                sample.served.requests += requests;
                sample.served.changes += changes;
                sample.served.discards += discards;
                // A discard needs the exclusive I/O lock.
                sample.is_direct &= discards == 0;
                let step = pacer.next_step(*sample)?;
                sample.is_direct = step != Step::Unmap;
                let outcome = match step {
                    Step::Remap(_) => Outcome::Remapped { segments: 10, took: TICK },
                    Step::SendFlushes(_) => Outcome::FlushesRerouted,
                    Step::Unmap => Outcome::Unmapped,
                };
                pacer.finish_step(sample.now, outcome);
                Some(step)
            };
            (0..ticks).filter_map(tick).collect()
        }
    }

    #[test]
    fn a_disk_that_rests_or_is_only_filled_takes_no_step() {
        let mut disk = Disk::default();
        assert_eq!(disk.run(1000, (0, 0), 0), []);
        assert_eq!(disk.run(1000, (50, 50), 0), []);
        assert_eq!(disk.run(300, (0, 0), 0), []);
        assert_eq!(disk.run(10, (50, 0), 0), [Step::Remap(Flushes::ToLun)]);
        assert_eq!(disk.run(1000, (0, 0), 0), []);
        assert_eq!(disk.run(1000, (50, 0), 0), [], "reads of holes");
    }

    #[test]
    fn flushes_go_through_the_file_while_first_writes_are_frequent() {
        let mut disk = Disk::default();
        disk.run(3, (50, 0), 0);
        assert_eq!(disk.run(500, (1, 1), 0), [Step::SendFlushes(Flushes::ToFile)]);
        assert_eq!(disk.run(500, (0, 0), 0), [Step::SendFlushes(Flushes::ToLun)]);
        assert_eq!(disk.run(10, (50, 0), 0), [Step::Remap(Flushes::ToLun)], "the new blocks are used");
    }

    #[test]
    fn a_map_that_changes_all_the_time_is_followed_once_a_second() {
        assert_eq!(Disk::default().run(1000, (50, 1), 0).iter().filter(|step| matches!(step, Step::Remap(_))).count(), 10);
    }

    #[test]
    fn a_disk_that_is_wanted_again_and_again_rests_longer() {
        let mut disk = Disk::default();
        let mut builds = 0;
        for _ in 0..1000 {
            builds += disk.run(1, (200, 0), 0).iter().filter(|step| matches!(step, Step::Remap(_))).count();
            disk.sample.is_direct = false;
        }
        assert!((10..=15).contains(&builds), "{builds}");
    }

    #[test]
    fn the_mapping_is_not_rebuilt_during_a_burst_of_discards() {
        let mut disk = Disk::default();
        disk.run(10, (50, 0), 0);
        assert_eq!(disk.run(3000, (50, 0), 1), [Step::Unmap]);
        assert_eq!(disk.run(300, (50, 0), 0), [Step::Remap(Flushes::ToLun)]);
    }

    #[test]
    fn after_a_stall_no_step_is_taken_for_a_while() {
        let mut disk = Disk::default();
        disk.run(10, (50, 0), 0);
        disk.pacer.interrupt(disk.sample.now, Outcome::Stalled);
        assert_eq!(disk.run(500, (50, 1), 0), []);
        assert!(!disk.run(600, (50, 1), 0).is_empty());
    }
}

//! Decides when a step of an attached disk is worth its cost. No I/O, no clock. Only speed and free space depend on it.
//!
//! | step | when |
//! |---|---|
//! | a shortcut | enough requests that were no first writes have come through the file to pay for it, and the disk has rested |
//! | a new shortcut | the same, if the map has changed; at most once a second, and for at most a twentieth of the time |
//! | flushes through the file | first writes are frequent: each would wait for the journal |
//! | leave the shortcut | it was taken back; or the guest discards, and only the file gives that space to the volume |

use crate::disks::route::Flushes;
use luna_fs::file::Served;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
/// Requests through the file that cost about as much as a shortcut, and the chunks that cost as much as one more request.
const ENOUGH: i64 = 128;
const CHUNKS_PER_REQUEST: usize = 50;
/// A first write counts as a change when it begins, and as a request when it ends.
const IN_FLIGHT: i64 = 128;
/// Rest after a shortcut was left. It doubles up to a second, and is short again after [`PEACE`].
const MIN_REST: Duration = Duration::from_millis(50);
const PEACE: Duration = Duration::from_secs(10);
/// Rest after an error, and the longest one between two shortcuts.
const MAX_REST: Duration = Duration::from_secs(30);
/// Steps and discards may each take this part of the time.
const SHARE: u32 = 20;
/// First writes in a second from which on flushes go through the file, and below which they go to the LUN again.
const MANY_CHANGES: u64 = 16;
const FEW_CHANGES: u64 = 4;
/// After a discard, more are expected for this time. Time for them is saved up to the second value.
const DISCARD_WAIT: Duration = Duration::from_secs(2);
const DISCARD_TIME: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Build(Flushes),
    SendFlushes(Flushes),
    Leave,
}

/// How a step has ended.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Outcome {
    /// The disk has a new shortcut with so many chunks, which took so long.
    Built(usize, Duration),
    Sent,
    Left,
    /// The disk has left its shortcut after an error.
    Failed,
    /// It could not leave.
    Stuck,
}

/// What is known of a disk at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Seen {
    pub(crate) now: Duration,
    pub(crate) served: Served,
    /// Discards that went to the LUN since the last look.
    pub(crate) discards: u64,
    pub(crate) is_direct: bool,
    pub(crate) may_be_direct: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Slow,
    Direct(Flushes),
    Stuck,
}

#[derive(Debug, Default)]
pub(crate) struct Pace {
    state: State,
    /// A step is being made.
    step: Option<Step>,
    last: Seen,
    /// Requests through the file that a new shortcut would probably have served, less its price in chunks.
    needless: i64,
    /// Changes that the shortcut certainly has.
    mapped: u64,
    not_before: Duration,
    rest: Duration,
    left_at: Duration,
    /// When this second began, and the changes at the beginning of it and of the one before.
    second: (Duration, u64, u64),
    has_many_changes: bool,
    discards_until: Duration,
    /// Time that the disk was slow for discards, less its share.
    discard_debt: Duration,
}

impl Pace {
    /// The step to make now. [`Self::ended`] must follow it.
    pub(crate) fn look(&mut self, seen: Seen) -> Option<Step> {
        self.note(seen);
        if self.step.is_some() {
            return None;
        }
        let flushes = if self.has_many_changes { Flushes::ToFile } else { Flushes::ToLun };
        let may_be_direct = seen.may_be_direct && seen.now >= self.discards_until;
        let is_worth = self.needless >= ENOUGH && seen.now >= self.not_before;
        self.step = match self.state {
            State::Slow => (may_be_direct && is_worth).then_some(Step::Build(flushes)),
            State::Stuck => (seen.now >= self.not_before).then_some(Step::Leave),
            State::Direct(_) if !may_be_direct || !seen.is_direct => Some(Step::Leave),
            State::Direct(_) if is_worth && seen.served.changes > self.mapped => Some(Step::Build(flushes)),
            State::Direct(now) => (now != flushes).then_some(Step::SendFlushes(flushes)),
        };
        if matches!(self.step, Some(Step::Build(_))) {
            // the newest ones may still be in flight
            self.mapped = self.second.2;
        }
        self.step
    }

    fn note(&mut self, seen: Seen) {
        let (Seen { now, served, .. }, last) = (seen, std::mem::replace(&mut self.last, seen));
        let requests = served.requests.saturating_sub(last.served.requests) as i64;
        let changes = served.changes.saturating_sub(last.served.changes) as i64;
        self.needless = (self.needless + requests - changes).max(self.needless.min(-IN_FLIGHT));
        let recent = served.changes.saturating_sub(self.second.1);
        self.has_many_changes |= recent >= MANY_CHANGES;
        if now >= self.second.0 + SECOND {
            self.has_many_changes &= recent >= FEW_CHANGES;
            self.second = (now, served.changes, self.second.1);
        }
        self.discard_debt = self.discard_debt.saturating_sub(now.saturating_sub(last.now) / SHARE);
        let longer = (now + DISCARD_WAIT).saturating_sub(self.discards_until.max(now));
        // a burst that could not be followed to its end is not begun
        let limit = if now < self.discards_until { DISCARD_TIME } else { DISCARD_TIME - DISCARD_WAIT };
        if (seen.discards > 0 || served.discards > last.served.discards) && self.discard_debt + longer <= limit {
            (self.discards_until, self.discard_debt) = (now + DISCARD_WAIT, self.discard_debt + longer);
        }
    }

    /// Whether the last step has left the disk in a shortcut.
    pub(crate) fn is_direct(&self) -> bool {
        matches!(self.state, State::Direct(_))
    }

    /// The step has ended.
    pub(crate) fn ended(&mut self, now: Duration, outcome: Outcome) {
        let step = self.step.take();
        self.set(now, step, outcome);
    }

    /// The disk has left its shortcut without a step, or could not.
    pub(crate) fn interrupted(&mut self, now: Duration, outcome: Outcome) {
        self.set(now, None, outcome);
    }

    fn set(&mut self, now: Duration, step: Option<Step>, outcome: Outcome) {
        match (outcome, step) {
            (Outcome::Built(chunks, took), Some(Step::Build(flushes))) => {
                (self.state, self.needless) = (State::Direct(flushes), -((chunks / CHUNKS_PER_REQUEST) as i64));
                self.not_before = now + (took * SHARE).clamp(SECOND, MAX_REST);
            }
            (Outcome::Sent, Some(Step::SendFlushes(flushes))) => self.state = State::Direct(flushes),
            (Outcome::Left, _) => {
                self.rest = if now >= self.left_at + PEACE { MIN_REST } else { (2 * self.rest).clamp(MIN_REST, SECOND) };
                (self.state, self.needless, self.left_at, self.not_before) = (State::Slow, self.needless.min(0), now, now + self.rest);
            }
            (Outcome::Failed, _) => (self.state, self.not_before) = (State::Slow, now + MAX_REST),
            _ => (self.state, self.not_before) = (State::Stuck, now + SECOND),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(10);

    /// A disk whose steps take no time.
    #[derive(Default)]
    struct Disk {
        pace: Pace,
        seen: Seen,
        direct_ticks: u32,
    }

    impl Disk {
        /// In each tick, so many requests come through the file, so many of them first writes.
        fn run(&mut self, ticks: u32, (requests, changes): (u64, u64), discards: u64) -> Vec<Step> {
            let tick = |_| {
                let Self { pace, seen, .. } = self;
                (seen.now, seen.discards, seen.may_be_direct) = (seen.now + TICK, discards, true);
                seen.served = Served { requests: seen.served.requests + requests, changes: seen.served.changes + changes, discards: 0 };
                self.direct_ticks += u32::from(seen.is_direct);
                let step = pace.look(*seen)?;
                seen.is_direct = step != Step::Leave;
                let outcome = match step {
                    Step::Build(_) => Outcome::Built(10, TICK),
                    Step::SendFlushes(_) => Outcome::Sent,
                    Step::Leave => Outcome::Left,
                };
                pace.ended(seen.now, outcome);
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
        assert_eq!(disk.run(10, (50, 0), 0), [Step::Build(Flushes::ToLun)]);
        assert_eq!(disk.run(1000, (0, 0), 0), []);
        assert_eq!(disk.run(1000, (50, 0), 0), [], "reads of holes");
    }

    #[test]
    fn flushes_go_through_the_file_while_first_writes_are_frequent() {
        let mut disk = Disk::default();
        disk.run(3, (50, 0), 0);
        assert_eq!(disk.run(500, (1, 1), 0), [Step::SendFlushes(Flushes::ToFile)]);
        assert_eq!(disk.run(500, (0, 0), 0), [Step::SendFlushes(Flushes::ToLun)]);
        assert_eq!(disk.run(10, (50, 0), 0), [Step::Build(Flushes::ToLun)], "the new blocks are used");
    }

    #[test]
    fn a_map_that_changes_all_the_time_is_followed_once_a_second() {
        assert_eq!(Disk::default().run(1000, (50, 1), 0).iter().filter(|step| matches!(step, Step::Build(_))).count(), 10);
    }

    #[test]
    fn a_disk_that_is_wanted_again_and_again_rests_longer() {
        let mut disk = Disk::default();
        let mut builds = 0;
        for _ in 0..1000 {
            builds += disk.run(1, (200, 0), 0).iter().filter(|step| matches!(step, Step::Build(_))).count();
            disk.seen.is_direct = false;
        }
        assert!((10..=15).contains(&builds), "{builds}");
    }

    #[test]
    fn discards_go_through_the_file_but_not_for_ever() {
        let mut disk = Disk::default();
        disk.run(10, (50, 0), 0);
        assert_eq!(disk.run(3000, (50, 0), 1), [Step::Leave]);
        assert_eq!(disk.run(300, (50, 0), 0), [Step::Build(Flushes::ToLun)]);
        disk.direct_ticks = 0;
        disk.run(360_000, (50, 0), 1);
        assert!(disk.direct_ticks > 330_000, "{}", disk.direct_ticks);
    }
}

//! The minimum holding time of a lock for which hosts compete.
//!
//! A transfer costs journal records, write-back, a flush, messages, and cold reads. If two hosts create files in one directory, and each
//! releases the lock as soon as the other requests it, each file pays for a transfer. So a host that competes for a lock delivers a BAST to
//! its lock cache only after it has held the lock for some time, in proportion to the cost of a release. For the other hosts this looks like a
//! slow network.
//!
//! A host **competes** if a program on it already waits for the lock when the lock is released for another host. Hosts that take turns on
//! purpose (write, tell the other, read) request it later, and nothing is delayed. The lock cache shows the difference: it sends the request of
//! a program that waits on the thread that has released the lock. Later requests come from other threads. No time limit could tell the two
//! cases apart on every LUN.
//!
//! A host that competes and had EX requests EX again, although the next operation may start with PR: creating a file starts with a lookup, and
//! would need a second transfer. Writers of disk files request CW, and share it.
//!
//! A BAST that arrives late is harmless. If the lock has left meanwhile, the lock cache has nothing to downgrade. If it was granted again,
//! the delayed BAST is dropped here: the lock manager sends a new one for each request that the new mode blocks.
//!
//! Invariants:
//! - A BAST is delayed by at most [`MAX_HOLD_TIME`].
//! - No BAST is delayed while this host itself has requested another mode of the name. It could not use the lock, and the other request may be
//!   first in the queue.

use luna_dlm::{Mode, ModeSet, Name};
use luna_fs::metadata::lock_names::{self, Class};
use std::collections::BTreeMap;
use std::thread::ThreadId;
use std::time::{Duration, Instant};

/// Longest holding time. Other hosts wait for it.
const MAX_HOLD_TIME: Duration = Duration::from_millis(100);
/// Holding time, as a multiple of the time that the last release took. The next holder must also wait for messages and read the metadata again,
/// which takes about as long as the release.
const RELEASES: u32 = 8;
/// After this many requests for EX instead of PR, the true mode is requested. If the programs only read by now, the hosts then share the lock.
const RAISES: u32 = 8;
/// Maximum number of names. BASTs for other names are not delayed.
const NAMES: usize = 1024;
/// Names without a BAST for this time are forgotten.
const FORGET: Duration = Duration::from_secs(1);

/// How this host uses a name that other hosts have requested.
struct Usage {
    /// Time of the last BAST.
    last_bast: Instant,
    /// A BAST was delivered at this time, and the release has not followed yet.
    releasing: Option<Instant>,
    /// Time from the BAST to the release.
    release_time: Duration,
    /// The thread that released the lock, and the mode before. `None`: this host has requested the lock since.
    released: Option<(ThreadId, Mode)>,
    /// A request of this host is in flight.
    requested: bool,
    granted: Instant,
    competes: bool,
    /// [`HoldTimes::finished`] was called since the lock was granted.
    is_finished: bool,
    /// How often in a row EX was requested instead of PR.
    raised: u32,
    /// Delayed BASTs, and when they are due.
    delayed: Option<(Instant, ModeSet)>,
}

/// A request to the lock manager, as it must be sent.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) mode: Mode,
    pub(crate) noqueue: bool,
    /// A delayed BAST for the name is due now.
    pub(crate) bast_due: bool,
}

/// The names for which other hosts compete with this one.
#[derive(Default)]
pub(crate) struct HoldTimes(BTreeMap<Name, Usage>);

impl HoldTimes {
    /// Another host needs `wanted`. Returns whether the BAST is delayed. If not, the lock cache must get it now.
    pub(crate) fn delay_bast(&mut self, name: &Name, wanted: Mode, now: Instant) -> bool {
        if !matches!(lock_names::split(name), Some((Class::Inode | Class::Group, _))) {
            return false;
        }
        if !self.0.contains_key(name) && self.0.len() >= NAMES {
            self.0.retain(|_, usage| usage.delayed.is_some() || now.duration_since(usage.last_bast) < FORGET);
            if self.0.len() >= NAMES {
                return false;
            }
        }
        let usage = self.0.entry(*name).or_insert_with(|| Usage::new(now));
        usage.last_bast = now;
        let due = usage.granted + (usage.release_time * RELEASES).min(MAX_HOLD_TIME);
        if !usage.competes || usage.requested || due <= now {
            usage.releasing.get_or_insert(now);
            return false;
        }
        let (due, modes) = usage.delayed.unwrap_or((due, ModeSet::EMPTY));
        usage.delayed = Some((due, modes.union(ModeSet::only(wanted))));
        true
    }

    /// The lock cache requests `mode`, on this thread.
    pub(crate) fn request(&mut self, name: &Name, mode: Mode, noqueue: bool, now: Instant) -> Request {
        let mut request = Request { mode, noqueue, bast_due: false };
        let Some(usage) = self.0.get_mut(name) else { return request };
        if let Some((thread, before)) = usage.released.take() {
            usage.competes = thread == std::thread::current().id();
            if usage.competes && mode == Mode::Pr && before == Mode::Ex && usage.raised < RAISES {
                request.mode = Mode::Ex;
                request.noqueue = false;
                usage.raised += 1;
            } else {
                usage.raised = 0;
            }
        }
        usage.requested = true;
        if let Some((due, _)) = &mut usage.delayed {
            *due = now;
            request.bast_due = true;
        }
        request
    }

    /// This host does not compete for the lock any more. Returns whether a delayed BAST is due now.
    pub(crate) fn finished(&mut self, name: &Name, now: Instant) -> bool {
        if !self.0.contains_key(name) && self.0.len() >= NAMES {
            return false;
        }
        // the BAST may still come
        let usage = self.0.entry(*name).or_insert_with(|| Usage::new(now));
        usage.competes = false;
        usage.is_finished = true;
        usage.delayed.as_mut().map(|(due, _)| *due = now).is_some()
    }

    /// The lock manager granted a request of this host.
    pub(crate) fn granted(&mut self, name: &Name, now: Instant) {
        let Some(usage) = self.0.get_mut(name) else { return };
        usage.requested = false;
        usage.granted = now;
        usage.delayed = None;
        usage.releasing = None;
        usage.is_finished = false;
    }

    /// The lock manager denied a request of this host.
    pub(crate) fn denied(&mut self, name: &Name) {
        if let Some(usage) = self.0.get_mut(name) {
            usage.requested = false;
        }
    }

    /// The lock cache has downgraded from `from`, on this thread.
    pub(crate) fn released(&mut self, name: &Name, from: Mode, now: Instant) {
        let Some(usage) = self.0.get_mut(name) else { return };
        if let Some(begun) = usage.releasing.take() {
            // A release without changes takes no time, and says nothing about the next one.
            usage.release_time = now.duration_since(begun).max(usage.release_time / 2);
            // what this host requests next is something else, for example to read the attributes after a snapshot
            usage.released = (!usage.is_finished).then(|| (std::thread::current().id(), from));
        }
    }

    /// When the next delayed BAST is due.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.0.values().filter_map(|usage| usage.delayed).map(|(due, _)| due).min()
    }

    /// Removes the delayed BASTs that are due, and returns them.
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<(Name, Mode)> {
        let mut all = Vec::new();
        for (name, usage) in &mut self.0 {
            if let Some((_, modes)) = usage.delayed.take_if(|(due, _)| *due <= now) {
                usage.releasing.get_or_insert(now);
                all.extend(Mode::ALL.into_iter().filter(|mode| modes.contains(*mode)).map(|mode| (*name, mode)));
            }
        }
        all
    }
}

impl Usage {
    fn new(now: Instant) -> Self {
        Self {
            last_bast: now,
            releasing: None,
            release_time: Duration::ZERO,
            released: None,
            requested: false,
            granted: now,
            competes: false,
            is_finished: false,
            raised: 0,
            delayed: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// One host, with a simulated clock.
    struct Clock(HoldTimes, Instant);

    impl Clock {
        fn new() -> Self {
            Self(HoldTimes::default(), Instant::now())
        }

        fn wait(&mut self, ms: u32) {
            self.1 += MS * ms;
        }

        /// Another host requests EX. Returns whether the BAST is delayed.
        fn bast(&mut self, name: &Name) -> bool {
            self.0.delay_bast(name, Mode::Ex, self.1)
        }

        fn request(&mut self, name: &Name, mode: Mode, noqueue: bool) -> Request {
            self.0.request(name, mode, noqueue, self.1)
        }

        /// The lock is released in EX, 2 ms after a BAST.
        fn release(&mut self, name: &Name) {
            assert!(!self.bast(name));
            self.wait(2);
            self.0.released(name, Mode::Ex, self.1);
        }

        /// Two hosts compete for the lock, and this one has just got it.
        fn compete(&mut self, name: &Name) {
            self.release(name);
            self.request(name, Mode::Ex, false);
            self.wait(5);
            self.0.granted(name, self.1);
        }
    }

    #[test]
    fn a_host_that_competes_holds_the_lock_for_some_time() {
        let (mut c, name) = (Clock::new(), lock_names::inode(7));
        c.compete(&name);
        c.wait(1);
        assert!(c.bast(&name));
        assert_eq!(c.0.next_due(), Some(c.1 + 15 * MS), "eight times the 2 ms of the release, from the grant on");
        assert!(c.0.take_due(c.1 + 14 * MS).is_empty());
        assert_eq!(c.0.take_due(c.1 + 15 * MS), [(name, Mode::Ex)]);
        assert_eq!(c.0.next_due(), None);
    }

    #[test]
    fn hosts_that_take_turns_are_not_delayed() {
        let (mut c, name) = (Clock::new(), lock_names::inode(7));
        for _ in 0..3 {
            c.release(&name);
            let request = std::thread::scope(|s| s.spawn(|| c.request(&name, Mode::Pr, true)).join()).expect("no panic");
            assert_eq!(request, Request { mode: Mode::Pr, noqueue: true, bast_due: false });
            c.0.granted(&name, c.1);
        }
        assert!(!c.bast(&name));
    }

    #[test]
    fn a_host_that_competes_requests_ex_again() {
        let name = lock_names::inode(7);
        let after_release = |mode, noqueue| {
            let mut c = Clock::new();
            c.release(&name);
            let request = c.request(&name, mode, noqueue);
            (request.mode, request.noqueue)
        };
        assert_eq!(after_release(Mode::Pr, false), (Mode::Ex, false));
        assert_eq!(after_release(Mode::Pr, true), (Mode::Ex, false), "a polite read");
        assert_eq!(after_release(Mode::Cw, false), (Mode::Cw, false), "writers of a disk file share the lock");
        assert_eq!(after_release(Mode::Cw, true), (Mode::Cw, true), "the caller does not want to wait");
    }

    #[test]
    fn hosts_that_only_read_share_the_lock_in_the_end() {
        let (mut c, name) = (Clock::new(), lock_names::inode(7));
        let mut requests = std::iter::from_fn(|| {
            c.wait(100);
            c.release(&name);
            let request = c.request(&name, Mode::Pr, false);
            c.0.granted(&name, c.1);
            Some(request.mode)
        });
        assert_eq!(requests.by_ref().take_while(|mode| *mode == Mode::Ex).count(), RAISES as usize);
    }

    #[test]
    fn no_bast_is_delayed_for_long() {
        let (mut c, name) = (Clock::new(), lock_names::inode(7));
        assert!(!c.bast(&name));
        c.wait(5000);
        c.0.released(&name, Mode::Ex, c.1);
        c.request(&name, Mode::Ex, false);
        c.0.granted(&name, c.1);
        assert!(c.bast(&name));
        assert_eq!(c.0.next_due(), Some(c.1 + MAX_HOLD_TIME));
    }

    #[test]
    fn a_lock_of_the_whole_volume_is_not_delayed() {
        let (mut c, name) = (Clock::new(), lock_names::shape());
        c.compete(&name);
        assert!(!c.bast(&name));
    }

    #[test]
    fn a_host_that_needs_another_mode_itself_lets_the_lock_go() {
        let (mut c, name) = (Clock::new(), lock_names::inode(7));
        c.compete(&name);
        assert!(c.bast(&name));
        assert!(c.request(&name, Mode::Ex, false).bast_due);
        assert_eq!(c.0.take_due(c.1), [(name, Mode::Ex)]);
        assert!(!c.bast(&name), "until the request is granted");
        c.0.granted(&name, c.1);
        assert!(c.bast(&name));
    }

    #[test]
    fn a_host_that_has_finished_lets_the_lock_go() {
        let (mut c, name) = (Clock::new(), lock_names::inode(7));
        c.compete(&name);
        assert!(c.bast(&name));
        assert!(c.0.finished(&name, c.1));
        assert_eq!(c.0.take_due(c.1), [(name, Mode::Ex)]);
        c.0.granted(&name, c.1);
        assert!(!c.bast(&name), "it does not compete any more");
    }

    #[test]
    fn a_host_that_has_finished_only_reads_afterwards() {
        let (mut c, name) = (Clock::new(), lock_names::inode(7));
        assert!(!c.0.finished(&name, c.1));
        c.release(&name);
        assert_eq!(c.request(&name, Mode::Pr, false).mode, Mode::Pr);
        c.0.granted(&name, c.1);
        assert!(!c.bast(&name));
        c.0.released(&name, Mode::Ex, c.1);
        assert_eq!(c.request(&name, Mode::Pr, false).mode, Mode::Ex, "it competes again");
    }

    #[test]
    fn a_grant_replaces_the_delayed_basts() {
        let (mut c, name) = (Clock::new(), lock_names::inode(7));
        c.compete(&name);
        assert!(c.bast(&name));
        c.0.granted(&name, c.1);
        assert!(c.0.take_due(c.1 + MAX_HOLD_TIME).is_empty());
    }

    #[test]
    fn memory_is_bounded() {
        let mut c = Clock::new();
        for n in 0..4000 {
            c.bast(&lock_names::inode(n));
        }
        assert_eq!(c.0.0.len(), NAMES);
        c.wait(1001);
        c.bast(&lock_names::inode(5000));
        assert_eq!(c.0.0.len(), 1, "the others are forgotten");
    }
}

//! The state of one lock name on this host: the granted mode, the holds and the waiters. Decides what to do next, but
//! calls neither hooks nor the wakers of waiters.
//!
//! Invariant: `fast_path` contains the mode that a caller may take without the mutex. It changes only under the mutex.
//! A thread that restricts it reads the hold counts *afterwards*; a thread that takes a hold raises its count *before*
//! it reads `fast_path`. So at least one of them sees the other. In the opposite order a hold could survive a
//! downgrade.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{OnceLock, Weak};
use std::task::Waker;

use parking_lot::Mutex;

use crate::mode::{Mode, ModeSet};
use crate::name::{Name, ValueBlock, merge};
use crate::urgency::Urgency;

/// Bit of `fast_path`: a thread that drops a hold must call `advance_entry`, because a waiter or a downgrade waits for
/// it.
const NOTIFY: u8 = 0x80;

/// Why a caller did not get a hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LockError {
    /// The lock is in use on this or another host, and the caller did not want to wait.
    #[error("the lock is in use")]
    WouldBlock,
    /// This host was removed from the cluster, or its write-back failed. It holds no locks.
    #[error("this host no longer uses the volume (it was evicted, or a write failed); its locks are lost; unmount and mount again")]
    Withdrawn,
}

/// The state of one name, for `luna status`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CacheDump {
    /// The name of the lock.
    pub name: Name,
    /// The mode this host was granted.
    pub granted: Mode,
    /// Existing holds.
    pub live: u32,
    /// Local callers that wait.
    pub waiters: usize,
    /// The mode requested from the manager and not yet granted.
    pub requested: Option<Mode>,
    /// Another host waits until this one downgrades.
    pub asked_down: bool,
    /// How often a local caller or another host had to wait for the lock since it entered the cache.
    pub contests: u64,
}

/// How the manager is asked for the mode of a waiter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RequestKind {
    /// Queue the request.
    Queue,
    /// Deny the request if another host uses the name.
    NoQueue,
    /// Like `NoQueue`, but the holds of this host stay, and its callers keep the granted mode meanwhile.
    Upgrade,
    /// A read that must not disturb a writer: request PR with `noqueue`; if that is denied, request CR.
    Read,
    /// A read whose request for PR was denied.
    ReadConcurrent,
}

/// A caller on this host that waits for a hold.
pub(super) struct Waiter<W> {
    pub(super) mode: Mode,
    pub(super) kind: RequestKind,
    pub(super) urgency: Urgency,
    pub(super) waker: W,
}

/// Whether a hook is queued or running for the entry. Until it ends, no other step starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum HookState {
    /// No hook is running.
    Idle,
    /// `Hooks::granted` runs.
    Granted,
    /// `Hooks::downgrade` is queued or runs.
    Downgrade,
}

/// The part of an entry under its mutex.
pub(super) struct EntryState<W> {
    /// The mode that the manager granted to this host.
    pub(super) granted: Mode,
    /// The request in flight, and whether it must not queue.
    pub(super) requested: Option<(Mode, bool)>,
    /// Modes that other hosts need. This host must downgrade for them.
    pub(super) wanted: ModeSet,
    /// Mode of a polite BAST: downgrade only if the name is not in use.
    pub(super) polite: Option<Mode>,
    /// Release the lock: unused for a while.
    pub(super) release_idle: bool,
    pub(super) hook: HookState,
    /// A grant that is not applied yet.
    pub(super) pending_grant: Option<(Mode, ValueBlock)>,
    /// A grant was applied, and its waiters have not got their holds yet.
    pub(super) just_granted: bool,
    /// The lock was taken for a read. If it is CR or CW, another host may be writing and the value block is soon out of
    /// date. So it serves only callers that waited for this grant, and is released after use.
    pub(super) release_after_use: bool,
    pub(super) waiters: VecDeque<Waiter<W>>,
    /// The value block of the last grant, merged with local contributions.
    pub(super) value: ValueBlock,
    pub(super) contributed: Option<ValueBlock>,
    /// How often a local caller or another host had to wait.
    pub(super) contests: u64,
    /// Another host has asked for the lock since this was last cleared.
    pub(super) has_remote_request: bool,
}

/// One name in the table of the cache. `C` is the cache and `W` a waker: an entry keeps them, and can call neither.
pub(super) struct Entry<C, W> {
    pub(super) name: Name,
    pub(super) cache: Weak<C>,
    fast_path: AtomicU8,
    /// Existing holds, by mode.
    hold_counts: [AtomicU32; 6],
    /// Existing pins: the name is in use even without a hold.
    pub(super) pins: AtomicU32,
    /// Existing handles: the file is open here.
    pub(super) handles: AtomicU32,
    /// Used since the last call of `LockCache::shrink`.
    pub(super) used: AtomicBool,
    idle_age: AtomicU32,
    /// See `Handle::set_holder`.
    pub(super) holder: OnceLock<Waker>,
    pub(super) state: Mutex<EntryState<W>>,
}

impl<C, W> Entry<C, W> {
    pub(super) fn new(name: Name, cache: Weak<C>) -> Self {
        Self {
            name,
            cache,
            fast_path: AtomicU8::new(Mode::Nl as u8),
            hold_counts: Default::default(),
            pins: AtomicU32::new(0),
            handles: AtomicU32::new(0),
            used: AtomicBool::new(true),
            idle_age: AtomicU32::new(0),
            holder: OnceLock::new(),
            state: Mutex::new(EntryState::new()),
        }
    }

    /// The hot path: raises the count, then reads `fast_path`. Returns whether the caller has a hold. If not, the
    /// second value says whether the caller must call `advance_entry`.
    pub(super) fn try_add_hold(&self, mode: Mode) -> (bool, bool) {
        self.hold_counts[mode as usize].fetch_add(1, SeqCst);
        let fast_path = self.fast_path.load(SeqCst);
        if Mode::from_index(fast_path & !NOTIFY).is_some_and(|open| open.covers(mode)) {
            return (true, false);
        }
        (false, self.remove_hold(mode))
    }

    /// Adds a hold without reading `fast_path`. The caller has locked the mutex and checked `granted`.
    pub(super) fn add_hold(&self, mode: Mode) {
        self.hold_counts[mode as usize].fetch_add(1, SeqCst);
    }

    /// Removes a hold. Returns whether the caller must call `advance_entry`.
    pub(super) fn remove_hold(&self, mode: Mode) -> bool {
        let before = self.hold_counts[mode as usize].fetch_sub(1, SeqCst);
        assert!(before > 0, "lock {}: released a {mode} hold that was never taken; this is a bug, please report it", self.name);
        self.fast_path.load(SeqCst) & NOTIFY != 0
    }

    /// The mode that callers may take without the mutex.
    pub(super) fn fast_mode(&self) -> Mode {
        Mode::from_index(self.fast_path.load(SeqCst) & !NOTIFY).unwrap_or_default()
    }

    /// Sets the mode that callers may take without the mutex. The caller has locked the mutex.
    pub(super) fn set_fast_path(&self, mode: Mode, notify: bool) {
        self.fast_path.store(mode as u8 | if notify { NOTIFY } else { 0 }, SeqCst);
        if let Some(holder) = self.holder.get().filter(|_| self.live_above(mode) > 0) {
            holder.wake_by_ref();
        }
    }

    /// Number of holds that `mode` does not cover.
    pub(super) fn live_above(&self, mode: Mode) -> u32 {
        Mode::ALL.into_iter().filter(|m| !mode.covers(*m)).map(|m| self.hold_counts[m as usize].load(SeqCst)).sum()
    }

    /// Called by `LockCache::shrink`. Returns how many calls in a row found the entry unused.
    pub(super) fn update_idle_age(&self) -> u32 {
        let idle_age = if self.used.swap(false, Relaxed) { 0 } else { self.idle_age.load(Relaxed).saturating_add(1) };
        self.idle_age.store(idle_age, Relaxed);
        idle_age
    }

    /// Whether the lock is held, and how many wait for it.
    pub(super) fn count(&self) -> (bool, usize) {
        let state = self.state.lock();
        (state.granted != Mode::Nl, state.waiters.len())
    }

    pub(super) fn dump(&self) -> CacheDump {
        let state = self.state.lock();
        CacheDump {
            name: self.name,
            granted: state.granted,
            live: self.live(),
            waiters: state.waiters.len(),
            requested: state.requested.map(|(mode, _)| mode),
            asked_down: !state.wanted.is_empty(),
            contests: state.contests,
        }
    }

    /// Number of holds, except NL.
    pub(super) fn live(&self) -> u32 {
        self.live_above(Mode::Nl)
    }
}

/// The next step for an entry. Found while the mutex is locked; all but `Request` run without it.
pub(super) enum Step {
    /// Nothing to do but to call the wakers.
    Done,
    /// Call `Hooks::granted`, then store the mode.
    ApplyGrant { from: Mode, to: Mode, value: ValueBlock },
    /// Queue a job that calls `Hooks::downgrade` and then releases the lock.
    Downgrade { from: Mode, to: Mode },
    /// Send a request to the manager. Sent under the mutex, so that requests and releases of one name stay in order.
    Request { mode: Mode, noqueue: bool },
    /// Tell the manager that the name is in use, so that it denies a request that must not queue.
    Busy { wanted: Mode },
}

/// The result for one waiter: a hold or an error. Delivered without the mutex.
pub(super) type Wake<W> = (W, Mode, Result<(), LockError>);

impl<W> EntryState<W> {
    fn new() -> Self {
        Self {
            granted: Mode::Nl,
            requested: None,
            wanted: ModeSet::EMPTY,
            polite: None,
            release_idle: false,
            hook: HookState::Idle,
            pending_grant: None,
            just_granted: false,
            release_after_use: false,
            waiters: VecDeque::new(),
            value: ValueBlock::default(),
            contributed: None,
            contests: 0,
            has_remote_request: false,
        }
    }

    /// Whether the entry can be removed: nothing granted, requested, waiting or running.
    pub(super) fn is_unused<C>(&self, entry: &Entry<C, W>) -> bool {
        self.granted == Mode::Nl
            && self.requested.is_none()
            && self.waiters.is_empty()
            && self.hook == HookState::Idle
            && self.pending_grant.is_none()
            && self.contributed.is_none()
            && entry.live() == 0
    }

    fn must_release_after_use<C>(&self, entry: &Entry<C, W>) -> bool {
        self.release_after_use && (self.granted == Mode::Cr || self.granted == Mode::Cw && entry.pins.load(SeqCst) == 0)
    }

    /// Merges `value` into the block that the next release sends.
    pub(super) fn contribute(&mut self, value: &ValueBlock) {
        merge(&mut self.value, value);
        merge(self.contributed.get_or_insert_default(), value);
    }

    /// The manager granted `mode`. Earlier BASTs are void: the manager repeats them if needed.
    pub(super) fn grant(&mut self, mode: Mode, value: ValueBlock) {
        self.requested = None;
        self.wanted = ModeSet::EMPTY;
        self.release_after_use = false;
        self.pending_grant = Some((mode, value));
    }

    /// Decides the next step. Called after every event, with the mutex locked, until it returns `Done`.
    pub(super) fn plan<C>(&mut self, entry: &Entry<C, W>, withdrawn: bool, wakes: &mut Vec<Wake<W>>) -> Step {
        if withdrawn {
            self.granted = Mode::Nl;
            entry.set_fast_path(Mode::Nl, false);
            wakes.extend(self.waiters.drain(..).map(|w| (w.waker, w.mode, Err(LockError::Withdrawn))));
            return Step::Done;
        }
        if self.hook != HookState::Idle {
            return Step::Done;
        }
        if let Some((to, value)) = self.pending_grant.take() {
            self.hook = HookState::Granted;
            return Step::ApplyGrant { from: self.granted, to, value };
        }
        self.serve_waiters(entry, wakes);
        if let Some(step) = self.handle_polite_bast(entry) {
            return step;
        }
        if let Some(step) = self.plan_downgrade(entry) {
            return step;
        }
        self.plan_request(entry, wakes)
    }

    /// Gives holds to the waiters at the front, if the granted mode covers them. Always right after a grant, so that
    /// every transfer makes progress. Otherwise only if no other host waits for a downgrade and the lock is not to be
    /// released after use.
    fn serve_waiters<C>(&mut self, entry: &Entry<C, W>, wakes: &mut Vec<Wake<W>>) {
        if !self.just_granted && (!self.wanted.is_empty() || self.must_release_after_use(entry)) {
            return;
        }
        self.just_granted = false;
        while let Some(waiter) = self.waiters.pop_front_if(|w| self.granted.covers(w.mode)) {
            let reads = matches!(waiter.kind, RequestKind::Read | RequestKind::ReadConcurrent);
            let mode = if reads && self.granted.covers(Mode::Pr) { Mode::Pr } else { waiter.mode };
            self.release_after_use = reads;
            entry.add_hold(mode);
            wakes.push((waiter.waker, mode, Ok(())));
        }
    }

    /// Handles a polite BAST: downgrade, or answer `busy`. Busy means pinned, or held while the other host needs more
    /// than PR.
    fn handle_polite_bast<C>(&mut self, entry: &Entry<C, W>) -> Option<Step> {
        let wanted = self.polite.take()?;
        let to = self.granted.strongest_compatible(ModeSet::only(wanted));
        if to == self.granted {
            return None;
        }
        if entry.pins.load(SeqCst) > 0 {
            return Some(Step::Busy { wanted });
        }
        // For PR, wait for the holds: they end soon.
        if wanted != Mode::Pr {
            entry.set_fast_path(to, true);
            if entry.live_above(to) > 0 {
                return Some(Step::Busy { wanted });
            }
        }
        self.wanted = self.wanted.union(ModeSet::only(wanted));
        None
    }

    /// Plans a downgrade if another host needs the lock or it is idle, once no hold blocks it.
    fn plan_downgrade<C>(&mut self, entry: &Entry<C, W>) -> Option<Step> {
        if self.release_idle && (!self.waiters.is_empty() || self.requested.is_some() || entry.live() > 0) {
            self.release_idle = false;
        }
        let to =
            if self.release_idle || self.must_release_after_use(entry) { Mode::Nl } else { self.granted.strongest_compatible(self.wanted) };
        if to == self.granted {
            self.wanted = ModeSet::EMPTY;
            self.release_idle = false;
            return None;
        }
        entry.set_fast_path(to, true);
        if entry.live_above(to) > 0 {
            if self.release_idle {
                self.release_idle = false;
                return self.plan_downgrade(entry);
            }
            return Some(Step::Done);
        }
        self.hook = HookState::Downgrade;
        Some(Step::Downgrade { from: self.granted, to })
    }

    /// Opens the fast path if no caller waits. Otherwise waits until the local holds are dropped, then requests the
    /// mode for the first waiter.
    fn plan_request<C>(&mut self, entry: &Entry<C, W>, wakes: &mut Vec<Wake<W>>) -> Step {
        loop {
            let Some(first) = self.waiters.front() else {
                entry.set_fast_path(self.granted, false);
                return Step::Done;
            };
            if self.granted.covers(first.mode) {
                // No other host waits for a downgrade, so the waiter gets its hold immediately.
                self.just_granted = true;
                self.serve_waiters(entry, wakes);
                continue;
            }
            let is_upgrade = first.kind == RequestKind::Upgrade;
            entry.set_fast_path(if is_upgrade { self.granted } else { Mode::Nl }, !is_upgrade);
            if self.requested.is_some() {
                return Step::Done;
            }
            if !is_upgrade && entry.live() > 0 {
                if first.kind == RequestKind::NoQueue {
                    wakes.extend(self.waiters.pop_front().map(|w| (w.waker, w.mode, Err(LockError::WouldBlock))));
                    continue;
                }
                return Step::Done;
            }
            let (mode, noqueue) = match first.kind {
                RequestKind::Read => (self.granted.join(Mode::Pr), true),
                kind => (self.granted.join(first.mode), is_upgrade || kind == RequestKind::NoQueue),
            };
            self.requested = Some((mode, noqueue));
            return Step::Request { mode, noqueue };
        }
    }
}

//! The lock cache of one host, called by the data path. A granted lock stays on the host until another host needs it,
//! so taking it again needs no message and no waiting.
//!
//! **A lock belongs to the host, not to a thread.** Two threads of one host may both have an EX [`Hold`] on one name;
//! their own mutex must order their access to shared memory. A hold only guarantees that no *other host* holds an
//! incompatible mode.
//!
//! Invariants:
//! - While a `Hold` of mode m exists, the granted mode of the host covers m (until the host is withdrawn). Otherwise
//!   another host could change data in use.
//! - `Hooks::downgrade` runs on a worker thread, and only when no hold needs more than the new mode. The manager is
//!   told afterwards: another host must not get the lock before the write-back is complete.
//! - Waiters of a grant get their holds before the host downgrades again. So every transfer of a lock makes progress.
//! - An upgrade first waits until all local holds are dropped; new callers queue. So a host can always downgrade, even
//!   while its own request is queued. **A thread that has a PR hold and waits for EX on the same name waits for itself:
//!   drop the PR hold first.** Only [`LockCache::try_upgrade`] keeps the holds: its request is never queued.
//!
//! | event | cached lock is sufficient | what happens |
//! |---|---|---|
//! | `try_hold` | yes, fast path open | returns a hold: two atomic operations |
//! | `try_hold` | otherwise | returns `None` |
//! | `want` | yes, no BAST received | calls the waker immediately |
//! | `want` | yes, but another host needs the lock | queue; downgrade; request the lock again |
//! | `want` | no | queue; wait for local holds; request the join of the granted and the wanted mode |
//! | last blocking hold is dropped | | queue the downgrade job, or send the request |
//! | `granted` | | hook, then the waiters at the front, then any BAST received meanwhile |
//! | `bast` | | restrict the fast path; when the holds are dropped: hook, release, request again for waiters |
//! | `bast`, and the hooks have a preparation | | run that first, while the fast path stays open |
//! | polite `bast` | | like `bast`; `busy` if pinned, or if in use and the other host needs more than PR |
//! | `want_read` | no | request PR; if another host has the name pinned, request CR and release it after use |
//! | hook fails, or `withdraw` | | permanent: all locks are void and all waiters get an error |
//!
//! The cache never calls a hook or waker while it holds one of its own mutexes.

mod counters;
mod entry;
mod hooks;
mod threads;
mod workers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock};

pub use self::counters::CacheCounters;
use self::counters::Counts;
pub use self::entry::{CacheDump, LockError};
use self::entry::{HookState, RequestKind, Step, Waiter};
pub use self::hooks::{DowngradeError, Hooks, NoHooks};
pub use self::threads::{Answer, Job, Threads, on_wait};
use self::workers::Workers;
use crate::mode::{Mode, ModeSet};
use crate::name::{Name, ValueBlock, merge};
use crate::urgency::Urgency;

const SHARDS: usize = 64;
/// Concurrent downgrade jobs per class of names (byte 0). The write-back for one name may wait for a lock that sorts
/// after it, on any host. With one pool for all classes, the workers of several hosts could all wait for each other: a
/// deadlock.
const MAX_WORKERS: usize = 16;

/// Called with the result for one waiter.
type Waker = Box<dyn FnOnce(Result<Hold, LockError>) + Send>;
type Entry = entry::Entry<LockCache, Waker>;
type EntryState = entry::EntryState<Waker>;
type Wake = entry::Wake<Waker>;

/// Sends requests to the lock manager. Called while the mutex of an entry is locked: only enqueue, never call back into
/// the cache.
pub trait Requester: Send + Sync {
    /// Requests `mode`, which covers the mode that this host holds.
    fn lock(&self, name: Name, mode: Mode, noqueue: bool);
    /// This host downgraded from `from` to `to`. If they are equal, it only sends `value`. The manager ignores a
    /// downgrade that crossed a grant, but not its `value`.
    fn release(&self, name: Name, from: Mode, to: Mode, value: Option<ValueBlock>);
    /// The answer to a polite BAST if the name is in use here.
    fn busy(&self, name: Name, wanted: Mode);
    /// A `downgrade` hook failed and the cache withdrew itself: this host must stop using the volume.
    fn failed(&self, reason: &str);
    /// An operation on this host has finished with the lock, although other operations may still hold it or request it again. A
    /// requester that enforces a minimum hold time on contended locks stops delaying the BAST.
    fn finished(&self, _name: &Name) {}
    /// Processes the queued calls now if possible, so that a lock whose master is this host is granted without a thread
    /// switch. Called after the calls above, without any mutex. May call back into the cache.
    fn process_queue(&self) {}
}

/// A lock in use: while it exists, this host does not downgrade below its mode. Dropping it costs two atomic
/// operations, or queues a job. It never does I/O.
pub struct Hold {
    entry: Arc<Entry>,
    mode: Mode,
}

impl Hold {
    /// The requested mode; the host may hold a stronger one.
    #[must_use]
    pub const fn mode(&self) -> Mode {
        self.mode
    }

    /// The name of the lock.
    #[must_use]
    pub fn name(&self) -> &Name {
        &self.entry.name
    }

    /// False once the host is withdrawn: the hold then protects nothing.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.entry.cache.upgrade().is_some_and(|cache| !cache.is_withdrawn())
    }
}

impl std::fmt::Debug for Hold {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Hold({} {})", self.entry.name, self.mode)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        if self.entry.remove_hold(self.mode)
            && let Some(cache) = self.entry.cache.upgrade()
        {
            cache.advance_entry(&self.entry);
        }
    }
}

/// Marks a name as in use on this host, even between two holds. [`LockCache::want_read`] and [`LockCache::try_want`] on
/// other hosts then do not take the lock away; `want_read` only downgrades EX to PW. `want` and `hold` on other hosts
/// ignore pins.
pub struct Pin {
    entry: Arc<Entry>,
}

impl std::fmt::Debug for Pin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Pin({})", self.entry.name)
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.entry.pins.fetch_sub(1, SeqCst);
    }
}

/// A reference to a name in the cache. Open files keep it, so that the hot path needs no table lookup.
pub struct Handle {
    entry: Arc<Entry>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.entry.handles.fetch_sub(1, SeqCst);
    }
}

impl Handle {
    /// See [`LockCache::try_hold`].
    #[must_use]
    pub fn try_hold(&self, mode: Mode) -> Option<Hold> {
        try_hold_entry(&self.entry, mode)
    }

    /// See [`LockCache::want`].
    pub fn want(&self, mode: Mode, waker: Box<dyn FnOnce(Result<Hold, LockError>) + Send>) {
        match self.entry.cache.upgrade() {
            Some(cache) => cache.want_entry(&self.entry, mode, RequestKind::Queue, waker),
            None => waker(Err(LockError::Withdrawn)),
        }
    }

    /// See [`Requester::finished`].
    pub fn finished(&self) {
        if let Some(requester) = self.entry.cache.upgrade().and_then(|cache| cache.requester.clone()) {
            requester.finished(&self.entry.name);
        }
    }

    /// Releases a CR or CW lock when it is no longer in use. Other hosts may write under these modes, so the cached
    /// value block may be out of date.
    pub fn release_after_use(&self) {
        if let Some(cache) = self.entry.cache.upgrade() {
            self.entry.state.lock().release_after_use = true;
            cache.advance_entry(&self.entry);
        }
    }

    /// Marks the name as in use until the pin is dropped.
    #[must_use]
    pub fn pin(&self) -> Pin {
        self.entry.pins.fetch_add(1, SeqCst);
        Pin { entry: Arc::clone(&self.entry) }
    }

    /// The name of the lock.
    #[must_use]
    pub fn name(&self) -> &Name {
        &self.entry.name
    }

    /// The strongest mode that [`Self::try_hold`] can return now.
    #[must_use]
    pub fn available_mode(&self) -> Mode {
        self.entry.fast_mode()
    }

    /// Registers a thread that keeps a hold indefinitely. It is woken whenever [`Self::available_mode`] falls below the mode of a hold. The first
    /// waker stays for as long as the name is cached. It is called under a mutex, so it must neither block nor call into the cache.
    pub fn set_holder(&self, holder: &std::task::Waker) {
        self.entry.holder.get_or_init(|| holder.clone());
    }

    /// Wakes the thread of [`Self::set_holder`], if there is one.
    pub fn wake_holder(&self) {
        self.entry.holder.get().into_iter().for_each(std::task::Waker::wake_by_ref);
    }
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Handle({})", self.entry.name)
    }
}

fn try_hold_entry(entry: &Arc<Entry>, mode: Mode) -> Option<Hold> {
    let (acquired, must_advance) = entry.try_add_hold(mode);
    if acquired {
        entry.used.store(true, Relaxed);
        return Some(Hold { entry: Arc::clone(entry), mode });
    }
    if must_advance && let Some(cache) = entry.cache.upgrade() {
        cache.advance_entry(entry);
    }
    None
}

/// Returns a hold if the cached lock is good enough. A read needs PR, because nothing changes under PR. A weaker lock
/// is enough only while the file is open here: for a closed file nothing would refresh the value block of the last
/// grant, and reads would return it forever.
fn try_cached(entry: &Arc<Entry>, mode: Mode, kind: RequestKind) -> Option<Hold> {
    if kind != RequestKind::Read {
        return try_hold_entry(entry, mode);
    }
    let is_open = || entry.handles.load(SeqCst) > 0;
    try_hold_entry(entry, Mode::Pr).or_else(|| if is_open() { try_hold_entry(entry, mode) } else { None })
}

type Shard = RwLock<BTreeMap<Name, Arc<Entry>>>;

/// The lock cache of one host. The rules are at the top of this file.
pub struct LockCache {
    shards: Vec<Shard>,
    requester: Option<Arc<dyn Requester>>,
    hooks: RwLock<Arc<dyn Hooks>>,
    withdrawn: AtomicBool,
    workers: Mutex<BTreeMap<u8, Workers>>,
    threads: Option<Arc<dyn Threads>>,
    counts: Counts,
}

impl LockCache {
    fn build(requester: Option<Arc<dyn Requester>>, threads: Option<Arc<dyn Threads>>) -> Arc<Self> {
        Arc::new(Self {
            shards: (0..SHARDS).map(|_| RwLock::default()).collect(),
            requester,
            hooks: RwLock::new(Arc::new(NoHooks)),
            withdrawn: AtomicBool::new(false),
            workers: Mutex::default(),
            threads,
            counts: Counts::default(),
        })
    }

    /// A cache that requests locks through `requester`.
    #[must_use]
    pub fn new(requester: Arc<dyn Requester>) -> Arc<Self> {
        Self::build(Some(requester), None)
    }

    /// Like [`Self::new`], but `threads` runs the downgrade jobs and blocks waiting callers. For the simulator.
    #[must_use]
    pub fn with_threads(requester: Arc<dyn Requester>, threads: Arc<dyn Threads>) -> Arc<Self> {
        Self::build(Some(requester), Some(threads))
    }

    /// A cache without a cluster: every request is granted immediately, exactly as requested. For mkfs, fsck and tests.
    #[must_use]
    pub fn local() -> Arc<Self> {
        Self::build(None, None)
    }

    /// Sets the hooks. Call it before the first hold is taken.
    pub fn set_hooks(&self, hooks: Arc<dyn Hooks>) {
        *self.hooks.write() = hooks;
    }

    /// A reference to the name; `handle.try_hold` needs no table lookup.
    #[must_use]
    pub fn handle(self: &Arc<Self>, name: &Name) -> Handle {
        let entry = self.entry(name);
        entry.handles.fetch_add(1, SeqCst);
        Handle { entry }
    }

    /// Returns a hold if this host has the lock and no caller is queued. Never waits and sends no message.
    #[must_use]
    pub fn try_hold(self: &Arc<Self>, name: &Name, mode: Mode) -> Option<Hold> {
        let shard = self.shard(name).read();
        let entry = Arc::clone(shard.get(name)?);
        drop(shard);
        try_hold_entry(&entry, mode)
    }

    /// Calls `waker` as soon as the hold is available: immediately on this thread, or later on the thread that delivers the
    /// grant or drops the last blocking hold. The waker must be fast: only pass the hold on.
    pub fn want(self: &Arc<Self>, name: &Name, mode: Mode, waker: Box<dyn FnOnce(Result<Hold, LockError>) + Send>) {
        self.want_entry(&self.entry(name), mode, RequestKind::Queue, waker);
    }

    /// For readers that must not disturb a writer. The hold is PR if no other host has the name pinned, otherwise CR.
    /// Such a CR lock is released after use, because the other host continues to change the file.
    pub fn want_read(self: &Arc<Self>, name: &Name, waker: Box<dyn FnOnce(Result<Hold, LockError>) + Send>) {
        self.want_entry(&self.entry(name), Mode::Cr, RequestKind::Read, waker);
    }

    /// Like [`Self::want_read`], but returns only a lock that is cached here.
    #[must_use]
    pub fn try_read(self: &Arc<Self>, name: &Name) -> Option<Hold> {
        try_cached(&self.entry(name), Mode::Cr, RequestKind::Read)
    }

    /// Like [`Self::want_read`], but waits for the hold. Not for FUSE threads.
    ///
    /// # Errors
    /// `Withdrawn`.
    pub fn hold_read(self: &Arc<Self>, name: &Name) -> Result<Hold, LockError> {
        self.wait_for_hold(name, Mode::Cr, RequestKind::Read, Duration::MAX, &mut || {})
    }

    /// Waits for the hold. Not for FUSE threads.
    ///
    /// # Errors
    /// `Withdrawn`.
    pub fn hold(self: &Arc<Self>, name: &Name, mode: Mode) -> Result<Hold, LockError> {
        self.wait_for_hold(name, mode, RequestKind::Queue, Duration::MAX, &mut || {})
    }

    /// Waits for the hold; for CR like [`Self::hold_read`]. Calls `on_timeout` once if that takes longer than `timeout`, so that the caller
    /// can drop its other holds. See [`Answer::take_or_tell`] for the simulator. Not for FUSE threads.
    ///
    /// # Errors
    /// `Withdrawn`.
    pub fn hold_or_tell(
        self: &Arc<Self>,
        name: &Name,
        mode: Mode,
        timeout: Duration,
        on_timeout: &mut dyn FnMut(),
    ) -> Result<Hold, LockError> {
        let kind = if mode == Mode::Cr { RequestKind::Read } else { RequestKind::Queue };
        self.wait_for_hold(name, mode, kind, timeout, on_timeout)
    }

    /// Returns the hold, or `WouldBlock` if it is prevented by a hold on this host, by a hold, pin or waiting request of
    /// another host, or by a failed host that is not recovered. Waits for the reply of the manager. A lock that another
    /// host only has cached is taken from it. Exception: a request for PR waits for the holds and requests of other
    /// hosts, because they end soon.
    ///
    /// # Errors
    /// `WouldBlock`, `Withdrawn`.
    pub fn try_want(self: &Arc<Self>, name: &Name, mode: Mode) -> Result<Hold, LockError> {
        self.wait_for_hold(name, mode, RequestKind::NoQueue, Duration::MAX, &mut || {})
    }

    /// The urgency of the most urgent caller that waits for this lock.
    #[must_use]
    pub fn urgency(&self, name: &Name) -> Option<Urgency> {
        self.existing(name)?.state.lock().waiters.iter().map(|waiter| waiter.urgency).max()
    }

    /// The counters since the start.
    #[must_use]
    pub fn counters(&self) -> CacheCounters {
        self.counts.load()
    }

    /// Like [`Self::try_want`] for EX, but the holds of this host do not prevent it, and no caller here waits because of
    /// it. For background work on a name that may be in continuous use.
    ///
    /// # Errors
    /// `WouldBlock`, `Withdrawn`.
    pub fn try_upgrade(self: &Arc<Self>, name: &Name) -> Result<Hold, LockError> {
        self.wait_for_hold(name, Mode::Ex, RequestKind::Upgrade, Duration::MAX, &mut || {})
    }

    /// The manager granted `mode`.
    pub fn granted(self: &Arc<Self>, name: &Name, mode: Mode, value: ValueBlock) {
        self.counts.grants.fetch_add(1, Relaxed);
        self.update_entry(name, |state| state.grant(mode, value));
    }

    /// The manager denied a request that must not queue.
    pub fn denied(self: &Arc<Self>, name: &Name, mode: Mode) {
        self.counts.denials.fetch_add(1, Relaxed);
        let mut waker = None;
        self.update_entry(name, |state| {
            if state.requested.is_some_and(|(asked, noqueue)| asked == mode && noqueue) {
                state.requested = None;
                // The request was for the first waiter, which stays first until it gets a reply.
                match state.waiters.front_mut() {
                    Some(reader) if reader.kind == RequestKind::Read => reader.kind = RequestKind::ReadConcurrent,
                    _ => waker = state.waiters.pop_front().map(|w| w.waker),
                }
            }
        });
        if let Some(waker) = waker {
            waker(Err(LockError::WouldBlock));
        }
    }

    /// How often other hosts have asked for this lock, or callers have waited for it, since it entered the cache.
    #[must_use]
    pub fn contests(&self, name: &Name) -> u64 {
        self.existing(name).map_or(0, |entry| entry.state.lock().contests)
    }

    /// Whether another host has asked for this lock since the last call.
    #[must_use]
    pub fn take_remote_request(&self, name: &Name) -> bool {
        self.existing(name).is_some_and(|entry| std::mem::take(&mut entry.state.lock().has_remote_request))
    }

    /// See [`Hooks::expect_release`].
    pub fn expect_release(&self, name: &Name) {
        let hooks = Arc::clone(&self.hooks.read());
        hooks.expect_release(name);
    }

    /// Another host needs `wanted`. If `polite`, downgrade only if the lock is not in use.
    pub fn bast(self: &Arc<Self>, name: &Name, wanted: Mode, polite: bool) {
        self.counts.basts.fetch_add(1, Relaxed);
        let hooks = Arc::clone(&self.hooks.read());
        let is_refused = polite && self.existing(name).is_some_and(|entry| entry.pins.load(SeqCst) > 0);
        let preparation = if is_refused { None } else { hooks.preparation(name) };
        let Some(preparation) = preparation else { return self.note_bast(name, wanted, polite) };
        let cache = Arc::clone(self);
        let name = *name;
        let job: Job = Box::new(move || {
            preparation();
            cache.note_bast(&name, wanted, polite);
        });
        self.spawn_for(&name, job);
    }

    fn note_bast(self: &Arc<Self>, name: &Name, wanted: Mode, polite: bool) {
        self.update_entry(name, |state| {
            state.contests += 1;
            state.has_remote_request = true;
            if polite {
                state.polite = Some(state.polite.map_or(wanted, |other| other.join(wanted)));
            } else {
                state.wanted = state.wanted.union(ModeSet::only(wanted));
            }
        });
    }

    /// This host is no longer a member. Permanent: all locks are void and all waiters get an error.
    pub fn withdraw(self: &Arc<Self>) {
        self.withdrawn.store(true, SeqCst);
        for shard in &self.shards {
            let entries: Vec<_> = shard.read().values().map(Arc::clone).collect();
            entries.iter().for_each(|entry| self.advance_entry(entry));
        }
    }

    /// Whether the host was withdrawn.
    #[must_use]
    pub fn is_withdrawn(&self) -> bool {
        self.withdrawn.load(SeqCst)
    }

    /// The value block of the last grant, merged with the contributions of this host.
    #[must_use]
    pub fn value(&self, name: &Name) -> ValueBlock {
        self.existing(name).map_or([0; 4], |entry| entry.state.lock().value)
    }

    /// Merges `value` into the value block. The manager gets it with the next downgrade.
    pub fn contribute(self: &Arc<Self>, name: &Name, value: &ValueBlock) {
        self.entry(name).state.lock().contribute(value);
    }

    /// The granted mode, in use or not.
    #[must_use]
    pub fn mode(&self, name: &Name) -> Mode {
        self.existing(name).map_or(Mode::Nl, |entry| entry.state.lock().granted)
    }

    /// Reduces the table towards `limit` names. Removes names without a lock and releases idle locks, longest unused
    /// first. The write-backs run on worker threads; a later call removes those names.
    pub fn shrink(self: &Arc<Self>, limit: usize) {
        let mut idle = Vec::new();
        let mut total = 0;
        for shard in &self.shards {
            let mut shard = shard.write();
            shard.retain(|_, entry| {
                // Only the table has a reference, and the shard is locked: no caller can get the entry now.
                Arc::strong_count(entry) > 1 || !entry.state.lock().is_unused(entry)
            });
            total += shard.len();
            idle.extend(shard.values().filter(|entry| entry.live() == 0).map(Arc::clone));
        }
        idle.sort_by_cached_key(|entry| std::cmp::Reverse(entry.update_idle_age()));
        for entry in idle.into_iter().take(total.saturating_sub(limit)) {
            entry.state.lock().release_idle = true;
            self.advance_entry(&entry);
        }
    }

    /// Whether other hosts may use these names. False for [`Self::local`].
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.requester.is_some()
    }

    /// Number of names in the table.
    #[must_use]
    pub fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.read().len()).sum()
    }

    /// Whether the table has no names.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The state of every name in the table, ordered by name.
    #[must_use]
    pub fn dump(&self) -> Vec<CacheDump> {
        let mut all: Vec<_> = self.shards.iter().flat_map(|s| s.read().values().map(|e| e.dump()).collect::<Vec<_>>()).collect();
        all.sort_by_key(|line| line.name);
        all
    }

    /// Number of locks that this host has, and of operations that wait for one.
    #[must_use]
    pub fn count(&self) -> (usize, usize) {
        let add = |(held, waiting), entry: &Arc<Entry>| {
            let (is_held, waiters) = entry.count();
            (held + usize::from(is_held), waiting + waiters)
        };
        self.shards.iter().fold((0, 0), |totals, shard| shard.read().values().fold(totals, add))
    }

    fn shard(&self, name: &Name) -> &Shard {
        let (low, high) = name.words();
        let mixed = (low ^ high.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        &self.shards[(mixed >> 58) as usize % SHARDS]
    }

    fn existing(&self, name: &Name) -> Option<Arc<Entry>> {
        self.shard(name).read().get(name).map(Arc::clone)
    }

    fn entry(self: &Arc<Self>, name: &Name) -> Arc<Entry> {
        if let Some(entry) = self.existing(name) {
            return entry;
        }
        let mut shard = self.shard(name).write();
        Arc::clone(shard.entry(*name).or_insert_with(|| Arc::new(Entry::new(*name, Arc::downgrade(self)))))
    }

    fn update_entry(self: &Arc<Self>, name: &Name, change: impl FnOnce(&mut EntryState)) {
        let entry = self.entry(name);
        change(&mut entry.state.lock());
        self.advance_entry(&entry);
    }

    fn want_entry(self: &Arc<Self>, entry: &Arc<Entry>, mode: Mode, kind: RequestKind, waker: Waker) {
        if self.is_withdrawn() {
            return waker(Err(LockError::Withdrawn));
        }
        if let Some(hold) = try_cached(entry, mode, kind) {
            return waker(Ok(hold));
        }
        self.counts.waits.fetch_add(1, Relaxed);
        {
            let mut state = entry.state.lock();
            state.contests += 1;
            // The cached lock was not good enough for a read: release it before requesting a stronger one.
            state.release_after_use |= kind == RequestKind::Read;
            state.waiters.push_back(Waiter { mode, kind, urgency: Urgency::current(), waker });
        }
        self.advance_entry(entry);
    }

    fn wait_for_hold(
        self: &Arc<Self>,
        name: &Name,
        mode: Mode,
        kind: RequestKind,
        timeout: Duration,
        on_timeout: &mut dyn FnMut(),
    ) -> Result<Hold, LockError> {
        let entry = self.entry(name);
        if let Some(hold) = try_cached(&entry, mode, kind) {
            return if self.is_withdrawn() { Err(LockError::Withdrawn) } else { Ok(hold) };
        }
        let answer = Arc::new(Answer::default());
        let shared = Arc::clone(&answer);
        self.want_entry(&entry, mode, kind, Box::new(move |result| shared.give(result)));
        answer.take_or_tell(self.threads.as_deref(), timeout, on_timeout)
    }

    /// Runs the steps that the state of the entry requires, until none is left.
    fn advance_entry(self: &Arc<Self>, entry: &Arc<Entry>) {
        let mut wakes = Vec::new();
        loop {
            let mut state = entry.state.lock();
            match state.plan(entry, self.is_withdrawn(), &mut wakes) {
                Step::Done => break,
                Step::ApplyGrant { from, to, value } => self.apply_grant(entry, state, from, to, &value),
                Step::Downgrade { from, to } => {
                    drop(state);
                    self.start_downgrade(Arc::clone(entry), from, to);
                }
                Step::Request { mode, noqueue } => self.send_request(entry, &mut state, mode, noqueue),
                Step::Busy { wanted } => {
                    drop(state);
                    self.report_in_use(entry, wanted);
                }
            }
        }
        wake_waiters(entry, wakes);
        if let Some(requester) = &self.requester {
            requester.process_queue();
        }
    }

    /// Tells the manager that the name is in use. Sends the newest value block first, because the reader continues with
    /// CR and needs it.
    fn report_in_use(&self, entry: &Entry, wanted: Mode) {
        self.counts.busy.fetch_add(1, Relaxed);
        let value = Arc::clone(&self.hooks.read()).value(&entry.name);
        let mut state = entry.state.lock();
        if let Some(value) = value {
            state.contribute(&value);
        }
        if let Some(requester) = &self.requester {
            if let Some(value) = state.contributed.take() {
                requester.release(entry.name, state.granted, state.granted, Some(value));
            }
            requester.busy(entry.name, wanted);
        }
    }

    fn apply_grant(&self, entry: &Entry, state: MutexGuard<'_, EntryState>, from: Mode, to: Mode, value: &ValueBlock) {
        drop(state);
        let hooks = Arc::clone(&self.hooks.read());
        hooks.granted(&entry.name, from, to, value);
        let mut state = entry.state.lock();
        state.granted = to;
        merge(&mut state.value, value);
        state.just_granted = true;
        state.hook = HookState::Idle;
    }

    fn send_request(&self, entry: &Entry, state: &mut EntryState, mode: Mode, noqueue: bool) {
        self.counts.requests.fetch_add(1, Relaxed);
        match &self.requester {
            Some(requester) => requester.lock(entry.name, mode, noqueue),
            None => state.grant(mode, state.value),
        }
    }

    fn start_downgrade(self: &Arc<Self>, entry: Arc<Entry>, from: Mode, to: Mode) {
        let cache = Arc::clone(self);
        let name = entry.name;
        self.spawn_for(&name, Box::new(move || cache.downgrade_entry(&entry, from, to)));
    }

    fn spawn_for(&self, name: &Name, job: Job) {
        let class = name.0[0];
        match &self.threads {
            Some(threads) => threads.spawn(job),
            None => self.workers.lock().entry(class).or_insert_with(|| Workers::new(MAX_WORKERS)).push(job),
        }
    }

    /// One downgrade job, on a worker thread.
    fn downgrade_entry(self: &Arc<Self>, entry: &Arc<Entry>, from: Mode, to: Mode) {
        let hooks = Arc::clone(&self.hooks.read());
        let cache = Arc::clone(self);
        let shared = Arc::clone(entry);
        let again: Job = Box::new(move || {
            let mut state = shared.state.lock();
            state.hook = HookState::Idle;
            state.just_granted = true;
            drop(state);
            cache.advance_entry(&shared);
        });
        if !self.is_withdrawn() && hooks.delays_downgrade(&entry.name, from, again) {
            return;
        }
        let result = if self.is_withdrawn() { Ok(None) } else { hooks.downgrade(&entry.name, from, to) };
        let mut state = entry.state.lock();
        state.hook = HookState::Idle;
        match result {
            Ok(_) if self.is_withdrawn() => {}
            Ok(value) => {
                if let Some(value) = value {
                    state.contribute(&value);
                }
                state.granted = to;
                self.counts.downgrades.fetch_add(1, Relaxed);
                // If a grant arrived during the hook, it replaces the lock that was released. The manager would ignore
                // this release.
                if state.pending_grant.is_none()
                    && let Some(requester) = &self.requester
                {
                    requester.release(entry.name, from, to, state.contributed.take());
                }
            }
            Err(reason) => {
                drop(state);
                self.withdraw();
                if let Some(requester) = &self.requester {
                    requester.failed(&format!("lock {}: write-back for the downgrade from {from} to {to} failed: {reason}", entry.name));
                }
                return;
            }
        }
        drop(state);
        self.advance_entry(entry);
    }
}

impl std::fmt::Debug for LockCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LockCache").field("names", &self.len()).field("withdrawn", &self.is_withdrawn()).finish_non_exhaustive()
    }
}

fn wake_waiters(entry: &Arc<Entry>, wakes: Vec<Wake>) {
    for (waker, mode, result) in wakes {
        waker(result.map(|()| Hold { entry: Arc::clone(entry), mode }));
    }
}

#[cfg(test)]
mod tests;

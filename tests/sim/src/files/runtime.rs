//! Stacks instead of threads: production code that waits runs on its own stack, and leaves it where it would wait.
//!
//! [`SimRuntime`] is the clock and thread pool of the volume and the lock cache of a host. A wait, a sleep or a slow request to the LUN
//! suspends the stack; [`Pause`] says why. New jobs are queued. This file runs nothing: `stacks` decides which stack continues, and when.
//!
//! Invariant: there is one thread, and a stack is left only inside [`SimRuntime::wait`], [`SimRuntime::sleep`] and the disk of the
//! host.

use super::report::JobReport;
use luna_cluster::Footprint;
use luna_dlm as dlm;
use luna_dlm::{Job, Threads};
use luna_fs::volume::WriterEpochs;
use luna_node::cluster::router::Router;
use parking_lot::Mutex;
use std::cell::RefCell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Size of a stack: 1 MiB. The kernel allocates only the pages that are used.
const STACK_WORDS: usize = 1 << 17;
/// Start of the simulated clocks: a day in 2026.
const EPOCH_NS: u64 = 1_780_000_000_000_000_000;

/// Why a stack was left.
pub(crate) enum Pause {
    /// Its work has ended.
    Finished,
    /// It waits for an event on its host. `true`: it only checked the condition since the last pause.
    Wait(bool),
    /// It waits for the lease. With one request at a time, nothing else runs on the host meanwhile.
    Lease,
    /// Milliseconds.
    Sleep(u64),
    /// It waits for the LUN, for this many milliseconds; a write has this number.
    Lun(u64, Option<u64>),
    /// The host crashes in this request.
    Crash,
}

/// A stack with its work.
pub(crate) struct Task {
    stack: generator::Generator<'static, (), Pause>,
}

thread_local! {
    /// Stacks whose work has ended, to be used again.
    static SPARE: RefCell<Vec<generator::Generator<'static, (), Pause>>> = const { RefCell::new(Vec::new()) };
}

impl Task {
    /// Puts work on a stack. It starts with the first call of [`Task::resume`].
    pub(crate) fn new(work: Job) -> Self {
        let run = move || {
            work();
            Pause::Finished
        };
        let stack = match SPARE.with_borrow_mut(Vec::pop) {
            Some(mut s) => {
                s.init_code(run);
                s
            }
            None => generator::Gn::<()>::new_opt(STACK_WORDS, run),
        };
        Self { stack }
    }

    /// Runs it until the next pause.
    pub(crate) fn resume(&mut self) -> Pause {
        self.stack.resume().unwrap_or(Pause::Finished)
    }

    /// Keeps the stack for other work.
    pub(crate) fn recycle(self) {
        SPARE.with_borrow_mut(|all| all.push(self.stack));
    }
}

pub(crate) fn pause(p: Pause) {
    assert!(generator::is_generator(), "a wait outside of a stack");
    #[allow(deprecated, reason = "the form with a scope cannot be reached from inside production code")]
    generator::yield_with(p);
}

/// Leaves the current stack until `ready` returns true.
pub(crate) fn wait(ready: &dyn Fn() -> bool) {
    let mut again = false;
    while !ready() {
        pause(Pause::Wait(again));
        again = true;
    }
}

/// What the code of a host sends to the simulation.
pub(crate) enum HostOutput {
    /// Input for the lock manager.
    Lock(dlm::Input),
    /// The lock cache holds this lock from now on.
    Granted(dlm::Name, dlm::Mode),
    /// The lock cache has downgraded to this mode.
    Released(dlm::Name, dlm::Mode),
    /// The lock cache withdrew because of an error.
    Failed(String),
    /// Report of a job of the simulation.
    Fs(JobReport),
}

/// What a process has learned from its membership core, on a volume whose hosts resume their files.
#[derive(Default)]
pub(crate) struct Published {
    pub(crate) writer_epochs: WriterEpochs,
    pub(crate) footprint: Option<Footprint>,
    /// The file system gets the locks of a failed host, but does not hear of its recovery.
    pub(crate) misses_recoveries: bool,
}

impl Published {
    /// Call it after each step of the router, as `luna_node::cluster::host::Host` does.
    pub(super) fn follow(&mut self, router: &Router) {
        let Some(epoch) = router.cluster().writer_epoch() else { return };
        self.footprint = router.cluster().footprint().or(self.footprint);
        self.writer_epochs.current = epoch;
        if router.view().is_some_and(|view| view.dead.is_empty()) && !self.misses_recoveries {
            self.writer_epochs.recovered = epoch;
        }
    }
}

/// Clock and threads of one process, and its output.
#[derive(Default)]
pub(crate) struct SimRuntime {
    /// Simulated time in milliseconds.
    pub(crate) clock: Arc<AtomicU64>,
    /// Jobs that have no stack yet.
    pub(crate) jobs: Mutex<Vec<Job>>,
    /// The file system, after the mount.
    pub(crate) mounted: Mutex<Weak<luna_fs::Fs>>,
    /// Number of stacks in use.
    pub(crate) stacks: AtomicU64,
    /// The host is leaving: no new background work.
    pub(crate) leaving: AtomicBool,
    /// Waits for locks can time out, which freeing retained images relies on. This changes the run of every seed.
    pub(crate) has_timeouts: AtomicBool,
    /// The background write-back does not run, so the journal is written only on demand.
    pub(crate) skips_rounds: AtomicBool,
    pub(crate) published: Mutex<Published>,
    /// Output for the simulation, in order.
    pub(crate) outputs: Mutex<Vec<HostOutput>>,
}

impl SimRuntime {
    pub(crate) fn emit(&self, s: HostOutput) {
        self.outputs.lock().push(s);
    }

    pub(crate) fn report(&self, h: JobReport) {
        self.emit(HostOutput::Fs(h));
    }
}

impl Threads for SimRuntime {
    fn spawn(&self, job: Job) {
        self.jobs.lock().push(job);
    }

    fn wait(&self, ready: &dyn Fn() -> bool) {
        wait(ready);
    }

    /// The next background round notices the timeout.
    fn wait_at_most(&self, limit: Duration, ready: &dyn Fn() -> bool) {
        let now = || Duration::from_millis(self.clock.load(Ordering::Relaxed));
        let deadline = if self.has_timeouts.load(Ordering::Relaxed) { now().saturating_add(limit) } else { Duration::MAX };
        wait(&|| ready() || now() >= deadline);
    }
}

impl luna_fs::Runtime for SimRuntime {
    fn now_ns(&self) -> u64 {
        EPOCH_NS + self.clock.load(Ordering::Relaxed) * 1_000_000
    }

    fn sleep(&self, long: Duration) {
        pause(Pause::Sleep(long.as_millis() as u64));
    }
}

impl dlm::PosixRequester for SimRuntime {
    fn posix(&self, token: u64, name: dlm::Name, op: dlm::posix::Op) {
        self.emit(HostOutput::Lock(dlm::Input::Posix { token, name, op }));
    }

    fn cancel(&self, token: u64) {
        self.emit(HostOutput::Lock(dlm::Input::PosixCancel { token }));
    }
}

impl dlm::Requester for SimRuntime {
    fn lock(&self, name: dlm::Name, mode: dlm::Mode, noqueue: bool) {
        self.emit(HostOutput::Lock(dlm::Input::Lock { name, mode, noqueue }));
    }

    fn release(&self, name: dlm::Name, from: dlm::Mode, to: dlm::Mode, value: Option<dlm::ValueBlock>) {
        self.emit(HostOutput::Released(name, to));
        self.emit(HostOutput::Lock(dlm::Input::Release { name, from, to, value }));
    }

    fn busy(&self, name: dlm::Name, wanted: dlm::Mode) {
        self.emit(HostOutput::Lock(dlm::Input::Busy { name, wanted }));
    }

    fn failed(&self, reason: &str) {
        self.emit(HostOutput::Failed(reason.to_owned()));
    }
}

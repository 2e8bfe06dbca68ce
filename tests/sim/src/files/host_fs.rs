//! The file system part of a process: its stacks, lock cache and volume. `stacks` runs it, `mount` gives it its jobs.

use super::maps::HostLuns;
use super::runtime::{SimRuntime, Task};
use super::sim_disk::SimDisk;
use luna_dlm::{Job, LockCache};
use luna_fs::Fs;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The file system part of one process.
pub(crate) struct HostFs {
    pub(crate) runtime: Arc<SimRuntime>,
    pub(crate) disk: Arc<SimDisk>,
    pub(crate) locks: Option<Arc<LockCache>>,
    pub(crate) fs: Option<Arc<Fs>>,
    /// The volume on its LUNs, if there are two.
    pub(crate) luns: Option<HostLuns>,
    pub(super) tasks: BTreeMap<u64, Task>,
    pub(super) next: u64,
    pub(super) ready: VecDeque<u64>,
    pub(super) waiting: VecDeque<u64>,
    pub(super) at_lun: Option<u64>,
    pub(super) at_gate: bool,
    /// The first stack in `ready` had a request at the LUN. It must continue before all others, because it may hold locks.
    pub(super) urgent: bool,
    pub(super) pumping: bool,
    pub(super) poked: bool,
    pub(super) rounds: Arc<Mutex<luna_fs::mount::Rounds>>,
    /// Inodes that guests of this host have looked up.
    pub(crate) known: BTreeSet<u64>,
    /// Inodes that guests of this host have attached.
    pub(crate) attached: Arc<Mutex<BTreeSet<u64>>>,
    pub(crate) is_quiescing: Arc<AtomicBool>,
    /// Stacks of guests. The other stacks belong to the host itself.
    pub(crate) guests: BTreeSet<u64>,
}

impl HostFs {
    pub(super) fn begin(&mut self, job: Job) -> u64 {
        self.next += 1;
        self.tasks.insert(self.next, Task::new(job));
        self.ready.push_back(self.next);
        self.runtime.stacks.store(self.tasks.len() as u64, Ordering::Relaxed);
        self.next
    }

    /// Puts a guest program on a stack.
    pub(crate) fn begin_guest(&mut self, job: Job) {
        let id = self.begin(job);
        self.guests.insert(id);
    }
}

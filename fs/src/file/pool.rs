//! Worker threads for everything that a FUSE thread must not wait for: locks, slow writes, flushes.
//!
//! There are three kinds, because otherwise hosts could deadlock. Jobs of [`Pool::spawn`] may wait for other hosts, so all their threads may
//! be blocked until another host gets a lock from this one. A job that already has a file's lock runs through [`Pool::spawn_disk`]: it must
//! not queue behind jobs that wait for a host which needs this very lock. It waits only for the disk, and for locks that sort after its
//! own, or for the I/O lock of a file. Jobs of [`Pool::spawn_transaction`] end the transfers that have the I/O lock, so they must not queue
//! behind those that wait for it. Locks are released on other threads, those of the lock cache.
//!
//! Invariant: a job does not queue behind waiting jobs while there are fewer than [`MAX_THREADS`].

use luna_dlm::{Originator, Threads};
use luna_sys::Workers;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Limit for each kind of thread.
const MAX_THREADS: usize = 256;

/// Worker threads of one mount.
pub(crate) struct Pool {
    general: Workers,
    disk: Workers,
    transactions: Workers,
    /// In the simulator: runs the jobs instead.
    threads: Option<Arc<dyn Threads>>,
}

impl Default for Pool {
    fn default() -> Self {
        Self::with_runtime(None)
    }
}

impl Pool {
    /// With `threads`, jobs run there and this pool starts no thread.
    pub(crate) fn with_runtime(threads: Option<Arc<dyn Threads>>) -> Self {
        let workers = |name| Workers::new(name, MAX_THREADS);
        Self { general: workers("luna-work"), disk: workers("luna-disk"), transactions: workers("luna-map"), threads }
    }

    /// Runs `job` on a worker thread, as urgently as the caller's own work. It may wait for other hosts.
    pub(crate) fn spawn(&self, job: impl FnOnce() + Send + 'static) {
        let originator = Originator::current();
        match &self.threads {
            Some(threads) => threads.spawn(Box::new(job)),
            None => self.general.spawn(Box::new(move || originator.apply(job))),
        }
    }

    /// Like [`Self::spawn`], for maintenance that no application waits for.
    pub(crate) fn spawn_background(&self, job: impl FnOnce() + Send + 'static) {
        self.spawn(move || luna_dlm::in_background(job));
    }

    /// Runs `job` on a worker thread. It must not wait for other hosts, only for the disk.
    pub(crate) fn spawn_disk(&self, job: impl FnOnce() + Send + 'static) {
        match &self.threads {
            Some(threads) => threads.spawn(Box::new(job)),
            None => self.disk.spawn(Box::new(job)),
        }
    }

    /// Runs `job` on a worker thread. It must wait only for the disk and for locks of allocation groups, not for an I/O lock.
    pub(crate) fn spawn_transaction(&self, job: impl FnOnce() + Send + 'static) {
        match &self.threads {
            Some(threads) => threads.spawn(Box::new(job)),
            None => self.transactions.spawn(Box::new(job)),
        }
    }

    /// Waits until no job is queued or running. Returns `false` if that takes longer than `limit`.
    pub(crate) fn drain(&self, limit: Duration) -> bool {
        let until = Instant::now() + limit;
        let quiet = || Some([self.general.wait_quiet(until)?, self.disk.wait_quiet(until)?, self.transactions.wait_quiet(until)?]);
        loop {
            // Each job may have started one of another kind.
            let Some(before) = quiet() else { return false };
            if quiet() == Some(before) {
                return true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::{Condvar, Mutex};
    use std::sync::atomic::{AtomicU32, Ordering};

    /// Starts `count` jobs that wait for a job started by `last`. All must finish.
    fn wait_for_one(count: u32, last: impl FnOnce(&Pool, Box<dyn FnOnce() + Send>)) {
        let pool = Pool::default();
        let gate = Arc::new((Mutex::new(false), Condvar::new()));
        let done = Arc::new(AtomicU32::new(0));
        for _ in 0..count {
            let (gate, done) = (Arc::clone(&gate), Arc::clone(&done));
            pool.spawn(move || {
                let mut open = gate.0.lock();
                while !*open {
                    gate.1.wait(&mut open);
                }
                done.fetch_add(1, Ordering::SeqCst);
            });
        }
        let (g, d) = (Arc::clone(&gate), Arc::clone(&done));
        let opens = move || {
            assert_eq!(d.load(Ordering::SeqCst), 0);
            *g.0.lock() = true;
            g.1.notify_all();
        };
        last(&pool, Box::new(opens));
        assert!(pool.drain(Duration::from_secs(10)));
        assert_eq!(done.load(Ordering::SeqCst), count);
    }

    #[test]
    fn a_job_and_its_own_jobs_are_as_urgent_as_the_caller() {
        use luna_dlm::Urgency::{self, Application, Background};
        let pool = Arc::new(Pool::default());
        let client = |thread| Originator::Client { thread, is_unattended: |thread| thread == 1 };
        for (originator, expected) in [(Originator::Known(Background), Background), (client(1), Background), (client(2), Application)] {
            let (sender, urgency) = std::sync::mpsc::channel();
            let theirs = Arc::clone(&pool);
            originator.apply(|| pool.spawn(move || theirs.spawn(move || _ = sender.send(Urgency::current()))));
            assert_eq!(urgency.recv(), Ok(expected));
        }
    }

    #[test]
    fn waiting_jobs_do_not_hold_up_others() {
        wait_for_one(20, |pool, job| pool.spawn(job));
    }

    #[test]
    fn jobs_that_wait_for_other_hosts_do_not_block_a_disk_job() {
        wait_for_one(MAX_THREADS as u32 + 50, |pool, job| pool.spawn_disk(job));
    }
}

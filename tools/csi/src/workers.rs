//! Runs calls on a bounded number of threads, and only one at a time for each subject.
//!
//! Invariant: a call keeps its place until it has finished, even if its client has given up. A repeated call therefore never overtakes it.

use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tonic::Status;

pub(crate) const MAX_THREADS: usize = 32;
/// Running and waiting calls together. The provisioner makes up to 100 at a time, and a kubelet one for each volume.
const MAX_CALLS: usize = 4096;

pub(crate) struct Workers {
    places: Arc<Semaphore>,
    busy_subjects: Arc<Mutex<BTreeSet<String>>>,
}

/// While it exists, nothing else works on its subject.
pub(crate) struct Turn {
    subject: String,
    busy_subjects: Arc<Mutex<BTreeSet<String>>>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.busy_subjects.lock().remove(&self.subject);
    }
}

impl Workers {
    pub(crate) fn new() -> Self {
        Self { places: Arc::new(Semaphore::new(MAX_CALLS)), busy_subjects: Arc::default() }
    }

    pub(crate) fn take_turn(&self, subject: String) -> Result<Turn, Status> {
        if !self.busy_subjects.lock().insert(subject.clone()) {
            return Err(Status::aborted("an earlier call for it is still in progress"));
        }
        Ok(Turn { subject, busy_subjects: Arc::clone(&self.busy_subjects) })
    }

    /// A call that changes nothing has no `subject`.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        subject: Option<String>,
        work: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let place = Arc::clone(&self.places).try_acquire_owned();
        let place = place.map_err(|_| Status::unavailable("too many calls are waiting; see 'luna status' on the host"))?;
        let turn = subject.map(|subject| self.take_turn(subject)).transpose()?;
        let task = tokio::task::spawn_blocking(move || {
            let _place = place;
            let _turn = turn;
            work()
        });
        task.await.map_err(|error| Status::unavailable(error.to_string()))?
    }
}

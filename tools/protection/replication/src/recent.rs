//! Remembers an answer about a whole volume for a moment, because a report on hundreds of sets would otherwise ask for it as many times.

use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

const MAX_AGE: Duration = Duration::from_secs(1);

pub(crate) struct Recent<T>(Mutex<Option<Answer<T>>>);

struct Answer<T> {
    mount_dir: PathBuf,
    time: Instant,
    value: Arc<T>,
}

impl<T> Recent<T> {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(None))
    }

    pub(crate) fn get(&self, mount_dir: &Path, ask: impl FnOnce() -> T) -> Arc<T> {
        let mut last = self.0.lock();
        last.take_if(|answer| answer.mount_dir != mount_dir || answer.time.elapsed() > MAX_AGE);
        let answer = last.get_or_insert_with(|| Answer { value: Arc::new(ask()), mount_dir: mount_dir.to_owned(), time: Instant::now() });
        Arc::clone(&answer.value)
    }
}

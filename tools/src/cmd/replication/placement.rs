//! Moves the work of `luna send --every` to the host that runs the VM. Snapshots from any other host take the images' locks away from the VM.
//!
//! Invariant: this is only a preference. Whoever gets the service lock sends at least one recovery point, so a wrong guess loses none.

use super::images::Selection;
use super::store::{Lock, Store};
use crate::control;
use anyhow::Result;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

/// The service on the VM's host holds it.
const PREFERRED_LOCK: &str = ".preferred.lock";
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(2);

pub struct Placement {
    is_preferred: Arc<AtomicBool>,
}

impl Placement {
    /// Looks for the VM on this host once per interval, also while the service stands by.
    pub fn watch(images: Vec<PathBuf>, directory: PathBuf, interval: Duration) -> Result<Self> {
        let is_preferred = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_preferred);
        std::thread::Builder::new().name("placement".into()).spawn(move || {
            let mut lock = None;
            loop {
                // Only root can ask the daemon. Without an answer, this host is not preferred.
                lock = renew(lock, &images, &directory).ok().flatten();
                flag.store(lock.is_some(), Ordering::Relaxed);
                std::thread::sleep(interval.max(MIN_POLL_INTERVAL));
            }
        })?;
        Ok(Self { is_preferred })
    }

    /// Whether the service on another host is better placed.
    pub fn should_yield(&self, store: &Store) -> Result<bool> {
        Ok(!self.is_preferred.load(Ordering::Relaxed) && store.try_lock(PREFERRED_LOCK)?.is_none())
    }
}

fn renew(lock: Option<Lock>, images: &[PathBuf], directory: &Path) -> Result<Option<Lock>> {
    let store = Store::open(directory)?;
    let slot = control::status(&store.mount.dir)?.slot;
    let open = control::disks(&store.mount.dir)?.disks;
    let written_here: Vec<u64> = open.iter().filter(|disk| Some(disk.slot) == slot && disk.writers > 0).map(|disk| disk.inode).collect();
    if written_here.is_empty() || !Selection::find(images, directory)?.images.iter().any(|image| written_here.contains(&image.inode)) {
        return Ok(None);
    }
    if lock.is_some() { Ok(lock) } else { store.try_lock(PREFERRED_LOCK) }
}

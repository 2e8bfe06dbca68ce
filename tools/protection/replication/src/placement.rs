//! Moves the work of `luna send --every` to the host that runs the VM. Snapshots from any other host take the images' locks away from the VM.
//!
//! Invariant: this is only a preference. Any host sends a recovery point that is overdue, so a wrong guess only delays it.

use super::store::{Lock, Store};
use anyhow::Result;
use luna_client::held_locks;
use luna_client::snapshots::names::dir_of;
use luna_client::{daemon, mounts};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

/// The service on the VM's host holds it.
const PREFERRED_LOCK: &str = luna_format::lock_files::PREFERRED_LOCK;
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct Placement {
    is_preferred: Arc<AtomicBool>,
}

impl Placement {
    /// Looks for the VM on this host once per interval, even while the service is on standby.
    pub(crate) fn watch(images: &[PathBuf], directory: PathBuf, interval: Duration) -> Result<Self> {
        let images = images.iter().map(|image| image.canonicalize().unwrap_or_else(|_| image.clone())).collect::<Vec<_>>();
        let is_preferred = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_preferred);
        std::thread::Builder::new().name("placement".into()).spawn(move || {
            let mut lock = None;
            loop {
                // Only root can ask the daemon. Without an answer, this host is not preferred.
                lock = renew(lock, &images, &directory).ok().flatten();
                flag.store(lock.is_some(), Ordering::Relaxed);
                if held_locks::sleep(interval.max(MIN_POLL_INTERVAL)).is_err() {
                    lock = None;
                }
            }
        })?;
        Ok(Self { is_preferred })
    }

    /// Whether the service on another host is better placed.
    pub(crate) fn should_yield(&self, store: &Store) -> Result<bool> {
        Ok(!self.is_preferred.load(Ordering::Relaxed) && store.try_lock(PREFERRED_LOCK)?.is_none())
    }
}

/// Does not look at the images, because even a lookup would take their locks from the VM.
fn renew(lock: Option<Lock>, images: &[PathBuf], directory: &Path) -> Result<Option<Lock>> {
    let Some(mount) = mounts::holding(directory)? else { return Ok(None) };
    let slot = daemon::status(&mount.dir)?.slot;
    let open = daemon::disks(&mount.dir)?.disks;
    let written_here = open.iter().filter(|disk| Some(disk.slot) == slot && disk.writers > 0);
    let mut files = written_here.filter_map(|disk| Some(mount.dir.join(disk.file.as_ref()?)));
    if !files.any(|file| images.iter().any(|image| *image == file || image == dir_of(&file))) {
        return Ok(None);
    }
    if lock.is_some() { Ok(lock) } else { Store::open(directory)?.try_lock(PREFERRED_LOCK) }
}

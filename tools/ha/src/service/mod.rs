//! `luna ha --serve`. The main thread guards the VMs, and each volume has a worker and a thread that watches silent hosts.

mod advance;
mod haste;
mod inquiry;
mod local_vms;
mod pools;
mod presence;
mod rounds;
mod worker;

pub use rounds::pause;

use crate::guard::Guard;
use crate::{marks, volume};
use anyhow::{Context, Result};
use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

const PATROL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs until the process is killed.
pub fn serve() -> Result<()> {
    luna_client::lock_urgency::declare_unattended();
    std::env::set_current_dir("/")?;
    DirBuilder::new().recursive(true).mode(0o700).create(marks::DIRECTORY)?;
    // Unlike an flock, this lock is not inherited by the children.
    let lock = File::create(Path::new(marks::DIRECTORY).join("service.lock"))?;
    let locked = rustix::fs::fcntl_lock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive);
    locked.ok().context("the service is already running on this host; see 'systemctl status luna-ha'")?;
    let mut guard = Guard::default();
    let mut workers: BTreeMap<PathBuf, JoinHandle<()>> = BTreeMap::new();
    let mut watchers: BTreeMap<PathBuf, JoinHandle<()>> = BTreeMap::new();
    loop {
        guard.patrol();
        workers.retain(|_, thread| !thread.is_finished());
        watchers.retain(|_, thread| !thread.is_finished());
        for root in volume::roots()? {
            workers.entry(root.clone()).or_insert_with(|| {
                let own_root = root.clone();
                std::thread::spawn(move || worker::run(&own_root))
            });
            watchers.entry(root.clone()).or_insert_with(|| std::thread::spawn(move || haste::run(&root)));
        }
        std::thread::sleep(PATROL_INTERVAL);
    }
}

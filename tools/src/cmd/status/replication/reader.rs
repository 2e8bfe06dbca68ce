//! `luna read-replication`: the hidden command that reads the replication sets of a mount, and can therefore block.
//!
//! Invariant: it prints each [`Message`] as soon as it has it, so a slow LUN costs only the sets that are not read yet.

use crate::cmd::replication::report::{self, Report};
use crate::failure::one_line;
use crate::mounts;
use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Reading a set is mostly waiting for the LUN and for locks, so several are read concurrently.
const MAX_THREADS: usize = 8;

/// One line of the output.
#[derive(Serialize, Deserialize)]
pub(super) enum Message {
    /// The replica directories, relative to the root of the volume. As bytes, because they need not be UTF-8.
    Directories(Vec<Vec<u8>>),
    /// The report of the directory with this index.
    Set { index: usize, report: Result<Report, String> },
    /// The directories cannot be listed.
    Failed(String),
}

/// Runs the command for the mount on `dir`, which must have this device number.
pub fn run(dir: &Path, device: &str) -> Result<()> {
    read_all(dir, device).or_else(|e| print(&Message::Failed(one_line(&e))))
}

fn read_all(dir: &Path, device: &str) -> Result<()> {
    let mut directories = report::registered(dir)?;
    // After an unmount, the empty mount point would look like a volume without replication.
    ensure!(is_mounted(dir, device), "the volume is no longer mounted");
    // If the time is too short for all sets, the same ones must not be left out every time.
    fastrand::shuffle(&mut directories);
    let relative = |directory: &PathBuf| directory.strip_prefix(dir).unwrap_or(directory).as_os_str().as_bytes().to_vec();
    print(&Message::Directories(directories.iter().map(relative).collect()))?;

    let queue = parking_lot::Mutex::new(directories.iter().enumerate());
    let next = || queue.lock().next();
    let work = || {
        while let Some((index, directory)) = next() {
            let report = Report::read(directory).map_err(|e| one_line(&e));
            let is_unmounted = report.is_err() && !is_mounted(dir, device);
            if is_unmounted || print(&Message::Set { index, report }).is_err() {
                return;
            }
        }
    };
    std::thread::scope(|scope| (0..MAX_THREADS.min(directories.len())).for_each(|_| drop(scope.spawn(work))));
    Ok(())
}

fn is_mounted(dir: &Path, device: &str) -> bool {
    mounts::at(dir).is_ok_and(|mount| mount.is_some_and(|mount| mount.device == device))
}

fn print(message: &Message) -> Result<()> {
    Ok(writeln!(std::io::stdout(), "{}", serde_json::to_string(message)?)?)
}

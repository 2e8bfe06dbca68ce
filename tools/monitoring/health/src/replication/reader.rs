//! `luna read-replication`: the hidden command that reads the replication sets and the protection of a mount, and can therefore block.
//!
//! Invariant: it sends each message as soon as it has it, so a slow LUN costs only the sets that are not read yet.

use super::sets::Reading;
use crate::lost_writes::{self, IncompleteFile};
use crate::settings::Monitoring;
use anyhow::{Result, ensure};
use luna_client::failure::one_line;
use luna_client::mounts;
use luna_inventory::jobs::JobStore;
use luna_replication::report::{self, Report};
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
    Set {
        index: usize,
        report: Reading,
    },
    /// The volume has had a policy or a job, so a [`Message::Protection`] is worth waiting for.
    HasJobs,
    Protection(luna_protect::report::Report),
    /// High availability is enabled, so a [`Message::Ha`] is worth waiting for.
    HasHa,
    Ha(Result<luna_ha::report::Report, String>),
    LostWrites(Vec<IncompleteFile>),
    /// The directories cannot be listed.
    Failed(String),
}

/// Which VMs the report on protection lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coverage {
    /// Those under a policy, which is enough for the health of the volume.
    Policies,
    /// All of them, for which it searches the whole volume.
    AllVms,
}

/// Writes the sets of the mount on `dir`, which must have this device number, to the pipe of the parent process.
pub fn run(dir: &Path, device: &str, coverage: Coverage, output: impl Write + Send) -> Result<()> {
    let output = parking_lot::Mutex::new(output);
    let send = |message: &Message| Ok(writeln!(output.lock(), "{}", serde_json::to_string(message)?)?);
    std::thread::scope(|scope| {
        scope.spawn(|| read_protection(dir, device, coverage, &send));
        scope.spawn(|| read_ha(dir, &send));
        scope.spawn(|| refresh_settings(dir));
        scope.spawn(|| send(&Message::LostWrites(lost_writes::read(dir)?)));
        read_all(dir, device, &send).or_else(|e| send(&Message::Failed(one_line(&e))))
    })
}

fn read_protection(dir: &Path, device: &str, coverage: Coverage, send: &dyn Fn(&Message) -> Result<()>) -> Result<()> {
    use luna_protect::report::Report;
    let store = JobStore { root: dir.to_owned() };
    let mut report = Report::default();
    if coverage == Coverage::AllVms || store.path("").try_exists()? {
        send(&Message::HasJobs)?;
        let found = if coverage == Coverage::AllVms { Report::of_tree(&store, dir) } else { Report::of_volume(&store) };
        report = found.unwrap_or_else(|error| Report { errors: vec![one_line(&error)], ..report });
    }
    ensure!(is_mounted(dir, device), "the volume is no longer mounted");
    send(&Message::Protection(report))
}

/// A standalone mount has the ID of its original, but the settings of the past.
fn refresh_settings(dir: &Path) -> Result<()> {
    if mounts::at(dir)?.is_some_and(|mount| !mount.is_standalone()) {
        Monitoring::refresh(&JobStore { root: dir.to_owned() })?;
    }
    Ok(())
}

fn read_ha(dir: &Path, send: &dyn Fn(&Message) -> Result<()>) -> Result<()> {
    let volume = luna_ha::Volume::holding(dir)?;
    if !volume.has_policy() {
        return send(&Message::Ha(Ok(Default::default())));
    }
    send(&Message::HasHa)?;
    send(&Message::Ha(luna_ha::report::Report::read(&volume).map_err(|error| one_line(&error))))
}

fn read_all(dir: &Path, device: &str, send: &(dyn Fn(&Message) -> Result<()> + Sync)) -> Result<()> {
    let mut directories = report::registered(dir)?;
    // After an unmount, the empty mount point would look like a volume without replication.
    ensure!(is_mounted(dir, device), "the volume is no longer mounted");
    // If the time is too short for all sets, the same ones must not be left out every time.
    fastrand::shuffle(&mut directories);
    let relative = |directory: &PathBuf| directory.trim_prefix(dir).as_os_str().as_bytes().to_vec();
    send(&Message::Directories(directories.iter().map(relative).collect()))?;

    let queue = parking_lot::Mutex::new(directories.iter().enumerate());
    let next = || queue.lock().next();
    let work = || {
        while let Some((index, directory)) = next() {
            let report = Report::read(directory).map_or_else(|e| Reading::Failed(one_line(&e)), |report| Reading::Done(Box::new(report)));
            let is_unmounted = matches!(report, Reading::Failed(_)) && !is_mounted(dir, device);
            if is_unmounted || send(&Message::Set { index, report }).is_err() {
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

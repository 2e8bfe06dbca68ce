//! The jobs that this host wants to run, and their worker processes.

use super::due::BACKUP_RETRY_MS;
use super::excerpt::Versioned;
use super::worker::{self, Urgency, max_transfers};
use anyhow::{Context, Result};
use luna_client::limited::own_command;
use luna_inventory::jobs::{JobKind, JobStore};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Instant;

/// Snapshots take milliseconds, unless a guest is slow to freeze.
const MAX_SNAPSHOT_WORKERS: u8 = 2;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Task {
    pub kind: JobKind,
    pub source: PathBuf,
    pub is_first_copy: bool,
}

pub(crate) struct Queue {
    urgency: Urgency,
    transfers: u8,
    waiting: Vec<Task>,
    /// For the snapshot jobs among those.
    catalog: Option<Versioned>,
    running: Vec<(Task, Child)>,
    /// The backups that have failed here, and when. Another host may be able to make them.
    failed_backups: BTreeMap<PathBuf, Instant>,
    /// The VMs for which a worker has exited with an error.
    pub failures: BTreeSet<PathBuf>,
}

impl Queue {
    pub(crate) fn new(urgency: Urgency) -> Self {
        Self {
            urgency,
            transfers: 1,
            waiting: Vec::new(),
            catalog: None,
            running: Vec::new(),
            failed_backups: BTreeMap::new(),
            failures: BTreeSet::new(),
        }
    }

    /// Replaces the tasks that have not started. The first ones start first.
    pub(crate) fn refill(&mut self, store: &JobStore, mut tasks: Vec<Task>, transfers: u8) {
        tasks.retain(|task| self.running.iter().all(|(running, _)| running.kind != task.kind || running.source != task.source));
        self.failed_backups.retain(|_, time| (time.elapsed().as_millis() as i64) < BACKUP_RETRY_MS);
        tasks.retain(|task| task.kind != JobKind::Backup || !self.failed_backups.contains_key(&task.source));
        self.catalog = if tasks.iter().any(|task| task.kind == JobKind::Snapshot) { Versioned::read(store) } else { None };
        self.waiting = tasks;
        self.transfers = transfers;
    }

    pub(crate) fn has_backups(&self) -> bool {
        self.waiting.iter().chain(self.running.iter().map(|(task, _)| task)).any(|task| task.kind == JobKind::Backup)
    }

    pub(crate) fn unfinished(&self) -> usize {
        self.waiting.len() + self.running.len()
    }

    /// Collects the workers that have exited, and starts others. Never blocks.
    pub(crate) fn advance(&mut self) -> Result<()> {
        self.running.retain_mut(|(task, child)| {
            let Some(status) = child.try_wait().transpose() else { return true };
            if !status.is_ok_and(|status| status.success()) {
                self.failures.insert(task.source.clone());
                self.failed_backups.extend((task.kind == JobKind::Backup).then(|| (task.source.clone(), Instant::now())));
            }
            false
        });
        while let Some(index) = self.waiting.iter().position(|task| self.has_room_for(task)) {
            let task = self.waiting.remove(index);
            let flag = match self.urgency {
                Urgency::Routine => None,
                Urgency::IfDue => Some("--run"),
                Urgency::Now => Some("--now"),
            };
            let mut command = own_command(worker::COMMAND);
            command.arg(task.kind.name()).arg(&task.source).args(flag).current_dir("/").stdin(Stdio::null()).stdout(Stdio::null());
            if task.kind == JobKind::Snapshot
                && let Some(input) = self.catalog.as_ref().and_then(|catalog| catalog.input_for(&task.source))
            {
                command.arg("--excerpt").stdin(input);
            }
            self.running.push((task, command.spawn().context("cannot start a worker process")?));
        }
        Ok(())
    }

    /// The limits for the whole cluster are locks that the workers take. This only avoids starting workers that would wait for them.
    fn has_room_for(&self, task: &Task) -> bool {
        let same_kind = || self.running.iter().map(|(running, _)| running).filter(|running| running.kind == task.kind);
        if task.kind == JobKind::Snapshot {
            return same_kind().count() < MAX_SNAPSHOT_WORKERS.into();
        }
        let first_copies = same_kind().filter(|running| running.is_first_copy).count();
        same_kind().count() < self.transfers.into() && (!task.is_first_copy || first_copies < max_transfers(self.transfers, true).into())
    }
}

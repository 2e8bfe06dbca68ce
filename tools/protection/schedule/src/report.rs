//! The result of one run of a schedule.

use std::path::{Path, PathBuf};

/// What a run does with a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The current period had none yet.
    Created,
    /// It has expired.
    Deleted,
    /// The policy still needs it.
    Kept,
    /// It has expired, but is immutable, append-only, locked or a backing file.
    Held,
    /// Its image no longer exists, or it is the last one of a file that another has replaced.
    Orphaned,
}

/// What a run has done, or would do if it is a dry run.
#[derive(Debug, Default)]
pub struct Report {
    /// Each snapshot of the schedule, in the order in which the run has handled them.
    pub snapshots: Vec<(Outcome, PathBuf)>,
    /// The run has continued after each of these.
    pub errors: Vec<anyhow::Error>,
    /// A sentence for each file that a disk needs, but that the run does not cover.
    pub missing: Vec<String>,
    /// The time of the newest snapshot that all images have. `None` if one has none, or if there are no images.
    pub newest: Option<jiff::Timestamp>,
}

impl Report {
    /// The snapshots with this outcome.
    pub fn with(&self, wanted: Outcome) -> impl Iterator<Item = &Path> {
        self.snapshots.iter().filter(move |(outcome, _)| *outcome == wanted).map(|(_, snapshot)| snapshot.as_path())
    }
}

/// Builds a report, and passes each outcome on as it occurs.
pub(super) struct Recorder<'a> {
    pub(super) report: Report,
    pub(super) on_outcome: &'a mut dyn FnMut(Outcome, &Path),
}

impl Recorder<'_> {
    pub(super) fn add(&mut self, outcome: Outcome, snapshot: &Path) {
        (self.on_outcome)(outcome, snapshot);
        self.report.snapshots.push((outcome, snapshot.to_owned()));
    }

    /// The last error, unless it is among the first `count`.
    pub(super) fn error_after(&self, count: usize) -> Option<String> {
        self.report.errors[count..].last().map(luna_client::failure::one_line)
    }

    pub(super) fn fail(&mut self, error: anyhow::Error) {
        self.report.errors.push(error);
    }
}

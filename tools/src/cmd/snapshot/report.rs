//! What a run of a schedule prints. Changes are printed as they happen, so that the log of an interrupted run has them too.

use crate::escape::{escaped, print_json};
use crate::failure::one_line;
use anyhow::{Result, bail};
use serde::Serialize;
use std::path::Path;

/// What a run does with a snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Created,
    Deleted,
    Kept,
    /// It has expired, but is immutable or append-only.
    Held,
    /// Its image no longer exists.
    Orphaned,
}

/// The field names are the JSON keys. Each snapshot is in one of the lists.
#[derive(Default, Serialize)]
pub(super) struct Report {
    format: u32,
    dry_run: bool,
    created: Vec<String>,
    deleted: Vec<String>,
    kept: Vec<String>,
    held: Vec<String>,
    orphaned: Vec<String>,
    errors: Vec<String>,
    #[serde(skip)]
    as_json: bool,
}

impl Report {
    pub(super) fn new(dry_run: bool, as_json: bool) -> Self {
        Self { format: 1, dry_run, as_json, ..Self::default() }
    }

    pub(super) fn add(&mut self, outcome: Outcome, snapshot: &Path) {
        let (list, verb) = match outcome {
            Outcome::Created => (&mut self.created, Some(if self.dry_run { "would create" } else { "created" })),
            Outcome::Deleted => (&mut self.deleted, Some(if self.dry_run { "would delete" } else { "deleted" })),
            Outcome::Held => (&mut self.held, Some("held")),
            Outcome::Kept => (&mut self.kept, None),
            Outcome::Orphaned => (&mut self.orphaned, None),
        };
        list.push(snapshot.to_string_lossy().into_owned());
        if let Some(verb) = verb.filter(|_| !self.as_json) {
            println!("{verb} {}", escaped(snapshot));
        }
    }

    /// The run continues, and fails at its end.
    pub(super) fn fail(&mut self, error: &anyhow::Error) {
        self.errors.push(one_line(error));
    }

    pub(super) fn finish(self) -> Result<()> {
        if self.as_json {
            print_json(&serde_json::to_value(&self)?);
        } else if self.errors.is_empty() {
            let kept = self.kept.len() + self.held.len() + self.orphaned.len();
            let note = if self.dry_run { " (dry run)" } else { "" };
            println!("{} created, {} deleted, {kept} kept{note}", self.created.len(), self.deleted.len());
        }
        let Some((last, others)) = self.errors.split_last() else { return Ok(()) };
        others.iter().for_each(|error| eprintln!("luna: {error}"));
        bail!("{last}")
    }
}

//! Reads the exclusive and shared space of files. The daemon cannot count it while a deleted snapshot next to the file is being freed.
//!
//! Invariant: a figure that could not be counted is unknown, and no other figure takes its place.

use crate::size::human;
use crate::snapshots::attribute::{UnknownAttribute, read};
use anyhow::{Context, Result};
use luna_format::attribute::{SPACE, SPACE_NOW, Space};
use rustix::io::Errno;
use std::path::Path;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Explains an unknown figure.
pub const STILL_FREEING: &str = "a deleted snapshot is still being freed; try again later";

/// Reads the space of several files, with one limit for all its waits.
pub struct SpaceReader {
    /// How much longer it may wait for deletions.
    pub patience: Duration,
}

impl SpaceReader {
    /// `None` if a deletion has not finished in time.
    pub fn read(&mut self, file: &Path) -> Result<Option<Space>> {
        let mut attribute = SPACE_NOW;
        loop {
            let begun = Instant::now();
            let error = match read_once(file, attribute) {
                Ok(space) => return Ok(Some(space)),
                Err(error) => error,
            };
            if attribute == SPACE_NOW && (error.is::<UnknownAttribute>() || error.downcast_ref() == Some(&Errno::INVAL)) {
                // The daemon is of an earlier release.
                attribute = SPACE;
                continue;
            }
            if !is_still_freeing(&error) {
                return Err(error);
            }
            self.patience = self.patience.saturating_sub(begun.elapsed() + POLL_INTERVAL);
            if self.patience.is_zero() {
                return Ok(None);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

fn read_once(file: &Path, attribute: &str) -> Result<Space> {
    let text = String::from_utf8(read(file, attribute)?)?;
    Space::parse(&text).with_context(|| format!("cannot parse the daemon's reply: {text}"))
}

pub(super) fn is_still_freeing(error: &anyhow::Error) -> bool {
    error.downcast_ref() == Some(&Errno::AGAIN)
}

/// A size for a table.
pub fn human_or_unknown(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "unknown".to_owned(), human)
}

//! Reads the exclusive and shared space of files. The daemon cannot count it while a deleted snapshot next to the file is being freed.
//!
//! Invariant: a figure that could not be counted is unknown, and no other figure takes its place.

use anyhow::{Context, Result};
use luna_client::size::human;
use luna_client::snapshots::attribute::read;
use luna_format::attribute::{SPACE, SPACE_NOW, SPACE_QUICK, Space};
use rustix::io::Errno;
use std::path::Path;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Explains an unknown figure.
pub const STILL_FREEING: &str = "a deleted snapshot is still being freed; try again later";

/// Reads the space of several files, with one limit for all its waits. Threads may share it.
pub struct SpaceReader {
    attribute: &'static str,
    /// For how long after its first wait it waits for deletions.
    patience: Duration,
    first_wait: OnceLock<Instant>,
}

impl SpaceReader {
    /// For files that the user has named.
    pub fn exact() -> Self {
        Self { attribute: SPACE_NOW, patience: Duration::from_secs(30), first_wait: OnceLock::new() }
    }

    /// For a listing of a whole volume; see [`SPACE_QUICK`].
    pub fn quick() -> Self {
        Self { attribute: SPACE_QUICK, patience: Duration::from_secs(5), first_wait: OnceLock::new() }
    }

    /// `None` if a deletion has not finished in time.
    pub fn read(&self, file: &Path) -> Result<Option<Space>> {
        let text = match self.ask("", |name| read(file, name)) {
            Err(error) if is_still_freeing(&error) => return Ok(None),
            reply => String::from_utf8(reply?)?,
        };
        Space::parse(&text).map(Some).with_context(|| format!("cannot parse the daemon's reply: {text}"))
    }

    /// Reads the attribute [`SPACE`] with this suffix.
    pub(super) fn ask(&self, suffix: &str, read: impl Fn(&str) -> Result<Vec<u8>>) -> Result<Vec<u8>> {
        let name = self.attribute.replacen(SPACE, &format!("{SPACE}{suffix}"), 1);
        loop {
            let error = match read(&name) {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            match error.downcast_ref().copied() {
                Some(Errno::BUSY) => {}
                Some(Errno::AGAIN) if self.first_wait.get_or_init(Instant::now).elapsed() < self.patience => {
                    std::thread::sleep(POLL_INTERVAL)
                }
                _ => return Err(error),
            }
        }
    }
}

fn is_still_freeing(error: &anyhow::Error) -> bool {
    error.downcast_ref() == Some(&Errno::AGAIN)
}

/// A size for a table.
pub fn human_or_unknown(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "unknown".to_owned(), human)
}

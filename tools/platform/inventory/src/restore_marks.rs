//! The marks that an unfinished restore leaves beside its files. No job copies such a VM, because it may lack disks.
//!
//! The first line of a mark is the name of the backup. The second lists the file names as JSON. Without it, the mark covers its directory.

use anyhow::{Result, bail};
use luna_client::escape::escaped;
use luna_client::images::Listing;
use std::path::Path;

/// The name of each mark begins with this.
pub const RESTORE_MARK: &str = ".luna-restore";
const MAX_MARK_BYTES: u64 = 1 << 20;

/// The content of a mark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The backup that is being restored.
    pub backup: String,
    /// The files in the mark's directory that the restore writes. `None` stands for all.
    pub file_names: Option<Vec<String>>,
}

impl Mark {
    /// `None` if it does not exist, or cannot be read.
    pub fn read(path: &Path) -> Option<Self> {
        path.symlink_metadata().ok().filter(|about| about.is_file() && about.len() <= MAX_MARK_BYTES)?;
        let text = std::fs::read_to_string(path).ok()?;
        let mut lines = text.lines();
        let backup = lines.next()?.to_owned();
        Some(Self { backup, file_names: lines.next().and_then(|line| serde_json::from_str(line).ok()) })
    }

    /// The reverse of [`Self::read`].
    pub fn encode(&self) -> String {
        format!("{}\n{}\n", self.backup, serde_json::json!(self.file_names))
    }
}

/// Fails if a restore has yet to finish a file of this directory that `concerns` accepts. That file need not exist yet.
pub fn require_finished(listing: &Listing, concerns: impl Fn(&Path) -> bool) -> Result<()> {
    let is_mark = |path: &&Path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(RESTORE_MARK.as_bytes()));
    for path in listing.files.iter().map(|entry| entry.path.as_path()).filter(is_mark) {
        let file_names = Mark::read(path).and_then(|mark| mark.file_names);
        if file_names.is_none_or(|names| names.iter().any(|name| concerns(&path.with_file_name(name)))) {
            bail!("its restore has not finished; if that was interrupted, run it again, or give it up by deleting {}", escaped(path));
        }
    }
    Ok(())
}

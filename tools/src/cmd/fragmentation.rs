//! Finds disk images, and asks the daemon how fragmented they are. `luna defrag`, `luna du` and `luna doctor` share this.

use super::disks::MIN_IMAGE_BYTES;
use super::versions::attribute::read_recent;
use crate::escape::escaped;
use anyhow::{Context, Result};
use luna_format::attribute::{EXTENTS, ExtentReport};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The part of a file from `offset` on that the daemon examines in half a second.
pub(super) fn survey_part(file: &Path, offset: u64) -> Result<ExtentReport> {
    let value = read_recent(file, &format!("{EXTENTS}{offset}"))?;
    let text = String::from_utf8_lossy(&value);
    ExtentReport::parse(&text).with_context(|| format!("cannot parse the daemon's reply: {text}"))
}

/// The whole file. `progress` gets the offset up to which it has been examined.
pub(super) fn survey(file: &Path, mut progress: impl FnMut(u64)) -> Result<ExtentReport> {
    let mut whole = survey_part(file, 0)?;
    while let Some(offset) = whole.next {
        progress(offset);
        let part = survey_part(file, offset)?;
        whole.found += part.found;
        whole.next = part.next;
    }
    Ok(whole)
}

/// Calls `visit` for the images and snapshots below `top`, once each and in the order of their names, until it returns `false`. Follows no
/// symbolic link, and stays on the volume.
pub(super) fn visit_images(top: &Path, visit: &mut dyn FnMut(PathBuf) -> bool) -> Result<()> {
    let device = top.metadata().with_context(|| format!("cannot read {}", escaped(top)))?.dev();
    let mut seen = BTreeSet::new();
    let mut directories = vec![top.to_owned()];
    while let Some(directory) = directories.pop() {
        let entries = match directory.read_dir() {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            other => other.and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()),
        };
        let mut paths: Vec<PathBuf> = entries.with_context(|| format!("cannot read {}", escaped(&directory)))?;
        paths.sort();
        let first_below = directories.len();
        for path in paths {
            // A file may be deleted at any time.
            let Some(metadata) = path.symlink_metadata().ok().filter(|metadata| metadata.dev() == device) else { continue };
            if metadata.is_dir() {
                directories.push(path);
            } else if metadata.is_file() && metadata.len() >= MIN_IMAGE_BYTES && seen.insert(metadata.ino()) && !visit(path) {
                return Ok(());
            }
        }
        directories[first_below..].reverse();
    }
    Ok(())
}

/// The LUN requests that reading 1 MiB of data takes on average. `None`: the file has no data.
pub(super) fn requests_per_mib(requests: u64, data_bytes: u64) -> Option<f64> {
    (data_bytes > 0).then(|| requests as f64 / data_bytes.div_ceil(1 << 20) as f64)
}

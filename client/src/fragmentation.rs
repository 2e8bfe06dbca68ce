//! Asks the daemon how fragmented an image is. `luna defrag`, `luna du` and `luna doctor` share this.

use crate::snapshots::attribute::read;
use anyhow::{Context, Result};
use luna_format::attribute::{EXTENTS, ExtentReport};
use std::path::Path;

/// The part of a file from `offset` on that the daemon examines in half a second.
pub fn survey_part(file: &Path, offset: u64) -> Result<ExtentReport> {
    let value = read(file, &format!("{EXTENTS}{offset}"))?;
    let text = String::from_utf8_lossy(&value);
    ExtentReport::parse(&text).with_context(|| format!("cannot parse the daemon's reply: {text}"))
}

/// The whole file. `progress` gets the offset up to which it has been examined.
pub fn survey(file: &Path, mut progress: impl FnMut(u64)) -> Result<ExtentReport> {
    let mut whole = survey_part(file, 0)?;
    while let Some(offset) = whole.next {
        progress(offset);
        let part = survey_part(file, offset)?;
        whole.found += part.found;
        whole.next = part.next;
    }
    Ok(whole)
}

/// The LUN requests that reading 1 MiB of data takes on average. `None`: the file has no data.
pub fn requests_per_mib(requests: u64, data_bytes: u64) -> Option<f64> {
    (data_bytes > 0).then(|| requests as f64 / data_bytes.div_ceil(1 << 20) as f64)
}

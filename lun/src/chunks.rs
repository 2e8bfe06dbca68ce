//! Cuts a long discard or zeroing into calls that end soon.

use crate::Result;

/// Bytes discarded or zeroed per call, so that no call occupies the device for long.
pub(crate) const DISCARD_CHUNK: u64 = 256 << 20;

/// Calls `step` with offset and length of each chunk of a range, until it fails.
pub(crate) fn for_each_chunk(offset: u64, len: u64, chunk: u64, mut step: impl FnMut(u64, u64) -> Result<()>) -> Result<()> {
    let end = offset.saturating_add(len);
    let mut at = offset;
    while at < end {
        let count = chunk.min(end - at);
        step(at, count)?;
        at += count;
    }
    Ok(())
}

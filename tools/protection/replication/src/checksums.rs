//! The checksums by which both sites compare an image.

use crate::rules::checksum;
use crate::rules::transfer::CHECKSUM_SPAN_BYTES;
use anyhow::Result;
use luna_client::snapshots::changes::{Range, next_data};
use luna_client::snapshots::chunks::{Chunk, map_in_order};
use std::{fs::File, sync::LazyLock};

static CHECKSUM_OF_HOLE: LazyLock<[u8; 32]> = LazyLock::new(|| checksum(&vec![0; CHECKSUM_SPAN_BYTES as usize]));

/// The spans that up to `count` checksums cover, from `start` on, in an image of this size.
pub(crate) fn spans(start: u64, count: usize, size: u64) -> impl Iterator<Item = Range> {
    let span = move |offset| Range { offset, length: CHECKSUM_SPAN_BYTES.min(size - offset), has_data: true };
    (start..size).step_by(CHECKSUM_SPAN_BYTES as usize).take(count).map(span)
}

/// The checksum of each span. Holes are not read.
pub(crate) fn compute(file: &File, spans: impl Iterator<Item = Range>) -> Result<Vec<[u8; 32]>> {
    let mut data_offset = None;
    let jobs = spans.map(|span| {
        if data_offset < Some(span.offset) {
            data_offset = Some(next_data(file, span.offset)?.unwrap_or(u64::MAX));
        }
        Ok(Range { has_data: data_offset < Some(span.end()), ..span })
    });
    let work = |span: Range| {
        if !span.has_data && span.length == CHECKSUM_SPAN_BYTES {
            return Ok(*CHECKSUM_OF_HOLE);
        }
        Ok(checksum(Chunk::read(file, span.offset, span.length)?.bytes()))
    };
    let mut checksums = Vec::new();
    map_in_order(jobs, work, |sum| {
        checksums.push(sum);
        Ok(())
    })?;
    Ok(checksums)
}

//! Turns the ranges of an image into the whole clusters that a compressed export stores.
//!
//! Invariant: a cluster that a range touches in part is read as a whole, so it never depends on the backing file.

use super::compression::Compression;
use anyhow::Result;
use luna_client::snapshots::changes::Range;
use luna_client::snapshots::chunks::is_zero;
use std::borrow::Cow;

/// The whole clusters that stand for a range, in ascending order. The last cluster of the image may be shorter.
pub(super) fn covering(range: Range, cluster_bytes: u64, image_bytes: u64) -> impl Iterator<Item = Range> {
    let round_down = |offset: u64| if offset == image_bytes { offset } else { offset - offset % cluster_bytes };
    let round_up = |offset: u64| offset.next_multiple_of(cluster_bytes).min(image_bytes);
    let end = round_up(range.end());
    let hole_start = if range.has_data { end } else { round_up(range.offset) };
    let hole_end = round_down(range.end()).max(hole_start);
    let parts = [(round_down(range.offset), hole_start, true), (hole_start, hole_end, false), (hole_end, end, true)];
    parts.into_iter().filter(|(start, end, _)| start < end).map(|(offset, end, has_data)| Range { offset, length: end - offset, has_data })
}

/// [`covering`] for ascending ranges. A cluster that several of them touch appears once.
pub(super) fn aligned(
    ranges: impl Iterator<Item = Result<Range>>,
    cluster_bytes: u64,
    image_bytes: u64,
) -> impl Iterator<Item = Result<Range>> {
    let mut covered = 0;
    ranges.flat_map(move |range| {
        let range = match range {
            Ok(range) => range,
            Err(error) => return vec![Err(error)],
        };
        let mut parts = Vec::new();
        for part in covering(range, cluster_bytes, image_bytes) {
            let offset = part.offset.max(covered);
            if offset < part.end() {
                parts.push(Ok(Range { offset, length: part.end() - offset, ..part }));
                covered = part.end();
            }
        }
        parts
    })
}

/// How one cluster is stored.
pub(super) enum Stored {
    /// The backing file has it.
    Unchanged,
    Zero,
    Plain,
    Compressed(Vec<u8>),
}

/// Decides for each cluster of `bytes`. `changed` are the ascending parts of them that differ from the backing file.
pub(super) fn pack(
    bytes: &[u8],
    changed: &[std::ops::Range<usize>],
    cluster_bytes: usize,
    compression: Compression,
) -> Result<Vec<Stored>> {
    let mut changed = changed.iter().peekable();
    let mut stored = Vec::new();
    for (cluster, start) in bytes.chunks(cluster_bytes).zip((0..).step_by(cluster_bytes)) {
        while changed.next_if(|run| run.end <= start).is_some() {}
        stored.push(if changed.peek().is_none_or(|run| run.start >= start + cluster.len()) {
            Stored::Unchanged
        } else if is_zero(cluster) {
            Stored::Zero
        } else {
            let mut whole = Cow::from(cluster);
            if whole.len() < cluster_bytes {
                whole.to_mut().resize(cluster_bytes, 0);
            }
            compression.compress(&whole)?.map_or(Stored::Plain, Stored::Compressed)
        });
    }
    Ok(stored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hole_keeps_only_the_clusters_that_it_covers_whole() {
        let ranges = [(1, 2, true), (3, 22, false), (26, 1, true), (31, 2, false), (40, 5, false)];
        let ranges = ranges.map(|(offset, length, has_data)| Ok(Range { offset, length, has_data }));
        let found = Vec::from_iter(aligned(ranges.into_iter(), 10, 45).flatten().map(|range| (range.offset, range.end(), range.has_data)));
        assert_eq!(found, [(0, 10, true), (10, 20, false), (20, 30, true), (30, 40, true), (40, 45, false)]);
    }
}

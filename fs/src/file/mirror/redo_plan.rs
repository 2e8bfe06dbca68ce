//! Reduces the entries of one file to the newest content of each range. A redo that also wrote older content, and was then cut short, would
//! revert data that an application has flushed.

use super::ring::{Change, Content};
use std::collections::BTreeMap;
use std::ops::Range;

/// Adjacent data is merged up to this length.
const MAX_WRITE_BYTES: usize = 128 << 10;

/// `changes` are oldest first. The result is sorted by offset, and its ranges do not overlap.
pub(crate) fn newest_content(changes: &[Change]) -> Vec<Change> {
    let mut covered = BTreeMap::new();
    let mut parts = Vec::new();
    for change in changes.iter().rev().filter(|change| !change.range.is_empty()) {
        parts.extend(cover(&mut covered, change.range.clone()).into_iter().map(|range| part_of(change, range)));
    }
    parts.sort_by_key(|part| part.range.start);
    debug_assert!(parts.is_sorted_by(|left, right| left.range.end <= right.range.start), "a redo must write each byte only once");
    parts.dedup_by(|next, last| match (&mut last.content, &next.content) {
        (Content::Data(data), Content::Data(more)) if last.range.end == next.range.start && data.len() < MAX_WRITE_BYTES => {
            data.extend_from_slice(more);
            last.range.end = next.range.end;
            true
        }
        _ => false,
    });
    parts
}

/// Adds `range` to the disjoint ranges in `covered`, which maps starts to ends. Returns the parts of it that are new.
fn cover(covered: &mut BTreeMap<u64, u64>, range: Range<u64>) -> Vec<Range<u64>> {
    let mut merged = range.clone();
    let mut new = Vec::new();
    let mut rest_end = range.end;
    while let Some((&start, &end)) = covered.range(..range.end).next_back().filter(|(_, end)| **end > range.start) {
        covered.remove(&start);
        new.push(end..rest_end);
        rest_end = start;
        merged = merged.start.min(start)..merged.end.max(end);
    }
    new.push(range.start..rest_end);
    covered.insert(merged.start, merged.end);
    new.retain(|part| !part.is_empty());
    new
}

fn part_of(change: &Change, range: Range<u64>) -> Change {
    let index = |offset: u64| (offset - change.range.start) as usize;
    let content = match &change.content {
        Content::Data(data) => Content::Data(data[index(range.start)..index(range.end)].to_vec()),
        other => other.clone(),
    };
    Change { range, content, ..*change }
}

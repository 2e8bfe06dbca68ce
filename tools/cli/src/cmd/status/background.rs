//! The rows of `luna status` about this host's caches and background work.

use luna_client::size::human;
use luna_control::counters::FileCounters;

/// The name and the text of each row. Work that has no backlog gets none.
pub(super) fn rows(counters: &FileCounters) -> Vec<(&'static str, String)> {
    let mut rows = Vec::new();
    if counters.freeing_backlog_files > 0 {
        let files = counters.freeing_backlog_files;
        let noun = if files == 1 { "file" } else { "files" };
        let counted = human(counters.freeing_backlog_bytes);
        rows.push(("freeing", format!("deleted data of {files} {noun} is still to be freed (about {counted} counted so far)")));
    }
    if counters.discard_backlog_bytes > 0 {
        rows.push(("discard", format!("{} of free space is still to be discarded", human(counters.discard_backlog_bytes))));
    }
    if counters.discard_skipped_bytes > 0 {
        let skipped = human(counters.discard_skipped_bytes);
        rows.push(("discard", format!("{skipped} was skipped since the mount; 'luna trim' discards it")));
    }
    if counters.defrag_backlog_bytes > 0 {
        rows.push(("defrag", format!("up to {} of images is still to be defragmented", human(counters.defrag_backlog_bytes))));
    }
    if counters.cache_budget_bytes > 0 {
        let used = human(counters.cache_extent_bytes + counters.cache_metadata_bytes + counters.cache_write_bytes);
        rows.push(("cache", format!("{used} of {} in use", human(counters.cache_budget_bytes))));
    }
    rows
}

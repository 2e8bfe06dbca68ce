//! The counters of a mount, and waiting until they show that its background work is complete.

use crate::{Result, cluster::ask_status_of};
use anyhow::{Context, ensure};
use std::{
    path::Path,
    time::{Duration, Instant},
};

/// Time limit for background work.
pub(super) const MAX_WAIT: Duration = Duration::from_mins(4);
/// Interval between two polls while a host comes to rest.
const REST_INTERVAL: Duration = Duration::from_millis(250);
/// A deleted snapshot counts as freed once no transaction has run for this long.
const FREEING_INTERVAL: Duration = Duration::from_millis(50);
/// A daemon makes freed blocks usable this often.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);

/// The values of `luna status --json` that the measurements use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Counters {
    pub(super) transactions: u64,
    pub(super) lun_reads: u64,
    pub(super) cached_blocks: u64,
    /// 0 for a release that does not report it.
    pub(super) blocks_read: u64,
    dirty_blocks: u64,
    /// The backlogs are `None` for a release that does not report them.
    discard_backlog_bytes: Option<u64>,
    defrag_backlog_bytes: Option<u64>,
    freeing_backlog_files: Option<u64>,
}

impl Counters {
    /// Reads the counters of the mount at `dir`.
    pub(super) fn of(dir: &Path) -> Result<Self> {
        let status = ask_status_of(dir).with_context(|| format!("cannot read the status of {}", dir.display()))?.json;
        let optional = |pointer: &str| status.pointer(pointer).and_then(serde_json::Value::as_u64);
        let required = |pointer: &str| optional(pointer).with_context(|| format!("the status of {} has no {pointer}", dir.display()));
        Ok(Self {
            transactions: required("/counters/runs")?,
            lun_reads: required("/times/lun_read/count")?,
            cached_blocks: required("/counters/meta_blocks")?,
            blocks_read: optional("/counters/meta_blocks_read").unwrap_or(0),
            dirty_blocks: required("/counters/meta_dirty")?,
            discard_backlog_bytes: optional("/counters/discard_backlog_bytes"),
            defrag_backlog_bytes: optional("/counters/defrag_backlog_bytes"),
            freeing_backlog_files: optional("/counters/freeing_backlog_files"),
        })
    }

    pub(super) fn reports_backlogs(&self) -> bool {
        self.discard_backlog_bytes.is_some() && self.defrag_backlog_bytes.is_some()
    }

    fn has_work_left(&self) -> bool {
        self.dirty_blocks > 0
            || self.discard_backlog_bytes > Some(0)
            || self.defrag_backlog_bytes > Some(0)
            || self.freeing_backlog_files > Some(0)
    }
}

/// Waits until the mount at `dir` has no backlog and no dirty metadata, and its counters have stopped changing.
///
/// No counter shows the deleted files that are still being freed, but freeing them runs transactions and dirties metadata.
pub fn wait_for_rest(dir: &Path) -> Result {
    let mut previous = None;
    poll(dir, "has not come to rest", REST_INTERVAL, |now| previous.replace(now) == Some(now) && !now.has_work_left())
}

/// Waits until the mount at `dir` has freed a deleted snapshot, and can use its blocks again.
pub(super) fn wait_for_freed_space(dir: &Path) -> Result {
    let mut previous = None;
    poll(dir, "has not freed a snapshot", FREEING_INTERVAL, |now| previous.replace(now.transactions) == Some(now.transactions))?;
    std::thread::sleep(RECLAIM_INTERVAL);
    Ok(())
}

fn poll(dir: &Path, failure: &str, interval: Duration, mut is_done: impl FnMut(Counters) -> bool) -> Result {
    let start = Instant::now();
    loop {
        let now = Counters::of(dir)?;
        if is_done(now) {
            return Ok(());
        }
        ensure!(start.elapsed() < MAX_WAIT, "{} {failure} after {} s: {now:?}", dir.display(), MAX_WAIT.as_secs());
        std::thread::sleep(interval);
    }
}

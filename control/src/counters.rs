//! The counters and times in the reply to `status`. All count from the start of the mount.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// The counters of one host.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Counters {
    /// Blocks in the metadata cache.
    pub meta_blocks: usize,
    /// Those of them that are not written back yet.
    pub meta_dirty: usize,
    /// Metadata blocks that were read from the LUN.
    pub meta_blocks_read: u64,
    /// Operations on metadata.
    pub runs: u64,
    /// How often one of them began again.
    pub restarts: u64,
    /// Requests for locks.
    pub lock_requests: u64,
    /// Locks that were granted.
    pub lock_grants: u64,
    /// Requests of other hosts to give a lock up.
    pub lock_basts: u64,
    /// Downgrades of locks.
    pub lock_come_downs: u64,
    /// Waits for a lock.
    pub lock_waits: u64,
    /// Epoch of the lock manager.
    pub lock_epoch: u64,
    /// The lock manager grants locks.
    pub lock_open: bool,
    /// Time since its view of the members began.
    pub lock_view_ms: u64,
    /// Messages to other hosts.
    pub messages_sent: u64,
    /// Messages received over TCP.
    pub messages_received: u64,
    /// Messages received through the LUN.
    pub messages_mailed: u64,
    /// Connections refused during the handshake, or closed because of invalid data.
    pub links_refused: u64,
    /// The same, for each reason.
    pub links_refused_by: BTreeMap<String, u64>,
    /// Messages that could not be read.
    pub garbage: u64,
    /// These keys are there when the host serves files.
    #[serde(flatten)]
    pub files: Option<FileCounters>,
    /// A [`LinkLine`] as `link_SLOT` for each other host; and the counters that only other releases have.
    #[serde(flatten)]
    pub others: BTreeMap<String, Value>,
}

/// The counters of file data.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct FileCounters {
    /// Reads and writes that the calling thread submitted to the LUN directly.
    pub io_fast: u64,
    /// Transfers that needed metadata or several requests, or waited for the I/O lock.
    pub io_slow: u64,
    /// Writes that were buffered, because they extend a file or fill it in ascending order.
    #[serde(default)]
    pub io_buffered: u64,
    /// Transfers that waited for a lock.
    pub io_parked: u64,
    /// How often the cached pages of a file were invalidated.
    pub revokes: u64,
    /// How often a blocked reader of FUSE requests was replaced.
    pub lane_takeovers: u64,
    /// How often a thread that reads FUSE requests had to wait. It should be 0.
    pub lane_waits: u64,
    /// How many threads can serve FUSE requests in parallel.
    #[serde(default)]
    pub lanes: u64,
    /// How often a backlog of requests has opened another lane.
    #[serde(default)]
    pub lane_openings: u64,
    /// Large writes that went to the LUN from the buffer of their request.
    #[serde(default)]
    pub uncopied_writes: u64,
    /// The time under locks that all images share, if the daemon was started with `LUNA_LOCK_TIMES`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_lock_ns: Option<u64>,
    /// Deleted files, and images with deleted snapshots, whose blocks are still to be freed.
    #[serde(default)]
    pub freeing_backlog_files: u64,
    /// An estimate of that space, as far as it has been counted.
    #[serde(default)]
    pub freeing_backlog_bytes: u64,
    /// Free space that is still to be discarded.
    #[serde(default)]
    pub discard_backlog_bytes: u64,
    /// Free space that was not discarded, because the backlog was full or the LUN refused.
    #[serde(default)]
    pub discard_skipped_bytes: u64,
    /// What the running passes of automatic defragmentation may still copy.
    #[serde(default)]
    pub defrag_backlog_bytes: u64,
    /// Data that defragmentation has moved.
    #[serde(default)]
    pub defrag_moved_bytes: u64,
    /// The current limit of the caches.
    #[serde(default)]
    pub cache_budget_bytes: u64,
    /// The memory of the extent maps of open files.
    #[serde(default)]
    pub cache_extent_bytes: u64,
    /// The memory of cached metadata blocks.
    #[serde(default)]
    pub cache_metadata_bytes: u64,
    /// The memory of the data of writes in progress, and of their unused buffers.
    #[serde(default)]
    pub cache_write_bytes: u64,
    /// How often random I/O did not find its extent in the cache.
    #[serde(default)]
    pub cache_misses: u64,
    /// The leaves of extent maps that were dropped for lack of memory.
    #[serde(default)]
    pub cache_evictions: u64,
    /// The share of the transfers that miss, if the cache has been too small for some minutes; otherwise 0.
    #[serde(default)]
    pub cache_lasting_miss_percent: u64,
}

/// Counters of one link, for `luna status --json`.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct LinkLine {
    /// Slot of the peer.
    pub slot: u16,
    /// Incarnation of the peer.
    pub incarnation: u64,
    /// Number of TCP connections.
    pub connections: usize,
    /// Messages sent.
    pub sent: u64,
    /// Sent messages that are not acknowledged yet.
    pub unacked: usize,
    /// Messages received.
    pub received: u64,
    /// Received messages that were known already.
    pub duplicates: u64,
    /// Received messages that were dropped because an earlier one was missing.
    pub gaps: u64,
}

/// How long requests took. `None`: the daemon does not measure it, or not yet.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Times {
    /// Reads of programs, from the request to the reply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read: Option<Latency>,
    /// Writes of programs, from the request to the reply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write: Option<Latency>,
    /// Waits for locks that this host did not have.
    pub lock_wait: Option<Latency>,
    /// Waits until a change was durable in the journal.
    pub journal_wait: Option<Latency>,
    /// Reads of the LUN.
    pub lun_read: Option<Latency>,
    /// Writes to the LUN that need not be durable at once.
    pub lun_write: Option<Latency>,
    /// Flushes and durable writes of the LUN.
    pub lun_flush: Option<Latency>,
}

/// Selects one kind of request, for tables of all kinds.
pub type TimeOf = fn(&Times) -> Option<&Latency>;

/// The times of one kind of request.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Latency {
    /// Number of requests.
    pub count: u64,
    /// Sum of their times.
    pub nanos: u64,
    /// Bucket n counts those of up to 2^n microseconds that are in no bucket before it.
    pub buckets: Vec<u64>,
}

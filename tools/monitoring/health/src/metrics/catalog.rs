//! The table of all metrics. `docs/reference/metrics.md` is generated from it.
//!
//! Invariant: names and labels are an interface like the JSON keys: they are only ever added.

use prometheus_client::metrics::MetricType;

/// The description of a metric.
#[derive(Debug)]
pub struct Metric {
    /// Without the `_total` that the series of a counter get.
    pub name: &'static str,
    /// Gauge, counter or histogram.
    pub kind: MetricType,
    /// The names of its labels, apart from `volume`, which every metric has.
    pub labels: &'static [&'static str],
    /// The text of its `HELP` line.
    pub help: &'static str,
}

macro_rules! metrics {
    ($($constant:ident $name:literal $kind:ident [$($label:ident)*] $help:literal;)*) => {
        $(pub(super) const $constant: &Metric =
            &Metric { name: $name, kind: MetricType::$kind, labels: &[$(stringify!($label)),*], help: $help };)*

        /// All metrics, with related ones next to each other.
        pub const ALL: &[&Metric] = &[$($constant),*];
    };
}

metrics! {
    HEALTH "luna_health" Gauge [] "Health of the volume on this host: 0 OK, 1 RECOVERING, 2 DEGRADED, 3 STOPPED";
    LEASE_MARGIN_SECONDS "luna_lease_margin_seconds" Gauge [] "Time left on this host's lease; I/O is paused when it expires";
    LEASE_SECONDS "luna_lease_seconds" Gauge [] "Length of the lease";
    SPACE_BYTES "luna_space_bytes" Gauge [] "Size of the volume";
    SPACE_FREE_BYTES "luna_space_free_bytes" Gauge [] "Free space on the volume";
    SPACE_RETAINED_BYTES "luna_space_retained_bytes" Gauge [] "Part of the free space that deleted images occupy";
    SPACE_METADATA_FREE_BYTES "luna_space_metadata_free_bytes" Gauge [] "Part of the free space that metadata can use";
    JOURNAL_BLOCKS "luna_journal_blocks" Gauge [] "Size of this host's journal in blocks";
    JOURNAL_USED_BLOCKS "luna_journal_used_blocks" Gauge [] "Blocks in use in this host's journal";
    CACHE_BYTES "luna_cache_bytes" Gauge [] "Memory limit of this host's caches";
    CACHE_USED_BYTES "luna_cache_used_bytes" Gauge [] "Memory in use by this host's caches";
    FREEING_BACKLOG_BYTES "luna_freeing_backlog_bytes" Gauge []
        "Deleted data that this host has yet to free, or has left to the host of a VM, estimated";
    DISCARD_BACKLOG_BYTES "luna_discard_backlog_bytes" Gauge [] "Free space that this host has yet to discard";
    DEFRAG_BACKLOG_BYTES "luna_defrag_backlog_bytes" Gauge [] "Parts of images that this host has yet to defragment";
    CACHE_MISSES "luna_cache_misses" Counter [] "Random reads and writes whose extent was not cached";
    CACHE_EVICTIONS "luna_cache_evictions" Counter []
        "Parts of extent maps that were evicted for lack of memory; if the misses keep rising too, the cache is too small";
    HOSTS "luna_hosts" Gauge [] "Hosts that have the volume mounted";
    FAILED_HOSTS "luna_failed_hosts" Gauge [state] "Failed hosts that have not been recovered yet";
    HOST_HEARTBEAT_AGE_SECONDS "luna_host_heartbeat_age_seconds" Gauge [host] "Time since each host's last heartbeat";
    HOST_CONNECTED "luna_host_connected" Gauge [host] "1 if this host has a TCP connection to the other host";
    DISKS_WITH_TWO_WRITERS "luna_disks_with_two_writers" Gauge [] "Disk images that several hosts are writing to concurrently";
    FILES_WITH_LOST_WRITES "luna_files_with_lost_writes" Gauge [] "Files that lack data because the LUN rejected it after the write had returned, up to 12";
    DISKS_DELETED_IN_USE "luna_disks_deleted_in_use" Gauge [] "Disk images that were deleted while VMs use them";
    DISK_READS "luna_disk_reads" Counter [disk] "Reads from a disk image since this host opened it";
    DISK_READ_BYTES "luna_disk_read_bytes" Counter [disk] "Bytes read from a disk image since this host opened it";
    DISK_WRITES "luna_disk_writes" Counter [disk] "Writes to a disk image since this host opened it";
    DISK_WRITTEN_BYTES "luna_disk_written_bytes" Counter [disk] "Bytes written to a disk image since this host opened it";
    DISK_SIZE_BYTES "luna_disk_size_bytes" Gauge [disk] "Size of a disk image that this host has open";
    DISK_ALLOCATED_BYTES "luna_disk_allocated_bytes" Gauge [disk] "Space allocated to a disk image that this host has open";
    PROTECTION_KNOWN "luna_protection_known" Gauge [] "1 if this host could read all policies and jobs in time";
    VM_PROTECTION "luna_vm_protection" Gauge [vm] "State of a VM under a policy: 0 protected, 1 pending, 2 unprotected, 3 removed";
    JOB_AGE_SECONDS "luna_job_age_seconds" Gauge [kind source target] "Age of the newest copy that a recurring job has made";
    JOB_PROBLEMS "luna_job_problems" Gauge [kind source target] "Problems of a snapshot schedule or backup outside a policy";
    HA_KNOWN "luna_ha_known" Gauge [] "1 if this host could read the state of high availability in time";
    HA_RESERVE "luna_ha_reserve" Gauge [] "1 if the other hosts have room for the VMs of any one host";
    HA_HOST_PROBLEMS "luna_ha_host_problems" Gauge [host] "What a host lacks for high availability, and its VMs in trouble";
    VM_DOWN "luna_vm_down" Gauge [vm uuid] "1 if a VM should run, but does not yet";
    VM_RESTARTED_TIMESTAMP_SECONDS "luna_vm_restarted_timestamp_seconds" Gauge [vm uuid] "When a VM came back from its last failure";
    REPLICATION_KNOWN "luna_replication_known" Gauge [] "1 if this host could read all replication sets in time";
    REPLICATION_INFO "luna_replication_info" Gauge [set role peer error]
        "Role of this site, peer and last error of a replication set; always 1";
    REPLICATION_HEALTH "luna_replication_health" Gauge [set]
        "State of a replication set: 0 OK, 1 late, 2 no first copy, 3 superseded, 4 unreadable, 5 split brain, 6 incomplete, 7 disk \
         departed, 8 wrong clock, 9 low space";
    REPLICATION_LAG_SECONDS "luna_replication_lag_seconds" Gauge [set]
        "Age of the newest recovery point on the replica site, or the time spent waiting for the first one";
    REPLICATION_INTERVAL_SECONDS "luna_replication_interval_seconds" Gauge [set] "Scheduled time between recovery points";
    REPLICATION_RECOVERY_POINTS "luna_replication_recovery_points" Gauge [set] "Recovery points on this site";
    READ_SECONDS "luna_read_seconds" Histogram [] "Latency of application reads";
    WRITE_SECONDS "luna_write_seconds" Histogram [] "Latency of application writes";
    LOCK_WAIT_SECONDS "luna_lock_wait_seconds" Histogram [] "Time spent waiting for locks that this host did not hold";
    JOURNAL_WAIT_SECONDS "luna_journal_wait_seconds" Histogram [] "Time spent waiting for journal commits";
    LUN_READ_SECONDS "luna_lun_read_seconds" Histogram [] "Latency of reads from the LUN";
    LUN_WRITE_SECONDS "luna_lun_write_seconds" Histogram [] "Latency of writes to the LUN, excluding FUA writes";
    LUN_FLUSH_SECONDS "luna_lun_flush_seconds" Histogram [] "Latency of flushes and FUA writes to the LUN";
}

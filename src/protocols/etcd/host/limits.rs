//! The limits of the etcd layer.

use std::time::Duration;

use matrixkv_base::{
    config::Config,
    threshold::{Threshold, threshold},
};

/// The size limit in bytes for each of three things: the events stored in one row of a keyspace's event log, one page
/// of a scan, and one transaction that applies logged events to the per-key rows.
const ROW_AND_PAGE_BYTES_MAX: Threshold<usize> = threshold!("etcd-part-bytes", 2 << 20);
/// The maximum number of rows in one page of a scan.
pub(crate) const SCAN_PAGE_ROWS_MAX: Threshold<usize> = threshold!("etcd-page-rows", 1000);
/// The maximum size of the latest log rows that a node caches in memory, summed over all keyspaces.
const LOG_TAIL_CACHE_BYTES: Threshold<usize> = threshold!("etcd-tail-bytes", 32 << 20);
/// etcd's default limit for the size of a write request.
pub const WRITE_REQUEST_BYTES_MAX: usize = 3 << 19;
/// An upper bound for the size of an encoded event, excluding its keys and values.
const EVENT_OVERHEAD_BYTES: usize = 256;
/// A keyspace may have one lease for every this many bytes of `memory-max`.
const MEMORY_BYTES_PER_LEASE: usize = 4 << 10;

/// The limits and settings of the etcd layer, derived from the node's configuration.
pub(crate) struct Limits {
    /// The time allowed for one request.
    pub request_timeout: Duration,
    /// The etcd version that is reported to clients.
    pub reported_etcd_version: String,
    /// This node's retention period for automatic compaction. Zero means that only clients compact.
    pub auto_compaction_retention: Duration,
    /// Whether a write sequencer on this node persists lease checkpoints, which preserve the remaining TTL of long
    /// leases.
    pub lease_checkpoints: bool,
    /// The maximum length of a row key.
    pub key_bytes_max: usize,
    /// The maximum size in bytes of a write request. It is low enough that the resulting event, which also holds the
    /// key's previous value, fits into one row of the keyspace's event log.
    pub request_bytes_max: usize,
    /// The maximum bytes of events in one row of the event log. The same limit applies to one page of a scan.
    pub row_and_page_bytes_max: usize,
    /// The memory, in bytes, for caching the latest log rows of all keyspaces together.
    pub log_tail_cache_bytes: usize,
    /// The memory for the key caches of all keyspaces together.
    pub key_cache_bytes: usize,
    /// The number of bytes that deletions may still add to the event logs of all keyspaces together while the disk is
    /// full. An etcd compaction renews this allowance.
    pub disk_reserve_bytes: usize,
    /// The maximum size of a read response, and of the events that one revision delivers to one watcher.
    pub read_response_bytes_max: usize,
    /// The maximum size of a write response, which may have to be forwarded between nodes.
    pub write_response_bytes_max: usize,
    /// The maximum number of leases per keyspace.
    pub leases_max: usize,
    /// The maximum number of watchers on the node. The same limit applies to streams.
    pub watchers_max: usize,
}

impl Limits {
    pub fn new(config: &Config) -> Limits {
        let limits = &config.limits;
        // Leave a quarter of a raft entry for the head (the keyspace's metadata row) and the lease rows.
        let row_bytes = limits.value_bytes_max.min(config.raft.max_entry_bytes as usize / 4 * 3);
        let memory = limits.inbox_bytes_max().saturating_mul(8);
        Limits {
            request_timeout: limits.request_deadline,
            reported_etcd_version: config.etcd_version.clone(),
            auto_compaction_retention: config.etcd_retention,
            lease_checkpoints: config.etcd_lease_checkpoints,
            key_bytes_max: limits.key_bytes_max,
            request_bytes_max: WRITE_REQUEST_BYTES_MAX.min((row_bytes / 2).saturating_sub(EVENT_OVERHEAD_BYTES)),
            row_and_page_bytes_max: ROW_AND_PAGE_BYTES_MAX.get().min(row_bytes / 2).min(memory / 64),
            log_tail_cache_bytes: LOG_TAIL_CACHE_BYTES.get().min(memory / 16),
            key_cache_bytes: LOG_TAIL_CACHE_BYTES.get().min(memory / 32),
            // On a full disk, let deletions use a sixteenth of `limits.disk-reserve`. Even with their copies in the
            // raft log and the WAL, they then use well below half of the reserve. Once half is used, the store rejects
            // all writes, even an etcd compaction.
            disk_reserve_bytes: usize::try_from(limits.disk_reserve / 16).unwrap_or(usize::MAX),
            read_response_bytes_max: limits.request_bodies_bytes_max(),
            write_response_bytes_max: limits.request_bodies_bytes_max().min(limits.send_queue_bytes_max() as usize / 2),
            leases_max: memory / MEMORY_BYTES_PER_LEASE,
            watchers_max: limits.watchers_max,
        }
    }

    /// Returns the maximum size of any client message. A larger message is rejected without being read.
    pub fn message_bytes_max(&self) -> usize {
        WRITE_REQUEST_BYTES_MAX + (512 << 10)
    }
}

//! The limits of the layer.

use std::time::Duration;

use matrixkv_base::{
    config::Config,
    threshold::{Threshold, threshold},
};

/// Bytes of events in one row of the log, and of rows in one page or one transaction of the applier.
const PART_BYTES: Threshold<usize> = threshold!("etcd-part-bytes", 2 << 20);
/// Rows of one page.
pub(crate) const PAGE_ROWS: Threshold<usize> = threshold!("etcd-page-rows", 1000);
/// Bytes of the log that a node keeps in memory, for all keyspaces together.
const TAIL_BYTES: Threshold<usize> = threshold!("etcd-tail-bytes", 32 << 20);
/// etcd's default for the longest write.
pub const REQUEST_BYTES: usize = 3 << 19;
/// Bytes of an event beside its keys and values, with room to spare.
const EVENT_OVERHEAD: usize = 256;
/// Bytes of `memory-max` for each lease that a keyspace may have.
const MEMORY_FOR_A_LEASE: usize = 4 << 10;

/// The limits of the layer, which follow from those of the node.
pub(crate) struct Limits {
    pub deadline: Duration,
    /// The version of etcd that clients are told.
    pub version: String,
    /// Of this node; zero if only clients compact.
    pub retention: Duration,
    /// Whether a sequencer on this node stores the time that long leases have left.
    pub has_checkpoints: bool,
    /// Of a row.
    pub key_bytes: usize,
    /// Of a write. Its event, with the value before it, fits one row.
    pub request_bytes: usize,
    pub part_bytes: usize,
    pub tail_bytes: usize,
    /// Of the keys that the node caches, for all keyspaces together.
    pub cache_bytes: usize,
    /// Of the history that deletions may add on a full disk until the next compaction, for all keyspaces together.
    pub reserve_bytes: usize,
    /// Of the answer to a read, and of the events that one revision has for one watcher.
    pub answer_bytes: usize,
    /// Of the answer to a write, which may pass from node to node.
    pub write_answer_bytes: usize,
    /// Of one keyspace.
    pub leases: usize,
    /// Of the node, which may have as many streams.
    pub watchers: usize,
}

impl Limits {
    pub fn new(config: &Config) -> Limits {
        let limits = &config.limits;
        // The rest of an entry is for the head and for the rows of leases.
        let row_bytes = limits.value_bytes_max.min(config.raft.max_entry_bytes as usize / 4 * 3);
        let memory = limits.inbox_bytes_max().saturating_mul(8);
        Limits {
            deadline: limits.request_deadline,
            version: config.etcd_version.clone(),
            retention: config.etcd_retention,
            has_checkpoints: config.etcd_lease_checkpoints,
            key_bytes: limits.key_bytes_max,
            request_bytes: REQUEST_BYTES.min((row_bytes / 2).saturating_sub(EVENT_OVERHEAD)),
            part_bytes: PART_BYTES.get().min(row_bytes / 2).min(memory / 64),
            tail_bytes: TAIL_BYTES.get().min(memory / 16),
            cache_bytes: TAIL_BYTES.get().min(memory / 32),
            // With its copies in the raft log and the journal, it stays far from the half that a compaction needs.
            reserve_bytes: usize::try_from(limits.disk_reserve / 16).unwrap_or(usize::MAX),
            answer_bytes: limits.bodies_bytes_max(),
            write_answer_bytes: limits.bodies_bytes_max().min(limits.queue_bytes_max() as usize / 2),
            leases: memory / MEMORY_FOR_A_LEASE,
            watchers: limits.watchers_max,
        }
    }

    /// Bytes of any message of a client. A longer one is refused unread.
    pub fn message_bytes(&self) -> usize {
        REQUEST_BYTES + (512 << 10)
    }
}

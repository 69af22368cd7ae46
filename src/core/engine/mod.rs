//! The storage engine, and the only module that uses redb. An [`Engine`] is one file of ordered tables. State machines
//! read it through a [`View`] and change it through a [`Batch`].
//!
//! The driver commits one batch per ready cycle. A commit appends a record to the [write-ahead log](wal)
//! (WAL), syncs at most once, and adds the rows to the [`memtable`]. When a WAL segment is full, a flush
//! writes its rows to the [`tree`] and the [`value_log`], concurrently with later commits. [`reclaim`] returns unused
//! space to the file system, and [`repair`] handles corruption. These components never lock each other: only [`handle`]
//! coordinates them.
//!
//! Invariants:
//! - a power failure leaves a batch either complete or absent. An unsynced batch becomes durable with the next synced
//!   one (test `a_commit_is_atomic_and_durable`);
//! - an open engine exposes only durable data, except for batches that it has itself staged or committed without a sync
//!   (test `a_power_cut_after_an_error_and_a_restart_loses_nothing`);
//! - a view is immutable, and shows the state immediately after a commit (test `a_commit_is_atomic_and_durable`);
//! - a corrupt block or value is detected when it is read (test
//!   `writes_round_trip_and_a_flipped_bit_is_detected`, test
//!   `long_values_that_are_damaged_or_missing_are_noticed`);
//! - a redb file gets its final name only once it is complete and its WAL exists (test
//!   `an_engine_that_died_while_it_made_its_file_opens_again`).
//!
//! After a failed sync the node exits, and the next process may read pages from the page cache that never reached the
//! disk. This is safe because redb writes and syncs its header whenever it opens a file. Check this again when
//! upgrading redb.

mod batch;
mod blocking_mode;
mod error;
mod gaps;
mod handle;
mod headers;
mod health;
mod key;
mod memtable;
mod numbers;
pub(crate) mod old_layout;
mod prefetch;
mod reclaim;
mod repair;
mod table_keys;
mod tables;
mod tree;
mod value_log;
mod view;
mod wal;

pub use batch::Batch;
pub use blocking_mode::ReadBlockingMode;
pub use error::{CacheMiss, EngineError, FailedRead};
pub use handle::Engine;
pub(crate) use headers::LONG_LIVED_HEADER_VALUE_BYTES_MIN;
pub use health::CORRUPT_VALUES_MAX;
pub use prefetch::{PrefetchDepth, Prefetcher};
pub use reclaim::{Reclaimer, shrink::ShrinkJob, usage::LiveDataSize};
pub use repair::{
    CorruptValue,
    salvage::SalvagedRows,
    scrub::BlockCheckResult,
    search::{RowKeyAndHash, ValueSearch},
};
pub use table_keys::{group_key, log_key, shard_of, staged_row_key};
pub(crate) use table_keys::{group_key_array, log_key_array};
pub use tables::Table;
pub use tree::index::RowMetadataSearchPage;
pub use value_log::row_hash;
pub(crate) use value_log::{RowPreview, ValueSummary};
pub use view::{View, rows_scanned};

use self::tree::files::DEFAULT_PAGE_CACHE_BYTES;

/// The format version of a store's file, which has the *full* layout: a value log, a table of row headers, and an index
/// of the rows with locks and TTLs. The engine also opens the formats between [`REDB_ONLY_FORMAT_VERSION`] and this
/// one, which lack some of these parts until [`Engine::upgrade_format`] adds them.
pub const FORMAT_VERSION: u64 = 15;

/// The format version of Prophet's file and of every new file. These have the *plain* layout: all rows are stored in
/// redb's tables, and there is no value log.
const REDB_ONLY_FORMAT_VERSION: u64 = 11;

/// The data format that released builds wrote with the older layout of block checksums. `migrate` converts such a file
/// to the current layout.
pub(crate) const OLD_LAYOUT_FORMAT: u64 = 6;

/// The default size of a WAL segment, in bytes.
const DEFAULT_WAL_SEGMENT_BYTES: usize = 1 << 20;

/// The default limit on the number of rows in one flush.
const DEFAULT_ROWS_PER_FLUSH: usize = 2048;

/// Cache sizes and flush limits with which an engine is opened.
#[derive(Clone, Copy, Debug)]
pub struct EngineOptions {
    /// Total size in bytes of redb's page caches: one for the data file, and one for its copy during a
    /// [rewrite](tree::rewrite).
    pub cache_bytes: usize,
    /// Size of a WAL segment in bytes. The WAL file keeps the length that it was created with, so increasing this later
    /// has no effect.
    pub wal_segment_bytes: usize,
    /// Maximum number of rows that the memtable accumulates for one flush. Each row may dirty a different redb page, so
    /// this bounds the disk space that a flush needs. With a value log, a user key counts as half a row.
    pub rows_per_flush_max: usize,
    /// Memory budget in bytes for the sorted runs, whose rows are flushed but not yet merged into the B-tree. A larger
    /// budget reduces write amplification.
    pub sorted_run_bytes_max: usize,
    /// Whether opening the engine immediately writes the WAL's batches to redb, however long that takes. To limit the
    /// disk space that this needs, at most `rows_per_flush_max` rows go into the B-tree. The rest go into a sorted run,
    /// to be merged later. Rows of a kind that a sorted run cannot hold go into the B-tree even beyond that limit.
    pub checkpoint_on_open: bool,
}

impl EngineOptions {
    /// Returns the cache size in bytes for the new redb file into which all rows are copied to reclaim disk space. A
    /// small cache suffices, because the rows are inserted in key order, so a page is rarely revisited.
    fn file_rewrite_cache_bytes(&self) -> usize {
        self.cache_bytes / 16
    }

    fn file_cache_bytes(&self) -> usize {
        self.cache_bytes - self.file_rewrite_cache_bytes()
    }
}

impl Default for EngineOptions {
    fn default() -> EngineOptions {
        EngineOptions {
            cache_bytes: DEFAULT_PAGE_CACHE_BYTES,
            wal_segment_bytes: DEFAULT_WAL_SEGMENT_BYTES,
            rows_per_flush_max: DEFAULT_ROWS_PER_FLUSH,
            sorted_run_bytes_max: 2 * DEFAULT_WAL_SEGMENT_BYTES,
            checkpoint_on_open: false,
        }
    }
}

/// How far a flush lags behind the commits, which determines what the store throttles.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlushLag {
    /// The flush is keeping up, or none is pending. Nothing is throttled.
    #[default]
    None,
    /// The engine's flush is falling behind the commits, so the shard leaders on this store delay new client writes.
    FallingBehind,
    /// The flush is far behind, so followers also delay appends from leaders on other nodes.
    Overdue,
}

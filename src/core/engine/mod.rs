//! Storage. This is the only module that uses redb. An [`Engine`] is one file of ordered tables. State machines read it
//! through a [`View`] and change it through a [`Batch`]. The driver commits one batch in a turn: a record in the
//! [write-ahead log](wal), at most one sync, and then its rows are in the [`memtable`]. When a segment of the log is
//! full, a flush writes them to the [`tree`] and to the [`value_log`], beside later commits. [`reclaim`] gives space
//! back, and [`repair`] deals with damage. None of these parts locks another one: only [`handle`] joins them.
//!
//! Invariants:
//! - a power cut leaves a batch complete or absent. A batch that may be lost becomes durable with the next one that
//!   must not (test `a_commit_is_atomic_and_durable`);
//! - an open engine shows durable data only, except for its own batches that may be lost or are staged
//!   (test `a_power_cut_after_an_error_and_a_restart_loses_nothing`);
//! - a view never changes, and shows the state right after a commit (test `a_commit_is_atomic_and_durable`);
//! - a damaged block or value is noticed when it is read (test `what_was_written_is_read_and_a_flipped_bit_is_noticed`,
//!   test `long_values_that_are_damaged_or_missing_are_noticed`);
//! - a redb file appears under its name when it is complete, after its journal
//!   (test `an_engine_that_died_while_it_made_its_file_opens_again`).
//!
//! A failed sync ends the node, and the next start may read pages from the cache that never reached the disk. That is
//! safe because redb writes and syncs its header whenever it opens a file. Check this again when redb is upgraded.

mod batch;
mod error;
mod gaps;
mod handle;
mod heads;
mod health;
mod key;
mod memtable;
mod numbers;
pub(crate) mod old_layout;
mod patience;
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
pub use error::{BadRead, EngineError, Miss};
pub use handle::Engine;
pub(crate) use heads::LASTING_VALUE_BYTES_MIN;
pub use health::DAMAGED_VALUES_MAX;
pub use patience::Patience;
pub use prefetch::{Depth, Prefetcher};
pub use reclaim::{Reclaimer, shrink::Shrinking, usage::Live};
pub use repair::{
    DamagedValue,
    salvage::Salvage,
    scrub::Blocks,
    search::{ValueId, ValueSearch},
};
pub(crate) use table_keys::{entry_key, shard_key};
pub use table_keys::{group_key, log_key, shard_of, stage_key};
pub use tables::Table;
pub use tree::index::Flagged;
pub use value_log::row_hash;
pub(crate) use value_log::{Glimpse, Outline};
pub use view::{View, rows_scanned};

use self::tree::files::CACHE_BYTES;

/// The format of a store's file. It has the *full* layout: a value log, a table of heads, and an index of the rows with
/// locks and TTLs. The engine also opens the formats between [`PLAIN_FORMAT`] and this one, which lack some of these
/// parts until [`Engine::raise_format`] adds them.
pub const FORMAT_VERSION: u64 = 15;

/// The format of Prophet's file and of every new file. It has the *plain* layout: all rows are in redb's tables.
const PLAIN_FORMAT: u64 = 11;

/// Bytes of a segment of the journal, unless another number is asked for.
const SEGMENT_BYTES: usize = 1 << 20;

/// Rows for one flush, unless another number is asked for.
const SEGMENT_ROWS: usize = 2048;

/// Sizes of an engine.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// Bytes of redb's page caches: that of the file, and that of its copy during a [rewrite](tree::rewrite).
    pub cache_bytes: usize,
    /// Bytes of a segment of the journal. The file of a journal keeps its length, so a later increase has no effect.
    pub segment_bytes: usize,
    /// Rows that wait in memory for one flush at most. Each may change another page of redb, so this limits the space
    /// that a flush needs on the disk. In format 12 a user's key counts as half a row.
    pub segment_rows: usize,
    /// Bytes of the runs whose rows wait in memory for their turn in the B-tree. More of them save writes.
    pub deferred_bytes: usize,
    /// Whether a start writes the journal's batches to redb at once, however long that takes. It then writes no more
    /// pages than two segments have rows.
    pub must_checkpoint: bool,
}

impl Sizes {
    /// A rewrite writes rows in the order of their keys, and needs few pages again.
    fn copy_cache_bytes(&self) -> usize {
        self.cache_bytes / 16
    }

    fn file_cache_bytes(&self) -> usize {
        self.cache_bytes - self.copy_cache_bytes()
    }
}

impl Default for Sizes {
    fn default() -> Sizes {
        Sizes {
            cache_bytes: CACHE_BYTES,
            segment_bytes: SEGMENT_BYTES,
            segment_rows: SEGMENT_ROWS,
            deferred_bytes: 2 * SEGMENT_BYTES,
            must_checkpoint: false,
        }
    }
}

/// Who should wait for the next part of a flush.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlushLag {
    /// Nobody.
    #[default]
    None,
    /// New writes.
    Late,
    /// The entries of other leaders too.
    Overdue,
}

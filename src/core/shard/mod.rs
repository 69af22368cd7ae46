//! The key-value state machine of one shard: its descriptor and the keys in its range.
//!
//! Invariants:
//! - a data command changes a key only if, *at apply time*, the key is in the descriptor's range and the range is still
//!   the one that the proposer saw. A membership command likewise needs an unchanged `conf_ver`, and a split needs
//!   both. A mismatch is a deterministic no-op, and the reply reports it;
//! - [`ShardStats`] are exact: they cover all keys and values in the range, and are updated as entries are applied,
//!   including for both halves of a split;
//! - rows are keyed by the user's key alone, so a split moves no data. Each value is stored after a header, see
//!   [`Row`];
//! - conditions and TTLs are evaluated when an entry is applied, using only the log and the stored rows.

mod boundary;
mod buckets;
mod clock;
mod command;
mod commits;
mod corruption;
mod deletion;
mod encoding;
mod guard;
mod header;
mod kv;
mod machine;
mod machine_row;
mod members;
mod merge;
mod offsets;
mod range_flags;
mod range_state;
mod read;
mod recent_writes;
mod removals;
mod replays;
mod retries;
mod row;
mod sessions;
mod split;
mod stats;
mod txn;
mod wait_time;
mod write;

pub(crate) use boundary::find_split_key_near;
pub use command::{Command, ProposalContext, Reply, TxnCommandResult};
pub use corruption::{rebuild_row_with_header, row_header_bytes, version_of_corrupt_value};
pub(crate) use guard::{
    EXPIRY_GRACE_MILLIS, LinearizableReadBounds, LinearizableReadOutcome, PointInTimeValue, ReadCheckedRow,
};
pub use guard::{KeyNotOwned, ShardView};
pub(crate) use header::RowHeader;
pub use kv::{ApplySideEffect, KvMachine, PreparedSplit};
pub use offsets::WallClockBounds;
pub(crate) use read::{
    BlockingLock, ReadBlocker, ScannedPage, export, is_span_unchanged, list_for_watch, read_for_txn, scan,
};
pub(crate) use retries::{erase_sessions, shards_with_sessions};
pub use row::{Row, RowLock, VersionedValue};
pub use stats::ShardStats;
pub use wait_time::deduct_wait_from_ttls;
pub(crate) use write::needs_old_value;

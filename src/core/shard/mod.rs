//! The key-value state machine of one shard: its descriptor and the keys in its range.
//!
//! Invariants:
//! - a data command changes a key only if, *at apply time*, the key is in the descriptor's range and the range is still
//!   the one that the proposer saw. A membership command likewise needs an unchanged `conf_ver`, and a split needs
//!   both. A mismatch is a deterministic no-op, and the reply reports it;
//! - [`Sums`] are exact: they cover all keys and values in the range, and are updated as entries are applied, including
//!   for both halves of a split;
//! - rows are keyed by the user's key alone, so a split moves no data. Each value is stored after a header, see
//!   [`Row`];
//! - conditions and TTLs are evaluated when an entry is applied, using only the log and the stored rows.

mod boundary;
mod buckets;
mod clock;
mod command;
mod commits;
mod damage;
mod deletion;
mod encoding;
mod guard;
mod head;
mod kv;
mod machine;
mod machine_row;
mod marks;
mod members;
mod merge;
mod offsets;
mod read;
mod removals;
mod replays;
mod retries;
mod row;
mod sessions;
mod split;
mod sums;
mod tail;
mod txn;
mod waits;
mod write;
mod writes;

pub(crate) use boundary::legal_boundary;
pub use command::{Command, Proposal, Reply, Transacted};
pub use damage::{head_of, readable_version, with_other_head};
pub(crate) use guard::{Current, Guarded, OVERDUE_MILLIS, Pinned, Since};
pub use guard::{NotOwned, ShardView};
pub(crate) use head::Head;
pub use kv::{Event, KvMachine, Preparation};
pub use offsets::WallTime;
pub(crate) use read::{Blocked, Page, Unread, check, export, list, look, scan};
pub(crate) use retries::{erase_sessions, shards_with_sessions};
pub use row::{Content, Row, RowLock};
pub use sums::Sums;
pub use waits::count_wait;
pub(crate) use write::needs_old_value;

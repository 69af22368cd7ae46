//! One shard's state machine: its descriptor and the keys in its range.
//!
//! Invariants:
//! - a data command changes a key only if the key is in the descriptor's range *at apply* and the range is the one
//!   that the proposer knew; a membership command only if `conf_ver` is; a split only if both are; a mismatch is a
//!   deterministic no-op with a reply that says so;
//! - [`Sums`] are exact: keys and values of the range, counted as entries apply, those of both halves of a split too;
//! - rows are keyed by the user's key alone, so a split moves nothing. The value has a head, see [`Row`];
//! - conditions and TTLs are judged when an entry is applied, with what stands in the log and in the rows alone.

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

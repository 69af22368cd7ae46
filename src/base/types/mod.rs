//! Basic types that all modules use: ids, peers, key ranges, epochs, shards, time, users and random numbers.

mod attempts;
mod epoch;
mod freshness;
mod id;
mod layout;
mod order;
mod range;
mod range_index;
pub mod reserved;
mod rng;
mod shard;
mod sort_key;
mod time;
mod trace_event;
mod user;
mod user_edit;
mod version;

pub use attempts::WriteAttemptHistory;
pub use epoch::Epoch;
pub use freshness::{StaleRead, StalenessBound};
pub use id::{CallId, ClusterId, DataDirVersion, Incarnation, NodeToken, ReplicaId, ShardId, StoreId};
pub use layout::{KeySpaceLayout, newest_descriptors};
#[doc(hidden)]
pub use order::Order;
pub use range::{KeyRange, abbreviate_key};
#[doc(hidden)]
pub use range_index::{RangeIndex, WatchedRange};
pub use reserved::is_etcd_head_row_key;
pub use rng::Rng;
pub use shard::{Peer, PeerRole, Shard, ShardRoute};
pub use sort_key::SortKey;
pub use time::{Instant, SteadyClock};
pub use trace_event::{
    DecisionKind, DiskEvent, NodeComponent, RowChange, RowChangeCause, StaleMessageKind, TraceEvent, TracedRowSummary,
};
pub use user::{Grant, Role, RotatedOutToken, User};
#[doc(hidden)]
pub use user_edit::{Rights, UserEdit, UserEditError};
pub use version::{ClusterVersion, OFFLINE_UPGRADE_ADVICE, UnsupportedVersion};

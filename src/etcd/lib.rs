//! The v3 API of etcd, as a layer on the transactions of MatrixKV. Raft, shards and engine know nothing of it.
//!
//! etcd has one revision for all keys. A keyspace keeps one in ordinary [`rows`]: a log of events, a head with the last
//! revision, and a current row for each key. Each folder imports only those before it:
//!
//! | | |
//! |---|---|
//! | [`format`](mod@format) | rows, messages and errors |
//! | [`host`] | what the layer needs of a node and of its storage |
//! | [`mvcc`] | reads at a revision, and the evaluation of transactions |
//! | [`write`](mod@write) | the sequencer, which commits log and head together, its applier, and the leases |
//! | [`watch`] | watchers, which follow the log |
//! | [`api`] | gRPC and the JSON gateway |
//!
//! Programs depend on the crate `matrixkv`, which exports the items that later releases keep.

mod api;
mod format;
mod host;
mod mvcc;
mod watch;
mod write;

pub use api::{Caller, Connection, Layer, Peer, Report, Sizes, client};
pub use format::{
    Cause, Code, Error, Status, fence_appliers,
    grpc::{Socket, Spawner},
    proto, rows,
};
pub use host::{
    Host, Node, Pending, Permit, Pool, Queue, REQUEST_BYTES, Recency, Recent, RowPage, Scan, Space, Storage,
};
pub use prost::Message;

//! The v3 API of etcd, implemented as a layer on top of MatrixKV's transactions. Raft, the shards and the storage
//! engine are unaware of it.
//!
//! etcd has one revision counter for all keys. Each keyspace emulates it with ordinary [`rows`]: a log of events, a
//! head with the latest revision, and a current row for each key. Each module imports only the modules listed above it:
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

pub use api::{Caller, Connection, KeyspaceReport, KeyspaceSizes, Layer, Peer, client};
pub use format::{
    Cause, Code, Error, Status, fence_appliers,
    grpc::{Socket, Spawner},
    proto, rows,
};
pub use host::{
    Freshness, Host, Node, Pending, Permit, Pool, REQUEST_BYTES, RowPage, Scan, ScanQueue, SpacePolicy, StaleRead,
    Storage,
};
pub use prost::Message;

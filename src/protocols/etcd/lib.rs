//! The v3 API of etcd, implemented as a layer on top of MatrixKV's transactions. Raft, the shards and the storage
//! engine are unaware of it. Programs depend on the crate `matrixkv`, which exports the stable API.
//!
//! etcd has one revision counter for all keys. Each keyspace emulates it with ordinary [`rows`]: a log of events, a
//! head with the latest revision, and a current row for each key. The layer uses its node only through the traits
//! [`Host`] and [`Storage`].
//!
//! # Example: `etcdctl put k v` at revision 7
//!
//! 1. **Accept.** [`Connection::respond`] looks up the gRPC method. The [`EtcdLayer`] opens a `Session` in the keyspace
//!    of the [`Caller`]. `Session::handle_unary_call` decodes the put into a transaction with one operation, which
//!    `Session::transact` validates and wraps in a `Command::Put`.
//! 2. **Route.** One node runs the keyspace's *sequencer*, which orders all its writes. `routing::send_to_sequencer`
//!    queues the command there as a `SequencerJob`. If that is another node, the command travels through
//!    [`Host::call_node`] to [`EtcdLayer::handle_call`].
//! 3. **Evaluate.** `Sequencer::commit_job_batch` runs a batch of jobs against an `UncommittedKeyspace`, which holds
//!    uncommitted changes on top of revision 7. Its method `put` records an event with revision 8 and the previous
//!    value of `k`.
//! 4. **Commit.** `Committer::commit` writes the log row and the new head in one [`Storage::transact`], on the
//!    condition that the head is unchanged. A sequencer that has been replaced fails this condition, so no revision is
//!    assigned twice.
//! 5. **Respond.** The job gets its result, and the client a `PutResponse` with revision 8. The current row of `k` may
//!    still be stale, so a read goes through a `View`, which corrects the rows with the log. Watchers get the event
//!    from the log too.
//! 6. **Apply.** In the background, the `Applier` writes the current row of `k`. A later commit records in the head
//!    that revision 8 is applied. Once it is also compacted, the `CompactedHistoryTrimmer` can delete its log row.
//!
//! # Modules
//!
//! Each module imports only the modules listed above it.
//!
//! | module | contents |
//! |---|---|
//! | `format` | rows, messages and errors |
//! | `host` | what the layer needs of a node and of its storage |
//! | `mvcc` | reads at a revision, and the evaluation of transactions (steps 3 and 5) |
//! | `write` | the sequencer, its applier, and the leases (steps 2 to 6) |
//! | `watch` | watchers, which follow the log |
//! | `api` | gRPC and the JSON gateway (step 1) |

mod api;
mod format;
mod host;
mod mvcc;
mod watch;
mod write;

pub use api::{
    Caller, ConnectedClient, Connection, EtcdLayer, KeyChange, KeyspacePage, KeyspaceReport, KeyspaceSizes, client,
};
pub use format::{
    Code, Error, ErrorCause, Status, fence_off_log_appliers,
    grpc::{Socket, Spawner},
    proto, rows,
};
pub use host::{
    DiskSpacePolicy, Host, MemoryPoolKind, Node, Permit, ResultFuture, RowPage, Scan, ScanQueueChoice, StaleRead,
    StalenessBound, Storage, WRITE_REQUEST_BYTES_MAX,
};
pub use prost::Message;

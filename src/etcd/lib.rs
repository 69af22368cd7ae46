//! The v3 API of etcd, as a layer on the transactions of MatrixKV. Raft, shards and engine know nothing of it.
//!
//! etcd has one revision for all keys. A keyspace keeps one in ordinary [`rows`]: a log of events, a head with the last
//! revision, and a current row for each key. A [`sequencer`] commits log and head together, an [`applier`] brings the
//! current rows up to date afterwards, and a [`view`] corrects those rows by the log. A [`watch`] follows the log.
//!
//! Programs depend on the crate `matrixkv`, which exports the items that later releases keep.

mod applier;
mod backlog;
mod cache;
mod call;

pub mod client;
mod counts;
mod draft;
mod election;
mod forward;
mod grpc;
mod handover;
mod host;
mod inbound;
mod inbox;
mod json;
mod keyspace;
mod layer;
mod leases;
mod lessor;
mod list;
mod log;
mod login;
mod maintenance;
mod meter;
mod methods;
mod overlay;
mod pages;
mod proposal;
pub mod proto;
mod range;
mod report;
mod restore;
mod routing;
pub mod rows;
mod schema;
mod sequencer;
mod serve;
mod status;
mod streams;
mod subscriptions;
mod txn;
mod unary;
mod validate;
mod view;
mod watch;
mod watcher;

pub use grpc::{Socket, Spawner};
pub use host::{Caller, Host, Node, Peer, Pending, Permit, Pool, REQUEST_BYTES, RowPage, Space};
pub use layer::Layer;
pub use meter::Sizes;
pub use prost::Message;
pub use report::Report;
pub use serve::Connection;
pub use status::{Code, Status};

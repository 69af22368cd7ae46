//! The client-facing side of the etcd layer: gRPC and the JSON gateway, authentication and permissions, and a small
//! client. Errors are converted to a [`crate::Status`] only here.

mod admin;
mod backlog;
pub mod client;
mod election;
mod guard;
mod inbound;
pub mod json;
mod keyspace;
mod layer;
mod list;
mod login;
mod maintenance;
mod members;
mod meter;
mod methods;
mod outbound;
mod padding;
mod peer;
mod permissions;
mod probes;
mod report;
mod serve;
mod session;
mod streams;
mod unary;
mod validate;
mod watch;

pub use self::{
    admin::{KeyChange, KeyspacePage},
    layer::EtcdLayer,
    meter::KeyspaceSizes,
    peer::{Caller, ConnectedClient},
    report::KeyspaceReport,
    serve::Connection,
};

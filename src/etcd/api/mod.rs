//! The edge of the layer: gRPC and the JSON gateway, the users of their calls, and a client. Only here does an error
//! become a [`crate::Status`].

mod backlog;
pub mod client;
mod election;
mod filler;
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
mod pages;
mod peer;
mod permissions;
mod report;
mod serve;
mod session;
mod streams;
mod unary;
mod validate;
mod watch;

pub use self::{
    layer::Layer,
    meter::Sizes,
    peer::{Caller, Peer},
    report::Report,
    serve::Connection,
};

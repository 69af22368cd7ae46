//! Tests the etcd layer without real nodes. A [`Cluster`] runs three layers on one shared map of [`Rows`]. Each access
//! to that map has a [`Fate`]: it may be refused, delayed or executed after its timeout, or its response may be lost.
//! An oracle sees every commit, and checks the rows, reads, writes, watches, leases and locks of the default
//! keyspace.
//!
//! Each test targets one rule, while [`search()`] generates random faults from a seed.

mod client;
mod cluster;
pub mod model;
mod node;
mod oracle;
mod rows;
mod search;
mod world;

pub use self::{
    client::{Client, Stream, prefix},
    cluster::{Cluster, NODES, simulate},
    rows::Rows,
    search::{is_unknown, search},
    world::{Access, Fate, Kind, Setup},
};

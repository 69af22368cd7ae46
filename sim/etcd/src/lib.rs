//! Runs the etcd layer without a node. A [`Cluster`] has three layers on one map of [`Rows`], and each access to that
//! map has a [`Fate`]: it may be refused, delayed or executed after its timeout, and its answer may be lost. An oracle
//! sees each commit, and judges the rows, the reads and the leases of the keyspace without users.
//!
//! The tests aim at one rule each, and [`search()`] draws its faults from a seed.

mod client;
mod cluster;
mod node;
mod oracle;
mod rows;
mod search;
mod world;

pub use self::{
    client::{Client, Stream, prefix},
    cluster::{Cluster, NODES, simulate},
    rows::Rows,
    search::search,
    world::{Access, Fate, Kind, Setup},
};

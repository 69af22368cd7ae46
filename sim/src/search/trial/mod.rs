//! Trials: a single fault in a fully replicated, calm cluster, with tight time bounds. No bound holds when faults
//! overlap, so these are the only checks that depend on the product's timing.

mod bounds;
mod connections;
mod diagnosis;
mod failover;
mod lasting;
mod placement;
mod prober;

pub(crate) use self::{
    diagnosis::shorten_down_time, failover::lose_leaders, lasting::endure, placement::displace_replicas, prober::Prober,
};

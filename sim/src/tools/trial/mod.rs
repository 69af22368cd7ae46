//! Trials: one fault in a whole and calm cluster, with a tight bound. Among many faults no bound holds, so only here do
//! checks know the product's timing.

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

//! Monitors this node and its cluster, for health probes, metrics and `ctl status`. Nothing here changes data.

pub(super) mod condition;
pub(super) mod health_report;
pub(super) mod isolation;
mod outages;
pub(super) mod rejoin;
pub(super) mod sampler;

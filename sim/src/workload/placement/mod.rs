//! Replicas must leave drained stores and full disks, and be spread evenly over the other stores. This workload only
//! defines the knob. The checks are in `trial/placement.rs`, because they run after the audits of all workloads.

use serde::{Deserialize, Serialize};

use super::Workload;
use crate::knobs::Knobs;

/// The knobs of placement.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Placement {
    /// The change after which the settled cluster must place its replicas correctly. With `drawn` the seed decides, and
    /// most runs have none. The other values need more nodes than replicas.
    pub placement_change: PlacementChange,
}

/// A change to a cluster at rest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PlacementChange {
    /// The seed decides.
    #[default]
    Drawn,
    /// One store is drained.
    Drain,
    /// Another program fills one disk beyond `low-space-ratio`.
    FullDisk,
    /// Other programs fill some disks until their stores refuse writes, and use drawn shares of the remaining disks.
    NoSpace,
    /// A client deletes its few keys, and writes one of them again.
    SmallWrites,
}

impl Workload for Placement {
    fn check(&self, knobs: &Knobs) -> Result<(), String> {
        if self.placement_change != PlacementChange::Drawn && knobs.nodes <= knobs.replicas {
            return Err("placement-change: it needs more nodes than replicas".into());
        }
        Ok(())
    }
}

//! The evidence that a node has of the other copies of its data.

use std::collections::BTreeSet;

use crate::{
    health::{Diagnosis, REDUNDANT},
    types::{ClusterId, StoreId},
    wire::{DiskReport, Severity},
};

/// The answers of all nodes to one roll call, as far as they matter for the files of the node that has asked.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// The cluster that was asked.
    pub cluster: ClusterId,
    /// Why the survey may lack shards, or the report of a store that counts as sound. Such a survey proves nothing.
    pub blindness: Option<String>,
    /// Why a shard or Prophet would have no majority without this node.
    pub need: Option<String>,
    /// The reports of the other stores that answer.
    pub others: Vec<DiskReport>,
    /// Whether all shards have all their replicas, and no node has trouble.
    pub is_healthy: bool,
    /// Whether all keys are served.
    pub serves: bool,
    /// Whether `ctl recover` has ever let a shard go on without its majority.
    pub was_recovered: bool,
}

impl Survey {
    /// The survey that the store `own` of `cluster` has made.
    pub fn new(diagnosis: &Diagnosis, cluster: ClusterId, own: StoreId) -> Survey {
        let need = match diagnosis.obstacles(&own.to_string()) {
            Some(obstacles) => obstacles.into_iter().next(),
            None => Some("the cluster does not know this node".into()),
        };
        let unreported = diagnosis.stores_without_disk_report().find(|store| *store != own);
        let unreported = unreported.map(|store| format!("{store} does not report on its disk"));
        let health = diagnosis.health();
        Survey {
            cluster,
            blindness: diagnosis.has_prophet().err().or(unreported),
            need,
            others: diagnosis.disks().filter(|report| report.store != own).cloned().collect(),
            is_healthy: health.is_healthy(),
            serves: health.replicas > 0 && health.problems.iter().all(|problem| problem.severity != Severity::Outage),
            was_recovered: diagnosis.was_recovered(),
        }
    }

    /// No node could be asked, for this reason.
    pub fn blind(why: String) -> Survey {
        Survey { blindness: Some(why), ..Survey::default() }
    }

    /// Whether all shards and Prophet keep a majority without this node, and no other store needs a value from it.
    pub(super) fn can_spare_node(&self) -> Result<(), String> {
        if let Some(obstacle) = self.blindness.as_ref().or(self.need.as_ref()) {
            return Err(obstacle.clone());
        }
        if let Some(other) = self.others.iter().find(|other| other.is_leaving || other.damaged > 0) {
            return Err(format!("{} has damage of its own, and comes first", other.store));
        }
        // A store with a damaged file cannot verify its rows, and each shard needs one replica that has.
        if self.others.iter().filter(|other| other.damaged_file.is_some()).count() + 1 >= REDUNDANT {
            return Err("two other stores have damaged files too".into());
        }
        Ok(())
    }

    /// Whether the cluster does without the files that this node has set aside.
    pub(super) fn shows_refill(&self, is_short_of_space: bool) -> bool {
        // The old files may take the space that the new replicas need, and then the cluster cannot get healthy.
        let needs_space = is_short_of_space && self.can_spare_node().is_ok();
        self.blindness.is_none() && self.serves && (self.is_healthy || needs_space)
    }

    /// Whether each store that this survey counts as sound is among the `verified`. A verification passes over a store
    /// that is silent when it begins, and that store may be back by now.
    pub(super) fn is_covered_by(&self, verified: &BTreeSet<StoreId>) -> Result<(), String> {
        let mut sound = self.others.iter().filter(|other| other.damaged_file.is_none());
        match sound.find(|other| !verified.contains(&other.store)) {
            Some(other) => Err(format!("{} has not read all its data", other.store)),
            None => Ok(()),
        }
    }
}

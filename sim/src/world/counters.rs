//! Copies the world's statistics into the record of a run.

use matrixkv::types::StaleMessageKind;

use super::World;

/// The counters of the stale messages that tests look for.
const STALE_MESSAGES: [(StaleMessageKind, &str); 5] = [
    (StaleMessageKind::OutdatedRoute, "requests for old ranges"),
    (StaleMessageKind::Duplicate, "requests that came twice"),
    (StaleMessageKind::OutdatedOperatorStep, "void orders"),
    (StaleMessageKind::FromRemovedReplica, "messages of removed replicas"),
    (StaleMessageKind::ReplicaNotCreatedYet, "messages for missing replicas"),
];

impl World {
    /// Records how many stores have been declared down so far. Call it before the run itself removes a store
    /// permanently.
    pub fn report_stores_down(&self) {
        self.0.record.count("stores declared down", self.0.record.observer.model().tally.stores_down);
    }

    /// Records the counters of the model, the network and the disks.
    pub fn report_counters(&self) {
        let tally = self.0.record.observer.model().tally.clone();
        self.0.record.count("elections", tally.elections);
        self.0.record.count("leaders that gave up", tally.given_up);
        self.0.record.count("leaders that went quiet", tally.quieted);
        self.0.record.count("snapshots installed", tally.snapshots);
        self.0.record.count("snapshot chunks", tally.chunks);
        self.0.record.count("replicas destroyed", tally.destroyed);
        self.0.record.count("replicas quarantined", tally.quarantined);
        self.0.record.count("splits applied", tally.splits);
        self.0.record.count("shards merged", self.0.record.observer.model().shards.merged() as u64);
        self.0.record.count("replicas where one was destroyed", self.0.record.observer.successors() as u64);
        for (kind, name) in STALE_MESSAGES {
            self.0.record.count(name, tally.stale.get(&kind).copied().unwrap_or_default());
        }
        self.0.record.count("shards recovered", self.0.record.observer.model().shards.recovered() as u64);
        self.0.record.count("shards at the end", self.0.record.observer.model().shards.count() as u64);
        self.0.record.count("messages lost", self.0.net.counters().lost);
        let disks: Vec<_> = self.nodes().iter().map(|node| node.disk.counters()).collect();
        self.0.record.count("errors of disks", disks.iter().map(|disk| disk.errors).sum());
    }
}

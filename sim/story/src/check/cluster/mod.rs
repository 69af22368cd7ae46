//! The model of the cluster, built from the facts of its nodes. Only the observer changes it. Checks, faults and
//! workloads query it.

pub(super) mod changes;
mod clocks;
pub(super) mod histories;
mod removals;
mod rows;
mod shards;
mod tally;
mod terms;

use std::time::Duration;

use matrixkv::types::{Fact, KeyRange, ShardId};

pub(super) use self::rows::Place;
use self::{changes::Changes, clocks::Clocks, histories::Histories, removals::Removals, rows::Rows};
pub use self::{
    shards::Shards,
    tally::Tally,
    terms::{Leadership, Terms},
};
use super::model::{FastClocks, Timing};
use crate::show;

/// The state of the cluster, according to the facts so far.
#[derive(Default)]
pub struct ClusterModel {
    /// Descriptors and replicas.
    pub shards: Shards,
    /// The winners of elections.
    pub terms: Terms,
    /// The last change of each key.
    pub rows: Rows,
    /// The changes that stores keep for watches.
    pub histories: Histories,
    /// The clocks of the shards.
    pub clocks: Clocks,
    /// Counts of facts.
    pub tally: Tally,
    pub(super) changes: Changes,
    removals: Removals,
    /// Since when the cluster is fully replicated and calm, if it is.
    pub(super) calm_since: Option<Duration>,
}

impl ClusterModel {
    /// The leader of each living group in its highest term.
    pub fn leaders(&self) -> Vec<(ShardId, Leadership)> {
        let lives = |shard| !self.shards.is_absorbed(shard) && !self.shards.has_vanished(shard);
        self.terms.highest().into_iter().filter(|(shard, _)| lives(*shard)).collect()
    }

    /// Whether the cluster is fully replicated, and no fault will come.
    pub fn is_calm(&self) -> bool {
        self.calm_since.is_some()
    }

    /// Whether the cluster has been fully replicated and calm since `at`, so that every request must be done.
    pub fn is_calm_since(&self, at: Duration) -> bool {
        self.calm_since.is_some_and(|since| since <= at)
    }

    /// A key whose TTL was to end within `ttl` of its last change, and that is still there. The keys of `unknown`, and
    /// those of recovered shards, may have lost that change.
    pub fn expiring_key(&self, ttl: Duration, unknown: &KeyRange) -> Option<String> {
        let mut keys = self.rows.expiring(ttl.as_millis() as u64);
        keys.find(|key| !unknown.contains(key) && !self.changes.was_recovered(key)).map(|key| show::bytes(key))
    }

    /// The bounds of lifetimes as of now, if these clocks run ahead.
    pub fn timing(&self, clocks: FastClocks) -> Timing {
        self.timing_where(clocks, |_| true)
    }

    /// The bounds of the lifetimes of these keys, which the changes of other shards do not delay.
    pub fn timing_of(&self, keys: &[&[u8]], clocks: FastClocks) -> Timing {
        self.timing_where(clocks, |range| range.is_some_and(|range| keys.iter().any(|key| range.contains(key))))
    }

    /// The bounds of lifetimes, with the changes of leaders whose keys count.
    fn timing_where(&self, clocks: FastClocks, counts: impl Fn(Option<&KeyRange>) -> bool) -> Timing {
        let changes = self.clocks.stops.iter().filter(|(_, keys)| self.calm_since.is_some() && counts(keys.as_ref()));
        let leader_changes = changes.map(|(at, _)| *at).collect();
        let forgotten_removal =
            self.removals.forgotten(|shard| counts(self.shards.newest(shard).map(|shard| &shard.range)));
        Timing { clocks, calm_since: self.calm_since, leader_changes, forgotten_removal }
    }

    pub(super) fn set_retention(&mut self, history_bytes: u64, removals: Option<usize>) {
        self.histories.bytes_max = history_bytes;
        if let Some(count) = removals {
            self.removals.remembered = count;
        }
    }

    pub(super) fn fact(&mut self, node: usize, at: Duration, fact: &Fact) {
        self.clocks.fact(at, fact, &self.shards);
        // Only now, since the clocks compare the fact with the shards as they were.
        self.shards.fact(node, fact);
        self.terms.fact(node, fact);
        self.rows.fact(fact);
        self.histories.fact(node, at, fact);
        self.tally.fact(fact);
        self.changes.fact(node, at, fact);
        self.removals.fact(node, at, fact);
    }

    pub(super) fn started(&mut self, node: usize, at: Duration) {
        self.shards.started(node);
        self.histories.started(node, at);
    }

    pub(super) fn lost_folder(&mut self, node: usize) {
        self.shards.lost_folder(node);
    }

    pub(super) fn lost_shard(&mut self, shard: ShardId) {
        self.terms.lost_shard(shard);
    }
}

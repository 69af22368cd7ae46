//! The model of the cluster, built from the trace events of its nodes. Faults add only their [`Intents`]. Checks,
//! faults and workloads query it.

pub(super) mod changes;
mod clocks;
mod copies;
mod folders;
pub(super) mod histories;
mod intents;
mod progress;
mod removals;
mod rivals;
mod rows;
mod shards;
mod tally;
mod terms;

use std::{collections::BTreeMap, time::Duration};

use matrixkv::types::{KeyRange, ReplicaId, Shard, ShardId, TraceEvent};

pub(super) use self::rows::{Place, Recovery, RowState, Rows};
use self::{
    clocks::Clocks, copies::Copies, folders::FencingStates, histories::Histories, progress::Progress,
    removals::Removals, rivals::Rivals,
};
pub use self::{
    intents::{Intents, Past},
    shards::Shards,
    tally::Tally,
    terms::{Leadership, Terms},
};
use super::model::{FastClocks, Timing};
use crate::show;

/// The state of the cluster, according to the trace events so far.
#[derive(Clone, Default)]
pub struct ClusterModel {
    /// Descriptors and replicas.
    pub shards: Shards,
    /// The winners of elections.
    pub terms: Terms,
    /// The changes of each key.
    pub rows: Rows,
    /// The data directories that have rows of each key.
    pub copies: Copies,
    /// The progress of all replicas.
    pub progress: Progress,
    /// The leaders of Prophet.
    pub rivals: Rivals,
    /// The replica of Prophet's group that each node has opened last.
    pub member_replicas: BTreeMap<usize, ReplicaId>,
    /// The fencing state that the nodes have persisted about each other's data directories.
    pub folders: FencingStates,
    /// What faults and administrators do on purpose.
    pub intents: Intents,
    /// The time from which a cluster that began with [`Past::Skewed`] has one history; zero for any other cluster.
    pub(crate) skew_ended: Duration,
    /// The changes that stores keep for watches.
    pub histories: Histories,
    /// The clocks of the shards.
    pub clocks: Clocks,
    /// Counts of trace events.
    pub tally: Tally,
    removals: Removals,
    /// Since when the cluster has been calm: fully replicated, with no further fault to come.
    pub(super) calm_since: Option<Duration>,
}

impl ClusterModel {
    /// Returns the leader of the highest term of each group that still exists.
    pub fn leaders(&self) -> Vec<(ShardId, Leadership)> {
        let lives = |shard| !self.shards.is_absorbed(shard) && !self.shards.has_vanished(shard);
        self.terms.highest().into_iter().filter(|(shard, _)| lives(*shard)).collect()
    }

    /// Returns whether the cluster is calm: fully replicated, with no further fault to come.
    pub fn is_calm(&self) -> bool {
        self.calm_since.is_some()
    }

    /// Returns whether the cluster has been calm since `at`, in which case every request must succeed.
    pub fn is_calm_since(&self, at: Duration) -> bool {
        self.calm_since.is_some_and(|since| since <= at)
    }

    /// Returns whether the cluster has been fully replicated and free of faults since `at`.
    pub fn is_settled_since(&self, at: Duration) -> bool {
        self.intents.settled_since.is_some_and(|since| since <= at)
    }

    /// Returns a time such that Prophet's response to a request that started at `began` reflects every decision
    /// acknowledged by then. It is zero if the response may be stale.
    pub fn known_by(&self, began: Duration) -> Duration {
        if self.rivals.is_current_since(began) { began } else { Duration::ZERO }
    }

    /// Returns a shard that should be merged away: it is idle, has no rows, has a left neighbour, and no administrator
    /// requested its boundary.
    pub fn needless_shard(&self, is_idle: impl Fn(&Shard) -> bool) -> Option<Shard> {
        let is_free = |start: &[u8]| !start.is_empty() && !self.intents.boundaries.may_be(start, true);
        let mut shards = self.shards.iter().filter(|_| self.intents.past == Past::Known);
        shards.find(|shard| is_idle(shard) && is_free(&shard.range.start) && self.rows.is_empty(&shard.range)).cloned()
    }

    /// Returns a key that still exists although it was due to expire within `ttl` of its last change. Skips the keys in
    /// `unknown` and those of recovered shards, which may have lost that change.
    pub fn expiring_key(&self, ttl: Duration, unknown: &KeyRange) -> Option<String> {
        let mut keys = self.rows.expiring(ttl.as_millis() as u64);
        keys.find(|key| !unknown.contains(key) && !self.rows.was_recovered(key)).map(|key| show::bytes(key))
    }

    /// Returns the time of the last event up to `until` that may have delayed the expiry of `key`: a change of that
    /// key, or an election, split or merge of any shard. Events count even if the cluster was not calm.
    pub fn ttl_runs_steadily_since(&self, key: &[u8], until: Duration) -> Duration {
        let stops = self.clocks.stops.iter().filter(|(_, keys)| keys.is_some()).map(|(at, _)| *at);
        let changes = self.rows.changes_of(key).into_iter().map(|change| change.at);
        stops.chain(changes).filter(|at| *at <= until).max().unwrap_or(until)
    }

    /// Returns the current bounds on when TTLs expire, given the fast `clocks`.
    pub fn timing(&self, clocks: FastClocks) -> Timing {
        self.timing_where(clocks, |_| true)
    }

    /// Returns the bounds on when the TTLs of `keys` expire. Leader changes in other shards do not delay them.
    pub fn timing_of(&self, keys: &[&[u8]], clocks: FastClocks) -> Timing {
        self.timing_where(clocks, |range| range.is_some_and(|range| keys.iter().any(|key| range.contains(key))))
    }

    /// Returns the bounds on when TTLs expire, considering only the shards whose key range `counts` accepts.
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

    pub(super) fn on_event(&mut self, node: usize, at: Duration, event: &TraceEvent) {
        self.clocks.on_event(at, event, &self.shards);
        self.copies.on_event(node, at, event, &self.shards);
        // Update the shards only now, because the two calls above compare the event with the previous shards.
        self.shards.on_event(node, event);
        self.terms.on_event(node, event);
        self.rows.on_event(node, at, event);
        self.histories.on_event(node, at, event);
        self.tally.on_event(event);
        self.removals.on_event(node, at, event);
        self.progress.on_event(node, event);
        self.rivals.on_event(node, at, event);
        self.folders.on_event(node, event);
        self.intents.on_event(node, event);
        if let TraceEvent::ReplicaOpened { shard: ShardId::METADATA, replica, .. } = *event {
            self.member_replicas.insert(node, replica);
        }
    }

    pub(super) fn started(&mut self, node: usize, at: Duration) {
        self.shards.started(node);
        self.histories.started(node, at);
    }

    pub(super) fn ended(&mut self, node: usize, at: Duration) {
        self.rivals.leads_no_more(node, at);
        self.folders.ended(node);
    }

    pub(super) fn lost_data_dir(&mut self, node: usize) {
        self.shards.lost_data_dir(node);
        self.progress.lost_data_dir(node);
        self.copies.lost_data_dir(node);
    }

    pub(super) fn end_skew(&mut self, at: Duration) {
        self.skew_ended = at;
        self.intents.past = Past::Unknown;
        self.shards.forget_dead();
        self.rows.end_skew();
    }
}

//! The events of a run, for the report of a failure. During the run it is not known which ones will matter, so all are
//! kept up to a limit, and [`super::story`] chooses among them at the end.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use matrixkv::types::{DiskFact, Fact, KeyRange, ReplicaId, Shard, ShardId};

use super::FIRST_COMMIT;
use crate::show::{self, Homes};

/// Events that are kept, the last ones: those of some ten busy minutes.
const KEPT_MAX: usize = 50_000;

/// The beginnings of the faults that only keep nodes from hearing each other.
const CUTS: [&str; 5] = ["cut-", "isolate:", "split:", "swizzle:", "flapping:"];

/// All that happened so far.
#[derive(Default)]
pub struct Events {
    pub(super) kept: VecDeque<(Duration, What)>,
    pub(super) faults: Vec<Fault>,
    /// When each node has started last.
    pub(super) starts: BTreeMap<usize, Duration>,
    /// Which shard has had which keys, and since when.
    ranges: Vec<(Duration, ShardId, KeyRange)>,
    versions: BTreeMap<ShardId, u64>,
    pub(super) homes: Homes,
    /// The versions that operations read or named, in words, by process and by the time of the request.
    pub(super) tags: BTreeMap<(u64, Duration), String>,
}

/// An event.
pub(super) enum What {
    /// A node reported a fact.
    Fact(usize, Fact),
    /// Something else, in words.
    World(String),
}

/// A fault that happened.
pub(super) struct Fault {
    pub(super) at: Duration,
    pub(super) until: Duration,
    pub(super) text: String,
    /// The nodes that the text names. Without any it may concern all.
    nodes: Vec<usize>,
}

impl Fault {
    fn may_concern(&self, node: usize) -> bool {
        self.nodes.is_empty() || self.nodes.contains(&node)
    }
}

impl Events {
    /// `node` reports `fact`.
    pub(super) fn fact(&mut self, node: usize, at: Duration, fact: &Fact) {
        match fact {
            Fact::Described { replica, shard, .. } => self.learn(node, at, *replica, [shard]),
            Fact::Split { replica, left, right } => self.learn(node, at, *replica, [left, right]),
            Fact::Merged { replica, left, .. } => self.learn(node, at, *replica, [left]),
            _ => {}
        }
        if is_kept(fact) {
            self.keep(at, What::Fact(node, fact.clone()));
        }
    }

    /// Something happened to the world.
    pub(super) fn world(&mut self, at: Duration, text: String) {
        self.keep(at, What::World(text));
    }

    /// A fault happened, and lasts for so long.
    pub(super) fn fault(&mut self, at: Duration, lasts: Duration, text: String) {
        self.faults.push(Fault { at, until: at + lasts, nodes: show::nodes_in(&text).collect(), text });
    }

    /// No fault acts any more.
    pub(super) fn healed(&mut self, at: Duration) {
        self.faults.iter_mut().for_each(|fault| fault.until = fault.until.min(at));
        self.world(at, "all faults are healed".into());
    }

    /// See [`super::Observer::is_unharmed`]. A node may stay away for longer than its fault was to last.
    pub(super) fn is_unharmed(&self, node: usize, since: Duration) -> bool {
        let spares = |fault: &Fault| CUTS.iter().any(|kind| fault.text.starts_with(kind)) || !fault.may_concern(node);
        let has_run = self.starts.get(&node).is_some_and(|start| *start <= since);
        has_run && self.faults.iter().all(|fault| fault.until + FIRST_COMMIT < since || spares(fault))
    }

    /// The last start of `node`, or the end of the last fault that may concern it.
    pub(super) fn last_harm(&self, node: usize) -> Duration {
        let faults = self.faults.iter().filter(|fault| fault.may_concern(node));
        faults.map(|fault| fault.until).chain(self.starts.get(&node).copied()).max().unwrap_or_default()
    }

    /// The shard that had `key` at that time.
    pub(super) fn holder(&self, key: &[u8], at: Duration) -> Option<ShardId> {
        let known = self.ranges.iter().take_while(|(since, ..)| *since <= at);
        known.fold(None, |holder, (_, shard, range)| match range.contains(key) {
            true => Some(*shard),
            false => holder.filter(|holder| holder != shard),
        })
    }

    fn keep(&mut self, at: Duration, what: What) {
        if self.kept.len() == KEPT_MAX {
            self.kept.pop_front();
        }
        self.kept.push_back((at, what));
    }

    /// A replica's descriptor says on which store it is, and so whose store that is.
    fn learn<const N: usize>(&mut self, node: usize, at: Duration, replica: ReplicaId, shards: [&Shard; N]) {
        for shard in shards {
            self.homes.extend(shard.peer(replica).map(|peer| (peer.store, node)));
            let known = self.versions.entry(shard.id).or_default();
            if *known < shard.epoch.version {
                *known = shard.epoch.version;
                self.ranges.push((at, shard.id, shard.range.clone()));
            }
        }
    }
}

/// Applied entries and the like are too many, and explain nothing.
fn is_kept(fact: &Fact) -> bool {
    !fact.is_of_each_request()
        && !matches!(
            fact,
            Fact::Applied { .. }
                | Fact::Staged { .. }
                | Fact::Voting { .. }
                | Fact::SplitProposed { .. }
                | Fact::HeldDown { .. }
                | Fact::OperatorEnded { .. }
                | Fact::Stale { .. }
                | Fact::WentQuiet { .. }
                | Fact::Resumed { .. }
                | Fact::Unfinished { .. }
                | Fact::Disk(DiskFact::Committed { .. })
        )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::check::Observer;

    #[test]
    fn a_node_that_stays_away_after_its_fault_is_harmed_until_it_starts() {
        let (observer, secs) = (Observer::default(), Duration::from_secs);
        (0..2).for_each(|node| observer.started(node, secs(0)));
        observer.fault(secs(10), secs(2), "lose-majority: node0 loses all that was on its disk".into());
        observer.started(0, secs(20));
        assert!(!observer.is_unharmed(0, secs(19)));
        assert!(observer.is_unharmed(0, secs(20)) && observer.is_unharmed(1, secs(11)));
    }
}

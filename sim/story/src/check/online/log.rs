//! Checks log matching and state machine safety, using the trace events of every replica.
//!
//! - The committed entry at an index has the same term on all replicas of a group. The replica from which a shard is
//!   recovered is exempt, because it also applies entries that were never committed.
//! - Replicas with the same applied index have the same hash of data and descriptor, and the same rolling hash of all
//!   entries. The rolling hash exposes an entry that was applied twice or skipped, even if the data agree.
//! - A reopened replica has the state that was reported for its applied index. It never applies an entry that its disk
//!   already reflects, and between restarts its applied index only grows.
//! - While a snapshot replaces a replica's data, the replica applies no entry and starts no other snapshot, even across
//!   restarts.
//!
//! When two replicas differ, either may be wrong. So the diverged ("odd") replica is named at the end of the run, when
//! more replicas have reported.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use matrixkv::types::{Peer, ShardId, TraceEvent};

use super::{Check, Found, Invariant, ReplicaKey, Seen, keys::Keys};
use crate::{check::cluster::Shards, show};

/// The state of a group after it applied an index, and the replica that reported it.
#[derive(Clone, Copy, Debug)]
struct Step {
    /// Known once a replica applied the entry; a snapshot does not carry it.
    term: Option<u64>,
    rolling: u64,
    /// Known once a replica applied the entry or installed a snapshot of it.
    data: Option<u64>,
    reported_by: ReplicaKey,
}

/// All committed entries of all groups, as far as any replica applied them.
#[derive(Clone, Default)]
pub struct Logs {
    /// For each shard and index: the state merged from all reports, and the individual reports.
    steps: BTreeMap<(ShardId, u64), (Step, Vec<Step>)>,
    /// The shard and index at which replicas differ, keyed by the violation's message.
    disputes: BTreeMap<String, (ShardId, u64)>,
    /// The applied index of each replica in its node's current incarnation.
    applied: BTreeMap<ReplicaKey, u64>,
    /// The index of the snapshot that each replica is installing. The replica records it on disk, so it survives a
    /// restart.
    installing: BTreeMap<ReplicaKey, u64>,
    /// Replicas that are exempt from comparison. Some were open when their shard was lost, and a removed replica may
    /// still apply entries of the old log. The others are in `recovering`, and have diverged from the committed log.
    of_lost_logs: BTreeSet<ReplicaKey>,
    /// Replicas that a forced recovery continues without a quorum. They apply their whole log, including entries that
    /// another leader has overwritten.
    recovering: BTreeSet<ReplicaKey>,
}

impl Check for Logs {
    fn on_event(&mut self, Seen { node, event, model, .. }: Seen) -> Found {
        match *event {
            TraceEvent::ReplicaOpened { shard, replica, index, rolling_hash, .. } => {
                let key = (node, shard, replica);
                self.applied.insert(key, index);
                // The installation may have become durable without a trace event.
                if self.installing.get(&key).is_some_and(|snapshot| *snapshot <= index) {
                    self.installing.remove(&key);
                }
                self.stands(index, Step { term: None, rolling: rolling_hash, data: None, reported_by: key })
            }
            TraceEvent::EntryApplied { shard, replica, index, term, rolling_hash, data_hash } => {
                let key = (node, shard, replica);
                let step = Step { term: Some(term), rolling: rolling_hash, data: Some(data_hash), reported_by: key };
                let found = self
                    .during_install(key, format_args!("applied index {index}"))
                    .or_else(|| self.advances(key, index));
                found.or_else(|| self.stands(index, step))
            }
            TraceEvent::InstallingSnapshot { shard, replica, index } => {
                let key = (node, shard, replica);
                let found =
                    self.during_install(key, format_args!("begins to install another snapshot, at index {index},"));
                self.installing.insert(key, index);
                found
            }
            TraceEvent::SnapshotInstalled { shard, replica, index, rolling_hash, data_hash } => {
                let key = (node, shard, replica);
                self.installing.remove(&key);
                let step = Step { term: None, rolling: rolling_hash, data: Some(data_hash), reported_by: key };
                self.advances(key, index).or_else(|| self.stands(index, step))
            }
            TraceEvent::ReplicaDestroyed { shard, replica } => {
                self.installing.remove(&(node, shard, replica));
                None
            }
            TraceEvent::RecoveryForced { ref range, .. } => {
                self.recovering.extend(model.copies.starting_at(node, &range.start));
                None
            }
            _ => None,
        }
    }

    fn started(&mut self, node: usize) {
        self.applied.retain(|(survives, _, _), _| *survives != node);
    }

    fn lost_data_dir(&mut self, node: usize) {
        self.installing.retain(|(survives, _, _), _| *survives != node);
    }

    /// Forgets the log of `shard`, because all its replicas are lost and it starts a new log.
    fn lost_shard(&mut self, shard: ShardId) {
        self.steps.retain(|(of, _), _| *of != shard);
        self.of_lost_logs.extend(self.applied.keys().filter(|(_, of, _)| *of == shard));
    }
}

impl Logs {
    /// Returns a violation if the replica does `what` while it is still installing a snapshot.
    fn during_install(&self, key: ReplicaKey, what: fmt::Arguments) -> Found {
        let index = self.installing.get(&key)?;
        let (node, shard, replica) = key;
        let message =
            format!("{shard}: {replica} on node{node} {what} before its snapshot of index {index} is installed");
        Some((Invariant::Applied, message))
    }

    /// Describes a replica that has applied less than another replica of its shard, if any. Replicas that were lost
    /// with their data directory are ignored.
    pub fn laggard(&self, shards: &Shards) -> Option<String> {
        let mut applied = BTreeMap::new();
        for ((node, shard, replica), index) in &self.applied {
            applied.insert((*shard, *replica), (*node, *index));
        }
        shards.iter().find_map(|shard| {
            let member = |peer: &Peer| applied.get(&(shard.id, peer.replica)).copied();
            let peers = || shard.peers.iter().filter(|peer| !shards.is_lost(shard, peer));
            let most = peers().filter_map(member).map(|(_, index)| index).max()?;
            let behind = |peer: &&Peer| member(peer).is_none_or(|(_, index)| index < most);
            let peer = peers().find(behind)?;
            let applied = member(peer).map_or("nothing".into(), |(_, index)| format!("up to index {index}"));
            let (replica, store, shard) = (peer.replica, peer.store, shard.id);
            Some(format!("{replica} of {shard} on {store} has applied {applied}, and another one up to {most}"))
        })
    }

    /// Checks that a replica's applied index only grows within an incarnation.
    fn advances(&mut self, key: ReplicaKey, index: u64) -> Found {
        let before = self.applied.insert(key, index)?;
        let (node, shard, replica) = key;
        (index <= before).then(|| {
            let message = format!("{shard}: {replica} on node{node} applied index {index} after index {before}");
            (Invariant::Applied, message)
        })
    }

    /// Checks that all replicas have the same state at the same index.
    fn stands(&mut self, index: u64, now: Step) -> Found {
        let key = now.reported_by;
        let committed_term = || self.steps.get(&(key.1, index)).and_then(|(known, _)| known.term);
        if now.term.is_some() && self.recovering.contains(&key) && now.term != committed_term() {
            self.of_lost_logs.insert(key);
        }
        if self.of_lost_logs.contains(&key) {
            return None;
        }
        let (known, reports) = self.steps.entry((key.1, index)).or_insert((now, Vec::new()));
        reports.push(now);
        let found = known.contradiction(&now);
        let described = found.map(|(invariant, what)| {
            let (shard, first, second) = (key.1, name(known.reported_by), name(key));
            (invariant, format!("{shard}: {first} and {second} differ after index {index}: {what}"))
        });
        known.term = known.term.or(now.term);
        known.data = known.data.or(now.data);
        self.disputes.extend(described.iter().map(|(_, message)| (message.clone(), (key.1, index))));
        described
    }

    /// If `message` says that replicas differ, prefixes it with the diverged replica and the first key that differs.
    pub fn blame(&self, message: &mut String, keys: &Keys) {
        let Some(&(shard, index)) = self.disputes.get(message) else { return };
        let Some((_, reports)) = self.steps.get(&(shard, index)) else { return };
        let by_rolling = sides(reports, |step| Some(step.rolling));
        let sides = if by_rolling.len() > 1 { by_rolling } else { sides(reports, |step| step.data) };
        let [most, next, ..] = &sides[..] else { return };
        let names = |side: &[Step]| show::list(side.iter().map(|step| name(step.reported_by)));
        let verdict = match most.len() > next.len() {
            true if next.len() == 1 => format!("{} is the odd replica, against {}", names(next), names(most)),
            true => format!("{} are the odd replicas, against {}", names(next), names(most)),
            false => format!("as many replicas agree with {} as with {}", names(most), names(next)),
        };
        let applier = |side: &[Step]| side.iter().find(|step| step.term.is_some()).map(|step| step.reported_by.2);
        let key = applier(most).zip(applier(next)).and_then(|pair| keys.first_difference(shard, index, pair.into()));
        let key = key.map_or(String::new(), |key| format!(", first at key {}", show::bytes(key)));
        *message = format!("{verdict}{key}. {message}");
    }
}

fn name((node, _, replica): ReplicaKey) -> String {
    format!("{replica} on node{node}")
}

/// Groups the reports by `state`, largest group first. A group has at most one report from each replica.
fn sides(reports: &[Step], state: impl Fn(&Step) -> Option<u64>) -> Vec<Vec<Step>> {
    let mut sides: BTreeMap<u64, BTreeMap<ReplicaKey, Step>> = BTreeMap::new();
    for (state, step) in reports.iter().filter_map(|step| Some((state(step)?, step))) {
        sides.entry(state).or_default().entry(step.reported_by).or_insert(*step);
    }
    let mut sides: Vec<Vec<_>> = sides.into_values().map(|side| side.into_values().collect()).collect();
    sides.sort_by_key(|side| std::cmp::Reverse(side.len()));
    sides
}

impl Step {
    fn contradiction(&self, now: &Step) -> Option<(Invariant, String)> {
        let differ = |a: Option<u64>, b: Option<u64>| a.zip(b).filter(|(a, b)| a != b);
        if let Some((first, second)) = differ(self.term, now.term) {
            return Some((
                Invariant::LogMatching,
                format!("its entry has term {first} on one and term {second} on the other"),
            ));
        }
        if self.rolling != now.rolling {
            let what = "they did not apply the same entries up to there: an entry was repeated, skipped or different";
            return Some((Invariant::Applied, what.into()));
        }
        differ(self.data, now.data)?;
        Some((Invariant::Applied, "they applied the same entries, but their data differ".into()))
    }
}

#[cfg(test)]
mod tests {
    use matrixkv::types::{Epoch, KeyRange, ReplicaId};

    use super::*;
    use crate::check::{fixtures::*, online::tests::Rig};

    fn applied(replica: u64, index: u64, term: u64, rolling_hash: u64, data_hash: u64) -> TraceEvent {
        TraceEvent::EntryApplied { shard: SHARD, replica: ReplicaId(replica), index, term, rolling_hash, data_hash }
    }

    fn invariant(found: Found) -> Option<Invariant> {
        found.map(|(invariant, _)| invariant)
    }

    #[test]
    fn replicas_that_agree_are_fine() {
        let mut logs = Rig::<Logs>::default();
        for node in 0..3 {
            assert!(logs.on_event(node, &opened(SHARD, node as u64, 5, 50)).is_none());
            assert!(logs.on_event(node, &applied(node as u64, 6, 1, 60, 600)).is_none());
            assert!(logs.on_event(node, &applied(node as u64, 8, 2, 80, 800)).is_none());
        }
    }

    #[test]
    fn a_different_term_breaks_log_matching_and_a_different_hash_breaks_applied() {
        let mut logs = Rig::<Logs>::default();
        logs.on_event(0, &applied(1, 6, 1, 60, 600));
        assert_eq!(invariant(logs.on_event(1, &applied(2, 6, 2, 60, 600))), Some(Invariant::LogMatching));
        assert_eq!(invariant(logs.on_event(2, &applied(3, 6, 1, 61, 600))), Some(Invariant::Applied));
        assert_eq!(invariant(logs.on_event(3, &applied(4, 6, 1, 60, 601))), Some(Invariant::Applied));
    }

    #[test]
    fn only_the_source_of_a_recovery_may_apply_an_entry_that_was_replaced() {
        let after_recovery_on = |node, entry: TraceEvent| {
            let (mut logs, range, epoch) = (Rig::<Logs>::default(), KeyRange::all(), Epoch::FIRST);
            logs.on_event(0, &applied(1, 6, 2, 60, 600));
            logs.on_event(1, &described(shard(1, "", "", 1, 1, &[2])));
            logs.on_event(node, &TraceEvent::RecoveryForced { range, epoch });
            invariant(logs.on_event(1, &entry))
        };
        assert_eq!(after_recovery_on(1, applied(2, 6, 1, 61, 601)), None);
        assert_eq!(after_recovery_on(2, applied(2, 6, 1, 61, 601)), Some(Invariant::LogMatching));
        assert_eq!(after_recovery_on(1, applied(2, 6, 2, 60, 601)), Some(Invariant::Applied));
    }

    #[test]
    fn the_odd_replica_is_the_one_against_the_majority_even_if_it_reports_first() {
        let mut logs = Rig::<Logs>::default();
        logs.on_event(0, &applied(1, 6, 1, 60, 601));
        let (_, mut message) = logs.on_event(1, &applied(2, 6, 1, 60, 600)).unwrap();
        logs.on_event(2, &applied(3, 6, 1, 60, 600));
        logs.check.blame(&mut message, &Keys::default());
        assert!(message.starts_with("replica-1 on node0 is the odd replica, against replica-2"), "{message}");
    }

    #[test]
    fn an_index_is_applied_once_per_incarnation() {
        let mut logs = Rig::<Logs>::default();
        logs.on_event(0, &opened(SHARD, 1, 5, 50));
        logs.on_event(0, &applied(1, 6, 1, 60, 600));
        assert_eq!(invariant(logs.on_event(0, &applied(1, 6, 1, 60, 600))), Some(Invariant::Applied));
        logs.started(0);
        assert!(logs.on_event(0, &opened(SHARD, 1, 5, 50)).is_none(), "what was not synced may be applied again");
        assert!(logs.on_event(0, &applied(1, 6, 1, 60, 600)).is_none());
    }

    #[test]
    fn a_disk_that_lies_about_its_index_is_seen() {
        let mut logs = Rig::<Logs>::default();
        logs.on_event(0, &applied(1, 6, 1, 60, 600));
        logs.on_event(0, &applied(1, 7, 1, 70, 700));
        assert_eq!(invariant(logs.on_event(0, &opened(SHARD, 1, 6, 70))), Some(Invariant::Applied));
    }

    #[test]
    fn an_installation_ends_before_anything_else() {
        let installing = |index| TraceEvent::InstallingSnapshot { shard: SHARD, replica: ReplicaId(1), index };
        let mut logs = Rig::<Logs>::default();
        assert_eq!(logs.on_event(0, &opened(SHARD, 1, 5, 0)), None);
        assert_eq!(logs.on_event(0, &installing(9)), None);
        logs.started(0);
        assert_eq!(logs.on_event(0, &opened(SHARD, 1, 5, 0)), None);
        assert!(logs.on_event(0, &applied(1, 6, 1, 6, 6)).is_some(), "it goes on with half its rows");
        assert!(logs.on_event(0, &installing(12)).is_some(), "the earlier one is forgotten");
        logs.started(0);
        assert_eq!(
            logs.on_event(0, &opened(SHARD, 1, 12, 1)),
            None,
            "the node died before reporting the finished install"
        );
        assert_eq!(logs.on_event(0, &applied(1, 13, 1, 13, 13)), None);
    }
}

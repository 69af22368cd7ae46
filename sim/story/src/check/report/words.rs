//! Describes trace events in words. All replicas report each change of a shard, and only the first report is shown.

use std::collections::BTreeMap;

use matrixkv::types::{DecisionKind, DiskEvent, Peer, PeerRole, Shard, ShardId, TraceEvent};

use super::events::What;
use crate::show;

/// The newest descriptor of each shard, as of the last event.
#[derive(Default)]
pub(super) struct Known(BTreeMap<ShardId, Shard>);

impl Known {
    /// Describes an event, with ids as their types print them. Returns `None` if the event adds nothing to the story.
    pub(super) fn describe(&mut self, what: &What) -> Option<String> {
        match what {
            What::World(text) => Some(text.clone()),
            What::Node(_, TraceEvent::Decision(DecisionKind::OperatorEnd, text)) if text.ends_with("operator done") => {
                None
            }
            What::Node(node, TraceEvent::Decision(_, text)) => Some(format!("Prophet on node{node}: {text}")),
            What::Node(node, event) => self.describe_event(event).map(|text| format!("node{node}: {text}")),
        }
    }

    fn describe_event(&mut self, event: &TraceEvent) -> Option<String> {
        let text = match event {
            TraceEvent::DescriptorChanged { shard, .. } => return self.learn(shard),
            TraceEvent::Split { left, right, .. } => {
                let is_news = self.learn(left).is_some() | self.learn(right).is_some();
                let (stays, goes) = (show::range(&left.range), show::range(&right.range));
                return is_news.then(|| format!("{} splits and keeps {stays}; {} has {goes}", left.id, right.id));
            }
            TraceEvent::ShardFrozen { replica, shard } => format!("{replica} of {} is frozen", shard.id),
            TraceEvent::ShardMerging { shard, right } => format!("{shard} waits for the keys of {}", right.id),
            TraceEvent::Merged { left, right, .. } => {
                self.learn(left)?;
                format!("{} absorbs {} and has {}", left.id, right.id, show::range(&left.range))
            }
            TraceEvent::RangeDeleted { shard, replica, index, range, .. } => {
                format!("{replica} of {shard} deletes {} at index {index}", show::range(range))
            }
            TraceEvent::ReplicaOpened { shard, replica, index, .. } => {
                format!("opens {replica} of {shard}, applied up to index {index}")
            }
            TraceEvent::Voted { shard, replica, term, vote } if vote.is_none() => {
                format!("{replica} of {shard} enters term {term}")
            }
            TraceEvent::Voted { shard, replica, term, vote } => {
                format!("{replica} of {shard} votes for {vote} in term {term}")
            }
            TraceEvent::BecameLeader { shard, replica, term } => format!("{replica} leads {shard} in term {term}"),
            TraceEvent::TransferringLeader { shard, replica, to } => {
                format!("{replica} begins to hand {shard} over to {to}")
            }
            TraceEvent::SteppedDown { shard, replica, term } => {
                format!("{replica} stops leading {shard} in term {term}, as no majority answers it")
            }
            TraceEvent::InstallingSnapshot { shard, replica, index } => {
                format!("{replica} of {shard} begins to install a snapshot of index {index}")
            }
            TraceEvent::SnapshotInstalled { shard, replica, index, .. } => {
                format!("{replica} of {shard} has installed a snapshot of index {index}")
            }
            TraceEvent::ReplicaDestroyed { shard, replica } => format!("{replica} of {shard} is destroyed"),
            TraceEvent::Quarantined { shard, replica, reason } => {
                format!("{replica} of {shard} is quarantined: {reason}")
            }
            TraceEvent::Disk(DiskEvent::Failed(reason)) => format!("the disk failed: {reason}"),
            TraceEvent::Disk(DiskEvent::ValueLost(key)) => format!("takes the value of \"{key}\" for lost"),
            TraceEvent::Disk(DiskEvent::FlushStarted(file)) => format!("a flush to {file} begins"),
            TraceEvent::Disk(DiskEvent::Flushed(file)) => format!("the flush to {file} ends"),
            TraceEvent::Disk(DiskEvent::CommitBypassedWal(file)) => {
                format!("a commit flushes all rows to {file} at once")
            }
            TraceEvent::OrphanedRangeKept { range } => format!("keeps its rows of {}", show::range(range)),
            TraceEvent::RecoveryForced { range, .. } => format!("{} go on without their majority", show::range(range)),
            TraceEvent::UserListApplied { hash } => format!("knows the list of users {hash:016x}"),
            event => format!("{event:?}"),
        };
        Some(text)
    }

    /// Records the descriptor `shard` and describes what has changed, or returns `None` if it is not newer.
    fn learn(&mut self, shard: &Shard) -> Option<String> {
        let Some(before) = self.0.insert(shard.id, shard.clone()) else { return Some(show::shard(shard)) };
        if !before.epoch.is_older_than(shard.epoch) {
            self.0.insert(shard.id, before);
            return None;
        }
        let changes = shard.peers.iter().filter_map(|peer| gained(&before, peer));
        let lost = before.peers.iter().filter(|peer| shard.peer(peer.replica).is_none());
        let lost = lost.map(|Peer { replica, store, .. }| format!("loses {replica} on {store}"));
        Some(format!("{} {}", shard.id, show::list(changes.chain(lost))))
    }
}

fn gained(before: &Shard, Peer { replica, store, role }: &Peer) -> Option<String> {
    let is_voter = *role == PeerRole::Voter;
    match before.peer(*replica) {
        None if is_voter => Some(format!("gets {replica} on {store}")),
        None => Some(format!("gets the learner {replica} on {store}")),
        Some(peer) if peer.role != *role && is_voter => Some(format!("has {replica} on {store} as a voter now")),
        Some(_) => None,
    }
}

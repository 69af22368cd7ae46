//! Moments: points in the protocol, recognized from trace events, that a fault can wait for.

use std::{cmp::Ordering, sync::Mutex};

use futures_channel::oneshot;
use matrixkv::types::{RowChangeCause, Shard, ShardId, TraceEvent};
use serde::{Deserialize, Serialize};

use super::{ClusterModel, lock};

/// The faults that wait for a moment.
#[derive(Default)]
pub struct Triggers(Mutex<Vec<(Moment, oneshot::Sender<usize>)>>);

impl Triggers {
    /// Waits for the next occurrence of `moment`, and returns the node on which it happens. Returns `None` if the run
    /// ends first.
    pub async fn next_moment(&self, moment: Moment) -> Option<usize> {
        let (sender, receiver) = oneshot::channel();
        lock(&self.0).push((moment, sender));
        receiver.await.ok()
    }

    /// Wakes the faults that wait for the moment of `fact`. `model` must not include `fact` yet.
    pub(super) fn on_event(&self, node: usize, event: &TraceEvent, model: &ClusterModel) {
        let Some(now) = Moment::of(event, |shard| model.shards.newest(shard)) else { return };
        self.wake(now, node);
        if let (Moment::ReceivingMore, TraceEvent::ChunkStaged { shard, .. }) = (now, event)
            && !model.shards.is_absorbed(*shard)
            && let Some(sender) = model.terms.highest().get(shard)
        {
            self.wake(Moment::Sending, sender.node);
        }
    }

    pub(super) fn release(&self) {
        lock(&self.0).clear();
    }

    fn wake(&self, now: Moment, node: usize) {
        for (_, waiting) in lock(&self.0).extract_if(.., |(moment, _)| *moment == now) {
            // The fault has stopped waiting if all faults were healed in the meantime.
            let _ = waiting.send(node);
        }
    }
}

/// A point in the protocol that is recognized from a trace event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
pub enum Moment {
    /// A leader has proposed a split.
    #[strum(to_string = "a split is proposed")]
    Proposed,
    /// The first replica, which is its leader's, has applied a split.
    #[strum(to_string = "a split is applied")]
    Applied,
    /// A replica has put the first part of a snapshot aside. A small one has no other part.
    #[strum(to_string = "a snapshot begins to arrive")]
    Receiving,
    /// A replica has all of a snapshot, and begins to put it in the place of what it had.
    #[strum(to_string = "a snapshot begins to replace data")]
    Installing,
    /// A replica's vote is about to be committed.
    #[strum(to_string = "a vote is being written")]
    Voting,
    /// A replica's vote is durable, and on its way.
    #[strum(to_string = "a vote is on disk")]
    Voted,
    /// A leader begins to hand its leadership over.
    #[strum(to_string = "a leader begins to hand over")]
    Transferring,
    /// The first replica has applied a membership change that adds a voter.
    #[strum(to_string = "a learner becomes a voter")]
    Promoted,
    /// The first replica has applied a membership change that removes a voter.
    #[strum(to_string = "a voter is removed")]
    Removed,
    /// A replica has put a later part of a snapshot aside. Such a snapshot takes several turns to install.
    #[strum(to_string = "a later part of a snapshot arrives")]
    ReceivingMore,
    /// A replica has applied a transaction's lock on a key. Plans know this moment by its released name, `held`.
    #[strum(to_string = "a key is held")]
    Held,
    /// A replica has applied a transaction's write. The first one comes with the decision, or soon after it.
    #[strum(to_string = "a transaction writes a key")]
    Settled,
    /// A replica has applied the command that freezes its shard for a merge.
    #[strum(to_string = "a shard is frozen")]
    Frozen,
    /// A store begins to destroy the old owners of the keys that a shard absorbs.
    #[strum(to_string = "a store clears the keys of a merge")]
    Absorbing,
    /// The first replica has applied a merge.
    #[strum(to_string = "a merge is applied")]
    Merged,
    /// A later part of a snapshot has arrived. The moment comes at the leader of that shard, which sends the snapshot.
    #[strum(to_string = "a leader has sent a part of a snapshot")]
    Sending,
}

impl Moment {
    /// Returns the moment that `fact` marks, if any. A change of a shard counts when the first replica applies it.
    /// `newest` returns the descriptor of a shard before this event.
    fn of<'a>(event: &TraceEvent, newest: impl Fn(ShardId) -> Option<&'a Shard>) -> Option<Moment> {
        match event {
            TraceEvent::SplitProposed { .. } => Some(Moment::Proposed),
            TraceEvent::ChunkStaged { chunk: 0, .. } => Some(Moment::Receiving),
            TraceEvent::ChunkStaged { .. } => Some(Moment::ReceivingMore),
            TraceEvent::InstallingSnapshot { .. } => Some(Moment::Installing),
            TraceEvent::RowChanged { change, .. } if change.is_locked && change.cause != RowChangeCause::Merge => {
                Some(Moment::Held)
            }
            TraceEvent::RowChanged { change, .. } if matches!(change.cause, RowChangeCause::Transaction { .. }) => {
                Some(Moment::Settled)
            }
            TraceEvent::VoteAboutToPersist { .. } => Some(Moment::Voting),
            TraceEvent::TransferringLeader { .. } => Some(Moment::Transferring),
            TraceEvent::Voted { vote, .. } if !vote.is_none() => Some(Moment::Voted),
            TraceEvent::Split { right, .. } if newest(right.id).is_none() => Some(Moment::Applied),
            TraceEvent::ShardFrozen { .. } => Some(Moment::Frozen),
            TraceEvent::ShardMerging { .. } => Some(Moment::Absorbing),
            TraceEvent::Merged { right, .. } if newest(right.id).is_some() => Some(Moment::Merged),
            TraceEvent::DescriptorChanged { shard, .. } => {
                let before = newest(shard.id).filter(|before| before.epoch.is_older_than(shard.epoch))?;
                match shard.voters().count().cmp(&before.voters().count()) {
                    Ordering::Greater => Some(Moment::Promoted),
                    Ordering::Less => Some(Moment::Removed),
                    Ordering::Equal => None,
                }
            }
            _ => None,
        }
    }
}

//! Carries the messages with which raft groups confirm leadership for linearizable reads. Each ready cycle batches the
//! confirmations of all shards into one message per destination store.

use std::collections::BTreeMap;

use super::{Send, Store};
use crate::{
    threshold::{Threshold, threshold},
    types::StoreId,
    wire::{LeadershipCheckKind, LeadershipCheckMessage},
};

/// The maximum number of read confirmations (leadership checks for linearizable reads) per message, chosen so that a
/// message fits the smallest frame size.
const CONFIRMATIONS_PER_MESSAGE: Threshold<usize> = threshold!("confirmations", 512);

/// The leadership confirmations for linearizable reads that the next ready cycle processes or sends.
#[derive(Default)]
pub(super) struct ReadConfirmationQueues {
    incoming: Vec<(StoreId, LeadershipCheckMessage)>,
    pub outgoing: BTreeMap<StoreId, Vec<LeadershipCheckMessage>>,
}

impl ReadConfirmationQueues {
    pub fn is_empty(&self) -> bool {
        self.incoming.is_empty() && self.outgoing.is_empty()
    }
}

impl Store {
    /// Queues the leadership confirmations for linearizable reads that arrived from `store`. The next ready cycle
    /// processes them only after it has proposed the removal of expired keys. Otherwise a confirmed read could return
    /// an expired key.
    pub(super) fn queue_leadership_confirmations(
        &mut self,
        store: StoreId,
        confirmations: Vec<LeadershipCheckMessage>,
    ) {
        self.record_contact(store);
        for LeadershipCheckMessage { shard, .. } in &confirmations {
            if self.replicas.get(*shard).is_some_and(|replica| replica.ttl.has_ttl_clock()) {
                self.cx.dirty_shards.insert(*shard);
            }
        }
        self.peers
            .read_confirmations
            .incoming
            .extend(confirmations.into_iter().map(|confirmation| (store, confirmation)));
    }

    /// Responds to the queued confirmation requests, and passes the queued responses to their raft groups.
    /// Confirmations for inactive replicas are dropped.
    pub(super) fn process_leadership_confirmations(&mut self) {
        for (store, confirmation) in std::mem::take(&mut self.peers.read_confirmations.incoming) {
            let shard = confirmation.shard;
            let Some(group) = self.replicas.active(shard).filter(|group| group.replica() == confirmation.to) else {
                continue;
            };
            if confirmation.kind == LeadershipCheckKind::Request {
                let response = group.handle_read_confirmation_request(&confirmation, || {
                    self.replicas[shard].ttl_clock_for_followers(self.cx.now)
                });
                self.peers.read_confirmations.outgoing.entry(store).or_default().push(response);
                continue;
            }
            let mut times = Vec::new();
            self.with_group(shard, |group| {
                group.handle_read_confirmation_response(&confirmation, |token, time| times.push((token, time)))
            });
            times.into_iter().for_each(|(token, time)| self.cx.pending_requests.set_leader_clock_millis(token, time));
            self.cx.dirty_shards.insert(shard);
        }
    }

    /// Sends the queued requests and responses that confirm leadership for linearizable reads. Call this after the
    /// ready cycle's raft appends have been queued, so that a follower has the entries up to a read index by the time
    /// it receives that index.
    pub(super) fn send_leadership_confirmations(&mut self) {
        for (to, mut confirmations) in std::mem::take(&mut self.peers.read_confirmations.outgoing) {
            while !confirmations.is_empty() {
                let rest = confirmations.split_off(confirmations.len().min(CONFIRMATIONS_PER_MESSAGE.get()));
                let confirmations = std::mem::replace(&mut confirmations, rest);
                self.cx.pending_output.send_before_commit.push(Send::LeadershipConfirmations { to, confirmations });
            }
        }
    }
}

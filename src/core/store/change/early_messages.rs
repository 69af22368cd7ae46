//! Buffers raft messages for replicas that do not exist yet.
//!
//! Invariants:
//! - memory is bounded by limits on the number of replicas, the messages per replica, and the size of a message (test
//!   `memory_is_bounded`);
//! - the latest message of each sender and type is kept (test `keeps_latest_message_per_sender_and_type`);
//! - a dropped message only costs time, because its sender retries (simulator check `Converged`).

use std::collections::BTreeMap;

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

use crate::{
    threshold::{Threshold, threshold},
    types::ShardId,
    wire::RaftMessage,
};

/// The maximum number of messages buffered for one replica.
const EARLY_MESSAGES_PER_REPLICA_MAX: Threshold<usize> = threshold!("early-messages", 8);
/// Raft messages that arrive before their replica exists on this store are buffered. This is the maximum number of such
/// replicas for which messages are kept.
const REPLICAS_WITH_EARLY_MESSAGES_MAX: Threshold<usize> = threshold!("missing-replicas", 1024);
/// The maximum size of a buffered append, in bytes. A new leader's first append holds only an empty entry. Larger
/// appends are dropped and resent.
const BUFFERED_APPEND_BYTES_MAX: usize = 1 << 10;

/// Raft messages for replicas that do not exist yet, by shard.
#[derive(Default)]
pub struct EarlyMessages(BTreeMap<ShardId, Vec<RaftMessage>>);

/// Returns the type of a raft message, or `None` if it cannot be decoded.
pub fn message_type(message: &RaftMessage) -> Option<MessageType> {
    Message::parse_from_bytes(&message.message).ok().map(|inner| inner.get_msg_type())
}

/// Returns whether `message` is small enough to be a newly elected leader's first `MsgAppend`, which holds only an
/// empty entry.
pub fn could_be_first_append(message: &RaftMessage) -> bool {
    message.message.len() <= BUFFERED_APPEND_BYTES_MAX
}

impl EarlyMessages {
    /// Buffers a message, replacing any earlier one of the same sender and type.
    pub fn buffer(&mut self, message: RaftMessage) {
        if !self.0.contains_key(&message.shard) && self.0.len() >= REPLICAS_WITH_EARLY_MESSAGES_MAX.get() {
            self.0.pop_first();
        }
        let buffered = self.0.entry(message.shard).or_default();
        buffered.retain(|before| {
            before.from.replica != message.from.replica || message_type(before) != message_type(&message)
        });
        if buffered.len() < EARLY_MESSAGES_PER_REPLICA_MAX.get() {
            buffered.push(message);
        }
    }

    /// Removes and returns the buffered messages for `shard`.
    pub fn take(&mut self, shard: ShardId) -> Vec<RaftMessage> {
        self.0.remove(&shard).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, Peer, PeerRole, ReplicaId, StoreId};

    fn message(shard: u64, from: u64, kind: MessageType, term: u64) -> RaftMessage {
        let peer = |replica| Peer { replica: ReplicaId(replica), store: StoreId(replica), role: PeerRole::Voter };
        let inner = Message { msg_type: kind, term, ..Default::default() };
        let message = inner.write_to_bytes().unwrap().into();
        let shard = ShardId(shard);
        let epoch = Epoch::NONE;
        RaftMessage { shard, from: peer(from), to: peer(1), epoch, range: None, quiesce_index: None, message }
    }

    #[test]
    fn keeps_latest_message_per_sender_and_type() {
        let mut buffered = EarlyMessages::default();
        let vote = MessageType::MsgRequestVote;
        let append = MessageType::MsgAppend;
        let last = [message(7, 3, vote, 5), message(7, 2, append, 6), message(7, 2, vote, 6)];
        buffered.buffer(message(7, 2, vote, 5));
        last.iter().for_each(|message| buffered.buffer(message.clone()));
        assert!(buffered.take(ShardId(8)).is_empty());
        assert!(buffered.take(ShardId(7)) == last);
        assert!(buffered.take(ShardId(7)).is_empty());
    }

    #[test]
    fn memory_is_bounded() {
        let mut buffered = EarlyMessages::default();
        for shard in 0..2 * REPLICAS_WITH_EARLY_MESSAGES_MAX.get() as u64 {
            (0..2 * EARLY_MESSAGES_PER_REPLICA_MAX.get() as u64)
                .for_each(|from| buffered.buffer(message(shard, from, MessageType::MsgRequestVote, 5)));
        }
        assert_eq!(buffered.0.len(), REPLICAS_WITH_EARLY_MESSAGES_MAX.get());
        assert!(buffered.0.values().all(|messages| messages.len() == EARLY_MESSAGES_PER_REPLICA_MAX.get()));
    }
}

//! Input of a store. A raft message is for one replica id. An order of Prophet is for one `conf_ver`.

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::{Store, change::quarantine::contained_each, disk_space, peer_stores::Why};
use crate::{
    planted::{Bug, planted},
    raft::Group,
    shard::{Command, KvMachine},
    types::{PeerRole, Stale, StoreId},
    wire::{RaftMessage, ShardOrder, ShardStep, SnapshotChunk, SnapshotState},
};

impl Store {
    pub(super) fn step_raft(&mut self, message: RaftMessage) {
        let shard = message.shard;
        let Ok(inner) = Message::parse_from_carllerche_bytes(&message.message) else { return };
        // raft's snapshot message travels as the head of each chunk, and the group gets it when all rows are in place.
        let is_snapshot = inner.get_msg_type() == MessageType::MsgSnapshot;
        if !self.admit_message(&message) || self.replicas.is_installing(shard) || is_snapshot {
            return;
        }
        // The leader sends it again.
        if self.has_no_space_for_entries() && disk_space::brings_commands(&inner) {
            return;
        }
        self.with_group(shard, |group| group.step_decoded(&message, inner));
        self.touch(shard);
    }

    pub(super) fn step_chunk(&mut self, chunk: SnapshotChunk) {
        if !self.has_no_space_for_entries() && self.admit_message(&chunk.head) {
            self.take_chunk(chunk);
        } else if self.has_no_space_for_entries() || self.replicas.quarantined(chunk.head.shard).is_some() {
            // The sender need not wait for an answer.
            self.answer_chunk(&chunk, SnapshotState::Refused);
        }
    }

    pub(super) fn unreachable(&mut self, store: StoreId) {
        self.wake_shared_with(store, Why::Unreachable);
        let broken = contained_each(&mut self.replicas, |_, group| {
            let peer = group.machine().and_then(|machine| machine.shard().peer_on(store)).copied();
            if let Some(peer) = peer.filter(|_| group.leads()) {
                group.unreachable(peer.replica);
            }
        });
        self.quarantine_all(broken);
    }

    /// Voters whose leader is on that store ask for votes at once, instead of after an election time-out.
    pub(super) fn replace_leaders_on(&mut self, store: StoreId) {
        let broken = contained_each(&mut self.replicas, |shard, group| {
            if group.leader_is_gone(store) {
                self.dirty.insert(shard);
            }
        });
        self.quarantine_all(broken);
    }

    pub(super) fn hand_over(&mut self) {
        let broken = contained_each(&mut self.replicas, |shard, group| {
            group.hand_over();
            self.dirty.insert(shard);
        });
        self.quarantine_all(broken);
    }

    /// Where Prophet has orders, more follow soon.
    pub(super) fn follow_orders(&mut self, orders: Vec<ShardOrder>) {
        if !orders.is_empty() {
            self.busy_until = self.now + self.shard_heartbeat_interval() * 2;
        }
        orders.into_iter().for_each(|order| self.follow_order(order));
    }

    /// An order has no answer: the next heartbeat shows its effect.
    fn follow_order(&mut self, ShardOrder { shard, conf_ver, step }: ShardOrder) {
        let Some(group) = self.replicas.group(shard) else { return };
        let current = group.machine().map(|machine| machine.shard().epoch.conf_ver);
        let conf_ver = if planted(Bug::ObeyStale) { current.unwrap_or(conf_ver) } else { conf_ver };
        let Some(current) = current.filter(|current| *current == conf_ver) else {
            return self.note_stale(shard, Stale::Order);
        };
        if !group.leads() {
            return;
        }
        self.next_token += 1;
        let token = self.next_token;
        self.with_group(shard, |group| carry_out(group, token, current, step));
        self.touch(shard);
    }
}

fn carry_out(group: &mut Group<KvMachine>, token: u64, conf_ver: u64, step: ShardStep) {
    let caught_up = group.status().caught_up;
    match step {
        ShardStep::Put(peer) if peer.role == PeerRole::Voter && !caught_up.contains(&peer.replica) => {}
        ShardStep::Put(peer) => {
            let _ = group.propose(token, &Command::ChangePeer { conf_ver, peer });
        }
        // A leader cannot remove itself. The next leader gets the order.
        ShardStep::Remove(peer) if peer.replica == group.replica() => group.hand_over(),
        ShardStep::Remove(peer) => {
            let _ = group.propose(token, &Command::RemovePeer { conf_ver, replica: peer.replica });
        }
        ShardStep::Lead(peer) if caught_up.contains(&peer.replica) => group.transfer_if_steady(peer.replica),
        ShardStep::Lead(_) => {}
    }
}

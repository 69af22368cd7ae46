//! Adds members to Prophet's group: a node requests to join, becomes a learner, and is promoted once it has caught up.
//! [`super::removal`] removes members.
//!
//! A node that repeats its join request from the same data directory gets its old replica id back only while it is a
//! learner that has acknowledged nothing, since it cannot have voted then. A node with a new data directory and an
//! existing member's name replaces that member under a new id. The leader first waits until it has lost contact with
//! the old replica and removes it, so that the two never both vote.

use super::{
    MetaMachine, OutgoingMessage, PendingRequest, Prophet, ReplyTicket,
    access::JoinDecision,
    meta::{Command, outdated_build_error},
};
use crate::{
    Rejection,
    types::ReplicaId,
    wire::{JoinReply, JoinRequest, MemberInfo},
};

/// Maximum number of members in Prophet's group, far more than it needs. A limit is needed because any node may request
/// to join.
const PROPHET_MEMBERS_MAX: usize = 64;

impl Prophet {
    pub(super) fn handle_join(&mut self, ticket: ReplyTicket, request: JoinRequest) {
        let reply = match self.check_join(&request) {
            Some(reply) => reply,
            None => match self.propose_member(ticket, request.member) {
                Ok(()) => return,
                Err(Rejection(reason)) => JoinReply::RetryLater(reason),
            },
        };
        self.next_ready.send_before_commit.push(OutgoingMessage::JoinReply { ticket, reply });
    }

    /// Validates a join request. Returns the response to send, or `None` if the node can be added now.
    fn check_join(&mut self, JoinRequest { member, supported_cluster_version }: &JoinRequest) -> Option<JoinReply> {
        let Some(meta) = self.cluster_metadata().filter(|_| self.group.is_leader()) else {
            return Some(JoinReply::NotLeader(self.leader_peer_address()));
        };
        if self.is_migrating() {
            return Some(JoinReply::RetryLater("Prophet is migrating the metadata of an older release".into()));
        }
        if let Some(reason) = outdated_build_error(*supported_cluster_version, meta.version()) {
            return Some(JoinReply::Refused(reason));
        }
        if let Some(known) = meta.member_of(member.node) {
            return Some(if self.group.is_new_learner(known.id) {
                self.joined_reply(meta, known.id)
            } else {
                JoinReply::Refused(format!(
                    "{} was a member and lost its data; with an empty data folder it takes its old place. Keep the \
                     present one until all shards are served",
                    known.name
                ))
            });
        }
        if meta.is_data_dir_removed(member.node) {
            return Some(JoinReply::removed());
        }
        // Check access first. A joining node may replace the member that has its name, and an unauthorised node must
        // not be able to evict a member that way.
        match self.check_node_access(meta, member.node) {
            JoinDecision::Allowed => {}
            JoinDecision::RetryLater => {
                return Some(JoinReply::RetryLater("the cluster may be adding its first user".into()));
            }
            JoinDecision::Refused(reason) => return Some(JoinReply::Refused(reason)),
        }
        let members = meta.members();
        if let Some(known) = members.iter().find(|known| known.name == member.name) {
            return Some(self.replace_lost_member(known, &member.peer_address));
        }
        if let Some(known) = members.iter().find(|known| known.peer_address == member.peer_address) {
            return Some(JoinReply::Refused(format!(
                "the member {} is at {}; addresses are unique, and `matrixkv ctl prophet remove {}` removes one that is gone",
                known.name, known.peer_address, known.name
            )));
        }
        let is_full = members.len() >= PROPHET_MEMBERS_MAX;
        is_full.then(|| JoinReply::Refused(format!("Prophet has {PROPHET_MEMBERS_MAX} members, which is the maximum")))
    }

    fn propose_member(&mut self, ticket: ReplyTicket, member: MemberInfo) -> Result<(), Rejection> {
        if self.leader_state.get().reserved_ids().is_empty() {
            self.reserve_ids_if_needed();
            return Err("Prophet is allocating ids".into());
        }
        let member = MemberInfo { id: ReplicaId(self.leader_state.get().reserved_ids().start), voter: false, ..member };
        self.last_proposal_token += 1;
        self.group
            .propose(self.last_proposal_token, &Command::PutMember(member.clone()))
            .map_err(|error| Rejection(error.to_string()))?;
        self.leader_state.get_mut().allocate_ids(1);
        self.pending_requests.insert(self.last_proposal_token, PendingRequest::Join(ticket, member));
        Ok(())
    }

    pub(super) fn joined_reply(&self, meta: &MetaMachine, id: ReplicaId) -> JoinReply {
        JoinReply::Joined { cluster: meta.cluster_id(), id }
    }

    /// Promotes one caught-up learner per call, since raft-rs allows only one pending membership change.
    pub(super) fn promote_members(&mut self) {
        let caught_up = self.group.status().caught_up_replicas;
        let Some(meta) = self.cluster_metadata() else { return };
        let learner = meta.members().into_iter().find(|member| !member.voter && caught_up.contains(&member.id));
        if let Some(learner) = learner {
            self.propose(PendingRequest::InternalProposal, &Command::PutMember(MemberInfo { voter: true, ..learner }));
        }
    }

    pub(super) fn leader_rpc_address(&self) -> Option<String> {
        self.member(self.group.status().leader).map(|member| member.rpc_address.clone())
    }

    fn leader_peer_address(&self) -> Option<String> {
        self.member(self.group.status().leader).map(|member| member.peer_address.clone())
    }
}

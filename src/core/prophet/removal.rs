//! Removes members from Prophet's group, either at an administrator's request or because a member lost its data
//! directory and is being replaced. Also detects when a node has bootstrapped a second cluster by mistake.
//!
//! A member is removed only if the other voters form a healthy quorum without it. The member is notified immediately,
//! and again whenever it contacts a member that knows of the removal. Its node then rejoins, unless an administrator
//! removed it.

use std::time::Duration;

use super::{Command, MemberExitReason, OutgoingMessage, PendingRequest, Prophet, ProposalOutcome, Reply, ReplyTicket};
use crate::{
    Rejection,
    probe::probe,
    types::{ClusterId, ReplicaId},
    wire::{JoinReply, MemberInfo, ProphetReply},
};

/// Number of election timeouts that a member must be unresponsive before a new data directory with the same name may
/// replace it. One timeout is enough if the address is the same too.
const MEMBER_REPLACEMENT_ELECTION_TIMEOUTS: u32 = 3;
/// Number of election timeouts after which a new leader has had a response from every running member.
const LEADER_WARMUP_ELECTION_TIMEOUTS: u32 = 2;

/// The number of stores that a cluster must have had at some point to count as established. This decides what a Prophet
/// member does when another cluster sends it raft messages as if it belonged to that cluster:
/// - in an established cluster, the member keeps running;
/// - in a smaller cluster, which was probably bootstrapped by mistake, the member exits. Such a cluster has no quorum
///   without its first node, so it then stops as a whole.
#[doc(hidden)]
pub const ESTABLISHED_CLUSTER_STORES_MIN: usize = 3;

impl Prophet {
    /// Removes a member at an administrator's request. Returns `None` if the response is deferred until the proposal
    /// completes.
    pub(super) fn remove_member(&mut self, ticket: ReplyTicket, id: ReplicaId) -> Option<ProphetReply> {
        let Some(member) = self.cluster_metadata().and_then(|meta| meta.member(id)).cloned() else {
            return Some(ProphetReply::Refused(format!("Prophet has no member {}", id.0)));
        };
        if !self.group.may_remove(id) {
            let reason =
                format!("without {}, too few members of Prophet are in touch: it would lose its quorum", member.name);
            let is_warmed_up = self.now.since(self.leader_state.view().leader_since)
                > self.election_timeout() * LEADER_WARMUP_ELECTION_TIMEOUTS;
            return Some(if is_warmed_up { ProphetReply::Refused(reason) } else { ProphetReply::RetryLater(reason) });
        }
        if id == self.group.replica() {
            probe!(Membership, "Prophet's leader is to be removed and hands over first");
            self.group.transfer_to_best_voter();
            return Some(ProphetReply::RetryLater(format!(
                "{} leads Prophet, and hands its leadership over first",
                member.name
            )));
        }
        let reason = format!("removing {} from Prophet: an administrator asked for it", member.name);
        self.propose_removal(Some(ticket), member, reason).err().map(|reason| ProphetReply::RetryLater(reason.0))
    }

    /// Handles a request to join Prophet from the node at `peer_address`, which has the same name as the existing
    /// member `known` but a new data directory. Proposes to remove `known` once it has been unresponsive for long
    /// enough.
    pub(super) fn replace_lost_member(&mut self, known: &MemberInfo, peer_address: &str) -> JoinReply {
        let silent = self.group.status().unresponsive_replicas;
        let silence = silent.iter().find(|(id, _)| *id == known.id).map_or(Duration::ZERO, |(_, silence)| *silence);
        // If the joining node listens on the old member's address, the old member cannot just be slow: it is no longer
        // reachable there. Then one election timeout of silence is enough to replace it.
        let lost_after = if peer_address == known.peer_address { 1 } else { MEMBER_REPLACEMENT_ELECTION_TIMEOUTS };
        if silence < self.election_timeout() * lost_after || !self.group.may_remove(known.id) {
            return JoinReply::RetryLater(format!(
                "the member {} has another data folder and answered lately; names are unique, and a new folder takes \
                 its place only once it is silent",
                known.name
            ));
        }
        let reason = format!("removing {} from Prophet: it has returned with a new data directory", known.name);
        probe!(Membership, "a new data folder takes the place of a member of Prophet");
        let removed = self.propose_removal(None, known.clone(), reason);
        JoinReply::RetryLater(
            removed.map_or_else(|reason| reason.0, |()| "the old member with this name is being removed".into()),
        )
    }

    /// Handles a notice from another member that `replica` was removed. A leader ignores the notice, because a member
    /// is never removed while it leads. A deposed leader that has not noticed yet will step down, contact the other
    /// members, and be notified again.
    pub(super) fn handle_removal_notice(&mut self, replica: ReplicaId, exit_reason: MemberExitReason) {
        if replica == self.group.replica() && !self.group.is_leader() {
            self.exit_reason = Some(exit_reason);
        }
    }

    /// Returns how the member `id` left the group, if the local metadata records its removal.
    pub(super) fn exit_reason_of(&self, id: ReplicaId) -> Option<MemberExitReason> {
        let meta = self.cluster_metadata()?;
        Some(if meta.is_data_dir_removed(meta.removed_member(id)?.node) {
            MemberExitReason::Removed
        } else {
            MemberExitReason::Replaced
        })
    }

    /// Notifies the former member `id` that it was removed or replaced.
    pub(super) fn notify_removed_member(&mut self, address: String, id: ReplicaId) {
        self.next_ready.send_before_commit.push(match self.exit_reason_of(id) {
            Some(MemberExitReason::Replaced) => OutgoingMessage::MemberReplacedNotice { address, id },
            _ => OutgoingMessage::MemberRemovedNotice { address, id },
        });
    }

    fn propose_removal(
        &mut self,
        ticket: Option<ReplyTicket>,
        member: MemberInfo,
        reason: String,
    ) -> Result<(), Rejection> {
        // There is a ticket only if an administrator requested the removal, and only such a removal is permanent.
        // Without a ticket, Prophet is replacing the member on its own, and the member's data directory may rejoin
        // later.
        let may_return = ticket.is_none();
        let command = if may_return { Command::ReplaceMember(member.id) } else { Command::RemoveMember(member.id) };
        if !self.propose(PendingRequest::RemoveMember(ticket, member), &command) {
            return Err("Prophet cannot accept a membership change right now".into());
        }
        self.record_decision(reason);
        Ok(())
    }

    pub(super) fn on_removal_outcome(&mut self, member: MemberInfo, outcome: ProposalOutcome<Reply>) -> ProphetReply {
        match outcome {
            ProposalOutcome::Applied(Reply::MemberChangeResult { changed: true }) => {
                probe!(Membership, self.group.voters().len() >= 4, "a member is removed from a Prophet of five");
                self.notify_removed_member(member.peer_address, member.id);
                ProphetReply::Accepted
            }
            ProposalOutcome::Applied(_) => {
                ProphetReply::Refused(format!("{} is not a member of Prophet, or is its only voter", member.name))
            }
            ProposalOutcome::Refused(reason) => ProphetReply::RetryLater(reason.to_string()),
            ProposalOutcome::Unknown => ProphetReply::OutcomeUnknown("Prophet's leadership changed meanwhile".into()),
        }
    }

    fn election_timeout(&self) -> Duration {
        self.config.raft_group.tick * self.config.raft_group.election_ticks as u32
    }

    /// Handles a message from the cluster `other`, which has a member at this node's address. That suggests that this
    /// node belongs to `other`, lost its data directory, and bootstrapped or joined a second cluster instead of
    /// rejoining, so the member stops. An established cluster ignores the message, since the sender is more likely a
    /// leftover of an earlier cluster at the same addresses.
    pub(super) fn handle_foreign_cluster(&mut self, other: ClusterId) {
        let Some(meta) = self.cluster_metadata() else { return };
        let is_other = !other.is_none() && other != meta.cluster_id();
        if is_other && meta.stores().len() < ESTABLISHED_CLUSTER_STORES_MIN {
            self.exit_reason = Some(MemberExitReason::BootstrappedSecondCluster(other));
        }
    }
}

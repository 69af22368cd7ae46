//! Linearizable reads of users and settings.
//!
//! A deposed leader would return stale data, which could resurrect a removed user. The leader therefore confirms its
//! leadership with a quorum first, unless the requester's copy already matches.

use super::{PendingRequest, Prophet, ReplyTicket};
use crate::{
    probe::probe,
    raft::ReplicaStatus,
    types::{NodeToken, TraceEvent, User},
    wire::{ProphetReply, ProphetRequest},
};

/// A read of users or settings that is waiting for a quorum to confirm the leadership.
#[derive(Clone, Copy)]
pub(super) enum PolicyQuery {
    Settings,
    Users,
    /// A node's read of the users, the cluster settings and the draining stores, all at once. The token identifies that
    /// node's data directory, which must belong to an active store.
    FullPolicy(NodeToken),
}

impl Prophet {
    /// Handles a read of users or settings. Returns `None` if the response is deferred until a quorum confirms the
    /// leadership.
    pub(super) fn handle_policy_read(
        &mut self,
        ticket: ReplyTicket,
        node: NodeToken,
        request: &ProphetRequest,
    ) -> Option<ProphetReply> {
        let meta = self.cluster_metadata().expect("a leader that serves requests has metadata");
        let query = match *request {
            ProphetRequest::Users { known } if known == Some(User::hash_all(meta.users())) => {
                return Some(ProphetReply::Users(None));
            }
            ProphetRequest::Policy { known } if known == meta.next_id() => return Some(ProphetReply::Policy(None)),
            ProphetRequest::Users { .. } => PolicyQuery::Users,
            ProphetRequest::Policy { .. } => PolicyQuery::FullPolicy(node),
            _ => PolicyQuery::Settings,
        };
        probe!(
            Prophet,
            !self.group.has_applied_own_term(),
            "a new leader of Prophet is asked for the users before it has applied its log"
        );
        let is_accepted = self.start_read_index(PendingRequest::PolicyRead(ticket, query));
        (!is_accepted).then(|| ProphetReply::NotLeader(self.leader_rpc_address()))
    }

    /// Builds the response to a read of users or settings, after a quorum has confirmed the leadership.
    pub(super) fn policy_reply(&mut self, query: PolicyQuery) -> ProphetReply {
        let meta = self.cluster_metadata().expect("a leader has metadata");
        let reply = match query {
            PolicyQuery::Settings => return ProphetReply::Settings(Box::new(meta.settings().clone())),
            PolicyQuery::Users => ProphetReply::Users(Some(meta.users().to_vec())),
            // Send no policy to an unknown store. If that store was absent while Prophet recovered from a quorum loss,
            // its cached users may be newer than Prophet's, and must not be overwritten.
            PolicyQuery::FullPolicy(node)
                if meta.store_of(node).is_none_or(|store| store.state.is_lost_or_removed()) =>
            {
                return ProphetReply::Refused("this data directory has no active store".into());
            }
            PolicyQuery::FullPolicy(_) => ProphetReply::Policy(Some(Box::new(meta.policy()))),
        };
        let (ReplicaStatus { term, applied, .. }, hash) = (self.group.status(), User::hash_all(meta.users()));
        self.next_ready.trace_events.push(TraceEvent::UserListSent { term, applied, hash });
        reply
    }
}

//! Linearizable reads of users and settings.
//!
//! A deposed leader would return stale data, which could resurrect a removed user. The leader therefore confirms its
//! leadership with a quorum first, unless the requester's copy already matches.

use super::{Prophet, Ticket, Waiting};
use crate::{
    probe::probe,
    raft::Status,
    types::{Fact, NodeToken, User},
    wire::{ProphetReply, ProphetRequest},
};

/// A read of users or settings that is waiting for a quorum to confirm the leadership.
#[derive(Clone, Copy)]
pub(super) enum Question {
    Settings,
    Users,
    /// A read of the whole policy (users, settings and drains) by the node with the given data directory.
    Policy(NodeToken),
}

impl Prophet {
    /// Handles a read of users or settings. Returns `None` if the response is deferred until a quorum confirms the
    /// leadership.
    pub(super) fn ask_for_policy(
        &mut self,
        ticket: Ticket,
        node: NodeToken,
        request: &ProphetRequest,
    ) -> Option<ProphetReply> {
        let meta = self.meta().expect("checked by request");
        let question = match *request {
            ProphetRequest::Users { known } if known == Some(User::hash_all(meta.users())) => {
                return Some(ProphetReply::Users(None));
            }
            ProphetRequest::Policy { known } if known == meta.next_id() => return Some(ProphetReply::Policy(None)),
            ProphetRequest::Users { .. } => Question::Users,
            ProphetRequest::Policy { .. } => Question::Policy(node),
            _ => Question::Settings,
        };
        probe!(
            Prophet,
            !self.group.has_applied_own_term(),
            "a new leader of Prophet is asked for the users before it has applied its log"
        );
        let taken = self.confirm(Waiting::Question(ticket, question));
        (!taken).then(|| ProphetReply::NotLeader(self.leader_rpc()))
    }

    /// Builds the response to a read of users or settings, after a quorum has confirmed the leadership.
    pub(super) fn answer_question(&mut self, question: Question) -> ProphetReply {
        let meta = self.meta().expect("a leader has data");
        let reply = match question {
            Question::Settings => return ProphetReply::Settings(Box::new(meta.settings().clone())),
            Question::Users => ProphetReply::Users(Some(meta.users().to_vec())),
            // Reject unknown stores: one that missed Prophet's recovery may have newer users than Prophet does.
            Question::Policy(node) if meta.store_of(node).is_none_or(|store| store.state.is_gone()) => {
                return ProphetReply::Refused("this data folder has no store in use".into());
            }
            Question::Policy(_) => ProphetReply::Policy(Some(Box::new(meta.policy()))),
        };
        let (Status { term, applied, .. }, hash) = (self.group.status(), User::hash_all(meta.users()));
        self.next_ready.facts.push(Fact::UsersSent { term, applied, hash });
        reply
    }
}

//! Questions for users and settings. A deposed leader would answer with old ones, and a removed user would come back.
//! So the leader first asks a majority, unless the sender has the answer already.

use super::{Prophet, Ticket, Waiting};
use crate::{
    probe::probe,
    raft::Status,
    types::{Fact, NodeToken, User},
    wire::{ProphetReply, ProphetRequest},
};

/// A question that waits for a majority.
#[derive(Clone, Copy)]
pub(super) enum Question {
    Settings,
    Users,
    /// With the data folder that asks.
    Policy(NodeToken),
}

impl Prophet {
    /// `None` if the answer follows when a majority has confirmed this leader.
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

    /// A majority has confirmed this leader.
    pub(super) fn answer_question(&mut self, question: Question) -> ProphetReply {
        let meta = self.meta().expect("a leader has data");
        let reply = match question {
            Question::Settings => return ProphetReply::Settings(Box::new(meta.settings().clone())),
            Question::Users => ProphetReply::Users(Some(meta.users().to_vec())),
            // A store that took no part in Prophet's recovery may know newer users than Prophet does.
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

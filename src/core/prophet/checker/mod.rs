//! Is the shard as it should be? Each file answers one question, with the next operator where one is needed.

pub mod location;
pub mod replicas;

use super::operator::Kind;
use crate::types::{ReplicaId, StoreId};

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing is wrong.
    Fine,
    /// An operator is needed.
    Do(OperatorDraft),
    /// Something is wrong and cannot be repaired now, for this reason.
    Blocked(String),
}

/// An operator without replica ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperatorDraft {
    /// The kind, which decides the limit.
    pub kind: Kind,
    /// A store that gets a replica: first as a learner, then as a voter.
    pub add: Option<StoreId>,
    /// A learner that becomes a voter.
    pub promote: Option<ReplicaId>,
    /// A voter that gets the leadership.
    pub lead: Option<ReplicaId>,
    /// A replica that is removed at the end. If it leads, it transfers the leadership first.
    pub remove: Option<ReplicaId>,
    /// The reason.
    pub reason: String,
}

impl OperatorDraft {
    /// A draft without steps.
    pub fn new(kind: Kind, reason: impl Into<String>) -> OperatorDraft {
        OperatorDraft { kind, add: None, promote: None, lead: None, remove: None, reason: reason.into() }
    }
}

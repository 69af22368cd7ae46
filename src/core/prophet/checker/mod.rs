//! Checkers. Each one inspects one property of a shard, and proposes an operator if the shard needs one.

pub mod location;
pub mod replicas;

use super::operator::OperatorKind;
use crate::types::{ReplicaId, StoreId};

/// The result of running a checker on a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// The shard needs no change.
    Healthy,
    /// The shard needs the given operator.
    NeedsOperator(OperatorDraft),
    /// The shard needs a repair that cannot start now, for the given reason.
    Blocked(String),
}

/// A proposed operator, before an id is allocated for its new replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperatorDraft {
    /// The purpose of the operator, which determines its concurrency limit.
    pub kind: OperatorKind,
    /// The store on which the operator adds a replica, if any. The replica starts as a learner, and is then promoted to
    /// voter.
    pub add_replica_on: Option<StoreId>,
    /// An existing learner to promote to voter.
    pub learner_to_promote: Option<ReplicaId>,
    /// The voter to transfer the leadership to.
    pub transfer_to: Option<ReplicaId>,
    /// The replica to remove in the last step. If it is the leader, it transfers its leadership first.
    pub replica_to_remove: Option<ReplicaId>,
    /// Why the operator is needed, for logs and administrators.
    pub reason: String,
}

impl OperatorDraft {
    /// Creates a proposed operator that has no steps yet: it adds, promotes and removes no replica, and transfers no
    /// leadership.
    pub fn new(kind: OperatorKind, reason: impl Into<String>) -> OperatorDraft {
        OperatorDraft {
            kind,
            add_replica_on: None,
            learner_to_promote: None,
            transfer_to: None,
            replica_to_remove: None,
            reason: reason.into(),
        }
    }
}

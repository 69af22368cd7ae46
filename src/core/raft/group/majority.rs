//! The rule for removing a voter: a majority of the remaining voters must be live. Otherwise the removal would be the
//! last entry that the group ever commits (etcd's strict reconfiguration check).

use super::*;

/// Returns whether a majority of the remaining `voters` is live after `leaving` is removed. A learner can always be
/// removed.
pub(crate) fn keeps_live_majority(
    voters: &[ReplicaId],
    leaving: ReplicaId,
    is_live: impl Fn(ReplicaId) -> bool,
) -> bool {
    planted!(RemoveNeededVoter, return true);
    let live = voters.iter().filter(|voter| **voter != leaving && is_live(**voter)).count();
    !voters.contains(&leaving) || 2 * live > voters.len() - 1
}

impl<M: Machine> Group<M> {
    /// On a leader: returns whether `leaving` can be removed safely, because a majority of the other voters is
    /// responsive and caught up.
    pub(crate) fn may_remove(&self, leaving: ReplicaId) -> bool {
        let caught_up = self.status().caught_up_replicas;
        keeps_live_majority(&self.voters(), leaving, |voter| caught_up.contains(&voter))
    }

    /// On a leader: returns whether the group keeps a live quorum if `stopping` shuts down but remains a member.
    pub(crate) fn has_live_quorum_without(&self, stopping: ReplicaId) -> bool {
        let voters = self.voters();
        let caught_up = self.status().caught_up_replicas;
        let live = voters.iter().filter(|voter| **voter != stopping && caught_up.contains(voter)).count();
        2 * live > voters.len()
    }
}

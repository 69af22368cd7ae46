//! The rule for the removal of a voter: most of the others are live. Otherwise the removal would be the last entry that
//! the group commits (etcd's strict reconfiguration check).

use super::*;

/// Whether most of the `voters` that stay are live when `leaving` goes. A learner can always go.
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
    /// On a leader: whether most of the other voters have answered lately, and are close to its log.
    pub(crate) fn may_remove(&self, leaving: ReplicaId) -> bool {
        let caught_up = self.status().caught_up;
        keeps_live_majority(&self.voters(), leaving, |voter| caught_up.contains(&voter))
    }

    /// On a leader: whether the group has a live majority if `stopping` stops and stays a member.
    pub(crate) fn has_live_majority_beside(&self, stopping: ReplicaId) -> bool {
        let (voters, caught_up) = (self.voters(), self.status().caught_up);
        let live = voters.iter().filter(|voter| **voter != stopping && caught_up.contains(voter)).count();
        2 * live > voters.len()
    }
}

//! The released encoding of an operator, with its fields by position. A sentinel as the last step signals that tagged
//! fields follow.

use super::{FIELDS_FOLLOW, ReleasedEncoding};
use crate::{tagged::Tagged, types::ShardId, wire::OperatorInfo};

impl ReleasedEncoding for OperatorInfo {
    /// The operator's shard, kind, steps, number of completed steps, reason, outcome and age in milliseconds.
    type Form = (ShardId, String, Vec<String>, u32, String, String, u64);

    fn to_form(&self, fields_follow: bool) -> Self::Form {
        let OperatorInfo { shard, kind, mut steps, completed_steps: done, reason, outcome, age_ms, .. } = self.clone();
        if fields_follow {
            steps.push(FIELDS_FOLLOW.into());
        }
        (shard, kind, steps, done, reason, outcome, age_ms)
    }

    fn from_form((shard, kind, mut steps, done, reason, outcome, age_ms): Self::Form) -> Option<(Self, bool)> {
        let fields_follow = steps.pop_if(|last| last == FIELDS_FOLLOW).is_some();
        let operator = OperatorInfo {
            shard,
            kind,
            steps,
            completed_steps: done,
            reason,
            outcome,
            age_ms,
            ..OperatorInfo::blank()
        };
        Some((operator, fields_follow))
    }
}

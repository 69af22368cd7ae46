//! A released operator has its fields by position. A last step that no operator has says that tagged fields follow.

use super::{FIELDS_FOLLOW, Released};
use crate::{tagged::Tagged, types::ShardId, wire::OperatorInfo};

impl Released for OperatorInfo {
    /// Shard, kind, steps, steps done, reason, outcome and age.
    type Form = (ShardId, String, Vec<String>, u32, String, String, u64);

    fn to_form(&self, fields_follow: bool) -> Self::Form {
        let OperatorInfo { shard, kind, mut steps, done, reason, outcome, age_ms, .. } = self.clone();
        if fields_follow {
            steps.push(FIELDS_FOLLOW.into());
        }
        (shard, kind, steps, done, reason, outcome, age_ms)
    }

    fn from_form((shard, kind, mut steps, done, reason, outcome, age_ms): Self::Form) -> Option<(Self, bool)> {
        let fields_follow = steps.pop_if(|last| last == FIELDS_FOLLOW).is_some();
        let operator = OperatorInfo { shard, kind, steps, done, reason, outcome, age_ms, ..OperatorInfo::blank() };
        Some((operator, fields_follow))
    }
}

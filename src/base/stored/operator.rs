//! The encoding of an operator that released builds can read. They identify fields by position, so newer fields are
//! appended with tags, and a sentinel at the end of `steps` signals that such fields follow.

use super::{ReleasedEncoding, TAGGED_FIELDS_SENTINEL};
use crate::{tagged::HasTaggedFields, types::ShardId, wire::OperatorInfo};

impl ReleasedEncoding for OperatorInfo {
    /// The operator's shard, kind, steps, number of completed steps, reason, outcome and age in milliseconds.
    type EncodedForm = (ShardId, String, Vec<String>, u32, String, String, u64);

    fn to_encoded_form(&self, fields_follow: bool) -> Self::EncodedForm {
        let OperatorInfo { shard, kind, mut steps, completed_steps, reason, outcome, age_ms, .. } = self.clone();
        if fields_follow {
            steps.push(TAGGED_FIELDS_SENTINEL.into());
        }
        (shard, kind, steps, completed_steps, reason, outcome, age_ms)
    }

    fn from_encoded_form(
        (shard, kind, mut steps, completed_steps, reason, outcome, age_ms): Self::EncodedForm,
    ) -> Option<(Self, bool)> {
        let fields_follow = steps.pop_if(|last| last == TAGGED_FIELDS_SENTINEL).is_some();
        let operator = OperatorInfo {
            shard,
            kind,
            steps,
            completed_steps,
            reason,
            outcome,
            age_ms,
            ..OperatorInfo::with_default_fields()
        };
        Some((operator, fields_follow))
    }
}

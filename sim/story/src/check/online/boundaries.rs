//! Checks shard boundaries. A boundary that an administrator created stays until an administrator merges its shards. No
//! shard splits at the primary lock of a transaction, or at a bucket of write ids.

use std::collections::BTreeMap;

use matrixkv::{types::TraceEvent, wire::WriteId};

use super::{Check, Found, Invariant, Seen, keys::is_primary_lock};
use crate::show;

/// The merges that have been checked.
#[derive(Clone, Default)]
pub struct Boundaries {
    /// The highest epoch version of a frozen shard, by start key. Only the first report of a freeze is checked, because
    /// the other replicas may report it much later.
    judged: BTreeMap<Vec<u8>, u64>,
}

impl Check for Boundaries {
    fn on_event(&mut self, Seen { node, event, model, .. }: Seen) -> Found {
        if let TraceEvent::Split { right, .. } = event
            && (is_primary_lock(&right.range.start) || WriteId::is_overflow_bucket_key(&right.range.start))
        {
            return Some((Invariant::Ranges, format!("node{node} splits at a private row: {}", show::shard(right))));
        }
        let TraceEvent::ShardFrozen { replica, shard } = event else { return None };
        let judged = self.judged.entry(shard.range.start.clone()).or_default();
        let is_new = *judged < shard.epoch.version;
        *judged = shard.epoch.version.max(*judged);
        // A shard that has lost all its replicas no longer knows whether an administrator created its boundary.
        (is_new && shard.epoch.quorum_loss_count() == 0 && !model.intents.boundaries.may_be(&shard.range.start, false))
            .then(|| {
                let shard = show::shard(shard);
                (Invariant::Ranges, format!("{replica} on node{node} is frozen at an administrator's border: {shard}"))
            })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use matrixkv::types::ReplicaId;

    use super::*;
    use crate::check::{fixtures::*, online::tests::Rig};

    #[test]
    fn only_an_administrator_removes_an_administrators_boundary() {
        let frozen = |version| TraceEvent::ShardFrozen {
            replica: ReplicaId(1),
            shard: shard(version, "m", "", 1, version, &[]),
        };
        let (mut boundaries, at) = (Rig::<Boundaries>::default(), Duration::from_secs);
        let split = boundaries.model.intents.boundaries.begin("m", true, at(1));
        assert_eq!(boundaries.on_event(0, &frozen(2)), None, "the split may not have happened");
        boundaries.model.intents.boundaries.done("m", split, at(2));
        assert_eq!(boundaries.on_event(1, &frozen(2)), None, "a late report");
        assert!(boundaries.on_event(0, &frozen(4)).is_some());
        boundaries.model.intents.boundaries.begin("m", false, at(3));
        assert_eq!(boundaries.on_event(0, &frozen(6)), None);
    }
}

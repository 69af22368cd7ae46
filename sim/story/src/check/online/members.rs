//! Checks that Prophet adds a voter before it removes one. Once a shard has its target number of voters, it never has
//! fewer, unless an administrator requested that or one of its replicas is quarantined. A quarantined replica may have
//! to be removed before its store can take the replacement.

use std::collections::BTreeMap;

use matrixkv::types::{Epoch, Shard, ShardId, TraceEvent};

use super::{Check, Found, Invariant, Past, Seen};
use crate::{check::Intents, show};

/// How many voters each shard has, by its newest descriptor.
#[derive(Clone, Default)]
pub struct Members {
    newest: BTreeMap<ShardId, (Epoch, usize)>,
}

impl Check for Members {
    fn required_past(&self) -> Past {
        Past::Unknown
    }

    fn on_event(&mut self, Seen { event, model, .. }: Seen) -> Found {
        let intents = &model.intents;
        match event {
            TraceEvent::DescriptorChanged { shard, .. } | TraceEvent::Merged { left: shard, .. } => {
                self.described(shard, intents)
            }
            TraceEvent::Split { left, right, .. } => {
                self.described(left, intents).or_else(|| self.described(right, intents))
            }
            _ => None,
        }
    }
}

impl Members {
    fn described(&mut self, shard: &Shard, intents: &Intents) -> Found {
        let voters = shard.voters().count();
        let before = self.newest.get(&shard.id).copied();
        if before.is_some_and(|(epoch, _)| !epoch.is_older_than(shard.epoch)) {
            return None;
        }
        self.newest.insert(shard.id, (shard.epoch, voters));
        // A shard that has permanently lost its quorum is recovered with a single replica.
        let is_recovered = |epoch: Epoch| epoch.quorum_loss_count() < shard.epoch.quorum_loss_count();
        let is_short = |(epoch, before): &(Epoch, usize)| {
            *before >= intents.voters && voters < intents.voters && !is_recovered(*epoch)
        };
        let (_, before) = before.filter(is_short)?;
        let message = || {
            format!("{voters} voters are left of {before}, and no administrator asked for that: {}", show::shard(shard))
        };
        (!intents.may_shrink.contains(&shard.id)).then(|| (Invariant::Ranges, message()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::{fixtures, online::tests::Rig};

    fn described(conf_ver: u64, voters: u64) -> TraceEvent {
        fixtures::described(fixtures::shard(1, "", "", conf_ver, 1, &Vec::from_iter(1..=voters)))
    }

    #[test]
    fn a_fully_replicated_shard_stays_so() {
        let mut members = Rig::<Members>::default();
        members.model.intents.voters = 3;
        for (conf_ver, voters) in [(1, 1), (2, 2), (1, 1), (3, 3), (4, 4), (5, 3)] {
            assert_eq!(members.on_event(0, &described(conf_ver, voters)), None);
        }
        assert_eq!(members.on_event(0, &described(2, 2)), None, "a stale descriptor is ignored");
        assert!(members.on_event(0, &described(6, 2)).is_some());
        members.on_event(0, &described(7, 3));
        members.model.intents.may_shrink.insert(ShardId(1));
        assert_eq!(members.on_event(0, &described(8, 2)), None, "an administrator asked for it");
    }
}

//! Produces the timeline events for the start and the end of an outage.

use std::{collections::BTreeSet, time::Duration};

use super::format_list;
use crate::types::{Instant, ShardId};

/// Tracks outages across successive health checks. An outage lasts as long as every check finds an unavailable shard.
#[derive(Default)]
pub struct OutageLog {
    current: Option<Outage>,
}

struct Outage {
    started_at: Instant,
    /// All shards that the outage has affected so far.
    shards: BTreeSet<ShardId>,
}

impl OutageLog {
    /// Whether an outage is in progress.
    pub fn is_ongoing(&self) -> bool {
        self.current.is_some()
    }

    /// Records the shards that are `unserved` at `now`. A new outage is dated to `first_noticed_at`. If an outage
    /// starts or ends, returns the event's time and text. The text is meant to follow a node's name.
    pub fn record_unserved_shards(
        &mut self,
        first_noticed_at: Instant,
        now: Instant,
        unserved: BTreeSet<ShardId>,
    ) -> Option<(Instant, String)> {
        if unserved.is_empty() {
            let Outage { started_at, shards } = self.current.take()?;
            let seconds = (now.since(started_at) + Duration::from_millis(500)).as_secs();
            return Some((now, format!("sees the end of an outage of about {seconds} s, of {}", shard_names(&shards))));
        }
        if let Some(outage) = &mut self.current {
            outage.shards.extend(unserved);
            return None;
        }
        let what = format!("sees an outage: {} can be neither read nor written", shard_names(&unserved));
        self.current = Some(Outage { started_at: first_noticed_at, shards: unserved });
        Some((first_noticed_at, what))
    }
}

fn shard_names(shards: &BTreeSet<ShardId>) -> String {
    format_list(&shards.iter().map(ShardId::to_string).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_log_reports_start_time_and_all_affected_shards() {
        let at = |seconds| Instant::default() + Duration::from_secs(seconds);
        let mut log = OutageLog::default();
        let mut update = |now, shards: &[u64]| {
            log.record_unserved_shards(at(now - 2), at(now), shards.iter().copied().map(ShardId).collect())
        };
        assert_eq!(update(5, &[]), None);
        assert_eq!(update(10, &[7]), Some((at(8), "sees an outage: shard-7 can be neither read nor written".into())));
        assert_eq!(update(15, &[4]), None);
        let end = "sees the end of an outage of about 25 s, of shard-4 and shard-7";
        assert_eq!(update(33, &[]), Some((at(33), end.into())));
        assert_eq!(update(40, &[]), None);
    }
}

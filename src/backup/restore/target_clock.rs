//! Shortens the TTLs of a file by the time since its stamp, as measured by the nodes of the target cluster. The wall
//! clock of the machine that runs `ctl` is not used.
//!
//! Invariants:
//! - no TTL grows, whatever the clocks show (test `a_ttl_shrinks_by_the_time_since_its_stamp_and_never_grows`);
//! - the time is never later than that of a majority of the target's nodes, so a single wrong clock expires no key
//!   early (workload `backups`).

use matrixkv_base::{planted, types::Instant};
use matrixkv_client::{
    api::export::ClusterTime,
    tool::{Request, ToolClient, parse_json_response},
};

use crate::{Entry, Error, Pairs, Result};

/// The wall clock of a cluster. The clock is read once, and then advanced with the monotonic clock of this process.
#[derive(Clone, Copy)]
pub enum TargetClock {
    /// No TTL has a stamp, so the time was not requested.
    NotNeeded,
    /// The cluster's release cannot report its time.
    Unsupported,
    /// A majority of the nodes had reached `unix_millis` before `since`.
    #[allow(missing_docs, reason = "the variant describes both")]
    Known { unix_millis: u64, since: Instant },
}

impl TargetClock {
    /// Requests the cluster's time, if any TTL among `pairs` has a stamp.
    pub async fn for_pairs(tool: &ToolClient, pairs: &Pairs) -> Result<TargetClock> {
        if pairs.values().all(|entry| entry.stamp.is_none()) {
            return Ok(TargetClock::NotNeeded);
        }
        let failed =
            |error: Error| error.context("the cluster does not tell its time, which is needed to shorten the TTLs");
        let response =
            tool.send_read_with_retries(Request::get("/time")).await.map_err(|failure| failed(failure.into()))?;
        // An older node requires the role `viewer` for an unknown route, so it may respond with 403.
        if matches!(response.status, 403 | 404) {
            return Ok(TargetClock::Unsupported);
        }
        let ClusterTime { unix_ms, .. } = parse_json_response(&response).map_err(|error| failed(error.into()))?;
        Ok(TargetClock::Known { unix_millis: unix_ms, since: tool.env().now() })
    }

    /// Subtracts the time between the stamp of `entry` and `now` from its TTL. Also advances the stamp, so that a
    /// second call subtracts only the additional time. Returns false if the TTL has expired.
    #[must_use]
    pub fn shorten(self, entry: &mut Entry, now: Instant) -> bool {
        let TargetClock::Known { unix_millis, since } = self else { return true };
        let (Some(millis), Some(stamp)) = (&mut entry.millis, &mut entry.stamp) else { return true };
        let passed = (unix_millis + now.since(since).as_millis() as u64).saturating_sub(*stamp);
        planted!(RestoreIgnoresBackupAge, let passed = 0);
        *stamp += passed;
        *millis = millis.saturating_sub(passed);
        *millis > 0
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_ttl_shrinks_by_the_time_since_its_stamp_and_never_grows() {
        let clock = TargetClock::Known { unix_millis: 10_000, since: Instant::default() };
        let left = |millis, stamp, calls: &[u64]| {
            let mut entry = Entry { value: Vec::new(), millis, stamp };
            let is_alive =
                calls.iter().all(|at| clock.shorten(&mut entry, Instant::default() + Duration::from_millis(*at)));
            is_alive.then_some(entry.millis)
        };
        assert_eq!(left(Some(5000), Some(8000), &[0]), Some(Some(3000)));
        assert_eq!(left(Some(5000), Some(8000), &[100, 100, 500]), Some(Some(2500)));
        assert_eq!(left(Some(5000), Some(8000), &[3000]), None);
        assert_eq!(left(Some(5000), Some(u64::MAX), &[0]), Some(Some(5000)));
        assert_eq!(left(Some(5000), None, &[9000]), Some(Some(5000)));
        assert_eq!(left(None, None, &[9000]), Some(None));
    }
}

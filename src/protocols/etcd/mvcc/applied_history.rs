//! Records the recent applied revisions of a keyspace, each with the time at which this node first saw it. A revision
//! is applied once its events have been copied from the keyspace's log to the per-key rows.
//!
//! A read needs rows that are at least as new as some applied revision, and the log from that revision on. The local
//! replica is known to have such rows once it has served a linearizable read that began after the node saw that
//! revision. Later reads can then use the replica without a round trip, as long as the node still caches the log after
//! that revision.
//!
//! Invariant: an applied revision is used only for a read that began strictly after the node saw it (test
//! `a_replica_that_lags_is_corrected_from_its_own_mark`).

use std::collections::VecDeque;

use matrixkv_base::types::Instant;

use crate::host::StalenessBound;

/// The maximum difference between the oldest and the newest revision in an `AppliedRevisionHistory`. A read replays the
/// keyspace's log from one of these revisions, so this bounds the cost of a read.
const RETAINED_REVISION_SPAN_MAX: i64 = 2048;

/// The recent applied revisions of a keyspace, each with the time at which this node first saw it. Both are ascending.
#[derive(Default)]
pub(super) struct AppliedRevisionHistory(VecDeque<(Instant, i64)>);

/// The conditions under which a read may use the local replica, which can be stale. If the replica satisfies
/// `freshness`, its rows reflect at least the revision `oldest_applied_revision`. Captured when the read starts.
#[derive(Clone, Copy)]
pub(super) struct StaleReadBounds {
    /// The limit on the staleness of the local replica, expressed as how recently it must have served a linearizable
    /// read.
    pub staleness_bound: StalenessBound,
    /// A revision up to which the local replica's per-key rows include all of the keyspace's events, provided that the
    /// replica satisfies `freshness`. This node saw that the revision had been applied at the time
    /// [`StalenessBound::last_read_required_after`].
    pub oldest_applied_revision: i64,
}

impl AppliedRevisionHistory {
    /// Records `applied`, the keyspace's latest applied revision. Forgets recorded revisions that are more than
    /// `RETAINED_REVISION_SPAN_MAX` behind it, or below `log_start`, because the node has cached the keyspace's event
    /// log only after `log_start`.
    pub fn record_applied_revision(&mut self, applied: i64, log_start: i64, now: Instant) {
        if self.0.back().is_none_or(|(_, newest)| *newest < applied) {
            self.0.push_back((now, applied));
        }
        let oldest = log_start.max(applied - RETAINED_REVISION_SPAN_MAX).min(applied);
        while self.0.pop_front_if(|(_, first)| *first < oldest).is_some() {}
    }

    /// Returns how stale the rows may be that a new read uses: the oldest applied revision that they may reflect, and
    /// the matching freshness requirement. Returns `None` until this node has read the keyspace's metadata row for the
    /// first time.
    pub fn stale_read_bounds(&self) -> Option<StaleReadBounds> {
        let (required, oldest) = *self.0.front()?;
        Some(StaleReadBounds {
            staleness_bound: StalenessBound {
                last_read_required_after: required,
                background_refresh_cutoff_at: self.0.back()?.0,
            },
            oldest_applied_revision: oldest,
        })
    }

    /// Returns the newest applied revision that the node saw before `time`, or `None` if this history does not reach
    /// back that far.
    pub fn latest_before(&self, time: Instant) -> Option<i64> {
        let count = self.0.partition_point(|(seen_at, _)| *seen_at < time);
        Some(self.0[count.checked_sub(1)?].1)
    }
}

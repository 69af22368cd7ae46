//! Records the recent *marks* (applied revisions) of a keyspace, each with the time at which this node first saw it.
//!
//! A read needs current rows that are at least as new as some mark, and the log from that mark on. A replica has all
//! rows up to a mark once it has served a linearizable read that began after the node saw the mark. Later reads can
//! then use that replica without a round trip, as long as the node still caches the log after the mark.
//!
//! Invariant: a mark is used only for a read that began strictly after the node saw it
//! (test `a_replica_that_lags_is_corrected_from_its_own_mark`).

use std::collections::VecDeque;

use matrixkv_base::types::Instant;

use crate::host::Freshness;

/// The maximum distance between the oldest and the newest applied revision that are kept. Each read replays the log
/// from the applied revision that it uses, so this bounds the cost of a read.
const REVISIONS_MAX: i64 = 2048;

/// The recent applied revisions of a keyspace, each with the time at which this node first saw it. Both are ascending.
#[derive(Default)]
pub(super) struct AppliedHistory(VecDeque<(Instant, i64)>);

/// The range of applied revisions that a read from the local replica may use, as of the start of the read.
#[derive(Clone, Copy)]
pub(super) struct AppliedSpan {
    /// How recently the local replica must have served a linearizable read.
    pub freshness: Freshness,
    /// The oldest usable applied revision, which the node saw at [`Freshness::required`].
    pub oldest: i64,
}

impl AppliedHistory {
    /// Records `applied`, the applied revision of the newest head, and drops entries that are too old. The node has cached
    /// the log after `log_start`.
    pub fn add(&mut self, applied: i64, log_start: i64, now: Instant) {
        if self.0.back().is_none_or(|(_, newest)| *newest < applied) {
            self.0.push_back((now, applied));
        }
        let oldest = log_start.max(applied - REVISIONS_MAX).min(applied);
        while self.0.pop_front_if(|(_, first)| *first < oldest).is_some() {}
    }

    /// Returns the range of applied revisions that a new read may use, or `None` before the first head has been read.
    pub fn span(&self) -> Option<AppliedSpan> {
        let (required, oldest) = *self.0.front()?;
        Some(AppliedSpan { freshness: Freshness { required, preferred: self.0.back()?.0 }, oldest })
    }

    /// Returns the newest applied revision that the node saw before `time`, unless it has been dropped.
    pub fn latest_before(&self, time: Instant) -> Option<i64> {
        let count = self.0.partition_point(|(seen_at, _)| *seen_at < time);
        Some(self.0[count.checked_sub(1)?].1)
    }
}

//! Bounds on when a key with a TTL may expire, and when it must have.

use std::{ops::Range, time::Duration};

/// Allowance for rounding, because shards count whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);

/// In a calm cluster, a request that is sent this long after a key's expiry must not find the key.
const GRACE: Duration = Duration::from_millis(20);

/// In a calm cluster, a leader change takes at most this long, and so delays an expiry by at most this much.
const CHANGE_MAX: Duration = Duration::from_millis(500);

/// The faults that make a clock run ahead: when each is active, and how much time the clock gains.
#[derive(Clone, Debug, Default)]
pub struct FastClocks(pub Vec<(Range<Duration>, Duration)>);

impl FastClocks {
    /// Returns the most that a clock can gain on true time between `from` and `until`.
    pub fn gain(&self, from: Duration, until: Duration) -> Duration {
        self.0.iter().filter(|(acts, _)| acts.start <= until && from <= acts.end).map(|(_, gain)| *gain).sum()
    }
}

/// What the simulator knows about time when it checks calls.
#[derive(Clone, Debug, Default)]
pub struct Timing {
    /// The clocks that run ahead.
    pub clocks: FastClocks,
    /// Since when the cluster has been calm, if it is now.
    pub calm_since: Option<Duration>,
    /// The times at which any shard elected a leader, started a split or took a step of a merge, ascending.
    pub leader_changes: Vec<Duration>,
    /// The time of the latest removal of a key that a replica may have forgotten.
    pub forgotten_removal: Option<Duration>,
}

/// A TTL, which started at some point during the call that set it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Expiry {
    pub ttl: Duration,
    pub asked: Duration,
    pub answered: Option<Duration>,
    /// The expiry time in milliseconds since 1970, if the client gave an absolute time.
    pub named_end: Option<u64>,
}

impl Timing {
    /// Returns a lower bound on the remaining TTL at any time up to `until`.
    pub(super) fn least_left(&self, expiry: Expiry, until: Duration) -> Duration {
        let counted = until.saturating_sub(expiry.asked) + self.clocks.gain(expiry.asked, until);
        expiry.ttl.saturating_sub(counted + ROUNDING)
    }

    /// Returns an upper bound on the remaining TTL at any time from `from` on.
    pub(super) fn most_left(&self, expiry: Expiry, from: Duration) -> Duration {
        expiry.ttl.saturating_sub(self.surely_counted(expiry, from)) + ROUNDING
    }

    /// Returns whether the key must have expired by `from`.
    pub(super) fn is_overdue(&self, expiry: Expiry, from: Duration) -> bool {
        expiry.answered.is_some_and(|answered| self.is_over(answered, expiry.ttl, from))
    }

    /// Returns whether a key must have expired by `from`, if its write was acknowledged at `answered`.
    pub fn is_over(&self, answered: Duration, ttl: Duration, from: Duration) -> bool {
        self.counted_between(answered, from) >= ttl + GRACE
    }

    /// Returns whether the cluster has been calm since `at`, with no split, merge or leader change.
    pub fn is_steady_since(&self, at: Duration) -> bool {
        self.calm_since.is_some_and(|calm| calm <= at)
            && self.leader_changes.last().is_none_or(|last| *last + CHANGE_MAX <= at)
    }

    /// Returns whether the replicas remember all key removals since `at`.
    pub(super) fn knows_removals_since(&self, at: Duration) -> bool {
        self.is_steady_since(at) && self.forgotten_removal.is_none_or(|forgotten| forgotten < at)
    }

    fn surely_counted(&self, expiry: Expiry, from: Duration) -> Duration {
        expiry.answered.map_or(Duration::ZERO, |answered| self.counted_between(answered, from))
    }

    /// Returns the least time that any shard's clock counts between `began` and `until`: the time in which the cluster
    /// was calm, minus the leader changes.
    fn counted_between(&self, began: Duration, until: Duration) -> Duration {
        let Some(began) = self.calm_since.map(|calm| calm.max(began)) else { return Duration::ZERO };
        let changes = &self.leader_changes[self.leader_changes.partition_point(|at| *at + CHANGE_MAX <= began)..];
        let after_last = changes.last().map_or(began, |last| *last + CHANGE_MAX);
        until.saturating_sub(after_last.min(began + CHANGE_MAX * changes.len() as u32))
    }
}

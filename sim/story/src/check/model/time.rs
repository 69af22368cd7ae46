//! The bounds of TTLs.

use std::{ops::Range, time::Duration};

/// Shards count whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);

/// In a calm cluster no request that is sent so long after the end of a TTL finds the key.
const GRACE: Duration = Duration::from_millis(20);

/// In a calm cluster a change of a leader is over after this time, and delays the end of a TTL by no more.
const CHANGE_MAX: Duration = Duration::from_millis(500);

/// The faults that make a clock run ahead: when each acts, and how far ahead it gets.
#[derive(Clone, Debug, Default)]
pub struct FastClocks(pub Vec<(Range<Duration>, Duration)>);

impl FastClocks {
    /// How much more than the true time a clock can count between two moments.
    pub fn gain(&self, from: Duration, until: Duration) -> Duration {
        self.0.iter().filter(|(acts, _)| acts.start <= until && from <= acts.end).map(|(_, gain)| *gain).sum()
    }
}

/// The simulator's knowledge of time while calls are judged.
#[derive(Clone, Debug, Default)]
pub struct Timing {
    /// The clocks that run ahead.
    pub clocks: FastClocks,
    /// Since when the cluster is calm, if it is.
    pub calm_since: Option<Duration>,
    /// The moments at which any shard got a new leader, began to split or took a step of a merge, ascending.
    pub leader_changes: Vec<Duration>,
    /// The time of the latest removal of a key that a replica may have forgotten.
    pub forgotten_removal: Option<Duration>,
}

/// A TTL, which began during the call that set it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Expiry {
    pub ttl: Duration,
    pub asked: Duration,
    pub answered: Option<Duration>,
    /// Its end in milliseconds since 1970, if the client has named that.
    pub named_end: Option<u64>,
}

impl Timing {
    /// The least that is left of a TTL up to `until`.
    pub(super) fn least_left(&self, expiry: Expiry, until: Duration) -> Duration {
        let counted = until.saturating_sub(expiry.asked) + self.clocks.gain(expiry.asked, until);
        expiry.ttl.saturating_sub(counted + ROUNDING)
    }

    /// The most that is left from `from` on.
    pub(super) fn most_left(&self, expiry: Expiry, from: Duration) -> Duration {
        expiry.ttl.saturating_sub(self.surely_counted(expiry, from)) + ROUNDING
    }

    /// Whether the key must be gone from `from` on.
    pub(super) fn is_overdue(&self, expiry: Expiry, from: Duration) -> bool {
        expiry.answered.is_some_and(|answered| self.is_over(answered, expiry.ttl, from))
    }

    /// Whether a key must be gone from `from` on, whose write was answered at `answered`.
    pub fn is_over(&self, answered: Duration, ttl: Duration, from: Duration) -> bool {
        self.counted_between(answered, from) >= ttl + GRACE
    }

    /// Whether the cluster has been calm since `at`, and no shard has split or got another leader.
    pub fn is_steady_since(&self, at: Duration) -> bool {
        self.calm_since.is_some_and(|calm| calm <= at)
            && self.leader_changes.last().is_none_or(|last| *last + CHANGE_MAX <= at)
    }

    /// Whether the replicas know all removals of keys since `at`.
    pub(super) fn knows_removals_since(&self, at: Duration) -> bool {
        self.is_steady_since(at) && self.forgotten_removal.is_none_or(|forgotten| forgotten < at)
    }

    fn surely_counted(&self, expiry: Expiry, from: Duration) -> Duration {
        expiry.answered.map_or(Duration::ZERO, |answered| self.counted_between(answered, from))
    }

    /// The least time that any shard counts: all of it while the cluster is calm, but for the changes of leaders.
    fn counted_between(&self, began: Duration, until: Duration) -> Duration {
        let Some(began) = self.calm_since.map(|calm| calm.max(began)) else { return Duration::ZERO };
        let changes = &self.leader_changes[self.leader_changes.partition_point(|at| *at + CHANGE_MAX <= began)..];
        let after_last = changes.last().map_or(began, |last| *last + CHANGE_MAX);
        until.saturating_sub(after_last.min(began + CHANGE_MAX * changes.len() as u32))
    }
}

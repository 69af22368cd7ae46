//! The types that relate the shard time to wall clocks. [`super::clock`] explains how they are used.

use serde::{Deserialize, Serialize};

use crate::planted;

/// The leader replicates the offsets between shard time (the clock by which TTLs expire) and wall-clock time, and
/// updates them once they have drifted by more than this many milliseconds. They can thus be off by this much, so time
/// conversions add the same margin, in the direction that makes keys expire later.
pub(super) const CLOCK_OFFSET_TOLERANCE_MILLIS: i64 = 1000;

/// Lower and upper bounds for the current Unix time in milliseconds, from the wall clocks of a shard's voters. If a
/// majority of the clocks is correct, the true time lies between the bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WallClockBounds {
    /// The lower bound on the current Unix time: the highest time such that a majority of the voters' wall clocks show
    /// that time or a later one.
    pub earliest_unix_millis: u64,
    /// The upper bound on the current time: the lowest time that a majority of the voters' clocks has not passed.
    pub latest_unix_millis: u64,
}

impl WallClockBounds {
    /// Computes the bounds from the known `clocks` of a shard with `voters` voters. Returns `None` if the clocks are
    /// not a majority.
    pub fn from_majority(clocks: &mut [u64], voters: usize) -> Option<WallClockBounds> {
        let majority = voters / 2 + 1;
        let surplus = clocks.len().checked_sub(majority)?;
        clocks.sort_unstable();
        planted!(TrustFastestWallClock, let surplus = clocks.len() - 1);
        Some(WallClockBounds { earliest_unix_millis: clocks[surplus], latest_unix_millis: clocks[majority - 1] })
    }

    /// Returns whether the lower and the upper bound on the current Unix time are so close together that reading the
    /// wall clocks of more voters would barely narrow them.
    pub(crate) fn are_bounds_tight(self) -> bool {
        wall_clock_offset_millis(self.latest_unix_millis, self.earliest_unix_millis) <= CLOCK_OFFSET_TOLERANCE_MILLIS
    }
}

/// The replicated clock state that [`super::Command::SetClock`] maintains. Each offset is Unix time minus shard time,
/// in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReplicatedClockState {
    /// The total shard time in milliseconds during which the shard could not accept writes.
    pub outage_millis: u64,
    /// The highest offset so far between the wall clock ([`WallClockBounds::earliest_unix_millis`]) and the shard time.
    /// A rise in this offset counts as downtime, so it is never lowered. Otherwise, if the wall clocks fell behind and
    /// were corrected while the shard was down, the correction would count as downtime too.
    pub wall_clock_offset_lower_bound: Option<i64>,
    /// The upper bound of the Unix time ([`WallClockBounds::latest_unix_millis`]) minus the shard time, as last
    /// measured. `None` if the leader had no readings from a majority of the voters' wall clocks.
    pub latest_wall_clock_offset: Option<i64>,
    /// The Unix time minus the shard time (the clock by which TTLs expire), as measured when the voters' wall clocks
    /// last agreed. While they disagree, their lowest or highest reading may be wrong, so this offset is not measured
    /// anew. It is only clamped to the range of their readings.
    pub agreed_wall_clock_offset: Option<i64>,
}

pub(super) fn wall_clock_offset_millis(unix_millis: u64, time: u64) -> i64 {
    (unix_millis as i64).saturating_sub(time as i64)
}

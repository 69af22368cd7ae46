//! The types that relate the shard time to wall clocks. [`super::clock`] explains how they are used.

use serde::{Deserialize, Serialize};

use crate::planted;

/// The drift in milliseconds between shard time and wall clocks above which the leader replicates new offsets between
/// the two. The logged offsets can be off by this much, so time conversions add the same margin, in the direction that
/// makes keys expire later.
pub(super) const OFFSET_TOLERANCE_MILLIS: i64 = 1000;

/// Lower and upper bounds for the current Unix time in milliseconds, from the wall clocks of a shard's voters. If a
/// majority of the clocks is correct, the true time lies between the bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WallTime {
    /// The highest time that a majority of the voters' clocks has reached.
    pub earliest: u64,
    /// The lowest time that a majority of the voters' clocks has not passed.
    pub latest: u64,
}

impl WallTime {
    /// Computes the bounds from the known `clocks` of a shard with `voters` voters. Returns `None` if the clocks are
    /// not a majority.
    pub fn from_majority(clocks: &mut [u64], voters: usize) -> Option<WallTime> {
        let majority = voters / 2 + 1;
        let surplus = clocks.len().checked_sub(majority)?;
        clocks.sort_unstable();
        planted!(TrustFastestWallClock, let surplus = clocks.len() - 1);
        Some(WallTime { earliest: clocks[surplus], latest: clocks[majority - 1] })
    }

    /// Returns whether the clocks agree closely enough that more readings would barely change the bounds.
    pub(crate) fn is_precise(self) -> bool {
        offset(self.latest, self.earliest) <= OFFSET_TOLERANCE_MILLIS
    }
}

/// The replicated clock state that [`super::Command::SetClock`] maintains. Each offset is Unix time minus shard time,
/// in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClockState {
    /// The total shard time in milliseconds during which the shard could not accept writes.
    pub outage_millis: u64,
    /// The highest value so far of [`WallTime::earliest`] minus the shard time. It never decreases: if the wall clocks
    /// fall behind and are corrected while the shard is down, that jump must not count as downtime.
    pub wall_clock_offset_lower_bound: Option<i64>,
    /// The last value of [`WallTime::latest`] minus the shard time, or `None` if the leader had no readings from a
    /// majority of the clocks.
    pub latest_wall_clock_offset: Option<i64>,
    /// Unix time minus shard time, from when the voters' wall clocks last agreed. While they disagree, this value is
    /// only clamped to the range between them, since either end of that range may come from a wrong clock.
    pub agreed_wall_clock_offset: Option<i64>,
}

pub(super) fn offset(unix_millis: u64, time: u64) -> i64 {
    (unix_millis as i64).saturating_sub(time as i64)
}

//! The types by which a shard relates its time to wall clocks. [`super::clock`] has the rules.

use serde::{Deserialize, Serialize};

use crate::planted;

/// The leader logs the offsets again when one has moved by more than so many milliseconds. The logged offsets may thus
/// be wrong by that much, and whoever converts a time by them errs on the late side by the same amount.
pub(super) const SLACK_MILLIS: i64 = 1000;

/// Two order statistics of the wall clocks of a shard's voters, in Unix milliseconds. If a majority of the clocks is
/// right, the true time lies between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WallTime {
    /// The highest time that a majority has reached.
    pub earliest: u64,
    /// The lowest time that a majority has not passed.
    pub latest: u64,
}

impl WallTime {
    /// The bounds by these `clocks` of some of `voters` nodes; `None` if they are no majority.
    pub fn of_majority(clocks: &mut [u64], voters: usize) -> Option<WallTime> {
        let majority = voters / 2 + 1;
        let surplus = clocks.len().checked_sub(majority)?;
        clocks.sort_unstable();
        planted!(TrustFastestWallClock, let surplus = clocks.len() - 1);
        Some(WallTime { earliest: clocks[surplus], latest: clocks[majority - 1] })
    }

    /// Whether the clocks agree so well that further ones would hardly change the bounds.
    pub(crate) fn is_precise(self) -> bool {
        offset(self.latest, self.earliest) <= SLACK_MILLIS
    }
}

/// The state that [`super::Command::SetClock`] maintains. Offsets are milliseconds from the shard's time to Unix time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClockState {
    /// The part of the shard's time in which it could not take writes.
    pub outage_millis: u64,
    /// The highest offset of [`WallTime::earliest`] so far. It never falls, so that clocks which fall behind and are
    /// corrected during a stop do not look like downtime.
    pub low: Option<i64>,
    /// The last offset of [`WallTime::latest`]; `None` if the leader has not heard a majority of the clocks.
    pub high: Option<i64>,
    /// The last offset on which the clocks agreed. While they do not, it moves only as far as their bounds demand, since
    /// either bound may be the one wrong clock.
    pub agreed: Option<i64>,
}

pub(super) fn offset(unix_millis: u64, time: u64) -> i64 {
    (unix_millis as i64).saturating_sub(time as i64)
}

//! The replicated state that relates a shard's time to wall clocks and to outages.
//!
//! The *shard time*, in which TTLs expire, runs on monotonic clocks, which cannot measure downtime. The leader
//! therefore logs the offset between the voters' wall clocks and the shard time, and a restarted leader uses it to
//! catch up (`store::ttl::clock`).
//!
//! Write ids and client sessions expire in *service time*, which is the shard time minus outages. A client cannot retry
//! during an outage, so an outage must not use up its ten-minute retry window.

use super::{
    KvMachine, Reply,
    offsets::{CLOCK_OFFSET_TOLERANCE_MILLIS, ReplicatedClockState, WallClockBounds, wall_clock_offset_millis},
};
use crate::planted;

impl KvMachine {
    /// Applies [`super::Command::SetClock`]. The command changes no key, so it needs no epoch check and also applies to
    /// a shard that is frozen for a merge.
    pub(super) fn set_clock(&mut self, time: u64, ends_outage: bool, wall: Option<WallClockBounds>) -> Reply {
        planted!(OutageExpiresWriteIds, let ends_outage = false);
        let clock = self.clock.get_or_insert_default();
        if ends_outage {
            clock.outage_millis += time.saturating_sub(self.shard_time_millis);
        }
        clock.wall_clock_offset_lower_bound = clock
            .wall_clock_offset_lower_bound
            .max(wall.map(|wall| wall_clock_offset_millis(wall.earliest_unix_millis, time)));
        clock.latest_wall_clock_offset = wall.map(|wall| wall_clock_offset_millis(wall.latest_unix_millis, time));
        if let Some(wall) = wall {
            let lowest = wall_clock_offset_millis(wall.earliest_unix_millis, time);
            let highest = wall_clock_offset_millis(wall.latest_unix_millis, time);
            let kept = clock.agreed_wall_clock_offset.map(|agreed| agreed.max(lowest).min(highest));
            clock.agreed_wall_clock_offset = if wall.are_bounds_tight() { Some(highest) } else { kept };
        }
        self.advance_time(time);
        Reply::Done
    }

    /// Returns whether the offsets between shard time and Unix time that this state machine has recorded are still
    /// accurate. `wall` is what the voters' wall clocks show at shard time `time`.
    pub(crate) fn are_wall_clock_offsets_accurate(&self, time: u64, wall: WallClockBounds) -> bool {
        let Some(ReplicatedClockState {
            wall_clock_offset_lower_bound: Some(low),
            latest_wall_clock_offset: Some(high),
            ..
        }) = self.clock
        else {
            return false;
        };
        wall_clock_offset_millis(wall.earliest_unix_millis, time) <= low + CLOCK_OFFSET_TOLERANCE_MILLIS
            && (wall_clock_offset_millis(wall.latest_unix_millis, time) - high).abs() <= CLOCK_OFFSET_TOLERANCE_MILLIS
    }

    /// Returns an upper bound for Unix time minus shard time, in milliseconds, or `None` if the shard has not recorded
    /// that offset.
    fn wall_clock_offset_millis_max(&self) -> Option<i64> {
        let clock = self.clock?;
        Some(clock.wall_clock_offset_lower_bound?.max(clock.latest_wall_clock_offset?) + CLOCK_OFFSET_TOLERANCE_MILLIS)
    }

    /// Returns whether the offsets between shard time and Unix time are known. A new leader needs them to measure how
    /// long the shard was down.
    pub(crate) fn has_wall_clock_offsets(&self) -> bool {
        self.wall_clock_offset_millis_max().is_some()
    }

    /// Converts `wall`, a reading of the voters' wall clocks, into a lower bound for the shard time. Returns zero if
    /// the shard has not recorded the offset between these clocks.
    pub(crate) fn shard_time_at(&self, wall: WallClockBounds) -> u64 {
        self.wall_clock_offset_millis_max().map_or(0, |offset| wall.earliest_unix_millis.saturating_sub_signed(offset))
    }

    /// Returns an upper bound for the Unix time in milliseconds at shard time `time`, or `None` if the offset between
    /// shard time and Unix time is unknown. An export stores this time with the remaining TTLs, and a restore shortens
    /// the TTLs by the time that has passed since. Using an upper bound ensures that no key expires early.
    pub fn unix_millis_upper_bound(&self, time: u64) -> Option<u64> {
        self.wall_clock_offset_millis_max().map(|offset| time.saturating_add_signed(offset))
    }

    /// Returns the best estimate of the Unix time in milliseconds at shard time `time`, or `None` if the voters' clocks
    /// have never agreed.
    pub(crate) fn estimated_unix_millis(&self, time: u64) -> Option<u64> {
        Some(time.saturating_add_signed(self.clock?.agreed_wall_clock_offset?))
    }

    /// Returns the total time in milliseconds during which the shard could not accept writes. This time does not count
    /// towards the expiry of write ids and client sessions.
    pub(crate) fn outage_millis(&self) -> u64 {
        self.clock.map_or(0, |clock| clock.outage_millis)
    }

    /// Returns the service time: the shard time minus outages, in milliseconds. Write ids and client sessions expire by
    /// this clock.
    pub(super) fn time_excluding_outages(&self) -> u64 {
        self.shard_time_millis - self.outage_millis()
    }

    /// Advances the shard time to `time`, in a copy of the state machine of a shard that is frozen for a merge, so that
    /// TTLs keep running during the merge. The elapsed time is recorded as an outage, which keeps the write ids that
    /// deduplicate retries from aging. They must not age, because clients cannot retry on a frozen shard.
    pub(crate) fn advance_clock_while_frozen(&mut self, time: u64) {
        let passed = time.saturating_sub(self.shard_time_millis);
        self.shard_time_millis += passed;
        if let Some(clock) = &mut self.clock {
            clock.outage_millis += passed;
        }
    }

    /// Merges the clock state of the absorbed shard `right` into this shard's. Each shard records a lower bound on the
    /// offset from its shard time to Unix time. This converts the bound of `right` to this shard's time, and keeps the
    /// higher of the two.
    pub(super) fn absorb_clock(&mut self, right: &KvMachine) {
        if let Some(clock) = &mut self.clock {
            let low = right.clock.and_then(|clock| clock.wall_clock_offset_lower_bound);
            clock.wall_clock_offset_lower_bound = clock
                .wall_clock_offset_lower_bound
                .max(low.map(|low| low + wall_clock_offset_millis(right.shard_time_millis, self.shard_time_millis)));
        }
    }

    /// Copies the shard time and the replicated clock state from `source` into this state machine, and returns the
    /// result. Used when this machine replaces `source` in a recovery from quorum loss.
    pub(crate) fn with_clock_from(self, source: &KvMachine) -> KvMachine {
        KvMachine { shard_time_millis: source.shard_time_millis, clock: source.clock, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tagged::HasTaggedFields;

    const SAMPLE_UNIX_MILLIS: u64 = 1_800_000_000_000;

    fn exact_wall_time(unix_millis: u64) -> WallClockBounds {
        WallClockBounds { earliest_unix_millis: unix_millis, latest_unix_millis: unix_millis }
    }

    #[test]
    fn wall_time_bounds_contain_true_time_despite_one_wrong_clock_of_three() {
        for wrong in [0, SAMPLE_UNIX_MILLIS - 5, SAMPLE_UNIX_MILLIS + 5, 2 * SAMPLE_UNIX_MILLIS] {
            assert_eq!(
                WallClockBounds::from_majority(&mut [wrong, SAMPLE_UNIX_MILLIS, SAMPLE_UNIX_MILLIS], 3),
                Some(exact_wall_time(SAMPLE_UNIX_MILLIS))
            );
            let two = WallClockBounds::from_majority(&mut [wrong, SAMPLE_UNIX_MILLIS], 3).unwrap();
            assert!((two.earliest_unix_millis..=two.latest_unix_millis).contains(&SAMPLE_UNIX_MILLIS), "{two:?}");
            assert_eq!(WallClockBounds::from_majority(&mut [wrong], 3), None);
        }
    }

    #[test]
    fn wall_clock_correction_during_shutdown_is_not_counted_as_downtime() {
        let mut machine = KvMachine::with_default_fields();
        machine.set_clock(5000, true, Some(exact_wall_time(SAMPLE_UNIX_MILLIS)));
        machine.set_clock(9000, true, Some(exact_wall_time(0)));
        assert_eq!(machine.shard_time_at(exact_wall_time(SAMPLE_UNIX_MILLIS + 60_000)), 64_000);
    }

    #[test]
    fn unix_time_estimate_is_unchanged_while_wall_clocks_disagree() {
        for wall in [
            WallClockBounds {
                earliest_unix_millis: SAMPLE_UNIX_MILLIS,
                latest_unix_millis: SAMPLE_UNIX_MILLIS + 3_600_000,
            },
            WallClockBounds { earliest_unix_millis: 0, latest_unix_millis: SAMPLE_UNIX_MILLIS },
        ] {
            let mut machine = KvMachine::with_default_fields();
            machine.set_clock(5000, true, Some(exact_wall_time(SAMPLE_UNIX_MILLIS - 4000)));
            machine.set_clock(9000, false, Some(wall));
            assert_eq!(machine.estimated_unix_millis(9000), Some(SAMPLE_UNIX_MILLIS));
        }
    }

    #[test]
    fn shard_time_cannot_be_converted_after_a_term_without_wall_clock_readings() {
        let mut machine = KvMachine::with_default_fields();
        machine.set_clock(5000, true, Some(exact_wall_time(SAMPLE_UNIX_MILLIS)));
        machine.set_clock(6000, true, None);
        assert_eq!(
            (
                machine.shard_time_at(exact_wall_time(SAMPLE_UNIX_MILLIS + 60_000)),
                machine.unix_millis_upper_bound(6000)
            ),
            (0, None)
        );
        assert!(!machine.are_wall_clock_offsets_accurate(6000, exact_wall_time(SAMPLE_UNIX_MILLIS + 1000)));
    }
}

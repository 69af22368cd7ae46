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
    offsets::{ClockState, OFFSET_TOLERANCE_MILLIS, WallTime, offset},
};
use crate::planted;

impl KvMachine {
    /// Applies [`super::Command::SetClock`]. The command changes no key, so it needs no epoch check and also applies to
    /// a shard that is frozen for a merge.
    pub(super) fn set_clock(&mut self, time: u64, ends_outage: bool, wall: Option<WallTime>) -> Reply {
        planted!(OutageExpiresWriteIds, let ends_outage = false);
        let clock = self.clock.get_or_insert_default();
        if ends_outage {
            clock.outage_millis += time.saturating_sub(self.time);
        }
        clock.wall_clock_offset_lower_bound =
            clock.wall_clock_offset_lower_bound.max(wall.map(|wall| offset(wall.earliest, time)));
        clock.latest_wall_clock_offset = wall.map(|wall| offset(wall.latest, time));
        if let Some(wall) = wall {
            let lowest = offset(wall.earliest, time);
            let highest = offset(wall.latest, time);
            let kept = clock.agreed_wall_clock_offset.map(|agreed| agreed.max(lowest).min(highest));
            clock.agreed_wall_clock_offset = if wall.is_precise() { Some(highest) } else { kept };
        }
        self.advance_time(time);
        Reply::Done
    }

    /// Returns whether the replicated offsets between shard time and Unix time are still accurate, given that the
    /// voters' clocks show `wall` at shard time `time`.
    pub(crate) fn wall_clock_offsets_match(&self, time: u64, wall: WallTime) -> bool {
        let Some(ClockState { wall_clock_offset_lower_bound: Some(low), latest_wall_clock_offset: Some(high), .. }) =
            self.clock
        else {
            return false;
        };
        offset(wall.earliest, time) <= low + OFFSET_TOLERANCE_MILLIS
            && (offset(wall.latest, time) - high).abs() <= OFFSET_TOLERANCE_MILLIS
    }

    /// Returns an upper bound for the offset from shard time to Unix time, or `None` if the offsets are unknown.
    fn offset_max(&self) -> Option<i64> {
        let clock = self.clock?;
        Some(clock.wall_clock_offset_lower_bound?.max(clock.latest_wall_clock_offset?) + OFFSET_TOLERANCE_MILLIS)
    }

    /// Returns whether the offsets between shard time and Unix time are known. A new leader needs them to measure how
    /// long the shard was down.
    pub(crate) fn has_wall_clock_offsets(&self) -> bool {
        self.offset_max().is_some()
    }

    /// Returns a lower bound for the shard time when the wall clocks show `wall`, or zero if the offsets are unknown.
    pub(crate) fn shard_time_at(&self, wall: WallTime) -> u64 {
        self.offset_max().map_or(0, |offset| wall.earliest.saturating_sub_signed(offset))
    }

    /// Returns an upper bound for the Unix time in milliseconds at shard time `time`, or `None` if the offsets are
    /// unknown. An export stamps remaining TTLs with this time, and a restore subtracts the time that has passed since.
    /// Using an upper bound ensures that no key expires early.
    pub fn unix_millis_upper_bound(&self, time: u64) -> Option<u64> {
        self.offset_max().map(|offset| time.saturating_add_signed(offset))
    }

    /// Returns the best estimate of the Unix time in milliseconds at shard time `time`, or `None` if the voters' clocks
    /// have never agreed.
    pub(crate) fn unix_millis(&self, time: u64) -> Option<u64> {
        Some(time.saturating_add_signed(self.clock?.agreed_wall_clock_offset?))
    }

    /// Returns the total time in milliseconds during which the shard could not accept writes. This time does not count
    /// towards the expiry of write ids and client sessions.
    pub(crate) fn outage_millis(&self) -> u64 {
        self.clock.map_or(0, |clock| clock.outage_millis)
    }

    /// Returns the shard time minus outages, in milliseconds. Write ids and client sessions expire by this clock.
    pub(super) fn time_excluding_outages(&self) -> u64 {
        self.time - self.outage_millis()
    }

    /// Advances the clock of a shard that is frozen for a merge to `time`, in a copy of its state machine. TTLs keep
    /// running meanwhile. The elapsed time counts as an outage, so write ids do not age, because clients cannot retry
    /// on a frozen shard.
    pub(crate) fn advance_frozen(&mut self, time: u64) {
        let passed = time.saturating_sub(self.time);
        self.time += passed;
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
            clock.wall_clock_offset_lower_bound =
                clock.wall_clock_offset_lower_bound.max(low.map(|low| low + offset(right.time, self.time)));
        }
    }

    /// Returns this machine, which replaces `source` after a quorum loss, with the shard time and clock state of
    /// `source`.
    pub(crate) fn with_clock_from(self, source: &KvMachine) -> KvMachine {
        KvMachine { time: source.time, clock: source.clock, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tagged::Tagged;

    const UNIX: u64 = 1_800_000_000_000;

    fn agreed(unix_millis: u64) -> WallTime {
        WallTime { earliest: unix_millis, latest: unix_millis }
    }

    #[test]
    fn wall_time_bounds_contain_true_time_despite_one_wrong_clock_of_three() {
        for wrong in [0, UNIX - 5, UNIX + 5, 2 * UNIX] {
            assert_eq!(WallTime::from_majority(&mut [wrong, UNIX, UNIX], 3), Some(agreed(UNIX)));
            let two = WallTime::from_majority(&mut [wrong, UNIX], 3).unwrap();
            assert!((two.earliest..=two.latest).contains(&UNIX), "{two:?}");
            assert_eq!(WallTime::from_majority(&mut [wrong], 3), None);
        }
    }

    #[test]
    fn wall_clock_correction_during_shutdown_is_not_counted_as_downtime() {
        let mut machine = KvMachine::blank();
        machine.set_clock(5000, true, Some(agreed(UNIX)));
        machine.set_clock(9000, true, Some(agreed(0)));
        assert_eq!(machine.shard_time_at(agreed(UNIX + 60_000)), 64_000);
    }

    #[test]
    fn unix_time_estimate_is_unchanged_while_wall_clocks_disagree() {
        for wall in [WallTime { earliest: UNIX, latest: UNIX + 3_600_000 }, WallTime { earliest: 0, latest: UNIX }] {
            let mut machine = KvMachine::blank();
            machine.set_clock(5000, true, Some(agreed(UNIX - 4000)));
            machine.set_clock(9000, false, Some(wall));
            assert_eq!(machine.unix_millis(9000), Some(UNIX));
        }
    }

    #[test]
    fn shard_time_cannot_be_converted_after_a_term_without_wall_clock_readings() {
        let mut machine = KvMachine::blank();
        machine.set_clock(5000, true, Some(agreed(UNIX)));
        machine.set_clock(6000, true, None);
        assert_eq!((machine.shard_time_at(agreed(UNIX + 60_000)), machine.unix_millis_upper_bound(6000)), (0, None));
        assert!(!machine.wall_clock_offsets_match(6000, agreed(UNIX + 1000)));
    }
}

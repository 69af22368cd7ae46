//! The replicated state that relates a shard's time to wall clocks and to outages.
//!
//! A shard's time runs on monotonic clocks, which cannot measure a stop. So the leader logs the difference between the
//! voters' wall clocks and the shard's time, and a leader that has been down catches up by it (`store::ttl::clock`).
//!
//! Write ids and client sessions age by the *service time*, which is the shard's time without its outages. A client
//! cannot retry during an outage, so its ten minutes must not run out then.

use super::{
    KvMachine, Reply,
    offsets::{ClockState, SLACK_MILLIS, WallTime, offset},
};
use crate::planted;

impl KvMachine {
    /// Applies [`super::Command::SetClock`]. It needs no epoch, and a frozen shard takes it too: it changes no key.
    pub(super) fn set_clock(&mut self, time: u64, ends_outage: bool, wall: Option<WallTime>) -> Reply {
        planted!(OutageAgesIds, let ends_outage = false);
        let clock = self.clock.get_or_insert_default();
        if ends_outage {
            clock.outage_millis += time.saturating_sub(self.time);
        }
        clock.low = clock.low.max(wall.map(|wall| offset(wall.earliest, time)));
        clock.high = wall.map(|wall| offset(wall.latest, time));
        if let Some(wall) = wall {
            let lowest = offset(wall.earliest, time);
            let highest = offset(wall.latest, time);
            let kept = clock.agreed.map(|agreed| agreed.max(lowest).min(highest));
            clock.agreed = if wall.is_precise() { Some(highest) } else { kept };
        }
        self.learn_time(time);
        Reply::Done
    }

    /// Whether the logged offsets are still close to those of `wall` at this time of the shard.
    pub(crate) fn has_offsets_of(&self, time: u64, wall: WallTime) -> bool {
        let Some(ClockState { low: Some(low), high: Some(high), .. }) = self.clock else { return false };
        offset(wall.earliest, time) <= low + SLACK_MILLIS && (offset(wall.latest, time) - high).abs() <= SLACK_MILLIS
    }

    /// An upper bound of the offset; `None` if none is known.
    fn offset_max(&self) -> Option<i64> {
        let clock = self.clock?;
        Some(clock.low?.max(clock.high?) + SLACK_MILLIS)
    }

    /// Whether a leader can measure a stop by wall clocks.
    pub(crate) fn has_offsets(&self) -> bool {
        self.offset_max().is_some()
    }

    /// The time that the shard has surely reached when the wall clocks show `wall`; zero without offsets.
    pub(crate) fn time_at(&self, wall: WallTime) -> u64 {
        self.offset_max().map_or(0, |offset| wall.earliest.saturating_sub_signed(offset))
    }

    /// The Unix time in milliseconds that has surely not passed at this time of the shard; `None` without offsets.
    /// TTLs that are exported with this stamp can later be shortened by the time since, and end no earlier than promised.
    pub fn stamp(&self, time: u64) -> Option<u64> {
        self.offset_max().map(|offset| time.saturating_add_signed(offset))
    }

    /// The best estimate of the Unix time in milliseconds at this time of the shard; `None` if the clocks have never agreed.
    pub(crate) fn unix_millis(&self, time: u64) -> Option<u64> {
        Some(time.saturating_add_signed(self.clock?.agreed?))
    }

    /// The milliseconds by which the service time lags behind the shard's time.
    pub(crate) fn outage_millis(&self) -> u64 {
        self.clock.map_or(0, |clock| clock.outage_millis)
    }

    /// The time by which write ids and client sessions age.
    pub(super) fn service_time(&self) -> u64 {
        self.time - self.outage_millis()
    }

    /// Advances the copy of a frozen machine to `time`. TTLs go on while a shard is frozen, but it takes no retry.
    pub(crate) fn advance_frozen(&mut self, time: u64) {
        let passed = time.saturating_sub(self.time);
        self.time += passed;
        if let Some(clock) = &mut self.clock {
            clock.outage_millis += passed;
        }
    }

    /// Takes over the offset `low` of a merged shard, whose keys now have this shard's time.
    pub(super) fn absorb_clock(&mut self, right: &KvMachine) {
        if let Some(clock) = &mut self.clock {
            let low = right.clock.and_then(|clock| clock.low);
            clock.low = clock.low.max(low.map(|low| low + offset(right.time, self.time)));
        }
    }

    /// This machine, going on after a recovery with the time of `source`.
    pub(crate) fn with_clock_of(self, source: &KvMachine) -> KvMachine {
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
    fn one_wrong_clock_of_three_never_moves_a_bound_past_the_true_time() {
        for wrong in [0, UNIX - 5, UNIX + 5, 2 * UNIX] {
            assert_eq!(WallTime::of_majority(&mut [wrong, UNIX, UNIX], 3), Some(agreed(UNIX)));
            let two = WallTime::of_majority(&mut [wrong, UNIX], 3).unwrap();
            assert!((two.earliest..=two.latest).contains(&UNIX), "{two:?}");
            assert_eq!(WallTime::of_majority(&mut [wrong], 3), None);
        }
    }

    #[test]
    fn clocks_that_fall_to_1970_and_are_corrected_during_a_stop_add_no_downtime() {
        let mut machine = KvMachine::blank();
        machine.set_clock(5000, true, Some(agreed(UNIX)));
        machine.set_clock(9000, true, Some(agreed(0)));
        assert_eq!(machine.time_at(agreed(UNIX + 60_000)), 64_000);
    }

    #[test]
    fn the_time_of_day_follows_neither_of_two_clocks_that_disagree() {
        for wall in [WallTime { earliest: UNIX, latest: UNIX + 3_600_000 }, WallTime { earliest: 0, latest: UNIX }] {
            let mut machine = KvMachine::blank();
            machine.set_clock(5000, true, Some(agreed(UNIX - 4000)));
            machine.set_clock(9000, false, Some(wall));
            assert_eq!(machine.unix_millis(9000), Some(UNIX));
        }
    }

    #[test]
    fn a_term_without_wall_clocks_suspends_the_offsets() {
        let mut machine = KvMachine::blank();
        machine.set_clock(5000, true, Some(agreed(UNIX)));
        machine.set_clock(6000, true, None);
        assert_eq!((machine.time_at(agreed(UNIX + 60_000)), machine.stamp(6000)), (0, None));
        assert!(!machine.has_offsets_of(6000, agreed(UNIX + 1000)));
    }
}

//! The leader's part in measuring stops. It keeps the offsets between the voters' wall clocks and the shard's time in
//! the log (`shard::clock`), and a leader whose clock has a gap advances it by them.
//!
//! For example, the shard's time is 50 s when the wall clocks show 12:00:00, and all nodes stop for an hour. The next
//! leader finds 50 s in its log, hears 13:00:00 from its voters, and goes on at 3,649 s: a second less than has passed,
//! because the offsets are logged only when they move by more than that.
//!
//! Invariants (workload `ttls`):
//! - wall clocks advance a shard's time only after a gap, so a step of the clocks is harmless once it is logged;
//! - a leader logs the offsets before any other time of its term. Its clock may lag behind the last leader's, and with
//!   the old offsets the next stop would count that lag against newer keys.

use std::time::Duration;

use super::{Ttls, clock::Clock};
use crate::{
    planted,
    probe::probe,
    raft::{Group, Outcome},
    shard::{Command, Reply, WallTime},
    store::feature::Context,
    types::ShardId,
};

/// A leader with a gap waits this long for a majority of wall clocks that agree. Voters send theirs with their votes,
/// so it rarely waits at all. After that it counts only the part of the stop that the clocks prove.
const WALL_CLOCK_WAIT: Duration = Duration::from_secs(1);

impl Ttls {
    /// Closes the gap in the clock of `shard` if this store leads it and has applied all entries of earlier leaders.
    #[inline]
    pub fn close_gap(&mut self, shard: ShardId, cx: &Context) {
        if !self.has_gap(shard) || !cx.replicas.group(shard).is_some_and(Group::has_applied_own_term) {
            return;
        }
        let Some((expiries, machine)) = self.expiries(shard, cx) else { return };
        let counted = expiries.time;
        let has_waited = cx.now.since(expiries.since) >= WALL_CLOCK_WAIT;
        let wall = self.wall_clocks.of_voters(machine.shard(), cx.now);
        if !wall.is_some_and(WallTime::is_precise) && machine.has_offsets() && !has_waited {
            probe!(Ttls, "a restarted leader waits for the wall clocks of its voters");
            return;
        }
        let by_wall = wall.map_or(0, |wall| machine.time_at(wall));
        planted!(IgnoreStops, let by_wall = 0);
        probe!(Ttls, by_wall > counted, "a restarted leader counts its downtime by the wall clocks");
        self.clocks.insert(shard, Clock { since: cx.now, time: counted.max(by_wall), has_gap: false });
    }

    /// The command that must be proposed now in `shard`, if any. `precedes_time` says that another command with a time
    /// follows. Without one, only a change of the offsets is logged, so that an election alone writes nothing.
    pub(super) fn clock_command(&mut self, shard: ShardId, precedes_time: bool, cx: &Context) -> Option<Command> {
        let machine = cx.replicas.led_machine(shard)?;
        let wall = self.wall_clocks.of_voters(machine.shard(), cx.now);
        let (expiries, _) = self.expiries(shard, cx)?;
        let time = expiries.time;
        let ends_outage = expiries.has_had_outage;
        let is_logged = wall.is_none_or(|wall| machine.has_offsets_of(time, wall)) || expiries.logging_clock > 0;
        (ends_outage && precedes_time || !is_logged).then_some(Command::SetClock { time, ends_outage, wall })
    }

    /// The result of [`Self::clock_command`] was proposed.
    pub(super) fn clock_proposed(&mut self, shard: ShardId) {
        if let Some(expiries) = self.expiries.get_mut(&shard) {
            expiries.has_had_outage = false;
            expiries.logging_clock += 1;
        }
    }

    /// The outcome of such a proposal.
    pub fn clock_outcome(&mut self, shard: ShardId, outcome: &Outcome<Reply>) {
        if let Some(expiries) = self.expiries.get_mut(&shard) {
            expiries.has_had_outage |= !matches!(outcome, Outcome::Applied(_));
            expiries.logging_clock = expiries.logging_clock.saturating_sub(1);
        }
    }

    /// This store refuses writes at the moment.
    pub(super) fn note_outage(&mut self) {
        self.expiries.values_mut().for_each(|expiries| expiries.has_had_outage = true);
    }

    /// The Unix time in milliseconds by the clock of a shard that this store leads. It is the same whichever node is
    /// asked. A shard without offsets goes by the wall clock of its leader.
    pub fn wall_time(&self, shard: ShardId, cx: &Context) -> u64 {
        let machine = cx.replicas.led_machine(shard).filter(|_| self.knows_time(shard, cx.replicas));
        let by_shard = machine.and_then(|machine| machine.unix_millis(self.leader_time(shard, cx.now)));
        by_shard.or_else(|| self.wall_clocks.of_store(cx.id, cx.now)).unwrap_or(0)
    }
}

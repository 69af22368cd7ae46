//! The leader's part in measuring downtime. The leader logs the offsets between the voters' wall clocks and the shard
//! time (`shard::clock`). A new leader whose shard time has a gap (an interval that it did not count, such as downtime)
//! uses them to catch up.
//!
//! For example, the shard time is 50 s when the wall clocks show 12:00:00, and all nodes stop for an hour. The next
//! leader finds 50 s in its log, gets 13:00:00 from its voters, and continues at 3,649 s. It deducts one second,
//! because the offsets are logged again only when they drift by more than that.
//!
//! Invariants (workload `ttls`):
//! - wall clocks advance the shard time only after a gap, so a wall-clock jump is harmless once it is logged;
//! - a leader logs the offsets before any other timestamp in its term. Its clock may lag behind the previous leader's,
//!   and with the old offsets, the next downtime would deduct that lag from the TTLs of newer keys.

use std::time::Duration;

use super::{TtlScheduler, state::ShardTtlClock};
use crate::{
    planted,
    probe::probe,
    raft::Group,
    shard::{Command, WallClockBounds},
    store::{context::Context, lifecycle::replica::Replica},
};

/// How long a new leader waits for a majority of the voters' wall clocks to agree on the current time. It needs that
/// time to add the shard's downtime to the TTL clock. Voters send their clock readings with their votes, so it rarely
/// waits at all. After the timeout, it adds only the downtime that the available readings prove.
const WALL_CLOCK_AGREEMENT_TIMEOUT: Duration = Duration::from_secs(1);

impl TtlScheduler {
    /// Advances the TTL clock of `replica` by the time during which the shard was down, which that clock may not have
    /// counted. Does so only if the replica leads its shard and has applied all entries of earlier leaders.
    #[inline]
    pub fn advance_clock_past_downtime(&mut self, replica: &mut Replica, cx: &Context) {
        if !replica.ttl.clock_may_have_missed_time() || !replica.group().is_some_and(Group::has_applied_own_term) {
            return;
        }
        let Some((expiries, machine)) = self.leader_expiry_state(replica, cx) else { return };
        let counted = expiries.ttl_clock_millis;
        let has_waited = cx.now.since(expiries.leader_since) >= WALL_CLOCK_AGREEMENT_TIMEOUT;
        let wall = self.wall_clocks.voter_wall_clock_bounds(machine.shard(), cx.now);
        if !wall.is_some_and(WallClockBounds::are_bounds_tight) && machine.has_wall_clock_offsets() && !has_waited {
            probe!(Ttls, "a restarted leader waits for the wall clocks of its voters");
            return;
        }
        let by_wall = wall.map_or(0, |wall| machine.shard_time_at(wall));
        planted!(TtlsIgnoreDowntime, let by_wall = 0);
        probe!(Ttls, by_wall > counted, "a restarted leader counts its downtime by the wall clocks");
        replica.ttl.clock = Some(ShardTtlClock {
            last_set_at: cx.now,
            shard_time_millis: counted.max(by_wall),
            may_have_missed_downtime: false,
        });
    }

    /// Returns the `SetClock` command that `replica` must propose now, if any. The command logs the offsets between the
    /// shard's TTL clock and the voters' wall clocks, and whether the shard may have been unable to accept writes since
    /// its last timestamp (an outage).
    ///
    /// Every term starts with a possible outage. So that an election alone writes nothing, an outage triggers the
    /// command only if `precedes_timestamp` says that a timestamped command follows.
    pub(super) fn clock_update_to_propose(
        &mut self,
        replica: &mut Replica,
        precedes_timestamp: bool,
        cx: &Context,
    ) -> Option<Command> {
        let wall = self.wall_clocks.voter_wall_clock_bounds(replica.machine_if_leader()?.shard(), cx.now);
        let (expiries, machine) = self.leader_expiry_state(replica, cx)?;
        let time = expiries.ttl_clock_millis;
        let ends_outage = expiries.may_have_had_write_outage;
        let is_logged = wall.is_none_or(|wall| machine.are_wall_clock_offsets_accurate(time, wall))
            || expiries.pending_clock_proposals > 0;
        (ends_outage && precedes_timestamp || !is_logged).then_some(Command::SetClock { time, ends_outage, wall })
    }

    /// Returns the Unix time in milliseconds according to the clock of a shard that this store leads, so that the
    /// result does not depend on the node. A shard that has not logged its offset from the wall clocks yet uses its
    /// leader's wall clock.
    pub fn wall_time(&self, replica: &Replica, cx: &Context) -> u64 {
        let machine = replica.machine_if_leader().filter(|_| replica.is_leader_with_valid_clock());
        let by_shard = machine.and_then(|machine| machine.estimated_unix_millis(replica.ttl.time_at(cx.now)));
        by_shard.or_else(|| self.wall_clocks.estimate_unix_millis(cx.store_id, cx.now)).unwrap_or(0)
    }
}

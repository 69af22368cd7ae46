//! Time bounds for failover. After one fault in a fully replicated, calm cluster, each group that the faulty node led
//! must have a new leader within a bound, and every key must be served soon after.
//!
//! Votes may split, so no fixed bound holds for every election. But each failed election uses up a term. The first term
//! therefore has a tight bound, each further term extends it, and only the number of terms is left to chance.

use std::time::Duration;

use matrixkv::types::ShardId;

use crate::knobs::{Knobs, LastFault};

/// Maximum number of terms that a group may need to elect a leader.
pub const TERMS_MAX: u64 = 8;

/// How long a node waits before it checks whether a peer is still alive.
const LOOK: Duration = Duration::from_millis(20);

/// A router's longest backoff between two attempts, plus the prober's own.
const PAUSES: Duration = Duration::from_millis(160 + 20);

/// The longest time that a read waits for one silent store.
const READ_TRY_MAX: Duration = Duration::from_secs(1);

/// Returns the maximum time for one message to arrive and for its receiver to commit.
fn step(knobs: &Knobs) -> Duration {
    knobs.latency_max() + knobs.sync_max() * 2
}

/// Returns the time after `fault` within which `shard` must have a new leader, if it has `voters` voters and the
/// election takes `terms` terms.
pub fn election_bound(knobs: &Knobs, fault: LastFault, shard: ShardId, voters: usize, terms: u64) -> Duration {
    let timeout = knobs.election_timeout();
    // A voter's randomised timeout is up to twice the configured one, and only fires on a tick.
    let timed_out = timeout * 2 + knobs.tick * 2;
    // The voters campaign in turn, one tick apart.
    let turns = knobs.tick * voters as u32;
    let is_fast = fault == LastFault::Stop || fault == LastFault::Kill && shard != ShardId::METADATA;
    let first = match fault {
        // To hand over, the leader needs a follower that has recently responded to a heartbeat.
        LastFault::Stop => knobs.shutdown_delay() + knobs.tick * (knobs.heartbeat_ticks as u32 + 1),
        LastFault::Kill if is_fast => LOOK + turns,
        // The voter with the longest log may campaign while the others still trust their leader, and must then time out
        // again. Prophet's group takes this slow path after a kill too, because data requests do not depend on it.
        _ => timeout + knobs.tick + timed_out,
    };
    // A candidate skips a round of turns before it campaigns again, and turn-taking ends after an election timeout.
    let further = if is_fast && terms <= 2 && turns * 2 < timeout { turns * 2 } else { timed_out };
    let votes = step(knobs) * 8;
    first + votes + (further + votes) * (terms as u32 - 1)
}

/// Returns the time within which an election or a leadership transfer in progress completes.
pub fn settling(knobs: &Knobs) -> Duration {
    knobs.tick + step(knobs) * 8
}

/// Returns the time within which every key must be read and written, once each shard has a leader again.
pub fn service_bound(knobs: &Knobs, fault: LastFault) -> Duration {
    // A follower that has forwarded a read to the old leader gives up after a quarter of an election timeout.
    let found = knobs.election_timeout() / 4 + knobs.tick + PAUSES * 2 + step(knobs) * 16;
    // Stale routes may send a read to the silent node again, and a leader may try in vain to hand over to it.
    let silence = (knobs.request_deadline / 4).min(READ_TRY_MAX) * 2 + knobs.election_timeout();
    if fault.is_silent() { found + silence } else { found }
}

/// Returns the time that a scan of `shards` shards takes without faults: one read of each shard, confirmed by its
/// leader.
pub fn scan_time(knobs: &Knobs, shards: usize) -> Duration {
    step(knobs) * 4 * shards as u32
}

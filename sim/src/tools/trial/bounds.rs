//! Failover in time: after one fault in a whole and calm cluster, each group that the node led has another leader
//! within a bound, and every key is served soon after.
//!
//! Votes may split, so no bound holds for every election. But each election that fails uses up a term. So the first
//! term has a tight bound, each further one adds to it, and only the number of terms is a matter of chance.

use std::time::Duration;

use matrixkv::types::ShardId;

use crate::knobs::{Knobs, LastFault};

/// Terms that a group may need for one leader.
pub const TERMS_MAX: u64 = 8;

/// The pause of a node before it looks whether a peer is still there.
const LOOK: Duration = Duration::from_millis(20);

/// The longest pause of a router between two tries, and the prober's own.
const PAUSES: Duration = Duration::from_millis(160 + 20);

/// The longest time that a read waits for one silent store.
const READ_TRY_MAX: Duration = Duration::from_secs(1);

/// A message on its way, and a commit of its receiver.
fn step(knobs: &Knobs) -> Duration {
    knobs.latency_max() + knobs.sync_max() * 2
}

/// The time after `fault` within which `shard`, with so many voters, has its next leader, if that takes so many terms.
pub fn election_bound(knobs: &Knobs, fault: LastFault, shard: ShardId, voters: usize, terms: u64) -> Duration {
    let timeout = knobs.election_timeout();
    // A voter's time-out is up to twice the configured one, and is noticed at a tick.
    let timed_out = timeout * 2 + knobs.tick * 2;
    // The voters ask in turns, a tick apart.
    let turns = knobs.tick * voters as u32;
    let is_fast = fault == LastFault::Stop || fault == LastFault::Kill && shard != ShardId::METADATA;
    let first = match fault {
        // The leader needs a follower that has answered a heartbeat lately.
        LastFault::Stop => knobs.shutdown_delay() + knobs.tick * (knobs.heartbeat_ticks as u32 + 1),
        LastFault::Kill if is_fast => LOOK + turns,
        // The voter with the longest log may ask while the others still trust their leader, and must time out again.
        // Prophet's group waits like this after a kill too, since data do not need it.
        _ => timeout + knobs.tick + timed_out,
    };
    // A candidate lets a round of turns pass before it asks again, and the turns end after an election time-out.
    let further = if is_fast && terms <= 2 && turns * 2 < timeout { turns * 2 } else { timed_out };
    let votes = step(knobs) * 8;
    first + votes + (further + votes) * (terms as u32 - 1)
}

/// The time after which an election or a transfer that has begun is over.
pub fn settling(knobs: &Knobs) -> Duration {
    knobs.tick + step(knobs) * 8
}

/// The time within which every key is read and written, once each shard has a leader again.
pub fn service_bound(knobs: &Knobs, fault: LastFault) -> Duration {
    // A follower that has asked the old leader gives the read back after a quarter of an election time-out.
    let found = knobs.election_timeout() / 4 + knobs.tick + PAUSES * 2 + step(knobs) * 16;
    // Old routes may lead a read to the silent node again, and a leader may try in vain to hand over to it.
    let silence = (knobs.request_deadline / 4).min(READ_TRY_MAX) * 2 + knobs.election_timeout();
    if fault.is_silent() { found + silence } else { found }
}

/// The time that a scan takes for so many shards without a fault: a read of each, which its leader confirms.
pub fn scan_time(knobs: &Knobs, shards: usize) -> Duration {
    step(knobs) * 4 * shards as u32
}

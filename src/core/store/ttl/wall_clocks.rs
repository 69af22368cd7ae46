//! Tracks the wall clocks of this store and of its peers, which send theirs with each "alive" message.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use crate::{
    shard::WallClockBounds,
    types::{Instant, Shard, StoreId},
};

/// The start of 2020 in Unix milliseconds. A clock that shows an earlier time is treated as never set, as on a machine
/// that boots without a battery.
const PLAUSIBLE_UNIX_MILLIS_MIN: u64 = 1_577_836_800_000;

/// A reading of a wall clock.
struct WallClockReading {
    unix_millis: u64,
    /// When this node read its own wall clock or, for a peer's clock, when the peer's reading arrived.
    at: Instant,
    /// The number of ticks since this reading was recorded.
    age_ticks: usize,
}

/// The last reading of each store's wall clock.
#[derive(Default)]
pub(in crate::store) struct WallClocks(BTreeMap<StoreId, WallClockReading>);

impl WallClocks {
    pub fn record(&mut self, store: StoreId, unix_millis: u64, now: Instant) {
        self.0.insert(store, WallClockReading { unix_millis, at: now, age_ticks: 0 });
    }

    /// Drops readings that are older than an election timeout, since those clocks may have jumped meanwhile.
    pub fn tick(&mut self, election_ticks: usize) {
        self.0.retain(|_, reading| {
            reading.age_ticks += 1;
            reading.age_ticks <= election_ticks
        });
    }

    /// Returns the wall clock of `store` at `now` in Unix milliseconds, extrapolated from its last reading, if there is
    /// one.
    pub fn estimate_unix_millis(&self, store: StoreId, now: Instant) -> Option<u64> {
        self.0.get(&store).map(|reading| reading.unix_millis + now.since(reading.at).as_millis() as u64)
    }

    /// Returns bounds for the current Unix time, from the wall clocks of the voters of `shard`. Returns `None` unless
    /// the clocks of a majority are known. A clock that shows a time before 2020 was never set, and does not count.
    pub fn voter_wall_clock_bounds(&self, shard: &Shard, now: Instant) -> Option<WallClockBounds> {
        let known = shard.voters().filter_map(|peer| self.estimate_unix_millis(peer.store, now));
        let mut clocks: SmallVec<u64, 8> = known.filter(|clock| *clock >= PLAUSIBLE_UNIX_MILLIS_MIN).collect();
        WallClockBounds::from_majority(&mut clocks, shard.voters().count())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, KeyRange, Peer, PeerRole, ReplicaId, ShardId};

    #[test]
    fn unset_wall_clock_is_ignored() {
        let voter = Peer { replica: ReplicaId(1), store: StoreId(1), role: PeerRole::Voter };
        let shard = Shard { id: ShardId(1), range: KeyRange::all(), epoch: Epoch::FIRST, peers: vec![voter] };
        let mut clocks = WallClocks::default();
        clocks.record(voter.store, 60_000, Instant(1));
        assert_eq!(clocks.voter_wall_clock_bounds(&shard, Instant(1)), None);
        clocks.record(voter.store, PLAUSIBLE_UNIX_MILLIS_MIN, Instant(1));
        assert_eq!(
            clocks.voter_wall_clock_bounds(&shard, Instant(1)).map(|wall| wall.earliest_unix_millis),
            Some(PLAUSIBLE_UNIX_MILLIS_MIN)
        );
    }
}

//! The wall clocks of this store and of its neighbours, which send theirs with each "alive" message.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use crate::{
    shard::WallTime,
    types::{Instant, Shard, StoreId},
};

/// A reading of a wall clock.
struct Reading {
    unix_millis: u64,
    /// When it was taken or arrived.
    at: Instant,
    /// The ticks since then.
    age: usize,
}

/// The last reading of each store's wall clock.
#[derive(Default)]
pub(in crate::store) struct WallClocks(BTreeMap<StoreId, Reading>);

impl WallClocks {
    pub fn hear(&mut self, store: StoreId, unix_millis: u64, now: Instant) {
        self.0.insert(store, Reading { unix_millis, at: now, age: 0 });
    }

    /// Forgets the readings of stores that have been silent for an election timeout, since their clocks may have stepped.
    pub fn tick(&mut self, election_ticks: usize) {
        self.0.retain(|_, reading| {
            reading.age += 1;
            reading.age <= election_ticks
        });
    }

    /// The wall clock of `store` at `now`, if it is known.
    pub fn of_store(&self, store: StoreId, now: Instant) -> Option<u64> {
        self.0.get(&store).map(|reading| reading.unix_millis + now.since(reading.at).as_millis() as u64)
    }

    /// The time by the voters of `shard`; `None` unless the clocks of a majority are known.
    pub fn of_voters(&self, shard: &Shard, now: Instant) -> Option<WallTime> {
        let mut clocks: SmallVec<u64, 8> = shard.voters().filter_map(|peer| self.of_store(peer.store, now)).collect();
        WallTime::of_majority(&mut clocks, shard.voters().count())
    }
}

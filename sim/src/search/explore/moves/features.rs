//! The moves for transactions, consistent snapshots, watches and merges. Each takes several round trips, which are
//! interleaved with other moves.

use super::{Player, command};
use crate::search::explore::mix::{any, pick};

/// First letters for the names of primary locks. They sort between the keys, so a lock may fall into any shard.
const PRIMARY_LOCKS: [&str; 4] = ["b", "f", "n", "u"];

impl Player {
    /// Returns a random non-empty subset of the keys, in ascending order.
    pub(super) fn some_keys(&mut self) -> Vec<&'static str> {
        let sure = self.key();
        self.layout.keys.clone().into_iter().filter(|key| *key == sure || self.rng.chance(0.5)).collect()
    }

    /// Returns `KEY=VALUE` or `KEY=` for each of some random keys.
    pub(super) fn changes(&mut self) -> String {
        let keys = self.some_keys();
        let change = |key| match self.rng.chance(0.15) {
            true => format!("{key}="),
            false => format!("{key}={}", self.rng.between(100, 9999)),
        };
        keys.into_iter().map(change).collect::<Vec<_>>().join(" ")
    }

    /// Delivers some or all messages of a round trip, and sometimes makes another move.
    fn round_trip(&mut self) {
        match self.rng.below(8) {
            0 => command!(self, "deliver {}", self.rng.between(1, 2)),
            _ => self.travel("deliver"),
        }
        if self.rng.chance(0.25) {
            self.moves(1);
        }
    }

    /// Begins or advances a transaction. Its coordinator may die, or another node may resolve it.
    pub(super) fn transact(&mut self) {
        let unfinished = self.cluster().unfinished_transactions();
        let name = any(&mut self.rng, &unfinished)
            .filter(|_| self.rng.chance(0.7))
            .unwrap_or_else(|| self.begin_transaction());
        for _ in 0..pick(&mut self.rng, &[1, 2, 3, 5, 8]) {
            match self.rng.below(16) {
                0 | 1 => command!(self, "rescue {name}"),
                2 => command!(self, "step {name} {}", self.focus),
                _ => command!(self, "step {name}"),
            }
            self.round_trip();
        }
        if self.rng.chance(0.1) {
            command!(self, "abandon {name}");
        }
    }

    fn begin_transaction(&mut self) -> String {
        // Use increasing numbers, as a node does, because a shard rejects numbers below that of an aborted transaction.
        let name = format!("{}{}", pick(&mut self.rng, &PRIMARY_LOCKS), self.schedule.len());
        command!(self, "transact {name} {}{}", self.changes(), pick(&mut self.rng, &["", " wait"]));
        name
    }

    /// Takes a consistent snapshot: pauses and resumes some stores, and reads from them later.
    pub(super) fn moment(&mut self) {
        let (cut, key) = (self.rng.between(1, 1 << 30), self.key());
        let mut stores = self.cluster().leaders(key.as_bytes());
        stores.extend(Some(self.focus).filter(|focus| !stores.contains(focus)));
        let steps = ["pause", pick(&mut self.rng, &["", "", "hurry", "hurry", "lapse"]), "resume"];
        for step in steps.into_iter().filter(|step| !step.is_empty()) {
            stores.iter().for_each(|store| command!(self, "moment {store} {step} {cut}"));
            self.round_trip();
        }
        let moves = self.rng.below(3);
        self.moves(moves);
        for store in stores {
            command!(self, "moment {store} page {cut} {}", pick(&mut self.rng, &["a", key]));
            if self.rng.chance(0.9) {
                command!(self, "moment {store} end {cut}");
            }
        }
    }

    /// Sends a watch request for a random key to its leader or to `store`.
    pub(super) fn follow(&mut self, store: u64) {
        let key = self.key();
        let store = if self.rng.chance(0.5) { self.leader(key) } else { store };
        command!(self, "follow {store} {key}{}", pick(&mut self.rng, &["", " any", " wait", " wait any"]));
    }

    /// Merges a shard into its left neighbour. If the chosen shard has none, splits instead.
    pub(super) fn merge(&mut self) {
        if self.cluster().offering().is_empty() {
            let key = self.key();
            let leader = self.leader(key);
            let Some(route) = self.cluster().route(leader, key.as_bytes()) else { return };
            if route.shard.range.start.is_empty() {
                return self.split();
            }
            command!(self, "merge {leader} {}", route.shard.range.start.escape_ascii());
            self.round_trip();
        }
        for _ in 0..pick(&mut self.rng, &[0, 1, 2, 4]) {
            let offering = self.cluster().offering();
            match any(&mut self.rng, &offering) {
                Some(store) if self.rng.chance(0.15) => command!(self, "carry {store} {}", self.focus),
                Some(store) => command!(self, "carry {store}"),
                None => self.travel("run 3"),
            }
            self.round_trip();
        }
    }
}

//! All sessions of a shard as one value, for the rare moments that need them all: expiry, splits, merges and snapshots.

use std::{cmp::Reverse, collections::BTreeMap};

use serde::{Deserialize, Serialize};

use crate::wire::{Judged, Sequence};

/// A session expires after so many milliseconds of the shard's service time without a write.
pub(super) const IDLE_MILLIS: u64 = 10 * 60_000;
/// Entries at which a table is pruned. With about 60 bytes each, they fit into any frame beside a merged shard's rows.
pub(super) const ENTRIES_MAX: u32 = 4096;
/// Sessions that pruning leaves. The gap to [`ENTRIES_MAX`] spreads its cost over many writes.
pub(super) const SESSIONS_KEPT: usize = 3072;
/// Floors of users that pruning leaves.
const FLOORS_KEPT: usize = 512;

/// The name of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Owner {
    pub user: u64,
    /// Zero for the entry with the user's floor.
    pub session: u64,
}

impl Owner {
    pub fn of(sequence: Sequence) -> Owner {
        Owner { user: sequence.user, session: sequence.session.get() }
    }

    /// The entry with the floor of the same user.
    pub fn floor(self) -> Owner {
        Owner { session: 0, ..self }
    }
}

/// The last write of a session, or the floor of a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    /// No number up to this one is executed any more.
    pub number: u64,
    /// The shard's service time when the entry last changed.
    pub time: u64,
    /// The hash of the write's id, and its result. A floor has none.
    pub result: Option<([u8; 16], Judged)>,
}

/// The sessions and the floors of all users.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::shard) struct SessionTable(pub(super) BTreeMap<Owner, Entry>);

impl SessionTable {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Keeps the entry with the higher number.
    pub(super) fn raise(&mut self, owner: Owner, entry: Entry) {
        let kept = self.0.entry(owner).or_insert(entry);
        if kept.number < entry.number {
            *kept = entry;
        }
    }

    /// Replaces idle and surplus sessions by floors. Gives the highest floor that had no space, which then holds for
    /// all users.
    pub(super) fn prune(&mut self, time: u64) -> u64 {
        let mut count_by_user = BTreeMap::new();
        let mut sessions = Vec::new();
        for (owner, entry) in self.newest_first(|owner| owner != owner.floor()) {
            let rank: &mut usize = count_by_user.entry(owner.user).or_default();
            *rank += 1;
            let is_idle = entry.time.saturating_add(IDLE_MILLIS) < time;
            sessions.push((is_idle, *rank, owner, entry.number));
        }
        // Users take turns, so one who opens many sessions loses their own and not those of the others.
        sessions.sort_by_key(|(is_idle, rank, ..)| (*is_idle, *rank));
        for (place, (is_idle, _, owner, number)) in sessions.into_iter().enumerate() {
            if is_idle || place >= SESSIONS_KEPT {
                self.0.remove(&owner);
                self.raise(owner.floor(), Entry { number, time, result: None });
            }
        }
        let mut shared_floor = 0;
        for (owner, entry) in self.newest_first(|owner| owner == owner.floor()).into_iter().skip(FLOORS_KEPT) {
            self.0.remove(&owner);
            shared_floor = shared_floor.max(entry.number);
        }
        assert!(self.0.len() < ENTRIES_MAX as usize, "pruning has left no space for a session");
        shared_floor
    }

    fn newest_first(&self, is_wanted: fn(Owner) -> bool) -> Vec<(Owner, Entry)> {
        let mut entries: Vec<_> = self.0.clone().into_iter().filter(|(owner, _)| is_wanted(*owner)).collect();
        entries.sort_by_key(|(_, entry)| Reverse((entry.time, entry.number)));
        entries
    }
}

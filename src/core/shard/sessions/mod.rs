//! Client sessions: a shard remembers the last write of each, so that a retry gets its result and changes nothing.
//!
//! Session `a` writes with number 7, and the answer is lost. Its retry finds 7, and gets the stored result. Its next
//! write has number 9 and replaces that entry, so a delayed copy of 7 is refused. Ten minutes later the session
//! expires: the entry goes, and the *floor* of its user rises to 9. A copy of 9 is still refused, however late it is.
//!
//! Invariants, which `tests.rs` tries with random histories:
//! - a number is executed only if it is above the entry of its session and above the floors;
//! - the highest of these never falls for any key, also across splits, merges and snapshots. So no number is executed
//!   twice, whatever the clocks do.

mod rows;
mod table;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use self::table::{ENTRIES_MAX, Entry, Owner};
pub(super) use self::{
    rows::{erase, shards},
    table::SessionTable,
};
use crate::{
    engine::{Batch, EngineError},
    planted,
    probe::probe,
    types::ShardId,
    wire::{Judged, Sequence, StaleNumber},
};

/// A write looks for idle sessions at most once in so many milliseconds.
const PRUNE_MILLIS: u64 = 60_000;

/// The summary of a shard's sessions, in the row of its machine. All is zero until a session has written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Sessions {
    entries: u32,
    /// The sum of the entries' hashes. It makes them part of the state that replicas compare.
    hash: u64,
    /// The floor of all users.
    floor: u64,
    /// The highest number that was ever executed.
    highest: u64,
    /// The shard's service time at the last pruning.
    pruned_at: u64,
    /// Whether a user has written in a session. Until then an anonymous write needs no scan.
    has_users: bool,
}

impl Sessions {
    pub fn is_used(&self) -> bool {
        self.highest > 0
    }

    /// The result of the write with this `hash` if it is a retry; `None` if it is to be executed.
    pub fn find(
        &self,
        shard: ShardId,
        sequence: Sequence,
        hash: [u8; 16],
        batch: &Batch,
    ) -> Result<Result<Option<Judged>, StaleNumber>, EngineError> {
        let entries = self.binding_entries(shard, sequence, batch)?;
        planted!(ForgetWriteIds, let entries = Vec::new());
        if let Some((_, judged)) = entries.iter().filter_map(|entry| entry.result).find(|(known, _)| *known == hash) {
            probe!(Retries, "a retry in a session meets the result of its first try");
            return Ok(Ok(Some(judged)));
        }
        // The floors count for a known session too. A merged neighbour may have expired a later number of it.
        let used = entries.iter().map(|entry| entry.number).fold(self.floor, u64::max);
        if sequence.number <= used {
            probe!(Retries, "a shard refuses an old number of a session");
            return Ok(Err(StaleNumber { next: used.saturating_add(1) }));
        }
        Ok(Ok(None))
    }

    /// The last writes and the floors under which an earlier try may be remembered.
    ///
    /// Nodes hear of the cluster's first user at different times, so one try of a write may be anonymous and the next
    /// one a user's, or the reverse. An anonymous caller has all rights, so it may share the sessions of every user.
    fn binding_entries(&self, shard: ShardId, sequence: Sequence, batch: &Batch) -> Result<Vec<Entry>, EngineError> {
        let own = Owner::of(sequence);
        let anonymous = Owner::of(sequence.anonymous());
        planted!(RetryAsOtherUser, {
            return Ok(rows::get(shard, own, batch)?
                .into_iter()
                .chain(rows::get(shard, own.floor(), batch)?)
                .collect());
        });
        let mut entries = Vec::new();
        for (own, anonymous) in [(own, anonymous), (own.floor(), anonymous.floor())] {
            if own != anonymous {
                entries.extend(rows::get(shard, own, batch)?);
                entries.extend(rows::get(shard, anonymous, batch)?);
            } else if self.has_users {
                entries.extend(rows::of_all_users(shard, own, batch)?);
            } else {
                entries.extend(rows::get(shard, own, batch)?);
            }
        }
        Ok(entries)
    }

    /// Remembers the hash and the result of a write that is executed at `time`. Gives the hash of the write that no
    /// retry can ask for any more.
    pub fn record(
        &mut self,
        shard: ShardId,
        sequence: Sequence,
        result: ([u8; 16], Judged),
        time: u64,
        batch: &mut Batch,
    ) -> Result<Option<[u8; 16]>, EngineError> {
        let owner = Owner::of(sequence);
        let last = rows::get(shard, owner, batch)?;
        // A transaction's locks are released after its answer, so the session's next write may have come first.
        if last.is_some_and(|last| last.number >= sequence.number) {
            return Ok(None);
        }
        self.highest = self.highest.max(sequence.number);
        self.has_users |= sequence != sequence.anonymous();
        self.change(shard, owner, last, Some(Entry { number: sequence.number, time, result: Some(result) }), batch);
        if self.entries >= ENTRIES_MAX || time >= self.pruned_at.saturating_add(PRUNE_MILLIS) {
            self.add_and_prune(shard, SessionTable::default(), time, batch)?;
        }
        Ok(last.and_then(|last| last.result).map(|(hash, _)| hash))
    }

    /// Takes over the sessions of a merged shard.
    pub fn absorb(
        &mut self,
        shard: ShardId,
        other: Sessions,
        table: SessionTable,
        time: u64,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        if !other.is_used() {
            return Ok(());
        }
        probe!(Retries, "a merge carries client sessions");
        self.floor = self.floor.max(other.floor);
        self.highest = self.highest.max(other.highest);
        self.has_users |= other.has_users;
        self.add_and_prune(shard, table, time, batch)
    }

    /// The summary of a shard that keeps none of these sessions, and refuses all their numbers.
    pub fn all_expired(self) -> Sessions {
        Sessions { floor: self.highest, highest: self.highest, ..Sessions::default() }
    }

    /// Whether this is the summary of `table`.
    pub fn describes(&self, table: &SessionTable) -> bool {
        let hash = table.0.iter().map(|(owner, entry)| rows::hash(*owner, *entry)).fold(0, u64::wrapping_add);
        hash == self.hash && table.0.len() == self.entries as usize
    }

    /// Reads all entries.
    pub fn load(&self, shard: ShardId, batch: &Batch) -> Result<SessionTable, EngineError> {
        let table = if self.is_used() { rows::load(shard, batch)? } else { SessionTable::default() };
        self.check(shard, &table)?;
        Ok(table)
    }

    /// Makes `table` the rows of a replica that begins with this summary.
    pub fn install(&self, shard: ShardId, table: SessionTable, batch: &mut Batch) -> Result<(), EngineError> {
        self.check(shard, &table)?;
        if self.is_used() {
            probe!(Retries, "a split or a snapshot carries client sessions");
            erase(shard, batch)?;
        }
        for (owner, entry) in table.0 {
            rows::put(shard, owner, Some(entry), batch);
        }
        Ok(())
    }

    fn check(&self, shard: ShardId, table: &SessionTable) -> Result<(), EngineError> {
        if self.describes(table) {
            return Ok(());
        }
        Err(EngineError::Damaged(format!("the client sessions of {shard} are not those that it has counted")))
    }

    fn add_and_prune(
        &mut self,
        shard: ShardId,
        added: SessionTable,
        time: u64,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let mut old = self.load(shard, batch)?;
        let mut new = old.clone();
        for (owner, entry) in added.0 {
            // Its time is that of another shard's clock.
            new.raise(owner, Entry { time, ..entry });
        }
        self.floor = self.floor.max(new.prune(time));
        self.pruned_at = time;
        for (owner, entry) in new.0 {
            self.change(shard, owner, old.0.remove(&owner), Some(entry), batch);
        }
        for (owner, entry) in old.0 {
            self.change(shard, owner, Some(entry), None, batch);
        }
        Ok(())
    }

    fn change(&mut self, shard: ShardId, owner: Owner, old: Option<Entry>, new: Option<Entry>, batch: &mut Batch) {
        if old == new {
            return;
        }
        let hash = |entry: Option<Entry>| entry.map_or(0, |entry| rows::hash(owner, entry));
        self.hash = self.hash.wrapping_sub(hash(old)).wrapping_add(hash(new));
        self.entries = self.entries + u32::from(new.is_some()) - u32::from(old.is_some());
        rows::put(shard, owner, new, batch);
    }
}

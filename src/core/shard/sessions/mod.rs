//! Client sessions. A shard stores the last write of each session, so that a retry gets the original result and changes
//! nothing.
//!
//! For example, session `a` writes with sequence number 7, and the response is lost. The retry finds 7 and gets the
//! stored result. The session's next write has number 9 and replaces the entry, so a delayed duplicate of 7 is
//! rejected. Ten minutes later the session expires: its entry is removed, and its user's *floor* rises to 9. Numbers up
//! to the floor are rejected, so a duplicate of 9 is never applied, however late it arrives.
//!
//! Invariants, which `tests.rs` checks with random histories:
//! - a write is executed only if its sequence number is above its session's entry and above the floors;
//! - for any key, the highest of these bounds never decreases, even across splits, merges and raft snapshots. No
//!   sequence number is therefore executed twice, regardless of clocks.

mod rows;
mod table;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use self::table::{SESSION_ENTRIES_MAX, SessionKey, SessionWatermark};
pub(super) use self::{
    rows::{delete_session_rows, shards_with_session_rows},
    table::SessionTable,
};
use crate::{
    engine::{Batch, EngineError},
    planted,
    probe::probe,
    types::ShardId,
    wire::{ConditionalWriteResult, SessionSequence, StaleSequenceNumber},
};

/// The minimum interval in milliseconds at which writes trigger a search for idle sessions.
const PRUNE_INTERVAL_MILLIS: u64 = 60_000;

/// A summary of a shard's client sessions, stored in the state machine's row. All fields are zero until a session has
/// written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SessionSummary {
    entry_count: u32,
    /// The sum of the hashes of the shard's client session entries. Replicas compare their `SessionSummary` to detect
    /// divergence, so this sum lets them detect differing entries too.
    entry_hash_sum: u64,
    /// Sequence numbers up to this one are rejected for all users, because sessions that the shard no longer tracks may
    /// have used them.
    stale_sequence_number_max: u64,
    /// The highest sequence number of any write that this shard has executed in a client session.
    highest_sequence_number: u64,
    /// The shard's service time (its clock minus outages) when idle sessions were last removed.
    last_pruned_at: u64,
    /// Whether an authenticated user has written in a session. Once one has, the check whether an anonymous write is a
    /// retry must scan the session's entries of all users, instead of reading only the anonymous one.
    has_authenticated_sessions: bool,
}

impl SessionSummary {
    pub fn has_session_writes(&self) -> bool {
        self.highest_sequence_number > 0
    }

    /// Returns the stored result if the write with this `hash` is a retry, `None` if it should be executed, or
    /// [`StaleSequenceNumber`] if its sequence number may have been used.
    pub fn find_earlier_result(
        &self,
        shard: ShardId,
        sequence: SessionSequence,
        hash: [u8; 16],
        batch: &Batch,
    ) -> Result<Result<Option<ConditionalWriteResult>, StaleSequenceNumber>, EngineError> {
        let entries = self.matching_session_entries(shard, sequence, batch)?;
        planted!(ForgetWriteIds, let entries = Vec::new());
        if let Some((_, result)) =
            entries.iter().filter_map(|entry| entry.write_hash_and_result).find(|(known, _)| *known == hash)
        {
            probe!(Retries, "a retry in a session meets the result of its first try");
            return Ok(Ok(Some(result)));
        }
        // Reject a sequence number unless it is above those that this session and the expired sessions have reached.
        // The expired sessions count even if this session is still alive in this shard: another shard may have executed
        // a later write of the same session, expired the session, and then been merged into this shard.
        let used =
            entries.iter().map(|entry| entry.last_sequence_number).fold(self.stale_sequence_number_max, u64::max);
        if sequence.number <= used {
            probe!(Retries, "a shard refuses an old number of a session");
            return Ok(Err(StaleSequenceNumber { next: used.saturating_add(1) }));
        }
        Ok(Ok(None))
    }

    /// Returns the entries of the shard's session table that show whether `sequence` was already used: those of its own
    /// session, and those that hold the highest sequence number of a user's expired sessions.
    ///
    /// The entries may belong to another user. Nodes learn at different times that the cluster's first user was
    /// created, so one attempt of a write may be anonymous and the next authenticated, or the reverse. An anonymous
    /// caller has all permissions, so it may share every user's sessions.
    fn matching_session_entries(
        &self,
        shard: ShardId,
        sequence: SessionSequence,
        batch: &Batch,
    ) -> Result<Vec<SessionWatermark>, EngineError> {
        let own = SessionKey::from_sequence(sequence);
        let anonymous = SessionKey::from_sequence(sequence.with_anonymous_user());
        planted!(RetryAsOtherUser, {
            return Ok(rows::read_session_entry(shard, own, batch)?
                .into_iter()
                .chain(rows::read_session_entry(shard, own.expired_sessions_key(), batch)?)
                .collect());
        });
        let mut entries = Vec::new();
        for (own, anonymous) in [(own, anonymous), (own.expired_sessions_key(), anonymous.expired_sessions_key())] {
            if own != anonymous {
                entries.extend(rows::read_session_entry(shard, own, batch)?);
                entries.extend(rows::read_session_entry(shard, anonymous, batch)?);
            } else if self.has_authenticated_sessions {
                entries.extend(rows::read_entries_for_all_users(shard, own, batch)?);
            } else {
                entries.extend(rows::read_session_entry(shard, own, batch)?);
            }
        }
        Ok(entries)
    }

    /// Records the hash and result of a write that is executed at `time`. Returns the hash of the session's previous
    /// write, which can no longer be retried.
    pub fn record_write_result(
        &mut self,
        shard: ShardId,
        sequence: SessionSequence,
        result: ([u8; 16], ConditionalWriteResult),
        time: u64,
        batch: &mut Batch,
    ) -> Result<Option<[u8; 16]>, EngineError> {
        let session_key = SessionKey::from_sequence(sequence);
        let last = rows::read_session_entry(shard, session_key, batch)?;
        // Do not overwrite the session's entry if it has the same or a higher sequence number. A transaction is
        // recorded only when it releases its locks, after the client has received the response. The session's next
        // write may therefore have been recorded first.
        if last.is_some_and(|last| last.last_sequence_number >= sequence.number) {
            return Ok(None);
        }
        self.highest_sequence_number = self.highest_sequence_number.max(sequence.number);
        self.has_authenticated_sessions |= sequence != sequence.with_anonymous_user();
        self.replace_entry(
            shard,
            session_key,
            last,
            Some(SessionWatermark {
                last_sequence_number: sequence.number,
                last_change_millis: time,
                write_hash_and_result: Some(result),
            }),
            batch,
        );
        if self.entry_count >= SESSION_ENTRIES_MAX || time >= self.last_pruned_at.saturating_add(PRUNE_INTERVAL_MILLIS)
        {
            self.add_sessions_and_prune(shard, SessionTable::default(), time, batch)?;
        }
        Ok(last.and_then(|last| last.write_hash_and_result).map(|(hash, _)| hash))
    }

    /// Adds the client sessions of a shard that is merged into this one.
    pub fn import_merged_shard_sessions(
        &mut self,
        shard: ShardId,
        other: SessionSummary,
        table: SessionTable,
        time: u64,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        if !other.has_session_writes() {
            return Ok(());
        }
        probe!(Retries, "a merge carries client sessions");
        self.stale_sequence_number_max = self.stale_sequence_number_max.max(other.stale_sequence_number_max);
        self.highest_sequence_number = self.highest_sequence_number.max(other.highest_sequence_number);
        self.has_authenticated_sessions |= other.has_authenticated_sessions;
        self.add_sessions_and_prune(shard, table, time, batch)
    }

    /// Returns a summary in which all client sessions have expired. A shard with that summary stores no sessions, but
    /// still rejects every sequence number that they have used.
    pub fn with_all_sessions_expired(self) -> SessionSummary {
        SessionSummary {
            stale_sequence_number_max: self.highest_sequence_number,
            highest_sequence_number: self.highest_sequence_number,
            ..SessionSummary::default()
        }
    }

    /// Returns whether the entry count and checksum in this summary match `table`.
    pub fn matches_table(&self, table: &SessionTable) -> bool {
        let hash = table
            .0
            .iter()
            .map(|(session_key, entry)| rows::session_entry_hash(*session_key, *entry))
            .fold(0, u64::wrapping_add);
        hash == self.entry_hash_sum && table.0.len() == self.entry_count as usize
    }

    /// Reads the stored state of all the shard's client sessions, and verifies it against the entry count and the
    /// checksum in this summary.
    pub fn load_sessions(&self, shard: ShardId, batch: &Batch) -> Result<SessionTable, EngineError> {
        let table = if self.has_session_writes() { rows::load(shard, batch)? } else { SessionTable::default() };
        self.verify_table_checksum(shard, &table)?;
        Ok(table)
    }

    /// Writes the client sessions in `table`, which arrived with a raft snapshot or a split, as the replica's rows.
    /// Fails if they do not match the entry count and the checksum in `self`.
    pub fn install_session_table(
        &self,
        shard: ShardId,
        table: SessionTable,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        self.verify_table_checksum(shard, &table)?;
        if self.has_session_writes() {
            probe!(Retries, "a split or a snapshot carries client sessions");
            delete_session_rows(shard, batch)?;
        }
        for (session_key, entry) in table.0 {
            rows::write_session_entry(shard, session_key, Some(entry), batch);
        }
        Ok(())
    }

    fn verify_table_checksum(&self, shard: ShardId, table: &SessionTable) -> Result<(), EngineError> {
        if self.matches_table(table) {
            return Ok(());
        }
        Err(EngineError::CorruptRow(format!("the stored client sessions of {shard} do not match their checksum")))
    }

    fn add_sessions_and_prune(
        &mut self,
        shard: ShardId,
        added: SessionTable,
        time: u64,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let mut old = self.load_sessions(shard, batch)?;
        let mut new = old.clone();
        for (session_key, entry) in added.0 {
            // Stamp the session with this shard's current time. Its old timestamp is meaningless here, because it was
            // measured on the clock of the shard that was merged into this one.
            new.insert_if_higher(session_key, SessionWatermark { last_change_millis: time, ..entry });
        }
        self.stale_sequence_number_max = self.stale_sequence_number_max.max(new.prune(time));
        self.last_pruned_at = time;
        for (session_key, entry) in new.0 {
            self.replace_entry(shard, session_key, old.0.remove(&session_key), Some(entry), batch);
        }
        for (session_key, entry) in old.0 {
            self.replace_entry(shard, session_key, Some(entry), None, batch);
        }
        Ok(())
    }

    /// Changes the stored entry of `session_key` from `old` to `new`, where `None` means no entry, and updates
    /// `entry_count` and `entry_hash_sum`.
    fn replace_entry(
        &mut self,
        shard: ShardId,
        session_key: SessionKey,
        old: Option<SessionWatermark>,
        new: Option<SessionWatermark>,
        batch: &mut Batch,
    ) {
        if old == new {
            return;
        }
        let hash =
            |entry: Option<SessionWatermark>| entry.map_or(0, |entry| rows::session_entry_hash(session_key, entry));
        self.entry_hash_sum = self.entry_hash_sum.wrapping_sub(hash(old)).wrapping_add(hash(new));
        self.entry_count = self.entry_count + u32::from(new.is_some()) - u32::from(old.is_some());
        rows::write_session_entry(shard, session_key, new, batch);
    }
}

//! The raft log and hard state of a group, stored as rows in the engine.
//!
//! Memory holds the terms of all entries, and the entries that are not applied yet. When raft-rs needs older entries
//! for a lagging follower, it gets `LogTemporarilyUnavailable`, and the next ready cycle reads them from disk.
//!
//! Invariants:
//! - entries are contiguous from `truncated_index + 1`, and `unapplied_entries` holds a suffix of them;
//! - memory and batch change together: the rows of overwritten or truncated entries are removed in the batch that
//!   replaces them;
//! - `start_byte_offset` and the end offsets in `entry_metas` ascend by the size of each entry.

use std::{cell::RefCell, collections::VecDeque};

use bytes::Bytes;
use protobuf::{Message as _, SingularPtrField};
use raft::{
    Error, GetEntriesContext, RaftState, Storage, StorageError,
    eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot, SnapshotMetadata},
};

use super::ApplyState;
use crate::{
    engine::{Batch, EngineError, Table, View, group_key, group_key_array, log_key, log_key_array},
    migrate::format6,
    planted,
    probe::probe,
    types::{ReplicaId, ShardId},
};

/// The raft log and hard state of one replica. Implements the `Storage` trait of raft-rs.
pub(super) struct Log {
    shard: ShardId,
    hard_state: HardState,
    conf_state: ConfState,
    truncated_index: u64,
    truncated_term: u64,
    /// For each log entry after `truncated_index`: its term, and the byte offset in the log at which it ends.
    entry_metas: VecDeque<EntryMeta>,
    /// The term of the last entry in `entry_metas`, if there is one.
    last_term: u64,
    /// The byte [offset](Self::entry_end_byte_offset) at which the first retained entry begins, that is, at which the
    /// last entry removed by compaction ended.
    start_byte_offset: u64,
    /// The entries that are not applied yet.
    unapplied_entries: VecDeque<Entry>,
    /// Applied entries that were read back from disk. They are held only while raft-rs builds a message from them.
    fetched_entries: VecDeque<Entry>,
    /// The deduplicated requests of raft-rs for entries that must be read from disk.
    entry_fetch_requests: RefCell<Vec<EntryFetchRequest>>,
}

/// The in-memory metadata of a log entry on disk.
struct EntryMeta {
    term: u64,
    /// The running total of entry sizes in the log, in bytes, up to and including this entry. The difference between
    /// two such offsets is the size of the entries between them.
    cumulative_bytes: u64,
}

impl EntryMeta {
    fn new(entry: &Entry, offset: u64) -> EntryMeta {
        EntryMeta { term: entry.term, cumulative_bytes: offset + entry_bytes(entry) }
    }
}

/// Returns the size in bytes that `entry` counts for in the log, which is an upper bound of its encoded length.
pub(super) fn entry_bytes(entry: &Entry) -> u64 {
    (entry.data.len() + entry.context.len()) as u64 + ENTRY_OVERHEAD_BYTES
}

/// A request from raft-rs for entries that are only on disk.
pub(super) struct EntryFetchRequest {
    /// The index of the first entry that raft-rs requested.
    pub first_index: u64,
    /// The context that raft-rs passed with the request. It identifies the follower that needs the entries.
    pub context: GetEntriesContext,
}

impl EntryFetchRequest {
    fn is_duplicate_of(&self, other: &EntryFetchRequest) -> bool {
        // The context of a log fetch identifies the follower that needs the entries. raft-rs exposes its contents only
        // through `Debug`, so compare that output.
        self.first_index == other.first_index && format!("{:?}", self.context) == format!("{:?}", other.context)
    }
}

/// The bytes added to an entry's payload when computing its size, to cover the rest of its encoding.
const ENTRY_OVERHEAD_BYTES: u64 = 64;

impl Log {
    /// Loads the log and hard state of `shard`.
    pub fn open(shard: ShardId, apply_state: &ApplyState, view: &View) -> Result<Log, EngineError> {
        let hard_state = match view.get(Table::Hard, &group_key(shard))? {
            Some(bytes) => HardState::parse_from_bytes(&bytes).map_err(corruption_error)?,
            None => HardState::default(),
        };
        let mut entry_metas = VecDeque::<EntryMeta>::new();
        let mut unapplied_entries = VecDeque::new();
        for entry in entries_from(shard, apply_state.truncated_index + 1, view)? {
            let entry = entry?;
            entry_metas
                .push_back(EntryMeta::new(&entry, entry_metas.back().map_or(0, |before| before.cumulative_bytes)));
            if entry.index > apply_state.applied {
                unapplied_entries.push_back(entry);
            }
        }
        let last = apply_state.truncated_index + entry_metas.len() as u64;
        if hard_state.commit < apply_state.applied || apply_state.applied > last {
            return Err(EngineError::CorruptRow(format!(
                "{shard}: applied {}, committed {}, last {last}",
                apply_state.applied, hard_state.commit
            )));
        }
        Ok(Log {
            shard,
            hard_state,
            conf_state: apply_state.conf_state(),
            truncated_index: apply_state.truncated_index,
            truncated_term: apply_state.truncated_term,
            start_byte_offset: 0,
            last_term: entry_metas.back().map_or(0, |entry| entry.term),
            entry_metas,
            unapplied_entries,
            fetched_entries: VecDeque::new(),
            entry_fetch_requests: RefCell::default(),
        })
    }

    /// Writes the initial hard state of a new group; see [`super::INITIAL_LOG_INDEX`]. An uninitialised replica may
    /// already have voted in a later term, in which case its term and vote are preserved.
    pub fn write_initial_state(shard: ShardId, batch: &mut Batch) -> Result<(), EngineError> {
        let stored = batch.get(Table::Hard, &group_key(shard))?;
        planted!(LoseVoteOnSplit, let stored = None);
        let before = match stored {
            Some(bytes) => HardState::parse_from_bytes(&bytes).map_err(corruption_error)?,
            None => HardState::default(),
        };
        probe!(Raft, before.term > 0, "a split meets a replica of the new shard that exists without data");
        let first = HardState { term: super::INITIAL_LOG_INDEX, ..Default::default() };
        let mut hard = if before.term > first.term { before } else { first };
        hard.commit = super::INITIAL_LOG_INDEX;
        write_hard_state(shard, &hard, batch);
        Ok(())
    }

    /// Writes the hard state of a group whose log begins after `index`, with `term` as its current term.
    pub fn write_hard_state_at(shard: ShardId, term: u64, index: u64, batch: &mut Batch) {
        write_hard_state(shard, &HardState { term, commit: index, ..Default::default() }, batch);
    }

    /// Deletes all log entries and the hard state.
    pub fn erase(&self, batch: &mut Batch) {
        for index in self.truncated_index + 1..=self.last_entry_index() {
            batch.delete(Table::Log, log_key(self.shard, index));
        }
        batch.delete(Table::Hard, group_key(self.shard));
    }

    /// Deletes all log entries and the hard state of `shard` without opening the log, which may be unreadable.
    pub fn erase_without_opening(shard: ShardId, batch: &mut Batch) -> Result<(), EngineError> {
        let first = log_key(shard, 0);
        let end = log_key(ShardId(shard.0 + 1), 0);
        let rows = batch.scan(Table::Log, &first, &end)?;
        let rows: Vec<_> = rows.map(|row| Ok(row?.0)).collect::<Result<_, EngineError>>()?;
        rows.into_iter().for_each(|row| batch.delete(Table::Log, row));
        batch.delete(Table::Hard, group_key(shard));
        Ok(())
    }

    pub fn last_entry_index(&self) -> u64 {
        self.truncated_index + self.entry_metas.len() as u64
    }

    pub fn truncated_index(&self) -> u64 {
        self.truncated_index
    }

    /// Returns the total size of the retained entries in bytes.
    pub fn bytes(&self) -> u64 {
        self.end_byte_offset() - self.start_byte_offset
    }

    fn end_byte_offset(&self) -> u64 {
        self.entry_metas.back().map_or(self.start_byte_offset, |last| last.cumulative_bytes)
    }

    /// Returns the byte offset of the end of entry `index`, counted from the start of the log when it was opened.
    /// `index` is clamped to the retained entries.
    pub fn entry_end_byte_offset(&self, index: u64) -> u64 {
        let count = index.min(self.last_entry_index()).saturating_sub(self.truncated_index) as usize;
        count.checked_sub(1).map_or(self.start_byte_offset, |last| self.entry_metas[last].cumulative_bytes)
    }

    /// Returns the lowest index up to which the log must be compacted so that the remaining entries take at most
    /// `limit` bytes.
    pub fn truncation_index_for(&self, limit: u64) -> u64 {
        if self.bytes() <= limit {
            return self.truncated_index;
        }
        let first_kept = self.end_byte_offset() - limit;
        self.truncated_index + 1 + self.entry_metas.partition_point(|entry| entry.cumulative_bytes < first_kept) as u64
    }

    /// Appends entries, and removes the conflicting suffix that they overwrite.
    pub fn append(&mut self, entries: Vec<Entry>, batch: &mut Batch) {
        let Some(first) = entries.first().map(|entry| entry.index) else { return };
        assert!(
            first > self.truncated_index && first <= self.last_entry_index() + 1,
            "{}: appended entries leave a gap in the log",
            self.shard
        );
        assert!(
            first > self.hard_state.commit || self.matches_committed_terms(&entries),
            "{}: append conflicts with a committed entry",
            self.shard
        );
        probe!(Raft, first <= self.last_entry_index(), "a new leader overwrites uncommitted entries");
        for index in first..=self.last_entry_index() {
            batch.delete(Table::Log, log_key(self.shard, index));
        }
        self.entry_metas.truncate((first - self.truncated_index - 1) as usize);
        self.unapplied_entries.retain(|entry| entry.index < first);
        for entry in entries {
            let bytes = entry.write_to_bytes().expect("an entry encodes");
            batch.put_new(Table::Log, &log_key_array(self.shard, entry.index), bytes.into());
            let meta = EntryMeta::new(&entry, self.end_byte_offset());
            self.last_term = meta.term;
            self.entry_metas.push_back(meta);
            self.unapplied_entries.push_back(entry);
        }
    }

    /// Evicts the entries up to `index` from memory. They must be applied, and their batch committed.
    pub fn evict_applied(&mut self, index: u64) {
        while self.unapplied_entries.front().is_some_and(|entry| entry.index <= index) {
            self.unapplied_entries.pop_front();
        }
    }

    /// Returns whether raft-rs is waiting for entries to be read from disk.
    pub fn has_fetch_requests(&self) -> bool {
        !self.entry_fetch_requests.borrow().is_empty()
    }

    /// Takes the pending requests for entries on disk. The caller must [read](Self::read) each one and then notify
    /// raft-rs.
    pub fn take_fetch_requests(&mut self) -> Vec<EntryFetchRequest> {
        std::mem::take(self.entry_fetch_requests.get_mut())
    }

    /// Requeues a request from [`Self::take_fetch_requests`] that was not served, at the front of the queue.
    pub fn requeue_fetch(&mut self, request: EntryFetchRequest) {
        let all = self.entry_fetch_requests.get_mut();
        all.retain(|other| !other.is_duplicate_of(&request));
        all.insert(0, request);
    }

    /// Reads old log entries from disk into memory for a lagging follower: about `bytes_max` bytes of those in
    /// `request`. They replace the entries that an earlier call has read.
    pub fn read(&mut self, request: &EntryFetchRequest, bytes_max: u64, view: &View) -> Result<(), EngineError> {
        probe!(Raft, "a leader reads old entries from disk for a follower");
        self.fetched_entries.clear();
        let mut bytes = 0;
        // Skip any requested entries that have been compacted since the request. raft-rs notices that they are gone
        // when it requests them again.
        for entry in entries_from(self.shard, request.first_index.max(self.truncated_index + 1), view)? {
            let entry = match entry {
                // Stop at the first entry that is not cached, and send only those before it. raft-rs requests the
                // remaining entries once the follower has acknowledged these.
                Err(EngineError::NotCached(_)) if !self.fetched_entries.is_empty() => break,
                entry => entry?,
            };
            bytes += u64::from(entry.compute_size());
            if bytes > bytes_max && !self.fetched_entries.is_empty() {
                break;
            }
            self.fetched_entries.push_back(entry);
        }
        Ok(())
    }

    /// Frees the entries that were read back from disk.
    pub fn clear_fetched(&mut self) {
        self.fetched_entries = VecDeque::new();
    }

    /// Returns whether the committed entries among `entries` have the same terms as those in the log.
    fn matches_committed_terms(&self, entries: &[Entry]) -> bool {
        let committed = entries.iter().filter(|entry| entry.index <= self.hard_state.commit);
        committed.into_iter().all(|entry| self.term(entry.index).is_ok_and(|term| term == entry.term))
    }

    pub fn set_hard_state(&mut self, hard: HardState, batch: &mut Batch) {
        assert!(
            hard.term >= self.hard_state.term && hard.commit >= self.hard_state.commit,
            "{}: hard state term or commit index regressed",
            self.shard
        );
        let may_vote = hard.term > self.hard_state.term || [0, hard.vote].contains(&self.hard_state.vote);
        assert!(may_vote, "{}: voted twice in term {}", self.shard, hard.term);
        self.hard_state = hard;
        self.write_hard_state(batch);
    }

    /// Returns the term and vote of the last hard state that was written to a batch.
    pub fn term_and_vote(&self) -> (u64, ReplicaId) {
        (self.hard_state.term, ReplicaId(self.hard_state.vote))
    }

    /// Records a new commit index in memory. It is persisted together with the entries that are applied as a result.
    pub fn set_commit(&mut self, commit: u64) {
        self.hard_state.commit = commit;
    }

    pub fn write_hard_state(&self, batch: &mut Batch) {
        planted!(ForgetVote, {
            let first = HardState { term: super::INITIAL_LOG_INDEX, vote: 0, ..self.hard_state.clone() };
            return write_hard_state(
                self.shard,
                if self.hard_state.term > first.term { &first } else { &self.hard_state },
                batch,
            );
        });
        write_hard_state(self.shard, &self.hard_state, batch);
    }

    /// Writes the hard state with its commit index lowered to `commit`.
    pub fn write_hard_state_up_to(&self, commit: u64, batch: &mut Batch) {
        assert!(commit <= self.hard_state.commit, "{}: {commit} is not committed", self.shard);
        write_hard_state(self.shard, &HardState { commit, ..self.hard_state.clone() }, batch);
    }

    pub fn set_conf(&mut self, conf: ConfState) {
        self.conf_state = conf;
    }

    /// Removes the entries up to `index`. They must have been applied in this batch or an earlier one, so that a crash
    /// cannot lose both an entry and its effect.
    pub fn truncate(&mut self, index: u64, batch: &mut Batch) {
        assert!(index <= self.last_entry_index(), "{}: truncated past the end", self.shard);
        self.truncated_term = self.term(index).expect("the entry is in the log");
        for old in self.truncated_index + 1..=index {
            batch.write(Table::Log, &log_key_array(self.shard, old), None);
            self.start_byte_offset =
                self.entry_metas.pop_front().map_or(self.start_byte_offset, |entry| entry.cumulative_bytes);
        }
        self.truncated_index = index;
        self.evict_applied(index);
    }

    /// Discards the whole log after a snapshot at `index` and `term` was installed.
    pub fn reset_to_snapshot(&mut self, index: u64, term: u64, conf: ConfState, batch: &mut Batch) {
        for old in self.truncated_index + 1..=self.last_entry_index() {
            batch.delete(Table::Log, log_key(self.shard, old));
        }
        self.entry_metas.clear();
        self.unapplied_entries.clear();
        self.truncated_index = index;
        self.truncated_term = term;
        self.conf_state = conf;
        self.hard_state.commit = self.hard_state.commit.max(index);
        self.write_hard_state(batch);
    }
}

/// Returns the encoded commands in the stored log of `shard` that are not applied yet, in log order.
pub fn unapplied_commands(shard: ShardId, view: &View) -> Result<Vec<Bytes>, EngineError> {
    let mut commands = Vec::new();
    let Some(apply_state) = ApplyState::read(view, shard)? else { return Ok(commands) };
    for entry in entries_from(shard, apply_state.applied + 1, view)? {
        let entry = entry?;
        if entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
            commands.extend(format6::decode::<Vec<Bytes>>(&entry.data)?);
        }
    }
    Ok(commands)
}

/// Iterates over the stored entries of `shard`, starting at index `first`.
fn entries_from(
    shard: ShardId,
    first: u64,
    view: &View,
) -> Result<impl Iterator<Item = Result<Entry, EngineError>> + use<>, EngineError> {
    let rows = view.scan(Table::Log, &log_key(shard, first), &log_key(ShardId(shard.0 + 1), 0))?;
    Ok(rows.zip(first..).map(move |(row, expected)| {
        let entry = Entry::parse_from_bytes(&row?.1).map_err(corruption_error)?;
        if entry.index != expected {
            return Err(EngineError::CorruptRow(format!("{shard}: entry {expected} is missing from the log")));
        }
        Ok(entry)
    }))
}

fn write_hard_state(shard: ShardId, hard: &HardState, batch: &mut Batch) {
    batch.write(
        Table::Hard,
        &group_key_array(shard),
        Some(hard.write_to_bytes().expect("a hard state encodes").into()),
    );
}

fn corruption_error(error: protobuf::ProtobufError) -> EngineError {
    EngineError::CorruptRow(error.to_string())
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState { hard_state: self.hard_state.clone(), conf_state: self.conf_state.clone() })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.truncated_index {
            return Err(Error::Store(StorageError::Compacted));
        }
        assert!(high <= self.last_entry_index() + 1, "{}: asked for entries beyond the log", self.shard);
        let max_size = max_size.into();
        let has_first = |run: &&VecDeque<Entry>| {
            run.front().is_some_and(|first| (first.index..first.index + run.len() as u64).contains(&low))
        };
        let Some(run) = [&self.unapplied_entries, &self.fetched_entries].into_iter().find(has_first) else {
            assert!(context.can_async(), "{}: entry {low} is needed for applying, but is not in memory", self.shard);
            let request = EntryFetchRequest { first_index: low, context };
            let mut requests = self.entry_fetch_requests.borrow_mut();
            if !requests.iter().any(|known| known.is_duplicate_of(&request)) {
                requests.push(request);
            }
            return Err(Error::Store(StorageError::LogTemporarilyUnavailable));
        };
        let first = run[0].index;
        let end = run.len().min((high - first) as usize);
        let mut entries: Vec<Entry> = run.range((low - first) as usize..end).cloned().collect();
        raft::util::limit_size(&mut entries, max_size);
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.truncated_index {
            return Ok(self.truncated_term);
        }
        if index < self.truncated_index {
            return Err(Error::Store(StorageError::Compacted));
        }
        // Fast path: terms never decrease, so if the first and last terms are equal, all entries have that term.
        // raft-rs calls this often, and `entry_metas` is rarely in the CPU cache.
        if self.truncated_term == self.last_term && index <= self.last_entry_index() {
            return Ok(self.truncated_term);
        }
        let entry = self.entry_metas.get((index - self.truncated_index - 1) as usize);
        entry.map(|entry| entry.term).ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.truncated_index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last_entry_index())
    }

    /// Returns a placeholder snapshot without data, which raft-rs puts into a snapshot message. The next ready cycle
    /// replaces it with a real snapshot from its engine view, which is at least as recent as the placeholder.
    fn snapshot(&self, _request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        let metadata = SnapshotMetadata {
            index: self.truncated_index,
            term: self.truncated_term,
            conf_state: SingularPtrField::some(self.conf_state.clone()),
            ..Default::default()
        };
        let mut placeholder = Snapshot::default();
        placeholder.set_metadata(metadata);
        Ok(placeholder)
    }
}

//! The state of a shard's state machine, and the row accessors that all commands share. Writes, membership changes and
//! splits are applied in their own modules.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Reply, Row, RowHeader, ShardStats, VersionedValue,
    commits::RecentCommits,
    offsets::ReplicatedClockState,
    range_state::MergeAndTombstoneState,
    removals::RecentKeyRemovals,
    replays::{StoredResultsSummary, StoredTxnResultsTable},
    row::extract_value,
    sessions::{SessionSummary, SessionTable},
};
use crate::{
    engine::{Batch, EngineError, LONG_LIVED_HEADER_VALUE_BYTES_MIN, Table, View},
    planted,
    probe::{self, probe},
    tagged::HasTaggedFields,
    threshold::{Threshold, threshold},
    types::{KeyRange, Peer, RowChange, RowChangeCause, Shard, ShardId, TracedRowSummary},
    wire::{ChangeEvent, ChangeKind, RangeReply},
};

/// The bit position at which the *generation* begins in a key version. The generation occupies the high bits, and keeps
/// versions from being reused. A recovery from quorum loss sets it to the number of such losses so far. New versions
/// then exceed all earlier ones, because no shard applies 2^44 writes between two losses. A restore from a backup also
/// raises the generation.
const KEY_VERSION_GENERATION_SHIFT: u32 = 44;

/// In simulations, each shard of a new cluster starts with its revision and its time advanced by this value times
/// `shard id % 7`. Runs thus cover high revisions and widely differing shard clocks. Zero in production.
const SIMULATED_INITIAL_SHARD_AGE: Threshold<u64> = threshold!("first-shard-age", 0);

/// The key-value state machine of one replica: the shard descriptor, statistics over its rows, and other replicated
/// metadata. The rows themselves are stored in the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvMachine {
    pub(super) shard: Shard,
    /// The size and checksum of all rows in the shard's range.
    pub(super) stats: ShardStats,
    pub(super) prepared_split: Option<PreparedSplit>,
    /// A counter that increases with each write. A value's version is the revision at which it was written.
    pub(super) revision: u64,
    /// The shard time in milliseconds: the latest timestamp of any applied entry. Zero until one has had a timestamp.
    pub(super) shard_time_millis: u64,
    /// A transaction whose number is at most this cannot create its primary lock (the row that decides whether it
    /// commits) in this shard. This keeps an aborted transaction from committing later.
    pub(super) fenced_txn_number_max: u64,
    /// The state of the shard's merges, its range tombstones, and any shard boundary that an administrator has pinned.
    /// `None` until the shard has had one of these.
    pub(super) merge_and_tombstone_state: Option<Box<MergeAndTombstoneState>>,
    /// A summary of the client sessions. The sessions themselves are stored in separate rows.
    pub(super) session_summary: SessionSummary,
    /// The full table of client sessions, which `session_summary` summarizes. It is filled only while this state
    /// machine is transferred in a raft snapshot, a split or a merge. At other times the sessions are stored in
    /// separate rows.
    pub(super) packed_sessions: SessionTable,
    /// A summary of the transaction results that are kept for retries. The results themselves are stored in separate
    /// rows.
    pub(super) stored_results_summary: StoredResultsSummary,
    /// The transaction results that the shard keeps in order to answer retries. They are normally stored in separate
    /// rows, and are loaded into this field only while the state machine is transferred in a raft snapshot, a split or
    /// a merge.
    pub(super) stored_results_in_transfer: StoredTxnResultsTable,
    /// The offsets between shard time and Unix time, and the total time for which the shard was unavailable. `None`
    /// until a leader writes them to the raft log, which requires cluster version 18.
    pub(super) clock: Option<ReplicatedClockState>,

    // The remaining fields exist only in memory, and are not persisted.
    pub(super) recent_key_removals: RecentKeyRemovals,
    pub(super) recent_commits: RecentCommits,
    /// Whether a command with a timestamp was applied since the last call of `take_timestamp_applied_flag`.
    pub(super) has_applied_timestamp: bool,
    /// The bytes of rows read since the last call of `take_bytes_read`.
    pub(super) bytes_read: u64,
    /// The total size in bytes of the rows that transactions have read, and possibly rewritten, while the current raft
    /// entry is being applied. It is used to limit the work that one entry causes. `take_bytes_read` resets it after
    /// each entry.
    pub(super) txn_bytes_read_in_entry: u64,
    /// The events emitted since the last call of `take_events`.
    pub(super) events: Vec<ApplySideEffect>,
    /// The row changes since the last call of `take_changes`.
    pub(super) row_changes: Vec<RowChange>,
    /// The range that a command has deleted since the last call of `take_deleted_range`.
    pub(super) deleted_range: Option<KeyRange>,
    /// The value changes to report to watches, since the last call of `take_watch_events`.
    pub(super) watch_events: Vec<ChangeEvent>,
}

crate::tagged_fields!(KvMachine {
    untagged: [
        shard,
        stats,
        prepared_split,
        revision,
        shard_time_millis,
        fenced_txn_number_max,
        merge_and_tombstone_state,
        session_summary,
        packed_sessions,
        stored_results_summary,
        stored_results_in_transfer,
        recent_key_removals,
        recent_commits,
        has_applied_timestamp,
        bytes_read,
        txn_bytes_read_in_entry,
        events,
        row_changes,
        deleted_range,
        watch_events,
    ],
    2 => clock,
});

/// The parts of a row that are needed to update the shard stats and to report a change.
pub(super) struct RowSummary {
    stats: ShardStats,
    traced_summary: TracedRowSummary,
    /// The row's value, if it was read and is long. If a write keeps this value and changes only the row's header (the
    /// metadata before the value), the long value does not have to be written again.
    reusable_long_value: Option<Bytes>,
}

impl RowSummary {
    /// Summarizes the row of `key` from its encoded bytes and its decoded content.
    pub fn new(key: &[u8], row: Option<&[u8]>, content: Option<&VersionedValue>) -> RowSummary {
        RowSummary::from_known_stats(
            row.map_or_else(ShardStats::default, |row| ShardStats::from_row(key, row)),
            content,
        )
    }

    /// Summarizes a row whose size and checksum are already known.
    pub fn from_known_stats(stats: ShardStats, content: Option<&VersionedValue>) -> RowSummary {
        let version = content.map(|content| content.version);
        let expiry = content.and_then(|content| content.expiry);
        let value = content.map(|content| &content.value);
        let long_value = value.filter(|value| value.len() >= LONG_LIVED_HEADER_VALUE_BYTES_MIN.get()).cloned();
        RowSummary {
            stats,
            traced_summary: TracedRowSummary { hash: stats.checksum, bytes: stats.bytes, version, expiry },
            reusable_long_value: long_value,
        }
    }
}

/// A split that has been prepared but not yet applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreparedSplit {
    /// The first key of the right half.
    pub key: Bytes,
    /// The id of the new shard.
    pub new_shard_id: ShardId,
    /// The net change in size and checksum of the rows left of the split key, since the split was prepared.
    pub left_half_stats_delta: ShardStats,
}

/// A side effect of an applied command that the store must handle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplySideEffect {
    /// A membership change or a raft snapshot changed the shard descriptor.
    DescriptorChanged {
        /// The new descriptor.
        shard: Shard,
        /// The peer that was removed, if any.
        removed: Option<Peer>,
    },
    /// The shard was split, and its right half became a new shard.
    Split {
        /// The descriptor of the original shard, which keeps the left half.
        left: Shard,
        /// The initial state machine for the replicas of the new shard.
        right: Box<KvMachine>,
    },
    /// The shard was frozen for a merge, and no longer serves requests.
    Frozen(Shard),
    /// The shard has taken over the keys of its right neighbour.
    AbsorbedRightNeighbour {
        /// The descriptor of the surviving shard, with its extended range.
        left: Shard,
        /// The descriptor of the shard that was merged away.
        right: Shard,
        /// The last revision of the shard that was merged away.
        revision: u64,
    },
}

impl KvMachine {
    /// Creates the state machine for a shard whose existing rows add up to `stats`, with no record of earlier writes.
    pub fn new(shard: Shard, stats: ShardStats) -> KvMachine {
        // Key versions are taken from the revision, so start it with the number of quorum losses in its high bits. A
        // recovery from such a loss may drop writes, but their versions must never be reused.
        let revision = shard.epoch.quorum_loss_count() << KEY_VERSION_GENERATION_SHIFT;
        KvMachine { shard, stats, revision, ..KvMachine::with_default_fields() }.clear_recent_history()
    }

    /// Empties the in-memory records of recent key removals and transaction commits, and marks everything up to the
    /// current revision as unknown. Used for a newly loaded machine, which has not seen that history.
    pub(super) fn clear_recent_history(self) -> KvMachine {
        KvMachine {
            recent_key_removals: RecentKeyRemovals::starting_after_revision(self.revision),
            recent_commits: RecentCommits::starting_after(self.revision),
            ..self
        }
    }

    /// Applies [`super::Command::RaiseKeyVersionGeneration`].
    pub(super) fn raise_key_version_generation(&mut self, epoch_version: u64, generation: u64) -> Reply {
        if epoch_version != self.shard.epoch.version || self.is_frozen() {
            return Reply::StaleEpoch(self.shard.clone());
        }
        planted!(RestoreRepeatsVersions, let generation = 0);
        self.revision = self.revision.max(generation << KEY_VERSION_GENERATION_SHIFT);
        let end = &self.shard.range.end;
        Reply::RangeOpResult(if end.is_empty() { RangeReply::Done } else { RangeReply::ContinueAt(end.clone().into()) })
    }

    /// Returns an upper bound for the revision at which `key` was last removed.
    pub(super) fn last_removal_revision(&self, key: &[u8]) -> u64 {
        self.recent_key_removals.last_removal_revision(key)
    }

    /// Returns this machine with the `fenced_txn_number_max` of `other`, so that transactions which `other` has aborted
    /// cannot take a primary lock here and commit.
    pub(crate) fn with_txn_fence_from(self, other: &KvMachine) -> KvMachine {
        KvMachine { fenced_txn_number_max: other.fenced_txn_number_max, ..self }
    }

    /// Creates the state machine for a shard without keys.
    pub fn empty(shard: Shard) -> KvMachine {
        KvMachine::new(shard, ShardStats::default())
    }

    /// Creates the state machine for one of the initial shards of a new cluster.
    pub(crate) fn bootstrap(shard: Shard) -> KvMachine {
        let age = SIMULATED_INITIAL_SHARD_AGE.get() * (shard.id.0 % 7);
        let machine = KvMachine::empty(shard);
        KvMachine { revision: machine.revision + age, shard_time_millis: age, ..machine }.clear_recent_history()
    }

    /// Returns the shard descriptor.
    pub fn shard(&self) -> &Shard {
        &self.shard
    }

    /// Returns the total size of the shard's keys and values in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.stats.bytes
    }

    /// Returns the size and checksum of the shard's rows.
    pub fn stats(&self) -> ShardStats {
        self.stats
    }

    /// Returns the revision of the last write.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Drains the value changes since the last call, which the store reports to watches.
    pub(crate) fn take_watch_events(&mut self) -> std::vec::Drain<'_, ChangeEvent> {
        self.watch_events.drain(..)
    }

    /// Returns the most recently prepared split, unless it has been applied.
    pub fn prepared_split(&self) -> Option<&PreparedSplit> {
        self.prepared_split.as_ref()
    }

    /// Returns the shard time in milliseconds, as of the last applied entry with a timestamp. Zero if there was none.
    pub fn shard_time_millis(&self) -> u64 {
        self.shard_time_millis
    }

    /// Advances the shard time to a command's timestamp. Zero means that the command has no timestamp.
    pub(super) fn advance_time(&mut self, time: u64) {
        self.shard_time_millis = self.shard_time_millis.max(time);
        self.has_applied_timestamp |= time > 0;
    }

    /// Recomputes the shard stats from the rows in `view`, and returns whether they match the tracked stats.
    pub fn verify_stats(&self, view: &View) -> Result<bool, EngineError> {
        let range = &self.shard.range;
        Ok(ShardStats::from_rows(view.scan(Table::Data, &range.start, &range.end)?)? == self.stats)
    }

    /// Returns whether a command may change `key`: the epoch is unchanged since the proposal, the key is in range, and
    /// the shard is not frozen.
    pub(super) fn accepts_write(&self, epoch_version: u64, key: &[u8]) -> bool {
        let is_current = epoch_version == self.shard.epoch.version && self.shard.range.contains(key);
        is_current && !self.is_frozen()
    }

    /// Reads the encoded row of `key` while applying a command. If a range tombstone covers the key, its value is
    /// deleted first.
    #[inline]
    pub(super) fn read_row(&mut self, key: &[u8], batch: &mut Batch) -> Result<Option<Bytes>, EngineError> {
        self.remove_if_range_deleted(key, batch)?;
        let row = batch.get(Table::Data, key)?;
        self.bytes_read += row.as_ref().map_or(0, |row| row.len() as u64);
        Ok(row)
    }

    /// Reads the current row of `key`, with its size and checksum. Unless `needs_value` is set, the returned value may
    /// be empty, which avoids reading a long value from disk.
    pub(super) fn load_row(
        &mut self,
        key: &[u8],
        needs_value: bool,
        batch: &mut Batch,
    ) -> Result<(Row, ShardStats), EngineError> {
        if !needs_value {
            self.remove_if_range_deleted(key, batch)?;
            let Some(preview) = batch.get_preview(Table::Data, key)? else { return Ok(Default::default()) };
            let RowHeader { row_without_value: row, stats_contribution: stats, encoded_row_bytes: bytes } =
                RowHeader::new(key, preview, || batch.get(Table::Data, key))?;
            self.bytes_read += bytes as u64;
            return Ok((row, stats));
        }
        let Some(bytes) = self.read_row(key, batch)? else { return Ok(Default::default()) };
        let row = Row::decode(&bytes)?;
        let stats = ShardStats::from_decoded_row(key, &bytes, &row);
        Ok((row, stats))
    }

    /// Writes or removes the row of `key`, and updates the shard stats. Returns the size and checksum of the new row.
    pub(super) fn replace_row(
        &mut self,
        key: Bytes,
        old: RowSummary,
        new: &Row,
        cause: RowChangeCause,
        batch: &mut Batch,
    ) -> ShardStats {
        let bytes = new.encode();
        let is_locked = new.lock.is_some();
        if new.content.as_ref().map(|content| content.version) != old.traced_summary.version
            && cause != RowChangeCause::RangeTombstoneSweep
        {
            self.emit_watch_event(&key, new.content.as_ref().zip(bytes.as_ref()), cause);
        }
        let stats =
            bytes.as_ref().map_or_else(ShardStats::default, |bytes| ShardStats::from_decoded_row(&key, bytes, new));
        let value_bytes = new.content.as_ref().map_or(0, |content| content.value.len());
        let written = new.content.as_ref().filter(|content| Some(content.version) != old.traced_summary.version);
        let value_hash = written.filter(|_| probe::is_listening()).map(|content| xxh3_64(&content.value));
        let new = RowSummary::from_known_stats(stats, new.content.as_ref());
        self.update_stats(&key, |stats| stats.minus(old.stats).plus(new.stats));
        match bytes {
            // A lock is creating this row, so tell the engine that the row is new. A transaction's primary lock is
            // usually deleted again before the next flush, and the engine can then skip both the write and the
            // deletion.
            Some(bytes) if cause == RowChangeCause::Lock && old.stats == ShardStats::default() => {
                batch.put_new(Table::Data, &key, bytes)
            }
            Some(bytes) if cause == RowChangeCause::Lock && is_locked => {
                batch.update_row_header(&key, bytes, value_bytes)
            }
            Some(bytes) if old.reusable_long_value.is_some() && old.reusable_long_value == new.reusable_long_value => {
                batch.put_long_lived_header(&key, bytes, value_bytes)
            }
            Some(bytes) if cause == RowChangeCause::Lock => batch.put_skipping_unchanged_value(&key, bytes),
            bytes => batch.write(Table::Data, &key, bytes),
        }
        let epoch = self.shard.epoch;
        let shard_time_millis = self.shard_time_millis;
        let before = old.traced_summary;
        let after = new.traced_summary;
        self.row_changes.push(RowChange { key, epoch, shard_time_millis, cause, before, after, is_locked, value_hash });
        new.stats
    }

    /// Records a change of the value of `key`, to be reported to watches. `content` is the new value together with the
    /// encoded row that contains it, or `None` if the key was removed.
    fn emit_watch_event(&mut self, key: &[u8], content: Option<(&VersionedValue, &Bytes)>, cause: RowChangeCause) {
        if content.is_none() {
            self.recent_key_removals.add(key, self.revision);
        }
        let kind = match content {
            // Avoid copying the value into the watch event: for most rows, the event can share the buffer of the row
            // that is written to the engine.
            Some((VersionedValue { version, expiry, value }, row)) => ChangeKind::Put {
                value: extract_value(row, row.len() - value.len()),
                version: *version,
                millis_left: expiry.map(|expiry| expiry.saturating_sub(self.shard_time_millis).max(1)),
            },
            None if cause == RowChangeCause::Expiry => ChangeKind::Expire,
            None => ChangeKind::Delete,
        };
        self.watch_events.push(ChangeEvent { revision: self.revision, key: Bytes::copy_from_slice(key), kind });
    }

    /// Applies `change` to the shard stats, and also to those of a prepared split if `key` is in its left half.
    fn update_stats(&mut self, key: &[u8], change: impl Fn(ShardStats) -> ShardStats) {
        self.stats = change(self.stats);
        let Some(prepared_split) = &mut self.prepared_split else { return };
        let is_left = key < &prepared_split.key[..];
        probe!(SplitsAndMerges, is_left, "a key left of a prepared split is written");
        probe!(SplitsAndMerges, key == &prepared_split.key[..], "the key of a prepared split is written");
        if is_left {
            prepared_split.left_half_stats_delta = change(prepared_split.left_half_stats_delta);
        }
    }
}

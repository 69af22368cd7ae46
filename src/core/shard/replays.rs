//! Stores the results of recent transactions that have a write id, so that retries get the same results. Results are
//! written together with the id, and are transferred with the client sessions. They may be evicted early, since a retry
//! without them still learns which branch ran.
//!
//! Invariant: a shard's stored results take at most [`STORED_RESULTS_BYTES_MAX`] bytes.

use std::{cmp::Reverse, collections::BTreeMap};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    engine::{Batch, EngineError, Table},
    probe::probe,
    threshold::{Threshold, threshold},
    types::ShardId,
    wire::{StoredTxnResults, WriteId, decode, encode},
};

/// How long a transaction's results are retained for retries, in milliseconds, not counting time in which the shard
/// could not accept writes. A key's row retains a write id at least as long, so stored results never belong to an
/// earlier use of the same id.
const STORED_RESULTS_RETENTION_MILLIS: u64 = 10 * 60_000;
/// The minimum interval in milliseconds at which transactions trigger a search for expired results.
const RESULT_PRUNE_INTERVAL_MILLIS: u64 = 60_000;
/// The maximum bytes of transaction results that a shard keeps for retries. A merge sends them in one message with the
/// shard's sessions and rows, and that message must fit into a network frame.
const STORED_RESULTS_BYTES_MAX: Threshold<u64> = threshold!("replay-bytes", 512 << 10);

/// The key prefix of the rows in [`Table::Meta`] that store transaction results for retries. In each key, it is
/// followed by the shard id and the [`StoredResultsKey`].
const STORED_RESULTS_KEY_PREFIX: &[u8] = b"replay/";

/// Identifies a stored result: the hash of the write's id, followed by its user. The user is included because two users
/// may send the same request with the same id.
type StoredResultsKey = [u8; 24];

fn stored_results_key(hash: [u8; 16], user: u64) -> StoredResultsKey {
    let mut entry_key = [0; 24];
    entry_key[..16].copy_from_slice(&hash);
    entry_key[16..].copy_from_slice(&user.to_be_bytes());
    entry_key
}

fn user_hash_of(id: WriteId) -> u64 {
    id.session_sequence().map(|sequence| sequence.user).or(id.user_hash()).unwrap_or(0)
}

fn result_row_key(shard: ShardId, entry_key: &StoredResultsKey) -> Vec<u8> {
    [STORED_RESULTS_KEY_PREFIX, &shard.0.to_be_bytes(), entry_key].concat()
}

/// Returns the inclusive start key and exclusive end key of the rows that store the transaction results of `shard` from
/// `first` to `last`.
fn result_row_key_range(shard: ShardId, first: &StoredResultsKey, last: &StoredResultsKey) -> [Vec<u8>; 2] {
    [result_row_key(shard, first), [&result_row_key(shard, last)[..], &[0]].concat()]
}

/// The results of one committed transaction, and its commit time. A shard stores them so that a retry gets the same
/// results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TimestampedTxnResults {
    /// The shard's service time (its clock minus outages) when the transaction committed.
    committed_at_millis: u64,
    results: StoredTxnResults,
}

impl TimestampedTxnResults {
    /// Returns the approximate stored size in bytes of these results, including `committed_at_millis` and their row
    /// key.
    fn bytes(&self) -> u64 {
        self.results.encoded_len() as u64 + 40
    }

    fn entry_hash(&self, entry_key: &StoredResultsKey) -> u64 {
        xxh3_64(&encode(&(entry_key, self)))
    }

    fn is_expired(&self, time: u64) -> bool {
        self.committed_at_millis.saturating_add(STORED_RESULTS_RETENTION_MILLIS) < time
    }
}

/// All stored transaction results of a shard in one in-memory table, for pruning, splits, merges and raft snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredTxnResultsTable(BTreeMap<StoredResultsKey, TimestampedTxnResults>);

impl StoredTxnResultsTable {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn read(
        shard: ShardId,
        first: &StoredResultsKey,
        last: &StoredResultsKey,
        batch: &Batch,
    ) -> Result<StoredTxnResultsTable, EngineError> {
        let ([start, end], mut table) = (result_row_key_range(shard, first, last), StoredTxnResultsTable::default());
        for row in batch.scan(Table::Meta, &start, &end)? {
            let (key, row) = row?;
            let corrupt = |_| {
                EngineError::CorruptRow(format!(
                    "the key of a stored transaction result has an invalid length of {} bytes",
                    key.len()
                ))
            };
            table.0.insert(key[STORED_RESULTS_KEY_PREFIX.len() + 8..].try_into().map_err(corrupt)?, decode(&row)?);
        }
        Ok(table)
    }
}

/// A summary of a shard's stored transaction results, kept in the state machine's row. All fields are zero until a
/// result is stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredResultsSummary {
    stored_result_bytes: u64,
    /// The sum of the hashes of all stored transaction results. It includes those results in the state hash by which
    /// replicas are compared, although they are kept in separate rows.
    entry_hash_sum: u64,
    /// The shard's service time (its clock minus outages) when expired results were last removed.
    last_prune_service_time: u64,
}

impl StoredResultsSummary {
    pub fn has_ever_stored_results(&self) -> bool {
        *self != StoredResultsSummary::default()
    }

    /// Returns the stored results of transaction `id`, which the shard has recorded as executed. `None` if they are not
    /// retained.
    pub fn find(
        &self,
        shard: ShardId,
        id: WriteId,
        time: u64,
        batch: &Batch,
    ) -> Result<Option<StoredTxnResults>, EngineError> {
        if self.stored_result_bytes == 0 {
            return Ok(None);
        }
        let mut found = StoredTxnResultsTable::read(
            shard,
            &stored_results_key(id.request_hash(), 0),
            &stored_results_key(id.request_hash(), u64::MAX),
            batch,
        )?
        .0;
        // The first attempt of a write in a client session may have been unauthenticated, so also look for results
        // stored under the anonymous user. A write with an `Idempotency-Key` needs no such fallback: here its `id` is
        // the one that the first attempt recorded in the written key's row, so it already names that attempt's user.
        let anonymous = id.session_sequence().map(|sequence| sequence.with_anonymous_user().user);
        let own = [user_hash_of(id)]
            .into_iter()
            .chain(anonymous)
            .find_map(|user| found.remove(&stored_results_key(id.request_hash(), user)));
        // A write that an authenticated user sent first may be retried without credentials. An anonymous retry
        // therefore accepts the transaction results that are stored for any user.
        let entry = own.or_else(|| found.into_values().next().filter(|_| Some(user_hash_of(id)) == anonymous));
        Ok(entry.filter(|entry| !entry.is_expired(time)).map(|entry| entry.results))
    }

    /// Drops the stored results of the write with this `hash`. The client session has moved on to `next_write`, so it
    /// will not retry the earlier one.
    pub fn remove_acknowledged_results(
        &mut self,
        shard: ShardId,
        hash: [u8; 16],
        next_write: WriteId,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        if self.stored_result_bytes == 0 {
            Ok(())
        } else {
            self.put(shard, &stored_results_key(hash, user_hash_of(next_write)), None, batch)
        }
    }

    /// Stores the results of transaction `id`, and prunes the table if needed.
    pub fn record_txn_results(
        &mut self,
        shard: ShardId,
        id: WriteId,
        results: StoredTxnResults,
        time: u64,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        self.put(
            shard,
            &stored_results_key(id.request_hash(), user_hash_of(id)),
            Some(TimestampedTxnResults { committed_at_millis: time, results }),
            batch,
        )?;
        if self.stored_result_bytes > STORED_RESULTS_BYTES_MAX.get()
            || time >= self.last_prune_service_time.saturating_add(RESULT_PRUNE_INTERVAL_MILLIS)
        {
            self.prune_stored_results(shard, time, batch)?;
        }
        Ok(())
    }

    /// Adds `table`, the stored transaction results of a shard that is merged into this one. Each shard has its own
    /// service time (its clock minus outages), so the entries' times are converted: `merged_shard_time` in that shard
    /// is the same moment as `time` in this one.
    pub fn import_merged_shard_results(
        &mut self,
        shard: ShardId,
        table: StoredTxnResultsTable,
        (merged_shard_time, time): (u64, u64),
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        if table.is_empty() {
            return Ok(());
        }
        probe!(Retries, "a merge carries the results of transactions");
        let own = self.load_stored_results(shard, batch)?;
        for (entry_key, entry) in table.0.into_iter().filter(|(_, entry)| !entry.is_expired(merged_shard_time)) {
            let entry = TimestampedTxnResults {
                committed_at_millis: entry.committed_at_millis.saturating_add(time).saturating_sub(merged_shard_time),
                ..entry
            };
            // If both merged shards have a result under this write id, keep the newer one. An earlier split copied the
            // results to both halves, and one half may have reused the id since.
            if own.0.get(&entry_key).is_none_or(|own| own.committed_at_millis < entry.committed_at_millis) {
                self.put(shard, &entry_key, Some(entry), batch)?;
            }
        }
        self.prune_stored_results(shard, time, batch)
    }

    /// Returns whether the total size and the checksum that `self` records for the shard's stored results match
    /// `table`.
    pub fn matches_table(&self, table: &StoredTxnResultsTable) -> bool {
        let hash = table.0.iter().map(|(entry_key, entry)| entry.entry_hash(entry_key)).fold(0, u64::wrapping_add);
        hash == self.entry_hash_sum
            && table.0.values().map(TimestampedTxnResults::bytes).sum::<u64>() == self.stored_result_bytes
    }

    /// Reads all transaction results that the shard keeps for retries, and verifies them against the hash and size in
    /// this summary.
    pub fn load_stored_results(&self, shard: ShardId, batch: &Batch) -> Result<StoredTxnResultsTable, EngineError> {
        let mut table = StoredTxnResultsTable::default();
        if self.has_ever_stored_results() {
            table = StoredTxnResultsTable::read(shard, &[0; 24], &[u8::MAX; 24], batch)?;
        }
        self.verify_table_checksum(shard, &table)?;
        Ok(table)
    }

    /// Writes the transaction results in `table`, which arrived with a raft snapshot or a split, as the replica's rows.
    /// Fails if their size or checksum differs from that recorded in `self`.
    pub fn install_results_table(
        &self,
        shard: ShardId,
        table: StoredTxnResultsTable,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        self.verify_table_checksum(shard, &table)?;
        probe!(Retries, !table.is_empty(), "a split or a snapshot carries the results of transactions");
        delete_stored_results(shard, batch)?;
        for (entry_key, entry) in table.0 {
            batch.write(Table::Meta, &result_row_key(shard, &entry_key), Some(encode(&entry).into()));
        }
        Ok(())
    }

    fn verify_table_checksum(&self, shard: ShardId, table: &StoredTxnResultsTable) -> Result<(), EngineError> {
        if self.matches_table(table) {
            return Ok(());
        }
        Err(EngineError::CorruptRow(format!("the stored transaction results of {shard} do not match their checksum")))
    }

    /// Drops the stored transaction results that have expired. If the results exceed [`STORED_RESULTS_BYTES_MAX`], also
    /// evicts some until they take three quarters of that limit, which amortizes pruning over many transactions.
    fn prune_stored_results(&mut self, shard: ShardId, time: u64, batch: &mut Batch) -> Result<(), EngineError> {
        let bytes_kept = if self.stored_result_bytes > STORED_RESULTS_BYTES_MAX.get() {
            STORED_RESULTS_BYTES_MAX.get() / 4 * 3
        } else {
            self.stored_result_bytes
        };
        probe!(Retries, bytes_kept < self.stored_result_bytes, "a shard drops results to stay within its budget");
        let mut entries = Vec::from_iter(self.load_stored_results(shard, batch)?.0);
        // Evict by size times age, so that a few long results do not displace short ones, such as counters or fencing
        // tokens.
        let cost = |entry: &TimestampedTxnResults| {
            entry.bytes().saturating_mul(time.saturating_sub(entry.committed_at_millis) + 1)
        };
        entries.sort_by_key(|(_, entry)| Reverse((entry.is_expired(time), cost(entry))));
        for (entry_key, entry) in entries {
            if entry.is_expired(time) || self.stored_result_bytes > bytes_kept {
                self.put(shard, &entry_key, None, batch)?;
            }
        }
        self.last_prune_service_time = time;
        assert!(
            self.stored_result_bytes <= STORED_RESULTS_BYTES_MAX.get(),
            "transaction results still take {} bytes after pruning",
            self.stored_result_bytes
        );
        Ok(())
    }

    fn put(
        &mut self,
        shard: ShardId,
        entry_key: &StoredResultsKey,
        new: Option<TimestampedTxnResults>,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let key = result_row_key(shard, entry_key);
        let old: Option<TimestampedTxnResults> = batch.get(Table::Meta, &key)?.map(|row| decode(&row)).transpose()?;
        if old == new {
            return Ok(());
        }
        let size_and_hash = |entry: &Option<TimestampedTxnResults>| {
            entry.as_ref().map_or((0, 0), |entry| (entry.bytes(), entry.entry_hash(entry_key)))
        };
        let ((old_bytes, old_hash), (new_bytes, new_hash)) = (size_and_hash(&old), size_and_hash(&new));
        self.stored_result_bytes = self.stored_result_bytes + new_bytes - old_bytes;
        self.entry_hash_sum = self.entry_hash_sum.wrapping_add(new_hash).wrapping_sub(old_hash);
        batch.write(Table::Meta, &key, new.map(|entry| encode(&entry).into()));
        Ok(())
    }
}

/// Deletes all stored results of a replica. The rows are not decoded, so that this also works for a corrupt replica.
pub(super) fn delete_stored_results(shard: ShardId, batch: &mut Batch) -> Result<(), EngineError> {
    let [start, end] = result_row_key_range(shard, &[0; 24], &[u8::MAX; 24]);
    let rows: Vec<_> = batch.scan(Table::Meta, &start, &end)?.collect::<Result<_, _>>()?;
    for (key, _) in rows {
        batch.delete(Table::Meta, key);
    }
    Ok(())
}

/// Returns the shard id of each transaction result that the store keeps for retries. A shard with several results is
/// listed several times.
pub(super) fn shards_with_stored_results(batch: &Batch) -> Result<Vec<ShardId>, EngineError> {
    let [_, end] = result_row_key_range(ShardId(u64::MAX), &[0; 24], &[u8::MAX; 24]);
    let shard =
        |key: &[u8]| key[STORED_RESULTS_KEY_PREFIX.len()..].first_chunk().map_or(0, |id| u64::from_be_bytes(*id));
    batch.scan(Table::Meta, STORED_RESULTS_KEY_PREFIX, &end)?.map(|row| Ok(ShardId(shard(&row?.0)))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        engine::Engine,
        env::MemoryDisk,
        wire::{FoundValue, Program, ProgramResult, SessionSequence, StepResult},
    };

    const SHARD: ShardId = ShardId(1);

    fn results_of_size(bytes: usize) -> StoredTxnResults {
        let found = FoundValue { value: vec![0; bytes].into(), version: 1, remaining_ttl_millis: None };
        let ran = ProgramResult { conditions_held: true, results: Some(vec![StepResult::Found(Some(found))]) };
        StoredTxnResults::new(&Program::default(), &ran).unwrap()
    }

    fn engine() -> Engine {
        Engine::open(&MemoryDisk::default(), "/store.redb".as_ref()).unwrap()
    }

    #[test]
    fn large_txn_results_stay_within_budget_without_evicting_small_ones() {
        let engine = engine();
        let mut summary = StoredResultsSummary::default();
        let batch = &mut Batch::new(engine.view());
        let id = |number: u64| Program::default().deduplication_id(&number.to_be_bytes());
        summary.record_txn_results(SHARD, id(0), results_of_size(1), 1, batch).unwrap();
        for time in 1..1000 {
            summary.record_txn_results(SHARD, id(time), results_of_size(16_000), time, batch).unwrap();
            assert!(summary.stored_result_bytes <= STORED_RESULTS_BYTES_MAX.get());
        }
        let find = |number, time| summary.find(SHARD, id(number), time, batch).unwrap();
        assert_eq!(
            [0, 1, 999].map(|number| find(number, 1000)),
            [Some(results_of_size(1)), None, Some(results_of_size(16_000))]
        );
        assert_eq!(
            [find(0, STORED_RESULTS_RETENTION_MILLIS + 1), find(0, STORED_RESULTS_RETENTION_MILLIS + 2)],
            [Some(results_of_size(1)), None]
        );
    }

    #[test]
    fn each_user_gets_their_own_results_until_the_next_write_of_the_session() {
        let engine = engine();
        let mut summary = StoredResultsSummary::default();
        let batch = &mut Batch::new(engine.view());
        let id = |user, number| WriteId::from_session_sequence(SessionSequence::new(user, b"session", number), &());
        summary.record_txn_results(SHARD, id("ann", 1), results_of_size(1), 1, batch).unwrap();
        assert_eq!(summary.find(SHARD, id("bob", 1), 1, batch).unwrap(), None);
        summary.record_txn_results(SHARD, id("bob", 1), results_of_size(2), 1, batch).unwrap();
        summary.remove_acknowledged_results(SHARD, id("ann", 1).request_hash(), id("ann", 2), batch).unwrap();
        summary.record_txn_results(SHARD, id("ann", 2), results_of_size(3), 1, batch).unwrap();
        let found = [("ann", 1), ("bob", 1), ("", 2)].map(|(user, at)| summary.find(SHARD, id(user, at), 1, batch));
        assert_eq!(found.map(Result::unwrap), [None, Some(results_of_size(2)), Some(results_of_size(3))]);
    }
}

//! Writes per-key rows and lease attachments in such a way that a delayed transaction cannot overwrite a newer row.
//!
//! The *applier*, the task that applies a keyspace's log to those rows, stores a random *token* in several fence rows.
//! Each of its transactions is conditional on the token in one of them. A transaction commits in its first shard, while
//! its keys in other shards stay locked for three round trips. Each shard therefore gets its own transactions, which
//! lock only a fence row. Concurrent transactions use different fence rows, so that many shards can be written at once.
//!
//! Invariants:
//! - an applier writes a new token to all fence rows before its first transaction, and after each transaction whose
//!   outcome is unknown (test `a_late_write_of_an_applier_changes_no_row`);
//! - writing a token is conditional on the applier's id in the applier row, so a replaced applier cannot get a new
//!   token (test `a_replaced_applier_gets_no_new_token`).

use std::{collections::BTreeMap, mem, sync::Mutex};

use bytes::Bytes;
use futures_util::future::join_all;
use matrixkv_base::{
    probe::probe,
    threshold::{Threshold, threshold},
    wire::{Edit, KeyCondition},
};

use crate::{
    format::{Error, ErrorCause, rows::encode_number_row_value},
    host::DiskSpacePolicy,
    mvcc::KeyspaceCache,
};

/// The maximum number of rows in one transaction that applies or trims a keyspace's event log. It stays below the limit
/// of 1,024 keys per transaction.
pub(super) const TXN_KEYS_MAX: Threshold<usize> = threshold!("etcd-apply-keys", 1000);
/// The estimated bytes of memory that each row in a [`PendingWrites`] takes in addition to its key and value.
const ROW_OVERHEAD_BYTES: usize = 128;

/// The row changes collected in one pass over a keyspace's event log. Only the last change of each row is kept.
#[derive(Default)]
pub(super) struct PendingWrites {
    /// For each row key, the pending edit and the size in bytes of the row's old value. That size matters because a
    /// shard reads the old value when it locks the row.
    edits_by_row_key: BTreeMap<Bytes, (Edit, usize)>,
    bytes: usize,
}

impl PendingWrites {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn insert(&mut self, key: Bytes, edit: Edit, old_bytes: usize) {
        self.bytes += edit.value_bytes();
        if let Some((last, _)) = self.edits_by_row_key.get_mut(&key) {
            self.bytes -= mem::replace(last, edit).value_bytes();
        } else {
            self.bytes += key.len() + ROW_OVERHEAD_BYTES;
            self.edits_by_row_key.insert(key, (edit, old_bytes));
        }
    }
}

/// Writes the per-key rows that result from applying an etcd keyspace's event log. Each transaction is conditional on a
/// fencing token, so replacing the token invalidates earlier transactions that may still be in flight.
pub(super) struct FencedWriter<'a> {
    cache: &'a KeyspaceCache,
    /// The id of the sequencer (the task that orders a keyspace's writes) on whose behalf these rows are written.
    sequencer_id: u64,
    /// The fencing token on which this writer's transactions are conditional. `None` if a new token must be stored
    /// before the next write, because a transaction with the old one may still be in flight.
    fencing_token: Option<u64>,
}

impl<'a> FencedWriter<'a> {
    pub fn new(cache: &'a KeyspaceCache, sequencer_id: u64) -> FencedWriter<'a> {
        FencedWriter { cache, sequencer_id, fencing_token: None }
    }

    /// Writes all rows of `writes`, to several shards concurrently. After an error, some of the rows may have been
    /// written.
    pub async fn write(&mut self, writes: PendingWrites, space: DiskSpacePolicy) -> Result<(), Error> {
        if writes.edits_by_row_key.is_empty() {
            return Ok(());
        }
        let token = self.ensure_fencing_token().await?;
        let fences = self.cache.row_keys.fencing_token_keys();
        let shards = self.split_into_shard_txns(writes);
        probe!(Etcd, shards.len() > 1, "an etcd applier writes several shards at once");
        let shards = Mutex::new(shards);
        let next_shard = || shards.lock().expect("lock poisoned").pop();
        let this = &*self;
        let run_transactions = async |fence: Bytes| {
            while let Some(transactions) = next_shard() {
                for rows in transactions {
                    this.transact(rows, &fence, token, space).await?;
                }
            }
            Ok(())
        };
        // Wait for all concurrent transactions, even after one has failed. Any of them may have an unknown outcome. The
        // fencing token must then be replaced, so that such a transaction cannot commit later.
        let failures = Vec::from_iter(
            join_all(fences.map(run_transactions)).await.into_iter().filter_map(Result::<(), Error>::err),
        );
        if failures.iter().any(|error| error.may_have_happened() || error.is(ErrorCause::SequencerReplaced)) {
            self.fencing_token = None;
        }
        failures.into_iter().next().map_or(Ok(()), Err)
    }

    /// Returns the current fencing token. If there is none, first generates a random one and stores it in all fence
    /// rows (the rows that hold the valid token). Each transaction of this writer is conditional on one of those rows,
    /// so transactions with an older token then fail.
    async fn ensure_fencing_token(&mut self) -> Result<u64, Error> {
        if let Some(token) = self.fencing_token {
            return Ok(token);
        }
        let token = self.cache.host().random();
        let row_keys = &self.cache.row_keys;
        let writes = row_keys
            .fencing_token_keys()
            .chain([row_keys.legacy_fencing_token_key()])
            .map(|fence| (fence, Edit::Put(encode_number_row_value(token))));
        // Write the new fencing token, on which the log applier's transactions are conditional. It is safe for this
        // write to report a failure and still take effect later: the token is used only after a success, so the late
        // write authorizes no transaction. It only invalidates the token that is in use by then, and the log applier
        // sets another one.
        let result = self
            .cache
            .storage()
            .transact(self.cache.fenced_write_txn(self.sequencer_id, writes), DiskSpacePolicy::MayUseReserve)
            .await?;
        if result.conditions_held {
            Ok(*self.fencing_token.insert(token))
        } else {
            Err(ErrorCause::SequencerReplaced.into())
        }
    }

    /// Groups `writes` by shard, and splits each shard's writes into transactions. Returns one list of transactions per
    /// shard.
    fn split_into_shard_txns(&self, writes: PendingWrites) -> Vec<Vec<Vec<(Bytes, Edit)>>> {
        let (rows, old_bytes): (Vec<_>, Vec<_>) =
            writes.edits_by_row_key.into_iter().map(|(key, (edit, old))| ((key, edit), old)).unzip();
        let groups = self.cache.storage().group_by_shard(&rows);
        let mut rows = rows.into_iter().zip(old_bytes);
        groups.into_iter().map(|group| self.split_into_transactions(rows.by_ref().take(group.len()))).collect()
    }

    fn split_into_transactions(
        &self,
        rows: impl IntoIterator<Item = ((Bytes, Edit), usize)>,
    ) -> Vec<Vec<(Bytes, Edit)>> {
        let mut all: Vec<Vec<_>> = Vec::new();
        let mut bytes = 0;
        for ((key, edit), old_bytes) in rows {
            if all.last().is_none_or(|last| {
                last.len() >= TXN_KEYS_MAX.get() || bytes >= self.cache.limits().row_and_page_bytes_max
            }) {
                all.push(Vec::new());
                bytes = 0;
            }
            bytes += key.len() + edit.value_bytes().max(old_bytes);
            all.last_mut().expect("an element was pushed if the list was empty").push((key, edit));
        }
        all
    }

    async fn transact(
        &self,
        rows: Vec<(Bytes, Edit)>,
        fence: &Bytes,
        token: u64,
        space: DiskSpacePolicy,
    ) -> Result<(), Error> {
        let mut program = self.cache.fenced_write_txn(self.sequencer_id, rows);
        // `fenced_write_txn` fences off a deposed writer with a condition on one row that the whole keyspace shares, so
        // concurrent transactions would contend for that row's lock. Require instead that the row `fence` holds
        // `token`: each concurrent transaction has its own fence row.
        program.conditions = vec![(fence.clone(), KeyCondition::ValueEquals(encode_number_row_value(token)))];
        probe!(Etcd, "an etcd applier sends a transaction");
        let result = self.cache.storage().transact(program, space).await?;
        if result.conditions_held { Ok(()) } else { Err(ErrorCause::SequencerReplaced.into()) }
    }
}

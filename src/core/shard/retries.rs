//! Connects the state machine to its two mechanisms for deduplicating retried writes: each key stores its recent
//! `Idempotency-Key`s ([`super::buckets`]), and the shard stores the last write of each client session
//! ([`super::sessions`]). Stored transaction results ([`super::replays`]) are always transferred together with the
//! sessions.

use std::collections::BTreeSet;

use super::{KvMachine, Reply, recent_writes::RecentWrites, replays, sessions};
use crate::{
    engine::{Batch, EngineError, View},
    probe::probe,
    types::ShardId,
    wire::{ConditionalWriteResult, StoredTxnResults, WriteId},
};

impl KvMachine {
    /// Looks up an earlier attempt of the write `id`. Returns that attempt's id and result, `None` if the write should
    /// be executed, or a rejection. `writes` are the recent write ids in the row of `key`.
    pub(super) fn find_earlier_attempt(
        &mut self,
        key: &[u8],
        id: Option<WriteId>,
        writes: &RecentWrites,
        batch: &mut Batch,
    ) -> Result<Result<Option<(WriteId, ConditionalWriteResult)>, Reply>, EngineError> {
        let Some(id) = id else { return Ok(Ok(None)) };
        let Some(sequence) = id.session_sequence() else { return self.find_write(key, id, writes, batch) };
        let found = self.session_summary.find_earlier_result(self.shard.id, sequence, id.request_hash(), batch)?;
        Ok(found.map(|found| found.map(|result| (id, result))).map_err(Reply::StaleSequenceNumber))
    }

    /// Returns the stored results of a transaction whose `id` was found by [`Self::find_earlier_attempt`].
    pub(super) fn find_stored_txn_results(
        &self,
        id: WriteId,
        batch: &Batch,
    ) -> Result<Option<StoredTxnResults>, EngineError> {
        let txn_results = self.stored_results_summary.find(self.shard.id, id, self.time_excluding_outages(), batch)?;
        probe!(Retries, txn_results.is_some(), "the retry of a transaction gets its results");
        Ok(txn_results)
    }

    /// Records the result of an executed write, so that its retries can be deduplicated. The result goes into the
    /// write's client session, if it has one. A transaction's `txn_results` are stored so that a retry gets the same
    /// response.
    pub(super) fn record_executed_write(
        &mut self,
        id: WriteId,
        result: ConditionalWriteResult,
        txn_results: Option<StoredTxnResults>,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let shard = self.shard.id;
        let mut acknowledged = None;
        if let Some(sequence) = id.session_sequence() {
            acknowledged = self.session_summary.record_write_result(
                shard,
                sequence,
                (id.request_hash(), result),
                self.time_excluding_outages(),
                batch,
            )?;
        }
        if let Some(hash) = acknowledged {
            self.stored_results_summary.remove_acknowledged_results(shard, hash, id, batch)?;
        }
        txn_results.map_or(Ok(()), |txn_results| {
            self.stored_results_summary.record_txn_results(shard, id, txn_results, self.time_excluding_outages(), batch)
        })
    }

    /// Returns whether a client session has ever written to this shard, or a transaction has stored its results in it.
    pub(crate) fn has_sessions(&self) -> bool {
        self.session_summary.has_session_writes() || self.stored_results_summary.has_ever_stored_results()
    }

    /// Returns this state machine with its client sessions and stored transaction results embedded in it. They normally
    /// live in separate rows, but must travel with the state machine in a raft snapshot or a merge.
    pub(crate) fn pack_deduplication_state(self, view: &View) -> Result<KvMachine, EngineError> {
        let shard = self.shard.id;
        let batch = &Batch::new(view.clone());
        let packed_sessions = self.session_summary.load_sessions(shard, batch)?;
        let packed_txn_results = self.stored_results_summary.load_stored_results(shard, batch)?;
        Ok(KvMachine { packed_sessions, stored_results_in_transfer: packed_txn_results, ..self })
    }

    /// Writes the client sessions and stored transaction results to their own rows in `batch`. A raft snapshot or a
    /// split delivers them packed inside the state machine instead.
    pub(crate) fn unpack_deduplication_state(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        self.session_summary.install_session_table(self.shard.id, std::mem::take(&mut self.packed_sessions), batch)?;
        self.stored_results_summary.install_results_table(
            self.shard.id,
            std::mem::take(&mut self.stored_results_in_transfer),
            batch,
        )
    }

    /// Returns this machine, which replaces `source` after a quorum loss, with all client sessions of `source` expired.
    /// Sequence numbers that those sessions have used are still rejected.
    pub(crate) fn inherit_sessions_as_expired(self, source: &KvMachine) -> KvMachine {
        KvMachine { session_summary: source.session_summary.with_all_sessions_expired(), ..self }
    }
}

/// Deletes a replica's client sessions and stored transaction results.
pub(crate) fn erase_sessions(shard: ShardId, batch: &mut Batch) -> Result<(), EngineError> {
    sessions::delete_session_rows(shard, batch)?;
    replays::delete_stored_results(shard, batch)
}

/// Returns the shards that have stored client sessions or transaction results.
pub(crate) fn shards_with_sessions(view: &View) -> Result<BTreeSet<ShardId>, EngineError> {
    Ok(sessions::shards_with_session_rows(view)?
        .into_iter()
        .chain(replays::shards_with_stored_results(&Batch::new(view.clone()))?)
        .collect())
}

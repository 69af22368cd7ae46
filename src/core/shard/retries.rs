//! Connects a machine with its two memories of retried writes: a key remembers each `Idempotency-Key`
//! ([`super::buckets`]), and the shard remembers the last write of each client session ([`super::sessions`]).
//! The results of their transactions ([`super::replays`]) go wherever the sessions go.

use std::collections::BTreeSet;

use super::{KvMachine, Reply, replays, sessions, writes::RecentWrites};
use crate::{
    engine::{Batch, EngineError, View},
    planted,
    probe::probe,
    types::ShardId,
    wire::{Judged, Replay, WriteId},
};

impl KvMachine {
    /// The id and the result of an earlier try of `id`, or a refusal; `None` if the write is to be executed. `writes` are
    /// those in the row of its `key`.
    pub(super) fn earlier_try(
        &mut self,
        key: &[u8],
        id: Option<WriteId>,
        writes: &RecentWrites,
        batch: &mut Batch,
    ) -> Result<Result<Option<(WriteId, Judged)>, Reply>, EngineError> {
        let Some(id) = id else { return Ok(Ok(None)) };
        let Some(sequence) = id.sequence() else { return self.find_write(key, id, writes, batch) };
        let found = self.sessions.find(self.shard.id, sequence, id.bytes(), batch)?;
        Ok(found.map(|found| found.map(|judged| (id, judged))).map_err(Reply::StaleNumber))
    }

    /// The results of the transaction whose `id` [`Self::earlier_try`] has found.
    pub(super) fn earlier_results(&self, id: WriteId, batch: &Batch) -> Result<Option<Replay>, EngineError> {
        let replay = self.replays.find(self.shard.id, id, self.service_time(), batch)?;
        probe!(Retries, replay.is_some(), "the retry of a transaction gets its results");
        Ok(replay)
    }

    /// Remembers the result of an executed write in its session, if it has one, and the results of a transaction.
    pub(super) fn record_try(
        &mut self,
        id: WriteId,
        judged: Judged,
        replay: Option<Replay>,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let (shard, mut acknowledged) = (self.shard.id, None);
        if let Some(sequence) = id.sequence() {
            acknowledged = self.sessions.record(shard, sequence, (id.bytes(), judged), self.service_time(), batch)?;
        }
        planted!(ForgetResults, let replay = None);
        if let Some(hash) = acknowledged {
            self.replays.forget(shard, hash, id, batch)?;
        }
        replay.map_or(Ok(()), |replay| self.replays.record(shard, id, replay, self.service_time(), batch))
    }

    /// Whether a client session has ever written to these keys, or a transaction has left its results.
    pub(crate) fn has_sessions(&self) -> bool {
        self.sessions.is_used() || self.replays.is_used()
    }

    /// This machine with its sessions and results inside, to be sent in a snapshot or a merge.
    pub(crate) fn pack_sessions(self, view: &View) -> Result<KvMachine, EngineError> {
        let (shard, batch) = (self.shard.id, &Batch::new(view.clone()));
        let (packed_sessions, packed_replays) = (self.sessions.load(shard, batch)?, self.replays.load(shard, batch)?);
        Ok(KvMachine { packed_sessions, packed_replays, ..self })
    }

    /// Moves the sessions and results that came with a snapshot or a split into their rows.
    pub(crate) fn unpack_sessions(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        self.sessions.install(self.shard.id, std::mem::take(&mut self.packed_sessions), batch)?;
        self.replays.install(self.shard.id, std::mem::take(&mut self.packed_replays), batch)
    }

    /// This machine, going on after a recovery with keys of `source`, whose sessions all expire.
    pub(crate) fn after_sessions_of(self, source: &KvMachine) -> KvMachine {
        KvMachine { sessions: source.sessions.all_expired(), ..self }
    }
}

/// Removes the sessions and results of a replica.
pub(crate) fn erase_sessions(shard: ShardId, batch: &mut Batch) -> Result<(), EngineError> {
    sessions::erase(shard, batch)?;
    replays::erase(shard, batch)
}

/// The shards that have rows of sessions or results.
pub(crate) fn shards_with_sessions(view: &View) -> Result<BTreeSet<ShardId>, EngineError> {
    Ok(sessions::shards(view)?.into_iter().chain(replays::shards(&Batch::new(view.clone()))?).collect())
}

//! Connects a machine with its two memories of retried writes: the row of a key remembers each `Idempotency-Key`
//! ([`super::writes`]), and the shard remembers the last write of each client session ([`super::sessions`]).

use super::{KvMachine, Reply, writes::RecentWrites};
use crate::{
    engine::{Batch, EngineError, View},
    wire::{Judged, WriteId},
};

impl KvMachine {
    /// The result of an earlier try with this id, or a refusal; `None` if the write is to be executed. `writes` are
    /// those of its key.
    pub(super) fn earlier_try(
        &self,
        id: Option<WriteId>,
        writes: &RecentWrites,
        batch: &Batch,
    ) -> Result<Result<Option<Judged>, Reply>, EngineError> {
        let Some(id) = id else { return Ok(Ok(None)) };
        let Some(sequence) = id.sequence() else {
            return Ok(writes.find(id, self.time).map_err(Reply::KeyIsBusy));
        };
        let found = self.sessions.find(self.shard.id, sequence, id.bytes(), batch)?;
        Ok(found.map_err(|stale| Reply::Invalid(stale.to_string())))
    }

    /// Remembers the result of an executed write in its session, if it has one.
    pub(super) fn record_in_session(
        &mut self,
        id: WriteId,
        judged: Judged,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let Some(sequence) = id.sequence() else { return Ok(()) };
        self.sessions.record(self.shard.id, sequence, (id.bytes(), judged), self.time, batch)
    }

    /// Whether a client session has ever written to these keys.
    pub(crate) fn has_sessions(&self) -> bool {
        self.sessions.is_used()
    }

    /// This machine with its sessions inside, to be sent in a snapshot or a merge.
    pub(crate) fn pack_sessions(self, view: &View) -> Result<KvMachine, EngineError> {
        let packed_sessions = self.sessions.load(self.shard.id, &Batch::new(view.clone()))?;
        Ok(KvMachine { packed_sessions, ..self })
    }

    /// Moves the sessions that came with a snapshot or a split into their rows.
    pub(crate) fn unpack_sessions(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        self.sessions.install(self.shard.id, std::mem::take(&mut self.packed_sessions), batch)
    }

    /// This machine, going on after a recovery with keys of `source`, whose sessions all expire.
    pub(crate) fn after_sessions_of(self, source: &KvMachine) -> KvMachine {
        KvMachine { sessions: source.sessions.all_expired(), ..self }
    }
}

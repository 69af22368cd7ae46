//! Selects the fields of a [`KvMachine`] that are persisted in its row. [`ShardRow`] defines their encoding.

use serde::{Serialize, Serializer};

use super::{
    KvMachine,
    replays::{ReplaySummary, ReplayTable},
    sessions::{SessionSummary, SessionTable},
};
use crate::{
    stored::shard_row::{ShardRow, TrailingField},
    tagged::Tagged,
    wire::CodecError,
};

impl Serialize for KvMachine {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let row = ShardRow {
            first: (&self.shard, self.stats, &self.prepared_split, self.revision),
            time: self.time,
            fence: self.fenced_txn_number_max,
            tail: &self.range_state,
            sessions: &self.sessions,
            packed_sessions: &self.packed_sessions,
            replays: &self.replays,
            packed_replays: &self.packed_txn_results,
            tagged: self.tagged_fields(),
        };
        row.serialize(serializer)
    }
}

impl KvMachine {
    /// Decodes a state machine from its stored row. A row from an older release may lack later fields, but any field
    /// that is present must decode fully: substituting a default would make this replica diverge from the others.
    pub fn decode(row: &[u8]) -> Result<KvMachine, CodecError> {
        let ShardRow {
            first,
            time,
            fence: txn_fence,
            tail: range_state,
            sessions,
            packed_sessions,
            replays,
            packed_replays,
            tagged,
        } = ShardRow::read(row)?;
        let (shard, stats, prepared_split, revision) = first;
        let machine = KvMachine {
            shard,
            stats,
            prepared_split,
            revision,
            time,
            fenced_txn_number_max: txn_fence,
            range_state,
            sessions,
            packed_sessions,
            replays,
            packed_txn_results: packed_replays,
            ..KvMachine::blank()
        };
        machine.with_fields(tagged).map_err(|field| CodecError::Malformed(field.to_string()))
    }
}

impl TrailingField for SessionSummary {
    fn is_in_use(&self) -> bool {
        self.has_session_writes()
    }
}

impl TrailingField for SessionTable {
    fn is_in_use(&self) -> bool {
        !self.is_empty()
    }
}

impl TrailingField for ReplaySummary {
    fn is_in_use(&self) -> bool {
        self.has_ever_stored_results()
    }
}

impl TrailingField for ReplayTable {
    fn is_in_use(&self) -> bool {
        !self.is_empty()
    }
}

//! Selects the fields of a [`KvMachine`] that are persisted in its row. [`ShardRow`] defines their encoding.

use serde::{Serialize, Serializer};

use super::{
    KvMachine,
    replays::{StoredResultsSummary, StoredTxnResultsTable},
    sessions::{SessionSummary, SessionTable},
};
use crate::{
    stored::shard_row::{ShardRow, TrailingField},
    tagged::HasTaggedFields,
    wire::CodecError,
};

impl Serialize for KvMachine {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let row = ShardRow {
            original_fields: (&self.shard, self.stats, &self.prepared_split, self.revision),
            shard_time_millis: self.shard_time_millis,
            highest_rejected_txn_number: self.fenced_txn_number_max,
            range_state: &self.merge_and_tombstone_state,
            client_sessions_summary: &self.session_summary,
            client_sessions_in_transfer: &self.packed_sessions,
            stored_results_summary: &self.stored_results_summary,
            stored_results_in_transfer: &self.stored_results_in_transfer,
            tagged_fields: self.tagged_fields(),
        };
        row.serialize(serializer)
    }
}

impl KvMachine {
    /// Decodes a state machine from its stored row. A row from an older release may lack later fields, but any field
    /// that is present must decode fully: substituting a default would make this replica diverge from the others.
    pub fn decode(row: &[u8]) -> Result<KvMachine, CodecError> {
        let ShardRow {
            original_fields,
            shard_time_millis,
            highest_rejected_txn_number: fenced_txn_number_max,
            range_state,
            client_sessions_summary: session_summary,
            client_sessions_in_transfer: packed_sessions,
            stored_results_summary,
            stored_results_in_transfer: packed_txn_results,
            tagged_fields,
        } = ShardRow::read(row)?;
        let (shard, stats, prepared_split, revision) = original_fields;
        let machine = KvMachine {
            shard,
            stats,
            prepared_split,
            revision,
            shard_time_millis,
            fenced_txn_number_max,
            merge_and_tombstone_state: range_state,
            session_summary,
            packed_sessions,
            stored_results_summary,
            stored_results_in_transfer: packed_txn_results,
            ..KvMachine::with_default_fields()
        };
        machine.with_tagged_fields(tagged_fields).map_err(|field| CodecError::Malformed(field.to_string()))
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

impl TrailingField for StoredResultsSummary {
    fn is_in_use(&self) -> bool {
        self.has_ever_stored_results()
    }
}

impl TrailingField for StoredTxnResultsTable {
    fn is_in_use(&self) -> bool {
        !self.is_empty()
    }
}

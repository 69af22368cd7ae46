//! Selects the fields of a [`KvMachine`] that are persisted in its row. [`ShardRow`] defines their encoding.

use serde::{Serialize, Serializer};

use super::{
    KvMachine,
    replays::{ReplayTable, Replays},
    sessions::{SessionTable, Sessions},
};
use crate::{
    stored::shard_row::{InUse, ShardRow},
    tagged::Tagged,
    wire::CodecError,
};

impl Serialize for KvMachine {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let row = ShardRow {
            first: (&self.shard, self.sums, &self.preparation, self.revision),
            time: self.time,
            fence: self.fence,
            tail: &self.tail,
            sessions: &self.sessions,
            packed_sessions: &self.packed_sessions,
            replays: &self.replays,
            packed_replays: &self.packed_replays,
            tagged: self.tagged_fields(),
        };
        row.serialize(serializer)
    }
}

impl KvMachine {
    /// Decodes a state machine from its stored row. A row from an older release may lack later fields, but any field
    /// that is present must decode fully: substituting a default would make this replica diverge from the others.
    pub fn decode(row: &[u8]) -> Result<KvMachine, CodecError> {
        let ShardRow { first, time, fence, tail, sessions, packed_sessions, replays, packed_replays, tagged } =
            ShardRow::read(row)?;
        let (shard, sums, preparation, revision) = first;
        let machine = KvMachine {
            shard,
            sums,
            preparation,
            revision,
            time,
            fence,
            tail,
            sessions,
            packed_sessions,
            replays,
            packed_replays,
            ..KvMachine::blank()
        };
        machine.with_fields(tagged).map_err(|field| CodecError::Malformed(field.to_string()))
    }
}

impl InUse for Sessions {
    fn is_in_use(&self) -> bool {
        self.is_used()
    }
}

impl InUse for SessionTable {
    fn is_in_use(&self) -> bool {
        !self.is_empty()
    }
}

impl InUse for Replays {
    fn is_in_use(&self) -> bool {
        self.is_used()
    }
}

impl InUse for ReplayTable {
    fn is_in_use(&self) -> bool {
        !self.is_empty()
    }
}

//! Finds a row that a replica has only in its log. A replica that is stalled at one damaged value may have the last
//! copy of another one in the entries behind it, and the snapshot that would end its stall needs that very copy.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::{
    engine::{Batch, EngineError, Table, View, row_hash},
    migrate::format6,
    planted,
    probe::probe,
    raft::{self, GroupRow, Machine as _},
    shard::{Command, KvMachine},
    types::ShardId,
};

/// The result of [`rehearse`].
#[derive(Debug, PartialEq, Eq)]
pub enum Rehearsed {
    /// The row with the hash.
    Found(Bytes),
    /// No command that could be applied writes the row.
    Missing {
        /// The keys whose damaged values kept commands from being applied. Their repair may still lead to the row.
        blocked_by: BTreeSet<Bytes>,
    },
}

/// Applies the rest of the log of `shard` to a batch that is never committed, until `key` has the row with this `hash`.
/// Commands that need a damaged value are left out. That may lead to wrong rows, which the hash rules out. It also
/// shifts the versions, so each row is tried with the `start` of the right one.
pub fn rehearse(view: &View, shard: ShardId, key: &[u8], hash: u64, start: &[u8]) -> Result<Rehearsed, EngineError> {
    let mut blocked_by = BTreeSet::new();
    planted!(MissCopyInLog, return Ok(Rehearsed::Missing { blocked_by }));
    let Some(row) = GroupRow::read(view, shard)?.filter(GroupRow::is_initialised) else {
        return Ok(Rehearsed::Missing { blocked_by });
    };
    let (mut machine, mut batch) = (KvMachine::open(&row.machine, view)?, Batch::new(view.clone()));
    batch.begin_part();
    for command in raft::unapplied(shard, view)? {
        let command = format6::decode::<Command>(&command)?;
        let has_key = match &command {
            Command::Write(write, _) => write.key == key,
            Command::Txn(..) | Command::Expire { .. } => true,
            // The others write no value, and rely on sums that a command which is left out has not changed.
            _ => continue,
        };
        let (before, savepoint) = (machine.row(), batch.savepoint());
        let row = machine.apply(command, &mut batch).and_then(|_| match has_key {
            true => batch.get(Table::Data, key),
            false => Ok(None),
        });
        match row {
            Ok(Some(row)) if row.len() >= start.len() => {
                let row = [start, &row[start.len()..]].concat();
                if row_hash(key, &row) == hash {
                    probe!(Damage, "the last copy of a value is found in the log of a replica that is behind");
                    return Ok(Rehearsed::Found(row.into()));
                }
            }
            Ok(_) => {}
            Err(EngineError::DamagedValue(damaged)) => {
                blocked_by.insert(damaged);
                batch.roll_back(savepoint);
                machine.roll_back(&before, false)?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(Rehearsed::Missing { blocked_by })
}

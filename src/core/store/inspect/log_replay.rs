//! Finds a row that exists only in a replica's unapplied log entries.
//!
//! A replica stops applying entries when it hits a corrupt value, and may need a raft snapshot to continue. The sender
//! of that snapshot may first have to repair a different value, whose last intact copy is in the stalled replica's
//! unapplied entries.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::{
    engine::{Batch, EngineError, Table, View, row_hash},
    migrate::format6,
    planted,
    probe::probe,
    raft::{self, ApplyState, Machine as _},
    shard::{Command, KvMachine},
    types::ShardId,
};

/// The result of [`find_row_in_log`].
#[derive(Debug, PartialEq, Eq)]
pub enum LogSearchResult {
    /// The row that matches the requested hash.
    Found(Bytes),
    /// Replaying the unapplied log did not produce the wanted row.
    Missing {
        /// The keys whose corrupt values prevented commands from being replayed. Once those values are repaired,
        /// another replay may still produce the wanted row.
        blocked_by: BTreeSet<Bytes>,
    },
}

/// Replays the unapplied log of `shard` into a batch that is never committed, until the row of `key` matches `hash`.
///
/// Commands that need a corrupt value are skipped. Rows that come out wrong as a result fail the hash comparison. After
/// a skipped command, even a row with the right value may have the wrong version in its header. So before hashing, the
/// first bytes of each candidate are replaced with `row_prefix`, the first bytes of the wanted row.
pub fn find_row_in_log(
    view: &View,
    shard: ShardId,
    key: &[u8],
    hash: u64,
    row_prefix: &[u8],
) -> Result<LogSearchResult, EngineError> {
    let mut blocked_by = BTreeSet::new();
    planted!(MissCopyInLog, return Ok(LogSearchResult::Missing { blocked_by }));
    let Some(row) = ApplyState::read(view, shard)?.filter(ApplyState::is_initialised) else {
        return Ok(LogSearchResult::Missing { blocked_by });
    };
    let mut machine = KvMachine::open(&row.machine_metadata, view)?;
    let mut batch = Batch::new(view.clone());
    batch.begin_undo_scope();
    for command in raft::unapplied_commands(shard, view)? {
        let command = format6::decode::<Command>(&command)?;
        let has_key = match &command {
            Command::Write(write, _) => write.key == key,
            Command::Txn(..) | Command::RemoveExpired { .. } => true,
            // Skip all other commands. They write no values, and they depend on the shard's stats, which may be wrong
            // because this replay skips commands.
            _ => continue,
        };
        let before = machine.encode_metadata();
        let savepoint = batch.savepoint();
        let row = machine.apply(command, &mut batch).and_then(|_| match has_key {
            true => batch.get(Table::Data, key),
            false => Ok(None),
        });
        match row {
            Ok(Some(row)) if row.len() >= row_prefix.len() => {
                let row = [row_prefix, &row[row_prefix.len()..]].concat();
                if row_hash(key, &row) == hash {
                    probe!(Corruption, "the last copy of a value is found in the log of a replica that is behind");
                    return Ok(LogSearchResult::Found(row.into()));
                }
            }
            Ok(_) => {}
            Err(EngineError::CorruptValue(corrupt)) => {
                blocked_by.insert(corrupt);
                batch.roll_back(savepoint);
                machine.roll_back_to_metadata(&before, false)?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(LogSearchResult::Missing { blocked_by })
}

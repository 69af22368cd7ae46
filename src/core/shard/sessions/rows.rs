//! Stores a shard's client sessions. Each session has its own row, so that the cost of a write does not depend on the
//! number of clients.

use xxhash_rust::xxh3::xxh3_64;

use super::table::{SessionKey, SessionTable, SessionWatermark};
use crate::{
    engine::{Batch, EngineError, Table, View},
    types::ShardId,
    wire::{decode, encode},
};

/// The key prefix of session rows, followed by shard, session and user. The rows are in [`Table::Meta`], which exists
/// in every storage format.
const SESSION_KEY_PREFIX: &[u8] = b"session/";

fn session_row_key(shard: ShardId, session_key: SessionKey) -> Vec<u8> {
    [SESSION_KEY_PREFIX, [shard.0, session_key.session, session_key.user_hash].map(u64::to_be_bytes).as_flattened()]
        .concat()
}

fn parse_session_row_key(key: &[u8]) -> Result<(ShardId, SessionKey), EngineError> {
    let Some((&[shard, session, user_hash], [])) = key.strip_prefix(SESSION_KEY_PREFIX).map(<[u8]>::as_chunks) else {
        return Err(EngineError::CorruptRow(format!(
            "the key of a client session has an invalid length of {} bytes",
            key.len()
        )));
    };
    let [shard, session, user_hash] = [shard, session, user_hash].map(u64::from_be_bytes);
    Ok((ShardId(shard), SessionKey { user_hash, session }))
}

/// Returns the inclusive start key and exclusive end key of a shard's session rows.
fn session_row_key_range(shard: ShardId) -> [Vec<u8>; 2] {
    let last = session_row_key(shard, SessionKey { user_hash: u64::MAX, session: u64::MAX });
    [session_row_key(shard, SessionKey { user_hash: 0, session: 0 }), [&last[..], &[0]].concat()]
}

pub(super) fn session_entry_hash(session_key: SessionKey, entry: SessionWatermark) -> u64 {
    xxh3_64(&encode(&(session_key, entry)))
}

pub(super) fn read_session_entry(
    shard: ShardId,
    session_key: SessionKey,
    batch: &Batch,
) -> Result<Option<SessionWatermark>, EngineError> {
    Ok(batch.get(Table::Meta, &session_row_key(shard, session_key))?.map(|row| decode(&row)).transpose()?)
}

/// Returns the stored state of every client session in `shard` that has the session id of `session_key`, whichever user
/// it belongs to.
pub(super) fn read_entries_for_all_users(
    shard: ShardId,
    session_key: SessionKey,
    batch: &Batch,
) -> Result<Vec<SessionWatermark>, EngineError> {
    let [start, mut end] =
        [0, u64::MAX].map(|user_hash| session_row_key(shard, SessionKey { user_hash, ..session_key }));
    end.push(0);
    batch.scan(Table::Meta, &start, &end)?.map(|row| Ok(decode(&row?.1)?)).collect()
}

pub(super) fn write_session_entry(
    shard: ShardId,
    session_key: SessionKey,
    entry: Option<SessionWatermark>,
    batch: &mut Batch,
) {
    batch.write(Table::Meta, &session_row_key(shard, session_key), entry.map(|entry| encode(&entry).into()));
}

pub(super) fn load(shard: ShardId, batch: &Batch) -> Result<SessionTable, EngineError> {
    let [start, end] = session_row_key_range(shard);
    let mut table = SessionTable::default();
    for row in batch.scan(Table::Meta, &start, &end)? {
        let (key, row) = row?;
        table.0.insert(parse_session_row_key(&key)?.1, decode(&row)?);
    }
    Ok(table)
}

/// Deletes all session rows of a replica. The rows are not decoded, so that this also works for a corrupt replica.
pub(in crate::shard) fn delete_session_rows(shard: ShardId, batch: &mut Batch) -> Result<(), EngineError> {
    let [start, end] = session_row_key_range(shard);
    let rows: Vec<_> = batch.scan(Table::Meta, &start, &end)?.collect::<Result<_, _>>()?;
    for (key, _) in rows {
        batch.delete(Table::Meta, key);
    }
    Ok(())
}

/// Returns the shards that have session rows, in ascending order.
pub(in crate::shard) fn shards_with_session_rows(view: &View) -> Result<Vec<ShardId>, EngineError> {
    let mut shards = Vec::new();
    for row in view.scan(Table::Meta, SESSION_KEY_PREFIX, &session_row_key_range(ShardId(u64::MAX))[1])? {
        let (shard, _) = parse_session_row_key(&row?.0)?;
        if shards.last() != Some(&shard) {
            shards.push(shard);
        }
    }
    Ok(shards)
}

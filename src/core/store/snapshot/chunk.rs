//! Reads a chunk of an outgoing snapshot. The read depends only on the snapshot's view, so it can run on any thread.

use crate::{
    engine::{EngineError, Table, View},
    store::panic_guard::{ReplicaFault, catch_replica_fault},
    types::KeyRange,
    wire::{RaftMessage, SnapshotChunk, SnapshotId, SnapshotRow},
};

/// A job that reads the rows for one chunk of a raft snapshot, which this store is sending to another store.
pub struct ChunkReadJob {
    pub snapshot_id: SnapshotId,
    pub chunk_number: u32,
    pub snapshot_message: RaftMessage,
    /// The part of the snapshot's key range that is left to read, from this chunk on.
    pub range: KeyRange,
    pub bytes_max: u64,
    pub view: View,
}

/// The result of a [`ChunkReadJob`].
pub struct ChunkReadResult {
    pub snapshot_id: SnapshotId,
    /// The chunk that was read. The inner error reports a corrupt row or a panic, for which the replica is quarantined.
    pub chunk: Result<Result<Chunk, ReplicaFault>, EngineError>,
}

/// A snapshot chunk that is ready to be sent.
pub struct Chunk {
    pub message: Box<SnapshotChunk>,
    /// The size limit with which the chunk was read. A resend must use the same limit to get the same rows.
    pub bytes_max: u64,
    /// The first key of the next chunk, or `None` if this chunk is the last.
    pub next_key: Option<Vec<u8>>,
}

impl ChunkReadJob {
    pub fn read(self) -> ChunkReadResult {
        let ChunkReadJob { snapshot_id, chunk_number, snapshot_message, range, bytes_max, view } = self;
        let chunk = catch_replica_fault(|| {
            let (rows, next_key) = read_chunk_rows(&view, &range, bytes_max)?;
            let message =
                Box::new(SnapshotChunk::new(snapshot_id, chunk_number, next_key.is_none(), snapshot_message, &rows));
            Ok(Chunk { message, bytes_max, next_key })
        });
        ChunkReadResult { snapshot_id, chunk }
    }
}

/// Reads about `bytes_max` bytes of rows from `range`, and at least one row. Also returns the first key of the next
/// chunk, if any rows remain.
fn read_chunk_rows(
    view: &View,
    range: &KeyRange,
    bytes_max: u64,
) -> Result<(Vec<SnapshotRow>, Option<Vec<u8>>), EngineError> {
    let mut rows = Vec::new();
    let mut bytes = 0;
    for row in view.scan(Table::Data, &range.start, &range.end)? {
        let (key, value) = row?;
        if bytes >= bytes_max {
            return Ok((rows, Some(key)));
        }
        bytes += (key.len() + value.len()) as u64;
        rows.push((key, value));
    }
    Ok((rows, None))
}

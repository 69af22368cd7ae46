//! Reads a chunk of an outgoing snapshot. It depends only on the snapshot's view, so any thread can read it.

use crate::{
    engine::{EngineError, Table, View},
    store::contained::contained_rows,
    types::KeyRange,
    wire::{RaftMessage, SnapshotChunk, SnapshotId, SnapshotRow},
};

/// A chunk that is to be read.
pub struct ChunkJob {
    pub id: SnapshotId,
    pub number: u32,
    pub head: RaftMessage,
    /// The keys of this chunk and of all later ones.
    pub range: KeyRange,
    pub bytes_max: u64,
    pub view: View,
}

/// The result of a [`ChunkJob`].
pub struct ChunkRead {
    pub id: SnapshotId,
    /// The inner error is the reason for a quarantine.
    pub chunk: Result<Result<Chunk, String>, EngineError>,
}

/// A chunk that is ready to be sent.
pub struct Chunk {
    pub message: Box<SnapshotChunk>,
    /// The limit by which it was read.
    pub bytes_max: u64,
    /// The first key of the next chunk, if there is one.
    pub rest: Option<Vec<u8>>,
}

impl ChunkJob {
    pub fn read(self) -> ChunkRead {
        let ChunkJob { id, number, head, range, bytes_max, view } = self;
        let chunk = contained_rows(|| {
            let (rows, rest) = read(&view, &range, bytes_max)?;
            let message = Box::new(SnapshotChunk::new(id, number, rest.is_none(), head, &rows));
            Ok(Chunk { message, bytes_max, rest })
        });
        ChunkRead { id, chunk }
    }
}

/// Rows of about `bytes_max` bytes, at least one, and the first key of the next chunk.
fn read(view: &View, range: &KeyRange, bytes_max: u64) -> Result<(Vec<SnapshotRow>, Option<Vec<u8>>), EngineError> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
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

//! Snapshots travel from store to store in chunks. Each chunk is acknowledged, so that a broken connection costs one
//! chunk.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{CodecError, RaftMessage, decode, encode};
use crate::types::{Incarnation, Peer, ShardId};

/// Names a snapshot among those of the sending store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SnapshotId {
    /// The sending store's incarnation.
    pub incarnation: Incarnation,
    /// Grows with each snapshot of that incarnation.
    pub number: u64,
}

/// A row of a snapshot: key and value.
pub type SnapshotRow = (Vec<u8>, Bytes);

/// Some rows of a snapshot, in the order of their keys.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SnapshotChunk {
    /// The snapshot.
    pub id: SnapshotId,
    /// The number of the chunk, from zero.
    pub number: u32,
    /// Whether it is the last one.
    pub is_last: bool,
    /// raft's snapshot message: index, term, membership and the machine's row, without any data.
    pub head: RaftMessage,
    /// [`SnapshotRow`]s, encoded.
    rows: Bytes,
    /// Of the encoded rows.
    checksum: u64,
}

impl SnapshotChunk {
    /// Chunk `number` of the snapshot `id`.
    pub fn new(id: SnapshotId, number: u32, is_last: bool, head: RaftMessage, rows: &[SnapshotRow]) -> SnapshotChunk {
        let rows = Bytes::from(encode(&rows));
        let checksum = xxh3_64(&rows);
        SnapshotChunk { id, number, is_last, head, rows, checksum }
    }

    /// The rows; an error if they were damaged on the way.
    pub fn rows(&self) -> Result<Vec<SnapshotRow>, CodecError> {
        if xxh3_64(&self.rows) != self.checksum {
            return Err(CodecError::Malformed("a snapshot's chunk does not match its checksum".into()));
        }
        decode(&self.rows)
    }

    /// Bytes of its rows.
    pub fn bytes(&self) -> u64 {
        self.rows.len() as u64
    }
}

/// The receiver's answer to a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotAck {
    /// The shard.
    pub shard: ShardId,
    /// The receiving replica.
    pub replica: Peer,
    /// Which snapshot.
    pub id: SnapshotId,
    /// How far the receiver is.
    pub state: SnapshotState,
}

/// How far the receiver of a snapshot is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotState {
    /// The chunks before this one are staged, durably.
    Has(u32),
    /// The snapshot is installed, or the replica had all of it already.
    Done,
    /// The receiver takes no chunk of this snapshot: it lacks earlier ones, or cannot take the keys now.
    Refused,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, PeerRole, ReplicaId, StoreId};

    #[test]
    fn rows_that_are_not_what_was_sent_are_refused() {
        let peer = Peer { replica: ReplicaId(1), store: StoreId(1), role: PeerRole::Voter };
        let head = RaftMessage {
            shard: ShardId(1),
            from: peer,
            to: peer,
            epoch: Epoch::NONE,
            range: None,
            quiet: None,
            message: Bytes::new(),
        };
        let rows = vec![(b"key\xff".to_vec(), Bytes::from_static(b"value")), (vec![0], Bytes::new())];
        let sent = SnapshotChunk::new(SnapshotId { incarnation: Incarnation(1), number: 1 }, 0, true, head, &rows);
        assert_eq!(sent.rows(), Ok(rows));
        for bit in 0..sent.rows.len() * 8 {
            let mut bytes = sent.rows.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let arrived = SnapshotChunk { rows: bytes.into(), ..sent.clone() };
            assert!(arrived.rows().is_err(), "bit {bit}");
        }
    }
}

//! Raft snapshots are sent between stores in chunks. Each chunk is acknowledged, so that only one chunk has to be
//! resent after a broken connection.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{CodecError, RaftMessage, decode, encode};
use crate::types::{Incarnation, Peer, ShardId};

/// Identifies a raft snapshot among those sent by one store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SnapshotId {
    /// Identifies the current run of the sending store's node.
    pub sender_incarnation: Incarnation,
    /// A counter that increases with each snapshot since the node started.
    pub number: u64,
}

/// A row of a snapshot: key and value.
pub type SnapshotRow = (Vec<u8>, Bytes);

/// A chunk of a raft snapshot, containing consecutive rows in key order.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SnapshotChunk {
    /// The snapshot that the chunk belongs to.
    pub id: SnapshotId,
    /// The zero-based index of the chunk.
    pub number: u32,
    /// Whether this is the snapshot's last chunk.
    pub is_last: bool,
    /// The raft snapshot message, with the index, term, membership and state machine row, but no user data.
    pub raft_message: RaftMessage,
    /// The encoded list of [`SnapshotRow`]s.
    rows: Bytes,
    /// The checksum of `rows`.
    checksum: u64,
}

impl SnapshotChunk {
    /// Creates chunk `number` of the snapshot `id`, encoding `rows` and computing their checksum.
    pub fn new(
        id: SnapshotId,
        number: u32,
        is_last: bool,
        raft_message: RaftMessage,
        rows: &[SnapshotRow],
    ) -> SnapshotChunk {
        let rows = Bytes::from(encode(&rows));
        let checksum = xxh3_64(&rows);
        SnapshotChunk { id, number, is_last, raft_message, rows, checksum }
    }

    /// Decodes the rows. Returns an error if they were corrupted in transit.
    pub fn rows(&self) -> Result<Vec<SnapshotRow>, CodecError> {
        if xxh3_64(&self.rows) != self.checksum {
            return Err(CodecError::Malformed("a snapshot's chunk does not match its checksum".into()));
        }
        decode(&self.rows)
    }

    /// Returns the size of the encoded rows, in bytes.
    pub fn bytes(&self) -> u64 {
        self.rows.len() as u64
    }
}

/// The receiver's acknowledgement of a snapshot chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotAck {
    /// The shard that the snapshot belongs to.
    pub shard: ShardId,
    /// The receiving replica.
    pub replica: Peer,
    /// The snapshot that is being acknowledged.
    pub id: SnapshotId,
    /// The receiver's progress.
    pub receiver_state: SnapshotState,
}

/// The progress of the replica that receives a raft snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotState {
    /// The receiver has durably written all chunks before this index to its staging table, where they wait until the
    /// snapshot is complete.
    ChunksStaged(u32),
    /// The snapshot is installed, or the replica already had all of its contents.
    Done,
    /// The receiver rejects this snapshot, because it lacks earlier chunks or cannot accept the key range at the
    /// moment.
    Refused,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, PeerRole, ReplicaId, StoreId};

    #[test]
    fn corrupt_rows_fail_the_checksum() {
        let peer = Peer { replica: ReplicaId(1), store: StoreId(1), role: PeerRole::Voter };
        let raft_message = RaftMessage {
            shard: ShardId(1),
            from: peer,
            to: peer,
            epoch: Epoch::NONE,
            range: None,
            quiesce_index: None,
            message: Bytes::new(),
        };
        let rows = vec![(b"key\xff".to_vec(), Bytes::from_static(b"value")), (vec![0], Bytes::new())];
        let sent = SnapshotChunk::new(
            SnapshotId { sender_incarnation: Incarnation(1), number: 1 },
            0,
            true,
            raft_message,
            &rows,
        );
        assert_eq!(sent.rows(), Ok(rows));
        for bit in 0..sent.rows.len() * 8 {
            let mut bytes = sent.rows.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let arrived = SnapshotChunk { rows: bytes.into(), ..sent.clone() };
            assert!(arrived.rows().is_err(), "bit {bit}");
        }
    }
}

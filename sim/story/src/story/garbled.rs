//! Garbled copies of the messages between stores, for the command `garble`.

use matrixkv::{
    store::Input,
    types::Rng,
    wire::{Body, decode, encode},
};

/// The number of garbled copies that are attempted for each message.
const COPIES: u64 = 4;
/// The most bytes that are changed in one copy.
const BYTES_MAX: u64 = 3;

/// Returns copies of a message with random bytes changed. Only copies that decode and pass validation are kept.
pub(super) fn copies(input: &Input, rng: &mut Rng) -> Vec<Input> {
    let body = match input {
        Input::Raft(message) => Body::Raft(message.clone()),
        Input::SnapshotChunk(chunk) => Body::SnapshotChunk(chunk.clone()),
        Input::SnapshotChunkAck(ack) => Body::ChunkAck(*ack),
        Input::RemovedByPeer(removal) => Body::ReplicaRemoved(*removal),
        _ => return Vec::new(),
    };
    let bytes = encode(&body);
    let garbled = (0..COPIES).filter_map(|_| {
        let mut bytes = bytes.clone();
        for _ in 0..rng.between(1, BYTES_MAX) {
            // The first byte is the codec's version.
            let at = rng.between(1, bytes.len() as u64 - 1) as usize;
            bytes[at] = rng.below(256) as u8;
        }
        match decode(&bytes).ok().filter(Body::is_valid)? {
            Body::Raft(message) => Some(Input::Raft(message)),
            Body::SnapshotChunk(chunk) => Some(Input::SnapshotChunk(chunk)),
            Body::ChunkAck(ack) => Some(Input::SnapshotChunkAck(ack)),
            Body::ReplicaRemoved(removal) => Some(Input::RemovedByPeer(removal)),
            _ => None,
        }
    });
    garbled.collect()
}

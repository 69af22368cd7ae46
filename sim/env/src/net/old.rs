//! Old envelopes: messages that were held back in transit, and copies of delivered ones. A fault delivers them much
//! later.
//!
//! Invariants:
//! - An old envelope needs no open connection, because a node may still read from one that its peer abandoned long ago.
//! - Administrative commands and joins are never delivered late. Prophet does not deduplicate them, since no real
//!   connection duplicates them.
//! - Memory is bounded, and frequent envelopes do not evict rare ones, because each [`Topic`] keeps its own few copies.

use std::collections::BTreeMap;

use matrixkv::{
    env::{Channel, EnvelopeSender, NetworkEvent, ReplyPath, link},
    types::{Rng, ShardId},
    wire::{Body, LeadershipCheckKind, RaftMessage, Request},
};

/// The maximum number of copies per topic. Half are the topic's latest envelopes, and the rest may be of any age.
const COPIES_MAX: usize = 4;

/// The maximum number of topics per receiver.
const TOPICS_MAX: usize = 1024;

/// The maximum number of envelopes held back per receiver.
const HELD_MAX: usize = 512;

/// Larger envelopes are neither held back nor copied.
const ENVELOPE_BYTES_MAX: u64 = 32 << 10;

/// An envelope that the receiver's transport has accepted.
#[derive(Clone)]
pub(super) struct Arrival {
    pub channel: Channel,
    pub sender: EnvelopeSender,
    pub via: ReplyPath,
    pub body: Body,
}

impl From<Arrival> for NetworkEvent {
    fn from(Arrival { channel, sender, via, body }: Arrival) -> Self {
        NetworkEvent::Message { channel, sender, via, body }
    }
}

/// The sending node, the shard and the kind of an envelope.
type Topic = (usize, ShardId, Kind);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// A Raft message, by type and log2 of its length. The length distinguishes, for example, a heartbeat that confirms
    /// reads from one that does not.
    Raft(Option<u8>, Option<u32>),
    Chunk,
    ChunkAck,
    Removal,
    Alive,
    /// A leadership check: true for a request, false for a response.
    Confirm(bool),
    Read,
    Write,
    /// Any other request or response, by channel, whether it is a response, and log2 of its length. The length
    /// distinguishes responses that carry orders from those that do not.
    Call(Channel, bool, u32),
}

/// The old envelopes of one receiver, each with its arrival sequence number.
pub(super) struct OldEnvelopes {
    copies: BTreeMap<Topic, Vec<(u64, Arrival)>>,
    held: Vec<(u64, Arrival)>,
    /// The current probability of holding an envelope back.
    hold: f64,
    arrivals: u64,
    rng: Rng,
}

impl OldEnvelopes {
    pub(super) fn new(rng: Rng) -> Self {
        OldEnvelopes { copies: BTreeMap::new(), held: Vec::new(), hold: 0.0, arrivals: 0, rng }
    }

    pub(super) fn hold(&mut self, chance: f64) {
        self.hold = chance;
    }

    /// Stops holding envelopes back, and drops those already held.
    pub(super) fn stop_holding(&mut self) {
        self.hold = 0.0;
        self.held.clear();
    }

    /// Holds back an envelope from node `from`, or keeps a copy of it. Returns whether it was held back.
    pub(super) fn keep(&mut self, from: usize, arrival: &Arrival) -> bool {
        let Some(topic) = topic(from, arrival) else { return false };
        let arrival = arrival.clone();
        self.arrivals += 1;
        if self.held.len() < HELD_MAX && self.rng.chance(self.hold) {
            self.held.push((self.arrivals, arrival));
            return true;
        }
        if self.copies.len() >= TOPICS_MAX && !self.copies.contains_key(&topic) {
            let evicted = self.copies.keys().nth(self.rng.below(TOPICS_MAX as u64) as usize).copied();
            self.copies.remove(&evicted.expect("there are so many"));
        }
        let copies = self.copies.entry(topic).or_default();
        copies.push((self.arrivals, arrival));
        if copies.len() > COPIES_MAX {
            // Usually evict the envelope that has just left the newer half, so that the older half can grow very old.
            let older = COPIES_MAX / 2;
            copies.remove(if self.rng.chance(0.9) { older } else { self.rng.below(older as u64) as usize });
        }
        false
    }

    /// Picks each old envelope with probability `chance`, in arrival order. A held envelope is returned only once.
    pub(super) fn pick(&mut self, chance: f64) -> Vec<Arrival> {
        let rng = &mut self.rng;
        let mut picked: Vec<_> = self.held.extract_if(.., |_| rng.chance(chance)).collect();
        picked.extend(self.copies.values().flatten().filter(|_| rng.chance(chance)).cloned());
        picked.sort_by_key(|(number, _)| *number);
        picked.into_iter().map(|(_, arrival)| arrival).collect()
    }
}

/// Returns the envelope's topic, or `None` if it must not be delivered late.
fn topic(from: usize, Arrival { channel, body, .. }: &Arrival) -> Option<Topic> {
    let bytes = link::body_bytes(body);
    let call = |is_response| (ShardId::METADATA, Kind::Call(*channel, is_response, bytes.ilog2()));
    let (shard, kind) = match body {
        _ if bytes > ENVELOPE_BYTES_MAX => return None,
        Body::Request { request: Request::Join(_), .. } => return None,
        Body::Request { request, .. } if changes_cluster(request) => return None,
        Body::Raft(message) | Body::MemberRaft { message, .. } => (message.shard, raft_kind(message)),
        Body::RaftBatch(messages) => (ShardId::METADATA, raft_kind(messages.first()?)),
        Body::LeadershipChecks(all) => {
            all.first().map(|first| (first.shard, Kind::Confirm(first.kind == LeadershipCheckKind::Request)))?
        }
        Body::SnapshotChunk(_) => (ShardId::METADATA, Kind::Chunk),
        Body::ChunkAck(_) => (ShardId::METADATA, Kind::ChunkAck),
        Body::ReplicaRemoved(removal) => (removal.shard, Kind::Removal),
        Body::MemberRemoved(_) | Body::MemberReplaced(_) => (ShardId::METADATA, Kind::Removal),
        Body::StoreAlive { .. } | Body::AliveWithWallClock { .. } | Body::DiskFullness(_) => {
            (ShardId::METADATA, Kind::Alive)
        }
        Body::Request { request: Request::Data(request), .. } => {
            (request.shard, if request.op.is_read() { Kind::Read } else { Kind::Write })
        }
        Body::Request { .. } | Body::MemberAnnouncement { .. } | Body::RequestAddresses => call(false),
        Body::Response { .. } | Body::StoreAddresses(_) => call(true),
    };
    Some((from, shard, kind))
}

fn changes_cluster(request: &Request) -> bool {
    match request {
        Request::Prophet(request) | Request::RelayedProphet { request, .. } => request.changes_cluster(),
        Request::Forward(forward) => changes_cluster(&forward.request.clone().into()),
        _ => false,
    }
}

/// Classifies a Raft message without decoding it. raft-rs encodes the type first, after a one-byte field tag.
fn raft_kind(RaftMessage { message, .. }: &RaftMessage) -> Kind {
    Kind::Raft(message.get(1).copied(), message.len().checked_ilog2())
}

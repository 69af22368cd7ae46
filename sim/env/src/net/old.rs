//! Old envelopes: those that were held back on their way, and copies of those that were delivered. A fault delivers
//! them much later.
//!
//! Invariants:
//! - an old envelope needs no connection: a node may still read from one that its peer has long given up;
//! - commands of an administrator and joins never come late. Prophet does not tell their copies apart, since no
//!   connection makes any;
//! - memory is bounded, and frequent envelopes do not push out rare ones: each [`Topic`] keeps a few of its own.

use std::collections::BTreeMap;

use matrixkv::{
    env::{Channel, EnvelopeSender, NetworkEvent, ReplyPath, link},
    types::{Rng, ShardId},
    wire::{Body, LeadershipCheckKind, RaftMessage, Request},
};

/// Copies of one topic. The newer half are its last envelopes, and the others are of any age.
const COPIES_MAX: usize = 4;

/// Topics of one receiver.
const TOPICS_MAX: usize = 1024;

/// Envelopes that are held back from one receiver.
const HELD_MAX: usize = 512;

/// Bytes of the longest envelope that may come late.
const ENVELOPE_BYTES_MAX: u64 = 32 << 10;

/// An envelope that has passed the link of its receiver.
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
    /// The type of a raft message, and the magnitude of its length: a heartbeat that confirms reads is longer than one
    /// that does not.
    Raft(Option<u8>, Option<u32>),
    Chunk,
    ChunkAck,
    Removal,
    Alive,
    /// Whether it is a question.
    Confirm(bool),
    Read,
    Write,
    /// Another request or an answer, by the magnitude of its length: an answer with orders is longer than one without.
    Call(Channel, bool, u32),
}

/// The old envelopes of one receiver, each with the number of its arrival.
pub(super) struct OldEnvelopes {
    copies: BTreeMap<Topic, Vec<(u64, Arrival)>>,
    held: Vec<(u64, Arrival)>,
    /// The chance that an envelope is held back now.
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

    /// Holds nothing back from now on. The envelopes that were held are lost.
    pub(super) fn stop_holding(&mut self) {
        self.hold = 0.0;
        self.held.clear();
    }

    /// Keeps a copy of an envelope of the node `from`. Whether the envelope is held back.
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
            // Mostly the envelope goes that has just left the newer half, so that the older half grows old.
            let older = COPIES_MAX / 2;
            copies.remove(if self.rng.chance(0.9) { older } else { self.rng.below(older as u64) as usize });
        }
        false
    }

    /// Each old envelope with this chance, in the order of their arrival. A held one is given once.
    pub(super) fn pick(&mut self, chance: f64) -> Vec<Arrival> {
        let rng = &mut self.rng;
        let mut picked: Vec<_> = self.held.extract_if(.., |_| rng.chance(chance)).collect();
        picked.extend(self.copies.values().flatten().filter(|_| rng.chance(chance)).cloned());
        picked.sort_by_key(|(number, _)| *number);
        picked.into_iter().map(|(_, arrival)| arrival).collect()
    }
}

/// The topic of an envelope that may come late.
fn topic(from: usize, Arrival { channel, body, .. }: &Arrival) -> Option<Topic> {
    let bytes = link::body_bytes(body);
    let call = |is_answer| (ShardId::METADATA, Kind::Call(*channel, is_answer, bytes.ilog2()));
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

/// The type is the first field of raft-rs's encoding, behind a byte for the field's number.
fn raft_kind(RaftMessage { message, .. }: &RaftMessage) -> Kind {
    Kind::Raft(message.get(1).copied(), message.len().checked_ilog2())
}

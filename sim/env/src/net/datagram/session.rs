//! The state of datagrams' sessions, and the datagrams.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use matrixkv::{
    env::{
        Channel, Identity, NetworkEvent, NetworkLimits, NetworkSetup, SharedIdentity,
        failures::Failures,
        link::{Hello, LastIncarnations, Stamp},
    },
    types::{Incarnation, Rng},
    wire::{self, Body, Envelope},
};
use tokio::sync::mpsc;
use xxhash_rust::xxh3::xxh3_64;

use super::super::names::Door;
use crate::recording;

/// The network of one incarnation of a node.
pub(in crate::net) struct Endpoint {
    pub node: usize,
    pub identity: SharedIdentity,
    pub limits: NetworkLimits,
    pub events: mpsc::Sender<NetworkEvent>,
    pub incarnations: LastIncarnations,
    pub stamp: Stamp,
    pub failures: Failures,
    pub rng: Rng,
    pub sessions: BTreeMap<(Channel, String), Session>,
    /// Which session has this number.
    pub called: BTreeMap<u64, (Channel, String)>,
    pub guests: BTreeMap<u64, Guest>,
    /// Which guest is the session of an endpoint.
    pub guest_of: BTreeMap<(u64, u64), u64>,
}

/// A datagram.
#[derive(Clone)]
pub(in crate::net) struct Packet {
    pub from: usize,
    pub to: Destination,
    /// The session that it belongs to, and the endpoint that opened it.
    pub session: (u64, u64),
    pub payload: Payload,
}

#[derive(Clone, Copy)]
pub(in crate::net) enum Destination {
    /// The endpoint that is bound to this port.
    Address(usize, u16),
    /// Back to the endpoint that opened the session, on this node.
    Caller(usize),
}

#[derive(Clone)]
pub(in crate::net) enum Payload {
    Hello(Hello),
    /// The hello of the accepting node, and its endpoint.
    Welcome(Hello, u64),
    /// The sender's identity as of then, and the envelope's encoding.
    Envelope(Hello, Bytes),
    Refusal(String),
    /// The receiver does not know this session.
    Reset,
    /// The session ends.
    Farewell,
}

impl Packet {
    pub fn bytes(&self) -> u64 {
        match &self.payload {
            Payload::Envelope(_, bytes) => bytes.len() as u64,
            _ => 0,
        }
    }

    /// The packet's content for a recording.
    pub fn payload(&self) -> recording::Payload {
        match &self.payload {
            Payload::Envelope(_, bytes) => recording::Payload::Envelope(bytes.clone()),
            Payload::Hello(_) => recording::Payload::Handshake("hello"),
            Payload::Welcome(..) => recording::Payload::Handshake("welcome"),
            Payload::Refusal(_) => recording::Payload::Handshake("refusal"),
            Payload::Reset => recording::Payload::Handshake("reset"),
            Payload::Farewell => recording::Payload::Handshake("farewell"),
        }
    }

    /// A number that tells two packets apart in the trace.
    pub fn digest(&self) -> u64 {
        match &self.payload {
            Payload::Envelope(_, bytes) => xxh3_64(bytes),
            payload => match payload {
                Payload::Hello(_) => 1,
                Payload::Welcome(..) => 2,
                Payload::Refusal(_) => 3,
                Payload::Reset => 4,
                _ => 5,
            },
        }
    }
}

/// A session that another node opened.
#[derive(Clone)]
pub(in crate::net) struct Guest {
    pub node: usize,
    pub session: (u64, u64),
    pub channel: Channel,
    pub identity: Identity,
}

/// A node's session with one peer over one channel.
#[derive(Default)]
pub(in crate::net) struct Session {
    /// Each attempt has a number of its own.
    pub number: u64,
    /// The place to which the name led when this attempt resolved it.
    pub door: Door,
    pub state: State,
    pub failures: u32,
    /// Whether the last attempt that ended had been welcomed. If the next one finds no process, the peer is gone.
    pub was_up: bool,
}

#[derive(Default)]
pub(in crate::net) enum State {
    /// Nothing was sent yet, or not for a while.
    #[default]
    Idle,
    Calling {
        until: u64,
        hellos: u32,
        waiting: Waiting,
        bytes: u64,
    },
    Up {
        peer: Identity,
        host: u64,
        node: usize,
    },
    /// Waits before it calls again.
    BackingOff,
}

impl Endpoint {
    pub fn new(node: usize, setup: NetworkSetup, events: mpsc::Sender<NetworkEvent>, rng: Rng) -> Self {
        Endpoint {
            node,
            identity: setup.identity,
            limits: setup.limits,
            events,
            incarnations: LastIncarnations::default(),
            stamp: Stamp::default(),
            failures: Failures::default(),
            rng,
            sessions: BTreeMap::new(),
            called: BTreeMap::new(),
            guests: BTreeMap::new(),
            guest_of: BTreeMap::new(),
        }
    }

    /// `body` for the incarnation `to` of a peer, as it goes out.
    pub fn envelope(&self, channel: Channel, to: Incarnation, body: Body) -> Payload {
        let ours = self.identity.get();
        let envelope: Envelope = self.stamp.envelope(&ours, self.identity.durable(), to, body);
        Payload::Envelope(Hello::new(ours, channel), wire::encode(&envelope).into())
    }

    /// Whether `body` fits into a frame of the real network.
    pub fn fits(&self, bytes: u64) -> bool {
        bytes + matrixkv::env::link::ENVELOPE_OVERHEAD_BYTES_MAX <= self.limits.frame_bytes_max
    }
}

/// Bodies that wait, and their bytes.
pub(in crate::net) type Waiting = VecDeque<(u64, Body)>;

//! Sends frames that violate the peer protocol to a node's peer port. The node must reject each one, and must not
//! process anything that follows it on the connection.

use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::join_all;
use matrixkv::{
    env::{
        ByteStream, Channel, Identity, Platform,
        link::{
            Hello,
            frame::{Frame, take_frame},
            put_envelope, put_hello,
        },
        within,
    },
    types::{CallId, ClusterId, Incarnation, NodeToken, Rng, StoreId},
    wire::{Body, Envelope, Request, Response},
};
use serde::{Deserialize, Serialize};
use strum::VariantArray;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{Breakable, Drawn, FaultType, Injected, Site, draw_node, running};
use crate::{
    check::Invariant,
    cluster::TIMEOUT,
    knobs::Knobs,
    target::Target,
    world::{FIRST_CLIENT, World},
};

/// The identity of a node that has no cluster yet. Every node accepts its connections, so that it can join.
const NEWCOMER: Identity =
    Identity { cluster: ClusterId::NONE, node: NodeToken(78), store: StoreId::NONE, incarnation: Incarnation(1) };

/// A violation of the peer protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray)]
enum Breach {
    // Sent instead of the handshake:
    AnotherProtocol,
    NoHello,
    NoName,
    WrongChannel,
    // Sent after the handshake:
    DamagedFrame,
    EndlessFrame,
    ChangedHello,
    WrongSender,
    WrongReceiver,
    /// The frames are valid, but a node without a cluster may not request routes.
    AsksForRoutes,
}

/// Opens one connection for each rule of the peer protocol, and violates that rule on it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BadFrames {
    /// Which node.
    pub node: usize,
}

impl FaultType for BadFrames {
    const NAMES: &'static [&'static str] = &["bad-frames"];

    fn draw(_: &str, _: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        BadFrames { node: draw_node(knobs, rng) }
    }

    fn words(&self) -> String {
        format!("frames that break the rules at node{}", self.node)
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = site.cluster.clone();
        let node = running(&world, Target::Node(self.node))?;
        site.report(Duration::ZERO, &self.words());
        let sending = site.cluster.watcher().spawn(async move {
            let env = world.env(FIRST_CLIENT + world.knobs().lanes());
            join_all(Breach::VARIANTS.iter().map(|breach| breach.check(&world, &env, node))).await;
        });
        sending.await.expect("it does not panic");
        Ok(())
    }
}

impl Breach {
    async fn check(self, world: &World, env: &Platform, node: usize) {
        // A missing response is no violation: the node may have died, or its links may be faulty.
        let Some(answer) = within(env, TIMEOUT, self.commit(env, &world.peer_address(node))).await.flatten() else {
            return;
        };
        let is_refused = match &answer {
            Frame::Refusal(_) | Frame::Goodbye(_) => true,
            Frame::Envelope(Envelope {
                body: Body::Response { response: Response::Routes { routes, stores }, .. },
                ..
            }) => self == Breach::AsksForRoutes && routes.is_empty() && stores.is_empty(),
            Frame::Hello(_) | Frame::Envelope(_) => false,
        };
        if !is_refused {
            let message = format!("node{node} does not refuse a connection for {self:?}, and answers {answer:?}");
            world.record().violation(Invariant::Ranges, world.now(), message);
        }
    }

    /// Commits this violation on a new connection, and returns the node's response.
    async fn commit(self, env: &Platform, address: &str) -> Option<Frame> {
        let (mut stream, mut input) = (env.connect(address).await.ok()?, BytesMut::new());
        if let Some(opening) = self.opening() {
            stream.write_all(&opening).await.ok()?;
            return read_frame(&mut stream, &mut input).await;
        }
        stream.write_all(&hello(NEWCOMER, Channel::Raft)).await.ok()?;
        let Frame::Hello(theirs) = read_frame(&mut stream, &mut input).await? else { return None };
        stream.write_all(&self.sequel(theirs.identity.incarnation)).await.ok()?;
        loop {
            match read_frame(&mut stream, &mut input).await? {
                // The node sends another hello when it learns its cluster id or store id.
                Frame::Hello(_) => {}
                answer => return Some(answer),
            }
        }
    }

    /// Returns the bytes to send instead of the hello, or `None` if this violation comes after the handshake.
    fn opening(self) -> Option<Vec<u8>> {
        Some(match self {
            Breach::AnotherProtocol => b"GET / HTTP/1.1\r\n\r\n".to_vec(),
            Breach::NoHello => routes_request(NEWCOMER, Incarnation(1)),
            Breach::NoName => hello(Identity::default(), Channel::Raft),
            Breach::WrongChannel => hello(NEWCOMER, Channel::Prophet),
            _ => return None,
        })
    }

    /// Returns the bytes to send after the handshake. They end with a valid request, to which a node responds only if
    /// it missed the violation.
    fn sequel(self, theirs: Incarnation) -> Vec<u8> {
        let sound = routes_request(NEWCOMER, theirs);
        let mut bytes = match self {
            Breach::ChangedHello => hello(NEWCOMER, Channel::Bulk),
            Breach::WrongSender => routes_request(Identity { incarnation: Incarnation(2), ..NEWCOMER }, theirs),
            Breach::WrongReceiver => routes_request(NEWCOMER, Incarnation(theirs.0 ^ 1)),
            _ => sound.clone(),
        };
        // A frame begins with its length and its checksum, four bytes each.
        match self {
            Breach::EndlessFrame => bytes[..4].fill(0xff),
            Breach::DamagedFrame => bytes[4] ^= 1,
            _ => {}
        }
        [bytes, sound].concat()
    }
}

fn hello(identity: Identity, channel: Channel) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_hello(&mut bytes, &Hello::new(identity, channel));
    bytes
}

/// Encodes a request for routes from `sender`.
pub(super) fn routes_request(sender: Identity, to_incarnation: Incarnation) -> Vec<u8> {
    let body = Body::Request { call: CallId(1), request: Request::Routes };
    let Identity { node: from, store: from_store, incarnation: from_incarnation, .. } = sender;
    let mut bytes = Vec::new();
    put_envelope(
        &mut bytes,
        &Envelope { from, from_store, from_incarnation, to_incarnation, seq: 1, sender_last_durable_batch: 0, body },
    );
    bytes
}

/// Reads the next frame. Returns `None` if the stream ends first or cannot be decoded.
pub(super) async fn read_frame(stream: &mut Box<dyn ByteStream>, input: &mut BytesMut) -> Option<Frame> {
    loop {
        if let Some(frame) = take_frame(input, u64::MAX).ok()? {
            return Some(frame);
        }
        if stream.read_buf(input).await.ok()? == 0 {
            return None;
        }
    }
}

//! Frames that break the rules of the link, where nodes talk to each other over streams. The node must refuse each,
//! and take nothing that follows it.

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
    cluster::PATIENCE,
    knobs::Knobs,
    target::Target,
    world::{FIRST_CLIENT, World},
};

/// A node that is in no cluster yet. Every node lets it connect, so that it can join.
const NEWCOMER: Identity =
    Identity { cluster: ClusterId::NONE, node: NodeToken(78), store: StoreId::NONE, incarnation: Incarnation(1) };

/// A rule that a connection breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray)]
enum Breach {
    // In place of the hello:
    AnotherProtocol,
    NoHello,
    NoName,
    WrongChannel,
    // After the hellos:
    DamagedFrame,
    EndlessFrame,
    ChangedHello,
    WrongSender,
    WrongReceiver,
    /// The frames are sound, but a node without a cluster may not ask for routes.
    AsksForRoutes,
}

/// A connection for each rule of the link breaks that rule.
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
            join_all(Breach::VARIANTS.iter().map(|breach| breach.judge(&world, &env, node))).await;
        });
        sending.await.expect("it does not panic");
        Ok(())
    }
}

impl Breach {
    async fn judge(self, world: &World, env: &Platform, node: usize) {
        // Without an answer the node has died, or its links are bad.
        let Some(answer) = within(env, PATIENCE, self.commit(env, &world.peer_address(node))).await.flatten() else {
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
        if is_refused {
            world.record().count("bad frames refused", 1);
        } else {
            let message = format!("node{node} does not refuse a connection for {self:?}, and answers {answer:?}");
            world.record().violation(Invariant::Ranges, world.now(), message);
        }
    }

    /// Breaks the rule, and gives the node's answer.
    async fn commit(self, env: &Platform, address: &str) -> Option<Frame> {
        let (mut stream, mut input) = (env.connect(address).await.ok()?, BytesMut::new());
        if let Some(opening) = self.opening() {
            stream.write_all(&opening).await.ok()?;
            return hear(&mut stream, &mut input).await;
        }
        stream.write_all(&hello(NEWCOMER, Channel::Raft)).await.ok()?;
        let Frame::Hello(theirs) = hear(&mut stream, &mut input).await? else { return None };
        stream.write_all(&self.sequel(theirs.identity.incarnation)).await.ok()?;
        loop {
            match hear(&mut stream, &mut input).await? {
                // The node has just learnt its cluster or its store.
                Frame::Hello(_) => {}
                answer => return Some(answer),
            }
        }
    }

    /// The bytes in place of the hello, if the breach is there.
    fn opening(self) -> Option<Vec<u8>> {
        Some(match self {
            Breach::AnotherProtocol => b"GET / HTTP/1.1\r\n\r\n".to_vec(),
            Breach::NoHello => question(NEWCOMER, Incarnation(1)),
            Breach::NoName => hello(Identity::default(), Channel::Raft),
            Breach::WrongChannel => hello(NEWCOMER, Channel::Prophet),
            _ => return None,
        })
    }

    /// The bytes after the hellos. They end in a question, which a node answers if it has overlooked the breach.
    fn sequel(self, theirs: Incarnation) -> Vec<u8> {
        let sound = question(NEWCOMER, theirs);
        let mut bytes = match self {
            Breach::ChangedHello => hello(NEWCOMER, Channel::Bulk),
            Breach::WrongSender => question(Identity { incarnation: Incarnation(2), ..NEWCOMER }, theirs),
            Breach::WrongReceiver => question(NEWCOMER, Incarnation(theirs.0 ^ 1)),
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

/// A request for routes from `sender`.
pub(super) fn question(sender: Identity, to_incarnation: Incarnation) -> Vec<u8> {
    let body = Body::Request { call: CallId(1), request: Request::Routes };
    let Identity { node: from, store: from_store, incarnation: from_incarnation, .. } = sender;
    let mut bytes = Vec::new();
    put_envelope(
        &mut bytes,
        &Envelope { from, from_store, from_incarnation, to_incarnation, seq: 1, sender_last_durable_batch: 0, body },
    );
    bytes
}

/// The next frame; `None` if the stream ends before.
pub(super) async fn hear(stream: &mut Box<dyn ByteStream>, input: &mut BytesMut) -> Option<Frame> {
    loop {
        if let Some(frame) = take_frame(input, u64::MAX).ok()? {
            return Some(frame);
        }
        if stream.read_buf(input).await.ok()? == 0 {
            return None;
        }
    }
}

//! Strangers that connect to a node's peer port. They must have no effect on the cluster.

use std::time::Duration;

use bytes::BytesMut;
use matrixkv::{
    env::{
        ByteStream, Channel, Identity, Platform,
        link::{DEFAULT_PROTOCOL_NUMBER, Hello, frame::Frame, put_hello},
        within,
    },
    types::{ClusterId, Incarnation, NodeToken, Rng, StoreId},
};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;

use super::{
    Breakable, Drawn, FaultType, Injected, Site, SkipReason,
    bad_frames::{read_frame, routes_request},
    draw_node, pick, skip,
};
use crate::{
    check::Invariant,
    cluster::{TIMEOUT, probe},
    knobs::Knobs,
    world::{FIRST_CLIENT, World},
};

/// A kind of stranger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
pub enum Who {
    /// A node of another cluster.
    #[strum(to_string = "a node of another cluster")]
    Cluster,
    /// A node with another version of the protocol.
    #[strum(to_string = "a node of another protocol version")]
    Protocol,
    /// One whose connection is reset in the middle of its first message.
    #[strum(to_string = "a connection that breaks in its first message")]
    HalfFrame,
}

/// Connects a stranger to a node's peer port. The node must reject it. This needs byte streams between the nodes, or
/// there is nothing to connect to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stranger {
    /// Which node.
    pub node: usize,
    /// The kind of stranger.
    pub who: Who,
}

impl Stranger {
    /// Connects from `env`, and checks that the node refuses the stranger as long as it `is_in_a_cluster`. The fault
    /// counts as injected if a node was there to receive the first bytes. Returns the connection, which is still open.
    async fn visit<C: Breakable>(
        &self,
        site: &Site<C>,
        env: &Platform,
        is_in_a_cluster: impl Fn() -> bool,
    ) -> Result<Box<dyn ByteStream>, SkipReason> {
        let address = site.cluster.peer_address(self.node);
        let send = async {
            let mut stream = env.connect(&address).await.ok()?;
            stream.write_all(&words(self.who)).await.ok().map(|()| stream)
        };
        let mut stream = within(env, TIMEOUT, send).await.flatten().ok_or(skip::NODE_AWAY)?;
        site.report(Duration::ZERO, &self.words());
        if self.who == Who::HalfFrame {
            return Ok(stream);
        }
        match within(env, TIMEOUT, read_frame(&mut stream, &mut BytesMut::new())).await.flatten() {
            Some(Frame::Refusal(_)) => site.cluster.record().count("strangers refused", 1),
            Some(answer) if is_in_a_cluster() => {
                let message = format!("node{} let {} in, and answered {answer:?}", self.node, self.who);
                site.cluster.record().violation(Invariant::Ranges, site.cluster.now(), message);
            }
            // The node died, or its links are bad.
            _ => {}
        }
        Ok(stream)
    }
}

impl FaultType for Stranger {
    const NAMES: &'static [&'static str] = &["stranger"];

    fn draw(_: &str, _: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        Stranger { node: draw_node(knobs, rng), who: pick(rng, &[Who::Cluster, Who::Protocol, Who::HalfFrame]) }
    }

    fn words(&self) -> String {
        format!("{} at node{}", self.who, self.node)
    }

    /// Always expects a refusal, because real processes never lose their data directory and so stay in their cluster.
    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        probe::get(&site.cluster, self.node, "/ready").await.or(Err(skip::NOT_READY))?;
        self.visit(site, &site.cluster.client_env(0), || true).await.map(drop)
    }

    /// Skips a node that is not ready, because a node without a cluster may talk to any peer.
    async fn simulate(&self, site: &Site<World>) -> Injected {
        probe::get(&site.cluster, self.node, "/ready").await.or(Err(skip::NOT_READY))?;
        // The spawned task does its own checking, because the healing may abort this one first.
        let (watcher, stranger, site) = (site.cluster.watcher(), self.clone(), site.clone());
        let talking = watcher.spawn(async move {
            // The stranger's machine is numbered after all clients.
            let (world, node) = (&site.cluster, stranger.node);
            let (own, incarnation) = (FIRST_CLIENT + world.knobs().lanes(), world.incarnation(node));
            let env = world.env(own);
            // A later incarnation may have lost its data directory, and then belongs to no cluster.
            let _stream = stranger.visit(&site, &env, || world.incarnation(node) == incarnation).await?;
            if stranger.who == Who::HalfFrame {
                // Reset while the stream is still open, because dropping it would close it cleanly.
                world.net().reset(own, node);
            }
            Ok(())
        });
        talking.await.expect("it does not panic")
    }
}

/// Returns the bytes that the stranger sends: a hello followed directly by a request, or half of a hello.
fn words(who: Who) -> Vec<u8> {
    // The stranger with another protocol version claims no cluster, so that only its version is wrong.
    let (cluster, protocol) = match who {
        Who::Protocol => (ClusterId::NONE, DEFAULT_PROTOCOL_NUMBER + 1),
        Who::Cluster | Who::HalfFrame => (ClusterId(77), DEFAULT_PROTOCOL_NUMBER),
    };
    let identity = Identity { cluster, node: NodeToken(77), store: StoreId(77), incarnation: Incarnation(1) };
    let mut words = Vec::new();
    put_hello(&mut words, &Hello { protocol, ..Hello::new(identity, Channel::Raft) });
    if who == Who::HalfFrame {
        words.truncate(words.len() / 2);
        return words;
    }
    [words, routes_request(identity, Incarnation(1))].concat()
}

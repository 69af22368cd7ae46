//! HTTP clients that are slow, silent, malformed or too numerous. Each must get the documented response, and none
//! changes a key. While faults are active a node may also fail to respond. In a calm cluster it must respond, and at
//! the expected time.

use std::time::Duration;

use futures_util::future::join_all;
use matrixkv::{
    config::Limits,
    env::{ByteStream, Platform, within},
    types::Rng,
};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{Drawn, FaultType, Injected, Site, draw_node, running};
use crate::{
    check::Invariant,
    cluster::Cluster,
    knobs::Knobs,
    show,
    target::Target,
    world::{FIRST_CLIENT, World},
};

/// The time allowed for a round trip to a node, plus one read.
const MARGIN: Duration = Duration::from_secs(1);

/// How many connections are opened beyond the per-address limit. Limits above [`CROWD_MAX`] are not tested.
const TOO_MANY: usize = 3;
const CROWD_MAX: usize = 256;

/// Sends misbehaving clients of every kind to a node's HTTP port.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RudeClients {
    /// Which node.
    pub node: usize,
}

impl FaultType for RudeClients {
    const NAMES: &'static [&'static str] = &["rude-clients"];

    fn draw(_: &str, _: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        RudeClients { node: draw_node(knobs, rng) }
    }

    fn words(&self) -> String {
        format!("slow, silent and wrong requests at node{}", self.node)
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        running(&site.cluster, Target::Node(self.node))?;
        site.report(Duration::ZERO, &self.words());
        self.visit(&site.cluster).await;
        Ok(())
    }
}

impl RudeClients {
    /// Runs the clients against a cluster that has no more faults, where the responses and their timing must be exact.
    pub async fn visit_calm(&self, world: &World) {
        self.visit(world).await;
        world.record().count("rude clients in a calm cluster", 1);
    }

    async fn visit(&self, world: &World) {
        let (own, node) = (world.clone(), self.node);
        let visiting = world.watcher().spawn(async move {
            let visit = Visit::new(own, node);
            if visit.is_calm {
                visit.crowd().await;
            }
            join_all(visit.behaviours().iter().map(|behaviour| visit.check(behaviour))).await;
        });
        visiting.await.expect("it does not panic");
    }
}

/// How long a node waits for a health check on a connection that exceeds its limits.
const SPARE_WAITS: Duration = Duration::from_secs(2);

/// What one misbehaving client sends, and the expected outcome.
struct Behaviour {
    name: &'static str,
    /// The pieces that the client sends, with a pause after each.
    pieces: Vec<String>,
    /// Whether the client then closes its side of the connection.
    hangs_up: bool,
    /// The expected status, or `None` if the node should close the connection without a response.
    status: Option<u16>,
    /// How long the node must wait for more input before it gives up.
    waits: Duration,
}

/// Returns a client that keeps its side open, and for which the node has no reason to wait.
fn behaviour(name: &'static str, pieces: Vec<String>, status: Option<u16>) -> Behaviour {
    Behaviour { name, pieces, hangs_up: false, status, waits: Duration::ZERO }
}

struct Visit {
    world: World,
    env: Platform,
    node: usize,
    limits: Limits,
    /// The headers that every request needs.
    headers: String,
    is_calm: bool,
}

impl Visit {
    fn new(world: World, node: usize) -> Self {
        let is_calm = world.model().is_calm_since(world.now());
        // Use a machine numbered after all clients and the stranger. The calm visit gets its own address, so that
        // connections from earlier visits do not count against its limit.
        let env = world.env(FIRST_CLIENT + world.knobs().lanes() + 1 + usize::from(is_calm));
        let address = world.client_address(node);
        let token = address.rsplit_once('@').map(|(token, _)| format!("authorization: Bearer {token}\r\n"));
        let headers = format!("host: node\r\nconnection: close\r\n{}", token.unwrap_or_default());
        Visit { limits: world.config(node).limits, world, env, node, headers, is_calm }
    }

    fn behaviours(&self) -> Vec<Behaviour> {
        let Limits { header_timeout, request_deadline, headers_max, header_bytes_max, body_bytes_max, .. } =
            self.limits;
        let get = format!("GET /get?key=rude HTTP/1.1\r\n{}", self.headers);
        let put = |length: usize| format!("PUT /kv/rude HTTP/1.1\r\n{}content-length: {length}\r\n\r\n", self.headers);
        let mut behaviours = vec![
            Behaviour { waits: header_timeout, ..behaviour("sends nothing", Vec::new(), None) },
            Behaviour { waits: header_timeout, ..behaviour("does not end its headers", vec![get.clone()], None) },
            Behaviour {
                waits: request_deadline,
                ..behaviour("does not end its body", vec![put(9), "half".into()], Some(408))
            },
            Behaviour { hangs_up: true, ..behaviour("hangs up in its body", vec![put(9), "half".into()], Some(400)) },
            Behaviour {
                hangs_up: true,
                ..behaviour("closes its side after its request", vec![get.clone() + "\r\n"], Some(200))
            },
            behaviour("announces an endless body", vec![put(10 << 30)], Some(413)),
            behaviour("sends its request in pieces", vec![get[..9].into(), get[9..].into(), "\r\n".into()], Some(200)),
            behaviour("does not speak HTTP", vec!["\u{1}\u{2} hello\r\n\r\n".into()], Some(400)),
            behaviour(
                "sends too many headers",
                vec![format!("{get}{}\r\n", "a: b\r\n".repeat(headers_max))],
                Some(431),
            ),
            behaviour("sends an endless header", vec![format!("{get}a: {}", "b".repeat(header_bytes_max))], Some(431)),
        ];
        // Send an oversized body only in a calm cluster. It takes memory that other clients may need while faults delay
        // their requests.
        if self.is_calm {
            let too_long = vec![put(body_bytes_max + 1), "x".repeat(body_bytes_max + 1)];
            behaviours.push(behaviour("sends too long a body", too_long, Some(413)));
        }
        behaviours
    }

    async fn check(&self, behaviour: &Behaviour) {
        let began = self.world.now();
        let answer = within(&self.env, behaviour.waits + MARGIN * 2, self.behave(behaviour)).await.flatten();
        let took = self.world.now() - began;
        let is_right = match answer {
            _ if self.is_calm => {
                answer == Some(behaviour.status) && (behaviour.waits..behaviour.waits + MARGIN).contains(&took)
            }
            // Under faults the node may be overloaded, may not know the user yet, or may have a clock that jumps.
            Some(Some(status)) => Some(status) == behaviour.status || [401, 408, 503].contains(&status),
            Some(None) | None => true,
        };
        if !is_right {
            let answer = match answer {
                Some(Some(status)) => format!("answers {status}"),
                Some(None) => "closes the connection".into(),
                None => "has not answered".into(),
            };
            self.complain(format!("{answer} after {}, to a client that {}", show::time(took), behaviour.name));
        }
    }

    /// Plays one client, and returns the response's status. Returns `Some(None)` if the connection closes without a
    /// response, and `None` if connecting or hanging up fails.
    async fn behave(&self, behaviour: &Behaviour) -> Option<Option<u16>> {
        let mut stream = self.connect().await?;
        for piece in &behaviour.pieces {
            // Ignore write errors, because the node may respond and close before it has read everything.
            let _ = stream.write_all(piece.as_bytes()).await;
            self.env.sleep(MARGIN / 20).await;
        }
        if behaviour.hangs_up {
            stream.shutdown().await.ok()?;
        }
        Some(status(&mut stream).await)
    }

    async fn connect(&self) -> Option<Box<dyn ByteStream>> {
        self.env.connect(&self.world.http_address(self.node)).await.ok()
    }

    /// Checks that the node closes exactly the connections over the per-address limit, that it serves a health check
    /// meanwhile, and that the slots are free again afterwards.
    async fn crowd(&self) {
        let most = self.limits.connections_per_client_max;
        if most > CROWD_MAX {
            return;
        }
        for _ in 0..2 {
            let mut streams = join_all((0..most + TOO_MANY).map(|_| self.connect())).await;
            let head = format!("GET /health HTTP/1.1\r\n{}\r\n", self.headers);
            self.check(&behaviour("probes beside a crowd", vec![head], Some(200))).await;
            let ends =
                streams.iter_mut().flatten().map(|stream| within(&self.env, SPARE_WAITS + MARGIN / 4, status(stream)));
            let closed = join_all(ends).await.into_iter().flatten().count();
            if closed != TOO_MANY {
                return self.complain(format!(
                    "takes {most} connections of one address, and closes {closed} of {}",
                    most + TOO_MANY
                ));
            }
            drop(streams);
            self.env.sleep(MARGIN / 4).await;
        }
    }

    fn complain(&self, what: String) {
        self.world.record().violation(Invariant::Converged, self.world.now(), format!("node{} {what}", self.node));
    }
}

/// Reads the status of the response. Returns `None` if the stream ends first.
async fn status(stream: &mut Box<dyn ByteStream>) -> Option<u16> {
    let mut line = [0; "HTTP/1.1 200".len()];
    stream.read_exact(&mut line).await.ok()?;
    String::from_utf8_lossy(&line).rsplit(' ').next()?.parse().ok()
}

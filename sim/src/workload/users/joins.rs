//! Nodes join a [second cluster](second) before, while and after it gets its first user. Without a trusted network, the
//! cluster must end up with either the user or the additional nodes, and never with both.

use std::time::Duration;

use matrixkv::{client::token_hash, types::Rng};

use super::{changes::remove, edits::rotate};
use crate::{
    check::Invariant,
    cluster::{
        Cluster,
        call::Call,
        login::{self, NAME, TOKEN, send_without_token},
        probe,
    },
    env::KillKind,
    knobs::{Knobs, millis, pick, seeded_rng},
    workload::second::{self, eventually},
    world::{State, World},
};

const NODES: usize = 3;

/// The security settings of all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Setup {
    Default,
    TrustedNetwork,
    /// The setup with a cluster secret, except that the simulator has no TLS.
    FirstAdmin,
}

/// When the second node starts, relative to the request for the first user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Arrival {
    Before,
    Meanwhile,
    After,
}

pub(super) async fn run(first: &World) {
    let mut rng = seeded_rng(first.knobs().seed, "joins around the first user");
    let setup = pick(&mut rng, &[Setup::Default, Setup::Default, Setup::TrustedNetwork, Setup::FirstAdmin]);
    let knobs = Knobs {
        // The other nodes either join Prophet first, or only register their stores.
        prophet_nodes: pick(&mut rng, &[1, NODES]),
        has_peers: false,
        waits_for_replicas: false,
        has_users: true,
        short_queues: false,
        request_deadline: Duration::from_secs(5),
        links: Knobs::usual().links,
        ..second::knobs(first.knobs(), NODES)
    };
    let story = async |world: World| {
        world.intend(|intents| intents.voters = 0);
        match setup {
            Setup::FirstAdmin => begin_with_admin(&world, &mut rng).await,
            _ => add_first_user(&world, setup == Setup::TrustedNetwork, &mut rng).await,
        }
    };
    if second::run(first, "the cluster that nodes join around its first user", knobs, story).await {
        first.record().count(&format!("joins around the first user: {setup:?}"), 1);
    }
}

fn fail<T>(world: &World, why: String) -> Option<T> {
    second::fail(world, Invariant::Access, why)
}

/// Waits until `node` is ready or has exited, and returns whether it is ready.
async fn settles(world: &World, node: usize) -> Option<bool> {
    eventually(world, async || match world.state(node) {
        State::Down => Ok(false),
        _ => probe::get(world, node, "/ready").await.map(|_| true),
    })
    .await
}

/// Retries `call` until its outcome is definite. The inner error is the text of a rejection.
async fn decide(world: &World, call: Call) -> Option<Result<(), String>> {
    eventually(world, async || {
        let called = call.to(world, 0).await;
        match called.status() {
            Some(200) => Ok(Ok(())),
            Some(400) => Ok(Err(called.text().to_string())),
            _ => Err(format!("node0 answers {call} with {called}")),
        }
    })
    .await
}

async fn add_first_user(world: &World, is_trusted: bool, rng: &mut Rng) -> Option<()> {
    let trusted_networks = world.config(0).security.trusted_networks;
    if !is_trusted {
        for node in 0..NODES {
            world.configure(node, |options| options.config.security.trusted_networks.clear());
            world.expect_refusal(node, node > 0);
        }
    }
    world.start(0);
    settles(world, 0).await?;
    let arrival = pick(rng, &[Arrival::Before, Arrival::Meanwhile, Arrival::Meanwhile, Arrival::After]);
    match arrival {
        Arrival::Before => {
            world.start(1);
            settles(world, 1).await?;
        }
        Arrival::Meanwhile => {
            world.start(1);
            // A starting node needs a few commits and round trips before it contacts Prophet.
            let start_time = (world.knobs().sync_max() + world.knobs().latency_max()) * 12;
            world.sleep(rng.duration(Duration::ZERO, start_time)).await;
        }
        Arrival::After => {}
    }
    let added = decide(world, Call::new("POST", "/users", login::put_user())).await?;
    if let Err(why) = &added {
        let has_advice = why.contains("--secret") && why.contains("security.trusted-networks");
        if is_trusted || arrival == Arrival::After || !has_advice {
            return fail(
                world,
                format!("the first user is refused (trusted: {is_trusted}, node1: {arrival:?}): {why}"),
            );
        }
    }
    second::start(world, if arrival == Arrival::After { &[1, 2] } else { &[2] });
    let may_join = is_trusted || added.is_err();
    for node in 1..NODES {
        match (settles(world, node).await?, may_join) {
            (true, false) => {
                return fail(world, format!("node{node} serves in a cluster with users, without a trusted network"));
            }
            (false, true) => return fail(world, format!("node{node} is refused, although it may join")),
            _ => {}
        }
    }
    if added.is_err() {
        return Some(());
    }
    if decide(world, remove(NAME)).await?.is_ok() {
        return fail(world, "the last user is removed".into());
    }
    if !is_trusted {
        // The single node must work without its peer ports. After that, following the advice in the rejection must let
        // the others join.
        restart(world, &[0]).await?;
        eventually(world, async || probe::get(world, 0, "/users").await).await?;
        for node in 0..NODES {
            let networks = trusted_networks.clone();
            world.configure(node, move |options| options.config.security.trusted_networks = networks.clone());
            world.expect_refusal(node, false);
        }
        restart(world, &second::all(world)).await?;
    }
    eventually(world, async || login::are_strangers_refused(world).await).await
}

async fn restart(world: &World, nodes: &[usize]) -> Option<()> {
    second::kill(world, nodes, KillKind::Power).await;
    second::start(world, nodes);
    for node in nodes {
        settles(world, *node).await?;
    }
    Some(())
}

/// Checks that no node ever serves a request without a token, or rejects the secret's token before it is rotated.
async fn begin_with_admin(world: &World, rng: &mut Rng) -> Option<()> {
    let hash = token_hash(TOKEN.as_bytes());
    let with_token = async |node| Call::get("/get?key=x").to(world, node).await.status();
    for node in 0..NODES {
        world.configure(node, move |options| options.config.security.first_admin = Some(hash));
    }
    let mut waiting = second::all(world);
    second::start(world, &waiting);
    let until = world.now() + World::SETTLES_WITHIN;
    while !waiting.is_empty() {
        let node = pick(rng, &waiting);
        if send_without_token(world, node).await == Ok(200) {
            return fail(world, format!("node{node} has a first administrator, and serves a request without a token"));
        }
        match with_token(node).await {
            Some(200) => waiting.retain(|other| *other != node),
            Some(401) => return fail(world, format!("node{node} refuses the token of the first administrator")),
            _ if world.now() > until => return fail(world, format!("node{node} never serves the first administrator")),
            _ => world.sleep(millis(10)).await,
        }
    }
    // After an attempt with an unknown outcome, the old token may already be invalid, so a retry may get 401.
    eventually(world, async || match rotate("admin", "new", "0s").to(world, 0).await.status() {
        Some(200 | 401) => Ok(()),
        status => Err(format!("node0 answers the rotation with {status:?}")),
    })
    .await?;
    restart(world, &second::all(world)).await?;
    // Each node fetches the users from the new leader within this time.
    world.sleep(super::SPREAD_WITHIN).await;
    for node in 0..NODES {
        if with_token(node).await != Some(401) {
            return fail(world, format!("node{node} takes the token of the secret after its rotation and a restart"));
        }
    }
    Some(())
}

//! Estimates throughput with the simulator's [cost model](crate::env::Cpu), for more nodes than one machine can run.
//!
//! The metric is that of `tests/bench/scale.sh`: requests per CPU second of the busiest node. The model charges only
//! the turns of Store and Prophet, so it shows the limits of replication and scheduling, and not those of sockets.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use matrixkv::{client::http::Connection, types::ShardId};

use crate::{
    cluster::{Cluster, probe},
    knobs::{Knobs, LONG_DOWN_TIME, Links, seeded_rng},
    run::{run_in_world, start_nodes},
    world::World,
};

/// Shards and connections per node.
const SHARDS: usize = 8;
const CONNECTIONS: usize = 64;
/// Requests on each connection.
const REQUESTS: usize = 12;
const VALUE_BYTES: usize = 1000;
/// Simulated time allowed for the cluster to form, and after that for its leaders to be balanced.
const FORMS_WITHIN: Duration = Duration::from_secs(1200);
const SPREADS_WITHIN: Duration = Duration::from_secs(20);

/// The results for one cluster size.
#[derive(Clone, Copy, Debug)]
pub struct Served {
    /// The number of different sets of nodes that hold a shard.
    pub replica_sets: usize,
    /// Sets per CPU second of the busiest node.
    pub sets: f64,
    /// Gets per CPU second of the busiest node.
    pub gets: f64,
}

/// Measures a fault-free cluster of `nodes` nodes, whose clients spread their connections over all of them.
pub fn measure(nodes: usize) -> Result<Served, String> {
    let (served, report) = run_in_world(knobs(nodes), serve);
    served.unwrap_or_else(|| Err(report.to_string()))
}

/// Returns knobs for a fast local network and SSDs, with the server's default limits where seeds use smaller ones.
fn knobs(nodes: usize) -> Knobs {
    let (usual, micros) = (Knobs::usual(), Duration::from_micros);
    Knobs {
        nodes,
        shards: SHARDS * nodes,
        keys: SHARDS * nodes,
        cpu_slowdown: 1,
        compact_threshold: 4096,
        compacts_replicated: true,
        journal_bytes_max: 64 << 20,
        shard_heartbeat: Duration::from_secs(2),
        store_heartbeat: Duration::from_secs(2),
        peer_down_time: LONG_DOWN_TIME,
        store_down_time: LONG_DOWN_TIME,
        disk_latency: (micros(100), micros(200)),
        links: Links { latency: (micros(20), micros(40)), ..usual.links },
        starts: vec![Duration::ZERO; nodes],
        ..usual
    }
}

async fn serve(world: &World) -> Result<Served, String> {
    // Cache all pages, because the model measures only CPU time. Slow reads would also change which nodes bootstrap the
    // cluster.
    (0..world.knobs().nodes).for_each(|node| world.disk(node).cache_all_pages());
    start_nodes(world);
    probe::wait_until_fully_replicated(world, FORMS_WITHIN).await?;
    world.sleep(SPREADS_WITHIN).await;
    let mut shards = world.model().shards.descriptors();
    shards.retain(|shard| shard.id != ShardId::METADATA);
    let stores = shards.iter().map(|shard| shard.voters().map(|peer| peer.store).collect::<BTreeSet<_>>());
    let replica_sets = stores.collect::<BTreeSet<_>>().len();
    // Warm up, so that the nodes learn their routes and open their connections.
    rate(world, "PUT").await?;
    let sets = rate(world, "PUT").await?;
    // A round of gets takes only milliseconds of CPU time, so one periodic task of a node can dominate it.
    let mut gets = [rate(world, "GET").await?, rate(world, "GET").await?, rate(world, "GET").await?];
    gets.sort_by(f64::total_cmp);
    Ok(Served { replica_sets, sets, gets: gets[1] })
}

/// Runs a load with this `method`, and returns the requests per CPU second of the busiest node.
async fn rate(world: &World, method: &'static str) -> Result<f64, String> {
    let nodes = world.knobs().nodes;
    let used = || (0..nodes).map(|node| world.cpu(node).used()).collect::<Vec<_>>();
    let before = used();
    let clients = (0..nodes * CONNECTIONS).map(|client| world.watcher().spawn(ask(world.clone(), method, client)));
    join_all(clients).await.into_iter().try_for_each(|asked| asked.expect("clients do not die"))?;
    let busiest = used().into_iter().zip(before).map(|(after, before)| after - before).max().unwrap_or_default();
    Ok((nodes * CONNECTIONS * REQUESTS) as f64 / busiest.as_secs_f64())
}

/// Sends one client's requests sequentially over one connection.
async fn ask(world: World, method: &'static str, client: usize) -> Result<(), String> {
    let (knobs, mut rng) = (world.knobs(), seeded_rng(client as u64, "scale"));
    let (address, env) = (world.client_address(client % knobs.nodes), world.watcher_env());
    let mut connection = Connection::open(&env, &address).await.map_err(|error| error.to_string())?;
    for _ in 0..REQUESTS {
        // Each method draws the same keys, so a get finds the value that a set has written.
        let key = knobs.key(rng.below(knobs.keys as u64) as usize);
        let value = format!("{key:.<VALUE_BYTES$}");
        let (body, expected) = if method == "PUT" { (value.as_bytes(), None) } else { (&[][..], Some(&value)) };
        match connection.request(method, &format!("/kv/{key}"), body).await {
            Ok(answer) if answer.status == 200 && expected.is_none_or(|value| answer.body == *value) => {}
            other => return Err(format!("{method} of {key} gets {other:?}")),
        }
    }
    Ok(())
}

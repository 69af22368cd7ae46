//! Starts this build on the data directories of a killed cluster of an earlier release, as a [second cluster](second).
//! The nodes lose power during and soon after their migration, and one may stay down until a user has been removed.

use std::time::Duration;

use futures_util::{TryStreamExt, future::join_all};
use matrixkv::{
    client::{Client as Program, Keys},
    threshold,
    types::Rng,
};
use serde_json::json;

use super::archives::{ARCHIVES, Archive, Rows};
use crate::{
    check::{Invariant, Past},
    cluster::{Cluster, call::Call, retry, wait_until},
    env::KillKind,
    knobs::{Knobs, seeded_rng},
    workload::second,
    world::{State, World},
};

/// A power cut hits one of this many disk operations after a start. A migration needs fewer.
const OPERATIONS_MAX: u64 = 200;
/// A node that has not reached that operation loses power after this time.
const UPTIME_MAX: Duration = Duration::from_secs(3);
/// The timeout for the cluster to serve every key after the last power cut, and to propagate a change of its users.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The thresholds that affect the result of a shard's command. Some replicas in an archive have applied an entry with
/// the release's values, so the others must apply it with the same values.
const THRESHOLDS_OF_COMMANDS: [&str; 9] = [
    "command-row-bytes",
    "commit-blocks",
    "commit-blocks-searched",
    "first-sweep-rows",
    "remembered-removals",
    "replay-bytes",
    "row-write-ids",
    "sweep-rows",
    "unswept-ranges",
];

/// Migrates the archive that the seed picks, and reports any lost key.
pub(super) async fn require_complete_migration(first: &World) {
    let seed = first.knobs().seed;
    let archive = &ARCHIVES[(seed % ARCHIVES.len() as u64) as usize];
    let lacks_a_store = !(seed / ARCHIVES.len() as u64).is_multiple_of(3);
    let mut rng = seeded_rng(seed, "migration");
    // Make the WAL's two segments either shorter or longer than the old WAL.
    let journal_bytes_max = if rng.chance(0.5) { 64_000 } else { 640_000 };
    let plain = second::knobs(first.knobs(), archive.nodes);
    let mut knobs = Knobs { journal_bytes_max, has_users: false, has_peers: false, zones: 0, shards: 1, ..plain };
    knobs.thresholds.retain(|name, _| !THRESHOLDS_OF_COMMANDS.contains(&name.as_str()));
    threshold::set_overrides(knobs.thresholds.clone());
    let story = async |world: World| {
        world.intend(|intents| intents.past = Past::Skewed);
        let mut present = second::all(&world);
        let late = lacks_a_store.then(|| present.remove(rng.below(archive.nodes as u64) as usize));
        join_all(present.iter().map(|node| start_despite_cuts(&world, archive, *node, rng.fork()))).await;
        require_rows(&world, archive, &present).await?;
        if let Some(user) = archive.user {
            remove_user(&world, archive, &present, user).await?;
        }
        if let Some(node) = late {
            start_despite_cuts(&world, archive, node, rng.fork()).await;
            require_rows(&world, archive, &second::all(&world)).await?;
            world.record().count("migrations with a store missing", 1);
        }
        let Some(user) = archive.user else { return second::exercise(&world, second::ORDINARY, &mut rng).await };
        // The ordinary workloads have no token for these clusters.
        require_no_access(&world, archive, &second::all(&world), user).await
    };
    if second::run(first, &format!("the cluster that is migrated from {}", archive.name), knobs, story).await {
        first.record().count("clusters migrated", 1);
    }
    threshold::set_overrides(first.knobs().thresholds.clone());
}

/// Unpacks and starts `node`, and restarts it after each power cut until a start is left undisturbed.
async fn start_despite_cuts(world: &World, archive: &Archive, node: usize, mut rng: Rng) {
    let disk = world.disk(node);
    let old = archive.unpack(node, &disk.mount()).expect("the archive is sound, and the disk has no faults yet");
    world.configure(node, move |options| {
        let (config, old) = (&mut options.config, old.clone());
        (config.addr_raft, config.addr_advertise_raft) = (old.addr_raft, old.addr_advertise_raft);
        (config.addr_client, config.addr_advertise_client) = (old.addr_client, old.addr_advertise_client);
        (config.host, config.peers) = (old.host, old.peers);
        config.prophet = old.prophet;
    });
    loop {
        world.sleep(POLL_INTERVAL * rng.below(20) as u32).await;
        second::start(world, &[node]);
        if rng.chance(0.4) {
            return;
        }
        disk.arm_crash(1 + rng.below(OPERATIONS_MAX));
        wait_until(world, world.now() + UPTIME_MAX, POLL_INTERVAL, || world.state(node) != State::Up).await;
        world.kill(node, KillKind::Power).await;
        world.lose_power(node);
        world.record().count("power cuts around a migration", 1);
    }
}

/// Returns the HTTP address of `node`, with the token of `user` if the cluster has users.
fn address(archive: &Archive, node: usize, user: &str) -> String {
    let token = if archive.user.is_some() { format!("token-of-{user}@") } else { String::new() };
    format!("{token}{}:8080", archive.host(node))
}

/// Checks that all `nodes` serve the same rows, and that those are the archive's rows.
async fn require_rows(world: &World, archive: &'static Archive, nodes: &[usize]) -> Option<()> {
    let checked = world.watcher().spawn(check_rows(world.clone(), archive, nodes.to_vec()));
    checked.await.expect("clients do not die").map_or_else(|why| second::fail(world, Invariant::Durable, why), Some)
}

async fn check_rows(world: World, archive: &Archive, nodes: Vec<usize>) -> Result<(), String> {
    let (env, deadline) = (world.watcher_env(), world.now() + TIMEOUT);
    let mut first = None;
    for &node in &nodes {
        let program = Program::with_env(env.clone(), [address(archive, node, "root")]);
        let scan = || program.rows(Keys::prefix("")).try_collect::<Rows>();
        let mut found = retry(&world, deadline, POLL_INTERVAL, scan)
            .await
            .map_err(|why| format!("node{node} serves no scan: {why}"))?;
        // The key `ttl/short` has a TTL of one second, which may end before or after this read.
        found.remove(&b"ttl/short"[..]);
        archive.check(&found).map_err(|why| format!("on node{node}, {why}"))?;
        if *first.get_or_insert_with(|| found.clone()) != found {
            return Err(format!("node{node} has other values than node{}", nodes[0]));
        }
    }
    Ok(())
}

/// Removes `user`, and checks that it has access before and none afterwards. Nodes fetch the users based on the
/// policy's stamp, which the commands of release 0.1.1 did not update.
async fn remove_user(world: &World, archive: &Archive, nodes: &[usize], user: &str) -> Option<()> {
    let before = status_of_read(world, archive, nodes[0], user).await;
    if before == Some(401) {
        return second::fail(world, Invariant::Durable, format!("the migration has lost the user {user}"));
    }
    let removal = Call::post("/users", json!({ "command": "remove", "name": user }));
    let deadline = world.now() + TIMEOUT;
    // A retry is rejected if the first attempt took effect, so check only the effect.
    while removal.at(world, address(archive, nodes[0], "root"), TIMEOUT).await.is_undecided() && world.now() < deadline
    {
        world.sleep(POLL_INTERVAL).await;
    }
    require_no_access(world, archive, nodes, user).await?;
    world.record().count("users removed after a migration", 1);
    Some(())
}

async fn require_no_access(world: &World, archive: &Archive, nodes: &[usize], user: &str) -> Option<()> {
    let deadline = world.now() + TIMEOUT;
    for &node in nodes {
        let is_refused = || async { (status_of_read(world, archive, node, user).await == Some(401)).ok_or(()) };
        // Poll slowly, because many wrong tokens in a row would be throttled.
        if retry(world, deadline, POLL_INTERVAL * 5, is_refused).await.is_err() {
            return second::fail(world, Invariant::Access, format!("node{node} admits the removed user {user}"));
        }
    }
    Some(())
}

async fn status_of_read(world: &World, archive: &Archive, node: usize, user: &str) -> Option<u16> {
    Call::get("/get?key=k").at(world, address(archive, node, user), TIMEOUT).await.status()
}

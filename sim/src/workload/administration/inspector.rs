//! An administrator who queries the admin API throughout a run. It issues commands only at the end, when no fault can
//! keep them from taking effect.

use std::time::Duration;

use matrixkv::{
    client::parse_page,
    config::parse_size,
    types::{Rng, Shard},
};
use serde_json::json;

use super::{
    mistakes,
    views::{self, PATHS},
};
use crate::{
    check::settings,
    cluster::{
        Cluster,
        call::{Call, encoded},
        probe,
    },
    knobs::{pick, seeded_rng},
    show,
    world::World,
};

/// The longest pause between two requests.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The interval for polling whether a command has taken effect.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Sends admin requests, some of them invalid, to random nodes until `until`, and checks the responses.
pub async fn inspect(world: World, until: Duration) {
    let mut rng = seeded_rng(world.knobs().seed, "inspector");
    while world.now() < until {
        let up = world.nodes_up();
        if !up.is_empty() {
            let node = pick(&mut rng, &up);
            let is_calm = world.model().is_calm_since(world.now());
            let checked = match rng.below(12) {
                0 if node < world.knobs().prophet_nodes => views::look_at_member(&world, node, is_calm).await,
                0..5 => mistakes::make(&world, node, rng.nonzero_id()).await,
                _ => views::look(&world, node, pick(&mut rng, &PATHS), is_calm).await,
            };
            checked.unwrap_or_else(|why| world.report_wrong_admin_response(why));
        }
        world.sleep(rng.duration(Duration::ZERO, PAUSE_MAX)).await;
    }
}

/// Checks that the healed cluster eventually reports and follows the administrator's decisions. With `is_inspected`, it
/// queries all paths and also tries commands.
pub async fn audit(world: &World, is_inspected: bool) {
    let mut rng = seeded_rng(world.knobs().seed, "audit");
    let node = pick(&mut rng, &world.nodes_up());
    for path in if is_inspected { &PATHS[..] } else { &["/config", "/stores", "/prophet"] } {
        probe::eventually(world, async || views::look(world, node, path, true).await).await;
    }
    for member in world.nodes_up().into_iter().filter(|node| *node < world.knobs().prophet_nodes) {
        probe::eventually(world, async || views::look_at_member(world, member, true).await).await;
    }
    if (is_inspected || world.has_changed_settings()) && !world.has_stuck_merge() {
        probe::eventually(world, async || require_capacity(world, node).await).await;
    }
    // A replica on a lost store cannot carry out a command.
    if is_inspected && !world.is_incomplete() {
        refuse_to_lose_data(world, node).await;
        command(world, node, &mut rng).await;
    }
}

/// Checks that no shard is larger than `shard-capacity`. Only a shard with a single key is exempt, as it cannot split.
async fn require_capacity(world: &World, node: usize) -> Result<(), String> {
    let shown = settings::shown(&probe::get(world, node, "/config").await?)?;
    let capacity = parse_size(&shown["shard-capacity"]).ok_or("shard-capacity is no size")?;
    // Only the first scan page of each shard is measured. A page holds about a megabyte, so it cannot exceed a
    // larger capacity.
    let shards = if capacity < 1 << 20 { world.model().shards.descriptors() } else { Vec::new() };
    for shard in shards {
        let [Ok(start), Ok(end)] = [&shard.range.start, &shard.range.end].map(|key| str::from_utf8(key)) else {
            continue;
        };
        let called = Call::get(format!("/scan?start={}&end={}", encoded(start), encoded(end))).to(world, node).await;
        // A scan rejects a bound that is longer than a client's key may be.
        if called.status() == Some(400) {
            continue;
        }
        let page = parse_page(called.text().as_bytes()).filter(|_| called.status() == Some(200));
        let rows = page.ok_or_else(|| format!("a scan of {} gets {called}", show::shard(&shard)))?.rows;
        let bytes: usize = rows.iter().map(|(key, value)| key.len() + value.len()).sum();
        if rows.len() > 1 && bytes as u64 > capacity {
            return Err(format!("shard-capacity is {capacity}, and this one stays larger: {}", show::shard(&shard)));
        }
    }
    Ok(())
}

/// Checks that unsafe commands are rejected, such as giving up or removing a live store that holds replicas, or
/// removing a shard's last voter.
async fn refuse_to_lose_data(world: &World, node: usize) {
    let shards = world.model().shards.descriptors();
    let (shard, store) = (&shards[0], shards[0].peers[0].store.0);
    let mut bodies = vec![
        json!({ "command": "give-up", "store": store }),
        json!({ "command": "remove-store", "store": store }),
        json!({ "command": "add-replica", "shard": shard.id.0, "store": store }),
    ];
    if shard.peers.len() == 1 {
        bodies.push(json!({ "command": "remove-replica", "shard": shard.id.0, "store": store }));
    }
    if world.fewest_replicas() >= world.knobs().nodes {
        bodies.push(json!({ "command": "drain", "store": store }));
    }
    for call in bodies.into_iter().map(|body| Call::post("/operators", body)) {
        let called = call.to(world, node).await;
        let has_moved = !world.model().shards.descriptors().contains(shard);
        if called.status() != Some(400) && !called.is_undecided() && !has_moved {
            world.report_wrong_admin_response(format!(
                "{call} is answered with {called}, beside {}",
                show::shard(shard)
            ));
        }
    }
}

/// Issues a random command that transfers leadership, or adds or removes a replica, and checks that it takes effect.
async fn command(world: &World, node: usize, rng: &mut Rng) {
    let observer = &world.record().observer;
    let shards = observer.model().shards.descriptors();
    let shard = &shards[rng.below(shards.len() as u64) as usize];
    let peer = pick(rng, &shard.peers);
    let free = shards
        .iter()
        .flat_map(|other| &other.peers)
        .map(|peer| peer.store)
        .find(|store| shard.peer_on(*store).is_none());
    let (name, store) = match (rng.below(3), free) {
        (0, Some(store)) => ("add-replica", store),
        (1, _) if shard.peers.len() >= 3 => ("remove-replica", peer.store),
        _ => ("transfer-leader", peer.store),
    };
    let has_effect = |now: &Shard| match name {
        "add-replica" => now.voters().any(|peer| peer.store == store),
        "remove-replica" => now.peer(peer.replica).is_none(),
        _ => observer.model().leaders().iter().any(|(id, leader)| {
            *id == shard.id && observer.model().terms.winner(*id, leader.term) == Some(peer.replica)
        }),
    };
    observer.intend(|intents| intents.may_shrink.insert(shard.id));
    let call = Call::post("/operators", json!({ "command": name, "shard": shard.id.0, "store": store.0 }));
    let called = call.to(world, node).await;
    let until = world.now() + World::SETTLES_WITHIN;
    // Prophet may move, split or merge the shard for reasons of its own, and that cancels the operator.
    let steps = if name == "add-replica" { 1 } else { 0 };
    let is_overtaken =
        |now: &Shard| now.epoch.version != shard.epoch.version || now.epoch.conf_ver > shard.epoch.conf_ver + steps;
    loop {
        let shards = observer.model().shards.descriptors();
        let Some(now) = shards.iter().find(|now| now.id == shard.id) else { return };
        if called.status() == Some(200) && has_effect(now) {
            return world.record().count("commands whose effect was seen", 1);
        }
        if is_overtaken(now) || called.is_undecided() {
            return;
        }
        if world.now() > until {
            return world.report_wrong_admin_response(format!(
                "{call} is answered with {called}, and leaves {}",
                show::shard(now)
            ));
        }
        world.sleep(POLL_INTERVAL).await;
    }
}

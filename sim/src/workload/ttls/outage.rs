//! Checks TTLs and retries across an outage of the settled cluster. Under random faults the model cannot require a key
//! to be gone, because a delayed message may delay its expiry. Here it can require that:
//! - a key whose TTL runs out during the outage is never read again;
//! - another key expires no earlier than promised and at most two seconds later, even if one wall clock steps
//!   meanwhile;
//! - the retry of a write with an `Idempotency-Key` changes nothing, even after an outage of over ten minutes.

use std::time::Duration;

use futures_util::future::join;
use matrixkv::types::{ClusterVersion, Rng};
use serde::{Deserialize, Serialize};

use crate::{
    check::Invariant,
    client::{
        Client, audit,
        http::{Request, Response},
    },
    cluster::Cluster,
    env::KillKind,
    fault::{WallClockStep, merge, split},
    knobs::{pick, seeded_rng},
    plan::{Plan, fast_clocks},
    show,
    world::World,
};

/// The keys: one with a short TTL, one with a long TTL, and one that is written with an id.
const SHORT: &str = "/kv/outage/short";
const LONG: &str = "/kv/outage/long";
const ONCE: &str = "/kv/outage/once";
/// A shard that begins here has all three keys.
const BOUNDARY: &str = "outage/";

const SHORT_TTL: Duration = Duration::from_secs(3);
const LONG_TTL: Duration = Duration::from_secs(3600);

/// Each outage outlasts the short TTL by more than [`STOP_DELAY_MAX`]. A long one also outlasts the retention of write
/// ids.
const SHORT_OUTAGE: Duration = Duration::from_secs(7);
const LONG_OUTAGE: Duration = Duration::from_secs(11 * 60);

/// Stopping nodes delays an expiry by at most two seconds. The rest allows for the skew between correct clocks.
const STOP_DELAY_MAX: Duration = Duration::from_millis(2200);
/// The most by which elections and a merge delay an expiry: the travel time of their messages.
const MESSAGES_DELAY_MAX: Duration = Duration::from_millis(700);
/// Shards count whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(5);

const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A kind of outage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outage {
    /// There is no outage.
    #[default]
    None,
    /// All nodes lose power.
    StopAll,
    /// All nodes but one are killed.
    StopMajority,
    /// All processes are frozen.
    FreezeAll,
    /// The keys' shard is merged into one whose leader is frozen.
    MergeInElection,
}

/// Causes `outage` if the cluster has all its nodes, and reports any violated guarantee.
pub async fn check(world: &World, plan: &Plan, outage: Outage) {
    let knobs = world.knobs();
    // Skip trials: their last steps have time bounds that hold only if the cluster has been free of faults.
    let is_fit = !plan.is_trial(knobs) && !world.is_incomplete() && world.nodes_up().len() == knobs.nodes;
    if outage == Outage::None || !is_fit || !knobs.all_know(ClusterVersion::RELEASE_0_2_0) {
        return;
    }
    // Allow for the plan's clock faults. A shard never makes up for having once lagged behind, or run ahead of, a
    // majority of wall clocks.
    let clock_gain = fast_clocks(plan).gain(Duration::ZERO, Duration::MAX);
    let rng = seeded_rng(knobs.seed, "outage");
    let work = move |client: Client<World>| async move {
        let mut trial = Trial { world: client.cluster.clone(), client, rng };
        trial.run(outage, clock_gain).await.map_err(|why| format!("after the outage {outage:?}: {why}"))
    };
    if audit(world, Invariant::Keys, work).await {
        world.record().count("outages with checked TTLs and retries", 1);
    }
}

struct Trial {
    client: Client<World>,
    world: World,
    rng: Rng,
}

/// A response, with the times at which the first attempt was sent and the last one completed.
struct Timed {
    response: Response,
    sent: Duration,
    answered: Duration,
}

impl Trial {
    async fn run(&mut self, outage: Outage, clock_gain: Duration) -> Result<(), String> {
        let world = self.world.clone();
        WallClockStep::correct_all(&world).await;
        if outage == Outage::MergeInElection {
            split(&world, 0, BOUNDARY).await;
        }
        let first = self.send("PUT", ONCE, Some("once")).await?;
        self.send("DELETE", ONCE, None).await?;
        let long = self.send("PUT", &format!("{LONG}?ttl={}s", LONG_TTL.as_secs()), None).await?;
        self.send("PUT", &format!("{SHORT}?ttl={}s", SHORT_TTL.as_secs()), None).await?;

        let delay_max = match outage {
            Outage::None => unreachable!("the caller has returned"),
            Outage::StopAll | Outage::StopMajority => {
                self.stop(outage).await;
                STOP_DELAY_MAX + clock_gain
            }
            Outage::FreezeAll => {
                let length = pick(&mut self.rng, &[SHORT_OUTAGE, LONG_OUTAGE]);
                freeze(&world, world.nodes_up(), length).await;
                MESSAGES_DELAY_MAX
            }
            Outage::MergeInElection => {
                merge_in_election(&world).await;
                MESSAGES_DELAY_MAX
            }
        };

        for _ in 0..world.knobs().nodes {
            let short = self.send("GET", SHORT, None).await?;
            if short.response.status == 200 && clock_gain.is_zero() {
                return Err(format!("{SHORT} is read {} after its write", show::time(short.sent - long.sent)));
            }
            let read = self.send("GET", LONG, None).await?;
            let left = read.response.header("ttl").and_then(matrixkv::config::parse_duration);
            let least = LONG_TTL - (read.answered - long.sent) - ROUNDING;
            let most = LONG_TTL - (read.sent - long.answered) + delay_max;
            if !left.is_some_and(|left| (least..=most).contains(&left)) {
                return Err(format!("{LONG} has {left:?} left, and must have {least:?} to {most:?}"));
            }
        }
        let retry = self.send("PUT", ONCE, Some("once")).await?;
        if retry.response.version() != first.response.version()
            || self.send("GET", ONCE, None).await?.response.status == 200
        {
            let age = show::time(retry.sent - first.answered);
            return Err(format!("the retry of a write to {ONCE} is applied again after {age}"));
        }
        Ok(())
    }

    async fn stop(&mut self, outage: Outage) {
        let world = &self.world;
        let mut nodes = world.nodes_up();
        let wrong = pick(&mut self.rng, &nodes);
        if outage == Outage::StopMajority && nodes.len() > 1 {
            nodes.swap_remove(self.rng.below(nodes.len() as u64) as usize);
        }
        let kind = if outage == Outage::StopAll { KillKind::Power } else { KillKind::Process };
        for node in &nodes {
            world.end(*node, kind);
        }
        // Minutes are free to simulate while no node runs, and cheap while a single node with few shards does.
        let is_cheap = world.nodes_up().is_empty() || world.model().leaders().len() <= 4;
        let length = if is_cheap && self.rng.chance(0.5) { LONG_OUTAGE } else { SHORT_OUTAGE };
        world.record().count("outages of over ten minutes", (length == LONG_OUTAGE).into());
        world.sleep(length / 2).await;
        if world.fewest_replicas() >= 3 && self.rng.chance(0.7) {
            world.wall_clock(wrong).set_error_millis(i64::from(pick(&mut self.rng, &WallClockStep::SECONDS)) * 1000);
        }
        world.sleep(length / 2).await;
        for node in nodes {
            world.restart(node);
        }
    }

    /// Retries a request through random nodes until it gets status 200 or 404.
    async fn send(&mut self, method: &str, path: &str, id: Option<&str>) -> Result<Timed, String> {
        let world = self.world.clone();
        let mut request = Request::new(method, path, if method == "PUT" { "value" } else { "" });
        request.headers.extend(id.map(|id| ("idempotency-key", id.into())));
        let began = world.now();
        while world.now() - began < World::SETTLES_WITHIN {
            let node = self.client.draw_node(&mut self.rng);
            // Date a write from its first attempt, which may have taken effect. Earlier attempts of a read do not
            // matter.
            let sent = if method == "GET" { world.now() } else { began };
            if let Ok(response) = self.client.exchange(node, &request).await
                && [200, 404].contains(&response.status)
            {
                return Ok(Timed { response, sent, answered: world.now() });
            }
            world.sleep(RETRY_PAUSE).await;
        }
        Err(format!("no node serves {method} {path} within {}", show::time(World::SETTLES_WITHIN)))
    }
}

async fn freeze(world: &World, nodes: Vec<usize>, length: Duration) {
    let frozen: Vec<_> = nodes.into_iter().filter_map(|node| Some((node, world.pause(node)?))).collect();
    world.sleep(length).await;
    for (node, incarnation) in frozen {
        world.resume(node, incarnation);
    }
}

async fn merge_in_election(world: &World) {
    let leader = {
        let model = world.model();
        let left = model.shards.descriptors().into_iter().find(|shard| shard.range.end == BOUNDARY.as_bytes());
        model.leaders().into_iter().find(|(shard, _)| left.as_ref().is_some_and(|left| left.id == *shard))
    };
    // Freeze the leader only if the others can elect a new one. Otherwise the merge's message would wait in the
    // leader's socket, and no node could tell for how long.
    let frozen = leader.map(|(_, leader)| leader.node).filter(|_| world.fewest_replicas() >= 3);
    join(freeze(world, Vec::from_iter(frozen), SHORT_OUTAGE), merge(world, 0, BOUNDARY)).await;
}

//! Restarts a node with an empty data directory, or with an old copy of its directory. Both faults first wait until
//! every Raft group has all its voters.

use std::time::Duration;

use matrixkv::types::{ReplicaId, Rng, Shard};
use serde::{Deserialize, Serialize};

use super::{
    Drawn, FaultType, Injected, POLL_INTERVAL, Site, SkipReason,
    admin::{begin_drain, drained_successor, end_drain, store_of},
    draw_node,
    power::lose_power_everywhere,
    procedure::Procedure,
    skip,
};
use crate::{
    check::Invariant,
    cluster::{Cluster, probe, retry, wait_until},
    env::{Image, KillKind},
    knobs::Knobs,
    show, span,
    world::{State, World},
};

/// The time, on top of the node's own founding wait, within which a running cluster must contact a node with an empty
/// data directory. It is twice the slowest reconnect.
pub const CONTACT_MARGIN: Duration = Duration::from_secs(6);

/// How long a fault waits for every Raft group to have all its voters.
pub const EMPTY_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a node keeps running after its data directory was copied, so that its peers learn of that incarnation.
const OLD_INCARNATION: Duration = Duration::from_secs(4);

/// The range from which a seed draws how long a node starts before all others.
const AHEAD: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(8));

/// The time within which all nodes persist a peer's new incarnation.
const SAVED_WITHIN: Duration = Duration::from_secs(8);

/// How long one node misses writes before the outage, and how long it later runs with only the old copy as its peer.
const BEHIND: Duration = Duration::from_secs(2);
const BESIDE_COPY: Duration = Duration::from_secs(4);

/// The extra time that a member of Prophet may need to rejoin, compared with a store. Prophet's leader, which may
/// change meanwhile, must first notice that the old member is gone.
const MEMBER_MARGIN: Duration = Duration::from_secs(10);

/// Restarts a node with an empty data directory, so that it gets a new store and a new replica of Prophet's group. The
/// first node must not found a second cluster, even if it starts while all others are down.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EmptyFolder {
    /// Which node.
    #[serde(default)]
    pub node: usize,
    /// How long it is away.
    #[serde(with = "span")]
    pub down: Duration,
    /// If not zero, all others lose power with it and start so much later. Where that is longer than `founding-wait`,
    /// the node's configuration says that its cluster exists, as docs/disasters.md asks for.
    #[serde(default, with = "span", skip_serializing_if = "Duration::is_zero")]
    pub ahead: Duration,
    /// Other nodes that lose their folders with it, so that shards lose their majority. An administrator gives up all
    /// these stores. One member of Prophet must be left. The fault waits until the other nodes have every acknowledged
    /// write; if a shard has no replica there, its keys are lost and the run fails. `ahead` and `is-drained` have no
    /// effect then. Seeds never draw this field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also: Vec<usize>,
    /// Whether an administrator drains the node just before. Its new store must be drained too.
    #[serde(default, rename = "is-drained", skip_serializing_if = "std::ops::Not::not")]
    pub is_drained: bool,
}

impl EmptyFolder {
    /// Returns all nodes that lose their data directories.
    fn nodes(&self) -> Vec<usize> {
        std::iter::once(self.node).chain(self.also.iter().copied()).collect()
    }

    /// Cuts the power of the other nodes too, if this node is to start before them. Returns the nodes that it stopped.
    async fn stop_others(&self, world: &World) -> Vec<usize> {
        if self.ahead.is_zero() {
            return Vec::new();
        }
        if self.ahead > world.knobs().founding_wait {
            world.forbid_founding(self.node);
        }
        lose_power_everywhere(world).await
    }

    /// Wipes the data directories of all named nodes at once, and has an administrator give up their stores.
    async fn lose_majorities(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        let mut nodes = self.nodes();
        nodes.sort_unstable();
        nodes.dedup();
        let mut stores = Vec::new();
        for node in &nodes {
            stores.extend(store_of(world, *node).await);
        }
        wait_for_survivors(world, &nodes).await.ok_or(skip::NO_LOSS)?;
        let mut emptied = world.model().shards.unabsorbed();
        emptied.retain(|shard| surviving_voters(world, shard, &nodes).is_empty());
        let names = show::list(emptied.iter().map(|shard| shard.id.to_string()));
        let beyond_recovery = match emptied.is_empty() {
            false => format!(", with every replica of {names}, whose keys cannot be recovered"),
            true => String::new(),
        };
        // Do not await between the nodes, or the survivors could fall behind again.
        for node in &nodes {
            world.end(*node, KillKind::Power);
            // This also gives the first node a `join`. Without one it would exit after the recovery of Prophet.
            world.replace_data_dir(*node);
        }
        site.report(self.down, &format!("{} lose all that was on their disks{beyond_recovery}", self.words()));
        // The tasks of a killed node must be dropped before it starts again.
        let down = self.down.max(POLL_INTERVAL);
        // Run as a procedure, because the healing would abort this task, and the cluster cannot recover without the
        // administrator.
        Procedure::begin(world, async move |procedure| {
            let world = &procedure.world;
            // The healing may start the nodes before `down` has passed.
            let are_back = || nodes.iter().all(|node| world.state(*node) != State::Down);
            wait_until(world, world.now() + down, POLL_INTERVAL, are_back).await;
            nodes.iter().for_each(|node| procedure.world.restart(*node));
            give_up(procedure, &nodes, &stores).await;
        });
        Ok(())
    }

    async fn start_others(&self, world: &World, others: Vec<usize>) {
        if !others.is_empty() {
            world.sleep(self.ahead).await;
            others.into_iter().for_each(|node| world.restart(node));
        }
    }
}

/// Returns the nodes with a voter of `shard`, other than the `lost` ones.
fn surviving_voters(world: &World, shard: &Shard, lost: &[usize]) -> Vec<usize> {
    let nodes = shard.voters().filter_map(|peer| world.model().shards.node_of(shard.id, peer.replica));
    nodes.filter(|node| !lost.contains(node)).collect()
}

/// Waits until the `lost` nodes are running, and each shard with a voter on another node has all its data there.
/// Returns false on timeout. A recovery from any other state may lose acknowledged writes, as docs/disasters.md says.
async fn wait_for_survivors(world: &World, lost: &[usize]) -> bool {
    let is_caught_up = |shard: &Shard| {
        let left = surviving_voters(world, shard, lost);
        left.is_empty() || left.iter().any(|node| world.model().progress.has_all(*node, shard.id))
    };
    let is_safe = || {
        let is_free = world.procedure().is_none() && lost.iter().all(|node| world.state(*node) == State::Up);
        let shards = world.model().shards.unabsorbed();
        is_free && shards.iter().all(is_caught_up)
    };
    wait_until(world, world.now() + EMPTY_TIMEOUT, POLL_INTERVAL, is_safe).await
}

/// Starts a procedure in which an administrator gives up these `nodes` and their `stores`.
pub(crate) fn begin_recovery(world: &World, nodes: Vec<usize>, stores: Vec<u64>) {
    Procedure::begin(world, async move |procedure| give_up(procedure, &nodes, &stores).await);
}

async fn give_up(mut procedure: Procedure, nodes: &[usize], stores: &[u64]) {
    for store in stores {
        procedure.recover(nodes, stores, *store, None).await;
        procedure.world.record().count("stores given up", 1);
    }
}

impl FaultType for EmptyFolder {
    const NAMES: &'static [&'static str] = &["empty-folder"];
    const LOSES_A_DATA_DIR: bool = true;

    /// Favours the first node, because that one could found a second cluster.
    fn draw(_: &str, Drawn { down, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let node = if rng.chance(0.4) { 0 } else { draw_node(knobs, rng) };
        let is_drained = !knobs.old_builds && rng.chance(0.6);
        let ahead = if rng.chance(0.3) { knobs.founding_wait + rng.duration(AHEAD.0, AHEAD.1) } else { Duration::ZERO };
        EmptyFolder { node, down, ahead, also: Vec::new(), is_drained }
    }

    fn lasts(&self) -> Duration {
        self.down + self.ahead
    }

    fn words(&self) -> String {
        let node = show::nodes(&self.nodes());
        if self.ahead.is_zero() { node } else { format!("{node}, {} before all others", show::time(self.ahead)) }
    }

    fn check(&self, knobs: &Knobs) -> Result<(), String> {
        let lost = self.nodes();
        if !self.also.is_empty() && (0..knobs.prophet_nodes).all(|member| lost.contains(&member)) {
            return Err("also: every member of Prophet would lose its folder, and no cluster can recover from that; \
                        leave one of them out"
                .into());
        }
        Ok(())
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let (world, node) = (&site.cluster, self.node);
        wait_for_a_loss(world).await?;
        if !self.also.is_empty() {
            return self.lose_majorities(site).await;
        }
        let store = store_of(world, node).await;
        let member = world.model().shards.prophet_members().remove(&node);
        let drained = store.filter(|_| self.is_drained);
        let is_drained = if let Some(store) = drained { begin_drain(site, store).await } else { false };
        world.kill(node, KillKind::Power).await.ok_or(skip::NODE_AWAY)?;
        let others = self.stop_others(world).await;
        world.lose_data_dir(node);
        let beside = if others.is_empty() { "" } else { ", and all others lose power" };
        site.report(self.lasts(), &format!("node{node} loses all that was on its disk{beside}"));
        world.sleep(self.down).await;
        world.restart(node);
        self.start_others(world, others).await;
        world.sleep(world.knobs().founding_wait + CONTACT_MARGIN).await;
        if let Some(old) = drained {
            let is_back = store_of(world, node).await.is_some_and(|new| new != old);
            if is_drained && is_back && drained_successor(world, old).await.is_none() {
                world.report_wrong_admin_response(format!(
                    "node{node} was drained, and takes replicas again as a new store"
                ));
            }
            end_drain(site, old).await;
        }
        if let Some(member) = member {
            require_another_member(world, node, member).await;
        }
        require_another(world, node, store).await;
        Ok(())
    }
}

/// Copies a node's data directory and lets the node continue. Later the node loses power and starts from the copy,
/// twice. It must not serve requests, and is finally taken out of the run. Odd-numbered nodes are copied while they
/// run, unless `ahead` is set; the others are copied between two incarnations.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OldFolder {
    /// Which node.
    pub node: usize,
    /// How long it is away, each time.
    #[serde(with = "span")]
    pub down: Duration,
    /// If not zero, all nodes lose power with it, and the copy starts so long before the next one. That one knows of
    /// the node's later incarnation, and has missed the last writes, so the two would form a majority without these.
    #[serde(default, with = "span", skip_serializing_if = "Duration::is_zero")]
    pub ahead: Duration,
}

impl OldFolder {
    async fn copy(&self, world: &World) -> Option<Image> {
        let node = self.node;
        // Copy a running node only if no outage follows. Peers persist what they have heard only every few seconds, so
        // an outage may make them forget the node's last batches.
        if node % 2 == 1 && self.ahead.is_zero() {
            return Some(world.disk(node).image());
        }
        if !world.kill(node, KillKind::Process).await {
            return None;
        }
        let image = world.disk(node).image();
        world.sleep(self.down).await;
        world.restart(node);
        Some(image)
    }

    /// Restarts the node from `image` while all other nodes keep running.
    async fn replace_among_others(&self, site: &Site<World>, image: &Image) -> Injected {
        let (world, node) = (&site.cluster, self.node);
        world.sleep(OLD_INCARNATION).await;
        wait_for_a_loss(world).await?;
        world.kill(node, KillKind::Power).await.ok_or(skip::NO_LOSS)?;
        world.put_back(node, image);
        site.report(self.down, &format!("the disk of node{node} is put back to an old copy"));
        world.sleep(self.down).await;
        world.restart(node);
        world.sleep(CONTACT_MARGIN).await;
        Ok(())
    }

    /// Cuts the power of all nodes, and restarts this node from `image` before the others.
    async fn replace_in_outage(&self, site: &Site<World>, image: &Image) -> Injected {
        let (world, node) = (&site.cluster, self.node);
        let mut others: Vec<_> = (0..world.knobs().nodes).filter(|other| *other != node).collect();
        let is_known = || others.iter().all(|other| world.model().folders.knows_incarnation(*other, node));
        wait_until(world, world.now() + SAVED_WITHIN, POLL_INTERVAL * 50, is_known).await.ok_or(skip::NO_LOSS)?;
        wait_for_a_loss(world).await?;
        let first = self.ahead.as_millis() as usize % others.len();
        others.rotate_left(first);
        let lasts = BEHIND + self.ahead + BESIDE_COPY + self.down * others.len() as u32;
        let behind = others[0];
        site.report(
            lasts,
            &format!("after an outage node{node} starts from an old copy, and then node{behind}, which is behind"),
        );
        world.kill(behind, KillKind::Process).await;
        world.sleep(BEHIND).await;
        lose_power_everywhere(world).await;
        world.put_back(node, image);
        world.restart(node);
        world.sleep(self.ahead).await;
        for other in others {
            world.intend(|intents| intents.has_only_copy_and_witness = other == behind);
            world.restart(other);
            world.sleep(if other == behind { BESIDE_COPY } else { self.down }).await;
        }
        world.intend(|intents| intents.has_only_copy_and_witness = false);
        world.record().count("old copies that started first", 1);
        Ok(())
    }
}

impl FaultType for OldFolder {
    const NAMES: &'static [&'static str] = &["old-folder"];
    const LOSES_A_DATA_DIR: bool = true;

    fn draw(_: &str, Drawn { down, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let node = draw_node(knobs, rng);
        if rng.chance(0.25) {
            return OldFolder { node, down, ahead: Duration::ZERO };
        }
        // With longer pauses the healing would mostly come before the outage ends.
        OldFolder { node, down: down.min(Duration::from_millis(500)), ahead: rng.duration(AHEAD.0, AHEAD.1) }
    }

    fn lasts(&self) -> Duration {
        let first_start = match self.ahead {
            Duration::ZERO => OLD_INCARNATION,
            // At most five other nodes restart.
            ahead => SAVED_WITHIN + BEHIND + ahead + BESIDE_COPY + self.down * 4,
        };
        self.down * 3 + first_start + EMPTY_TIMEOUT + CONTACT_MARGIN
    }

    fn words(&self) -> String {
        match self.ahead {
            Duration::ZERO => format!("node{}", self.node),
            ahead => format!("node{}, {} before all others", self.node, show::time(ahead)),
        }
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let (world, node) = (&site.cluster, self.node);
        wait_for_a_loss(world).await?;
        let image = self.copy(world).await.ok_or(skip::NODE_AWAY)?;
        match self.ahead {
            Duration::ZERO => self.replace_among_others(site, &image).await?,
            _ => self.replace_in_outage(site, &image).await?,
        }
        require_silence(world, node).await;
        // The copy must be rejected every time it starts, not only the first time.
        world.kill(node, KillKind::Process).await;
        world.sleep(self.down).await;
        world.restart(node);
        world.sleep(CONTACT_MARGIN).await;
        require_silence(world, node).await;
        world.take_away(node);
        Ok(())
    }
}

/// Returns whether every Raft group has its voters. A replica move to a lost store stays pending until that store
/// counts as down. If the run is too short for that, no move may be in progress either.
async fn is_ready_for_a_loss(world: &World) -> bool {
    match world.knobs().forgives_silence() {
        true => probe::is_fully_replicated(world).await.is_ok(),
        false => probe::is_replicated(world).await.is_ok(),
    }
}

/// Waits until all nodes are up, every Raft group has all its voters, and the cluster can afford to lose a data
/// directory despite any earlier loss.
async fn wait_for_a_loss(world: &World) -> Result<(), SkipReason> {
    retry(world, world.now() + EMPTY_TIMEOUT, POLL_INTERVAL * 50, || async {
        let all_up = world.nodes_in(State::Up).len() == world.knobs().nodes;
        let is_ready = all_up && world.may_lose_a_data_dir() && is_ready_for_a_loss(world).await;
        (is_ready && probe::is_prophet_alive(world).await == Ok(true)).ok_or(skip::NO_LOSS)
    })
    .await
}

/// Checks that a member of Prophet that forgot its votes does not rejoin under its old replica id.
async fn require_another_member(world: &World, node: usize, before: ReplicaId) {
    let member = || async { world.model().shards.prophet_members().remove(&node).ok_or(()) };
    let Ok(after) = retry(world, world.now() + MEMBER_MARGIN, POLL_INTERVAL * 50, member).await else { return };
    if after == before {
        let message = format!("node{node} came back with an empty folder, and is Prophet's {after} again");
        return world.record().violation(Invariant::Ranges, world.now(), message);
    }
    world.record().count("members that came back as another one", 1);
}

/// Checks that a node that lost its data rejoins under a new store id. The old id made promises that it has forgotten.
async fn require_another(world: &World, node: usize, before: Option<u64>) {
    let message = match store_of(world, node).await {
        Some(after) if Some(after) == before => format!("is store {after} again"),
        Some(_) => return world.record().count("stores that came back as another one", 1),
        // Other checks cover this: the settle phase requires the node to start, and an unexpected exit is reported.
        None => return,
    };
    let message = format!("node{node} came back with an empty folder, and {message}");
    world.record().violation(Invariant::Ranges, world.now(), message);
}

/// Checks that a node that started from an old copy is not ready. It must exit, or be ignored by all its peers.
async fn require_silence(world: &World, node: usize) {
    if let Ok(reports) = probe::get(world, node, "/ready").await {
        let message = format!("node{node} came back with an old copy of its folder, and is ready: {reports}");
        world.record().violation(Invariant::Ranges, world.now(), message);
    }
}

//! Network partitions between nodes. Clients still reach every running node, so each side of a partition has clients.
//!
//! Partitions may overlap: a direction is restored only when the last fault that cut it has ended.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

use super::{Breakable, Drawn, FaultType, Injected, Site, draw_lasting, draw_node, draw_pair, skip};
use crate::{knobs::Knobs, knobs::Links, show, span, target::Target, world::World};

/// One direction of a link: the sender and the receiver.
pub(super) type Direction = (usize, usize);

/// The state that all network faults share. Cheap to clone.
#[derive(Clone, Default)]
pub struct Network(Arc<Mutex<LinkFaults>>);

#[derive(Default)]
pub(super) struct LinkFaults {
    /// How many faults cut each direction.
    cuts: BTreeMap<Direction, u32>,
    /// The faults that degrade links, by their index in the plan. A fault without a direction degrades all links.
    pub links: BTreeMap<usize, (Option<Direction>, Links)>,
}

impl Network {
    pub(super) fn lock(&self) -> MutexGuard<'_, LinkFaults> {
        self.0.lock().expect("no holder panics")
    }
}

impl<C: Breakable> Site<C> {
    pub(super) fn cut(&self, directions: &[Direction]) {
        for (from, to) in directions {
            *self.network.lock().cuts.entry((*from, *to)).or_default() += 1;
            self.cluster.cut(*from, *to);
        }
    }

    pub(super) fn mend(&self, directions: &[Direction]) {
        for (from, to) in directions {
            let mut state = self.network.lock();
            let faults = state.cuts.get_mut(&(*from, *to)).expect("it was cut");
            *faults -= 1;
            if *faults == 0 {
                self.cluster.mend(*from, *to);
            }
        }
    }

    pub(super) async fn cut_for(&self, directions: &[Direction], lasts: Duration) -> Injected {
        self.cut(directions);
        self.cluster.sleep(lasts).await;
        self.mend(directions);
        Ok(())
    }

    async fn cut_sides(&self, a: &[usize], b: &[usize], lasts: Duration) -> Injected {
        self.report(lasts, &format!("{} cut off from {}", show::nodes(a), show::nodes(b)));
        let directions = a.iter().flat_map(|a| b.iter().flat_map(move |b| [(*a, *b), (*b, *a)]));
        self.cut_for(&directions.collect::<Vec<_>>(), lasts).await
    }

    fn others(&self, side: &[usize]) -> Vec<usize> {
        (0..self.cluster.knobs().nodes).filter(|node| !side.contains(node)).collect()
    }

    /// Blocks all messages from other nodes to `node`. Its outgoing messages still arrive.
    pub(super) async fn deafen(&self, node: usize, lasts: Duration) -> Injected {
        self.report(lasts, &format!("node{node} hears no other node"));
        let directions: Vec<_> = self.others(&[node]).into_iter().map(|other| (other, node)).collect();
        self.cut_for(&directions, lasts).await
    }

    /// Loses the responses to `node`. Blocks its incoming messages for long enough that a peer can commit its request,
    /// and then resets its connections.
    pub(super) async fn lose_responses(&self, node: usize) -> Injected {
        let knobs = self.cluster.knobs();
        let lasts = knobs.latency_max() * 4 + knobs.sync_max() * 4;
        self.report(lasts, &format!("the answers to node{node} are lost"));
        let directions: Vec<_> = self.others(&[node]).into_iter().map(|other| (other, node)).collect();
        self.cut(&directions);
        self.cluster.sleep(lasts).await;
        for (other, _) in &directions {
            self.cluster.reset(*other, node).await;
        }
        self.mend(&directions);
        Ok(())
    }

    /// Returns both directions of every link of `node`.
    pub(super) fn around(&self, node: usize) -> Vec<Direction> {
        self.others(&[node]).into_iter().flat_map(|other| [(node, other), (other, node)]).collect()
    }
}

/// Ends all partitions, and restores the link quality that the knobs specify.
pub(crate) fn heal_links(world: &World) {
    world.net().mend_all();
    world.net().set_default_policy(world.knobs().links.policy());
    // A disaster limits a node's bandwidth until its recovery is over, but the recovery may need more bandwidth.
    (0..world.knobs().nodes).for_each(|node| world.net().set_bandwidth(node, None));
}

/// Checks that a fault between two nodes names two different ones.
pub(super) fn check_pair(a: usize, b: usize) -> Result<(), String> {
    if a == b { Err("two nodes are needed".into()) } else { Ok(()) }
}

/// Cuts the link between two nodes, in both directions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CutPair {
    /// One.
    pub a: usize,
    /// The other.
    pub b: usize,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for CutPair {
    const NAMES: &'static [&'static str] = &["cut-pair"];

    fn draw(_: &str, Drawn { lasts, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let (a, b) = draw_pair(knobs, rng);
        CutPair { a, b, lasts }
    }

    fn words(&self) -> String {
        format!("between node{} and node{}", self.a, self.b)
    }

    fn check(&self, _: &Knobs) -> Result<(), String> {
        check_pair(self.a, self.b)
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        site.cut_sides(&[self.a], &[self.b], self.lasts).await
    }
}

/// Cuts the link between two nodes for so long that they must communicate through the other nodes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CutLink {
    /// One.
    pub node: Target,
    /// The other; the next node if both are the same.
    pub other: usize,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for CutLink {
    const NAMES: &'static [&'static str] = &["cut-link"];

    fn draw(_: &str, Drawn { leader, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let node = if rng.chance(0.3) { Target::ProphetLeader } else { leader };
        CutLink { node, other: draw_node(knobs, rng), lasts: draw_lasting(rng) }
    }

    fn words(&self) -> String {
        format!("between {} and node{}", self.node.words(), self.other)
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        let node = site.cluster.resolve(self.node).await.ok_or(skip::NO_LEADER)?;
        let other = (self.other + usize::from(self.other == node)) % site.cluster.knobs().nodes;
        site.cut_sides(&[node], &[other], self.lasts).await
    }
}

/// Cuts the link between two nodes in one direction only.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CutOneWay {
    /// The sender whose messages are lost.
    pub from: usize,
    /// The receiver.
    pub to: usize,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for CutOneWay {
    const NAMES: &'static [&'static str] = &["cut-one-way"];

    fn draw(_: &str, Drawn { lasts, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let (from, to) = draw_pair(knobs, rng);
        CutOneWay { from, to, lasts }
    }

    fn words(&self) -> String {
        format!("from node{} to node{}", self.from, self.to)
    }

    fn check(&self, _: &Knobs) -> Result<(), String> {
        check_pair(self.from, self.to)
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        site.report(self.lasts, &format!("node{} does not hear node{}", self.to, self.from));
        site.cut_for(&[(self.from, self.to)], self.lasts).await
    }
}

/// Isolates one node from all others. Clients still reach it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Isolate {
    /// Which node.
    pub node: Target,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for Isolate {
    const NAMES: &'static [&'static str] = &["isolate", "cut-leader"];

    fn name(&self) -> &'static str {
        Self::NAMES[usize::from(self.node.is_leader())]
    }

    fn draw(name: &str, Drawn { node, leader, lasts, .. }: Drawn, _: &Knobs, _: &mut Rng) -> Self {
        Isolate { node: if name == "isolate" { node } else { leader }, lasts }
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        let node = site.cluster.resolve(self.node).await.ok_or(skip::NO_LEADER)?;
        site.cut_sides(&[node], &site.others(&[node]), self.lasts).await
    }
}

/// Partitions the nodes into two sides.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Split {
    /// One side; the other nodes are the other one.
    pub side: Vec<usize>,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for Split {
    const NAMES: &'static [&'static str] = &["split"];

    fn draw(_: &str, Drawn { lasts, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let mask = rng.between(1, (1 << knobs.nodes) - 2);
        Split { side: (0..knobs.nodes).filter(|node| mask >> node & 1 == 1).collect(), lasts }
    }

    fn words(&self) -> String {
        format!("{} from all others", show::nodes(&self.side))
    }

    fn check(&self, knobs: &Knobs) -> Result<(), String> {
        let has_two_sides = !self.side.is_empty() && self.side.len() < knobs.nodes;
        if has_two_sides { Ok(()) } else { Err("each side needs a node".into()) }
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        site.cut_sides(&self.side, &site.others(&self.side), self.lasts).await
    }
}

/// Resets every connection between two nodes, losing the data in flight. The nodes may reconnect at once.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reset {
    /// One.
    pub a: usize,
    /// The other.
    pub b: usize,
}

impl FaultType for Reset {
    const NAMES: &'static [&'static str] = &["reset"];

    fn draw(_: &str, _: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let (a, b) = draw_pair(knobs, rng);
        Reset { a, b }
    }

    fn words(&self) -> String {
        format!("between node{} and node{}", self.a, self.b)
    }

    fn check(&self, _: &Knobs) -> Result<(), String> {
        check_pair(self.a, self.b)
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        let observer = &site.cluster.record().observer;
        let before = observer.model().leaders();
        site.cluster.reset(self.a, self.b).await.ok_or("it needs two different nodes that run")?;
        site.report(Duration::ZERO, &format!("the connections between node{} and node{} break", self.a, self.b));
        site.cluster.sleep(site.cluster.knobs().election_timeout() * 2).await;
        let after: BTreeMap<_, _> = observer.model().leaders().into_iter().collect();
        let lost = before.iter().filter(|(shard, leader)| after.get(shard) != Some(leader)).count();
        site.cluster.record().count("leaders that changed after a reset", lost as u64);
        Ok(())
    }
}

/// Isolates nodes one by one, and reconnects them one by one in another order.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Swizzle {
    /// Which, in the order of being cut off.
    pub order: Vec<usize>,
    /// The same ones, in the order of coming back.
    pub back: Vec<usize>,
    /// Between one and the next.
    #[serde(with = "span")]
    pub every: Duration,
}

impl FaultType for Swizzle {
    const NAMES: &'static [&'static str] = &["swizzle"];

    /// Draws at least two nodes, and sometimes all of them.
    fn draw(_: &str, _: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let mut order: Vec<_> = (0..knobs.nodes).collect();
        shuffle(&mut order, rng);
        order.truncate(rng.between(2, knobs.nodes as u64) as usize);
        let mut back = order.clone();
        shuffle(&mut back, rng);
        Swizzle { order, back, every: Duration::from_millis(rng.between(20, 1200)) }
    }

    fn lasts(&self) -> Duration {
        self.every * self.order.len() as u32 * 2
    }

    fn words(&self) -> String {
        let (order, back, every) = (show::nodes(&self.order), show::nodes(&self.back), show::time(self.every));
        format!("{order} one by one, back {back}, each after {every}")
    }

    fn check(&self, _: &Knobs) -> Result<(), String> {
        let once = |nodes: &[usize]| nodes.iter().copied().collect::<BTreeSet<_>>();
        let (order, back) = (once(&self.order), once(&self.back));
        let is_sound = order == back && [self.order.len(), self.back.len()] == [order.len(); 2];
        if is_sound { Ok(()) } else { Err("back: must list the same nodes as order, each once".into()) }
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        let (order, back) = (show::nodes(&self.order), show::nodes(&self.back));
        site.report(self.lasts(), &format!("{order} are cut off one by one, and come back in the order {back}"));
        for node in &self.order {
            site.cut(&site.around(*node));
            site.cluster.sleep(self.every).await;
        }
        for node in &self.back {
            site.mend(&site.around(*node));
            site.cluster.sleep(self.every).await;
        }
        Ok(())
    }
}

fn shuffle(nodes: &mut [usize], rng: &mut Rng) {
    for last in (1..nodes.len()).rev() {
        nodes.swap(last, rng.below(last as u64 + 1) as usize);
    }
}

/// Repeatedly cuts and restores the link between two nodes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Flapping {
    /// One.
    pub a: usize,
    /// The other.
    pub b: usize,
    /// How long they hear each other, and how long they do not.
    #[serde(with = "span")]
    pub every: Duration,
    /// How long all of it.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for Flapping {
    const NAMES: &'static [&'static str] = &["flapping"];

    /// Draws an interval near the election timeout, after which a follower gives up on its leader.
    fn draw(_: &str, Drawn { lasts, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let every = knobs.election_timeout() * rng.between(4, 14) as u32 / 10;
        let (a, b) = draw_pair(knobs, rng);
        Flapping { a, b, every, lasts: lasts * 2 }
    }

    fn words(&self) -> String {
        format!("node{} and node{}, every {}", self.a, self.b, show::time(self.every))
    }

    fn check(&self, _: &Knobs) -> Result<(), String> {
        check_pair(self.a, self.b)
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        let (cluster, both) = (&site.cluster, [(self.a, self.b), (self.b, self.a)]);
        let every = show::time(self.every);
        let what = format!("the link between node{} and node{} comes and goes every {every}", self.a, self.b);
        site.report(self.lasts, &what);
        let until = cluster.now() + self.lasts;
        while cluster.now() < until {
            site.cut(&both);
            cluster.sleep(self.every).await;
            site.mend(&both);
            cluster.sleep(self.every).await;
        }
        Ok(())
    }
}

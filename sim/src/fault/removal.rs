//! An administrator removes a voter from a shard, a member from Prophet's group, or a whole node from the cluster. The
//! removal either follows docs/operations.md, or is *rash*: attempted when it would cost a quorum. Other faults
//! continue meanwhile.

use std::time::Duration;

use matrixkv::{
    api::operators::Admin,
    types::{Rng, StoreId},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    Drawn, FaultType, Injected, Site,
    admin::{command, remove_replica, store_of},
    damage::wait_for_all_voters,
    draw_node,
    procedure::{LASTS, Procedure},
    skip,
};
use crate::{
    check::register::Fate,
    cluster::{
        Cluster,
        call::{Call, elements},
    },
    env::KillKind,
    knobs::Knobs,
    span,
    target::Target,
    world::{State, World},
};

/// The number of election timeouts after which Prophet's leader has noticed that a dead member is unreachable.
const MISSED_AFTER: u32 = 4;

/// How long to wait after a command to remove a voter before checking its effect.
const ORDER_WATCHED: Duration = Duration::from_secs(2);

/// Kills one of a shard's three voters, and then requests the removal of another. The cluster must not carry that out
/// while the first is dead.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveVoter {
    /// The number picks the shard and the voters.
    #[serde(default)]
    pub group: u64,
}

impl FaultType for RemoveVoter {
    const NAMES: &'static [&'static str] = &["remove-voter"];
    const WAITS: bool = true;
    const TAKES_A_VOTER: bool = true;

    fn draw(_: &str, _: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        RemoveVoter { group: rng.below(64) }
    }

    fn lasts(&self) -> Duration {
        LASTS
    }

    fn words(&self) -> String {
        "beside a dead one".into()
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let (world, group) = (&site.cluster, self.group as usize);
        let dead = group % world.knobs().nodes;
        let is_whole = wait_for_all_voters(world).await;
        let store = store_of(world, dead).await.map(StoreId).ok_or(skip::NO_STORE)?;
        let mut shards = world.model().shards.descriptors();
        shards.retain(|shard| shard.peers.len() == 3 && shard.voters().count() == 3 && shard.peer_on(store).is_some());
        if !is_whole || shards.is_empty() || world.agenda().procedure.is_some() {
            return Err("it needs a whole cluster with a shard of three voters, and no other procedure under way");
        }
        let shard = shards.swap_remove(group % shards.len());
        let leaving = shard.voters().filter(|peer| peer.store != store).nth(group / 8 % 2).expect("two are left").store;
        site.report(
            Duration::ZERO,
            &format!("node{dead} dies, and an administrator removes {} from {leaving}", shard.id),
        );
        Procedure::begin(world, async move |mut procedure| {
            let world = procedure.world.clone();
            world.end(dead, KillKind::Process);
            let incarnation = world.incarnation(dead);
            world.sleep(world.knobs().election_timeout() * MISSED_AFTER).await;
            procedure.send(&remove_replica(&world, shard.id, leaving.0)).await;
            world.sleep(ORDER_WATCHED).await;
            let is_still_dead = world.incarnation(dead) == incarnation && world.state(dead) == State::Down;
            let now = world.model().shards.newest(shard.id).cloned();
            if is_still_dead && now.is_some_and(|now| now.voters().count() == 2 && now.peer_on(store).is_some()) {
                world.report_wrong_admin_response(format!(
                    "{} is left with two voters, and that on node{dead} has long been dead",
                    shard.id
                ));
            }
            world.restart(dead);
        });
        Ok(())
    }
}

/// Permanently removes a member from Prophet's group, while its store keeps running. Removing the last member must be
/// refused.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct RemoveMember {
    /// Which node.
    pub node: Target,
    /// Whether it is tried first while so many other members are dead that Prophet would lose its quorum. That must be
    /// refused.
    #[serde(default)]
    pub is_rash: bool,
}

impl FaultType for RemoveMember {
    const NAMES: &'static [&'static str] = &["remove-member"];
    const WAITS: bool = true;
    const TAKES_A_VOTER: bool = true;

    fn draw(_: &str, _: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let any = Target::Node(rng.below(knobs.prophet_nodes.min(knobs.nodes) as u64) as usize);
        RemoveMember { node: if rng.chance(0.4) { Target::ProphetLeader } else { any }, is_rash: rng.chance(0.4) }
    }

    fn lasts(&self) -> Duration {
        LASTS
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        Procedure::wait_for_turn(world).await;
        let node = world.resolve(self.node).filter(|node| world.model().intents.members.contains(node));
        let node = node.ok_or("its node is no member of Prophet")?;
        site.report(Duration::ZERO, &format!("an administrator removes node{node} from Prophet"));
        let is_rash = self.is_rash;
        Procedure::begin(world, async move |mut procedure| {
            let member = procedure.member_on(node).await;
            let is_last = procedure.world.model().intents.members.len() == 1;
            let call = command(Admin::RemoveMember { member });
            if (is_rash || is_last) && procedure.remove_rashly(node, &call).await {
                procedure.world.intend(|intents| intents.members.remove(&node));
            } else if !is_last {
                procedure.remove_member(node, member).await;
            }
        });
        Ok(())
    }
}

/// Drains and removes a store, along with its node's member of Prophet. The node must exit on its own, and again when
/// it is restarted. It then rejoins with an empty data directory, as a new store and a new member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveStore {
    /// Which node.
    pub node: usize,
    /// How long it is away.
    #[serde(with = "span")]
    pub down: Duration,
    /// Whether the removal of the empty store is tried first while Prophet needs the member on its node. That must be
    /// refused.
    #[serde(default, rename = "is-rash")]
    pub is_rash: bool,
}

impl FaultType for RemoveStore {
    const NAMES: &'static [&'static str] = &["remove-store"];
    const WAITS: bool = true;
    const TAKES_A_VOTER: bool = true;

    fn draw(_: &str, Drawn { down, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        RemoveStore { node: draw_node(knobs, rng), down, is_rash: rng.chance(0.6) }
    }

    fn lasts(&self) -> Duration {
        LASTS * 2 + self.down
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let (world, RemoveStore { node, down, is_rash }) = (&site.cluster, self.clone());
        Procedure::wait_for_turn(world).await;
        let is_only_member = world.model().intents.members.iter().eq([&node]);
        if is_only_member || world.knobs().replicas >= world.knobs().nodes {
            return Err("the cluster cannot spare that store");
        }
        site.report(Duration::ZERO, &format!("an administrator takes node{node} out, and brings it back empty"));
        Procedure::begin(world, async move |mut procedure| procedure.take_out(node, down, is_rash).await);
        Ok(())
    }
}

impl Procedure {
    /// Waits until all members are voters, and returns the id of the member on `node`.
    async fn member_on(&mut self, node: usize) -> u64 {
        let members = self.world.model().intents.members.clone();
        let id = |view: &Value, node: usize| {
            let is_meant = |member: &&Value| member["name"] == Knobs::host(node) && member["voter"] == true;
            view["members"].as_array()?.iter().find(is_meant)?["id"].as_u64()
        };
        let view = self.watch("/prophet", |view| members.iter().all(|member| id(view, *member).is_some())).await;
        id(&view, node).expect("the node is a member")
    }

    /// Kills enough other members that the rest have no majority without `node`, and then sends `removal`. Returns
    /// whether it succeeded, which is legitimate only if another fault restarted a dead member.
    async fn remove_rashly(&mut self, node: usize, removal: &Call) -> bool {
        let world = self.world.clone();
        let mut dead: Vec<_> = world.model().intents.members.iter().copied().filter(|other| *other != node).collect();
        dead.truncate(dead.len().div_ceil(2));
        dead.iter().for_each(|other| _ = world.end(*other, KillKind::Process));
        let incarnations = || dead.iter().map(|other| world.incarnation(*other)).collect::<Vec<_>>();
        let before = incarnations();
        world.sleep(world.knobs().election_timeout() * MISSED_AFTER).await;
        let called = self.send(removal).await;
        let is_done = called.status() == Some(200);
        if is_done && incarnations() == before {
            world.report_wrong_admin_response(format!(
                "{removal} is done, and Prophet has no majority in touch without node{node}"
            ));
        }
        dead.iter().for_each(|other| world.restart(*other));
        is_done
    }

    async fn remove_member(&mut self, node: usize, member: u64) {
        // An earlier request that got no response may already have removed the member.
        let call = command(Admin::RemoveMember { member });
        while self.send(&call).await.status() != Some(200) {
            let view = self.watch("/prophet", |_| true).await;
            if elements(&view["members"]).iter().all(|view| view["id"] != member) {
                break;
            }
            self.wait(format!("cannot remove the member {member}")).await;
        }
        self.world.intend(|intents| intents.members.remove(&node));
    }

    async fn take_out(&mut self, node: usize, down: Duration, is_rash: bool) {
        let world = self.world.clone();
        let store = loop {
            match store_of(&world, node).await {
                Some(store) => break store,
                None => self.wait(format!("waits for the store of node{node}")).await,
            }
        };
        // Remove the member before the store. The node exits when its store is removed, and a group of two needs it to
        // commit the member's removal.
        let is_member = world.model().intents.members.contains(&node);
        if is_member {
            let member = self.member_on(node).await;
            // Require three members: if another fault lets the rash removal succeed, the remaining members must still
            // form a majority.
            if is_rash && world.model().intents.members.len() >= 3 {
                self.empty(store).await;
                world.dismiss(node);
                self.remove_rashly(node, &command(Admin::RemoveStore { store })).await;
            }
            self.remove_member(node, member).await;
        }
        world.dismiss(node);
        self.remove_store(store).await;
        world.forget_store(node);
        // If a rash removal succeeded, the node has already exited.
        world.restart(node);
        self.wait_for_end(node).await;
        // Restarted with its old data directory, the node must exit again.
        world.sleep(down).await;
        world.dismiss(node);
        world.restart(node);
        self.wait_for_end(node).await;
        self.wipe(node).await;
        world.restart(node);
        self.wait_until_removed(&[store]).await;
    }

    async fn empty(&mut self, store: u64) {
        let world = self.world.clone();
        while world.model().shards.iter().any(|shard| shard.peer_on(StoreId(store)).is_some()) {
            // Another fault may have ended the drain.
            let drained = self.send(&command(Admin::Drain { store })).await;
            self.wait(format!("gets {drained} for the drain of {}", StoreId(store))).await;
        }
    }

    async fn wait_for_end(&self, node: usize) {
        while !self.world.was_refused(node) {
            self.wait(format!("has removed the store of node{node}, and waits for that node to end")).await;
        }
    }

    /// Requests the removal repeatedly while the store drains, to check that Prophet refuses it until the store is
    /// empty.
    async fn remove_store(&mut self, store: u64) {
        let world = self.world.clone();
        loop {
            let called = self.send(&command(Admin::RemoveStore { store })).await;
            if let Fate::Done(at) = called.fate(world.now()) {
                world.intend(|intents| intents.removed_stores.push((store, at)));
                break;
            }
            // Another fault may have ended the drain.
            let drained = self.send(&command(Admin::Drain { store })).await;
            self.wait(format!("gets {drained} for the drain of {}, and {called} for its removal", StoreId(store)))
                .await;
        }
        let shards = world.model().shards.descriptors();
        if let Some(shard) = shards.iter().find(|shard| shard.voters().any(|peer| peer.store.0 == store)) {
            world.report_wrong_admin_response(format!(
                "{} is removed, and has a voter of {}",
                StoreId(store),
                shard.id
            ));
        }
    }
}

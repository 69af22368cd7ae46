//! An administrator takes a member out of Prophet's group, or a whole node out of the cluster, as docs/operations.md
//! describes it. Other faults go on meanwhile.

use std::time::Duration;

use matrixkv::types::{Rng, StoreId};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    Drawn, FaultType, Injected, Site,
    admin::store_of,
    draw_node,
    procedure::{LASTS, Procedure, state_of},
};
use crate::{
    check::register::Fate,
    cluster::{Cluster, call::Call},
    env::KillKind,
    knobs::Knobs,
    span,
    target::Target,
    world::World,
};

/// After so many election time-outs Prophet's leader knows that a dead member is not in touch.
const MISSED_AFTER: u32 = 4;

/// A member leaves Prophet's group for good, and its store goes on. The last member must be refused.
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

    fn nodes(&self) -> Vec<usize> {
        self.node.named()
    }

    fn words(&self) -> String {
        self.node.words()
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        Procedure::wait_for_turn(world).await;
        let node = world.resolve(self.node).filter(|node| world.truth().members.contains(node));
        let Some(node) = node else { return Injected::Skipped };
        site.report(Duration::ZERO, &format!("an administrator removes node{node} from Prophet"));
        let is_rash = self.is_rash;
        Procedure::begin(world, async move |mut procedure| {
            let member = procedure.member_on(node).await;
            let is_last = procedure.world.truth().members.len() == 1;
            let is_removed = (is_rash || is_last) && procedure.remove_rashly(node, member).await;
            if !is_last && !is_removed {
                procedure.remove_member(node, member).await;
            }
        });
        Injected::Yes
    }
}

/// A store is drained and removed, and so is its member of Prophet. The node must end by itself, also when it is
/// started again. Then it returns with an empty folder, as a new store and a new member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveStore {
    /// Which node.
    pub node: usize,
    /// How long it is away.
    #[serde(with = "span")]
    pub down: Duration,
}

impl FaultType for RemoveStore {
    const NAMES: &'static [&'static str] = &["remove-store"];
    const WAITS: bool = true;
    const TAKES_A_VOTER: bool = true;

    fn draw(_: &str, Drawn { down, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        RemoveStore { node: draw_node(knobs, rng), down }
    }

    fn lasts(&self) -> Duration {
        LASTS * 2 + self.down
    }

    fn nodes(&self) -> Vec<usize> {
        vec![self.node]
    }

    fn words(&self) -> String {
        format!("node{}", self.node)
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let (world, RemoveStore { node, down }) = (&site.cluster, self.clone());
        Procedure::wait_for_turn(world).await;
        let is_only_member = world.truth().members.iter().eq([&node]);
        if is_only_member || world.knobs().replicas >= world.knobs().nodes {
            return Injected::Skipped;
        }
        site.report(Duration::ZERO, &format!("an administrator takes node{node} out, and brings it back empty"));
        Procedure::begin(world, async move |mut procedure| procedure.take_out(node, down).await);
        Injected::Yes
    }
}

fn command(name: &str, field: &str, id: u64) -> Call {
    Call::post("/operators", json!({ "command": name, field: id }))
}

impl Procedure {
    /// The id of the member on `node`, once all members are voters.
    async fn member_on(&mut self, node: usize) -> u64 {
        let members = self.world.truth().members.clone();
        let id = |view: &Value, node: usize| {
            let is_meant = |member: &&Value| member["name"] == Knobs::host(node) && member["voter"] == true;
            view["members"].as_array()?.iter().find(is_meant)?["id"].as_u64()
        };
        let view = self.watch("/prophet", |view| members.iter().all(|member| id(view, *member).is_some())).await;
        id(&view, node).expect("the node is a member")
    }

    /// Asks for the removal while the others are no healthy majority. Whether it was done: another fault may have
    /// started a dead member.
    async fn remove_rashly(&mut self, node: usize, member: u64) -> bool {
        let world = self.world.clone();
        let mut dead: Vec<_> = world.truth().members.iter().copied().filter(|other| *other != node).collect();
        dead.truncate(dead.len().div_ceil(2));
        dead.iter().for_each(|other| _ = world.end(*other, KillKind::Process));
        let incarnations = || dead.iter().map(|other| world.incarnation(*other)).collect::<Vec<_>>();
        let before = incarnations();
        world.sleep(world.knobs().election_timeout() * MISSED_AFTER).await;
        let called = self.send(&command("remove-member", "member", member)).await;
        let is_done = called.status() == Some(200);
        if is_done && incarnations() == before {
            world.misleads(format!("node{node} is removed from Prophet, and the others are no majority in touch"));
        }
        world.record().count("removals of members that were refused", u64::from(called.status() == Some(400)));
        dead.iter().for_each(|other| world.restart(*other));
        if is_done {
            world.truth().members.remove(&node);
        }
        is_done
    }

    async fn remove_member(&mut self, node: usize, member: u64) {
        // An earlier request without an answer may have removed it.
        let call = command("remove-member", "member", member);
        self.insist(&call, |called| called.status() == Some(200) || called.text().contains("has no member")).await;
        self.world.truth().members.remove(&node);
        self.world.record().count("members removed", 1);
    }

    async fn take_out(&mut self, node: usize, down: Duration) {
        let world = self.world.clone();
        let store = loop {
            match store_of(&world, node).await {
                Some(store) => break store,
                None => self.wait(format!("waits for the store of node{node}")).await,
            }
        };
        // The node ends with its store, and a group of two needs it for the removal.
        let is_member = world.truth().members.contains(&node);
        if is_member {
            let member = self.member_on(node).await;
            self.remove_member(node, member).await;
        }
        world.dismiss(node);
        self.remove_store(store).await;
        world.forget_store(node);
        self.wait_for_end(node).await;
        // The node stays out with its old folder.
        world.sleep(down).await;
        world.dismiss(node);
        world.restart(node);
        self.wait_for_end(node).await;
        self.wipe(node).await;
        world.restart(node);
        self.watch("/stores", |stores| state_of(stores, store) == Some("removed")).await;
    }

    async fn wait_for_end(&self, node: usize) {
        while !self.world.was_refused(node) {
            self.wait(format!("has removed the store of node{node}, and waits for that node to end")).await;
        }
    }

    /// The removal is asked for all the time, since Prophet must refuse it until the store is empty.
    async fn remove_store(&mut self, store: u64) {
        let world = self.world.clone();
        loop {
            let called = self.send(&command("remove-store", "store", store)).await;
            if let Fate::Done(at) = called.fate(world.now()) {
                world.truth().removed_stores.push((store, at));
                break;
            }
            // Another fault may have ended the drain.
            let drained = self.send(&command("drain", "store", store)).await;
            self.wait(format!("gets {drained} for the drain of {}, and {called} for its removal", StoreId(store)))
                .await;
        }
        world.record().count("stores removed", 1);
        let shards = world.record().observer.descriptors();
        if let Some(shard) = shards.iter().find(|shard| shard.voters().any(|peer| peer.store.0 == store)) {
            world.misleads(format!("{} is removed, and has a voter of {}", StoreId(store), shard.id));
        }
    }
}

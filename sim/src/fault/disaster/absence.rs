//! A disaster in which Prophet's surviving members are stale. They are down beforehand, and miss a split, replica
//! moves, a new store, a changed setting and the removal of a user. A node outside Prophet has seen all of these
//! changes, so none of them may be lost.

use std::time::Duration;

use matrixkv::{api::operators::Admin, client::token_hash_hex, types::ShardId};
use serde_json::json;

use super::{BOUNDS, Disaster, POLL_INTERVAL, RETRY_DELAY, SETUP_TIMEOUT};
use crate::{
    check::Invariant,
    cluster::{Cluster, call::Call, wait_until},
    env::KillKind,
    fault::{
        Configure,
        admin::{command, store_of},
        procedure::Procedure,
    },
    show,
    world::State,
};

/// The time allowed for the changes, and then again for finding a moment for the disaster.
pub(super) const AWAY: Duration = Duration::from_secs(5);

/// The name, and also the token, of the user that is removed.
const LEAVER: &str = "leaver";

/// The time within which every node refreshes its users from Prophet.
const USERS_WITHIN: Duration = Duration::from_secs(6);

/// The role of each node in this disaster.
pub(super) struct Absence {
    /// The minority of Prophet's members that is down during the changes, and survives.
    pub away: Vec<usize>,
    /// The other members, which lose their disks.
    lost: Vec<usize>,
    /// A node that is not a member of Prophet, and sees all changes.
    pub other: usize,
    /// Whether `other` restarts with an empty data directory, and so becomes a store unknown to the absent members.
    is_renewed: bool,
}

impl Disaster {
    /// Assigns the roles, and waits for a moment at which the absence can begin. Returns `None` if the cluster is too
    /// small or no such moment comes.
    pub(super) async fn plan_absence(&self, pick: usize) -> Option<Absence> {
        let world = &self.world;
        let mut away: Vec<_> = world.model().intents.members.iter().copied().collect();
        let others: Vec<_> = (0..self.stores.len()).filter(|node| !away.contains(node)).collect();
        let other = others[pick.checked_rem(others.len())?];
        let count = Some(away.len()).filter(|count| *count >= 3)?;
        away.rotate_left(pick % count);
        let lost = away.split_off((count - 1) / 2);
        if world.knobs().has_users {
            let hash = token_hash_hex(LEAVER.as_bytes());
            let user = json!({ "command": "put", "name": LEAVER, "role": "viewer", "token-sha256": hash });
            Call::post("/users", user).to(world, other).await;
        }
        let until = world.now() + SETUP_TIMEOUT;
        world.agenda().clients_wait_until = until + AWAY * 2;
        world.sleep(RETRY_DELAY).await;
        let are_up = || away.iter().all(|node| world.state(*node) == State::Up);
        if !wait_until(world, until, POLL_INTERVAL, || are_up() && self.is_survivable(&[other], |_| true)).await {
            world.agenda().clients_wait_until = Duration::ZERO;
            return None;
        }
        Some(Absence { away, lost, other, is_renewed: !(pick / count).is_multiple_of(3) })
    }

    /// Kills the members that are to be absent, and wipes the disk of the other node if it is to be renewed.
    pub(super) fn begin_absence(&mut self, absence: &Absence) {
        for node in &absence.away {
            assert!(self.world.end(*node, KillKind::Process), "node{node} was up");
            self.world.keep_away(*node);
        }
        if absence.is_renewed {
            self.destroy(&[absence.other]);
        }
    }

    /// Makes the changes, causes the disaster if a safe moment comes, and recovers the cluster.
    pub(super) async fn play_absence(
        &mut self,
        procedure: &mut Procedure,
        absence: &Absence,
        down: Duration,
        pick: usize,
    ) {
        let world = self.world.clone();
        if absence.is_renewed {
            world.sleep(POLL_INTERVAL).await;
            world.bring_back(absence.other);
        }
        let has_refused = self.change_cluster(absence).await;
        let mut lost = Vec::new();
        if self.wait_for_other_replicas(absence).await {
            lost.clone_from(&absence.lost);
            self.kept_until = world.now();
            self.destroy(&lost);
            // An absent member's log may end with entries that the other members have overwritten.
            world.record().observer.lost_shard(ShardId::METADATA);
            world.record().count("majorities lost: forgotten", 1);
            let words = format!("lose-majority: {} lose all that was on their disks", show::nodes(&lost));
            world.record().observer.reporter().fault(world.now(), down, words);
        }
        world.agenda().clients_wait_until = Duration::ZERO;
        world.sleep(down).await;
        absence.away.iter().for_each(|node| world.bring_back(*node));
        let renewed = absence.is_renewed.then_some(absence.other);
        if !lost.is_empty() || renewed.is_some() {
            self.recover(procedure, &lost, renewed, pick).await;
        }
        let until = world.now() + USERS_WITHIN;
        while has_refused && world.now() < until {
            if self.ask_as_leaver(absence.other).await == Some(200) {
                let message = format!("node{} takes the token of a removed user, and had refused it", absence.other);
                return world.record().violation(Invariant::Access, world.now(), message);
            }
            procedure.wait("tries the token of a removed user".into()).await;
        }
    }

    /// Looks up the new store of `node` if its old one is lost. Returns whether the node has a store that is not lost.
    async fn find_store(&mut self, node: usize) -> bool {
        if self.lost_stores.contains(&self.stores[node]) {
            self.stores[node] = store_of(&self.world, node).await.unwrap_or(self.stores[node]);
        }
        !self.lost_stores.contains(&self.stores[node])
    }

    async fn ask_as_leaver(&self, node: usize) -> Option<u16> {
        let address = format!("{LEAVER}@{}", self.world.http_address(node));
        Call::get("/metrics").at(&self.world, address, SETUP_TIMEOUT).await.status()
    }

    /// Makes as many of the changes as the cluster accepts in time. Returns whether the other node rejects the removed
    /// user.
    async fn change_cluster(&mut self, absence: &Absence) -> bool {
        let (world, other) = (self.world.clone(), absence.other);
        let until = world.now() + AWAY;
        while !self.find_store(other).await && world.now() < until {
            world.sleep(RETRY_DELAY).await;
        }
        Configure::set("max-pending-peer-count", "24").send(&world, other as u64).await;
        let removal = Call::post("/users", json!({ "command": "remove", "name": LEAVER }));
        let has_refused = world.knobs().has_users
            && removal.to(&world, other).await.status() == Some(200)
            && self.ask_as_leaver(other).await == Some(401);
        while world.now() < until && !(self.split(BOUNDS[1]).await && self.write("new").await) {
            world.sleep(RETRY_DELAY).await;
        }
        has_refused
    }

    /// Requests a replica on the other node for each shard that would otherwise lose writes. Returns true as soon as
    /// the disaster is safe, and false on timeout.
    async fn wait_for_other_replicas(&mut self, absence: &Absence) -> bool {
        let (world, other) = (self.world.clone(), absence.other);
        let until = world.now() + AWAY;
        while world.now() < until {
            self.find_store(other).await;
            let mut shards = world.model().shards.descriptors();
            shards.retain(|shard| !self.is_kept(shard, &absence.lost));
            for shard in shards.iter().take_while(|_| world.now() < until) {
                command(Admin::AddReplica { shard: shard.id.0, store: self.stores[other] }).to(&world, other).await;
            }
            let is_moment = || {
                let are_up = absence.lost.iter().all(|node| world.state(*node) == State::Up);
                let shards = world.model().shards.descriptors();
                let has_policy = world.model().progress.has_policy(other);
                let has_store = !self.lost_stores.contains(&self.stores[other]);
                let is_safe = shards.iter().all(|shard| self.is_kept(shard, &absence.lost));
                are_up && has_policy && has_store && is_safe
            };
            if wait_until(&world, world.now() + RETRY_DELAY, POLL_INTERVAL, is_moment).await {
                return true;
            }
        }
        false
    }
}

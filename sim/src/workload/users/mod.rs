//! Checks that a user can do what was granted, and nothing else. If the cluster has a user, all clients send its token,
//! and a node that has rejected a request without a token must never accept one later. Further users may be added and
//! removed ([`changes`]), while a client sends requests with their tokens ([`tenant`]). In a second cluster, nodes join
//! around the time that the first user is added ([`joins`]).

mod accounts;
mod changes;
mod edits;
mod http;
mod joins;
mod monitoring;
mod ranges;
mod redis;
mod tenant;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::join;
use madsim::task::spawn;
use serde::{Deserialize, Serialize};

use self::{
    accounts::{Login, NAMES},
    changes::Users,
    redis::Session,
    tenant::{SPREAD_WITHIN, Tenant},
};
use super::{
    Workload,
    phases::{Phase, Phases},
};
use crate::{
    check::Invariant,
    cluster::{
        Cluster,
        login::{put_user, send_without_token},
        probe,
    },
    knobs::pick,
    plan::Plan,
    world::World,
};

/// The pause between attempts to add the user, and between rounds of unauthenticated requests.
const PAUSE: Duration = Duration::from_millis(300);

/// The longest pause of the tenant between two requests.
const THINK_MAX: Duration = Duration::from_millis(150);

/// The knobs of users.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Rights {
    /// Whether further users are added, changed and removed, where the cluster has users. A client asks with their
    /// tokens.
    pub changes_users: bool,
    /// Whether nodes join a second cluster before and after its first user, with or without a trusted network.
    pub joins_around_first_user: bool,
}

impl Workload for Rights {
    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        if world.knobs().has_users {
            spawn(request_without_token(world.clone()));
            if self.changes_users {
                let tenant = world.watcher().spawn(change(world.clone(), plan.heal_at, plan.end_at)).await;
                phases.wait_for(Phase::Healed).await;
                world.watcher().spawn(audit(tenant.expect("clients do not die"))).await.expect("clients do not die");
            } else {
                add(world.clone()).await;
            }
        }
        if self.joins_around_first_user {
            phases.wait_for(Phase::Stopped).await;
            joins::run(&world).await;
        }
    }
}

/// Adds the first user, trying each node until one acknowledges it.
pub(crate) async fn add(cluster: impl Cluster) {
    loop {
        for node in cluster.nodes_up() {
            if probe::post(&cluster, node, "/users", put_user()).await == Ok(200) {
                return cluster.record().count("users added", 1);
            }
        }
        cluster.sleep(PAUSE).await;
    }
}

/// Adds the first user. Then changes other users until `heal_at`, while the tenant sends requests until `end_at`. Must
/// run on the watcher's machine.
async fn change(world: World, heal_at: Duration, end_at: Duration) -> Tenant {
    add(world.clone()).await;
    let users = Users::new(&world);
    let mut tenant = Tenant::new(users.clone());
    let asking = async {
        let mut sessions = BTreeMap::new();
        let (nodes, mut closed): (Vec<_>, _) = ((0..world.knobs().nodes).collect(), BTreeSet::new());
        while world.now() < end_at {
            world.think(tenant.rng.duration(Duration::ZERO, THINK_MAX)).await;
            let node = pick(&mut tenant.rng, &nodes);
            if !world.nodes_up().contains(&node) || world.may_have_forgotten(node) {
                continue;
            }
            if !closed.contains(&node) {
                // Until a node learns of the first user, it allows every request.
                closed.extend((send_without_token(&world, node).await == Ok(401)).then_some(node));
            } else if tenant.rng.chance(0.5) {
                let login = tenant.draw_login();
                tenant.use_http(node, login).await;
            } else {
                let idle = if sessions.contains_key(&node) {
                    sessions.remove(&node)
                } else {
                    Session::open(&tenant, node).await
                };
                if let Some(mut session) = idle
                    && session.send_any(&mut tenant).await.is_some()
                {
                    sessions.insert(node, session);
                }
            }
        }
    };
    join(users.change_all_the_time(heal_at), asking).await;
    tenant
}

/// Checks that, in a fault-free cluster, every node enforces the last change of each user. Must run on the
/// watcher's machine.
async fn audit(mut tenant: Tenant) {
    let world = tenant.world().clone();
    let settled_since = world.model().intents.settled_since.expect("the cluster has converged");
    world.sleep_until(settled_since + SPREAD_WITHIN).await;
    let nodes: Vec<_> = world.nodes_up().into_iter().filter(|node| !world.may_have_forgotten(*node)).collect();
    for user in 0..NAMES.len() {
        let last: Vec<_> = tenant.users.accounts().users[user].written().rev().flatten().take(2).cloned().collect();
        for account in last {
            for node in &nodes {
                tenant.use_http(*node, Login { user, token: account.token.clone(), name: None }).await;
            }
        }
    }
    tenant.users.audit(pick(&mut tenant.rng, &nodes)).await;
}

/// Keeps sending requests without a token to all nodes. A node that has rejected one must never accept another.
async fn request_without_token(cluster: impl Cluster) {
    let mut closed = BTreeSet::new();
    loop {
        for node in cluster.nodes_up() {
            let status = send_without_token(&cluster, node).await;
            // An old copy of a data directory may lack the user, and so does a second cluster.
            let may_have_forgotten = cluster.lost_its_data_dir(node);
            match status {
                Ok(401) => drop(closed.insert(node)),
                Ok(200) if closed.contains(&node) && !may_have_forgotten => {
                    let message = format!("node{node} serves a request without a token, and had refused one before");
                    cluster.record().violation(Invariant::Access, cluster.now(), message);
                    return;
                }
                _ => {}
            }
        }
        cluster.sleep(PAUSE).await;
    }
}

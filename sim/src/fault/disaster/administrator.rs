//! The administrator who recovers a cluster, following docs/disasters.md and the steps of `matrixkv ctl recover`.
//!
//! The administrator knows only which machines have lost their disks. Everything else comes from the nodes' responses:
//! which stores are lost, whether every other node responded, and whether Prophet still has its majority.

use std::{collections::BTreeSet, time::Duration};

use serde_json::{Value, json};

use crate::{
    cluster::{
        Cluster,
        call::{Call, Called, elements},
    },
    fault::procedure::{Procedure, state_of},
    knobs::Knobs,
};

/// The request timeout of `matrixkv ctl`.
const CTL_PATIENCE: Duration = Duration::from_secs(8);

/// How long `matrixkv ctl` waits for the preview to become final.
const FINAL_PATIENCE: Duration = Duration::from_secs(5);

/// What the administrator knows about the cluster.
pub(super) struct Administrator {
    /// The machines that have lost their disks and are down.
    lost: Vec<usize>,
    /// The machine that has lost its disk and is already running with an empty one.
    renewed: Option<usize>,
    /// The machines that should be running.
    left: Vec<usize>,
    /// The machine to which the administrator sends requests.
    asked: usize,
    /// The stores on the lost disks, as far as the responses have revealed them.
    stores: BTreeSet<u64>,
}

impl Administrator {
    /// Creates the administrator. `pick` chooses which surviving machine receives the requests.
    pub fn new(machines: usize, lost: &[usize], renewed: Option<usize>, pick: usize) -> Administrator {
        let left: Vec<_> = (0..machines).filter(|node| !lost.contains(node)).collect();
        Administrator { lost: lost.to_vec(), renewed, asked: left[pick % left.len()], left, stores: BTreeSet::new() }
    }

    /// Repeats the command without `--yes` until its output covers every node. Calls `before` ahead of each attempt,
    /// and returns its last result with the preview. Returns `None` if the node does not have this endpoint.
    pub async fn preview<T>(&mut self, procedure: &Procedure, before: impl Fn() -> T) -> Option<(T, Value)> {
        let mut first_at = None;
        loop {
            let named = self.names().into_iter().chain(self.stores.iter().map(u64::to_string));
            let query: Vec<_> = named.map(|word| format!("lost={word}")).collect();
            let (call, noted) = (Call::get(format!("/recovery?{}", query.join("&"))), before());
            let called = self.ask(procedure, &call).await;
            let (preview, has_preview) = (called.json(), called.status() != Some(404));
            let has_heard_all = !has_preview || self.misses_no_machine(&preview);
            if has_heard_all && self.find_stores(procedure, &preview).await && elements(&preview["silent"]).is_empty() {
                let now = procedure.world.now();
                let is_final = elements(&preview["shards"]).iter().all(|shard| shard["final"] == true);
                if is_final || now >= *first_at.get_or_insert(now) + FINAL_PATIENCE {
                    return has_preview.then_some((noted, preview));
                }
            }
            procedure.wait(format!("gets {called} for {call}")).await;
        }
    }

    /// Returns whether `preview` lists every machine that should be running.
    fn misses_no_machine(&self, preview: &Value) -> bool {
        let is_listed = |node: &usize| elements(&preview["left"]).iter().any(|view| view["name"] == Knobs::host(*node));
        self.left.iter().all(is_listed)
    }

    /// Records as lost each store that is named after a machine with a lost disk and did not respond to the `preview`.
    /// Returns false if the queried node knows no store for one of the lost machines.
    async fn find_stores(&mut self, procedure: &Procedure, preview: &Value) -> bool {
        let known = self.ask(procedure, &Call::get("/stores")).await.json();
        let of = |node: usize| elements(&known["stores"]).iter().filter(move |view| view["name"] == Knobs::host(node));
        let has_answered = |store: &u64| elements(&preview["left"]).iter().any(|view| view["store-id"] == *store);
        let stores = self.lost.iter().copied().chain(self.renewed).flat_map(of);
        self.stores.extend(stores.filter_map(|view| view["store-id"].as_u64()).filter(|store| !has_answered(store)));
        known["stores"].is_array() && self.lost.iter().all(|node| of(*node).next().is_some())
    }

    /// Repeats the command with `--yes` until Prophet has committed that one store is lost. Prophet's leader can lose
    /// its majority at any time, so only a committed decision proves that Prophet works.
    pub async fn reach_prophet(&self, procedure: &mut Procedure) {
        let Some(store) = self.stores.last() else { return };
        let recover = Call::post("/prophet", json!({ "lost": self.names(), "stores": self.stores }));
        loop {
            let recovered = self.ask(procedure, &recover).await;
            let given_up = procedure.send(&give_up(*store)).await;
            if given_up.status() == Some(200) {
                return;
            }
            procedure.wait(format!("gets {recovered} for Prophet's recovery, and {given_up} for a lost store")).await;
        }
    }

    /// Starts the lost machines with empty data directories.
    pub fn start_lost(&self, procedure: &Procedure) {
        self.lost.iter().for_each(|node| procedure.world.bring_back(*node));
    }

    /// Gives up all lost stores, and waits until they are removed.
    pub async fn give_up_stores(&self, procedure: &mut Procedure) {
        for store in &self.stores {
            procedure.insist(&give_up(*store), |called| called.status() == Some(200)).await;
            procedure.world.record().count("stores given up", 1);
        }
        let is_removed = |stores: &_, store: &u64| state_of(stores, *store) == Some("removed");
        procedure.watch("/stores", |stores| self.stores.iter().all(|store| is_removed(stores, store))).await;
    }

    fn names(&self) -> Vec<String> {
        self.lost.iter().copied().map(Knobs::host).collect()
    }

    async fn ask(&self, procedure: &Procedure, call: &Call) -> Called {
        call.at(&procedure.world, procedure.world.client_address(self.asked), CTL_PATIENCE).await
    }
}

fn give_up(store: u64) -> Call {
    Call::post("/operators", json!({ "command": "give-up", "store": store }))
}

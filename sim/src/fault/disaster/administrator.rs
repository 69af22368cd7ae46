//! The administrator who recovers a cluster, with the steps of docs/disasters.md and `matrixkv ctl recover`.
//!
//! The administrator knows which machines have lost their disks. All else comes from the answers of the nodes: which
//! stores are lost, whether every other node was heard, and whether Prophet has its majority.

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

/// The time for which `matrixkv ctl` waits for an answer.
const CTL_PATIENCE: Duration = Duration::from_secs(8);

/// The time for which `matrixkv ctl` waits for a preview that is final.
const FINAL_PATIENCE: Duration = Duration::from_secs(5);

/// The knowledge of the administrator.
pub(super) struct Administrator {
    /// The machines that have lost their disks and do not run.
    lost: Vec<usize>,
    /// The machine that has lost its disk, and runs with an empty one.
    renewed: Option<usize>,
    /// The machines that are to run.
    left: Vec<usize>,
    /// The machine that gets the requests.
    asked: usize,
    /// The stores of the lost disks, by the answers so far.
    stores: BTreeSet<u64>,
}

impl Administrator {
    /// `pick` chooses the machine that is asked, among those that are left.
    pub fn new(machines: usize, lost: &[usize], renewed: Option<usize>, pick: usize) -> Administrator {
        let left: Vec<_> = (0..machines).filter(|node| !lost.contains(node)).collect();
        Administrator { lost: lost.to_vec(), renewed, asked: left[pick % left.len()], left, stores: BTreeSet::new() }
    }

    /// The command without `--yes`, until no node is missing in its output. `before` is called before each try, and
    /// its last result is returned with the preview. `None` if the node does not know the route.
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

    /// Whether the `preview` lists each machine that is to run.
    fn misses_no_machine(&self, preview: &Value) -> bool {
        let is_listed = |node: &usize| elements(&preview["left"]).iter().any(|view| view["name"] == Knobs::host(*node));
        self.left.iter().all(is_listed)
    }

    /// Notes the stores that have the name of a machine with a lost disk, and did not answer for the `preview`. False
    /// if the node knows no store of a lost machine.
    async fn find_stores(&mut self, procedure: &Procedure, preview: &Value) -> bool {
        let known = self.ask(procedure, &Call::get("/stores")).await.json();
        let of = |node: usize| elements(&known["stores"]).iter().filter(move |view| view["name"] == Knobs::host(node));
        let has_answered = |store: &u64| elements(&preview["left"]).iter().any(|view| view["store-id"] == *store);
        let stores = self.lost.iter().copied().chain(self.renewed).flat_map(of);
        self.stores.extend(stores.filter_map(|view| view["store-id"].as_u64()).filter(|store| !has_answered(store)));
        known["stores"].is_array() && self.lost.iter().all(|node| of(*node).next().is_some())
    }

    /// The command with `--yes`, until Prophet has decided that the first store is lost. Its leader may lose the
    /// majority at any time, so only a decision shows that Prophet works.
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

    /// Starts the lost machines with empty folders.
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

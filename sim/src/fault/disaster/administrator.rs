//! The administrator who recovers a cluster, following docs/disasters.md and the steps of `matrixkv ctl recover`.
//!
//! The administrator knows only which machines have lost their disks. Everything else comes from the nodes' responses:
//! which stores are lost, whether every other node responded, and whether Prophet still has its majority.

use std::{collections::BTreeSet, time::Duration};

use matrixkv::api::{cluster::Stores, operators::Admin, recovery::Recovery};

use super::preview::Preview;
use crate::{
    cluster::call::Call,
    fault::{admin::command, procedure::Procedure},
    knobs::Knobs,
};

/// How long `matrixkv ctl` waits for the preview to become final.
const FINAL_TIMEOUT: Duration = Duration::from_secs(5);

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

    /// Repeats the command without `--yes` until its output covers every node.
    pub async fn preview(&mut self, procedure: &Procedure) -> Preview {
        let (world, mut first_at) = (&procedure.world, None);
        loop {
            let named = self.lost.iter().copied().map(Knobs::host).chain(self.stores.iter().map(u64::to_string));
            let query: Vec<_> = named.map(|word| format!("lost={word}")).collect();
            let call = Call::get(format!("/recovery?{}", query.join("&")));
            let (asked_at, mut shards) = (world.now(), world.model().shards.descriptors());
            let called = procedure.ask(self.asked, &call).await;
            if let Ok(response) = serde_json::from_str::<Recovery>(&called.text())
                && self.left.iter().all(|node| response.left.iter().any(|store| store.name == Knobs::host(*node)))
                && self.find_stores(procedure, &response).await
                && response.silent.is_empty()
            {
                let is_final = response.shards.iter().all(|shard| shard.is_final);
                if is_final || world.now() >= *first_at.get_or_insert(world.now()) + FINAL_TIMEOUT {
                    shards.retain(|shard| world.model().shards.iter().any(|after| after == shard));
                    return Preview { response, asked_at, shards };
                }
            }
            procedure.wait(format!("gets {called} for {call}")).await;
        }
    }

    /// Records as lost each store that is named after a machine with a lost disk and did not respond to the `preview`.
    /// Returns false if the queried node knows no store for one of the lost machines.
    async fn find_stores(&mut self, procedure: &Procedure, preview: &Recovery) -> bool {
        let called = procedure.ask(self.asked, &Call::get("/stores")).await;
        let Ok(known) = serde_json::from_str::<Stores>(&called.text()) else { return false };
        let of = |node: usize| known.stores.iter().filter(move |store| store.name == Knobs::host(node));
        let stores = self.lost.iter().copied().chain(self.renewed).flat_map(of).map(|store| store.store_id);
        self.stores.extend(stores.filter(|store| preview.left.iter().all(|left| left.store_id != *store)));
        self.lost.iter().all(|node| of(*node).next().is_some())
    }

    /// Repeats the command with `--yes` until Prophet has committed that one store is lost.
    pub async fn reach_prophet(&self, procedure: &mut Procedure) {
        let Some(store) = self.stores.last() else { return };
        procedure.recover(&self.lost, &Vec::from_iter(self.stores.clone()), *store, Some(self.asked)).await;
    }

    /// Starts the lost machines with empty data directories.
    pub fn start_lost(&self, procedure: &Procedure) {
        self.lost.iter().for_each(|node| procedure.world.bring_back(*node));
    }

    /// Gives up all lost stores, and waits until they are removed.
    pub async fn give_up_stores(&self, procedure: &mut Procedure) {
        for store in &self.stores {
            procedure.insist(&command(Admin::GiveUp { store: *store }), |called| called.status() == Some(200)).await;
            procedure.world.record().count("stores given up", 1);
        }
        procedure.wait_until_removed(&Vec::from_iter(self.stores.clone())).await;
    }
}

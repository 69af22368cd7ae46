//! A multi-step procedure of an administrator. It runs concurrently with all other faults, and the healing does not
//! abort it: the cluster counts as converged only once the procedure has finished. A run that fails to converge reports
//! the step at which the procedure is stuck.

use std::time::Duration;

use madsim::task::spawn;
use matrixkv::api::operators::Admin;
use serde_json::{Value, json};

use super::admin::{command, running_node};
use crate::{
    cluster::{
        Cluster,
        call::{Call, Called, elements},
        wait_until,
    },
    env::KillKind,
    knobs::Knobs,
    world::World,
};

/// The approximate duration of a procedure in a cluster without other faults.
pub(super) const LASTS: Duration = Duration::from_secs(15);

/// The delay before a step is retried.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// The request timeout of `matrixkv ctl`.
const CTL_TIMEOUT: Duration = Duration::from_secs(8);

/// The procedure in progress. There is at most one at a time.
pub(super) struct Procedure {
    pub world: World,
    /// The number of requests sent so far, which rotates them over the nodes.
    requests: u64,
}

impl Procedure {
    /// Waits until no other procedure is in progress.
    pub async fn wait_for_turn(world: &World) {
        wait_until(world, Duration::MAX, RETRY_DELAY, || world.procedure().is_none()).await;
    }

    /// Runs `steps` to completion in a task of their own.
    pub fn begin<F: Future<Output = ()> + Send + 'static>(world: &World, steps: impl FnOnce(Procedure) -> F) {
        let before = world.agenda().procedure.replace("begins a procedure".into());
        assert_eq!(before, None, "one procedure at a time");
        let steps = steps(Procedure { world: world.clone(), requests: 0 });
        let world = world.clone();
        drop(spawn(async move {
            steps.await;
            world.agenda().procedure = None;
        }));
    }

    /// Records `why` the next step cannot be taken yet, and sleeps before the retry.
    pub async fn wait(&self, why: String) {
        self.world.agenda().procedure = Some(why);
        self.world.sleep(RETRY_DELAY).await;
    }

    /// Returns the next running node, round-robin.
    pub fn next_node(&mut self) -> Option<usize> {
        self.requests += 1;
        running_node(&self.world, self.requests)
    }

    /// Sends `call` to the next node.
    pub async fn send(&mut self, call: &Call) -> Called {
        self.requests += 1;
        call.to_any(&self.world, self.requests).await
    }

    /// Sends `call` to `node`, and waits as long as `matrixkv ctl` does.
    pub async fn ask(&self, node: usize, call: &Call) -> Called {
        call.at(&self.world, self.world.client_address(node), CTL_TIMEOUT).await
    }

    /// Resends `call` until `is_final` accepts the response.
    pub async fn insist(&mut self, call: &Call, is_final: impl Fn(&Called) -> bool) -> Called {
        loop {
            let called = self.send(call).await;
            if is_final(&called) {
                return called;
            }
            self.wait(format!("gets {called} for {call}")).await;
        }
    }

    /// Resends `call` to `node` until it succeeds.
    pub async fn insist_at(&self, node: usize, call: Call) -> Called {
        loop {
            let called = call.to(&self.world, node).await;
            if called.status() == Some(200) {
                return called;
            }
            self.wait(format!("gets {called} from node{node} for {call}")).await;
        }
    }

    /// Polls `path` until `is_final` accepts a fresh response from Prophet.
    pub async fn watch(&mut self, path: &str, is_final: impl Fn(&Value) -> bool) -> Value {
        let is_final =
            |called: &Called| Some(called.json()).is_some_and(|view| view["fresh"] == true && is_final(&view));
        self.insist(&Call::get(path), is_final).await.json()
    }

    /// Repeats the requests of `matrixkv ctl recover --yes` for the `lost` nodes and their `stores`, until Prophet has
    /// committed that `store` is lost. Its leader can lose the majority at any time, so only a committed decision
    /// proves that Prophet works.
    ///
    /// Without a node `asked`, the recovery is requested from each node in turn, because a node with an empty data
    /// directory refuses it.
    pub async fn recover(&mut self, lost: &[usize], stores: &[u64], store: u64, asked: Option<usize>) {
        let names: Vec<_> = lost.iter().copied().map(Knobs::host).collect();
        let recover = Call::post("/prophet", json!({ "lost": names, "stores": stores }));
        loop {
            let node = self.next_node().unwrap_or_default();
            let recovered = self.ask(asked.unwrap_or(node), &recover).await;
            let given_up = command(Admin::GiveUp { store }).to(&self.world, node).await;
            if given_up.status() == Some(200) {
                return;
            }
            self.wait(format!("gets {recovered} for Prophet's recovery, and {given_up} for a lost store")).await;
        }
    }

    /// Waits until Prophet lists all `stores` as removed.
    pub async fn wait_until_removed(&mut self, stores: &[u64]) {
        let is_removed = |view: &Value, store: u64| {
            elements(&view["stores"]).iter().any(|shown| shown["store-id"] == store && shown["state"] == "removed")
        };
        self.watch("/stores", |view| stores.iter().all(|store| is_removed(view, *store))).await;
    }

    /// Kills `node` and gives it an empty data directory. The caller ensures that the cluster can spare the old one.
    pub async fn wipe(&self, node: usize) {
        // Loop, because another fault may restart the node while its tasks are being dropped.
        while self.world.kill(node, KillKind::Power).await {}
        self.world.replace_data_dir(node);
    }
}

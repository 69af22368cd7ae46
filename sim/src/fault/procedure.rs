//! An administrator's procedure of several steps. It runs beside all other faults, and is not cut short by the healing:
//! the cluster has converged only when it is over. A run that does not converge names the step at which it stands.

use std::time::Duration;

use madsim::task::spawn;
use serde_json::Value;

use crate::{
    cluster::{
        Cluster,
        call::{Call, Called},
    },
    env::KillKind,
    world::World,
};

/// The time that a procedure takes in a cluster without other faults, about.
pub(super) const LASTS: Duration = Duration::from_secs(15);

/// The pause before a step is tried again.
const AGAIN: Duration = Duration::from_millis(300);

/// The one procedure that is under way.
pub(super) struct Procedure {
    pub world: World,
    /// Each request goes to the next node.
    requests: u64,
}

impl Procedure {
    /// Waits until no other one is under way.
    pub async fn wait_for_turn(world: &World) {
        while world.agenda().procedure.is_some() {
            world.sleep(AGAIN).await;
        }
    }

    /// Runs `steps` to their end, in a task of their own.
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

    /// The next step cannot be taken yet, for this reason.
    pub async fn wait(&self, why: String) {
        self.world.agenda().procedure = Some(why);
        self.world.sleep(AGAIN).await;
    }

    /// The next one of the nodes that run.
    pub fn next_node(&mut self) -> Option<usize> {
        let up = self.world.nodes_up();
        self.requests += 1;
        self.requests.checked_rem(up.len() as u64).map(|place| up[place as usize])
    }

    /// Sends `call` to the next node.
    pub async fn send(&mut self, call: &Call) -> Called {
        self.requests += 1;
        call.to_any(&self.world, self.requests).await
    }

    /// Sends `call` until its answer `is_final`.
    pub async fn insist(&mut self, call: &Call, is_final: impl Fn(&Called) -> bool) -> Called {
        loop {
            let called = self.send(call).await;
            if is_final(&called) {
                return called;
            }
            self.wait(format!("gets {called} for {call}")).await;
        }
    }

    /// Asks for `path` until Prophet's own answer `is_final`.
    pub async fn watch(&mut self, path: &str, is_final: impl Fn(&Value) -> bool) -> Value {
        let is_final =
            |called: &Called| Some(called.json()).is_some_and(|view| view["fresh"] == true && is_final(&view));
        self.insist(&Call::get(path), is_final).await.json()
    }

    /// `node` gets an empty folder. Nothing that was on the old one is missed.
    pub async fn wipe(&self, node: usize) {
        // Another fault may start it again while its tasks are dropped.
        while self.world.kill(node, KillKind::Power).await {}
        self.world.replace_folder(node);
    }
}

/// The state of `store` in the answer to `GET /stores`.
pub(super) fn state_of(stores: &Value, store: u64) -> Option<&str> {
    stores["stores"].as_array()?.iter().find(|view| view["store-id"] == store)?["state"].as_str()
}

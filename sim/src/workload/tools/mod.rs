//! Checks that a tool's write is applied only once, however often it is retried. An administrator loads keys with the
//! code of `ctl load`, which restores also use, while the node that it talks to is paused. That node processes the
//! first attempts long after the tool has exited, and after a client has deleted those keys.

use std::{sync::Arc, time::Duration};

use futures_util::future::join;
use matrixkv::{env::SignalSender, types::Rng};
use matrixkv_backup::{Entry, LoadStats, Pairs, RetryOptions, load};
use serde::{Deserialize, Serialize};

use super::{
    Workload,
    phases::{Phase, Phases},
};
use crate::{
    client::{Client, Error, http::Request, register::range, scan::audit_prefix},
    cluster::Cluster,
    knobs::{pick, seeded_rng},
    plan::Plan,
    world::World,
};

const PREFIX: &str = "tool/";
const KEYS: usize = 12;
const RETRY: RetryOptions = RetryOptions { in_flight: 3, give_up: Duration::from_secs(30) };

/// The longest pause before a load.
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// The knobs of tools.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Tools {
    /// Whether an administrator loads keys repeatedly, as `ctl load` does, through a node that is paused meanwhile.
    pub loads: bool,
}

impl Workload for Tools {
    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        if !self.loads {
            return;
        }
        world.watcher().spawn(load_under_faults(world.clone(), plan)).await.expect("clients do not die");
        phases.wait_for(Phase::Healed).await;
        audit_prefix(&world, PREFIX).await;
    }
}

async fn load_under_faults(world: World, plan: Plan) {
    let mut client = Client::of_watcher(&world);
    let mut rng = seeded_rng(world.knobs().seed, "loads");
    let may_pause = plan.allows_more_faults(world.knobs());
    loop {
        world.sleep(rng.duration(PAUSE_MAX / 5, PAUSE_MAX)).await;
        if world.now() >= plan.heal_at {
            return;
        }
        let mut nodes = Vec::from_iter(0..world.knobs().nodes);
        nodes.rotate_left(rng.below(world.knobs().nodes as u64) as usize);
        // Pause the node only once the load has started, because the tool skips a node that is unresponsive from the
        // outset.
        let progress = SignalSender::new();
        let has_begun = progress.signal();
        let pausing = async {
            has_begun.raised().await;
            if may_pause && world.now() < plan.heal_at { world.pause_under(nodes[0], "a load") } else { None }
        };
        let (_, paused) = join(load_once(&mut client, &nodes, &mut rng, Arc::new(progress)), pausing).await;
        let request = Request::post("/delete-range", serde_json::json!({ "prefix": PREFIX }));
        let _ = range::write_all(&mut client, pick(&mut rng, &nodes[1..]), request, &[]).await;
        paused.into_iter().for_each(|incarnation| world.resume(nodes[0], incarnation));
    }
}

/// Loads new values through `nodes`, and reports each write to the model.
async fn load_once(client: &mut Client<World>, nodes: &[usize], rng: &mut Rng, progress: Arc<SignalSender>) {
    let (world, value) = (client.cluster.clone(), client.new_value(rng.below(100) as usize));
    let entry = |number| (format!("{PREFIX}{number}").into_bytes(), Entry::permanent(value.clone().into_bytes()));
    let pairs: Pairs = (0..KEYS).map(entry).collect();
    let addresses: Vec<_> = nodes.iter().map(|node| world.client_address(*node)).collect();
    let stats = load(&client.env, &addresses, pairs, RETRY, LoadStats::default(), move || progress.raise()).await;
    // The totals do not say which keys failed, so after any failure all outcomes are unknown.
    let outcome = if stats.done == KEYS as u64 { Ok(()) } else { Err(Error::Abandoned) };
    (0..KEYS).for_each(|number| client.note_write(&format!("{PREFIX}{number}"), &value, &outcome));
    world.record().count("keys that a tool has loaded", stats.done);
}

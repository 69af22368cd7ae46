//! The clients of the workloads beside the registers: each drives an [`Asker`], but for those of [`commands`],
//! [`transactions`] and [`tide`].

use std::time::Duration;

use matrixkv::types::Rng;

use super::{
    Asker,
    client::{BACK_OFF, Client, FIRST_PAUSE_MAX, Observed},
    commands, lifetime, tide, transactions,
};
use crate::{
    cluster::Cluster,
    knobs::{READERS, Workload, seeded_rng},
    plan::Plan,
};

struct Beside<G: Cluster> {
    workload: Workload,
    asker: Box<dyn Asker>,
    rng: Rng,
    client: Client<G>,
}

/// The clients of the knob `workloads`, by number, each as a task that works until the end of the plan.
pub fn clients_beside<G: Cluster>(cluster: &G, plan: &Plan) -> Vec<(usize, impl Future<Output = ()> + Send + use<G>)> {
    let (knobs, heal_at, until) = (cluster.knobs(), plan.heal_at, plan.end_at);
    let places = knobs.workloads.iter().flat_map(|workload| (0..workload.clients()).map(|place| (*workload, place)));
    // Behind the readers' numbers and the watcher's.
    let numbers = knobs.clients + READERS + 1..;
    let clients = numbers.zip(places).map(|(number, (workload, place))| {
        let (cluster, clocks) = (cluster.clone(), lifetime::fast_clocks(plan));
        let rng = seeded_rng(knobs.seed, &format!("{workload} {place}"));
        let asker = workload.askers(knobs).into_iter().nth(place);
        let work = async move {
            let mut client = Client::new(cluster, number);
            client.clocks = clocks;
            match asker {
                Some(asker) => Beside { workload, asker, rng, client }.work(until).await,
                None if workload == Workload::Commands => commands::work(client, place, rng, until).await,
                None if workload == Workload::Tide => tide::work(client, place, rng, until).await,
                None => transactions::work(client, place, rng, heal_at, until).await,
            }
        };
        (number, work)
    });
    clients.collect()
}

impl<G: Cluster> Beside<G> {
    async fn work(mut self, until: Duration) {
        let cluster = self.client.cluster.clone();
        cluster.sleep(self.rng.duration(Duration::ZERO, FIRST_PAUSE_MAX)).await;
        loop {
            cluster.think(self.rng.duration(Duration::ZERO, self.workload.pause_max(cluster.knobs()))).await;
            if cluster.now() >= until {
                return;
            }
            let Some(ask) = self.asker.next(&mut self.rng) else { return };
            let node = self.rng.below(cluster.knobs().nodes as u64) as usize;
            let answered = self.client.operate(node, &ask).await;
            let outcome = match answered {
                Observed::Done(_) => "done",
                Observed::Refused | Observed::Unmet => "refused",
                Observed::Unknown => "unknown",
            };
            cluster.record().count(&format!("{} {outcome}", self.workload), 1);
            self.asker.on_answer(&ask, &answered);
            if outcome != "done" {
                cluster.sleep(self.rng.duration(BACK_OFF.0, BACK_OFF.1)).await;
            }
        }
    }
}

//! The numbered clients of a workload, as tasks. Those with one request at a time are [`Asker`]s.

use std::time::Duration;

use futures_util::future::BoxFuture;
use matrixkv::types::Rng;

use super::{Ask, BACK_OFF, Client, FIRST_PAUSE_MAX, Observed, fast_clocks};
use crate::{
    cluster::Cluster,
    knobs::{Clients, seeded_rng},
    plan::Plan,
};

/// The number of a client, and its work until the end of the plan.
pub type Job = (usize, BoxFuture<'static, ()>);

/// A client as a value that is turned by hand.
pub trait Asker: Send {
    /// The next request; `None` at the end.
    fn next(&mut self, rng: &mut Rng) -> Option<Ask>;

    /// The answer to `ask`.
    fn on_answer(&mut self, _ask: &Ask, _answered: &Observed) {}
}

/// The clients of `group`, if the run has it. `work` gets each with its place in the group, and with a generator of its
/// own. So a client asks the same in every run, also if a plan lists the requests of the others.
pub fn jobs<G: Cluster>(
    cluster: &G,
    plan: &Plan,
    group: Clients,
    mut work: impl FnMut(Client<G>, usize, Rng) -> BoxFuture<'static, ()>,
) -> Vec<Job> {
    let job = |(place, number)| {
        let mut client = Client::new(cluster.clone(), number);
        client.clocks = fast_clocks(plan);
        client.has_wall_clock_steps = plan.has_wall_clock_steps();
        (number, work(client, place, seeded_rng(cluster.knobs().seed, &format!("{group} {place}"))))
    };
    cluster.knobs().numbers_of(group).enumerate().map(job).collect()
}

/// The same with one of `askers` for each client, which pauses for `pause_max` at most.
pub fn asking<G: Cluster>(
    cluster: &G,
    plan: &Plan,
    (group, pause_max): (Clients, Duration),
    askers: Vec<Box<dyn Asker>>,
) -> Vec<Job> {
    let (mut askers, until) = (askers.into_iter(), plan.end_at);
    jobs(cluster, plan, group, |client, _, rng| {
        let asker = askers.next().expect("each client has an asker");
        Box::pin(Asking { group, pause_max, asker, rng, client }.work(until))
    })
}

struct Asking<G: Cluster> {
    group: Clients,
    pause_max: Duration,
    asker: Box<dyn Asker>,
    rng: Rng,
    client: Client<G>,
}

impl<G: Cluster> Asking<G> {
    async fn work(mut self, until: Duration) {
        let cluster = self.client.cluster.clone();
        cluster.sleep(self.rng.duration(Duration::ZERO, FIRST_PAUSE_MAX / cluster.knobs().load_factor)).await;
        loop {
            cluster.think(self.rng.duration(Duration::ZERO, self.pause_max / cluster.knobs().load_factor)).await;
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
            cluster.record().count(&format!("{} {outcome}", self.group), 1);
            self.asker.on_answer(&ask, &answered);
            if outcome != "done" {
                cluster.sleep(self.rng.duration(BACK_OFF.0, BACK_OFF.1)).await;
            }
        }
    }
}

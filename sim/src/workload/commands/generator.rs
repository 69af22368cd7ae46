//! A generator owns two keys, and works on them in rounds: up to three workers send requests at once, and then
//! [`KeyModel`] checks all responses.

use std::time::Duration;

use futures_util::future::join_all;
use matrixkv::{client::key_path, types::Rng};

use super::{
    Commands,
    worker::{Key, Keys, Turn, UniqueWrite, Worker},
};
use crate::{
    check::{
        Invariant,
        model::{Action, Call, KEYS, KeyModel, PipelineOrder, Stuck},
    },
    client::{Client, FIRST_PAUSE_MAX, http::Request},
    cluster::Cluster,
    fault::split,
    knobs::Clients,
    plan::Plan,
};

/// The longest pause between two rounds, without and with one of the knobs of [`Commands`].
const PAUSE_MAX: Duration = Duration::from_millis(1000);
const BUSY_PAUSE_MAX: Duration = Duration::from_millis(400);

const WORKERS: usize = 3;

/// The keys are replaced before either reaches its limit of writes with an id. A write with a list of ETags counts
/// twice.
const IDS_MAX: usize = 120;

/// Each write with an unknown outcome doubles the model's work in every later round. So the keys are replaced after
/// a few rounds with more than this many.
const CHEAP_UNKNOWN_MAX: usize = 2;
const COSTLY_ROUNDS_MAX: usize = 4;

struct Generator<G: Cluster> {
    client: Client<G>,
    workers: Vec<Worker<G>>,
    rng: Rng,
    prefix: String,
    /// How often the keys were replaced.
    generation: usize,
    keys: Keys,
    model: KeyModel,
    /// The number of writes with an id made to the current keys.
    ids: usize,
    costly_rounds: usize,
    /// The writes not yet reported to the sequential model. See [`Self::check_round`].
    writes: Vec<UniqueWrite>,
}

/// Runs the generator with this `index` until the end of `plan`.
pub(super) async fn run<G: Cluster>(client: Client<G>, index: usize, mut rng: Rng, plan: Plan) {
    let cluster = client.cluster.clone();
    let (knobs, prefix) = (cluster.knobs(), format!("{}{index}/", Clients::Commands.prefix()));
    let own: Commands = knobs.get();
    let worker = |number| Worker::new(client.twin(number), number, own.kinds(knobs), &plan, rng.fork());
    let workers = (0..WORKERS).map(worker).collect();
    let (keys, model) = (new_keys(&prefix, 0), new_model(&cluster));
    let mut generator = Generator {
        client,
        workers,
        rng,
        prefix,
        generation: 0,
        keys,
        model,
        ids: 0,
        costly_rounds: 0,
        writes: Vec::new(),
    };
    let pause_max = if own == Commands::default() { PAUSE_MAX } else { BUSY_PAUSE_MAX } / knobs.load_factor;
    let splits = index == 0 && (own.writes_pipelines || own.gathers_calls && plan.allows_more_faults(knobs));
    cluster.sleep(generator.rng.duration(Duration::ZERO, FIRST_PAUSE_MAX / knobs.load_factor)).await;
    while cluster.now() < plan.end_at {
        if splits && cluster.now() < plan.heal_at && generator.rng.chance(0.3) {
            generator.separate_keys().await;
        }
        generator.round().await;
        cluster.think(generator.rng.duration(Duration::ZERO, pause_max)).await;
    }
    generator.writes.into_iter().for_each(|unique| cluster.record().observer.requests().note_write(unique.write));
}

fn new_keys(prefix: &str, generation: usize) -> Keys {
    std::array::from_fn(|slot| Key::new(prefix, slot, generation))
}

fn new_model(cluster: &impl Cluster) -> KeyModel {
    // A release whose scans are not atomic also orders its pipelines only per shard.
    let is_by_shard = cluster.knobs().orders_by_shard || cluster.may_tear_scans();
    KeyModel::new(if is_by_shard { PipelineOrder::PerKey } else { PipelineOrder::PerConnection })
}

impl<G: Cluster> Generator<G> {
    /// Splits the shard that has both keys, so that batches and pipelines span shards.
    async fn separate_keys(&mut self) {
        let shards = self.client.cluster.record().observer.model().shards.unabsorbed();
        if shards.iter().any(|shard| self.keys.iter().all(|key| shard.range.contains(&key.name))) {
            split(&self.client.cluster, self.rng.below(64), &format!("{}1", self.prefix)).await;
        }
    }

    async fn round(&mut self) {
        for key in &mut self.keys {
            if key.copied.is_none() || self.rng.chance(0.15) {
                key.copied = Some(self.workers[0].draw_once(key));
                self.ids += 1;
            }
        }
        let count = self.rng.between(1, WORKERS as u64 + 1).min(WORKERS as u64) as usize;
        // Workers conflict more often if they all prefer the same key.
        let hot = self.rng.below(KEYS as u64) as usize;
        let turns = join_all(self.workers[..count].iter_mut().map(|worker| worker.take_turn(&self.keys, hot))).await;
        self.costly_rounds += usize::from(self.model.unknown_writes().len() > CHEAP_UNKNOWN_MAX);
        if !self.check_round(turns) || self.ids >= IDS_MAX || self.costly_rounds == COSTLY_ROUNDS_MAX {
            self.replace_keys().await;
        }
    }

    /// Checks a round, and returns whether the model can continue with these keys.
    ///
    /// Each unique write is also reported to the sequential model, which detects a write applied twice even if no
    /// client reads it. But a TTL change legitimately writes the same value again. So a write is held back while its
    /// value may be current, and is dropped if the TTL changes meanwhile.
    fn check_round(&mut self, turns: Vec<Turn>) -> bool {
        let (record, mut calls) = (self.client.cluster.record(), Vec::<Call>::new());
        if turns.iter().any(|turn| turn.is_ambiguous) {
            self.writes.clear();
            return false;
        }
        for turn in turns {
            calls.extend(turn.calls);
            self.writes.extend(turn.writes);
        }
        for step in calls.iter().chain(self.model.unknown_writes()).flat_map(|call| &call.steps) {
            if matches!(step.action, Action::Expire(..)) {
                self.writes.retain(|unique| unique.slot != step.slot);
            }
        }
        calls.iter().flat_map(|call| &call.steps).for_each(|step| self.keys[step.slot].observe(step));
        let copied: Vec<_> = self.keys.iter().filter_map(|key| Some(key.copied.as_ref()?.id.as_ref()?.0)).collect();
        let timing = self.client.timing_of(&self.keys.each_ref().map(|key| &key.name[..]));
        let verdict = self.model.check(calls, &copied, &timing);
        let is_over = |unique: &mut UniqueWrite| verdict.is_err() || !self.model.may_have(unique.slot, &unique.value);
        self.writes.extract_if(.., is_over).for_each(|unique| record.observer.requests().note_write(unique.write));
        if let Err(Stuck::Wrong(why)) = &verdict {
            let [first, second] = self.keys.each_ref().map(|key| record.observer.reporter().key(&key.name));
            record.violation(Invariant::Linearizable, self.client.now(), format!("{first} and {second}: {why}"));
        }
        record.count(if verdict.is_ok() { "commands: rounds judged" } else { "commands: rounds skipped" }, 1);
        verdict.is_ok()
    }

    /// Continues with new keys. The old ones are deleted if that is possible now, so that shards do not multiply.
    async fn replace_keys(&mut self) {
        let cluster = self.client.cluster.clone();
        cluster.record().count("commands: keys given up", 1);
        self.writes.drain(..).for_each(|unique| cluster.record().observer.requests().note_write(unique.write));
        (self.ids, self.costly_rounds) = (0, 0);
        (self.generation, self.model) = (self.generation + 1, new_model(&cluster));
        let node = self.client.draw_node(&mut self.rng);
        for old in std::mem::replace(&mut self.keys, new_keys(&self.prefix, self.generation)) {
            if self.client.send(node, &Request::new("DELETE", key_path(&old.name), "")).await.is_err() {
                return;
            }
        }
    }
}

//! Each part of a batch is a request of its own. The tasks of a program share one Rust client, which gathers their
//! calls. Each task is the only writer of its key, so it knows which values that key can have.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use matrixkv::{
    client::{Client, Failure, Versioned, When},
    env::Platform,
    types::Rng,
};
use serde::{Deserialize, Serialize};

use super::{Workload, phases::Phases};
use crate::{
    check::Invariant,
    client::fast_clocks,
    cluster::Cluster,
    fault::split,
    knobs::{pick, seeded_rng},
    plan::Plan,
    world::World,
};

const TASKS: usize = 6;
/// Some of the keys lie on each side of it.
const BOUNDARY: &str = "part/3";
/// Calls of a task between two pauses of the program.
const CALLS: usize = 2;
const PAUSE_MAX: Duration = Duration::from_millis(1200);
const RETRIES: Duration = Duration::from_secs(3);
/// Ends of values that JSON carries as they are, with escapes, and in base64.
const TAILS: [&[u8]; 3] = [b"", "\"é\n".as_bytes(), b"\xff"];

type Program = Client<Platform>;

/// The knobs of batches.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Batches {
    /// Whether the tasks of a program share a Rust client, which gathers their calls into batches.
    pub gathers_calls: bool,
}

impl Workload for Batches {
    async fn simulate(self, world: World, plan: Plan, _: Phases) {
        if self.gathers_calls {
            world.watcher().spawn(run(world.clone(), plan)).await.expect("clients do not die");
        }
    }
}

async fn run(world: World, plan: Plan) {
    let (knobs, clocks) = (world.knobs(), fast_clocks(&plan));
    let mut rng = seeded_rng(knobs.seed, "batches");
    let plain = Client::with_env(world.watcher_env(), (0..knobs.nodes).map(|node| world.client_address(node)));
    let retrying = plain.clone().with_retries(RETRIES);
    let mut tasks: Vec<_> = (0..TASKS).map(|number| Task::new(number, rng.fork())).collect();
    let mut is_split = !plan.allows_more_faults(knobs);
    loop {
        world.sleep(rng.duration(Duration::ZERO, PAUSE_MAX / knobs.load_factor)).await;
        if world.now() >= plan.end_at {
            return;
        }
        if !is_split && world.now() < plan.heal_at {
            is_split = rng.chance(0.5);
            let _ = split(&world, rng.below(64), BOUNDARY).await;
        }
        let mut client = pick(&mut rng, &[&plain, &retrying, &retrying]).clone();
        // With a timeout near the time of a write, many answers are lost after their writes have happened.
        if rng.chance(0.3) {
            let latency = knobs.latency_max().max(Duration::from_millis(1));
            client = client.with_timeout(rng.duration(latency * 2, latency * 8));
        }
        let wrong = join_all(tasks.iter_mut().map(|task| task.calls(&world, &client, plan.end_at))).await;
        // A recovery may undo writes, and a clock that jumps ends the time for which a shard remembers a session.
        if world.model().shards.recovered() > 0 || !clocks.gain(Duration::ZERO, world.now()).is_zero() {
            return;
        }
        for why in wrong.into_iter().filter_map(Result::err) {
            world.record().violation(Invariant::Answer, world.now(), why);
        }
    }
}

/// The only writer of a key.
struct Task {
    key: String,
    rng: Rng,
    written: u64,
    /// The last value that is known to have been there.
    known: Option<Bytes>,
    /// The values of writes with an unknown outcome. Each may take effect at any time, but only once.
    open: Vec<Option<Bytes>>,
}

impl Task {
    fn new(number: usize, rng: Rng) -> Task {
        Task { key: format!("part/{number}"), rng, written: 0, known: None, open: Vec::new() }
    }

    /// Makes some calls. The error describes a wrong answer.
    async fn calls(&mut self, world: &World, client: &Program, until: Duration) -> Result<(), String> {
        for _ in (0..CALLS).take_while(|_| world.now() < until) {
            // The tasks get out of step by this, so a batch has reads that end before the writes in front of them.
            if self.rng.chance(0.3) {
                self.write(client, When::Always, true).await?;
            }
            let Ok(found) = client.get(&self.key).await else { return Ok(()) };
            let (version, value) = found.map(|Versioned { version, value }| (version, value)).unzip();
            self.judge_read(value)?;
            world.record().count("calls of a gathering client", 1);
            let holds = self.rng.chance(0.7);
            let when = match (holds, version) {
                (true, Some(version)) => When::Version(version),
                (true, None) | (false, Some(_)) => When::Absent,
                (false, None) => When::Present,
            };
            self.write(client, when, holds).await?;
        }
        Ok(())
    }

    fn judge_read(&mut self, found: Option<Bytes>) -> Result<(), String> {
        if found != self.known {
            let Task { key, known, open, .. } = &*self;
            let wrong = || format!("a get of {key} finds {found:?}; its only writer has left {known:?}, or {open:?}");
            let place = open.iter().position(|value| *value == found).ok_or_else(wrong)?;
            self.known = self.open.remove(place);
        }
        Ok(())
    }

    /// Writes or deletes the key. The condition `holds` or not, unless an earlier write takes effect in between.
    async fn write(&mut self, client: &Program, when: When, holds: bool) -> Result<(), String> {
        self.written += 1;
        let value = [format!("{} {}", self.key, self.written).as_bytes(), pick(&mut self.rng, &TAILS)].concat();
        let value = self.rng.chance(0.8).then(|| Bytes::from(value));
        let result = match &value {
            Some(value) => client.set_if(&self.key, value, when).await,
            None => client.delete_if(&self.key, when).await,
        };
        match result {
            // A retry that is taken for a new write finds its own first try, and so fails its condition.
            Ok(is_done) if self.open.is_empty() && is_done != holds => {
                return Err(format!("a write of {} with {when:?} gives {is_done}, just after its read", self.key));
            }
            Ok(true) => self.known = value,
            Ok(false) | Err(Failure::NotNow(_) | Failure::Unauthenticated(_)) => {}
            Err(Failure::Unknown(_)) => self.open.push(value),
            Err(failure) => return Err(format!("a write of {} with {when:?} fails: {failure}", self.key)),
        }
        Ok(())
    }
}

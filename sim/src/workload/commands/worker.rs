//! A generator's worker, which draws the requests of its turn and records them for the model.

use std::{fmt::Display, time::Duration};

use bytes::Bytes;
use matrixkv::{client, env::Platform, types::Rng, wire::When};

use super::{Kind, http::Write};
use crate::{
    check::{
        model::{Action, Call, Claim, Guard, KEYS, Step},
        reads,
    },
    client::{Client, Error, Outcome, effect},
    cluster::Cluster,
    history,
    knobs::{Clients, pick},
    plan::Plan,
};

/// The unit for TTLs that never expire in a run, whatever its clocks do.
const DAY: Duration = Duration::from_secs(86_400);

/// A key of a generator.
pub(super) struct Key {
    pub name: Bytes,
    /// The prefix of all keys of its generator.
    pub prefix: String,
    /// The last two versions that responses have shown.
    versions: [u64; 2],
    /// The value that a worker has last tried to write.
    pub value: Bytes,
    /// The write with an id that workers send duplicates of.
    pub copied: Option<Write>,
}

pub(super) type Keys = [Key; KEYS];

impl Key {
    /// Creates the key for `slot`. The key in the last slot is not valid UTF-8.
    pub fn new(prefix: &str, slot: usize, generation: usize) -> Key {
        let tail: &[u8] = if slot + 1 == KEYS { b"\xff\\ %" } else { b"" };
        let name = [format!("{prefix}{slot}/{generation:03}").as_bytes(), tail].concat().into();
        Key { name, prefix: prefix.into(), versions: [1, 1], value: Bytes::new(), copied: None }
    }

    /// Remembers the value and the version in a step, so that later conditions often hold.
    pub fn observe(&mut self, step: &Step) {
        if let Action::Put(value, ..) = &step.action {
            self.value = value.clone();
        }
        for claim in &step.claims {
            if let Claim::Version(Some(version)) = claim
                && *version > self.versions[1]
            {
                self.versions = [self.versions[1], *version];
            }
        }
    }

    /// Draws the key's latest known version, or sometimes the one before.
    pub fn draw_version(&self, rng: &mut Rng) -> u64 {
        self.versions[usize::from(rng.chance(0.8))]
    }
}

/// The result of a turn.
#[derive(Default)]
pub(super) struct Turn {
    /// The requests that have or may have taken effect.
    pub calls: Vec<Call>,
    pub writes: Vec<UniqueWrite>,
    /// Whether the responses leave it unclear which commands the node ran. If so, the keys are replaced.
    pub is_ambiguous: bool,
}

/// A write of a value that no other write has.
pub(super) struct UniqueWrite {
    pub slot: usize,
    pub value: Bytes,
    pub write: reads::Write,
}

/// The actions of a request, each with the slot of its key.
pub(super) type Actions = Vec<(usize, Action)>;

/// The claims of a response, for each action.
pub(super) type Claims = Vec<Vec<Claim>>;

/// A finished request and its response.
pub(super) struct Exchange {
    pub sent: Duration,
    pub received: Duration,
    pub request: String,
    pub response: String,
    pub outcome: Outcome<Claims>,
}

impl Exchange {
    /// Creates an exchange. `read` returns the claims of a response, or `None` if the response is invalid for the
    /// request.
    pub fn new<R: Display>(
        (sent, received): (Duration, Duration),
        request: String,
        response: Outcome<R>,
        read: impl FnOnce(&R) -> Option<Claims>,
    ) -> Exchange {
        let text = response.as_ref().map_or_else(Error::to_string, R::to_string);
        let outcome = response.and_then(|response| read(&response).ok_or_else(|| Error::invalid(&text)));
        Exchange { sent, received, request, response: text, outcome }
    }
}

/// A Rust client that a worker keeps.
pub(super) struct Program {
    pub plain: client::Client<Platform>,
    pub retrying: client::Client<Platform>,
    pub last_used: Duration,
}

/// A client with its own connections, which talks to one node in a turn.
pub(super) struct Worker<G: Cluster> {
    pub client: Client<G>,
    pub rng: Rng,
    pub program: Option<Program>,
    /// Whether a node's wall clock may step between a request for its time and a command that uses that time.
    pub has_wall_clock_steps: bool,
    number: usize,
    kinds: Vec<Kind>,
    /// The kind and the node of this turn, and the slot of the key that it prefers.
    kind: Kind,
    pub node: usize,
    hot: usize,
    /// The [order](Call::order) of the last call.
    pub order: (usize, usize),
    pub turn: Turn,
}

impl<G: Cluster> Worker<G> {
    pub fn new(client: Client<G>, number: usize, kinds: Vec<Kind>, plan: &Plan, rng: Rng) -> Self {
        let (has_wall_clock_steps, kind, turn) = (plan.has_wall_clock_steps(), kinds[0], Turn::default());
        let order = (number, 0);
        Worker { client, rng, program: None, has_wall_clock_steps, number, kinds, kind, node: 0, hot: 0, order, turn }
    }

    pub async fn take_turn(&mut self, keys: &Keys, hot: usize) -> Turn {
        (self.hot, self.kind, self.order.0) = (hot, pick(&mut self.rng, &self.kinds), self.number);
        // Often stay on the same node, because reused connections have state that new ones lack.
        if self.rng.chance(0.5) {
            self.node = self.client.draw_node(&mut self.rng);
        }
        let knobs = self.client.cluster.knobs();
        self.client.cluster.sleep(self.rng.duration(Duration::ZERO, knobs.latency_max() * 3 + knobs.sync_max())).await;
        match (self.kind, self.rng.below(8)) {
            (Kind::Redis | Kind::Pipeline, _) | (Kind::Retry, 0..3) => Box::pin(self.use_redis(keys, self.kind)).await,
            (Kind::Http, _) => Box::pin(self.use_http(keys)).await,
            (Kind::Retry, 3) => Box::pin(self.set_in_transaction(keys)).await,
            (Kind::Retry, 4) => Box::pin(self.repeat_in_session(keys)).await,
            (Kind::Program, 0) => Box::pin(self.scan_with_program(keys)).await,
            // The model's search grows quickly with the number of concurrent calls, so only one worker has tasks.
            (Kind::Batch, _) if self.number == 0 => Box::pin(self.run_batch(keys)).await,
            (Kind::Program | Kind::Batch | Kind::Retry, _) => Box::pin(self.run_call(keys, self.kind)).await,
        }
        std::mem::take(&mut self.turn)
    }

    pub fn draw_slot(&mut self) -> usize {
        if self.rng.chance(0.7) { self.hot } else { self.rng.below(KEYS as u64) as usize }
    }

    /// Draws a unique value that is not a number. Some are not valid UTF-8.
    pub fn draw_text(&mut self) -> Bytes {
        let tail = pick(&mut self.rng, &[&b""[..], b"", b"", b"\xfe\0", b"\r\n\t\"\\", "\u{20ac}".as_bytes()]);
        [self.client.new_value(0).as_bytes(), tail].concat().into()
    }

    /// Returns whether each write of this turn has a unique value, and is the only write in its request.
    fn has_unique_writes(&self) -> bool {
        matches!(self.kind, Kind::Batch | Kind::Retry | Kind::Pipeline)
    }

    /// Draws a value: usually text or a number, and rarely an empty value or the largest integer.
    pub fn draw_value(&mut self) -> Bytes {
        match self.rng.below(20) {
            _ if self.has_unique_writes() => self.draw_text(),
            0 => Bytes::new(),
            1 => i64::MAX.to_string().into(),
            2..9 => (self.rng.below(2000) as i64 - 1000).to_string().into(),
            _ => self.draw_text(),
        }
    }

    /// Draws a TTL that expires within a few rounds, or only after days. It is a multiple of `unit`.
    pub fn draw_ttl_length(&mut self, unit: Duration) -> Duration {
        if self.rng.chance(0.5) {
            return self.draw_days();
        }
        unit * self.rng.between(1, (3000 / unit.as_millis()) as u64) as u32
    }

    pub fn draw_days(&mut self) -> Duration {
        DAY * self.rng.between(1, 9) as u32
    }

    pub fn draw_condition(&mut self, key: &Key) -> When {
        let version = When::Version(key.draw_version(&mut self.rng));
        pick(&mut self.rng, &[When::Always, When::Always, When::Absent, When::Present, version, version])
    }

    /// Counts a request, and adds it to the turn's calls unless it had no effect. Returns whether it succeeded.
    pub fn record(&mut self, keys: &Keys, exchange: Exchange, guard: Guard, actions: Actions) -> bool {
        let Exchange { sent, received, request, response, outcome } = exchange;
        self.order.1 += 1;
        self.client.count(&outcome);
        self.client.count_for(Clients::Commands, &outcome);
        self.client.require_served(self.node, sent, &outcome, || request.clone());
        self.turn.is_ambiguous |= matches!(outcome, Err(Error::Invalid(_)));
        let mut claims = outcome.clone().unwrap_or_default().into_iter();
        let step = |(slot, action)| Step { slot, action, claims: claims.next().unwrap_or_default() };
        let steps: Vec<_> = actions.into_iter().map(step).collect();
        if self.has_unique_writes() {
            self.record_unique_write(keys, &steps, &outcome);
        }
        if !steps.is_empty() && matches!(outcome, Ok(_) | Err(Error::Unknown(_))) {
            let (received, text) =
                (outcome.is_ok().then_some(received), format!("node{}: {request} -> {response}", self.node));
            self.turn.calls.push(Call { steps, guard, sent, received, order: self.order, text });
        }
        outcome.is_ok()
    }

    fn record_unique_write(&mut self, keys: &Keys, steps: &[Step], outcome: &Outcome<Claims>) {
        let counter = match self.kind {
            Kind::Batch => "calls of a gathering client",
            Kind::Retry => "writes that may be retried",
            _ => "commands in ordered pipelines",
        };
        self.client.cluster.record().count(counter, outcome.is_ok().into());
        if let Some(Step { slot, action: Action::Put(value, ..), claims }) = steps.last() {
            let effect = if claims.contains(&Claim::Done(false)) { history::Outcome::Failed } else { effect(outcome) };
            let write = reads::Write::new(&keys[*slot].name, value, effect, self.client.now());
            self.turn.writes.push(UniqueWrite { slot: *slot, value: value.clone(), write });
        }
    }

    /// Records a read of all keys. Unless `is_atomic` is set, each key may have been read at a different time.
    pub fn record_listing(&mut self, keys: &Keys, exchange: Exchange, is_atomic: bool) -> bool {
        let is_done = self.record(keys, exchange, Guard::None, (0..KEYS).map(|slot| (slot, Action::Read)).collect());
        if let Some(call) = self.turn.calls.pop_if(|_| is_done && (!is_atomic || self.client.cluster.may_tear_scans()))
        {
            self.turn.calls.extend(call.steps.iter().map(|step| Call { steps: vec![step.clone()], ..call.clone() }));
        }
        is_done
    }
}

//! The part of one connection in a round: what it may ask, and what it brings back.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use matrixkv::{client, env::Platform, types::Rng, wire::When};

use super::request::Write;
use crate::{
    check::{
        Invariant,
        model::{Action, Call, Claim, Guard},
    },
    client::{Client, Observed},
    cluster::Cluster,
    knobs::pick,
};

/// Keys that a client uses at a time.
pub(super) const COMMAND_KEYS: usize = 2;

/// The unit of TTLs that no run sees the end of, whatever its clocks do.
const DAY: Duration = Duration::from_secs(86_400);

/// A key of a client.
pub(super) struct Key {
    pub name: Bytes,
    /// The beginning that the keys of its client share.
    pub prefix: String,
    slot: usize,
    generation: usize,
    /// The last two versions that answers have shown.
    versions: [u64; 2],
    /// The value that a client has last tried to write.
    pub value: Bytes,
    /// The write of which connections send copies.
    pub copied: Option<Write>,
    /// How many writes with an id there were, these and those of the Rust client.
    pub ids: usize,
}

pub(super) type Keys = [Key; COMMAND_KEYS];

impl Key {
    /// The key in the last slot is no UTF-8.
    pub fn new(prefix: String, slot: usize, generation: usize) -> Key {
        let tail: &[u8] = if slot + 1 == COMMAND_KEYS { b"\xff\\ %" } else { b"" };
        let name = [format!("{prefix}{slot}/{generation:03}").as_bytes(), tail].concat().into();
        Key { name, prefix, slot, generation, versions: [1, 1], value: Bytes::new(), copied: None, ids: 0 }
    }

    /// The key that replaces this one.
    pub fn next(&self) -> Key {
        Key::new(self.prefix.clone(), self.slot, self.generation + 1)
    }

    pub fn copied_id(&self) -> Option<u64> {
        self.copied.as_ref().and_then(|write| write.id)
    }

    pub fn note_calls(&mut self, calls: &[Call]) {
        for (action, _) in calls.iter().flat_map(|call| &call.steps) {
            if let Action::Put(value, ..) = action {
                self.value = value.clone();
            }
        }
        for claim in calls.iter().flat_map(|call| &call.steps).flat_map(|(_, claims)| claims) {
            if let Claim::Version(Some(version)) = claim
                && *version > self.versions[1]
            {
                self.versions = [self.versions[1], *version];
            }
        }
    }

    /// A version that the key has, or had.
    pub fn draw_version(&self, rng: &mut Rng) -> u64 {
        self.versions[usize::from(rng.chance(0.8))]
    }
}

/// The result of a turn.
#[derive(Default)]
pub(super) struct Turn {
    /// Each with the slot of its key. Refused requests are left out.
    pub calls: Vec<(usize, Call)>,
    /// The order of a command on both keys that found exactly one of them.
    pub either: Option<(usize, usize)>,
    /// Whether the answers leave open what the node took the commands for. Then the keys are given up.
    pub is_confused: bool,
    /// The slot of the key that got a write with an id of its own.
    pub new_id: Option<usize>,
}

/// The end of a request.
pub(super) enum End<T> {
    Done(T),
    Refused,
    Unknown,
    /// The answer is none that this request can have.
    Wrong,
}

/// A request that has ended.
pub(super) struct Ended {
    pub asked: Duration,
    pub answered: Duration,
    /// Request and answer.
    pub words: String,
}

/// The client for programs in Rust.
pub(super) struct Program {
    pub client: Arc<client::Client<Platform>>,
    /// Whether it sends its writes with ids, and retries them.
    pub has_retries: bool,
    /// When it was used last.
    pub used: Duration,
}

/// A connection to each node, which asks one of them in a round.
pub(super) struct Lane<G: Cluster> {
    pub client: Client<G>,
    pub rng: Rng,
    pub program: Option<Program>,
    /// The node of this turn.
    pub node: usize,
    /// The slot of the key that this turn prefers.
    hot: usize,
    /// This lane's number, and how many requests it has made.
    order: (usize, usize),
    pub turn: Turn,
}

impl<G: Cluster> Lane<G> {
    pub fn new(client: Client<G>, number: usize, rng: Rng) -> Self {
        Lane { client, rng, program: None, node: 0, hot: 0, order: (number, 0), turn: Turn::default() }
    }

    pub async fn take_turn(&mut self, keys: &Keys, hot: usize) -> Turn {
        self.hot = hot;
        // Connections that are used again keep state that new ones lack.
        if self.rng.chance(0.5) {
            self.node = self.rng.below(self.client.cluster.knobs().nodes as u64) as usize;
        }
        let latency = self.client.cluster.knobs().latency_max();
        self.client.cluster.sleep(self.rng.duration(Duration::ZERO, latency * 3)).await;
        match self.rng.below(20) {
            0..12 => Box::pin(self.speak_redis(keys)).await,
            12..18 => Box::pin(self.speak_http(keys)).await,
            _ => Box::pin(self.run_program(keys)).await,
        }
        std::mem::take(&mut self.turn)
    }

    pub fn draw_slot(&mut self) -> usize {
        if self.rng.chance(0.7) { self.hot } else { self.rng.below(COMMAND_KEYS as u64) as usize }
    }

    /// A text that no other write has, and that is no number. Some are no UTF-8.
    pub fn draw_text(&mut self) -> Bytes {
        let tail = pick(&mut self.rng, &[&b""[..], b"", b"", b"\xfe\0", b"\r\n\t\"\\", "\u{20ac}".as_bytes()]);
        [self.client.new_value(0).as_bytes(), tail].concat().into()
    }

    /// A text or a number; seldom an empty value, or the greatest integer.
    pub fn draw_value(&mut self) -> Bytes {
        match self.rng.below(20) {
            0 => Bytes::new(),
            1 => i64::MAX.to_string().into(),
            2..9 => (self.rng.below(2000) as i64 - 1000).to_string().into(),
            _ => self.draw_text(),
        }
    }

    /// A TTL that ends within a few rounds, or days. It is a multiple of `unit`.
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

    pub fn now(&self) -> Duration {
        self.client.cluster.now()
    }

    /// Counts a request, and judges its end as far as no key is needed for that. The claims of its answer if it was
    /// done, `None` inside if it may have been.
    pub fn conclude<T>(&mut self, ended: &Ended, end: End<T>) -> Option<Option<T>> {
        self.order.1 += 1;
        let (observed, outcome, claims) = match end {
            End::Done(claims) => (Observed::Done(None), "done", Some(Some(claims))),
            End::Refused => (Observed::Refused, "refused", None),
            End::Unknown => (Observed::Unknown, "unknown", Some(None)),
            End::Wrong => {
                let message = format!("node{}: {}", self.node, ended.words);
                self.client.cluster.record().violation(Invariant::Answer, ended.answered, message);
                self.turn.is_confused = true;
                return None;
            }
        };
        self.client.count(&observed);
        self.client.cluster.record().count(&format!("commands {outcome}"), 1);
        self.client.demand_done(ended.asked, self.node, &observed, || ended.words.clone());
        claims
    }

    /// Writes down the effect of the last request on the key in `slot`. It has no claims if its outcome is unknown.
    pub fn note(
        &mut self,
        slot: usize,
        ended: &Ended,
        guard: Guard,
        actions: Vec<Action>,
        claims: Option<Vec<Vec<Claim>>>,
    ) {
        let answered = claims.is_some().then_some(ended.answered);
        let claims = claims.unwrap_or_default().into_iter().chain(std::iter::repeat_with(Vec::new));
        let (steps, words) = (actions.into_iter().zip(claims).collect(), format!("node{}: {}", self.node, ended.words));
        self.turn.calls.push((slot, Call { steps, guard, asked: ended.asked, answered, order: self.order, words }));
    }

    /// The last request found exactly one of the two keys.
    pub fn note_either(&mut self) {
        self.turn.either.get_or_insert(self.order);
    }

    /// Ends a request with one action on one key.
    pub fn finish(&mut self, slot: usize, ended: &Ended, guard: Guard, action: Action, end: End<Vec<Claim>>) {
        if let Some(claims) = self.conclude(ended, end) {
            self.note(slot, ended, guard, vec![action], claims.map(|claims| vec![claims]));
        }
    }

    /// Ends a read of both keys, with a claim for each key that it covered.
    pub fn finish_listing(&mut self, ended: &Ended, end: End<Vec<(usize, Claim)>>) {
        for (slot, claim) in self.conclude(ended, end).flatten().unwrap_or_default() {
            self.note(slot, ended, Guard::None, vec![Action::Read], Some(vec![vec![claim]]));
        }
    }
}

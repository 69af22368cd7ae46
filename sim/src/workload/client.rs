//! A client of the nodes: the connections that it keeps, and what it writes into the history.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use bytes::Bytes;
use http::Response;
use matrixkv::{
    client::http::{Answer, Connection, RequestError},
    env::{Env, within},
};

use super::resp;
use crate::{
    check::{
        Invariant,
        model::{FastClocks, Timing},
    },
    cluster::Cluster,
    foreign::Program,
    history::{Event, EventType, Function, Value},
    record::{DONE, Excuse, REFUSED, UNKNOWN},
    show,
};

/// How much longer than the request deadline a client waits for an answer.
const PATIENCE: Duration = Duration::from_secs(2);

/// How much later than the node's own limit an answer may arrive: the way of request and answer, with a lost piece.
const TRAVEL_MAX: Duration = Duration::from_secs(1);

/// How long the first request of a client waits at most.
pub(super) const FIRST_PAUSE_MAX: Duration = Duration::from_secs(3);

/// How long a client keeps a connection that it does not use: less than the nodes do.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// How long a client waits after an operation that was not done.
pub(super) const BACK_OFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(400));

/// The answer to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Observed {
    /// Done; what was read, if it was a read.
    Done(Option<String>),
    /// It did not happen.
    Refused,
    /// It did not happen, because its condition did not hold.
    Unmet,
    /// It may have happened.
    Unknown,
}

/// An operation to ask for.
pub(super) struct Ask {
    pub f: Function,
    pub key: String,
    pub value: Option<String>,
    /// The value that a cas replaces.
    pub found: Option<Found>,
    /// The lifetime of the key from then on, if it is limited.
    pub lifetime: Option<Duration>,
    /// The id of a write that may arrive several times.
    pub id: Option<String>,
}

/// A value that a client has read.
pub(super) struct Found {
    pub value: Option<String>,
    /// The `ETag` of the value.
    pub tag: Option<String>,
}

/// A client of the cluster.
pub(super) struct Client<G: Cluster> {
    pub cluster: G,
    pub env: G::Env,
    pub number: usize,
    pub process: u64,
    /// Process numbers that are used up.
    processes: u64,
    written: u64,
    /// The clocks of nodes that run ahead.
    pub clocks: FastClocks,
    /// By node, with when each was used last.
    connections: BTreeMap<usize, (Connection, Duration)>,
    /// The same, for the Redis protocol. The lock only lets a task hold `&self` while it waits: streams are not `Sync`.
    redis: Mutex<BTreeMap<usize, Used<G::Env>>>,
    /// When the last request over HTTP had its connection, if it got one.
    pub sent_at: Option<Duration>,
    /// The program that speaks with a store that is not MatrixKV.
    pub program: Option<Program>,
}

/// A connection for the Redis protocol, with when it was used last.
type Used<E> = (resp::Connection<<E as Env>::Stream>, Duration);

impl Ask {
    pub fn new(f: Function, key: String, value: Option<String>) -> Ask {
        Ask { f, key, value, found: None, lifetime: None, id: None }
    }
}

impl<G: Cluster> Client<G> {
    pub fn new(cluster: G, number: usize) -> Self {
        Self::on_machine(cluster.client_env(number), cluster, number)
    }

    /// The `nth` further client on this one's machine, with connections and values of its own. It has no processes.
    pub fn twin(&self, nth: usize) -> Self {
        let twin = Self::on_machine(self.env.clone(), self.cluster.clone(), self.number);
        Client { written: (nth as u64 + 1) * 10_000, clocks: self.clocks.clone(), ..twin }
    }

    fn on_machine(env: G::Env, cluster: G, number: usize) -> Self {
        let process = number as u64;
        let (processes, connections) = (1, BTreeMap::new());
        Client {
            cluster,
            env,
            number,
            process,
            processes,
            written: 0,
            clocks: FastClocks::default(),
            connections,
            redis: Mutex::default(),
            sent_at: None,
            program: None,
        }
    }

    /// A process number that no client has used. All clients count in steps of their number.
    pub fn new_process(&mut self) -> u64 {
        self.processes += 1;
        self.number as u64 + (self.processes - 1) * self.cluster.knobs().lanes() as u64
    }

    /// A value that no other write of the run has, of this length or a little longer.
    pub fn new_value(&mut self, length: usize) -> String {
        self.written += 1;
        let mut value = format!("c{}-{}", self.number, self.written);
        value.extend(std::iter::repeat_n('.', length.saturating_sub(value.len())));
        value
    }

    pub fn count(&self, answered: &Observed) {
        let counter = match answered {
            Observed::Done(_) | Observed::Unmet => DONE,
            Observed::Refused => REFUSED,
            Observed::Unknown => UNKNOWN,
        };
        self.cluster.record().count(counter, 1);
    }

    /// V: once the cluster is fully replicated and calm, every request is done.
    pub fn demand_done(&self, asked_at: Duration, node: usize, answered: &Observed, what: impl Fn() -> String) {
        self.demand_done_if(false, asked_at, node, answered, what);
    }

    /// V: the same, and also among faults if the request's shard `is_steady` for its node.
    pub fn demand_done_if(
        &self,
        is_steady: bool,
        asked_at: Duration,
        node: usize,
        answered: &Observed,
        what: impl Fn() -> String,
    ) {
        let (cluster, record) = (&self.cluster, self.cluster.record());
        let is_calm = cluster.is_healed_since(asked_at) && cluster.nodes_up().contains(&node);
        if record.excuse(Excuse::FailedRequest, !is_calm && !is_steady) {
            return;
        }
        let may_refuse = record.excuse(Excuse::Overload, cluster.knobs().is_overloaded_on_purpose());
        let how = match answered {
            Observed::Refused if !may_refuse => "refuses",
            Observed::Unknown => "does not know the outcome of",
            _ => return,
        };
        let state = if is_calm { "the cluster is fully replicated and calm" } else { "no fault concerns the shard" };
        record.violation(Invariant::Converged, cluster.now(), format!("{state}, and node{node} {how} {}", what()));
    }

    /// The last use of the oldest connection to `node`, or now. A fault after that time may have broken it.
    pub fn connected_since(&mut self, node: usize) -> Duration {
        let redis = self.redis.get_mut().expect("it is never locked").get(&node).map(|(_, used)| *used);
        let kept = self.connections.get(&node).map(|(_, used)| *used).into_iter().chain(redis);
        kept.filter(|used| !self.may_be_broken(*used)).min().unwrap_or(self.cluster.now())
    }

    /// V: a node that no fault has harmed answers within `limit`, whatever happens to the others. The answer to a
    /// request has just come, or the client has given up.
    pub fn demand_in_time(&self, node: usize, asked_at: Duration, limit: Duration, what: impl Fn() -> String) {
        let (record, now) = (self.cluster.record(), self.cluster.now());
        let is_late = G::IS_SIMULATED && now - asked_at > limit + TRAVEL_MAX;
        let is_unharmed = self.cluster.nodes_up().contains(&node) && record.observer.is_unharmed(node, asked_at);
        if !record.excuse(Excuse::LateAnswer, !is_unharmed) && is_late {
            let (what, waited, limit) = (what(), show::time(now - asked_at), show::time(limit));
            let message = format!("node{node} has not answered {what} for {waited}, and must within {limit}");
            record.violation(Invariant::Converged, now, message);
        }
    }

    /// The bounds of lifetimes, as of now.
    pub fn timing(&self) -> Timing {
        self.cluster.record().observer.timing(self.clocks.clone())
    }

    /// The same for these keys alone.
    pub fn timing_of(&self, keys: &[&[u8]]) -> Timing {
        self.cluster.record().observer.timing_of(keys, self.clocks.clone())
    }

    /// The connection to `node` for the Redis protocol, if there is one that can be used.
    pub fn take_redis(&mut self, node: usize) -> Option<resp::Connection<<G::Env as Env>::Stream>> {
        let kept = self.redis.get_mut().expect("it is never locked").remove(&node);
        kept.filter(|(_, used)| !self.may_be_broken(*used)).map(|(connection, _)| connection)
    }

    /// Keeps a connection that was used just now.
    pub fn keep_redis(&mut self, node: usize, connection: resp::Connection<<G::Env as Env>::Stream>) {
        self.redis.get_mut().expect("it is never locked").insert(node, (connection, self.cluster.now()));
    }

    pub fn write_down(&self, event_type: EventType, node: usize, ask: &Ask, value: Value) {
        self.cluster.record().event(Event {
            process: self.process,
            event_type,
            f: ask.f,
            key: ask.key.clone(),
            value,
            time: self.cluster.now().as_nanos() as u64,
            node: Some(node as u64),
        });
    }

    /// The answer to this request, or why there is none; `None` where it takes too long. A node closes a connection
    /// over which nothing was asked for a while: then the request has not left, and goes over a new one.
    pub async fn send(
        &mut self,
        node: usize,
        method: &str,
        path: &str,
        header: Option<(&str, &str)>,
        body: &[u8],
    ) -> Option<Result<Answer, RequestError>> {
        Some(self.request(node, method, path, header.as_slice(), body).await?.map(Answer::from))
    }

    /// As [`Self::send`], with any headers, and with all headers of the answer.
    pub async fn request(
        &mut self,
        node: usize,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Option<Result<Response<Bytes>, RequestError>> {
        let used = self.connections.get(&node).map(|(_, used)| *used);
        let is_old = used.is_some_and(|used| self.may_be_broken(used));
        if is_old {
            self.connections.remove(&node);
        }
        match self.try_to_send(node, method, path, headers, body).await {
            Some(Err(RequestError::NotSent(_))) if used.is_some() && !is_old => {
                self.try_to_send(node, method, path, headers, body).await
            }
            answer => answer,
        }
    }

    /// Whether a connection that was last used then may be gone without a word: the node closes it soon, or a fault
    /// that is over has broken it.
    pub fn may_be_broken(&self, used: Duration) -> bool {
        let now = self.cluster.now();
        now - used > IDLE_MAX || self.cluster.is_healed_since(now) && !self.cluster.is_healed_since(used)
    }

    /// The output of `answer`, unless it takes longer than a client waits.
    pub fn in_time<T, A: Future<Output = T>>(&self, answer: A) -> impl Future<Output = Option<T>> + use<G, T, A> {
        let (env, patience) = (self.env.clone(), self.cluster.knobs().request_deadline + PATIENCE);
        async move { within(&env, patience, answer).await }
    }

    /// The same for requests that ask each shard in turn.
    pub async fn in_time_for_all_shards<T>(&self, answer: impl Future<Output = T>) -> Option<T> {
        let shards = self.cluster.record().observer.shards() as u32;
        within(&self.env, self.cluster.knobs().request_deadline + PATIENCE + PATIENCE / 4 * shards, answer).await
    }

    async fn try_to_send(
        &mut self,
        node: usize,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Option<Result<Response<Bytes>, RequestError>> {
        let env = self.env.clone();
        let connection = self.connections.remove(&node).map(|(connection, _)| connection);
        let mut sent_at = None;
        let answer = async {
            let mut connection = match connection {
                Some(connection) => connection,
                None => Connection::open(&env, &self.cluster.client_address(node)).await?,
            };
            sent_at = Some(self.cluster.now());
            let answer = connection.exchange(method, path, headers, body).await?;
            Ok::<_, RequestError>((connection, answer))
        };
        let answered = self.in_time(answer).await;
        self.sent_at = sent_at;
        Some(answered?.map(|(connection, answer)| {
            self.connections.insert(node, (connection, self.cluster.now()));
            answer
        }))
    }
}

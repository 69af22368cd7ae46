//! The one client of the workloads: the connections that it keeps, its requests over HTTP and the Redis protocol, and
//! what it writes into the history.

pub mod asker;
mod etcd;
pub mod export;
pub mod foreign;
mod foreign_reply;
pub mod once;
mod operate;
pub mod range;
pub mod redis;
pub(crate) mod reserved;
pub mod resp;
pub mod scan;
pub mod swap;
mod ttl;

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use bytes::Bytes;
use http::Response;
use matrixkv::{
    client::http::{Answer, Connection, RequestError},
    env::{ByteStream, Platform, within},
};

use crate::{
    check::{
        Invariant,
        model::{FastClocks, Timing},
    },
    cluster::Cluster,
    foreign::Program,
    history::{Event, EventType, Function, Outcome, Value},
    record::{DONE, REFUSED, UNKNOWN},
};

pub use self::ttl::MILLIS_MAX;
pub use crate::plan::fast_clocks;

/// How much longer than the request deadline a client waits for an answer.
const PATIENCE: Duration = Duration::from_secs(2);

/// How long the first request of a client waits at most.
pub const FIRST_PAUSE_MAX: Duration = Duration::from_secs(3);

/// How long a client keeps a connection that it does not use: less than the nodes do.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// How long a client waits after an operation that was not done.
pub const BACK_OFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(400));

/// The answer to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Observed {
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
#[derive(Clone)]
pub struct Ask {
    pub f: Function,
    pub key: String,
    pub value: Option<String>,
    /// The value that a cas replaces.
    pub found: Option<Found>,
    /// The TTL that the write gives the key, if any.
    pub ttl: Option<Duration>,
    /// The id of a write that may arrive several times.
    pub id: Option<String>,
}

/// A value that a client has read.
#[derive(Clone)]
pub struct Found {
    pub value: Option<String>,
    /// The `ETag` of the value.
    pub tag: Option<String>,
}

/// A client of the cluster.
pub struct Client<G: Cluster> {
    pub cluster: G,
    pub env: Platform,
    pub number: usize,
    pub process: u64,
    /// Process numbers that are used up.
    processes: u64,
    written: u64,
    /// The clocks of nodes that run ahead.
    pub clocks: FastClocks,
    /// Whether a node's wall clock may step between a request for its time and a request that uses that time.
    pub has_wall_clock_steps: bool,
    /// By node, with when each was used last.
    connections: BTreeMap<usize, (Connection, Duration)>,
    /// The same, for the Redis protocol. The lock only lets a task hold `&self` while it waits: streams are not `Sync`.
    redis: Mutex<BTreeMap<usize, Used>>,
    /// The program that speaks with a store that is not MatrixKV.
    pub program: Option<Program>,
}

/// A connection for the Redis protocol, with when it was used last.
type Used = (resp::Connection<Box<dyn ByteStream>>, Duration);

impl Observed {
    /// The outcome of a write over HTTP, and the reason if it was not done. 4xx and 503 mean that it did not happen.
    pub fn of_http(answer: Option<&Result<Answer, RequestError>>) -> (Observed, String) {
        let answer = match answer {
            Some(Ok(answer)) => answer,
            Some(Err(error)) => return (Observed::of_error(error), error.to_string()),
            None => return (Observed::Unknown, "no answer in time".into()),
        };
        let observed = match answer.status {
            200 => return (Observed::Done(None), String::new()),
            412 => Observed::Unmet,
            400..500 | 503 => Observed::Refused,
            _ => Observed::Unknown,
        };
        (observed, format!("{} {}", answer.status, String::from_utf8_lossy(&answer.body)))
    }

    /// The outcome of a request without an answer. A request that never left did not happen.
    pub fn of_error(error: &RequestError) -> Observed {
        if matches!(error, RequestError::NotSent(_)) { Observed::Refused } else { Observed::Unknown }
    }

    /// The outcome, as the checkers name it.
    pub fn outcome(&self) -> Outcome {
        match self {
            Observed::Done(_) => Outcome::Done,
            Observed::Refused | Observed::Unmet => Outcome::Failed,
            Observed::Unknown => Outcome::Unknown,
        }
    }

    /// The end of its operation in the history.
    pub fn event_type(&self) -> EventType {
        match self {
            Observed::Done(_) => EventType::Ok,
            Observed::Refused | Observed::Unmet => EventType::Fail,
            Observed::Unknown => EventType::Info,
        }
    }
}

impl Ask {
    pub fn new(f: Function, key: String, value: Option<String>) -> Ask {
        Ask { f, key, value, found: None, ttl: None, id: None }
    }
}

impl<G: Cluster> Client<G> {
    pub fn new(cluster: G, number: usize) -> Self {
        Self::on_machine(cluster.client_env(number), cluster, number)
    }

    /// The `nth` further client on this one's machine, with connections and values of its own. It has no processes.
    pub fn twin(&self, nth: usize) -> Self {
        let twin = Self::on_machine(self.env.clone(), self.cluster.clone(), self.number);
        Client {
            written: (nth as u64 + 1) * 10_000,
            clocks: self.clocks.clone(),
            has_wall_clock_steps: self.has_wall_clock_steps,
            ..twin
        }
    }

    fn on_machine(env: Platform, cluster: G, number: usize) -> Self {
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
            has_wall_clock_steps: false,
            connections,
            redis: Mutex::default(),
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

    /// As [`Self::count`], and also for `function`, so that one which never works is noticed.
    pub fn count_call(&self, function: &str, answered: &Observed) {
        self.count(answered);
        self.cluster.record().count_call(function, matches!(answered, Observed::Done(_) | Observed::Unmet));
    }

    /// The calm cluster of a trial does every request.
    pub fn demand_done(&self, asked_at: Duration, node: usize, answered: &Observed, what: impl Fn() -> String) {
        let (cluster, record) = (&self.cluster, self.cluster.record());
        let how = match answered {
            Observed::Refused => "refuses",
            Observed::Unknown => "does not know the outcome of",
            Observed::Done(_) | Observed::Unmet => return,
        };
        if record.observer.model().is_calm_since(asked_at) && cluster.nodes_up().contains(&node) {
            let message = format!("the cluster is fully replicated and calm, and node{node} {how} {}", what());
            record.violation(Invariant::Converged, cluster.now(), message);
        }
    }

    /// The bounds of TTLs, as of now.
    pub fn timing(&self) -> Timing {
        self.cluster.record().observer.model().timing(self.clocks.clone())
    }

    /// The same for these keys alone.
    pub fn timing_of(&self, keys: &[&[u8]]) -> Timing {
        self.cluster.record().observer.model().timing_of(keys, self.clocks.clone())
    }

    /// The connection to `node` for the Redis protocol, if there is one that can be used.
    pub fn take_redis(&mut self, node: usize) -> Option<resp::Connection<Box<dyn ByteStream>>> {
        let kept = self.redis.get_mut().expect("it is never locked").remove(&node);
        kept.filter(|(_, used)| !self.may_be_broken(*used)).map(|(connection, _)| connection)
    }

    /// Keeps a connection that was used just now.
    pub fn keep_redis(&mut self, node: usize, connection: resp::Connection<Box<dyn ByteStream>>) {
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
        let shards = self.cluster.record().observer.model().shards.count() as u32;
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
        let answer = async {
            let mut connection = match connection {
                Some(connection) => connection,
                None => Connection::open(&env, &self.cluster.client_address(node)).await?,
            };
            let answer = connection.exchange(method, path, headers, body).await?;
            Ok::<_, RequestError>((connection, answer))
        };
        let answered = self.in_time(answer).await;
        Some(answered?.map(|(connection, answer)| {
            self.connections.insert(node, (connection, self.cluster.now()));
            answer
        }))
    }
}

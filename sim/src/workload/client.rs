//! A client of the nodes: the connections that it keeps, and what it writes into the history.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::{
    client::http::{Answer, Connection, RequestError},
    env::{Env, within},
};

use super::resp;
use crate::{
    check::Invariant,
    cluster::Cluster,
    foreign::Program,
    history::{Event, EventType, Function, Value},
    record::{DONE, REFUSED, UNKNOWN},
};

/// How much longer than the request deadline a client waits for an answer.
const PATIENCE: Duration = Duration::from_secs(2);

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
    /// Whether the clocks of all nodes run right.
    pub are_clocks_right: bool,
    /// By node, with when each was used last.
    connections: BTreeMap<usize, (Connection, Duration)>,
    /// The same, for the Redis protocol.
    pub redis: BTreeMap<usize, Used<G::Env>>,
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
        let env = cluster.client_env(number);
        let process = number as u64;
        let (processes, connections) = (1, BTreeMap::new());
        Client {
            cluster,
            env,
            number,
            process,
            processes,
            written: 0,
            are_clocks_right: true,
            connections,
            redis: BTreeMap::new(),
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
        let is_due = self.cluster.record().observer.is_calm_since(asked_at) && self.cluster.nodes_up().contains(&node);
        if !matches!(answered, Observed::Done(_) | Observed::Unmet) && is_due {
            let how = if *answered == Observed::Refused { "refuses" } else { "does not know the outcome of" };
            let message = format!("the cluster is fully replicated and calm, and node{node} {how} {}", what());
            self.cluster.record().violation(Invariant::Converged, self.cluster.now(), message);
        }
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
        let used = self.connections.get(&node).map(|(_, used)| *used);
        let is_old = used.is_some_and(|used| self.may_be_broken(used));
        if is_old {
            self.connections.remove(&node);
        }
        match self.try_to_send(node, method, path, header, body).await {
            Some(Err(RequestError::NotSent(_))) if used.is_some() && !is_old => {
                self.try_to_send(node, method, path, header, body).await
            }
            answer => answer,
        }
    }

    /// Whether a connection that was last used then may be gone without a word: the node closes it soon, or a fault
    /// that is over has broken it.
    pub fn may_be_broken(&self, used: Duration) -> bool {
        let now = self.cluster.now();
        let observer = &self.cluster.record().observer;
        now - used > IDLE_MAX || observer.is_calm_since(now) && !observer.is_calm_since(used)
    }

    /// The output of `answer`, unless it takes longer than a client waits.
    pub fn in_time<T, A: Future<Output = T>>(&self, answer: A) -> impl Future<Output = Option<T>> + use<G, T, A> {
        let (env, patience) = (self.env.clone(), self.cluster.knobs().request_deadline + PATIENCE);
        async move { within(&env, patience, answer).await }
    }

    async fn try_to_send(
        &mut self,
        node: usize,
        method: &str,
        path: &str,
        header: Option<(&str, &str)>,
        body: &[u8],
    ) -> Option<Result<Answer, RequestError>> {
        let env = self.env.clone();
        let connection = self.connections.remove(&node).map(|(connection, _)| connection);
        let answer = async {
            let mut connection = match connection {
                Some(connection) => connection,
                None => Connection::open(&env, &self.cluster.client_address(node)).await?,
            };
            let answer = connection.request_with(method, path, header, body).await?;
            Ok::<_, RequestError>((connection, answer))
        };
        let answered = self.in_time(answer).await?;
        Some(answered.map(|(connection, answer)| {
            self.connections.insert(node, (connection, self.cluster.now()));
            answer
        }))
    }
}

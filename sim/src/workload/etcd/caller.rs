//! One etcd client and its connections. Each call is sent once, to a random node, and is recorded in the history.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use matrixkv::{
    env::{Platform, within},
    etcd_layer::{
        Code, Message, Spawner, Status,
        client::{Connection, RequestSender, ResponseReceiver},
        proto::{
            AuthenticateRequest, AuthenticateResponse, DeleteRangeResponse, PutResponse, RangeRequest, RangeResponse,
            RequestOp, ResponseOp, TxnRequest, TxnResponse,
        },
    },
    types::Rng,
};

use super::{
    Etcd,
    history::{Call, Shared, revision_of},
};
use crate::{
    cluster::login,
    knobs::{etcd_address, millis, seeded_rng},
    world::World,
};

const SHORT_TIMEOUT: Duration = Duration::from_millis(700);
const NARROW_WINDOW: u32 = 8 << 10;

pub struct Caller {
    pub world: World,
    pub history: Shared,
    pub env: Platform,
    pub rng: Rng,
    pub name: String,
    /// The node of the last call.
    pub node: usize,
    /// Whether all calls go to that node.
    pub is_pinned: bool,
    /// Name and token, in a cluster with users.
    pub login: (&'static str, &'static str),
    /// The fraction of calls with a short timeout, so that a paused node does not hold the client up.
    short_timeout_chance: f64,
    /// The flow control window in bytes, if it is smaller than usual.
    window: Option<u32>,
    connections: BTreeMap<usize, Connection>,
}

impl Caller {
    /// Creates a client. Must be called on the watcher's machine.
    pub fn new(world: &World, history: &Shared, name: String) -> Caller {
        let (env, rng) = (world.watcher_env(), seeded_rng(world.knobs().seed, &format!("etcd {name}")));
        let (world, history, login, connections) =
            (world.clone(), history.clone(), (login::NAME, login::TOKEN), BTreeMap::new());
        Caller {
            world,
            history,
            env,
            rng,
            name,
            node: 0,
            is_pinned: false,
            login,
            short_timeout_chance: 0.5,
            window: None,
            connections,
        }
    }

    /// Makes the client wait for each call until the nodes' own deadline has passed.
    pub fn with_long_timeout(self) -> Caller {
        Caller { short_timeout_chance: 0.0, ..self }
    }

    /// Shrinks the flow control window, so that nodes notice at once when the client stops reading.
    pub fn narrow(self) -> Caller {
        Caller { window: Some(NARROW_WINDOW), ..self }
    }

    /// Returns another client that is pinned to the node of the last call, and shares the connection to it.
    pub fn on_same_connection(&self, name: String) -> Caller {
        let (node, window, connections) = (self.node, self.window, self.connections.clone());
        let other = Caller::new(&self.world, &self.history, name).with_long_timeout();
        Caller { node, is_pinned: true, window, connections, ..other }
    }

    /// Restores the usual flow control window for later calls.
    pub fn widen(&mut self) {
        if self.window.take().is_some() {
            self.connections.clear();
        }
    }

    /// Pauses between two calls.
    pub async fn think(&mut self, at_most: Duration) {
        self.world.think(self.rng.duration(millis(1), at_most)).await;
        // Always let time advance: in a flood clients have no think time, and a node that is down refuses at once.
        self.world.sleep_until(self.world.now() + millis(1)).await;
    }

    /// Calls a method such as `KV/Compact`.
    pub async fn call<R: Message + Default>(&mut self, method: &str, request: &impl Message) -> Result<R, Status> {
        let connection = self.connect().await?;
        self.finish(connection.call(method, request)).await
    }

    /// Starts a streaming call, and waits for its first response.
    pub async fn stream<R: Message + Default>(
        &mut self,
        method: &str,
        first: &impl Message,
    ) -> Result<(R, RequestSender, ResponseReceiver), Status> {
        let connection = self.connect().await?;
        let begin = async {
            let (requests, mut responses) = connection.stream(method, first).await?;
            let response = responses.next().await?.ok_or(Status::new(Code::UNKNOWN, "the stream has no response"))?;
            Ok((response, requests, responses))
        };
        self.finish(begin).await
    }

    /// Makes a server-streaming call, and returns its first response.
    pub async fn first_response<R: Message + Default>(
        &mut self,
        method: &str,
        request: &impl Message,
    ) -> Result<R, Status> {
        let connection = self.connect().await?;
        let first = async {
            let mut responses = connection.call_server_streaming(method, request).await?;
            responses.next().await?.ok_or(Status::new(Code::UNKNOWN, "the stream has no response"))
        };
        self.finish(first).await
    }

    pub async fn range(&mut self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let (revision, newest) = (request.revision, self.history.lock().newest);
        let outcome = self.op(RequestOp { request_range: Some(request), ..RequestOp::default() }).await;
        // A long read of the newest revision also fails as compacted if a compaction overtakes it.
        let revision = if revision == 0 { newest } else { revision };
        if outcome == Err(Status::COMPACTED) {
            self.history.lock().called_compacted.push((revision, self.world.now()));
        }
        Ok(outcome?.responses.pop().and_then(|op| op.response_range).expect("it is the response to a range"))
    }

    /// Sends `op` through the gRPC method for its kind, and records the call in the history.
    pub async fn op(&mut self, op: RequestOp) -> Result<TxnResponse, Status> {
        let sent = self.world.now();
        let (newest, compacted) = {
            let history = self.history.lock();
            (history.newest, history.compacted)
        };
        let outcome = self.send(&op).await;
        let request =
            op.request_txn.clone().unwrap_or_else(|| TxnRequest { success: vec![op], ..TxnRequest::default() });
        let mut history = self.history.lock();
        if let Ok(response) = &outcome {
            history.observe(revision_of(&response.header));
        }
        history.calls.push(Call { sent, newest, compacted, request, outcome: outcome.clone() });
        outcome
    }

    async fn send(&mut self, op: &RequestOp) -> Result<TxnResponse, Status> {
        let mut only = ResponseOp::default();
        let header = if let Some(request) = &op.request_range {
            only.response_range.insert(self.call::<RangeResponse>("KV/Range", request).await?).header.clone()
        } else if let Some(request) = &op.request_put {
            only.response_put.insert(self.call::<PutResponse>("KV/Put", request).await?).header.clone()
        } else if let Some(request) = &op.request_delete_range {
            let response: DeleteRangeResponse = self.call("KV/DeleteRange", request).await?;
            only.response_delete_range.insert(response).header.clone()
        } else {
            return self.call("KV/Txn", op.request_txn.as_ref().expect("an operation has one member")).await;
        };
        Ok(TxnResponse { header, succeeded: true, responses: vec![only] })
    }

    /// Returns a connection to a random node, or to the pinned one. An error means that no request was sent.
    pub async fn connect(&mut self) -> Result<Connection, Status> {
        let node = self.rng.below(self.world.knobs().nodes as u64) as usize;
        self.connect_to(if self.is_pinned { self.node } else { node }).await
    }

    /// Returns a connection to `node`, reusing an open one if possible.
    pub async fn connect_to(&mut self, node: usize) -> Result<Connection, Status> {
        self.node = node;
        if let Some(open) = self.connections.get(&self.node).filter(|open| !open.is_closed()) {
            return Ok(open.clone());
        }
        let (env, address) = (self.env.clone(), etcd_address(&self.world.http_address(self.node)));
        let (has_users, (name, token), window) = (self.world.knobs().has_users, self.login, self.window);
        let open = async {
            let socket = env.connect(&address).await.map_err(Status::unavailable)?;
            let spawning = env.clone();
            let spawner = Spawner(Arc::new(move |task| spawning.spawn("etcd client", task)));
            let mut connection = Connection::open_with_flow_window(Box::new(socket), &address, spawner, window).await?;
            if has_users {
                // This fails until the node knows the user, so no call can reach the keyspace of a cluster without
                // users.
                let login = AuthenticateRequest { name: name.into(), password: token.into() };
                let response: AuthenticateResponse = connection.call("Auth/Authenticate", &login).await?;
                connection.token = Some(response.token.try_into().map_err(Status::invalid)?);
            }
            Ok::<_, Status>(connection)
        };
        let opened = within(&env, SHORT_TIMEOUT, open).await.unwrap_or(Err(Status::TIMED_OUT));
        let connection = opened.map_err(Status::unavailable)?;
        self.connections.insert(self.node, connection.clone());
        Ok(connection)
    }

    pub async fn finish<R>(&mut self, call: impl Future<Output = Result<R, Status>>) -> Result<R, Status> {
        let long = self.world.knobs().request_deadline + SHORT_TIMEOUT;
        let timeout = if self.rng.chance(self.short_timeout_chance) { SHORT_TIMEOUT } else { long };
        let outcome = within(&self.env, timeout, call).await;
        let outcome = outcome.unwrap_or_else(|| Err(Status::new(Code::UNKNOWN, "no answer in time")));
        if let Err(status) = &outcome {
            self.note_failure(status);
        }
        outcome
    }

    /// Checks the status of a failed call. All requests are valid, so only certain errors are allowed.
    pub fn note_failure(&mut self, status: &Status) {
        if status.code == Code::UNKNOWN {
            // Drop the connection, because the machine at the other end may have lost power.
            self.connections.remove(&self.node);
        }
        let is_transient = [Code::UNKNOWN, Code::UNAVAILABLE, Code::RESOURCE_EXHAUSTED].contains(&status.code);
        let is_racing = self.world.knobs().get::<Etcd>().races_reservation;
        let is_kept_out = is_racing && status.message.contains("the cluster has such a key");
        if !is_transient
            && !is_kept_out
            && ![Status::COMPACTED, Status::LEASE_NOT_FOUND, Status::KEY_NOT_FOUND].contains(status)
        {
            self.note_invalid(format!("{status:?}"));
        }
    }

    /// Records that the node of the last call gave a response that is never valid.
    pub fn note_invalid(&self, response: String) {
        let (node, now) = (self.node, crate::show::time(self.world.now()));
        let why = format!("node{node} answers {} at {now}: {response}", self.name);
        self.history.lock().invalid_response.get_or_insert(why);
    }
}

//! Request-response calls to other nodes, over a network that may lose messages.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::{Either, select};
use matrixkv_base::{
    buggify::buggify,
    probe::probe,
    types::CallId,
    wire::{Body, Request, Response},
};
use matrixkv_env::{Channel, LinkFailure, Platform, ReplyPath, SentWriteRequests, Transport};
use tokio::sync::{mpsc, oneshot};

/// Why a call got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallError {
    /// The request never left this node, so it had no effect.
    NotSent,
    /// The request was sent but no response arrived, so it may have taken effect.
    NoResponse,
}

/// A call from this node to itself, which bypasses the network.
pub struct LocalCall {
    /// The request to handle.
    pub request: Request,
    /// The channel for the response. If it is dropped unused, the caller sees an unknown outcome.
    pub reply: oneshot::Sender<Response>,
}

type ResponseSender = oneshot::Sender<Result<Response, CallError>>;

type LocalCallCondition = Box<dyn Fn() -> bool + Send + Sync>;

/// A call that is waiting for its response.
struct PendingCall {
    channel: Channel,
    address: String,
    is_write: bool,
    response_sender: ResponseSender,
}

impl PendingCall {
    fn goes_to(&self, channel: Channel, address: &str) -> bool {
        self.channel == channel && self.address == address
    }
}

#[derive(Default)]
struct PendingCalls {
    calls: BTreeMap<CallId, PendingCall>,
}

/// Sends requests to other nodes and matches the responses to them. Cheap to clone.
#[derive(Clone)]
pub struct RpcClient {
    pub(super) env: Platform,
    network: Transport,
    own_address: String,
    local_call_sender: mpsc::Sender<LocalCall>,
    /// Decides whether a call to Prophet is delivered within this process, through `local_call_sender`, instead of over
    /// the network.
    should_call_prophet_locally: Arc<OnceLock<LocalCallCondition>>,
    pending_calls: Arc<Mutex<PendingCalls>>,
    next_call_id: Arc<AtomicU64>,
    /// The typical round-trip time to the most distant peer, in microseconds.
    farthest_peer_round_trip_micros: Arc<AtomicU64>,
}

/// Cancels a pending call on drop, and withdraws its request if that is still queued on this node. Otherwise a
/// connection that recovers much later would deliver the request after newer ones from the same caller.
struct PendingCallGuard<'a> {
    rpc: &'a RpcClient,
    channel: Channel,
    address: &'a str,
    call: CallId,
}

impl PendingCallGuard<'_> {
    /// Cancels the call if it is still pending. Returns `NotSent` if its request could be withdrawn, and `NoResponse`
    /// otherwise.
    fn cancel(&self) -> CallError {
        let was_waiting = self.rpc.lock().calls.remove(&self.call).is_some();
        if was_waiting && self.rpc.network.withdraw(self.channel, self.address, self.call) {
            probe!(Routing, "a request is withdrawn before it has left its node");
            return CallError::NotSent;
        }
        CallError::NoResponse
    }
}

impl Drop for PendingCallGuard<'_> {
    fn drop(&mut self) {
        self.cancel();
    }
}

impl RpcClient {
    /// Creates an RPC client. Calls to `own_address`, this node's client address, go to `local_call_sender` instead of
    /// the network.
    pub fn new(
        env: Platform,
        network: Transport,
        own_address: String,
        local_call_sender: mpsc::Sender<LocalCall>,
    ) -> RpcClient {
        let pending_calls = Arc::default();
        let next_call_id = Arc::new(AtomicU64::new(1));
        let (local_prophet_condition, farthest_peer_round_trip_micros) = Default::default();
        RpcClient {
            env,
            network,
            own_address,
            local_call_sender,
            should_call_prophet_locally: local_prophet_condition,
            pending_calls,
            next_call_id,
            farthest_peer_round_trip_micros,
        }
    }

    /// Routes calls for Prophet to this node's own member, bypassing the network, whenever `condition` returns true.
    pub(crate) fn call_prophet_locally_while(&self, condition: impl Fn() -> bool + Send + Sync + 'static) {
        assert!(self.should_call_prophet_locally.set(Box::new(condition)).is_ok(), "the condition is set once");
    }

    fn is_local(&self, channel: Channel, address: &str) -> bool {
        match channel {
            Channel::Client => self.is_own_address(address),
            Channel::Prophet => self.should_call_prophet_locally.get().is_some_and(|condition| condition()),
            _ => false,
        }
    }

    /// Returns this node's client address.
    pub fn own_address(&self) -> &str {
        &self.own_address
    }

    /// Returns whether `address` is this node's client address.
    pub fn is_own_address(&self, address: &str) -> bool {
        address == self.own_address
    }

    /// Sends `request` to the node at `address`, and waits up to `timeout` for the response.
    pub async fn call(
        &self,
        channel: Channel,
        address: &str,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, CallError> {
        buggify!(Routing, "call-refused", return Err(CallError::NotSent));
        buggify!(Routing, "call-postponed", |pause| return Err(
            self.inject_call_after_timeout(pause, channel, address, request)
        ));
        let response = self.call_until(channel, address, request, async { self.env.sleep(timeout).await }).await;
        buggify!(Routing, "call-answer-lost", return Err(CallError::NoResponse));
        buggify!(Routing, "call-answer-late", response);
        response
    }

    /// Makes a call like [`Self::call`], but times out when `cancel` resolves.
    pub(super) async fn call_until(
        &self,
        channel: Channel,
        address: &str,
        request: Request,
        cancel: impl Future<Output = ()>,
    ) -> Result<Response, CallError> {
        buggify!(Relay, "rpc-refused", return Err(CallError::NotSent));
        buggify!(Retries, "rpc-postponed", |pause| return Err(
            self.inject_call_after_timeout(pause, channel, address, request)
        ));
        let cancel = pin!(cancel);
        if self.is_local(channel, address) {
            let (reply, receiver) = oneshot::channel();
            self.local_call_sender.try_send(LocalCall { request, reply }).map_err(|_| CallError::NotSent)?;
            return match select(receiver, cancel).await {
                Either::Left((Ok(response), _)) => Ok(response),
                _ => Err(CallError::NoResponse),
            };
        }
        let allowed = self.network.allow_list();
        // Check the final destination too, because a relay without an allow-list would forward to any address.
        let is_target_denied =
            matches!(&request, Request::Forward(forward) if !allowed.allows(&forward.destination_address));
        if !allowed.allows(address) || is_target_denied {
            return Err(CallError::NotSent);
        }
        let call = CallId(self.next_call_id.fetch_add(1, Ordering::Relaxed));
        let (response_sender, receiver) = oneshot::channel();
        let pending_call =
            PendingCall { channel, address: address.to_owned(), is_write: request.is_write(), response_sender };
        self.lock().calls.insert(call, pending_call);
        let guard = PendingCallGuard { rpc: self, channel, address, call };
        self.network.send(channel, address, Body::Request { call, request });
        match select(receiver, cancel).await {
            Either::Left((Ok(result), _)) => result,
            _ => Err(guard.cancel()),
        }
    }

    /// Extends `timeout`, which assumes nearby nodes, by two round trips to the most distant peer.
    pub fn add_round_trip_margin(&self, timeout: Duration) -> Duration {
        timeout + 2 * Duration::from_micros(self.farthest_peer_round_trip_micros.load(Ordering::Relaxed))
    }

    /// Sets the typical round-trip time to the most distant peer, by which timeouts are extended.
    pub(super) fn set_farthest_peer_round_trip(&self, time: Duration) {
        self.farthest_peer_round_trip_micros.store(time.as_micros() as u64, Ordering::Relaxed);
    }

    /// Returns the addresses that this node cannot reach, each with the cause.
    pub fn link_failures(&self) -> Vec<LinkFailure> {
        self.network.link_failures()
    }

    /// Returns the number of calls on `channel` that are waiting for a response.
    pub fn pending_call_count(&self, channel: Channel) -> usize {
        self.lock().calls.values().filter(|pending| pending.channel == channel).count()
    }

    /// Completes `call` with `response`. The response is ignored unless it came over the request's connection, because
    /// other nodes could guess the call id.
    pub fn on_response(&self, via: &ReplyPath, call: CallId, response: Response) {
        let ReplyPath::OutboundConnection { channel, address } = via else { return };
        let is_same_connection = self.lock().calls.get(&call).is_some_and(|pending| pending.goes_to(*channel, address));
        if is_same_connection {
            self.finish(call, Ok(response));
        }
    }

    /// Fails `call` with [`CallError::NotSent`], because the network could not send its request.
    pub fn on_send_failed(&self, call: CallId) {
        self.finish(call, Err(CallError::NotSent));
    }

    /// Fails the pending calls to `address` after their connection broke. A pending write that is not in `writes`, the
    /// writes sent over that connection, is left alone: it was issued after the break, and must not get an unknown
    /// outcome.
    pub fn on_connection_lost(&self, channel: Channel, address: &str, writes: &SentWriteRequests) {
        for call in self.pending_calls_to(channel, address) {
            let is_write = self.lock().calls.get(&call).is_some_and(|pending| pending.is_write);
            if !is_write || writes.may_contain(call) {
                self.finish(call, Err(CallError::NoResponse));
            }
        }
    }

    /// Fails the calls that are still waiting for a connection to `address`, so that their callers can retry through a
    /// relay.
    pub(super) fn withdraw_unsent_calls(&self, channel: Channel, address: &str) {
        let calls = self.pending_calls_to(channel, address).into_iter();
        calls.filter(|call| self.network.withdraw(channel, address, *call)).for_each(|call| self.on_send_failed(call));
    }

    /// Returns why no connection to `address` can be opened, if the network has recorded a failure.
    pub(super) fn why_unreachable(&self, channel: Channel, address: &str) -> Option<String> {
        let mut failures = self.network.link_failures().into_iter();
        failures.find(|failure| failure.channel == channel && failure.address == address).map(|failure| failure.reason)
    }

    fn pending_calls_to(&self, channel: Channel, address: &str) -> Vec<CallId> {
        let pending = self.lock();
        pending.calls.iter().filter(|(_, waiting)| waiting.goes_to(channel, address)).map(|(call, _)| *call).collect()
    }

    fn finish(&self, call: CallId, result: Result<Response, CallError>) {
        let found = self.lock().calls.remove(&call);
        if let Some(PendingCall { response_sender, .. }) = found {
            // The caller may have stopped waiting.
            let _ = response_sender.send(result);
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, PendingCalls> {
        self.pending_calls.lock().expect("lock poisoned")
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::{join, join3};
    use matrixkv_base::{
        types::{DataDirVersion, Epoch, Incarnation, NodeToken, ShardId},
        wire::{DataRequest, Op},
    };
    use matrixkv_env::{Identity, NetworkLimits, NetworkSetup, SharedNodeIdentity, real::RealEnv};

    use super::*;

    async fn rpc() -> RpcClient {
        let identity = Identity { node: NodeToken(1), incarnation: Incarnation(1), ..Identity::default() };
        let limits = NetworkLimits {
            queue_messages_max: 10,
            queue_bytes_max: 1000,
            frame_bytes_max: 1000,
            queued_events_max: 10,
            connections_max: 1,
        };
        let env = RealEnv::new().into_platform();
        let setup = NetworkSetup { identity: SharedNodeIdentity::new(identity), listen_addresses: Vec::new(), limits };
        let (network, _) = Transport::start(env.clone(), setup).await.unwrap();
        RpcClient::new(env, network, "own:1".into(), mpsc::channel(1).0)
    }

    /// Two writes are pending when a connection breaks. Only the first was sent over it, so only that one gets an
    /// unknown outcome. The second is then reported as not sent.
    #[tokio::test]
    async fn a_broken_connection_leaves_only_its_own_writes_unknown() {
        let rpc = rpc().await;
        let channel = Channel::Client;
        let timeout = Duration::from_secs(10);
        let request = DataRequest::new(ShardId(1), Epoch::FIRST, timeout, Op::set("k".into(), "v".into()));
        let write = || rpc.call(channel, "127.0.0.1:1", Request::Data(request.clone()), timeout);
        let events = async {
            rpc.on_connection_lost(
                channel,
                "127.0.0.1:1",
                &SentWriteRequests { recent_call_ids: [CallId(1)].into(), ..SentWriteRequests::default() },
            );
            rpc.on_send_failed(CallId(2));
        };
        assert_eq!(join3(write(), write(), events).await, (Err(CallError::NoResponse), Err(CallError::NotSent), ()));
    }

    /// An RPC response must be accepted only from the connection on which the request was sent. Otherwise any peer
    /// could forge a response from Prophet or from another store, and some of those responses make a node exit.
    #[tokio::test]
    async fn responses_from_other_connections_are_ignored() {
        let rpc = rpc().await;
        let channel = Channel::Prophet;
        let dialled = |address: &str| ReplyPath::OutboundConnection { channel, address: address.into() };
        let response =
            |batch| Response::DataDirVersion(Some(DataDirVersion { batch_count: batch, ..DataDirVersion::default() }));
        let responses = async {
            for (batch, via) in
                [(1, ReplyPath::InboundConnection(1)), (2, dialled("127.0.0.1:2")), (3, dialled("127.0.0.1:1"))]
            {
                rpc.on_response(&via, CallId(1), response(batch));
            }
        };
        let call = rpc.call(channel, "127.0.0.1:1", Request::GetDataDirVersion, Duration::from_secs(10));
        assert_eq!(join(call, responses).await.0, Ok(response(3)));
    }
}

//! Dispatches network events to the store, to Prophet or to a pending call.

use std::sync::Arc;

use matrixkv_base::{
    log, planted,
    probe::probe,
    types::{CallId, NodeToken, StaleMessageKind, StoreId, TraceEvent},
    wire::{
        Body, ConsistentSnapshotReply, DataReply, DataRequest, JoinReply, ProphetReply, ProphetRequest, Refusal,
        Request, Response, StoreInfo,
    },
};
use matrixkv_core::{prophet, store};
use matrixkv_env::{Channel, EnvelopeSender, Identity, NetworkEvent, ReplyPath};
use tokio::sync::{mpsc, watch};

use super::{
    dedup::{EnvelopeDeduplicator, EnvelopeId},
    fencing::{FencingGate, InboundMessage},
    forward::Forwarder,
    seal::PeerAdmission,
};
use crate::{
    PeerResponse, Service,
    context::Context,
    coordinator::consistent_snapshot::ConsistentSnapshotCoordinator,
    corruption::disk_requests::DiskRequestHandler,
    driver::mailbox::{ProphetMailbox, ReplyTo, StoreMailbox},
    join::{address_change, peer_list::has_other_peers, peers::DialledPeers},
    monitor::{health_report::HealthReporter, sampler},
    router::{DiscoveredMembers, LocalCall},
    store_tasks::{addresses, ranges, transactions, users::ClusterPolicySyncer},
    txn::Transactions,
    watch::{TokenIssuer, Watches},
};

/// The error message for a request from another node, if this node is [sealed](super::seal): it is a single node with
/// users but neither TLS nor a trusted network, so it cannot authenticate other nodes.
const PEERS_REJECTED_MESSAGE: &str = "this single node has users and no TLS, and takes no requests of other nodes without --secret or \
                      security.trusted-networks";

/// Returns whether to accept `body` from a sender that belongs to no cluster yet. Such a node may send only responses,
/// and requests to join or register.
fn is_allowed_without_cluster(body: &Body) -> bool {
    let Body::Request { request, .. } = body else { return matches!(body, Body::Response { .. }) };
    matches!(request, Request::Join(_) | Request::Prophet(ProphetRequest::Register(_)))
}

/// The task that receives all network events and local calls, and passes each to its handler.
pub(crate) struct Dispatcher {
    pub context: Arc<Context>,
    pub store_mailbox: StoreMailbox,
    pub prophet: ProphetMailbox,
    pub dialled_peers: DialledPeers,
    pub disk_requests: DiskRequestHandler,
    pub health_reporter: HealthReporter,
    pub policy_sync: Arc<ClusterPolicySyncer>,
    pub transactions: Arc<Transactions>,
    pub watches: Arc<Watches>,
    pub consistent_snapshots: ConsistentSnapshotCoordinator,
    pub last_inbound_peer_identity: watch::Sender<Option<Identity>>,
    pub fencing_gate: FencingGate,
    pub peer_admission: PeerAdmission,
    /// Detects duplicates of other nodes' requests, so that each request is executed or forwarded only once.
    pub dedup: EnvelopeDeduplicator,
    pub forwarder: Forwarder,
    /// The client protocols, which handle the requests of their counterparts on other nodes.
    pub services: Vec<Arc<dyn Service>>,
    /// Prophet's members and leader according to this node's replica of Prophet.
    pub discovered_members: watch::Receiver<DiscoveredMembers>,
}

impl Dispatcher {
    pub async fn run(mut self, mut events: mpsc::Receiver<NetworkEvent>, mut local: mpsc::Receiver<LocalCall>) {
        loop {
            tokio::select! {
                biased;
                event = events.recv() => match event {
                    Some(event) => self.on_network_event(event),
                    None => return,
                },
                call = local.recv() => match call {
                    Some(call) => self.on_local_call(call),
                    None => return,
                },
            }
            // Both queues are empty, so yield to let other tasks fill them before waiting in `recv`. Otherwise this
            // task would be woken for every single request.
            if events.is_empty() && local.is_empty() {
                self.context.env.yield_now().await;
            }
        }
    }

    fn on_network_event(&mut self, event: NetworkEvent) {
        match event {
            NetworkEvent::Message { channel, sender, via, body } => self.on_message(channel, sender, via, body),
            NetworkEvent::PeerUp { channel, address, peer } => {
                self.dialled_peers.on_connected(self.context.env.now(), channel, address, peer.node);
            }
            NetworkEvent::PeerLost { channel, address, writes } => {
                self.dialled_peers.on_disconnected(channel, &address);
                self.context.router.rpc().on_connection_lost(channel, &address, &writes);
                self.report_disconnect_to_store(channel, &address, store::Input::StoreUnreachable);
            }
            NetworkEvent::PeerGone { channel, address } => {
                self.report_disconnect_to_store(channel, &address, store::Input::StoreExited);
            }
            NetworkEvent::DroppedBeforeSending { body: Body::Request { call, .. }, .. } => {
                self.context.router.rpc().on_send_failed(call)
            }
            NetworkEvent::DroppedBeforeSending { .. } => {}
            NetworkEvent::RequestsNotAccepted { calls } => {
                calls.into_iter().for_each(|call| self.context.router.rpc().on_send_failed(call))
            }
            NetworkEvent::ContactedByCluster { peer } => drop(self.last_inbound_peer_identity.send_replace(Some(peer))),
            NetworkEvent::ConnectionRejected { peer, address, channels, reason } => {
                let name = peer.and_then(|peer| self.name_of(peer.node));
                log::warn!(name, ?peer, address, reason, "a connection was refused");
                // A refused connection from another cluster may mean that this node should have joined that cluster,
                // but bootstrapped its own by mistake. Inspect that cluster's next connection: if it treats this node
                // as a Prophet member, the node may exit. Skip the inspection if the `peers` setting lists other hosts.
                // Such a node reports that it is not ready instead, and keeps running so that its keys can be backed
                // up.
                let may_exit = channels == [Channel::Member] && !has_other_peers(&self.context.config);
                if let Some(peer) = peer.filter(|_| may_exit && self.may_be_bootstrapped_by_mistake()) {
                    self.context.network.inspect_next_foreign_connection(peer.cluster);
                }
            }
            NetworkEvent::RaftMessageFromOtherCluster { peer } => {
                self.prophet.send(prophet::Input::MessageFromForeignCluster(peer.cluster));
            }
        }
    }

    /// Reports a lost raft connection or an exited peer to the local store, once for each store at `address`.
    fn report_disconnect_to_store(&self, channel: Channel, address: &str, input: impl Fn(StoreId) -> store::Input) {
        if channel == Channel::Raft {
            for store in self.stores_at(address) {
                self.store_mailbox.send(input(store));
            }
        }
    }

    /// Returns the stores at `raft_address`. There can be several, because a node that lost its data directory gets a
    /// new store at the same address.
    fn stores_at(&self, raft_address: &str) -> Vec<StoreId> {
        let address_book = self.context.address_book();
        address_book.stores.values().filter(|store| store.raft_address == raft_address).map(|store| store.id).collect()
    }

    /// Returns the name of `node` for log messages, if it has a store in the address book.
    fn name_of(&self, node: NodeToken) -> Option<String> {
        let address_book = self.context.address_book();
        address_book.stores.values().find(|store| store.node == node).map(StoreInfo::full_name)
    }

    /// Returns whether this cluster is small enough that it could have been bootstrapped by mistake next to another
    /// one. Only then does the node inspect a connection from another cluster for evidence of that mistake. Prophet
    /// makes the actual decision.
    fn may_be_bootstrapped_by_mistake(&self) -> bool {
        self.context.address_book().stores.len() < prophet::ESTABLISHED_CLUSTER_STORES_MIN
    }

    fn on_message(&mut self, channel: Channel, sender: EnvelopeSender, via: ReplyPath, body: Body) {
        // A sender without a cluster id could belong to any cluster. One of our own nodes may send requests before it
        // has registered, and is told to retry.
        if sender.identity.cluster.is_none() && !is_allowed_without_cluster(&body) {
            return self.refuse(&via, body, "the requesting node is in no cluster yet: it may only join and register");
        }
        // A sealed node (a single node with users but no TLS) never calls itself over the network, so this sender is an
        // impostor. Reject it before the fencing check, where the impostor could make this node exit by declaring it
        // stale.
        if sender.identity.node == self.peer_admission.own_node_token
            && matches!(via, ReplyPath::InboundConnection(_))
            && self.peer_admission.is_closed_to_other_nodes()
        {
            return self.refuse(&via, body, PEERS_REJECTED_MESSAGE);
        }
        // Reject requests that need deduplication if the sending node has not registered a store yet. Deduplication
        // tracks a limited number of senders, and unregistered nodes could otherwise crowd out the real stores.
        let needs_dedup = || {
            matches!(
                body,
                Body::Request {
                    request: Request::Data(_)
                        | Request::Forward(_)
                        | Request::ConsistentSnapshot(..)
                        | Request::AcquireSharedSnapshot(_)
                        | Request::ReleaseSharedSnapshot(_)
                        | Request::Etcd(_),
                    ..
                }
            )
        };
        if sender.identity.store.is_none() && needs_dedup() {
            return self.refuse(&via, body, "the requesting node has no store yet");
        }
        if !body.is_valid() {
            let node = sender.identity.node;
            log::warn!(name = self.name_of(node), peer = %node, ?channel, "a malformed message is refused");
            return self.refuse(&via, body, "the request is malformed");
        }
        if self.fencing_gate.accepts_on_fast_path(&sender, &body) {
            return self.deliver(channel, sender, via, body);
        }
        for InboundMessage { channel, sender, reply_path: via, body } in
            self.fencing_gate.admit(InboundMessage { channel, sender, reply_path: via, body })
        {
            self.deliver(channel, sender, via, body);
        }
    }

    /// Routes a message that has passed fencing (the check for stale or removed senders) to its handler.
    fn deliver(&mut self, channel: Channel, sender: EnvelopeSender, via: ReplyPath, body: Body) {
        // A sealed node (a single node with users but no TLS) rejects messages from other nodes. Do that only after the
        // fencing check, which must still be able to tell a removed store to exit.
        if !is_allowed_without_cluster(&body) && self.peer_admission.is_closed_to_other_nodes() {
            return self.refuse(&via, body, PEERS_REJECTED_MESSAGE);
        }
        address_change::allow_addresses_in_message(self.context.network.allow_list(), &sender.identity, &via, &body);
        match (channel, body) {
            // A full inbox drops raft messages, which raft retransmits.
            (Channel::Raft | Channel::Bulk, Body::Raft(message)) => {
                self.store_mailbox.send(store::Input::Raft(message));
            }
            (Channel::Raft, Body::RaftBatch(messages)) => {
                self.store_mailbox.send(store::Input::RaftBatch(messages));
            }
            (Channel::Member, Body::MemberRaft { from, message }) => {
                let cluster = sender.identity.cluster;
                self.prophet.send(prophet::Input::Raft { cluster, from, message });
            }
            (Channel::Member, Body::MemberAnnouncement { from, is_forwarded }) => {
                self.prophet.send(prophet::Input::AddressAnnouncement { from, is_forwarded });
            }
            (Channel::Member, Body::MemberRemoved(id)) => {
                self.prophet.send(prophet::Input::MemberRemovedNotice(id));
            }
            (Channel::Member, Body::MemberReplaced(id)) => {
                self.prophet.send(prophet::Input::MemberReplacedNotice(id));
            }
            (_, Body::Response { call, response }) => {
                let is_misdirected = is_about_its_sender(&response)
                    && self.context.address_book().is_in_place_of_another(sender.identity.node, &via);
                let response = if is_misdirected { Response::NoResponse } else { response };
                self.context.router.rpc().on_response(&via, call, response);
            }
            (channel, Body::Request { call, request }) => self.on_request(channel, sender, via, call, request),
            (Channel::Bulk, Body::SnapshotChunk(chunk)) => {
                self.store_mailbox.send(store::Input::SnapshotChunk(chunk));
            }
            (Channel::Raft, Body::ChunkAck(ack)) => {
                self.store_mailbox.send(store::Input::SnapshotChunkAck(ack));
            }
            (Channel::Raft | Channel::Bulk, Body::ReplicaRemoved(removal)) => {
                self.store_mailbox.send(store::Input::RemovedByPeer(removal));
            }
            (Channel::Raft | Channel::Bulk, Body::StoreAlive { excluded_shards }) => {
                addresses::request_addresses_if_unknown(&self.context, sender.identity, &via);
                self.store_mailbox.send(store::Input::StoreAlive {
                    store: sender.identity.store,
                    without: excluded_shards,
                    wall_clock: None,
                });
            }
            (Channel::Raft, Body::AliveWithWallClock { excluded_shards, unix_millis }) => {
                addresses::request_addresses_if_unknown(&self.context, sender.identity, &via);
                let wall_clock = Some(unix_millis);
                self.store_mailbox.send(store::Input::StoreAlive {
                    store: sender.identity.store,
                    without: excluded_shards,
                    wall_clock,
                });
            }
            (Channel::Raft, Body::DiskFullness(fullness)) => {
                self.store_mailbox.send(store::Input::PeerDiskFullness(sender.identity.store, fullness));
            }
            (Channel::Raft, Body::RequestAddresses) => addresses::send_own_addresses(&self.context, &via),
            (Channel::Member | Channel::Prophet, Body::RequestAddresses) => {
                address_change::inherit_allow_list(&self.context, &via, self.discovered_members.clone());
            }
            (Channel::Raft, Body::StoreAddresses(store)) => {
                addresses::on_peer_addresses(&self.context, sender.identity, *store)
            }
            (Channel::Raft, Body::LeadershipChecks(confirmations)) => {
                self.store_mailbox
                    .send(store::Input::LeadershipConfirmations { store: sender.identity.store, confirmations });
            }
            (channel, _) => {
                log::warn!(?channel, "a message of an unexpected type for this channel")
            }
        }
    }

    /// Rejects a message. Most requests get an error response, so that their sender does not wait for a timeout.
    fn refuse(&self, via: &ReplyPath, body: Body, reason: &str) {
        let Body::Request { call, request } = body else { return };
        let response = match request {
            Request::Data(_) => Response::Data(DataReply::Refused(Refusal::unavailable(reason.into()))),
            Request::Routes => Response::Routes { routes: Vec::new(), stores: Vec::new() },
            Request::Prophet(_) | Request::RelayedProphet { .. } => {
                Response::Prophet(ProphetReply::RetryLater(reason.into()))
            }
            Request::Forward(_) | Request::Etcd(_) => Response::NotForwarded,
            Request::PollWatchedKeys(_) => Response::WatchUpdates(Err(reason.into())),
            Request::AcquireSharedSnapshot(_) => Response::SharedSnapshot(Err(reason.into())),
            Request::Join(_) => Response::Join(JoinReply::RetryLater(reason.into())),
            // Only nodes of this cluster may send these requests, so drop them without a response.
            Request::GetDataDirVersion
            | Request::RecordDataDirVersion
            | Request::GetRestoreState(_)
            | Request::HealthReport
            | Request::Ping
            | Request::RecoveryInventory
            | Request::ClientRequestCounters
            | Request::TopUsage
            | Request::RequestCountsByShard
            | Request::WallClock
            | Request::Telemetry(_)
            | Request::KnowsWatchTokenIssuer(_)
            | Request::HasPolicyVersion(_)
            | Request::ResolveScanCursor(_)
            | Request::IsTxnActive(_)
            | Request::LongHeldLocks
            | Request::Disk(_)
            | Request::ReleaseSharedSnapshot(_)
            | Request::ConsistentSnapshot(..) => {
                return;
            }
        };
        self.context.network.reply(via, Body::Response { call, response });
    }

    /// Returns the response of the client protocol that `request` belongs to, if this node runs that protocol.
    fn ask_protocol_services(&self, request: &Request) -> Option<PeerResponse> {
        self.services.iter().find_map(|service| service.clone().handle_peer_request(request))
    }

    /// Passes a request from another node to the service that handles it, such as the etcd layer, and sends that
    /// service's response back to the node.
    fn dispatch_to_protocol_service(&self, via: ReplyPath, call: CallId, request: &Request) {
        let network = self.context.network.clone();
        let reply = move |response| network.reply(&via, Body::Response { call, response });
        match self.ask_protocol_services(request) {
            Some(PeerResponse::Ready(response)) => reply(response),
            Some(PeerResponse::Pending(response)) => {
                self.context.env.spawn("request of another node's protocol", async move { reply(response.await) });
            }
            None => reply(Response::NotForwarded),
        }
    }

    fn on_request(&mut self, channel: Channel, sender: EnvelopeSender, via: ReplyPath, call: CallId, request: Request) {
        let reply_to = ReplyTo::Remote(via.clone(), call);
        if matches!(request, Request::Join(_) | Request::Prophet(ProphetRequest::Register(_))) {
            address_change::propagate_allow_list(&self.context, &via);
        }
        match (channel, request) {
            (Channel::Client, Request::Data(request)) => {
                if self.is_new_envelope(&sender) {
                    return self.queue_in_store(reply_to, request);
                }
                probe!(Retries, !request.op.is_read(), "the network delivers a write twice");
                // The network has delivered this request before, so drop it without a response. A rejection would claim
                // that the request had no effect, although its first delivery may have been proposed.
                self.context
                    .env
                    .observe(&TraceEvent::StaleMessage { shard: request.shard, kind: StaleMessageKind::Duplicate });
            }
            (Channel::Client, Request::Forward(forward)) => {
                // Drop duplicates here instead of relaying them. Relaying wraps the request in a new envelope, so the
                // destination could not tell a duplicate from a new request.
                if self.is_new_envelope(&sender) {
                    self.forwarder.forward(sender.identity.node, via, call, *forward);
                }
            }
            (Channel::Client, request @ Request::Etcd(_)) => {
                // Drop the request if the network has delivered it before. Otherwise a duplicated write would be
                // applied a second time, under a new revision.
                if self.is_new_envelope(&sender) {
                    self.dispatch_to_protocol_service(via, call, &request);
                }
            }
            (Channel::Client, Request::Ping) => {
                self.context
                    .network
                    .reply(&via, Body::Response { call, response: self.context.router.ping_response() });
            }
            (Channel::Prophet, Request::Ping) => {
                self.context.network.reply(&via, Body::Response { call, response: Response::Pong });
            }
            // Nothing is left to do. The fencing check has already recorded the version of the sender's data directory,
            // as it does for every ordinary message that it accepts.
            (Channel::Client, Request::RecordDataDirVersion) => {
                self.context.network.reply(&via, Body::Response { call, response: Response::DataDirVersion(None) });
            }
            (Channel::Client | Channel::Member, Request::GetRestoreState(query)) => {
                let reply =
                    self.context.status().lock_restore_state().respond(self.context.identity.get().store, *query);
                self.context.network.reply(&via, Body::Response { call, response: Response::RestoreState(reply) });
            }
            (Channel::Client, Request::Routes) => {
                self.context.network.reply(&via, Body::Response { call, response: self.routes_response() });
            }
            (Channel::Client, Request::PollWatchedKeys(poll)) => {
                ranges::queue_watch_poll(&self.store_mailbox, reply_to, poll)
            }
            (Channel::Client, Request::KnowsWatchTokenIssuer(issuer)) => {
                self.context
                    .network
                    .reply(&via, Body::Response { call, response: self.knows_watch_token_issuer_response(issuer) });
            }
            (Channel::Client, Request::HasPolicyVersion(version)) => {
                let response = Response::HasPolicyVersion(self.policy_sync.is_enforced_or_trigger_fetch(version));
                self.context.network.reply(&via, Body::Response { call, response });
            }
            (Channel::Client, Request::Disk(request)) => self.disk_requests.handle_request(reply_to, request),
            (Channel::Client, Request::HealthReport) => self.health_reporter.handle_request(reply_to),
            (Channel::Client, Request::RecoveryInventory) => {
                self.context.network.reply(&via, Body::Response { call, response: self.inventory_response() });
            }
            (Channel::Client, Request::ClientRequestCounters) => {
                self.context
                    .network
                    .reply(&via, Body::Response { call, response: self.health_reporter.request_counters_response() });
            }
            (Channel::Client, Request::WallClock) => {
                self.context.network.reply(&via, Body::Response { call, response: self.wall_clock_response() });
            }
            (Channel::Client, Request::TopUsage) => {
                self.context
                    .network
                    .reply(&via, Body::Response { call, response: self.health_reporter.top_load_sources() });
            }
            (Channel::Client, Request::RequestCountsByShard) => {
                self.context
                    .network
                    .reply(&via, Body::Response { call, response: self.health_reporter.shard_load_response() });
            }
            (Channel::Client, Request::Telemetry(cursor)) => {
                self.context
                    .network
                    .reply(&via, Body::Response { call, response: sampler::telemetry_page(&self.context, &cursor) });
            }
            (Channel::Client, Request::IsTxnActive(id)) => {
                let response = Response::IsTxnActive(self.transactions.is_coordinating(id));
                self.context.network.reply(&via, Body::Response { call, response });
            }
            (Channel::Client, request @ Request::ResolveScanCursor(_)) => {
                self.dispatch_to_protocol_service(via, call, &request)
            }
            (Channel::Client, Request::LongHeldLocks) => {
                let response = Response::LongHeldLocks(self.transactions.local_long_held_locks());
                self.context.network.reply(&via, Body::Response { call, response });
            }
            (Channel::Client, Request::ConsistentSnapshot(snapshot, step)) => {
                // Ignore a duplicate delivery of this request. If the requests that pause and resume writes were
                // executed again, the store would retake its part of the consistent snapshot at a later point in time
                // than the other stores.
                if self.is_new_envelope(&sender) {
                    transactions::submit_consistent_snapshot_step(
                        &self.context,
                        &self.store_mailbox,
                        reply_to,
                        snapshot,
                        step,
                    );
                }
            }
            (Channel::Client, Request::AcquireSharedSnapshot(needed)) => {
                // Ignore a duplicate of this request. It would register a second reader of the consistent snapshot that
                // scans share, and nobody would ever release that reader.
                if self.is_new_envelope(&sender) {
                    let context = self.context.clone();
                    let snapshots = self.consistent_snapshots.clone();
                    self.context.env.spawn("share a cut", async move {
                        let shared = snapshots.await_next_local_shared_snapshot(needed).await;
                        let response = Response::SharedSnapshot(shared.map_err(|error| error.to_string()));
                        context.network.reply(&via, Body::Response { call, response });
                    });
                }
            }
            (Channel::Client, Request::ReleaseSharedSnapshot(snapshot)) => {
                // Ignore a duplicate of the release request. It would decrement the shared snapshot's reader count
                // twice, and so release the snapshot while another reader still uses it.
                if self.is_new_envelope(&sender) {
                    self.consistent_snapshots.release_shared_snapshot(snapshot);
                    self.context.network.reply(
                        &via,
                        Body::Response {
                            call,
                            response: Response::ConsistentSnapshot(ConsistentSnapshotReply::NotFound),
                        },
                    );
                }
            }
            (Channel::Prophet, Request::Prophet(request)) => {
                if !self.is_repeated_command(&sender, &request) {
                    self.queue_in_prophet(reply_to, sender.identity.node, request);
                }
            }
            (Channel::Prophet, Request::RelayedProphet { node, request }) => {
                if !self.is_repeated_command(&sender, &request) {
                    self.queue_in_prophet(reply_to, node, request);
                }
            }
            (Channel::Member, Request::Join(request)) => {
                let ticket = prophet::ReplyTicket(self.prophet.issue_reply_ticket(reply_to));
                if !self.prophet.send(prophet::Input::Join { ticket, request }) {
                    let reply =
                        Response::Join(JoinReply::RetryLater("Prophet has not started on this node yet".into()));
                    self.prophet.respond(ticket.0, reply);
                }
            }
            (channel, request) => {
                log::warn!(?channel, ?request, "a request of an unexpected type for this channel")
            }
        }
    }

    /// Returns whether the envelope described by `sender` arrives for the first time, and records it as seen.
    fn is_new_envelope(&mut self, sender: &EnvelopeSender) -> bool {
        let Identity { node, incarnation, .. } = sender.identity;
        let envelope_id = EnvelopeId { node, incarnation, seq: sender.seq };
        planted!(ProposeDuplicate, {
            self.dedup.is_new(envelope_id);
            return true;
        });
        self.dedup.is_new(envelope_id)
    }

    /// Returns whether `request` is a duplicate delivery of an admin command. Prophet would reject the duplicate, and
    /// that rejection could overtake the real response. Senders without a store are not tracked, since their number is
    /// unbounded.
    fn is_repeated_command(&mut self, sender: &EnvelopeSender, request: &ProphetRequest) -> bool {
        planted!(ProposeCommandTwice, return false);
        request.changes_cluster() && !sender.identity.store.is_none() && !self.is_new_envelope(sender)
    }

    fn queue_in_prophet(&self, reply_to: ReplyTo, node: NodeToken, request: ProphetRequest) {
        let ticket = prophet::ReplyTicket(self.prophet.issue_reply_ticket(reply_to));
        if !self.prophet.send(prophet::Input::Request { ticket, node, request }) {
            let reply = Response::Prophet(ProphetReply::NotLeader(None));
            self.prophet.respond(ticket.0, reply);
        }
    }

    fn queue_in_store(&self, reply_to: ReplyTo, request: DataRequest) {
        let ticket = store::Ticket(self.store_mailbox.issue_reply_ticket(reply_to));
        let input = store::Input::Request { ticket, arrived: self.context.env.now(), request };
        if !self.store_mailbox.send(input) {
            let refusal = if self.store_mailbox.was_opened() {
                Refusal::inbox_full()
            } else {
                Refusal::unavailable("the store is not registered with Prophet yet".into())
            };
            self.store_mailbox.respond(ticket.0, Response::Data(DataReply::Refused(refusal)));
        }
    }

    fn routes_response(&self) -> Response {
        let (routes, stores) = self.context.router.routes_and_stores();
        Response::Routes { routes, stores }
    }

    fn knows_watch_token_issuer_response(&self, issuer: u64) -> Response {
        Response::KnowsWatchTokenIssuer(self.watches.knows_issuer(TokenIssuer(issuer)))
    }

    fn wall_clock_response(&self) -> Response {
        Response::WallClock(self.context.identity.get().store, self.context.env.unix_time().as_millis() as u64)
    }

    fn inventory_response(&self) -> Response {
        Response::Inventory(Box::new(self.context.router.node_inventory(self.policy_sync.policy())))
    }

    fn on_local_call(&mut self, LocalCall { request, reply }: LocalCall) {
        match request {
            Request::Data(request) => self.queue_in_store(ReplyTo::Local(reply), request),
            Request::PollWatchedKeys(poll) => {
                ranges::queue_watch_poll(&self.store_mailbox, ReplyTo::Local(reply), poll)
            }
            Request::KnowsWatchTokenIssuer(issuer) => drop(reply.send(self.knows_watch_token_issuer_response(issuer))),
            Request::HasPolicyVersion(version) => {
                drop(reply.send(Response::HasPolicyVersion(self.policy_sync.is_enforced_or_trigger_fetch(version))))
            }
            Request::Routes => drop(reply.send(self.routes_response())),
            Request::Disk(request) => self.disk_requests.handle_request(ReplyTo::Local(reply), request),
            Request::HealthReport => self.health_reporter.handle_request(ReplyTo::Local(reply)),
            Request::Prophet(request) => {
                self.queue_in_prophet(ReplyTo::Local(reply), self.peer_admission.own_node_token, request)
            }
            Request::RelayedProphet { node, request } => self.queue_in_prophet(ReplyTo::Local(reply), node, request),
            Request::Join(_) => unreachable!("requests to join go to the peer addresses of members"),
            // This node can end up pinging itself: it relays a ping to a host name, and that name wrongly resolves to
            // this node.
            Request::Ping => drop(reply.send(self.context.router.ping_response())),
            Request::Forward(_) => unreachable!("a node never relays a request through itself"),
            Request::Etcd(_)
            | Request::GetRestoreState(_)
            | Request::AcquireSharedSnapshot(_)
            | Request::ReleaseSharedSnapshot(_) => drop(reply.send(Response::NotForwarded)),
            Request::RecoveryInventory => drop(reply.send(self.inventory_response())),
            Request::ClientRequestCounters => drop(reply.send(self.health_reporter.request_counters_response())),
            Request::WallClock => drop(reply.send(self.wall_clock_response())),
            Request::TopUsage => drop(reply.send(self.health_reporter.top_load_sources())),
            Request::RequestCountsByShard => drop(reply.send(self.health_reporter.shard_load_response())),
            Request::Telemetry(cursor) => drop(reply.send(sampler::telemetry_page(&self.context, &cursor))),
            Request::IsTxnActive(id) => drop(reply.send(Response::IsTxnActive(self.transactions.is_coordinating(id)))),
            Request::ResolveScanCursor(_) => {
                if let Some(PeerResponse::Ready(response)) = self.ask_protocol_services(&request) {
                    drop(reply.send(response));
                }
            }
            Request::LongHeldLocks => {
                drop(reply.send(Response::LongHeldLocks(self.transactions.local_long_held_locks())))
            }
            Request::ConsistentSnapshot(snapshot, step) => transactions::submit_consistent_snapshot_step(
                &self.context,
                &self.store_mailbox,
                ReplyTo::Local(reply),
                snapshot,
                step,
            ),
            Request::GetDataDirVersion | Request::RecordDataDirVersion => {
                drop(reply.send(Response::DataDirVersion(None)))
            }
        }
    }
}

/// Returns whether `response` describes the node that sent it, but does not name that node. Its caller could not tell
/// if another node had responded, and would for example count one node's word for two.
fn is_about_its_sender(response: &Response) -> bool {
    matches!(response, Response::Disk(_) | Response::HasPolicyVersion(_) | Response::ConsistentSnapshot(_))
}

//! Node startup and graceful shutdown: starts the node's tasks in order, and stops them.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::{BoxFuture, join, join_all};
use matrixkv_base::{
    config::Config,
    log, planted,
    probe::probe,
    types::{TraceEvent, User},
};
use matrixkv_core::{prophet, store};
use matrixkv_env::{
    Channel, ListenAddress, NetworkLimits, NetworkSetup, Platform, SharedNodeIdentity, SignalSender, Transport, within,
};
use tokio::sync::{Mutex as AsyncMutex, mpsc, oneshot, watch};

use super::{
    NodeError, NodeHandles, NodeOptions, Protocol, Service, StopSignal, accept_delay,
    context::Context,
    corruption::{
        disk_requests::DiskRequestHandler,
        disk_state::DiskState,
        keeper::{self, DataDirLifecycleDriver},
    },
    data::{
        address_book::SavedAddressBook,
        corruption_files::MarkerAndQuarantineFiles,
        data_dir::{DataDir, ProphetMembership, SharedDataDir},
        fencing_errors,
    },
    discovery::DiscoveryHandler,
    driver::mailbox::{Mailbox, ProphetMailbox, StoreMailbox},
    inbound::{
        dedup::EnvelopeDeduplicator, dispatch::Dispatcher, fencing::FencingGate, forward::Forwarder,
        seal::PeerAdmission,
    },
    join::{
        address_change, forming, peer_list, peers::DialledPeers, prophet::ProphetTask, restore, setup_checks,
        stale_copy,
    },
    monitor::{
        health_report::{self, HealthReporter},
        isolation, rejoin, sampler,
    },
    store_tasks::{
        heartbeat::HeartbeatClient,
        store::{StoreTask, run_store},
        users::ClusterPolicySyncer,
    },
};
use crate::{
    access::AccessControl,
    gateway::{ClientServices, Gateway},
    metrics::Metrics,
    port::{self, Port, PortContext, PortType},
    router::{DiscoveredMembers, ProphetClient, Router, RpcClient},
    watch::TokenIssuer,
};

/// The capacity of the queue for requests that this node sends to itself.
const LOCAL_CALL_QUEUE_LEN: usize = 16_384;
/// The timeout for transferring leaderships during shutdown.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for finishing in-flight client requests during shutdown.
const DRAIN_TIMEOUT: Duration = port::SHUTDOWN_GRACE.saturating_add(Duration::from_secs(1));
/// The shutdown timeout for sending the last responses to other nodes, and for those nodes to close their connections.
const PEER_DISCONNECT_TIMEOUT: Duration = Duration::from_secs(6);
/// The interval at which a starting node is checked for readiness.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval at which a stopping node retries and checks its leadership transfers.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The client protocols of a node.
type Protocols = &'static [&'static dyn Protocol];

/// Runs a node that serves `protocols`, until `stop` is raised or a fatal error occurs.
///
/// The future is boxed, since the whole node would otherwise be compiled again in each crate that awaits it.
#[inline(never)]
pub fn run(
    env: Platform,
    options: NodeOptions,
    protocols: Protocols,
    stop: StopSignal,
) -> BoxFuture<'static, Result<(), NodeError>> {
    Box::pin(run_node(env, options, protocols, stop))
}

async fn run_node(
    env: Platform,
    options: NodeOptions,
    protocols: Protocols,
    stop: StopSignal,
) -> Result<(), NodeError> {
    let config = options.config.clone();
    run_until_exit(env, options, protocols, stop)
        .await
        .map_err(|error| fencing_errors::add_bootstrap_warning(&config, error))
}

async fn run_until_exit(
    env: Platform,
    options: NodeOptions,
    protocols: Protocols,
    stop: StopSignal,
) -> Result<(), NodeError> {
    let (fatal_error_sender, mut failed) = mpsc::channel(16);
    let delay = options.config.shutdown_delay;
    let delayed = SignalSender::new();
    let closing = if delay.is_zero() { stop.clone() } else { delayed.signal() };
    let mut keeper = DataDirLifecycleDriver::new(&env, &options.config);
    let Some(data_dir) = keeper.open(options.newest_supported_version, &stop).await? else { return Ok(()) };
    let mut node = Node::start(env, options, protocols, data_dir, &keeper, closing, fatal_error_sender).await?;
    let context = node.context.clone();
    let disk_state = node.disk_state.clone();
    let (report_failure, failure) = oneshot::channel();
    let (report_end, mut ended) = mpsc::channel(1);
    // The `DataDirLifecycleDriver` gets its own task because its I/O may hang on a stalled disk, and this task must
    // still be able to exit the node.
    let keeper_task = keeper.run(context.clone(), disk_state.clone(), failure);
    context.env.spawn("keep the data folder", async move { drop(report_end.try_send(keeper_task.await)) });
    tokio::select! {
        biased;
        Some(error) = failed.recv() => {
            stale_copy::save_fence_reason(&context, &error).await;
            // Hand the error to the task that decides what to do about corrupt files. That decision takes a while, and
            // the node keeps forwarding requests to other nodes in the meantime.
            let _ = report_failure.send(keeper::corruption_event_from_error(&context, &disk_state, error)?);
            tokio::select! {
                biased;
                Some(error) = ended.recv() => Err(error),
                () = stop.raised() => Ok(()),
            }
        }
        Some(error) = ended.recv() => Err(error),
        () = stop.raised() => {
            node.context.status().begin_shutdown();
            if !delay.is_zero() {
                log::info!(?delay, "stopping after shutdown-delay; /ready fails from now on");
                // Keep serving for `shutdown-delay`, but stop waiting if a fatal error occurs, because a failed node
                // serves no clients anyway.
                within(&node.context.env, delay, failed.recv()).await;
                delayed.raise();
            }
            node.shut_down().await;
            stale_copy::save_peer_data_dir_versions(&context).await;
            Ok(())
        }
    }
}

/// The handles of a started node that are needed to supervise it and shut it down.
struct Node {
    context: Arc<Context>,
    store: StoreMailbox,
    prophet: ProphetMailbox,
    disk_state: Arc<DiskState>,
    /// Receives a message during shutdown, once the client APIs have responded to all requests that were in flight.
    clients_drained: mpsc::Receiver<()>,
    /// Prophet's members and leader, if this node is a member.
    discovered_members: watch::Receiver<DiscoveredMembers>,
    services: Vec<Arc<dyn Service>>,
}

impl Node {
    async fn start(
        env: Platform,
        options: NodeOptions,
        protocols: Protocols,
        mut data_dir: DataDir,
        keeper: &DataDirLifecycleDriver,
        stop: StopSignal,
        fatal_error_sender: mpsc::Sender<NodeError>,
    ) -> Result<Node, NodeError> {
        let NodeOptions { mut config, http_address, newest_supported_version } = options;
        // A node that is a Prophet member stays one until it is explicitly removed, whatever its configuration says.
        // Otherwise removing hosts from the `peers` setting could cost Prophet its quorum.
        config.prophet.prophet_node |= matches!(data_dir.node_record.membership, ProphetMembership::Member(_));
        stale_copy::raise_incarnation_if_configured(&env, &config, &mut data_dir).await?;
        let identity = data_dir.identity();
        log::info!(name = config.prophet.name, identity = ?identity.get(), "starting");
        config.http_address = Some(http_address.clone());
        let ports = open_ports(&env, &config, protocols).await?;
        let (network, events) = Transport::start(env.clone(), network_setup(&config, &identity))
            .await
            .map_err(|e| NodeError::StartupFailed(e.to_string()))?;
        let (local, local_calls) = mpsc::channel(LOCAL_CALL_QUEUE_LEN);
        let rpc = RpcClient::new(env.clone(), network.clone(), config.addr_advertise_client.clone(), local);
        let address_book = Arc::new(Mutex::new(data_dir.address_book.clone()));
        let prophet = ProphetClient::new(
            env.clone(),
            rpc.clone(),
            address_book.clone(),
            identity.clone(),
            discovery_urls(&config),
        );
        let router = Router::new(env.clone(), rpc.clone(), prophet.clone(), address_book.clone(), &config);
        router.node_status().upgrade_hold.initialize(newest_supported_version, config.hold_upgrade);
        let is_forming = data_dir.is_cluster_forming;
        if is_forming {
            if config.waits_for_replicas {
                router.node_status().extend_write_refusal_to_reads(env.now());
            }
            router.node_status().refuse_writes(forming::NOT_JOINED_REASON);
        }
        let own_versions = data_dir.node_record.versions.clone();
        let checks_passed_sender = SignalSender::new();
        let clock = env.clone();
        let is_closed = data_dir.cluster_policy.as_ref().is_some_and(|policy| policy.settings.is_closed);
        let access = AccessControl::new(&config.security, data_dir.known_users(), is_closed);
        let access = Arc::new(access.with_status_and_clock(router.node_status().clone(), move || clock.unix_time()));
        let metrics = Arc::<Metrics>::default();
        let browser_guard = port::CrossSiteRequestGuard::new(&config, Some(access.clone()));
        let services =
            ClientServices::new(router.clone(), &config.limits, access.clone(), metrics.clone(), stop.clone());
        let issuers = services.watches.resume_token_issuers.clone();
        issuers.set_own_incarnations(
            own_versions.iter().map(|own| TokenIssuer::new(data_dir.node_record.node, own.incarnation)).collect(),
        );
        let disk_state = Arc::new(DiskState::new(data_dir.prophet.clone()));
        let fencing = Mutex::new(data_dir.new_fencing(&config));
        let saved_address_book = SavedAddressBook::new(data_dir.address_book.clone());
        let engine = data_dir.engine.clone();
        let policy = data_dir.cluster_policy.clone();
        let data_dir = Arc::new(AsyncMutex::new(data_dir));
        let (store, prophet): (StoreMailbox, ProphetMailbox) =
            (Mailbox::new(network.clone()), Mailbox::new(network.clone()));
        let context = Arc::new(Context {
            env,
            config,
            protocols,
            newest_supported_version,
            identity,
            engine,
            saved_address_book,
            fencing,
            network,
            router,
            metrics,
            fatal_error_sender,
        });
        // Publish the disk report before any task runs, so that no scrub reads a page that the corruption marker file
        // lists as corrupt.
        keeper.update_disk_report(&context, &disk_state);
        if let Some(users) = access.users() {
            context.env.observe(&TraceEvent::UserListApplied { hash: User::hash_all(&users) });
        }
        let policy_sync = ClusterPolicySyncer::new(context.clone(), access.clone(), policy);
        let moved = address_change::restrict_dialling_if_moved(&context, &data_dir).await?;
        sampler::start(&context);
        let (contacting_peer_sender, last_contacting_peer) = watch::channel(None);
        let heartbeat_client = HeartbeatClient {
            context: context.clone(),
            store_mailbox: store.clone(),
            data_dir: data_dir.clone(),
            policy_sync: policy_sync.clone(),
        };
        let (discovery, discovered) = {
            let data_dir = data_dir.lock().await;
            watch::channel(restore::begin_pending_restore(
                &context,
                &data_dir,
                heartbeat_client.initial_store_info(data_dir.node_record.store, data_dir.node_record.version),
            )?)
        };
        let peer_admission = PeerAdmission {
            trusts_peers: context.config.security.trusts_peers(),
            own_node_token: context.identity.get().node,
            access,
            address_book: address_book.clone(),
            discovered_members: discovered.clone(),
        };
        let rpc_admission = peer_admission.clone();
        rpc.call_prophet_locally_while(move || rpc_admission.is_closed_to_other_nodes());
        let env = context.env.clone();
        let limits = context.config.limits.clone();
        let transactions = services.transactions.clone();
        let watches = services.watches.clone();
        let consistent_snapshots = services.snapshots.clone();
        let gateway = Gateway::from_services(env, services, &limits);
        let handles = NodeHandles { gateway: &gateway, config: &context.config, router: &context.router };
        let services: Vec<_> = protocols.iter().map(|protocol| protocol.start(&handles)).collect();
        let peers = DialledPeers::default();
        let startup_checks_passed = checks_passed_sender.signal();
        let disk_requests =
            DiskRequestHandler { context: context.clone(), disk_state: disk_state.clone(), store: store.clone() };
        let health_reporter =
            HealthReporter { context: context.clone(), store: store.clone(), prophet: prophet.clone() };
        let dispatcher = Dispatcher {
            context: context.clone(),
            store_mailbox: store.clone(),
            prophet: prophet.clone(),
            dialled_peers: peers.clone(),
            disk_requests: disk_requests.clone(),
            health_reporter: health_reporter.clone(),
            policy_sync,
            transactions: transactions.clone(),
            watches,
            consistent_snapshots,
            last_inbound_peer_identity: contacting_peer_sender,
            fencing_gate: FencingGate::new(context.clone(), issuers),
            peer_admission,
            dedup: EnvelopeDeduplicator::default(),
            forwarder: Forwarder::new(context.clone()),
            services: services.clone(),
            discovered_members: discovered.clone(),
        };
        context.env.spawn("dispatch", dispatcher.run(events, local_calls));
        let watch = peers.clone().verify_peers_periodically(context.env.clone(), context.network.clone(), address_book);
        context.env.spawn("judge peers", watch);
        let startup_checks = run_startup_checks(
            context.clone(),
            data_dir.clone(),
            peers,
            moved,
            discovered.clone(),
            checks_passed_sender,
        );
        context.spawn("ask whether this is an old copy", startup_checks);
        if context.config.prophet.prophet_node {
            serve_discovery(&context, &discovered, stop.clone()).await?;
            let inbox = prophet.open(&context.config);
            let task = ProphetTask {
                context: context.clone(),
                prophet: prophet.clone(),
                data_dir: data_dir.clone(),
                startup_checks_passed: startup_checks_passed.clone(),
                last_inbound_peer_identity: last_contacting_peer,
                discovery,
                watchdog: context.start_watchdog("Prophet's disk"),
            };
            context.spawn("prophet", task.run(inbox));
        }
        let task = StoreTask {
            heartbeat_client,
            disk_requests,
            health_reporter,
            transactions,
            disk_state: disk_state.clone(),
            corruption_marker: keeper.corruption_marker().cloned(),
            startup_checks_passed: startup_checks_passed.clone(),
        };
        context.spawn("store", run_store(task));
        if is_forming {
            context.spawn("wait for replicas", forming::wait_until_cluster_formed(context.clone()));
        }
        setup_checks::set_warning(&context, "addresses", context.config.address_mistake_warning.as_deref());
        if !context.config.peers.is_empty() {
            context.env.spawn(
                "watch the peers",
                setup_checks::poll_peers_for_misconfiguration(context.clone(), prophet.clone(), startup_checks_passed),
            );
        }
        context.env.spawn("rejoin", rejoin::monitor_until_rejoined(context.clone()));
        context.env.spawn("isolation", isolation::monitor_isolation(context.router.clone()));
        let port_context = PortContext {
            limits,
            status: context.status().clone(),
            metrics: context.metrics.clone(),
            browser_guard,
            stop: stop.clone(),
        };
        let clients_drained = serve_ports(&context, &services, ports, &port_context);
        let scheme = if context.config.security.has_tls() { "https" } else { "http" };
        let console = format!("{scheme}://{}/ui/", context.config.console_address().unwrap_or(http_address));
        context.env.spawn("first ready", log_when_ready(context.env.clone(), context.router.clone(), console));
        Ok(Node { context, store, prophet, disk_state, clients_drained, discovered_members: discovered, services })
    }

    /// Transfers leaderships and finishes in-flight requests. No flush is needed, because every acknowledged write is
    /// already durable.
    async fn shut_down(&mut self) {
        log::info!("stopping");
        probe!(Upgrades, self.store.pending_count() > 0, "a node shuts down gracefully while requests wait");
        let handed_over = async {
            // Ask Prophet and the store to transfer their leaderships away. Do so even if this node leads nothing,
            // because the request also keeps it from accepting new leaderships. Repeat the request, because a leader
            // may find no recently responsive follower, and a transfer may fail.
            loop {
                self.prophet.send(prophet::Input::RetryLeaderTransfer);
                self.store.send(store::Input::RetryLeaderTransfers);
                if !self.can_transfer_prophet_leader() && !self.context.router.has_transferable_leadership().await {
                    break;
                }
                self.context.env.sleep(SHUTDOWN_POLL_INTERVAL).await;
            }
        };
        within(&self.context.env, LEADER_TRANSFER_TIMEOUT, handed_over).await;
        // Hand over the duties of the client protocols, such as assigning the revisions of an etcd keyspace, only now
        // that the shard leaderships have moved. Each duty runs on the node that leads a certain shard, and must follow
        // that leadership.
        let duties_handed_over = join_all(self.services.iter().map(|service| service.hand_over_before_shutdown()));
        within(&self.context.env, DRAIN_TIMEOUT, join(self.clients_drained.recv(), duties_handed_over)).await;
        planted!(CloseConnectionsWithWritesInFlight, return);
        // Close the connections gracefully, because other nodes may not know yet that the leaderships have moved, and
        // still send requests here.
        within(&self.context.env, PEER_DISCONNECT_TIMEOUT, self.context.network.stop_accepting_requests()).await;
    }

    /// Returns whether this node leads Prophet and another voter could take over.
    fn can_transfer_prophet_leader(&self) -> bool {
        let known = self.discovered_members.borrow();
        let has_successor = known.members.iter().any(|member| member.voter && member.id != known.leader);
        has_successor && known.is_led_by(self.context.identity.get().node)
    }
}

/// Runs the startup checks, and raises `startup_checks_passed` once they pass: the node has decided which addresses it
/// may dial, no restore is pending, and no peer has reported that the data directory is a stale copy.
async fn run_startup_checks(
    context: Arc<Context>,
    data_dir: SharedDataDir,
    peers: DialledPeers,
    moved: Option<address_change::PendingAddressChange>,
    discovered: watch::Receiver<DiscoveredMembers>,
    startup_checks_passed: SignalSender,
) -> Result<(), NodeError> {
    let prepared = async {
        if let Some(moved) = moved {
            moved.decide_allowed_peers(&context, &data_dir).await?;
        }
        if context.network.allow_list().is_set() {
            context.spawn("keep the allow-list", address_change::maintain_allow_list(context.clone(), discovered));
        }
        restore::wait_for_pending_restore(&context).await
    };
    if let Err(error) = prepared.await {
        // Leak `startup_checks_passed`, because dropping it would signal the store to start, and the store could then
        // start before the node has exited with this error.
        std::mem::forget(startup_checks_passed);
        return Err(error);
    }
    stale_copy::check_data_dir_with_peers(context, peers, startup_checks_passed).await;
    Ok(())
}

/// Starts the HTTP server at Prophet's client URL, and the health survey that runs while this node leads Prophet.
async fn serve_discovery(
    context: &Arc<Context>,
    discovered: &watch::Receiver<DiscoveredMembers>,
    stop: StopSignal,
) -> Result<(), NodeError> {
    let discovered = discovered.clone();
    context.env.spawn("survey", health_report::export_cluster_health(context.clone(), discovered.clone()));
    let own = context.clone();
    let had_cluster = MarkerAndQuarantineFiles::new(&context.env, &context.config).has_quarantined_files()?;
    let node = context.clone();
    let members = move || address_change::without_old_addresses(&node, discovered.borrow().clone());
    let bootstrap_status = move || peer_list::own_bootstrap_status(&own, had_cluster);
    let handler = DiscoveryHandler { members: Box::new(members), bootstrap_status: Box::new(bootstrap_status) };
    let address = context.config.client_url_bind_address();
    let port = Port::open(&context.env, PortType::Tool, &address)
        .await
        .map_err(|error| NodeError::StartupFailed(error.to_string()))?;
    // Give the discovery port its own `status` and `metrics`. The node's are meant for the client ports, and this port
    // only serves the discovery of Prophet members.
    let port_context = PortContext {
        limits: context.config.limits.clone(),
        status: Arc::default(),
        metrics: Arc::default(),
        browser_guard: port::CrossSiteRequestGuard::new(&context.config, None),
        stop,
    };
    context.env.spawn("discovery", async move { port.serve_routes(&port_context, Arc::new(handler)).await });
    Ok(())
}

/// Waits until the node is ready, then logs the startup time and the URL of the web console.
async fn log_when_ready(env: Platform, router: Router, console: String) {
    let began = env.now();
    let is_in_minority_cluster = || router.node_status().check_peers().is_some_and(|check| check.is_required);
    while !router.is_ready() || router.node_status().why_writes_refused().is_some() || is_in_minority_cluster() {
        env.sleep(READY_POLL_INTERVAL).await;
    }
    log::info!(console, "ready after {:.1?}", env.now().since(began));
}

/// Binds the port of each protocol that has one in `config`.
async fn open_ports(env: &Platform, config: &Config, protocols: Protocols) -> Result<Vec<Option<Port>>, NodeError> {
    let mut ports = Vec::new();
    for protocol in protocols {
        let port = match protocol.port(config) {
            Some((port_type, address)) => Some(Port::open(env, port_type, &address).await),
            None => None,
        };
        ports.push(port.transpose().map_err(|error| NodeError::StartupFailed(error.to_string()))?);
    }
    Ok(ports)
}

/// Starts each service on its port. The returned channel gets a message once the services for clients have responded
/// to their last request.
fn serve_ports(
    context: &Arc<Context>,
    services: &[Arc<dyn Service>],
    ports: Vec<Option<Port>>,
    port_context: &PortContext,
) -> mpsc::Receiver<()> {
    let mut for_clients = Vec::new();
    for (service, port) in services.iter().zip(ports) {
        if service.serves_clients() {
            for_clients.push(service.clone().serve(port, port_context.clone()));
        } else if port.is_some() {
            context.env.spawn("monitoring", service.clone().serve(port, port_context.clone()));
        }
    }
    let (done, drained) = mpsc::channel(1);
    let accepting = accept_delay::wait_until_accepting(context.clone(), port_context.stop.clone());
    context.env.spawn("clients", async move {
        accepting.await;
        join_all(for_clients).await;
        // Report that the client ports have finished. Ignore an error, which only means that the shutdown has timed out
        // and no longer waits for this.
        let _ = done.send(()).await;
    });
    drained
}

/// Returns the client URLs at which to discover Prophet's members. A member uses only its own URL.
fn discovery_urls(config: &Config) -> Vec<String> {
    if config.prophet.prophet_node {
        vec![config.prophet.embed_etcd.advertise_client_urls.clone()]
    } else {
        config.prophet.external_etcd.clone()
    }
}

fn network_setup(config: &Config, identity: &SharedNodeIdentity) -> NetworkSetup {
    let mut listen = vec![
        ListenAddress { address: config.addr_raft.clone(), channels: vec![Channel::Raft, Channel::Bulk] },
        ListenAddress { address: config.addr_client.clone(), channels: vec![Channel::Client] },
    ];
    if config.prophet.prophet_node {
        listen.push(ListenAddress { address: config.prophet.rpc_addr.clone(), channels: vec![Channel::Prophet] });
        listen.push(ListenAddress { address: config.peer_bind_address(), channels: vec![Channel::Member] });
    }
    NetworkSetup { identity: identity.clone(), listen_addresses: listen, limits: NetworkLimits::from(&config.limits) }
}

//! Implements, for one incarnation of a simulated machine, the traits behind a [`Platform`].

use std::{
    cell::RefCell,
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use madsim::{
    runtime::{Handle, NodeHandle},
    task::NodeId,
};
use matrixkv::{
    buggify::buggify,
    env::{
        self, BlockingPool, ByteStream, CpuWorkAmount, DnsCache, Executor, IoFuture, Listener, Network, NetworkEvent,
        Platform, PlatformParts, PortKind, SharedNodeIdentity, Simulator, Task,
    },
    read_trace::{self, ReadTraceEvent},
    types::{Instant, Rng, TraceEvent},
    wire::Body,
};
use tokio::sync::mpsc;

use crate::{Clock, Cpu, KillKind, Net, SimDisk, Trace, WallClock, net, time};

/// Observes a server's trace events, reads and outgoing messages.
pub trait Witness: Send + Sync {
    /// Called for each trace event of the server's state machines.
    fn on_event(&self, event: &TraceEvent);
    /// Called when the server's store acts on rows that it has read.
    fn claim(&self, read: &ReadTraceEvent);
    /// Called when the server hands a message for `address` to its transport.
    fn message(&self, address: &str, body: &Body);
}

thread_local! {
    /// The latest server on each machine. The store reports its reads from code that has no [`Platform`].
    static SERVERS: RefCell<BTreeMap<NodeId, Weak<Host>>> = const { RefCell::new(BTreeMap::new()) };
}

/// Everything needed to start a simulated machine.
///
/// Start the machine from its madsim node. It has power from then on, and its earlier incarnations can no longer use
/// the disk or the network.
pub struct HostSetup {
    /// The machine's number: servers count from 0, and clients from 100.
    pub node: usize,
    /// The machine's disk.
    pub disk: SimDisk,
    /// The network that the machine is on.
    pub net: Net,
}

impl HostSetup {
    /// Starts a client. With its own `wall_clock`, its time can jump without affecting other programs on its machine.
    pub fn start_client(self, wall_clock: Option<WallClock>) -> Platform {
        let mut host = Host::start(self, Cpu::default(), None);
        if let Some(wall_clock) = wall_clock {
            host.wall_clock = wall_clock;
        }
        Arc::new(host).platform()
    }

    /// Starts a server whose work is charged to `cpu`.
    pub fn start_server(self, cpu: Cpu, witness: Arc<dyn Witness>) -> Platform {
        let host = Arc::new(Host::start(self, cpu, Some(witness)));
        SERVERS.with_borrow_mut(|servers| servers.insert(madsim::plugin::node(), Arc::downgrade(&host)));
        read_trace::set_trace_listener(|read| {
            let machine = Handle::try_current().ok().map(|_| madsim::plugin::node());
            let server = SERVERS.with_borrow(|servers| servers.get(&machine?)?.upgrade());
            server.as_deref().and_then(Host::witness).inspect(|witness| witness.claim(&read));
        });
        host.platform()
    }
}

struct Host {
    node: usize,
    disk: SimDisk,
    net: Net,
    dns_cache: DnsCache<Option<usize>>,
    clock: Clock,
    wall_clock: WallClock,
    trace: Trace,
    machine: NodeHandle,
    cpu: Cpu,
    witness: Option<Arc<dyn Witness>>,
}

impl Host {
    fn start(setup: HostSetup, cpu: Cpu, witness: Option<Arc<dyn Witness>>) -> Host {
        let HostSetup { node, disk, net } = setup;
        let trace = net.trace();
        let disk = disk.mount();
        let clock = net.start_host(node);
        let losing = net.clone();
        disk.when_power_is_lost(move || losing.kill_node(node, KillKind::Power));
        let machine = Handle::current().get_node(madsim::plugin::node()).expect("the node that runs this exists");
        let wall_clock = net.wall_clock(node);
        Host { node, disk, net, dns_cache: DnsCache::default(), clock, wall_clock, trace, machine, cpu, witness }
    }

    fn platform(self: Arc<Host>) -> Platform {
        Platform::new(PlatformParts {
            clock: self.clone(),
            executor: self.clone(),
            network: self.clone(),
            disk: Arc::new(self.disk.clone()),
            simulator: Some(self),
        })
    }

    /// Returns the witness, unless the machine has lost power. Its tasks may still run, but must not be observed.
    fn witness(&self) -> Option<&dyn Witness> {
        self.witness.as_deref().filter(|_| self.disk.is_alive())
    }
}

impl env::Clock for Host {
    fn now(&self) -> Instant {
        self.clock.show(time::now().unwrap_or(0))
    }

    fn unix_time(&self) -> Duration {
        self.wall_clock.show(time::now().unwrap_or(0))
    }

    fn sleep(&self, duration: Duration) -> Task {
        let sleep = self.clock.sleep(duration);
        let trace = self.trace.clone();
        let node = self.node;
        Box::pin(async move {
            sleep.await;
            if let Some(now) = time::now() {
                trace.note(now, node, "timer of {} ns rings", [duration.as_nanos() as u64]);
            }
        })
    }
}

impl Executor for Host {
    fn spawn(&self, _name: &'static str, task: Task) {
        self.machine.spawn(task);
    }

    fn run_blocking(&self, pool: BlockingPool, job: Box<dyn FnOnce() + Send>) -> Task {
        match pool {
            BlockingPool::General | BlockingPool::Inline => Box::pin(self.disk.clone().offload(job)),
            BlockingPool::Reads => Box::pin(self.disk.clone().offload_read(job)),
        }
    }

    fn yield_now(&self) -> Task {
        Box::pin(async {
            // Simulated tasks take no time, so other tasks are rarely ready to run unless some time passes.
            buggify!(Commits, "let-others-run");
        })
    }

    fn rng(&self) -> Rng {
        self.net.rng_for(self.node)
    }
}

impl Network for Host {
    fn listen<'a>(&'a self, address: &'a str, _: PortKind) -> IoFuture<'a, Box<dyn Listener>> {
        Box::pin(async move { Ok(Box::new(self.net.listen(self.node, address)?) as _) })
    }

    fn connect<'a>(&'a self, platform: &'a Platform, address: &'a str) -> IoFuture<'a, Box<dyn ByteStream>> {
        Box::pin(async move {
            let Host { node, net, dns_cache, .. } = self;
            let found = match address.rsplit_once(':').filter(|_| *node < net::FIRST_CLIENT) {
                Some((host, _)) => {
                    Some(dns_cache.resolve(platform, host, net.clone().look_up(*node, host.to_owned())).await)
                }
                None => None,
            };
            Ok(Box::new(net.connect(*node, address, found).await?) as _)
        })
    }

    fn is_resolving(&self, address: &str) -> bool {
        self.dns_cache.is_lookup_pending(address)
    }
}

impl Simulator for Host {
    fn observe(&self, event: &TraceEvent) {
        if let Some((now, witness)) = time::now().zip(self.witness()) {
            self.trace.on_event(now, self.node, event);
            witness.on_event(event);
        }
    }

    fn simulate_cpu_work(&self, work: CpuWorkAmount) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // Also charge the time that disk reads have blocked this thread.
            let takes = self.cpu.enqueue(time::now().unwrap_or(0), work) + self.disk.take_read_time();
            if !takes.is_zero() {
                time::pause(takes).await;
            }
        })
    }

    fn on_send(&self, address: &str, body: &Body) {
        if let Some(witness) = self.witness() {
            witness.message(address, body);
        }
    }

    fn intercept(
        &self,
        identity: SharedNodeIdentity,
        events: mpsc::Receiver<NetworkEvent>,
    ) -> mpsc::Receiver<NetworkEvent> {
        let (events, faults) = self.net.intercept(self.node, identity, events);
        self.spawn("faults of envelopes", Box::pin(faults));
        events
    }
}

//! The simulator's world as a node sees it, and the node that runs on it: [`SimEnv`] over madsim's tasks and timers,
//! and over disk, network and byte streams of our own.
//!
//! Invariants:
//! - everything that is drawn here is drawn from the seed, by a generator of its own: removing one fault leaves
//!   the others as they were;
//! - whatever happens goes through the [`Trace`].
//!
//! madsim's network is not used. Its sleep is never shorter than a millisecond, its streams have no bound and no reset
//! in mid-frame, a cut refuses at once, and loss and latency are the same on all links.
//!
//! A package of its own, since the server is compiled once more for this world, which takes longer than the rest of the
//! simulator.

mod bandwidth;
mod cpu;
mod disk;
mod net;
mod network;
pub mod recording;
// The tests of this package need no server, and would compile it a second time.
#[cfg(not(test))]
mod node;
#[cfg(test)]
mod stack;
mod time;
mod trace;

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io,
    pin::Pin,
    sync::{Arc, Weak},
    time::Duration,
};

use madsim::{
    runtime::{Handle, NodeHandle, Runtime},
    task::NodeId,
};
use matrixkv::{
    buggify::buggify,
    env::{CpuWork, DnsCache, Env, NetworkEvent, NetworkSetup, stream_network::StreamNetwork},
    read_trace::{self, ReadTrace},
    types::{Instant, Rng, TraceEvent},
    wire::Body,
};
use tokio::sync::mpsc;
use xxhash_rust::xxh3::Xxh3;

pub use cpu::Cpu;
pub use disk::{Among, DiskCounters, Image, SimDisk, SimFile};
pub use net::{KillKind, NameTrouble, Net, NetCounters, Policy, SimListener, SimStream};
pub use network::TappedNetwork;
#[cfg(not(test))]
pub use node::run_node;
pub use recording::{NodeState, Recording};
pub use time::{Clock, WallClock, now, pause};
pub use trace::Trace;

/// Sees all that one server does.
pub trait Witness: Send + Sync {
    /// Its state machines report `fact`.
    fn fact(&self, fact: &TraceEvent);
    /// Its store makes `claim`.
    fn claim(&self, claim: &ReadTrace);
    /// It hands a message for `address` to its network.
    fn message(&self, address: &str, body: &Body);
}

thread_local! {
    /// The last server on each machine. A claim is made where no Env is at hand.
    static SERVERS: RefCell<BTreeMap<NodeId, Weak<Inner>>> = const { RefCell::new(BTreeMap::new()) };
}

/// The parts of a node's world.
pub struct SimEnvSetup {
    /// The node: servers from 0, clients from 100.
    pub node: usize,
    /// The run's seed.
    pub seed: u64,
    /// The disk of its machine.
    pub disk: SimDisk,
    /// The network that it is on.
    pub net: Net,
    /// The record of the run.
    pub trace: Trace,
}

/// The world of one incarnation of a node. Made on its madsim node, at the start of that incarnation: the machine is
/// powered from then on, and earlier incarnations can use neither disk nor network any more.
#[derive(Clone)]
pub struct SimEnv(Arc<Inner>);

struct Inner {
    node: usize,
    disk: SimDisk,
    net: Net,
    names: DnsCache<Option<usize>>,
    clock: Clock,
    wall_clock: WallClock,
    trace: Trace,
    machine: NodeHandle,
    cpu: Cpu,
    witness: Option<Arc<dyn Witness>>,
}

impl SimEnv {
    /// The world of a client that starts now.
    pub fn new(setup: SimEnvSetup) -> Self {
        Self::start(setup, Cpu::default(), None)
    }

    /// The world of a server that starts now. Its work takes the time of `cpu`.
    pub fn of_server(setup: SimEnvSetup, cpu: Cpu, witness: Arc<dyn Witness>) -> Self {
        let env = Self::start(setup, cpu, Some(witness));
        SERVERS.with_borrow_mut(|servers| servers.insert(madsim::plugin::node(), Arc::downgrade(&env.0)));
        read_trace::set_listener(|claim| {
            let machine = Handle::try_current().ok().map(|_| madsim::plugin::node());
            let server = SERVERS.with_borrow(|servers| servers.get(&machine?)?.upgrade());
            server.as_deref().and_then(Inner::witness).inspect(|witness| witness.claim(&claim));
        });
        env
    }

    /// This new world with a wall clock of its own, which steps without the other programs of its machine.
    #[must_use]
    pub fn with_wall_clock(mut self, wall_clock: WallClock) -> Self {
        Arc::get_mut(&mut self.0).expect("a new world has no clone").wall_clock = wall_clock;
        self
    }

    fn start(setup: SimEnvSetup, cpu: Cpu, witness: Option<Arc<dyn Witness>>) -> Self {
        let SimEnvSetup { node, seed, disk, net, trace } = setup;
        assert_eq!(seed, net.seed(), "one seed decides a world");
        let (disk, clock) = (disk.mount(), net.start_host(node));
        let losing = net.clone();
        disk.when_power_is_lost(move || losing.kill_node(node, KillKind::Power));
        let machine = Handle::current().get_node(madsim::plugin::node()).expect("the node that runs this exists");
        let wall_clock = net.wall_clock(node);
        SimEnv(Arc::new(Inner {
            node,
            disk,
            net,
            names: DnsCache::default(),
            clock,
            wall_clock,
            trace,
            machine,
            cpu,
            witness,
        }))
    }
}

impl Inner {
    /// The run sees nothing of a machine without power.
    fn witness(&self) -> Option<&dyn Witness> {
        self.witness.as_deref().filter(|_| self.disk.is_alive())
    }
}

impl Env for SimEnv {
    type Network = TappedNetwork;
    type Disk = SimDisk;
    type Stream = SimStream;
    type Listener = SimListener;

    const BUGGIFY: bool = true;

    async fn let_others_run(&self) {
        // Simulated tasks take no time, so others are seldom ready unless some time passes.
        buggify!(Self, Commits, "let-others-run");
    }

    async fn compute(&self, work: CpuWork) {
        // A read on this thread has held the work up as well.
        let takes = self.0.cpu.enqueue(time::now().unwrap_or(0), work) + self.disk().take_read_time();
        if !takes.is_zero() {
            time::pause(takes).await;
        }
    }

    fn now(&self) -> Instant {
        self.0.clock.show(time::now().unwrap_or(0))
    }

    fn unix_time(&self) -> Duration {
        self.0.wall_clock.show(time::now().unwrap_or(0))
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send + 'static {
        let (sleep, trace, node) = (self.0.clock.sleep(duration), self.0.trace.clone(), self.0.node);
        async move {
            sleep.await;
            if let Some(now) = time::now() {
                trace.note(now, node, "timer of {} ns rings", [duration.as_nanos() as u64]);
            }
        }
    }

    fn spawn(&self, _name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        // Boxed, since madsim compiles its scheduling again for each type of task.
        let task: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(task);
        self.0.machine.spawn(task);
    }

    fn rng(&self) -> Rng {
        self.0.net.rng_for(self.0.node)
    }

    fn disk(&self) -> &SimDisk {
        &self.0.disk
    }

    async fn listen(&self, address: &str) -> io::Result<SimListener> {
        self.0.net.listen(self.0.node, address)
    }

    async fn connect(&self, address: &str) -> io::Result<SimStream> {
        let Inner { node, net, names, .. } = &*self.0;
        let found = match address.rsplit_once(':').filter(|_| *node < net::FIRST_CLIENT) {
            Some((host, _)) => Some(names.resolve(self, host, net.clone().look_up(*node, host.to_owned())).await),
            None => None,
        };
        net.connect(*node, address, found).await
    }

    fn awaits_name(&self, address: &str) -> bool {
        self.0.names.is_lookup_pending(address)
    }

    async fn network(&self, setup: NetworkSetup) -> io::Result<(TappedNetwork, mpsc::Receiver<NetworkEvent>)> {
        let identity = setup.identity.clone();
        let (network, incoming) = StreamNetwork::start(self.clone(), setup).await?;
        let (events, moving) = self.0.net.intercept(self.0.node, identity, incoming);
        self.spawn("faults of envelopes", moving);
        Ok((TappedNetwork { network, disk: self.0.disk.clone(), witness: self.0.witness.clone() }, events))
    }

    fn observe(&self, fact: &TraceEvent) {
        if let Some((now, witness)) = time::now().zip(self.0.witness()) {
            self.0.trace.fact(now, self.0.node, fact);
            witness.fact(fact);
        }
    }
}

/// A generator for one purpose: `name` and `numbers` say which.
fn rng_for(seed: u64, name: &str, numbers: &[u64]) -> Rng {
    let mut hash = Xxh3::new();
    hash.update(&seed.to_le_bytes());
    hash.update(name.as_bytes());
    numbers.iter().for_each(|number| hash.update(&number.to_le_bytes()));
    Rng::new(hash.digest())
}

/// Bytes of the stack of a run's thread.
const STACK_BYTES: usize = 16 << 20;

/// Runs `work` in a madsim runtime on a fresh thread: hash maps draw their keys once a thread. Panics as `work` does.
pub fn run_seed<T, F>(seed: u64, work: impl FnOnce() -> F + Send + 'static) -> T
where
    F: Future<Output = T>,
    T: Send + 'static,
{
    let thread = std::thread::Builder::new().name(format!("seed-{seed}")).stack_size(STACK_BYTES);
    let run = move || {
        let runtime = Runtime::with_seed_and_config(seed, madsim::Config::default());
        runtime.block_on(async move { work().await })
    };
    let run = thread.spawn(run).expect("the system has a thread to spare");
    run.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

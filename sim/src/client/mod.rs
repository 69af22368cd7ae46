//! The client of all workloads. Each protocol has one module that connects, sends, times out and classifies the
//! [`Outcome`]: [`http`], [`redis`], and [`Client::rust_client`] for the product's own library. [`register`] builds the
//! operations of the history on them.

pub mod http;
mod outcome;
pub mod redis;
pub mod register;
pub(crate) mod reserved;
pub mod resp;
pub mod scan;

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use futures_util::future::BoxFuture;
use matrixkv::{env::Platform, types::Rng};

pub use self::outcome::{Error, Outcome, abandon_after, effect, has_failed, in_time};
pub use crate::plan::fast_clocks;
use crate::{
    check::{
        Invariant,
        model::{FastClocks, Timing},
    },
    cluster::Cluster,
    foreign::Program,
    knobs::{Clients, READERS, seeded_rng},
    plan::Plan,
    world::World,
};

/// How much longer than the request deadline a client waits for a response.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(2);

/// The longest delay before the first request of a client.
pub const FIRST_PAUSE_MAX: Duration = Duration::from_secs(3);

/// How long a client keeps an idle connection. The nodes keep it longer.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// The range of the pause after a request that failed.
pub const BACK_OFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(400));

/// The number of a client, and its work until the end of the plan.
pub type Job = (usize, BoxFuture<'static, ()>);

/// Idle connections by node, each with the time of its last use.
type Pool<C> = BTreeMap<usize, (C, Duration)>;

/// A client of the cluster.
pub struct Client<G: Cluster> {
    pub cluster: G,
    pub env: Platform,
    pub number: usize,
    /// The client's current process number in the history.
    pub process: u64,
    /// How many process numbers the client has used.
    processes: u64,
    written: u64,
    /// The clocks of nodes that run ahead.
    pub clocks: FastClocks,
    /// Whether the client authenticates as the administrator, in a cluster that has users.
    pub logs_in: bool,
    http: Pool<matrixkv::client::http::Connection>,
    /// The mutex is never locked. It lets a task hold `&self` across an await, although streams are not `Sync`.
    redis: Mutex<Pool<redis::Connection>>,
    /// The program that talks to a store other than MatrixKV.
    program: Option<Program>,
}

/// Creates a job for each client of `group`, if the run has that group. `work` receives the client, its index in the
/// group and its own random generator, so that a client sends the same requests whether or not the plan scripts the
/// others.
pub fn jobs<G: Cluster>(
    cluster: &G,
    plan: &Plan,
    group: Clients,
    mut work: impl FnMut(Client<G>, usize, Rng) -> BoxFuture<'static, ()>,
) -> Vec<Job> {
    let job = |(index, number)| {
        let client = Client { clocks: fast_clocks(plan), ..Client::new(cluster.clone(), number) };
        (number, work(client, index, seeded_rng(cluster.knobs().seed, &format!("{group} {index}"))))
    };
    cluster.knobs().numbers_of(group).enumerate().map(job).collect()
}

/// Runs an audit of the healed cluster with a new client, on the machine of the first final reader. Reports its error
/// as a violation of `invariant`, and returns whether it passed.
pub async fn audit<F: Future<Output = Result<(), String>> + Send + 'static>(
    world: &World,
    invariant: Invariant,
    work: impl FnOnce(Client<World>) -> F + Send + 'static,
) -> bool {
    let (cluster, number) = (world.clone(), world.knobs().clients);
    let result = world.spawn(number, async move { work(Client::new(cluster, number)).await }).await;
    let Err(why) = result.unwrap_or_else(Err) else { return true };
    world.record().violation(invariant, world.now(), format!("all faults are healed, and {why}"));
    false
}

impl Client<World> {
    /// Creates a client that runs on the watcher's machine and does not write to the history.
    pub fn of_watcher(world: &World) -> Self {
        Client::new(world.clone(), world.knobs().clients + READERS)
    }
}

impl<G: Cluster> Client<G> {
    pub fn new(cluster: G, number: usize) -> Self {
        Self::on_machine(cluster.client_env(number), cluster, number)
    }

    /// Creates the `nth` additional client on the same machine, with its own connections and unique values. It has no
    /// process numbers of its own in the history.
    pub fn twin(&self, nth: usize) -> Self {
        let twin = Self::on_machine(self.env.clone(), self.cluster.clone(), self.number);
        Client { written: (nth as u64 + 1) * 100_000, clocks: self.clocks.clone(), ..twin }
    }

    fn on_machine(env: Platform, cluster: G, number: usize) -> Self {
        Client {
            cluster,
            env,
            number,
            process: number as u64,
            processes: 1,
            written: 0,
            clocks: FastClocks::default(),
            logs_in: true,
            http: Pool::new(),
            redis: Mutex::default(),
            program: None,
        }
    }

    /// Returns an instance of the product's client library that knows all nodes and tries `first_node` first.
    pub fn rust_client(&self, first_node: usize) -> matrixkv::client::Client<Platform> {
        let nodes = self.cluster.knobs().nodes;
        let addresses = (0..nodes).map(|step| self.cluster.client_address((first_node + step) % nodes));
        matrixkv::client::Client::with_env(self.env.clone(), addresses)
    }

    pub fn now(&self) -> Duration {
        self.cluster.now()
    }

    pub fn draw_node(&self, rng: &mut Rng) -> usize {
        rng.below(self.cluster.knobs().nodes as u64) as usize
    }

    /// Returns a value that no other write of the run uses, padded to at least `length` bytes.
    pub fn new_value(&mut self, length: usize) -> String {
        self.written += 1;
        let mut value = format!("c{}-{}", self.number, self.written);
        value.extend(std::iter::repeat_n('.', length.saturating_sub(value.len())));
        value
    }

    /// Returns the current bounds on when the TTLs of these keys may expire.
    pub fn timing_of(&self, keys: &[&[u8]]) -> Timing {
        self.cluster.record().observer.model().timing_of(keys, self.clocks.clone())
    }

    /// Returns how long the client waits for a response.
    pub fn timeout(&self) -> Duration {
        self.cluster.knobs().request_deadline + TIMEOUT_MARGIN
    }

    /// Returns whether a connection that was last used at `used` may be dead without the client knowing: the node is
    /// about to close it, or a fault that has since been healed may have broken it.
    pub fn may_be_broken(&self, used: Duration) -> bool {
        let now = self.now();
        now - used > IDLE_MAX || self.cluster.is_healed_since(now) && !self.cluster.is_healed_since(used)
    }

    /// Sleeps before the retry of a request that failed with `error`. Returns that error instead if the deadline
    /// `until` has passed or the response was invalid.
    pub async fn back_off(&self, error: Error, until: Duration) -> Outcome<()> {
        if self.now() >= until || matches!(error, Error::Invalid(_)) {
            return Err(error);
        }
        self.cluster.sleep(BACK_OFF.1).await;
        Ok(())
    }
}

//! The state that the nodes of a cluster and their test share, and the fate of each access to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use futures_channel::oneshot;
use madsim::{
    runtime::NodeHandle,
    time::{Instant, sleep, timeout},
};
use matrixkv_base::{
    config::Config,
    types::{self, Rng},
};
use matrixkv_etcd::{Error, ErrorCause, EtcdLayer};

use crate::{oracle::Oracle, rows::Rows};

/// The choices of a run.
#[derive(Clone)]
pub struct Setup {
    /// Decides all that is random.
    pub seed: u64,
    /// Between nodes. A read, a transaction in one shard and a call each take one.
    pub round_trip: Duration,
    /// The text of the nodes' configuration.
    pub config: &'static str,
    /// Thresholds with other values than the usual ones.
    pub thresholds: Vec<(&'static str, u64)>,
}

impl Default for Setup {
    fn default() -> Setup {
        let round_trip = Duration::from_millis(20);
        Setup { seed: 1, round_trip, config: "", thresholds: Vec::new() }
    }
}

/// What an [`Access`] does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A get or a scan.
    Read,
    /// A transaction.
    Write,
    /// A call to another node.
    Call,
}

/// A request of a node.
pub struct Access {
    /// Its sender.
    pub node: usize,
    /// What it does.
    pub kind: Kind,
    /// The first key of a read, or the keys that a transaction may write.
    pub keys: Vec<Bytes>,
}

impl Access {
    /// Whether it is of this kind, and has a key that begins with `prefix`.
    pub fn is(&self, kind: Kind, prefix: &[u8]) -> bool {
        self.kind == kind && self.keys.iter().any(|key| key.starts_with(prefix))
    }
}

/// What becomes of an [`Access`].
#[derive(Clone, Copy, Debug)]
pub enum Fate {
    /// It takes its round trip.
    Pass,
    /// It fails at once, and does not happen.
    Refuse,
    /// A full disk refuses it, even its reserve.
    NoSpace,
    /// It is held for so long before it happens, which may be after its timeout.
    Hold(Duration),
    /// It happens, and its answer is held for so long.
    HoldAnswer(Duration),
    /// Its sender hears at once that the outcome is unknown, and it happens after so long.
    Postpone(Duration),
    /// It never happens, and its sender waits in vain.
    Lose,
}

pub(crate) type Fates = Box<dyn FnMut(&Access) -> Fate + Send>;

/// A node's copy of a shard.
#[derive(Default)]
pub(crate) struct Replica {
    /// When its last linearizable read began, by the clock of its node.
    pub confirmed: types::Instant,
    /// It has the rows of this moment.
    pub moment: u64,
}

#[derive(Default)]
pub(crate) struct NodeState {
    /// `None` while the node is dead.
    pub process: Option<(NodeHandle, Arc<EtcdLayer>)>,
    /// The time for which its clock has stood still.
    pub clock_lag: Duration,
    /// The node that it takes for the leader of all shards.
    pub leader: usize,
    pub is_isolated: bool,
    /// By the start and the end of their shards.
    pub replicas: BTreeMap<(Vec<u8>, Vec<u8>), Replica>,
    /// The bytes that it has taken of each pool.
    pub memory: [usize; 3],
}

pub(crate) struct State {
    pub rows: Rows,
    /// The keys that transactions across shards have locked.
    pub locks: BTreeSet<Bytes>,
    pub oracle: Oracle,
    pub nodes: Vec<NodeState>,
    /// The node that really leads all shards, and the number of its election.
    pub leader: usize,
    pub term: u64,
    pub fates: Fates,
    pub rng: Rng,
    pub is_disk_full: bool,
    /// The end of the last stall of all disks.
    pub stalled_until: Option<Duration>,
    /// The number of the last restore from snapshots.
    pub restored: u64,
    /// The number of recoveries from a lost majority.
    pub recoveries: u64,
}

pub(crate) struct World {
    pub setup: Setup,
    pub config: Config,
    began: Instant,
    /// Carries the accesses, so that they go on when their senders die or are paused.
    network: NodeHandle,
    state: Mutex<State>,
}

impl World {
    pub fn new(setup: Setup, network: NodeHandle) -> World {
        let text = format!("prophet.prophet-node = true\n{}", setup.config);
        let (config, _) = Config::parse(&text, "the setup").expect("the configuration is valid");
        let state = State {
            rows: Rows::default(),
            locks: BTreeSet::new(),
            oracle: Oracle::default(),
            nodes: Vec::new(),
            leader: 0,
            term: 1,
            fates: Box::new(|_| Fate::Pass),
            rng: Rng::new(setup.seed),
            is_disk_full: false,
            stalled_until: None,
            restored: 0,
            recoveries: 0,
        };
        World { setup, config, began: Instant::now(), network, state: Mutex::new(state) }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        // After the panic of a test, destructors still return their memory.
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Lets `work` happen half a round trip from now, unless the fate of `access` is another.
    pub async fn carry<T: Send + 'static>(
        &self,
        access: Access,
        patience: Duration,
        work: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        let fate = {
            let mut state = self.state();
            if state.nodes[access.node].is_isolated { Fate::Lose } else { (state.fates)(&access) }
        };
        let way = self.setup.round_trip / 2;
        let no_answer = if access.kind == Kind::Read { Error::unavailable("no answer") } else { Error::UNKNOWN };
        let (there, back) = match fate {
            Fate::Pass => (way, way),
            Fate::Refuse => return Err(Error::unavailable("the double has refused it")),
            Fate::NoSpace => return Err(ErrorCause::NoSpace.into()),
            Fate::Hold(time) | Fate::Postpone(time) => (way + time, way),
            Fate::HoldAnswer(time) => (way, way + time),
            Fate::Lose => {
                sleep(patience).await;
                return Err(no_answer);
            }
        };
        let (sender, answer) = oneshot::channel();
        let stall = self.state().stalled_until.map_or(Duration::ZERO, |end| end.saturating_sub(self.now()));
        self.network.spawn(async move {
            sleep(there + stall).await;
            let outcome = work.await;
            sleep(back).await;
            // The sender may have given up.
            let _ = sender.send(outcome);
        });
        if matches!(fate, Fate::Postpone(_)) {
            return Err(no_answer);
        }
        timeout(patience, answer).await.ok().and_then(Result::ok).unwrap_or(Err(no_answer))
    }
}

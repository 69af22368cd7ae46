//! The state shared by a cluster's nodes and their test, and the faults that can affect each access to it.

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

/// The parameters of a run.
#[derive(Clone)]
pub struct Setup {
    /// The seed for all random choices.
    pub seed: u64,
    /// The round-trip time between nodes. A read, a single-shard transaction and a call each take one round trip.
    pub round_trip: Duration,
    /// The text of the nodes' configuration.
    pub config: &'static str,
    /// Overrides of default thresholds.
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

/// A request from a node to the storage or to another node.
pub struct Access {
    /// The sending node.
    pub node: usize,
    /// The kind of request.
    pub kind: Kind,
    /// The first key of a read, or the keys that a transaction may write.
    pub keys: Vec<Bytes>,
}

impl Access {
    /// Returns whether this access is of `kind` and has a key that begins with `prefix`.
    pub fn is(&self, kind: Kind, prefix: &[u8]) -> bool {
        self.kind == kind && self.keys.iter().any(|key| key.starts_with(prefix))
    }
}

/// The fault, if any, that is applied to an [`Access`].
#[derive(Clone, Copy, Debug)]
pub enum Fate {
    /// The access completes normally, in one round trip.
    Pass,
    /// The access fails immediately, without effect.
    Refuse,
    /// The access fails because the disk is full, including its reserve.
    NoSpace,
    /// The access is delayed by this duration, and may execute after its timeout.
    Hold(Duration),
    /// The access executes, but its response is delayed by this duration.
    HoldAnswer(Duration),
    /// The sender immediately gets an unknown outcome, and the access executes after this duration.
    Postpone(Duration),
    /// The access never executes, and the sender times out.
    Lose,
}

pub(crate) type Fates = Box<dyn FnMut(&Access) -> Fate + Send>;

/// A node's copy of a shard.
#[derive(Default)]
pub(crate) struct Replica {
    /// When the replica's last linearizable read began, by its node's clock.
    pub confirmed: types::Instant,
    /// The version of the rows that the replica has applied.
    pub moment: u64,
}

#[derive(Default)]
pub(crate) struct NodeState {
    /// `None` while the node is dead.
    pub process: Option<(NodeHandle, Arc<EtcdLayer>)>,
    /// The total time for which the node's clock was suspended.
    pub clock_lag: Duration,
    /// The node that this node believes to lead all shards.
    pub leader: usize,
    pub is_isolated: bool,
    /// The node's replicas, by the start and end keys of their shards.
    pub replicas: BTreeMap<(Vec<u8>, Vec<u8>), Replica>,
    /// The bytes reserved from each memory pool.
    pub memory: [usize; 3],
}

pub(crate) struct State {
    pub rows: Rows,
    /// The keys that transactions across shards have locked.
    pub locks: BTreeSet<Bytes>,
    pub oracle: Oracle,
    pub nodes: Vec<NodeState>,
    /// The actual leader of all shards, and its term.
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
    /// Executes the accesses, so that they continue when their senders die or are paused.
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
        // Ignore poisoning, because destructors still release their memory after a test has panicked.
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Runs `work` after half a round trip and returns its result after the other half, subject to the fate of
    /// `access`. Times out after `time_limit`.
    pub async fn carry<T: Send + 'static>(
        &self,
        access: Access,
        time_limit: Duration,
        work: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        let fate = {
            let mut state = self.state();
            if state.nodes[access.node].is_isolated { Fate::Lose } else { (state.fates)(&access) }
        };
        let way = self.setup.round_trip / 2;
        let timed_out = if access.kind == Kind::Read { Error::unavailable("no answer") } else { Error::UNKNOWN };
        let (there, back) = match fate {
            Fate::Pass => (way, way),
            Fate::Refuse => return Err(Error::unavailable("the double has refused it")),
            Fate::NoSpace => return Err(ErrorCause::NoSpace.into()),
            Fate::Hold(time) | Fate::Postpone(time) => (way + time, way),
            Fate::HoldAnswer(time) => (way, way + time),
            Fate::Lose => {
                sleep(time_limit).await;
                return Err(timed_out);
            }
        };
        let (sender, response) = oneshot::channel();
        let stall = self.state().stalled_until.map_or(Duration::ZERO, |end| end.saturating_sub(self.now()));
        self.network.spawn(async move {
            sleep(there + stall).await;
            let outcome = work.await;
            sleep(back).await;
            // The sender may have given up.
            let _ = sender.send(outcome);
        });
        if matches!(fate, Fate::Postpone(_)) {
            return Err(timed_out);
        }
        timeout(time_limit, response).await.ok().and_then(Result::ok).unwrap_or(Err(timed_out))
    }
}

//! The phases after the faults. A workload waits for a phase, runs its audit, and waits for the next. Workloads take
//! their turns one at a time, and the run continues when all have finished.

use futures_util::future::LocalBoxFuture;
use madsim::{
    task::{JoinHandle, spawn_local},
    time::timeout,
};
use tokio::sync::{mpsc, oneshot};

use crate::{check::Invariant, cluster::Cluster, show, world::World};

/// A workload's timeout per phase, as a multiple of the timeout of one check, since an audit has several checks.
const DEMANDS_MAX: u32 = 6;

/// The phases, in order. A run that fails, or that ends with a lasting fault, skips the later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// All faults are healed, each shard has its replicas, and the clients have stopped.
    Healed,
    /// Each replica has applied all entries, and no read has woken a shard yet.
    Idle,
    /// Every key has been read through every node. In a trial, the cluster is still calm, so every request must
    /// succeed.
    Read,
    /// An administrator may give commands that move leaders and replicas.
    Commands,
    /// The history is complete, so keys may be deleted.
    Last,
    /// All nodes have stopped.
    Stopped,
}

type Wait = (Phase, oneshot::Sender<()>);

/// A workload's view of the phases.
pub struct Phases(mpsc::UnboundedSender<Wait>);

impl Phases {
    /// Waits for this workload's turn in `phase`. Never returns if the run skips that phase.
    pub async fn wait_for(&self, phase: Phase) {
        let (turn, has_turn) = oneshot::channel();
        if self.0.send((phase, turn)).is_err() || has_turn.await.is_err() {
            std::future::pending().await
        }
    }
}

struct Task {
    name: &'static str,
    handle: JoinHandle<()>,
    waits: mpsc::UnboundedReceiver<Wait>,
    waiting: Option<Wait>,
}

/// The running workloads of a run. Dropping this aborts them.
#[derive(Default)]
pub struct Running(Vec<Task>);

impl Running {
    pub(super) fn add(&mut self, name: &'static str, work: impl FnOnce(Phases) -> LocalBoxFuture<'static, ()>) {
        let (phases, waits) = mpsc::unbounded_channel();
        self.0.push(Task { name, handle: spawn_local(work(Phases(phases))), waits, waiting: None });
    }

    /// Gives each workload its turn in `phase`. Returns false if the run has failed by then.
    pub async fn enter(&mut self, world: &World, phase: Phase) -> bool {
        let limit = World::SETTLES_WITHIN * DEMANDS_MAX;
        for task in &mut self.0 {
            if timeout(limit, task.take_turn(phase)).await.is_err() {
                let (name, limit) = (task.name, show::time(limit));
                let message = format!("all faults are healed, and the workload `{name}` has not ended after {limit}");
                world.record().violation(Invariant::Converged, world.now(), message);
            }
        }
        !world.record().observer.reporter().is_violated()
    }
}

impl Task {
    /// Lets the workload run until it has finished, or waits for a later phase.
    async fn take_turn(&mut self, phase: Phase) {
        loop {
            if self.waiting.is_none() {
                self.waiting = self.waits.recv().await;
            }
            let Some((_, turn)) = self.waiting.take_if(|(wanted, _)| *wanted <= phase) else { return };
            // Wake the workload, which is waiting for this message.
            let _ = turn.send(());
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.iter().for_each(|task| task.handle.abort());
    }
}

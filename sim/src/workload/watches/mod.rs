//! Checks that a watcher gets each change of its keys once and in order, or is told to read them again.

mod program;
mod stream;
mod subject;
mod watcher;

use std::sync::{Arc, atomic::Ordering};

use madsim::task::JoinHandle;
use serde::{Deserialize, Serialize};

use self::watcher::Signals;
use super::{
    Workload,
    phases::{Phase, Phases},
};
use crate::{plan::Plan, world::World};

/// The knobs of watches.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Watches {
    /// Clients that watch the keys of the others.
    pub watches: usize,
}

impl Workload for Watches {
    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        let signals = Arc::<Signals>::default();
        let start = |number| world.watcher().spawn(watcher::run(world.clone(), number, signals.clone(), plan.end_at));
        let mut tasks = AbortOnDrop((0..self.watches).map(start).collect());
        phases.wait_for(Phase::Healed).await;
        signals.stays.store(true, Ordering::Relaxed);
        phases.wait_for(Phase::Idle).await;
        signals.due.get_or_init(|| world.now());
        for task in tasks.0.drain(..) {
            task.await.expect("clients do not die");
        }
    }
}

/// Stops the watchers of a run that ends before they are told to catch up.
struct AbortOnDrop(Vec<JoinHandle<()>>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.iter().for_each(JoinHandle::abort);
    }
}

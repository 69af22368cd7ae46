//! The faults in a run with a user's program: those of a plan, and those that the program requests. A single task
//! injects and heals them all, so a program that crashes or disconnects leaves no fault half done.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::sync::{mpsc, oneshot};
use toml::Table;

use crate::{
    cluster::{Cluster, probe, wait_until},
    fault::Injected,
    nemesis::Nemesis,
    plan::{Plan, Timed},
    show,
};

/// The time within which a healed cluster must become fully replicated.
const HEALING_MAX: Duration = Duration::from_secs(120);
/// How long `Orders::inject` waits for a fault to begin before it returns anyway.
const BEGINNING_MAX: Duration = Duration::from_secs(2);
/// The polling intervals for the start of a fault, and for the end of the plan.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const PLAN_POLL_INTERVAL: Duration = Duration::from_millis(50);

enum Order {
    Inject(Timed),
    Heal(oneshot::Sender<()>),
}

/// A handle for injecting and healing faults. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Orders<C> {
    cluster: C,
    sender: mpsc::UnboundedSender<Order>,
    is_plan_over: Arc<AtomicBool>,
}

impl<C: Cluster> Orders<C> {
    /// Returns the handle, and the task that executes its requests and `plan`. The plan's times count from now. The
    /// task never finishes.
    pub fn start<N: Nemesis<Cluster = C>>(cluster: &C, plan: &Plan) -> (Self, impl Future<Output = ()> + use<C, N>) {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let orders = Orders { cluster: cluster.clone(), sender, is_plan_over: Arc::default() };
        let mut nemesis = N::start(cluster, plan.faults.iter().enumerate(), cluster.now());
        let (heal_at, mut faults) = (cluster.now() + plan.heal_at, plan.faults.len());
        let (own, has_faults) = (orders.clone(), faults > 0);
        let obey = async move {
            let Orders { cluster, is_plan_over, .. } = &own;
            loop {
                let order = tokio::select! {
                    biased;
                    order = receiver.recv() => order,
                    () = cluster.sleep(heal_at.saturating_sub(cluster.now())), if !own.is_plan_over() => None,
                };
                if let Some(Order::Inject(timed)) = order {
                    nemesis.add(cluster, faults, timed.later(cluster.now()));
                    faults += 1;
                    continue;
                }
                // The end of an empty plan must not heal the faults that the program has requested.
                if has_faults || order.is_some() {
                    std::mem::take(&mut nemesis).heal(cluster).await;
                }
                is_plan_over.store(true, Ordering::Relaxed);
                if let Some(Order::Heal(healed)) = order {
                    // The program may have crashed meanwhile.
                    let _ = healed.send(());
                }
            }
        };
        (orders, obey)
    }

    /// Returns whether the plan has run to its end, or was healed early.
    pub fn is_plan_over(&self) -> bool {
        self.is_plan_over.load(Ordering::Relaxed)
    }

    /// Parses a fault: either its name, or its fields as in a plan, separated by commas or newlines.
    pub fn parse(text: &str) -> Result<Table, String> {
        let text = text.trim();
        if !text.contains('=') {
            return Ok(Table::from_iter([("fault".to_owned(), text.into())]));
        }
        let inline = || toml::from_str::<Table>(&format!("all = {{ {text} }}")).ok()?.remove("all")?.try_into().ok();
        toml::from_str(text).or_else(|error| inline().ok_or_else(|| error.to_string()))
    }

    /// Injects a fault now, and waits until it has begun.
    pub async fn inject(&self, fields: Table) -> Result<Injected, String> {
        let timed = Timed::read_fault(fields, self.cluster.knobs())?;
        let (record, name) = (self.cluster.record(), timed.fault.name());
        let before = record.counters();
        let until = self.cluster.now() + BEGINNING_MAX;
        self.sender.send(Order::Inject(timed)).map_err(|_| "the run is over")?;
        while record.faults(name) == before.faults(name) && self.cluster.now() < until {
            if record.skips(name) > before.skips(name)
                && let Some(why) = record.counters().skipped_since(&before, name)
            {
                return Ok(Err(why));
            }
            self.cluster.sleep(POLL_INTERVAL).await;
        }
        Ok(Ok(()))
    }

    /// Ends all faults and the plan, and waits until the cluster is fully replicated.
    pub async fn heal(&self) -> Result<(), String> {
        let (healed, is_healed) = oneshot::channel();
        self.sender.send(Order::Heal(healed)).map_err(|_| "the run is over")?;
        is_healed.await.map_err(|_| "the run is over")?;
        wait_until_replicated(&self.cluster).await
    }

    /// Waits until the plan is over, then calls [`Self::heal`].
    pub async fn heal_after_plan(&self) -> Result<(), String> {
        wait_until(&self.cluster, Duration::MAX, PLAN_POLL_INTERVAL, || self.is_plan_over()).await;
        self.heal().await
    }
}

/// Waits until each shard has its replicas and a leader.
pub(crate) async fn wait_until_replicated(cluster: &impl Cluster) -> Result<(), String> {
    let whole = probe::wait_until_fully_replicated(cluster, cluster.now() + HEALING_MAX).await;
    whole.map(drop).map_err(|why| format!("the cluster is not whole within {}: {why}", show::time(HEALING_MAX)))
}

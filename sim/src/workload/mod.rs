//! The clients' requests: always registers ([`registers`]), and beside them the workloads of the knob `workloads`. Each
//! of those has keys, clients and a checker of its own, in a file here and a file of [`crate::check`].
//!
//! Invariants:
//! - the keys of a workload begin with its own prefix;
//! - each of its clients has a random generator of its own, and asks in every run, also if a plan lists the other
//!   clients' requests;
//! - without workloads in the knob, nothing of this module runs.
//!
//! Another workload is a file with an [`Asker`] for each of its clients, a checker, and a line in each `match` below.

mod ageing;
mod all_keys;
mod backup;
mod beside;
mod bulk;
mod burst;
mod churn;
mod client;
mod commands;
mod counter;
mod etcd;
mod export;
mod foreign;
mod foreign_reply;
mod lease;
mod lifetime;
mod lock;
mod monotonic;
mod once;
mod operate;
mod prober;
mod range;
mod redis;
mod registers;
mod resp;
mod scan;
mod set;
mod swap;
mod tide;
mod transactions;
mod watch;

use std::time::Duration;

use matrixkv::types::Rng;

pub use ageing::age;
pub use all_keys::judge_all_keys;
pub use backup::{BACKUP_FOLDERS, BACKUP_PACE, BACKUP_PREFIX, BackedUp, back_up_under_faults};
pub use beside::clients_beside;
pub use bulk::{Bulk, load_bulk};
pub use burst::bursts;
pub use foreign::answers;
pub(crate) use lifetime::fast_clocks;
pub use lock::watch_locks;
pub use prober::{Prober, Served};
pub use registers::{clients, read_all, serve_all};
pub use watch::Watchers;

use crate::{
    check::{Finding, Invariant, comeback, ledger, order, set as elements},
    history::{Event, HistoryError},
    knobs::{Knobs, USUAL_ANSWER, Workload},
};
use client::{Ask, Observed};

/// A client of a workload, as a value that is turned by hand.
trait Asker: Send {
    /// The next request; `None` at the end.
    fn next(&mut self, rng: &mut Rng) -> Option<Ask>;

    /// The answer to `ask`.
    fn on_answer(&mut self, ask: &Ask, answered: &Observed);
}

impl Workload {
    /// How its keys begin. The character after the last one of it is where they end.
    pub fn prefix(self) -> &'static str {
        match self {
            Workload::Set => set::PREFIX,
            Workload::Monotonic => monotonic::PREFIX,
            Workload::Churn => churn::PREFIX,
            Workload::Counter => counter::PREFIX,
            Workload::Leases => lease::PREFIX,
            Workload::Commands => commands::PREFIX,
            Workload::Transactions => ledger::PREFIX,
            Workload::Tide => tide::PREFIX,
        }
    }

    /// The invariant of this workload.
    pub fn invariant(self) -> Invariant {
        match self {
            Workload::Set => Invariant::Set,
            Workload::Monotonic => Invariant::Order,
            Workload::Churn => Invariant::Comeback,
            Workload::Counter | Workload::Leases | Workload::Commands | Workload::Tide => Invariant::Linearizable,
            Workload::Transactions => Invariant::Transactions,
        }
    }

    /// The fault in a history, if there is one. The final reads began at `reads_from`, if they ended.
    pub fn check(self, history: &[Event], reads_from: Option<Duration>) -> Result<Vec<Finding>, HistoryError> {
        match self {
            Workload::Set => elements::check(history, self.prefix(), reads_from),
            Workload::Monotonic => order::check(history, self.prefix()),
            Workload::Churn => comeback::check(history, self.prefix()),
            // The check of linearizability, which every key has, knows adds and the ends of lifetimes.
            Workload::Counter | Workload::Leases | Workload::Tide => Ok(Vec::new()),
            // Its clients judge each answer at once.
            Workload::Commands => Ok(Vec::new()),
            // Its requests are in the ledger.
            Workload::Transactions => Ok(Vec::new()),
        }
    }

    /// The longest pause of one of its clients between two requests.
    fn pause_max(self, knobs: &Knobs) -> Duration {
        match self {
            Workload::Set => set::PAUSE_MAX,
            Workload::Leases => lease::pause_max(knobs),
            Workload::Commands => commands::PAUSE_MAX,
            Workload::Transactions => knobs.transaction_round,
            Workload::Tide => tide::ROUND,
            Workload::Monotonic | Workload::Churn | Workload::Counter => fair_pause(knobs),
        }
    }

    fn askers(self, knobs: &Knobs) -> Vec<Box<dyn Asker>> {
        let askers = match self {
            Workload::Set => set::askers(knobs),
            Workload::Monotonic => monotonic::askers(),
            Workload::Churn => churn::askers(),
            Workload::Counter => counter::askers(),
            Workload::Leases => lease::askers(knobs),
            Workload::Commands | Workload::Transactions | Workload::Tide => return Vec::new(),
        };
        assert_eq!(askers.len(), self.clients(), "{self}: as many machines as were counted");
        askers
    }
}

/// The longest pause of clients that never end: however many they are, all together ask for about a tenth of what those
/// of the registers do, since a run should not take longer for them.
fn fair_pause(knobs: &Knobs) -> Duration {
    let endless = knobs
        .workloads
        .iter()
        .filter(|workload| matches!(workload, Workload::Monotonic | Workload::Churn | Workload::Counter));
    let beside: usize = endless.map(|workload| workload.clients()).sum();
    (knobs.think_max + USUAL_ANSWER) * (10 * beside) as u32 / knobs.clients as u32
}

//! The transactions whose locks this node's store has reported as overdue.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    types::Instant,
    wire::{LongHold, TxnId},
};

/// Transactions of others that a node looks after at once. Its store reports the rest again.
const RESOLVING_MAX: usize = 256;
/// A hold lasts too long when a request for its key would fail.
const LONG_HOLD: Duration = Duration::from_secs(5);
/// A hold that the store has not reported for this time is over.
const REPORT_LASTS: Duration = Duration::from_secs(1);
/// Long holds that a node remembers.
const LONG_HOLDS_MAX: usize = 256;

/// The overdue locks of the shards that this node leads.
#[derive(Default)]
pub(super) struct OverdueLocks {
    resolving: BTreeSet<TxnId>,
    /// The locks for health checks, each with the time of its last report.
    long_holds: BTreeMap<TxnId, (LongHold, Instant)>,
}

impl OverdueLocks {
    /// Records a report of the store.
    pub fn report(&mut self, id: TxnId, hold: LongHold, now: Instant) {
        self.long_holds.retain(|_, (_, reported)| now.since(*reported) < REPORT_LASTS);
        if hold.age >= LONG_HOLD && self.long_holds.len() < LONG_HOLDS_MAX {
            self.long_holds.insert(id, (hold, now));
        }
    }

    /// Claims the transaction for the calling task. False if another task resolves it, or too many are being resolved.
    pub fn begin_resolving(&mut self, id: TxnId) -> bool {
        self.resolving.len() < RESOLVING_MAX && self.resolving.insert(id)
    }

    pub fn end_resolving(&mut self, id: TxnId) {
        assert!(self.resolving.remove(&id), "only a claimed transaction is resolved");
    }

    /// The locks that last too long, and that the store still reports.
    pub fn long_holds(&self, now: Instant) -> Vec<LongHold> {
        let lasting = self.long_holds.values().filter(|(_, reported)| now.since(*reported) < REPORT_LASTS);
        lasting.map(|(hold, _)| hold.clone()).collect()
    }
}

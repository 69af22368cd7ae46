//! TTLs that a client specified as an absolute time. The node that receives the request converts the time into a
//! duration using its own wall clock, so any time that the write then spends waiting must be deducted.

use super::{Change, CommittedKeyChange, Program, Step, Ttl, TxnOp};

impl Ttl {
    /// Deducts `elapsed_millis` from a TTL with an absolute expiry, leaving at least one millisecond. Other TTLs are
    /// unchanged.
    pub fn deduct_elapsed_millis(&mut self, elapsed_millis: u64) {
        if let Ttl::ExpiresAt { millis, .. } = self {
            *millis = millis.saturating_sub(elapsed_millis).max(1);
        }
    }
}

impl Program {
    /// Deducts `elapsed_millis` from each TTL with an absolute expiry, in both branches.
    pub fn deduct_elapsed_millis(&mut self, elapsed_millis: u64) {
        for step in self.then.iter_mut().chain(&mut self.otherwise) {
            if let Step::Write(_, _, ttl) = step {
                ttl.deduct_elapsed_millis(elapsed_millis);
            }
        }
    }
}

impl Change {
    /// Deducts `elapsed_millis` from the change's TTL, if that has an absolute expiry.
    pub fn deduct_elapsed_from_ttl(&mut self, elapsed_millis: u64) {
        if let Change::Put(_, ttl) | Change::KeepValue(ttl) = self {
            ttl.deduct_elapsed_millis(elapsed_millis);
        }
    }
}

impl TxnOp {
    /// Returns whether the operation sets a TTL with an absolute expiry, which [`Self::deduct_elapsed_millis`] would
    /// shorten.
    pub fn has_absolute_expiry(&self) -> bool {
        let has_absolute_ttl = |committed: &Option<CommittedKeyChange>| {
            let change = committed.as_ref().and_then(|committed| committed.change.as_ref());
            matches!(change, Some(Change::Put(_, Ttl::ExpiresAt { .. }) | Change::KeepValue(Ttl::ExpiresAt { .. })))
        };
        match self {
            TxnOp::CommitPrimary(_, keys) | TxnOp::ApplyAndUnlock(_, keys) => {
                keys.iter().any(|(_, committed)| has_absolute_ttl(committed))
            }
            TxnOp::ApplyAndUnlockMany(keys) => keys.iter().any(|(_, (_, committed))| has_absolute_ttl(committed)),
            _ => self.program().is_some_and(|program| {
                program.steps().any(|step| matches!(step, Step::Write(_, _, Ttl::ExpiresAt { .. })))
            }),
        }
    }

    /// Deducts `elapsed_millis` from each TTL with an absolute expiry that the operation sets.
    pub fn deduct_elapsed_millis(&mut self, elapsed_millis: u64) {
        let deduct_from = |committed: &mut Option<CommittedKeyChange>| {
            if let Some(CommittedKeyChange { change: Some(change), .. }) = committed {
                change.deduct_elapsed_from_ttl(elapsed_millis);
            }
        };
        match self {
            TxnOp::Run(program, _) | TxnOp::RunStepsNonAtomically(program) | TxnOp::Commit(_, program, _) => {
                program.deduct_elapsed_millis(elapsed_millis);
            }
            TxnOp::CommitPrimary(_, keys) | TxnOp::ApplyAndUnlock(_, keys) => {
                keys.iter_mut().for_each(|(_, committed)| deduct_from(committed))
            }
            TxnOp::ApplyAndUnlockMany(keys) => keys.iter_mut().for_each(|(_, (_, committed))| deduct_from(committed)),
            TxnOp::Read(_)
            | TxnOp::ReadWithUnixTime(_)
            | TxnOp::Lock(_)
            | TxnOp::Resolve(_)
            | TxnOp::RemovePrimaryLocks(_)
            | TxnOp::QueryOutcomeOrAbort(..) => {}
        }
    }
}

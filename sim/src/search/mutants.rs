//! Which violations count as finding a planted bug.

use matrixkv::planted::Bug;

pub use crate::bugs::expected;
use crate::check::Invariant;

/// Returns whether `bug` is expected to violate `invariant`. A bug that breaks linearizability may also break
/// transactions, backups and durability.
pub fn may_break(bug: Bug, invariant: Invariant) -> bool {
    let is_of_a_workload = matches!(invariant, Invariant::Transactions | Invariant::Backup | Invariant::Durable);
    expected(bug).contains(&invariant) || is_of_a_workload && expected(bug).contains(&Invariant::Linearizable)
}

//! The invariants that the checks enforce, with their letters and descriptions.

use std::fmt;

/// An invariant.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, strum::VariantArray)]
pub enum Invariant {
    /// L: each key is a linearizable register.
    Linearizable,
    /// D: every acknowledged write is present after all faults are healed.
    Durable,
    /// E: each group has at most one leader per term, and no replica reverts its term or its vote.
    Election,
    /// M: a committed entry never changes.
    LogMatching,
    /// A: replicas that applied the same index have the same data, and applied the same entries.
    Applied,
    /// P: the same seed gives the same trace.
    Repeatable,
    /// R: shards cover the key space exactly once, no destroyed replica comes back, and there is no second cluster.
    Ranges,
    /// V: after healing the cluster settles, and in a trial it meets its time bounds.
    Converged,
    /// No code of a node panics.
    Panic,
    /// Only deliberately corrupted replicas are quarantined.
    Quarantined,
    /// No node stops on its own without a reason.
    Stopped,
    /// No node uses a feature that another node's build does not support.
    Versions,
    /// Once a node has refused a request without a token, it accepts no later one.
    Access,
    /// Each user may do exactly what an administrator has granted, and a refused request changes nothing.
    Rights,
    /// Responses to an administrator agree with the known state, and an acknowledged command takes effect.
    Administration,
    /// K: a key's versions increase, the key stays until its expiry, and a write with an id is applied once.
    Keys,
    /// Each response is one that the documentation allows for its request.
    Answer,
    /// A backup has every write acknowledged before it, and a cluster that is restored from it has the same data.
    Backup,
    /// T: transactions are strictly serializable, and only its lock owner changes a locked key.
    Transactions,
    /// W: a watcher gets each change of its keys once and in order, or is told to read them again.
    Watch,
    /// While one node has a lasting fault, requests through the others succeed about as quickly as without it.
    Service,
    /// During a lasting fault the cluster catches up, frees space and repairs corruption by itself.
    Recovery,
    /// The bytes that are sent and stored stay within a fixed multiple of the work done.
    Cost,
    /// A user's own program exits successfully.
    Program,
    /// No `invariant!` of the product fails.
    Assertion,
}

impl Invariant {
    /// All invariants.
    pub const ALL: &[Invariant] = <Self as strum::VariantArray>::VARIANTS;

    /// Returns whether the invariant requires the cluster to recover.
    pub fn is_of_recovery(self) -> bool {
        matches!(self, Invariant::Converged | Invariant::Recovery)
    }

    /// Returns a short description of a violation of this invariant.
    pub fn words(self) -> &'static str {
        match self {
            Invariant::Linearizable => "not linearizable",
            Invariant::Durable => "acknowledged write lost",
            Invariant::Election => "unsafe election",
            Invariant::LogMatching => "logs differ",
            Invariant::Applied => "replicas differ",
            Invariant::Repeatable => "the same seed runs differently",
            Invariant::Ranges => "wrong key ranges or members",
            Invariant::Converged => "not recovered",
            Invariant::Panic => "panic",
            Invariant::Quarantined => "replica out of service",
            Invariant::Stopped => "node stopped by itself, or does not stop",
            Invariant::Versions => "request that an older build does not know",
            Invariant::Access => "stranger let in",
            Invariant::Rights => "wrong rights of a user",
            Invariant::Administration => "wrong answer to an administrator",
            Invariant::Keys => "wrong version, expiry or retry of a key",
            Invariant::Answer => "wrong answer",
            Invariant::Backup => "wrong backup or restore",
            Invariant::Transactions => "not strictly serializable",
            Invariant::Watch => "wrong events of a watch",
            Invariant::Service => "poor service beside a lasting fault",
            Invariant::Recovery => "no recovery during a lasting fault",
            Invariant::Cost => "too many bytes for the work",
            Invariant::Program => "the program failed",
            Invariant::Assertion => "failed assertion",
        }
    }

    /// Returns the invariant's letter, as used in sim/src/run/README.md, in plans and in tables. An invariant without a
    /// letter has a word instead.
    pub fn letter(self) -> &'static str {
        match self {
            Invariant::Linearizable => "L",
            Invariant::Durable => "D",
            Invariant::Election => "E",
            Invariant::LogMatching => "M",
            Invariant::Applied => "A",
            Invariant::Repeatable => "P",
            Invariant::Ranges => "R",
            Invariant::Converged => "V",
            Invariant::Panic => "panicked",
            Invariant::Quarantined => "quarantined",
            Invariant::Stopped => "stopped",
            Invariant::Versions => "versions",
            Invariant::Access => "access",
            Invariant::Rights => "rights",
            Invariant::Administration => "administration",
            Invariant::Keys => "K",
            Invariant::Answer => "answer",
            Invariant::Backup => "backup",
            Invariant::Transactions => "T",
            Invariant::Watch => "W",
            Invariant::Service => "service",
            Invariant::Recovery => "recovery",
            Invariant::Cost => "cost",
            Invariant::Program => "program",
            Invariant::Assertion => "assertion",
        }
    }
}

/// Formats as `not linearizable [L]`.
impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.letter() {
            letter if letter.len() == 1 => write!(f, "{} [{letter}]", self.words()),
            _ => f.write_str(self.words()),
        }
    }
}

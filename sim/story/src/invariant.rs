//! The invariants that the checks know, with their letters and words.

use std::fmt;

/// An invariant.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, strum::VariantArray)]
pub enum Invariant {
    /// L: each key is a linearizable register.
    Linearizable,
    /// D: what was acknowledged is there after everything is healed.
    Durable,
    /// E: at most one leader a term in each group, and no replica goes back on its term or its vote.
    Election,
    /// M: a committed entry never changes.
    LogMatching,
    /// A: replicas that applied the same index have the same data, and applied the same entries.
    Applied,
    /// P: the same seed gives the same trace.
    Repeatable,
    /// R: the key space is covered once, and no replica that was destroyed comes back; nor is there a second cluster.
    Ranges,
    /// V: after healing the cluster settles, and in a trial it keeps its bounds.
    Converged,
    /// No code of a node panics.
    Panic,
    /// No replica is out of service but those that were damaged on purpose.
    Quarantined,
    /// No node stops on its own without a reason.
    Stopped,
    /// No node uses what another one does not know.
    Versions,
    /// A node that has refused a request without a token takes none later.
    Access,
    /// Each user may do exactly what an administrator has granted, and a refused request changes nothing.
    Rights,
    /// Answers to an administrator agree with what is known, and a command that was acknowledged has its effect.
    Administration,
    /// K: the versions of a key rise, it stays until its expiry, and a write with an id is applied once.
    Keys,
    /// Each answer is one that the documentation allows for its request.
    Answer,
    /// A backup has what was acknowledged before it, and a cluster that is restored from it equals it.
    Backup,
    /// T: transactions are strictly serializable, and only its lock owner changes a locked key.
    Transactions,
    /// W: a watcher gets each change of its keys once and in order, or is told to read them again.
    Watch,
    /// Beside a lasting fault of one node, requests through the others succeed about as quickly as without it.
    Service,
    /// During a lasting fault the cluster catches up, frees space and repairs damage by itself.
    Recovery,
    /// The bytes that are sent and kept stay within a multiple of the work.
    Cost,
    /// A user's own program ends, and succeeds.
    Program,
    /// No `invariant!` of the product fails.
    Assertion,
}

impl Invariant {
    /// All of them.
    pub const ALL: &[Invariant] = <Self as strum::VariantArray>::VARIANTS;

    /// Whether it demands that the cluster recovers.
    pub fn is_of_recovery(self) -> bool {
        matches!(self, Invariant::Converged | Invariant::Recovery)
    }

    /// The violation in words.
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

    /// Its letter in sim/src/run/README.md, in plans and in tables; what has none there has a word.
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

/// `not linearizable [L]`.
impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.letter() {
            letter if letter.len() == 1 => write!(f, "{} [{letter}]", self.words()),
            _ => f.write_str(self.words()),
        }
    }
}

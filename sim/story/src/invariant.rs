//! The invariants that the checks enforce, with their letters and descriptions.

use std::fmt;

use strum::{EnumMessage, IntoStaticStr, VariantArray};

/// An invariant.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, EnumMessage, IntoStaticStr, VariantArray)]
pub enum Invariant {
    /// L: each key is a linearizable register.
    #[strum(serialize = "L", message = "not linearizable")]
    Linearizable,
    /// D: every acknowledged write is present after all faults are healed.
    #[strum(serialize = "D", message = "acknowledged write lost")]
    Durable,
    /// E: each group has at most one leader per term, and no replica reverts its term or its vote.
    #[strum(serialize = "E", message = "unsafe election")]
    Election,
    /// M: a committed entry never changes.
    #[strum(serialize = "M", message = "logs differ")]
    LogMatching,
    /// A: replicas that applied the same index have the same data, and applied the same entries.
    #[strum(serialize = "A", message = "replicas differ")]
    Applied,
    /// P: the same seed gives the same trace.
    #[strum(serialize = "P", message = "the same seed runs differently")]
    Repeatable,
    /// R: shards cover the key space exactly once, no destroyed replica comes back, and there is no second cluster.
    #[strum(serialize = "R", message = "wrong key ranges or members")]
    Ranges,
    /// V: after healing the cluster settles, and in a trial it meets its time bounds.
    #[strum(serialize = "V", message = "not recovered")]
    Converged,
    /// No code of a node panics.
    #[strum(serialize = "panicked", message = "panic")]
    Panic,
    /// Only deliberately corrupted replicas are quarantined.
    #[strum(serialize = "quarantined", message = "replica out of service")]
    Quarantined,
    /// No node stops on its own without a reason.
    #[strum(serialize = "stopped", message = "node stopped by itself, or does not stop")]
    Stopped,
    /// No node uses a feature that another node's build does not support.
    #[strum(serialize = "versions", message = "request that an older build does not know")]
    Versions,
    /// Once a node has refused a request without a token, it accepts no later one.
    #[strum(serialize = "access", message = "stranger let in")]
    Access,
    /// Each user may do exactly what an administrator has granted, and a refused request changes nothing.
    #[strum(serialize = "rights", message = "wrong rights of a user")]
    Rights,
    /// Responses to an administrator agree with the known state, and an acknowledged command takes effect.
    #[strum(serialize = "administration", message = "wrong answer to an administrator")]
    Administration,
    /// K: a key's versions increase, the key stays until its expiry, and a write with an id is applied once.
    #[strum(serialize = "K", message = "wrong version, expiry or retry of a key")]
    Keys,
    /// Each response is one that the documentation allows for its request.
    #[strum(serialize = "answer", message = "wrong answer")]
    Answer,
    /// A backup has every write acknowledged before it, and a cluster that is restored from it has the same data.
    #[strum(serialize = "backup", message = "wrong backup or restore")]
    Backup,
    /// T: transactions are strictly serializable, and only its lock owner changes a locked key.
    #[strum(serialize = "T", message = "not strictly serializable")]
    Transactions,
    /// W: a watcher gets each change of its keys once and in order, or is told to read them again.
    #[strum(serialize = "W", message = "wrong events of a watch")]
    Watch,
    /// While one node has a lasting fault, requests through the others succeed about as quickly as without it.
    #[strum(serialize = "service", message = "poor service beside a lasting fault")]
    Service,
    /// During a lasting fault the cluster catches up, frees space and repairs corruption by itself.
    #[strum(serialize = "recovery", message = "no recovery during a lasting fault")]
    Recovery,
    /// The bytes that are sent and stored stay within a fixed multiple of the work done.
    #[strum(serialize = "cost", message = "too many bytes for the work")]
    Cost,
    /// A user's own program exits successfully.
    #[strum(serialize = "program", message = "the program failed")]
    Program,
    /// No `invariant!` of the product fails.
    #[strum(serialize = "assertion", message = "failed assertion")]
    Assertion,
}

impl Invariant {
    /// All invariants.
    pub const ALL: &[Invariant] = Self::VARIANTS;

    /// Returns whether the invariant requires the cluster to recover.
    pub fn is_of_recovery(self) -> bool {
        matches!(self, Invariant::Converged | Invariant::Recovery)
    }

    /// Returns a short description of a violation of this invariant.
    pub fn words(self) -> &'static str {
        self.get_message().expect("each invariant has a message")
    }

    /// Returns the invariant's letter, as used in sim/src/run/README.md, in plans and in tables. An invariant without a
    /// letter has a word instead.
    pub fn letter(self) -> &'static str {
        self.into()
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

//! Excuses: the conditions under which a check lets something pass. A check that is always excused finds nothing, so
//! each excuse counts its occasions like a probe, and a long sweep fails if one applies too often.

use std::fmt;

pub use crate::check::Share;

/// The reason why a check may let something pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::VariantArray)]
pub enum Excuse {
    /// A request may fail while a fault or a change concerns its node or its shard.
    FailedRequest,
    /// A calm cluster may refuse a request where its nodes take very few at a time.
    Overload,
    /// A calm cluster may refuse a request whose cluster version may not have reached the node.
    OldVersion,
    /// A transaction may miss its deadline in a wait queue, while the commits of a node are checkpoints.
    Checkpoints,
    /// An answer may be late while a fault concerns its node.
    LateAnswer,
    /// A read may find an expired value while a fault or a change concerns its shard.
    LateExpiry,
    /// A twin may be missing if its TTL may be over.
    MissingTwin,
    /// A watch may be told to read a key again if a store may have lost a later change than the watch has.
    ReadAgain,
    /// A watch may be ended as slow if it has stalled, or more has changed than its queue holds.
    SlowWatch,
    /// A consistent scan may be refused for other cuts, or for a new leader.
    RefusedCut,
    /// A round of commands is not judged if too many writes have no answer.
    UnjudgedRound,
    /// A node that has lost its folder may lack the users.
    ForgottenUsers,
    /// The last checks need every node and every replica, which a lost folder may take for good.
    LostFolder,
    /// A node with a flipped bit may exit, and its files are not recounted.
    FlippedBit,
    /// A replica that was damaged on purpose may panic.
    DamagedReplica,
    /// A merge may wait for a member whose folder is lost.
    StuckMerge,
    /// A planned fault may find nothing to harm.
    SkippedFault,
}

impl Excuse {
    /// All of them.
    pub const ALL: &[Excuse] = <Self as strum::VariantArray>::VARIANTS;

    /// Its name, its occasions, and the percentage of those in ordinary seeds above which a sweep fails.
    fn row(self) -> (&'static str, &'static str, u64) {
        match self {
            Excuse::FailedRequest => ("failed request", "requests", 87),
            Excuse::Overload => ("overload", "requests to a calm cluster", 15),
            Excuse::OldVersion => ("old version", "requests for newer features", 25),
            Excuse::Checkpoints => ("checkpoints", "transactions", 2),
            Excuse::LateAnswer => ("late answer", "answers with a deadline", 35),
            Excuse::LateExpiry => ("late expiry", "reads after a TTL", 85),
            Excuse::MissingTwin => ("missing twin", "reads of twins", 72),
            Excuse::ReadAgain => ("read-again", "events of keys", 70),
            Excuse::SlowWatch => ("slow watch", "events", 96),
            Excuse::RefusedCut => ("refused cut", "consistent scans", 20),
            Excuse::UnjudgedRound => ("unjudged round", "rounds of commands", 2),
            Excuse::ForgottenUsers => ("forgotten users", "requests of strangers", 15),
            Excuse::LostFolder => ("lost folder", "last checks", 20),
            Excuse::FlippedBit => ("flipped bit", "nodes", 4),
            Excuse::DamagedReplica => ("damaged replica", "runs", 8),
            Excuse::StuckMerge => ("stuck merge", "runs", 4),
            Excuse::SkippedFault => ("skipped fault", "planned faults", 22),
        }
    }

    /// Whether it applies more often than it may.
    pub fn is_too_wide(self, Share { excused, occasions }: Share) -> bool {
        excused * 100 > occasions * self.row().2
    }

    /// Its share and its bound in words.
    pub fn describe(self, Share { excused, occasions }: Share) -> String {
        let ((_, what, bound), percent) = (self.row(), 100.0 * excused as f64 / occasions.max(1) as f64);
        format!("{percent:>5.1} % of {occasions} {what}, at most {bound} %")
    }
}

impl fmt::Display for Excuse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.row().0)
    }
}

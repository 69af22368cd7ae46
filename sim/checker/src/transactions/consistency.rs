//! The consistency models against which transactions are checked.

use std::str::FromStr;

use super::violation::Level;

/// A consistency model, as Elle defines it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::Display, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
#[non_exhaustive]
pub enum Consistency {
    /// One serial order explains all reads, and agrees with real time.
    #[default]
    StrictSerializable,
    /// One serial order explains all reads, and agrees with the order of each client.
    StrongSessionSerializable,
    /// One serial order explains all reads.
    Serializable,
    /// Snapshot isolation in which a snapshot includes every transaction that ended before the reader began.
    StrongSnapshotIsolation,
    /// Snapshot isolation in which a snapshot includes the earlier transactions of the same client.
    StrongSessionSnapshotIsolation,
    /// Each transaction reads from one snapshot, and none commits over a write that its snapshot lacks.
    SnapshotIsolation,
    /// Only the final writes of committed transactions are read, and no transaction depends on itself.
    ReadCommitted,
    /// Adya's PL-2.99. It differs from serializability only in predicate reads, which these workloads do not have.
    RepeatableRead,
    /// The writes of committed transactions have one order. A read may show any write, even one that is rolled back.
    ReadUncommitted,
}

/// Elle's other names for consistency models.
const ALIASES: [(&str, Consistency); 1] = [("strong-serializable", Consistency::StrictSerializable)];

/// The temporal order that a consistency model respects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timing {
    /// No constraint: transactions may be ordered arbitrarily.
    Free,
    /// The transactions of one client keep their order.
    Process,
    /// A transaction that ended before another began is ordered before it.
    RealTime,
}

impl Consistency {
    /// The first seven consistency models. The array's length is part of its public type, so newer models appear only
    /// in [`Self::VARIANTS`].
    pub const ALL: [Self; 7] = [
        Self::StrictSerializable,
        Self::StrongSessionSerializable,
        Self::Serializable,
        Self::StrongSnapshotIsolation,
        Self::StrongSessionSnapshotIsolation,
        Self::SnapshotIsolation,
        Self::ReadCommitted,
    ];

    /// Every consistency model, the default first. Later releases may add more.
    pub const VARIANTS: &[Self] = &[
        Self::StrictSerializable,
        Self::StrongSessionSerializable,
        Self::Serializable,
        Self::RepeatableRead,
        Self::StrongSnapshotIsolation,
        Self::StrongSessionSnapshotIsolation,
        Self::SnapshotIsolation,
        Self::ReadCommitted,
        Self::ReadUncommitted,
    ];

    /// Returns every name that `--consistency` and [`str::parse`] accept, with the aliases last.
    pub fn names() -> Vec<&'static str> {
        Self::by_name().map(|(name, _)| name).collect()
    }

    fn by_name() -> impl Iterator<Item = (&'static str, Self)> {
        Self::VARIANTS.iter().map(|model| (model.name(), *model)).chain(ALIASES)
    }

    /// Returns Elle's name for this model, which `--consistency` accepts.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the verdict text for a history that satisfies this model.
    pub fn verdict(self) -> String {
        match self {
            Self::StrictSerializable => "strictly serializable".into(),
            other => other.name().replace('-', " "),
        }
    }

    /// Splits the model into its isolation level and the temporal order that it adds.
    pub(super) fn parts(self) -> (Level, Timing) {
        match self {
            Self::StrictSerializable => (Level::Serializability, Timing::RealTime),
            Self::StrongSessionSerializable => (Level::Serializability, Timing::Process),
            Self::Serializable | Self::RepeatableRead => (Level::Serializability, Timing::Free),
            Self::StrongSnapshotIsolation => (Level::SnapshotIsolation, Timing::RealTime),
            Self::StrongSessionSnapshotIsolation => (Level::SnapshotIsolation, Timing::Process),
            Self::SnapshotIsolation => (Level::SnapshotIsolation, Timing::Free),
            Self::ReadCommitted => (Level::ReadCommitted, Timing::Free),
            Self::ReadUncommitted => (Level::ReadUncommitted, Timing::Free),
        }
    }
}

impl FromStr for Consistency {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::by_name().find(|(known, _)| *known == name).map(|(_, model)| model);
        found.ok_or_else(|| format!("the consistency models are {}", Self::names().join(", ")))
    }
}

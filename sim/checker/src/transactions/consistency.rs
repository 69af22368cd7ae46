//! The consistency models against which transactions are checked.

use std::{fmt, str::FromStr};

use super::violation::Level;

/// A consistency model, as Elle defines it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Consistency {
    /// One serial order explains all reads, and agrees with real time.
    #[default]
    StrictSerializable,
    /// One serial order explains all reads, and agrees with the order of each client.
    StrongSessionSerializable,
    /// One serial order explains all reads.
    Serializable,
    /// Snapshot isolation in which a snapshot has every transaction that had ended.
    StrongSnapshotIsolation,
    /// Snapshot isolation in which a snapshot has the earlier transactions of its client.
    StrongSessionSnapshotIsolation,
    /// Each transaction reads from one snapshot, and none commits over a write that its snapshot lacks.
    SnapshotIsolation,
    /// Only the final writes of committed transactions are read, and no transaction depends on itself.
    ReadCommitted,
}

/// The order in time that a consistency model respects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timing {
    /// Any transaction may come first.
    Free,
    /// The transactions of one client keep their order.
    Process,
    /// A transaction that had ended comes before one that began then.
    RealTime,
}

impl Consistency {
    /// All of them, the default first.
    pub const ALL: [Self; 7] = [
        Self::StrictSerializable,
        Self::StrongSessionSerializable,
        Self::Serializable,
        Self::StrongSnapshotIsolation,
        Self::StrongSessionSnapshotIsolation,
        Self::SnapshotIsolation,
        Self::ReadCommitted,
    ];

    /// Elle's name for it, which `--consistency` takes.
    pub fn name(self) -> &'static str {
        match self {
            Self::StrictSerializable => "strict-serializable",
            Self::StrongSessionSerializable => "strong-session-serializable",
            Self::Serializable => "serializable",
            Self::StrongSnapshotIsolation => "strong-snapshot-isolation",
            Self::StrongSessionSnapshotIsolation => "strong-session-snapshot-isolation",
            Self::SnapshotIsolation => "snapshot-isolation",
            Self::ReadCommitted => "read-committed",
        }
    }

    /// The verdict on a history that has it.
    pub fn verdict(self) -> String {
        match self {
            Self::StrictSerializable => "strictly serializable".into(),
            other => other.name().replace('-', " "),
        }
    }

    /// Its isolation level, and the order in time that it adds.
    pub(super) fn parts(self) -> (Level, Timing) {
        match self {
            Self::StrictSerializable => (Level::Serializability, Timing::RealTime),
            Self::StrongSessionSerializable => (Level::Serializability, Timing::Process),
            Self::Serializable => (Level::Serializability, Timing::Free),
            Self::StrongSnapshotIsolation => (Level::SnapshotIsolation, Timing::RealTime),
            Self::StrongSessionSnapshotIsolation => (Level::SnapshotIsolation, Timing::Process),
            Self::SnapshotIsolation => (Level::SnapshotIsolation, Timing::Free),
            Self::ReadCommitted => (Level::ReadCommitted, Timing::Free),
        }
    }
}

impl fmt::Display for Consistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Consistency {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|model| model.name() == name);
        found.ok_or_else(|| format!("the consistency models are {}", Self::ALL.map(Self::name).join(", ")))
    }
}

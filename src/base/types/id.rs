//! Identifiers. Each kind has its own type, so that they cannot be mixed up. Zero means "not yet known".

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl $name {
            /// The zero id, which means absent or not yet known.
            pub const NONE: Self = Self(0);

            /// Whether this is [`Self::NONE`].
            pub fn is_none(self) -> bool {
                self == Self::NONE
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

id!(
    /// Identifies a shard, and the raft group that replicates it. Prophet never assigns the same id twice.
    ShardId,
    "shard-"
);
id!(
    /// Identifies a store, which holds the data of one node. Prophet assigns a unique id at the first registration.
    StoreId,
    "store-"
);
id!(
    /// Identifies a replica of a shard, or a member of Prophet's raft group. Ids are never reused: a replica that
    /// returns to the same store gets a new one, so that delayed messages can be recognized.
    ReplicaId,
    "replica-"
);
id!(
    /// Identifies a cluster. The Prophet node that bootstraps the cluster picks the id at random.
    ClusterId,
    "cluster-"
);
id!(
    /// Identifies a data directory. The token is picked at random when the directory is created, and survives restarts.
    /// A copy of the directory has the same token, so only its [`DataDirVersion`] tells it from the original.
    NodeToken,
    "node-"
);
/// Identifies one run of a node, from start to exit.
///
/// The low 32 bits are a persisted counter that each start increments, so that messages to an earlier incarnation can
/// be recognized. The [`Incarnation::RANDOM_BITS`] above them are picked at random on each start: two copies of one
/// data directory reach the same counter, but get different random parts. The whole value fits exactly into a JSON
/// number.
///
/// Incarnations are ordered by their counters. If the counters are equal, it is unknown which incarnation came later.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Incarnation(pub u64);

/// A position in the history of a data directory: the incarnation (one run of the node), and the number of write
/// batches committed to all its files. Other nodes remember the latest durable version that they have seen, to detect
/// stale copies. The directory itself records the version at which each incarnation started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DataDirVersion {
    /// The run of the node during which the data directory reached this version.
    pub incarnation: Incarnation,
    /// The total number of write batches that have been committed to the storage engines in the data directory.
    pub batch_count: u64,
}

id!(
    /// Identifies an RPC between nodes. The id is unique within one run of the calling node.
    CallId,
    "call-"
);

impl Incarnation {
    /// The zero incarnation, which means absent or not yet known.
    pub const NONE: Self = Self(0);

    /// The number of random bits in an incarnation. They lie above its low 32 bits, which count the node's starts.
    pub const RANDOM_BITS: u32 = 20;

    /// Whether this is [`Self::NONE`].
    pub fn is_none(self) -> bool {
        self == Self::NONE
    }

    /// Returns the next incarnation, taking its random part from `random`.
    pub fn next(self, random: u64) -> Incarnation {
        let random = random & ((1 << Self::RANDOM_BITS) - 1);
        Incarnation(random << 32 | u64::from(self.number() + 1))
    }

    /// Returns the counter, which is the number of starts up to and including this one.
    pub fn number(self) -> u32 {
        self.0 as u32
    }

    /// Returns whether a data directory that was at incarnation `last_seen` can have reached this one, which must be
    /// the same or a later incarnation. A different incarnation with the same counter belongs to a copy of the
    /// directory.
    pub fn is_same_or_successor_of(self, last_seen: Incarnation) -> bool {
        self == last_seen || self.number() > last_seen.number()
    }

    fn sort_key(self) -> (u32, u64) {
        (self.number(), self.0)
    }
}

impl Ord for Incarnation {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.sort_key().cmp(&other.sort_key())
    }
}

impl PartialOrd for Incarnation {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 >> 32 {
            0 => write!(f, "incarnation-{}", self.number()),
            random => write!(f, "incarnation-{}/{random:x}", self.number()),
        }
    }
}

impl fmt::Debug for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl ShardId {
    /// The id of Prophet's metadata group. The group has its own storage engine, so the id cannot collide with a
    /// shard's.
    pub const METADATA: ShardId = ShardId(0);
}

#[cfg(test)]
mod tests {
    use super::Incarnation;

    #[test]
    fn copied_data_dir_gets_a_distinct_incarnation() {
        let copied = Incarnation(7);
        let real = copied.next(1);
        let copy = copied.next(u64::MAX);
        assert_eq!((real.number(), copy.number()), (8, 8));
        assert!(real > copied && real.is_same_or_successor_of(copied) && real.is_same_or_successor_of(real));
        assert!(
            !copy.is_same_or_successor_of(real)
                && !real.is_same_or_successor_of(copy)
                && !copied.is_same_or_successor_of(real)
        );
        assert!(real.next(5).is_same_or_successor_of(copy) && real.next(5) > copy);
        assert_eq!((copied.to_string(), real.to_string()), ("incarnation-7".into(), "incarnation-8/1".into()));
        assert!(copy.0 < 1 << 53, "a JSON number holds it");
    }
}

//! Ids. Each has its own type, so that no two can be mixed up. Zero means "not yet known".

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl $name {
            /// Not yet known, or none.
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
    /// A shard, and the raft group that replicates it. Prophet gives each id once.
    ShardId,
    "shard-"
);
id!(
    /// A store: the data of a node. Prophet gives the id at the first registration, once.
    StoreId,
    "store-"
);
id!(
    /// A replica of a shard, or a member of Prophet's group. An id is never reused: a replica that returns to the same
    /// store has another one, so that late messages are told apart.
    ReplicaId,
    "replica-"
);
id!(
    /// A cluster. The Prophet node that founds it draws the id.
    ClusterId,
    "cluster-"
);
id!(
    /// A data folder. The id is drawn when the folder is created, and stays over restarts. A new folder has another
    /// one; a copy has the same one and a lower [`Incarnation`].
    NodeToken,
    "node-"
);
/// One run of a node, from its start to its end. Each start raises the durable number in the low 32 bits, so that a
/// message to an earlier incarnation is told apart. It also draws a random part, [`Incarnation::RANDOM_BITS`] above:
/// two copies of one folder come to the same number, but to different random parts. A JSON number holds both exactly.
///
/// Incarnations are ordered by their numbers. Of two with the same number it is not known which came later.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Incarnation(pub u64);

/// A version of a data folder: an incarnation, and the number of batches in all files of the folder. Other nodes
/// remember the last durable version that they heard of. The folder itself lists the version at which each incarnation
/// began.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FolderVersion {
    /// The incarnation.
    pub incarnation: Incarnation,
    /// The number of batches.
    pub batch: u64,
}

id!(
    /// A request between nodes, unique within one incarnation of the asking node.
    CallId,
    "call-"
);

impl Incarnation {
    /// Not yet known, or none.
    pub const NONE: Self = Self(0);

    /// Bits of the random part.
    pub const RANDOM_BITS: u32 = 20;

    /// Whether this is [`Self::NONE`].
    pub fn is_none(self) -> bool {
        self == Self::NONE
    }

    /// The next incarnation, with a random part from `random`.
    pub fn next(self, random: u64) -> Incarnation {
        let random = random & ((1 << Self::RANDOM_BITS) - 1);
        Incarnation(random << 32 | u64::from(self.number() + 1))
    }

    /// The number of incarnations up to this one.
    pub fn number(self) -> u32 {
        self.0 as u32
    }

    /// Whether a folder that was seen in the incarnation `heard` can have come to this one: it is the same or a later
    /// one. Another incarnation with the same number is a copy's.
    pub fn may_follow(self, heard: Incarnation) -> bool {
        self == heard || self.number() > heard.number()
    }

    fn rank(self) -> (u32, u64) {
        (self.number(), self.0)
    }
}

impl Ord for Incarnation {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.rank().cmp(&other.rank())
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
    /// The group of Prophet's metadata. It has an engine of its own, so its id cannot meet that of a shard.
    pub const METADATA: ShardId = ShardId(0);
}

#[cfg(test)]
mod tests {
    use super::Incarnation;

    #[test]
    fn a_copy_comes_to_the_same_number_and_is_told_apart() {
        let copied = Incarnation(7);
        let (real, copy) = (copied.next(1), copied.next(u64::MAX));
        assert_eq!((real.number(), copy.number()), (8, 8));
        assert!(real > copied && real.may_follow(copied) && real.may_follow(real));
        assert!(!copy.may_follow(real) && !real.may_follow(copy) && !copied.may_follow(real));
        assert!(real.next(5).may_follow(copy) && real.next(5) > copy);
        assert_eq!((copied.to_string(), real.to_string()), ("incarnation-7".into(), "incarnation-8/1".into()));
        assert!(copy.0 < 1 << 53, "a JSON number holds it");
    }
}

//! A shard's epoch: two counters that tell an old message from a new one (TiKV's RegionEpoch).

use std::fmt;

use serde::{Deserialize, Serialize};

/// Bits of a counter below those that count losses, see [`Epoch::after_loss`].
const LOSS_BITS: u32 = 32;

/// `conf_ver` grows with each membership change, `version` with each change of the key range. Both only grow.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Epoch {
    /// Raised by each membership change.
    pub conf_ver: u64,
    /// Raised by each split and merge.
    pub version: u64,
}

impl Epoch {
    /// The epoch of a shard that was just created.
    pub const FIRST: Epoch = Epoch { conf_ver: 1, version: 1 };

    /// Of a replica that has no descriptor yet.
    pub const NONE: Epoch = Epoch { conf_ver: 0, version: 0 };

    /// Of a shard that was merged into another one. It is newer than all of its memberships.
    pub const ENDED: Epoch = Epoch { conf_ver: 1 << 55, version: 1 << 55 };

    /// The epoch of a shard that goes on after it has lost the majority of its replicas for good. Both counters are
    /// further ahead than a lost replica can have come.
    pub fn after_loss(self) -> Epoch {
        let ahead = |counter: u64| ((counter >> LOSS_BITS) + 1) << LOSS_BITS;
        Epoch { conf_ver: ahead(self.conf_ver), version: ahead(self.version) }
    }

    /// This epoch, advanced as if the shard had been through at least so many `losses`.
    pub fn with_losses_at_least(self, losses: u64) -> Epoch {
        let least = losses << LOSS_BITS;
        Epoch { conf_ver: self.conf_ver.max(least), version: self.version.max(least) }
    }

    /// How often the shard has lost its majority for good. In a cluster that was restored from a backup, the count goes
    /// on from [`crate::config::ClusterSettings::first_generation`].
    pub fn losses(self) -> u64 {
        self.conf_ver >> LOSS_BITS
    }

    /// As [`Self::losses`], but it also counts those of the shards that were merged into this one.
    pub fn losses_of_keys(self) -> u64 {
        self.version >> LOSS_BITS
    }

    /// Whether some of the shard's keys have been through a recovery. A merge passes only `version` on.
    pub fn follows_loss(self) -> bool {
        self.conf_ver.max(self.version) >> LOSS_BITS > 0
    }

    /// Whether a shard in this epoch has replaced the rows that some of its keys had in the epoch `older`. A recovery
    /// replaces all, whatever version it has reached.
    #[doc(hidden)]
    pub fn supersedes_rows_of(self, older: Epoch) -> bool {
        self.version >= older.version || self.follows_loss()
    }

    /// Whether `self` is older than `other` in either counter.
    pub fn is_older_than(self, other: Epoch) -> bool {
        self.conf_ver < other.conf_ver || self.version < other.version
    }
}

impl fmt::Debug for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.conf_ver, self.version)
    }
}

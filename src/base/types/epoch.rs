//! A shard's epoch: two counters that detect stale messages, like TiKV's `RegionEpoch`.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The number of low bits in an epoch counter. The bits above them count quorum losses; see
/// [`Epoch::after_quorum_loss`].
const QUORUM_LOSS_COUNT_SHIFT: u32 = 32;

/// The version of a shard's membership (`conf_ver`) and of its key range (`version`). Neither counter ever decreases.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Epoch {
    /// The membership version, increased by each membership change.
    pub conf_ver: u64,
    /// The key range version, increased by each split and merge.
    pub version: u64,
}

impl Epoch {
    /// The epoch of a shard that was just created.
    pub const FIRST: Epoch = Epoch { conf_ver: 1, version: 1 };

    /// The epoch of a replica that has no shard descriptor yet.
    pub const NONE: Epoch = Epoch { conf_ver: 0, version: 0 };

    /// The epoch of a shard that was merged into another one. It is newer than any epoch that the shard ever had.
    pub const MERGED: Epoch = Epoch { conf_ver: 1 << 55, version: 1 << 55 };

    /// Returns the epoch with which a shard continues after permanently losing its quorum. Both counters jump beyond
    /// any value that a lost replica can have reached.
    pub fn after_quorum_loss(self) -> Epoch {
        let ahead = |counter: u64| ((counter >> QUORUM_LOSS_COUNT_SHIFT) + 1) << QUORUM_LOSS_COUNT_SHIFT;
        Epoch { conf_ver: ahead(self.conf_ver), version: ahead(self.version) }
    }

    /// Returns this epoch, advanced as if the shard had recovered from at least `losses` quorum losses.
    pub fn with_min_quorum_losses(self, losses: u64) -> Epoch {
        let least = losses << QUORUM_LOSS_COUNT_SHIFT;
        Epoch { conf_ver: self.conf_ver.max(least), version: self.version.max(least) }
    }

    /// Returns how often the shard has permanently lost its quorum. In a cluster that was restored from a backup, the
    /// count starts at [`crate::config::ClusterSettings::first_generation`].
    pub fn quorum_loss_count(self) -> u64 {
        self.conf_ver >> QUORUM_LOSS_COUNT_SHIFT
    }

    /// Returns the number of quorum losses like [`Self::quorum_loss_count`], but also accounts for shards that were
    /// merged into this one.
    pub fn quorum_losses_including_merged(self) -> u64 {
        self.version >> QUORUM_LOSS_COUNT_SHIFT
    }

    /// Returns whether any of the shard's keys went through a recovery from quorum loss. Both counters are checked,
    /// because a merge inherits only the `version` of the absorbed shard, not its `conf_ver`.
    pub fn was_recovered_from_quorum_loss(self) -> bool {
        self.conf_ver.max(self.version) >> QUORUM_LOSS_COUNT_SHIFT > 0
    }

    /// Returns whether a shard at this epoch has data at least as new as a replica of the same keys at the epoch
    /// `older`. A shard that was recovered from quorum loss always counts as newer, regardless of its version.
    #[doc(hidden)]
    pub fn supersedes_rows_of(self, older: Epoch) -> bool {
        self.version >= older.version || self.was_recovered_from_quorum_loss()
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

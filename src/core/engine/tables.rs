//! The engine's tables. Their [keys](super::table_keys) are compared bytewise.

use redb::TableDefinition;

/// Identifies a table. The WAL stores a table by its position in this enum, so new variants must come last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, strum::VariantArray)]
pub enum Table {
    /// Raft log entries, keyed by [`log_key`](super::log_key).
    Log,
    /// The raft hard state (term, vote and commit index) of each group, keyed by [`group_key`](super::group_key).
    Hard,
    /// The applied index, membership and state machine metadata of each group, keyed by
    /// [`group_key`](super::group_key).
    Group,
    /// The lowest replica id that may still be created for each shard, keyed by [`group_key`](super::group_key).
    Tombstone,
    /// Key ranges of destroyed replicas whose rows are yet to be deleted, keyed by shard and replica.
    Garbage,
    /// Staged rows of incoming raft snapshots, keyed by [`staged_row_key`](super::staged_row_key).
    Stage,
    /// Raft snapshots that are being installed, keyed by [`group_key`](super::group_key).
    Install,
    /// User keys in a store's engine, or cluster metadata in Prophet's.
    Data,
    /// The node's own records, such as the format version, its identity and peer addresses.
    Meta,
    /// Headers of long `Data` rows that were updated without rewriting the value, such as by a lock or a new TTL.
    /// Internal to the engine, see `engine::headers`.
    #[doc(hidden)]
    Headers,
}

impl Table {
    /// All tables that code outside the engine may use. They exist in every version of the file format.
    pub const ALL: &[Table] = Self::WRITABLE_BY_BATCH.split_at(Table::Headers as usize).0;

    /// All tables that a batch may change.
    pub(super) const WRITABLE_BY_BATCH: &[Table] = <Self as strum::VariantArray>::VARIANTS;

    /// Returns whether this table's long values are stored in the value log instead of the B-tree, provided that the
    /// engine has a value log.
    pub(super) fn uses_value_log(self) -> bool {
        matches!(self, Table::Data | Table::Stage)
    }

    pub(super) fn definition(self) -> TableDefinition<'static, &'static [u8], &'static [u8]> {
        TableDefinition::new(match self {
            Table::Log => "log",
            Table::Hard => "hard",
            Table::Group => "group",
            Table::Tombstone => "tombstone",
            Table::Garbage => "garbage",
            Table::Stage => "stage",
            Table::Install => "install",
            Table::Data => "data",
            Table::Meta => "meta",
            Table::Headers => "heads",
        })
    }
}

//! The tables. Their [keys](super::table_keys) are compared as bytes.

use redb::TableDefinition;

/// A table. `Log` and `Hard` belong to the raft log, the others to the data. The journal stores a table's position in
/// this list, so new ones come last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, strum::VariantArray)]
pub enum Table {
    /// Raft entries, by [`log_key`](super::log_key).
    Log,
    /// Term, vote and commit of each group, by [`group_key`](super::group_key).
    Hard,
    /// Applied index, membership and the machine's own row of each group, by [`group_key`](super::group_key).
    Group,
    /// The lowest replica id of a shard that may still be created, by [`group_key`](super::group_key).
    Tombstone,
    /// Ranges of destroyed replicas whose rows are still to be removed, by shard and replica.
    Garbage,
    /// Staged rows of incoming snapshots, by [`stage_key`](super::stage_key).
    Stage,
    /// Snapshots that are being installed, by [`group_key`](super::group_key).
    Install,
    /// The users' keys (in the store's engine), metadata rows (in Prophet's).
    Data,
    /// The node's own records: format, identity, addresses.
    Meta,
    /// The newer heads of long rows of `Data`, in format 13. Only the engine uses it, see `engine::heads`.
    #[doc(hidden)]
    Heads,
}

impl Table {
    /// All tables that callers use. Every format has them.
    pub const ALL: &[Table] = Self::JOURNALED.split_at(Table::Heads as usize).0;

    /// All tables that a batch may change.
    pub(super) const JOURNALED: &[Table] = <Self as strum::VariantArray>::VARIANTS;

    /// Whether its long values lie in a file of their own, in format 12.
    pub(super) fn has_long_values(self) -> bool {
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
            Table::Heads => "heads",
        })
    }
}

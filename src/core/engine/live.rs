//! The bytes that an engine has to keep. The rest of its files is [slack](super::slack).

/// The bytes of a new file, as a multiple of those of its rows: pages may be half empty.
pub(super) const PAGES_PER_ROWS: u64 = 2;

/// The rows that the owner of an engine has. It knows of deletions long before a flush does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Live {
    /// Bytes of keys and values in [`super::Table::Data`].
    pub rows: u64,
    /// Bytes of the entries in [`super::Table::Log`].
    pub logs: u64,
}

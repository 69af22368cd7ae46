//! Storage engine errors.

use std::path::PathBuf;

use bytes::Bytes;

use super::{FORMAT_VERSION, OLD_LAYOUT_FORMAT, REDB_ONLY_FORMAT_VERSION, Table};
use crate::{
    env::{CORRUPTION_MESSAGE_SUFFIX, ReadFault, ZeroedBlockError},
    types::{ShardId, abbreviate_key},
};

/// A disk failure, or a problem with the stored data. The node exits unless it can repair the corruption.
#[derive(Debug, Clone, thiserror::Error)]
pub enum EngineError {
    /// An error reported by redb or the disk.
    #[error("{0}")]
    Disk(String),
    /// A redb page or the WAL is corrupt or unreadable. The node may replace its files.
    #[error("{1}")]
    CorruptFile(ReadFault, FailedRead),
    /// The file has a format version that this build cannot open.
    #[error("{path}: data format {found}; this build reads format {REDB_ONLY_FORMAT_VERSION} to {FORMAT_VERSION}. {}", advice_for_unsupported_format(*found))]
    UnsupportedFormat {
        /// The path of the file.
        path: PathBuf,
        /// The format version found in the file.
        found: u64,
    },
    /// A row cannot be decoded.
    #[error("a row is damaged: {0}")]
    CorruptRow(String),
    /// The value of this key in the value log is corrupt. The engine keeps running, and [can repair the
    /// value](super::Engine::repair).
    #[error("store.values: the value of \"{}\" is not what was written there: {CORRUPTION_MESSAGE_SUFFIX}", abbreviate_key(.0))]
    CorruptValue(Bytes),
    /// A [non-blocking](super::ReadBlockingMode::NonBlocking) read needs a row that is not cached. The engine keeps
    /// running.
    #[error("a row is not in memory")]
    NotCached(Box<CacheMiss>),
}

/// Details of a read that hit a corrupt or unreadable page.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct FailedRead {
    /// The error message.
    pub message: String,
    /// Whether the corrupt block contained only zeros.
    pub is_block_zeroed: bool,
    /// The shard that was being processed when the read failed, if any.
    pub shard: Option<ShardId>,
}

/// A cache miss: identifies the row for which a read would have blocked on the disk.
#[derive(Debug, Clone)]
pub struct CacheMiss {
    /// The table that was being read.
    pub table: Table,
    /// The key that was being read. If a scan needed a B-tree page that is not cached, this is the start of the range
    /// that remains to be scanned.
    pub key: Vec<u8>,
    /// True if the miss was in the value log, false if it was on a B-tree page.
    pub is_in_value_log: bool,
    /// If the cache miss was on a B-tree page during a scan, the end of the key range that the scan has yet to read.
    pub scan_end: Option<Vec<u8>>,
}

/// Returns advice for an administrator whose data directory has the unsupported format `found`.
fn advice_for_unsupported_format(found: u64) -> &'static str {
    match found {
        OLD_LAYOUT_FORMAT => "A node of this build migrates the folder when it starts; stop all older nodes first",
        FORMAT_VERSION.. => "A newer build wrote the folder; use that build or a later one",
        _ => {
            "No release wrote this format, and it cannot be migrated. Start the build that wrote it, read the keys with \
             its `matrixkv ctl scan`, and write them to a new cluster with `matrixkv ctl load`"
        }
    }
}

impl EngineError {
    pub(super) fn from_redb(error: impl Into<redb::Error>) -> Self {
        match error.into() {
            redb::Error::Io(error) => Self::io(&error),
            error @ redb::Error::Corrupted(_) => Self::corruption(error),
            error => Self::Disk(error.to_string()),
        }
    }

    /// Converts an I/O error, preserving its [`ReadFault`] if it has one.
    pub fn io(error: &std::io::Error) -> Self {
        match ReadFault::from_error(error) {
            Some(fault) => {
                let is_zeroed = error.get_ref().is_some_and(|inner| inner.is::<ZeroedBlockError>());
                Self::CorruptFile(
                    fault,
                    FailedRead { message: error.to_string(), is_block_zeroed: is_zeroed, shard: None },
                )
            }
            None => Self::Disk(error.to_string()),
        }
    }

    pub(super) fn corruption(message: impl std::fmt::Display) -> Self {
        Self::io(&ReadFault::WrongBytes.into_io_error(message.to_string()))
    }

    /// Rewrites the message of a disk error with `text`, preserving the kind of error.
    pub(super) fn map_message(self, text: impl FnOnce(String) -> String) -> Self {
        match self {
            Self::Disk(message) => Self::Disk(text(message)),
            Self::CorruptFile(fault, read) => {
                Self::CorruptFile(fault, FailedRead { message: text(read.message), ..read })
            }
            other => other,
        }
    }
}

impl From<crate::wire::CodecError> for EngineError {
    fn from(error: crate::wire::CodecError) -> Self {
        Self::CorruptRow(error.to_string())
    }
}

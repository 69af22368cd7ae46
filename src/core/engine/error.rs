//! The errors of an engine.

use std::path::PathBuf;

use bytes::Bytes;

use super::{FORMAT_VERSION, PLAIN_FORMAT, Table, old_layout};
use crate::{
    env::{DAMAGED, ReadFault, Zeroed},
    types::{ShardId, brief},
};

/// A failure of the disk or of the stored data. The node exits, unless it can repair what is damaged.
#[derive(Debug, Clone, thiserror::Error)]
pub enum EngineError {
    /// An error of redb or of the disk.
    #[error("{0}")]
    Disk(String),
    /// A page or the journal cannot be read as it was written. The node may replace its files.
    #[error("{1}")]
    BadFile(ReadFault, BadRead),
    /// Another version of MatrixKV wrote the file.
    #[error("{path}: data format {found}; this build reads format {PLAIN_FORMAT} to {FORMAT_VERSION}. {}", remedy(*found))]
    Format {
        /// The file.
        path: PathBuf,
        /// The file's version.
        found: u64,
    },
    /// A row cannot be decoded.
    #[error("a row is damaged: {0}")]
    Damaged(String),
    /// The long value of this key is damaged. The engine goes on, and [can repair it](super::Engine::repair).
    #[error("store.values: the value of \"{}\" is not what was written there: {DAMAGED}", brief(.0))]
    DamagedValue(Bytes),
    /// A read that [may not wait](super::Patience::Fails) needs a row that is in no cache. The engine goes on.
    #[error("a row is not in memory")]
    Cold(Box<Miss>),
}

/// A read that has met a bad page.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct BadRead {
    /// The error in words.
    pub why: String,
    /// Whether a block had only zeros.
    pub is_zeroed: bool,
    /// The shard whose turn has met the error, if one has.
    pub shard: Option<ShardId>,
}

/// The row at which a read would have waited for the disk.
#[derive(Debug, Clone)]
pub struct Miss {
    /// Its table.
    pub table: Table,
    /// Its key. For a page of a scan it is the start of the range that is not read yet.
    pub key: Vec<u8>,
    /// Whether its long value is cold, and not its page of the tree.
    pub is_value: bool,
    /// The end of that range, if a scan has missed a page of the tree.
    pub scan_end: Option<Vec<u8>>,
}

/// The advice for an administrator whose folder has the format `found`.
fn remedy(found: u64) -> &'static str {
    match found {
        old_layout::FORMAT => "A node of this build migrates the folder when it starts; stop all older nodes first",
        FORMAT_VERSION.. => "A newer build wrote the folder; use that build or a later one",
        _ => {
            "No release wrote this format, and it cannot be migrated. Start the build that wrote it, read the keys with \
             its `matrixkv ctl scan`, and write them to a new cluster with `matrixkv ctl load`"
        }
    }
}

impl EngineError {
    pub(super) fn disk(error: impl Into<redb::Error>) -> Self {
        match error.into() {
            redb::Error::Io(error) => Self::io(&error),
            error @ redb::Error::Corrupted(_) => Self::wrong_bytes(error),
            error => Self::Disk(error.to_string()),
        }
    }

    /// An error of the disk, with its [`ReadFault`] if it has one.
    pub fn io(error: &std::io::Error) -> Self {
        match ReadFault::of(error) {
            Some(fault) => {
                let is_zeroed = error.get_ref().is_some_and(|inner| inner.is::<Zeroed>());
                Self::BadFile(fault, BadRead { why: error.to_string(), is_zeroed, shard: None })
            }
            None => Self::Disk(error.to_string()),
        }
    }

    pub(super) fn wrong_bytes(why: impl std::fmt::Display) -> Self {
        Self::io(&ReadFault::WrongBytes.error(why.to_string()))
    }

    /// This error of the disk with another text. Its kind stays.
    pub(super) fn reworded(self, text: impl FnOnce(String) -> String) -> Self {
        match self {
            Self::Disk(why) => Self::Disk(text(why)),
            Self::BadFile(fault, read) => Self::BadFile(fault, BadRead { why: text(read.why), ..read }),
            other => other,
        }
    }
}

impl From<crate::wire::CodecError> for EngineError {
    fn from(error: crate::wire::CodecError) -> Self {
        Self::Damaged(error.to_string())
    }
}

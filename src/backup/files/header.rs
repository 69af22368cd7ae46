//! The first lines of a backup file, which identify its cluster and its base without reading its rows.

use std::path::Path;

use matrixkv_client::row_format::FILE_HEADER_LINE;
use serde::{Deserialize, Serialize};

use super::{
    lines::Lines,
    parts::{CLUSTER, EXTENSION_OF_INCREMENT, INCREMENT, Link, SINCE},
};
use crate::{Repository, Result};

/// The size of one read. A second read is needed only if the shard's range has a long key.
const PIECE_BYTES: usize = 16 << 10;

/// The header of a backup file. Its content has not been verified against the file's checksum.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Header {
    /// The cluster id. Early releases do not record it.
    pub cluster: Option<u64>,
    /// The base of an increment.
    pub since: Option<Link>,
}

impl Header {
    /// Returns whether the file with this name belongs to an increment.
    pub fn is_of_increment(name: &str) -> bool {
        name.ends_with(EXTENSION_OF_INCREMENT)
    }

    /// Reads the header, or returns `None` if the file does not begin as its extension requires.
    pub fn read(repository: &Repository, path: &Path) -> Result<Option<Header>> {
        let mut lines = Lines::new(repository, path, PIECE_BYTES);
        let mut after = |start: &str| {
            let line = lines.next()?;
            Result::<_>::Ok(String::from_utf8_lossy(&line).strip_prefix(start).map(|rest| rest.trim_end().to_owned()))
        };
        let is_increment = Header::is_of_increment(&path.to_string_lossy());
        if is_increment && after(INCREMENT)?.is_none() || after(FILE_HEADER_LINE)?.is_none() {
            return Ok(None);
        }
        let cluster = after(CLUSTER)?.and_then(|id| id.parse().ok());
        if !is_increment {
            return Ok(Some(Header { cluster, since: None }));
        }
        let link = after(SINCE)?.and_then(|json| serde_json::from_str(&json).ok());
        Ok(link.map(|link| Header { cluster, since: Some(link) }))
    }
}

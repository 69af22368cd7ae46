//! Lists the write locks in a store's rows, for the dry run of a recovery from quorum loss. This only needs a read view
//! of the engine, so the node runs it outside the driver loop.

use super::stored_replicas;
use crate::{
    engine::{EngineError, View},
    shard::RowHeader,
    wire::LockPage,
};

/// The maximum number of rows examined for one page. Only rows with a lock, a TTL or a write id are examined.
const ROWS_EXAMINED_PER_PAGE_MAX: usize = 16_384;
/// The size limit for one page of the list of locked keys. The page ends once the total length of its keys reaches this
/// many bytes.
const LOCK_PAGE_KEY_BYTES_MAX: usize = 256 << 10;

/// Returns a page of the keys that transactions have write-locked, starting at `from`, across all replicas in `view`.
pub fn stored_locks(view: &View, from: &[u8]) -> Result<LockPage, EngineError> {
    let replicas = stored_replicas(view)?;
    let flagged = view.keys_with_row_metadata(from, &[], ROWS_EXAMINED_PER_PAGE_MAX)?;
    let mut locks = Vec::new();
    let mut bytes = 0;
    for key in flagged.keys {
        if bytes >= LOCK_PAGE_KEY_BYTES_MAX {
            return Ok(LockPage { locks, next_key: Some(key.into()) });
        }
        // Skip a key that lies in no replica's range. It is left over from a removed replica, whose rows keep their
        // locks until they are deleted.
        if let Some(header) = RowHeader::read(view, &key)?
            && let Some((owner, _)) = header.row_without_value.write_lock()
            && replicas.iter().any(|replica| replica.shard.range.contains(&key))
        {
            bytes += key.len() + owner.primary.len();
            locks.push((key.into(), owner.clone()));
        }
    }
    Ok(LockPage { locks, next_key: flagged.search_resume_key.map(Into::into) })
}

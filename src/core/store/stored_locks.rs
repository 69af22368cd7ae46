//! Lists the write locks in a store's rows, for the preview of a recovery. It works on a view, so the node runs it beside
//! the driver.

use super::stored_replicas;
use crate::{
    engine::{EngineError, View},
    shard::Head,
    wire::LockPage,
};

/// Rows that one page examines. These are the rows with a lock, a TTL or a write id.
const ROWS_MAX: usize = 16_384;
/// Bytes of keys after which a page ends.
const BYTES_MAX: usize = 256 << 10;

/// The first keys from `from` on that a transaction has locked for a write, in all replicas of `view`.
pub fn stored_locks(view: &View, from: &[u8]) -> Result<LockPage, EngineError> {
    let replicas = stored_replicas(view)?;
    let flagged = view.flagged_keys(from, &[], ROWS_MAX)?;
    let mut locks = Vec::new();
    let mut bytes = 0;
    for key in flagged.keys {
        if bytes >= BYTES_MAX {
            return Ok(LockPage { locks, next: Some(key.into()) });
        }
        // The rows of a removed replica keep their locks until they are erased.
        if let Some(head) = Head::read(view, &key)?
            && let Some((owner, _)) = head.row.writer()
            && replicas.iter().any(|replica| replica.shard.range.contains(&key))
        {
            bytes += key.len() + owner.primary.len();
            locks.push((key.into(), owner.clone()));
        }
    }
    Ok(LockPage { locks, next: flagged.next.map(Into::into) })
}

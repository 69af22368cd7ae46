//! Reads the stored rows that hold the keys of an etcd keyspace, one row per key. These rows may be older or newer than
//! the revision that a client reads at. This is the first half of a [view](super::view)'s read: the second half
//! corrects the rows using the keyspace's log.

use bytes::Bytes;
use matrixkv_base::{invariant::invariant, probe::probe, types::KeyRange};
use prost::Message;

use super::{
    applied_history::AppliedRevisionHistory,
    keyspace_cache::KeyspaceCache,
    page::{KeyValuePage, PageReadMode},
};
use crate::{
    format::{Error, proto::KeyValue, rows::Head},
    host::{Scan, ScanQueueChoice, StaleRead, StalenessBound},
};

/// A page of per-key rows as they are stored. The rows may be older or newer than the revision being read, and still
/// have to be corrected with the events in the log.
#[derive(Clone)]
pub(super) struct StoredPage {
    pub page: KeyValuePage,
    /// The keyspace's generation before the rows were read. The generation changes when an admin tool replaces the
    /// keyspace's contents.
    pub keyspace_generation: u64,
    /// A revision up to which the keyspace's event log had been applied to the rows that store each key's value. The
    /// page reflects all events up to this revision, and possibly later ones.
    pub applied_revision: i64,
}

impl StoredPage {
    /// Reads the first rows of `range`. `before` must be a head (the keyspace's metadata row) that was read before this
    /// call, so that the rows reflect at least the revision `before.applied`.
    pub async fn read(
        cache: &KeyspaceCache,
        range: &KeyRange,
        mode: PageReadMode,
        before: &Head,
        queue: ScanQueueChoice,
    ) -> Result<StoredPage, Error> {
        let keyspace_generation = before.generation;
        // Do not read the key's stored value if the cached part of the keyspace's log has a newer event for the key
        // that is not applied yet. That event determines the key's contents anyway, and the stored row may be locked by
        // the transaction that applies the event.
        if mode == PageReadMode::SingleKey && cache.has_unapplied_event_in(range, before) {
            return Ok(StoredPage {
                page: KeyValuePage::default(),
                keyspace_generation,
                applied_revision: before.applied,
            });
        }
        let bounds = cache
            .with_applied_history(AppliedRevisionHistory::stale_read_bounds)
            .expect("an applied revision is recorded with the first head");
        let bytes_max = cache.limits().row_and_page_bytes_max;
        let rows = || cache.row_keys.current_value_range(range);
        let StaleRead { rows: page, as_of } = match mode {
            PageReadMode::SingleKey => get_current_value(cache, &range.start, bounds.staleness_bound).await?,
            PageReadMode::KeysWithValues(rows_max) => {
                scan(cache, Scan::with_values(rows(), rows_max, bytes_max).in_queue(queue), bounds.staleness_bound)
                    .await?
            }
            PageReadMode::KeysOnly(rows_max) => {
                scan(cache, Scan::keys(rows(), rows_max, bytes_max).in_queue(queue), bounds.staleness_bound).await?
            }
        };
        let Some(as_of) = as_of else {
            return Ok(StoredPage { page, keyspace_generation, applied_revision: before.applied });
        };
        invariant!(
            as_of > bounds.staleness_bound.last_read_required_after,
            "the local replica served rows older than every recorded applied revision"
        );
        let applied_revision = cache
            .with_applied_history(|history| history.latest_before(as_of))
            .unwrap_or(bounds.oldest_applied_revision)
            .min(before.applied);
        probe!(
            Etcd,
            applied_revision < before.applied,
            "an etcd read corrects the rows of its node's replica from an older mark"
        );
        Ok(StoredPage { page, keyspace_generation, applied_revision })
    }
}

async fn get_current_value(
    cache: &KeyspaceCache,
    key: &[u8],
    freshness: StalenessBound,
) -> Result<StaleRead<KeyValuePage>, Error> {
    let StaleRead { rows, as_of } = cache.storage().get_stale(cache.row_keys.current_value_key(key), freshness).await?;
    let kv = rows.map(|row| decode_kv(Bytes::copy_from_slice(key), row)).transpose()?;
    Ok(StaleRead { rows: KeyValuePage { kvs: Vec::from_iter(kv), next_page_start: None }, as_of })
}

async fn scan(cache: &KeyspaceCache, scan: Scan, freshness: StalenessBound) -> Result<StaleRead<KeyValuePage>, Error> {
    let prefix = cache.row_keys.current_value_key(&[]).len();
    let StaleRead { rows: (found, next), as_of } = cache.storage().scan_stale(scan, freshness).await?;
    let kvs = found.into_iter().map(|(key, row)| decode_kv(key.slice(prefix..), row)).collect::<Result<_, _>>()?;
    Ok(StaleRead { rows: KeyValuePage { kvs, next_page_start: next.map(|next| next[prefix..].to_vec()) }, as_of })
}

fn decode_kv(key: Bytes, row: Bytes) -> Result<KeyValue, Error> {
    Ok(KeyValue { key, ..KeyValue::decode(row).map_err(|_| Error::corrupt("the row of a key is malformed"))? })
}

//! Reads the current rows as they are stored. This is the first half of a [view](super::view)'s read, which then
//! corrects them from the log.

use bytes::Bytes;
use matrixkv_base::{invariant::invariant, probe::probe, types::KeyRange};
use prost::Message;

use super::{
    applied_history::AppliedHistory,
    mirror::KeyspaceMirror,
    page::{Page, PageSpec},
};
use crate::{
    format::{Error, proto::KeyValue, rows::Head},
    host::{Freshness, Scan, ScanQueue, StaleRead},
};

/// A page of stored rows that has not been corrected from the log yet.
#[derive(Clone)]
pub(super) struct StoredPage {
    pub page: Page,
    /// The generation of the keyspace before the rows were read.
    pub generation: u64,
    /// An applied revision. The rows reflect at least all events up to it.
    pub applied: i64,
}

impl StoredPage {
    /// Reads the first rows of `range`. `before` must be a head that was read before this call.
    pub async fn read(
        mirror: &KeyspaceMirror,
        range: &KeyRange,
        want: PageSpec,
        before: &Head,
        queue: ScanQueue,
    ) -> Result<StoredPage, Error> {
        let generation = before.generation;
        // Skip the row: a recent event determines the key's contents anyway, and the applier may have the row locked.
        if want == PageSpec::Key && mirror.has_recent_event(range, before) {
            return Ok(StoredPage { page: Page::default(), generation, applied: before.applied });
        }
        let span = mirror.with_applied_history(AppliedHistory::span).expect("a head is known");
        let bytes_max = mirror.limits().part_bytes;
        let rows = || mirror.rows.current_range(range);
        let StaleRead { rows: page, as_of } = match want {
            PageSpec::Key => get(mirror, &range.start, span.recency).await?,
            PageSpec::Values(rows_max) => {
                scan(mirror, Scan::values(rows(), rows_max, bytes_max).in_queue(queue), span.recency).await?
            }
            PageSpec::Keys(rows_max) => {
                scan(mirror, Scan::keys(rows(), rows_max, bytes_max).in_queue(queue), span.recency).await?
            }
        };
        let Some(as_of) = as_of else { return Ok(StoredPage { page, generation, applied: before.applied }) };
        invariant!(as_of > span.recency.required, "a replica serves rows that are older than every mark");
        let applied =
            mirror.with_applied_history(|marks| marks.latest_before(as_of)).unwrap_or(span.oldest).min(before.applied);
        probe!(
            Etcd,
            applied < before.applied,
            "an etcd read corrects the rows of its node's replica from an older mark"
        );
        Ok(StoredPage { page, generation, applied })
    }
}

async fn get(mirror: &KeyspaceMirror, key: &[u8], recency: Freshness) -> Result<StaleRead<Page>, Error> {
    let StaleRead { rows, as_of } = mirror.storage().get_stale(mirror.rows.current(key), recency).await?;
    let kv = rows.map(|row| decode_kv(Bytes::copy_from_slice(key), row)).transpose()?;
    Ok(StaleRead { rows: Page { kvs: Vec::from_iter(kv), next: None }, as_of })
}

async fn scan(mirror: &KeyspaceMirror, scan: Scan, recency: Freshness) -> Result<StaleRead<Page>, Error> {
    let prefix = mirror.rows.current(&[]).len();
    let StaleRead { rows: (found, next), as_of } = mirror.storage().scan_stale(scan, recency).await?;
    let kvs = found.into_iter().map(|(key, row)| decode_kv(key.slice(prefix..), row)).collect::<Result<_, _>>()?;
    Ok(StaleRead { rows: Page { kvs, next: next.map(|next| next[prefix..].to_vec()) }, as_of })
}

fn decode_kv(key: Bytes, row: Bytes) -> Result<KeyValue, Error> {
    Ok(KeyValue { key, ..KeyValue::decode(row).map_err(|_| Error::corrupt("the row of a key is malformed"))? })
}

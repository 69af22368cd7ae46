//! Prefetches the rows that a request will probably need. Rows may be older or newer than the requested revision, so
//! each read of rows must be followed by a read of the keyspace's head (metadata) row, to find the log events that
//! correct them. Fetching all rows up front lets one read of the head cover them all. A wrong guess only costs an extra
//! round trip.

use std::{borrow::Cow, collections::BTreeMap};

use futures_util::{StreamExt, stream::FuturesUnordered};
use matrixkv_base::types::KeyRange;

use super::{page::PageReadMode, range, view::KeyspaceView};
use crate::format::{
    Error,
    proto::{Compare, Op, RangeRequest, TxnRequest},
};

/// The maximum number of individual keys to prefetch, all concurrently.
const PREFETCH_KEYS_MAX: usize = 128;

/// The keys and ranges that a transaction may read.
#[derive(Default)]
struct ReadSet<'a> {
    /// The individual keys that the transaction may read. The flag is set if a key is read at an explicit revision, in
    /// which case the cache of current key values cannot serve it.
    single_keys: BTreeMap<&'a [u8], bool>,
    ranges: Vec<Cow<'a, RangeRequest>>,
}

impl<'a> ReadSet<'a> {
    fn add(&mut self, txn: &'a TxnRequest) {
        for Compare { key, range_end, .. } in &txn.compare {
            if range_end.is_empty() {
                self.single_keys.entry(key).or_default();
            } else {
                self.ranges.push(Cow::Owned(RangeRequest {
                    key: key.clone(),
                    range_end: range_end.clone(),
                    ..RangeRequest::default()
                }));
            }
        }
        for op in txn.ops() {
            match op {
                Op::Range(range) if range.range_end.is_empty() => {
                    *self.single_keys.entry(&range.key).or_default() |= range.revision > 0
                }
                Op::Range(range) => self.ranges.push(Cow::Borrowed(range)),
                Op::Txn(nested) => self.add(nested),
                Op::Put(_) | Op::Delete(_) => {}
            }
        }
    }
}

/// Prefetches up to about one page of rows for the read-only transaction `txn`.
pub(crate) async fn prefetch(view: &KeyspaceView<'_>, txn: &TxnRequest) -> Result<(), Error> {
    // A single get of the latest revision gains nothing from prefetching: it reads only one row anyway.
    let is_get = |op| matches!(op, Op::Range(range) if range.range_end.is_empty() && range.revision <= 0);
    if txn.compare.is_empty() && txn.ops().count() == 1 && txn.ops().all(is_get) {
        return Ok(());
    }
    Box::pin(prefetch_read_set(view, txn)).await
}

async fn prefetch_read_set(view: &KeyspaceView<'_>, txn: &TxnRequest) -> Result<(), Error> {
    let mut read_set = ReadSet::default();
    read_set.add(txn);
    read_set.single_keys.retain(|key, is_old| *is_old || !view.cache.has_cached_key(key));
    let mut bytes_left = view.cache.limits().row_and_page_bytes_max;
    let ranges = Vec::from_iter(read_set.single_keys.into_keys().take(PREFETCH_KEYS_MAX).map(KeyRange::of_key));
    let mut reads =
        FuturesUnordered::from_iter(ranges.iter().map(|range| view.prefetch(range, PageReadMode::SingleKey)));
    while bytes_left > 0
        && let Some(read) = reads.next().await
    {
        bytes_left = bytes_left.saturating_sub(read?.map_or(0, |(bytes, _)| bytes));
    }
    drop(reads);
    for list in &read_set.ranges {
        if bytes_left > 0 {
            bytes_left = bytes_left.saturating_sub(range::prefetch_first_pages(view, list).await?);
        }
    }
    Ok(())
}

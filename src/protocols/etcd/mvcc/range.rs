//! Evaluates a range request, including its filters, sort order, limit and count.

use std::cmp::Ordering;

use bytes::Bytes;
use matrixkv_base::{probe::probe, types::KeyRange};

use super::{
    counts::RangeKeyCount,
    draft::UncommittedKeyspace,
    page::{KeyValuePage, PageReadMode},
    view::KeyspaceView,
};
use crate::{
    format::{
        Error, ErrorCause,
        proto::{KeyValue, RangeRequest, RangeResponse, ResponseHeader, key_range},
        rows::Head,
    },
    host::{MemoryBudget, SCAN_PAGE_ROWS_MAX},
};

const SORT_NONE: i32 = 0;
const SORT_DESCEND: i32 = 2;
const SORT_BY_KEY: i32 = 0;
/// A page that reads only keys holds this many times more rows than a page that also reads values.
const KEYS_ONLY_PAGE_ROWS_FACTOR: usize = 10;

/// Returns what each page reads when visiting all keys of an etcd request: the single key if `range_end` is empty, and
/// otherwise a full page of keys with their values.
pub(crate) fn page_mode_with_values(range_end: &[u8]) -> PageReadMode {
    if range_end.is_empty() { PageReadMode::SingleKey } else { PageReadMode::KeysWithValues(SCAN_PAGE_ROWS_MAX.get()) }
}

fn keys_only_page_mode() -> PageReadMode {
    PageReadMode::KeysOnly(KEYS_ONLY_PAGE_ROWS_FACTOR * SCAN_PAGE_ROWS_MAX.get())
}

/// Returns the memory that `kv` takes in a response.
pub(crate) fn key_value_memory_bytes(kv: &KeyValue) -> usize {
    size_of::<KeyValue>() + kv.key.len() + kv.value.len()
}

impl RangeRequest {
    /// Returns the request's limit, or `usize::MAX` if it has none.
    pub(crate) fn keys_max(&self) -> usize {
        usize::try_from(self.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
    }

    /// Returns whether the response is sorted by ascending key, which is the order in which keys are read.
    pub(crate) fn is_ascending(&self) -> bool {
        self.sort_target == SORT_BY_KEY && self.sort_order != SORT_DESCEND
    }

    /// Fails if the request specifies a revision that is compacted or in the future.
    pub(crate) async fn check_revision(&self, view: &KeyspaceView<'_>) -> Result<(), Error> {
        if self.revision > 0 {
            let head = view.head_row().await?;
            if self.revision > head.revision {
                return Err(ErrorCause::FutureRevision.into());
            }
            if self.revision < head.compacted {
                return Err(ErrorCause::Compacted.into());
            }
        }
        Ok(())
    }

    fn has_filters(&self) -> bool {
        [self.min_mod_revision, self.max_mod_revision, self.min_create_revision, self.max_create_revision] != [0; 4]
    }

    /// Returns whether `kv` passes the request's revision filters.
    fn passes_filters(&self, kv: &KeyValue) -> bool {
        let is_within = |revision, min, max| (min == 0 || revision >= min) && (max == 0 || revision <= max);
        is_within(kv.mod_revision, self.min_mod_revision, self.max_mod_revision)
            && is_within(kv.create_revision, self.min_create_revision, self.max_create_revision)
    }

    /// Returns whether the limit can be applied in key order, before any sorting. It can if the response is sorted by
    /// ascending key. It also can if the request has neither a sort order nor filters: etcd then applies the limit
    /// first and sorts only those keys, whatever the sort target is.
    fn can_limit_before_sorting(&self) -> bool {
        self.is_ascending() || self.sort_order == SORT_NONE && !self.has_filters()
    }

    /// Returns how many keys must be read in full; the rest are only counted. One key beyond the limit is included, to
    /// detect whether there are more.
    pub(crate) fn key_read_limit(&self) -> usize {
        if self.can_limit_before_sorting() { self.keys_max().saturating_add(1) } else { usize::MAX }
    }

    /// Returns what to read from storage for the next page of results. Unless the request has filters, the page is
    /// limited to `wanted`, the number of keys that are still needed.
    fn next_page_mode(&self, wanted: usize) -> PageReadMode {
        match page_mode_with_values(&self.range_end) {
            PageReadMode::KeysWithValues(rows) if !self.has_filters() => PageReadMode::KeysWithValues(rows.min(wanted)),
            mode => mode,
        }
    }

    fn is_sorted_by_value(&self) -> bool {
        self.sort_target == 4
    }

    fn compare_in_sort_order(&self, a: &KeyValue, b: &KeyValue) -> Ordering {
        let ascending = match self.sort_target {
            SORT_BY_KEY => a.key.cmp(&b.key),
            1 => a.version.cmp(&b.version),
            2 => a.create_revision.cmp(&b.create_revision),
            3 => a.mod_revision.cmp(&b.mod_revision),
            _ => a.value.cmp(&b.value),
        };
        if self.sort_order == SORT_DESCEND { ascending.reverse() } else { ascending }
    }
}

/// Iterates page by page over the keys of a range request that pass its filters, in ascending order.
pub(crate) struct RangeCursor<'a> {
    uncommitted_keyspace: &'a UncommittedKeyspace<'a>,
    request: &'a RangeRequest,
    remaining_range: Option<KeyRange>,
    /// The number of keys still to return. Keys after those are only counted.
    keys_left_to_return: usize,
    /// The number of keys seen so far, including those that were filtered out.
    pub seen_key_count: i64,
}

impl<'a> RangeCursor<'a> {
    pub fn new(
        draft: &'a UncommittedKeyspace<'a>,
        request: &'a RangeRequest,
        keys_left_to_return: usize,
    ) -> RangeCursor<'a> {
        RangeCursor {
            uncommitted_keyspace: draft,
            request,
            remaining_range: key_range(&request.key, &request.range_end),
            keys_left_to_return,
            seen_key_count: 0,
        }
    }

    /// Returns the next page, which may be empty, or `None` at the end. May be called again after an error.
    pub async fn next(&mut self) -> Result<Option<Vec<KeyValue>>, Error> {
        let (Some(range), request) = (&self.remaining_range, self.request) else { return Ok(None) };
        let revision = (request.revision > 0).then_some(request.revision);
        if !request.range_end.is_empty() && (request.count_only || self.keys_left_to_return == 0) {
            self.seen_key_count +=
                Box::pin(count_remaining(self.uncommitted_keyspace, range.clone(), revision)).await?;
            self.remaining_range = None;
            return Ok(None);
        }
        let mode = request.next_page_mode(self.keys_left_to_return);
        let KeyValuePage { mut kvs, next_page_start: next } =
            self.uncommitted_keyspace.read_page(range, mode, revision).await?;
        self.remaining_range = next.map(|start| KeyRange { start, end: range.end.clone() });
        self.seen_key_count += kvs.len() as i64;
        kvs.retain(|kv| request.passes_filters(kv) && !request.count_only);
        kvs.truncate(self.keys_left_to_return);
        self.keys_left_to_return -= kvs.len();
        if request.keys_only && !request.is_sorted_by_value() {
            for kv in &mut kvs {
                // Copy the key, because a slice could keep the buffer of the whole page alive.
                (kv.key, kv.value) = (Bytes::copy_from_slice(&kv.key), Bytes::new());
            }
        }
        Ok(Some(kvs))
    }
}

/// Prefetches the rows that a range request will read first: its first page of results, and the first page of the keys
/// that are only counted. Returns their size in bytes.
pub(super) async fn prefetch_first_pages(view: &KeyspaceView<'_>, request: &RangeRequest) -> Result<usize, Error> {
    let Some(mut range) = key_range(&request.key, &request.range_end) else { return Ok(0) };
    let mut bytes = 0;
    if !request.count_only {
        let mode = request.next_page_mode(request.key_read_limit());
        let Some((page_bytes, next)) = view.prefetch(&range, mode).await? else { return Ok(0) };
        bytes = page_bytes;
        let Some(next) = next.filter(|_| mode == PageReadMode::KeysWithValues(request.key_read_limit())) else {
            return Ok(bytes);
        };
        range.start = next;
    }
    let head = view.cache.cached_head().unwrap_or_else(Head::empty);
    let generation_and_revision =
        (head.generation, if request.revision > 0 { request.revision } else { head.revision });
    let counted = match view.cache.key_count_cache().smallest_enclosing_count(generation_and_revision, &range) {
        Some(earlier) if earlier.range == range => return Ok(bytes),
        Some(earlier) => KeyRange { end: range.start, ..earlier.range },
        None => range,
    };
    Ok(bytes + view.prefetch(&counted, keys_only_page_mode()).await?.map_or(0, |(page_bytes, _)| page_bytes))
}

/// Evaluates `request`. The caller must already have checked its revision.
pub(crate) async fn read(
    draft: &UncommittedKeyspace<'_>,
    request: &RangeRequest,
    budget: &mut MemoryBudget<'_>,
) -> Result<RangeResponse, Error> {
    // Keep one key beyond the limit, to detect whether there are more.
    let wanted = request.keys_max().saturating_add(1);
    let mut cursor = RangeCursor::new(draft, request, request.key_read_limit());
    let mut kvs = Vec::new();
    while let Some(page) = cursor.next().await? {
        for kv in page {
            budget.charge(key_value_memory_bytes(&kv))?;
            kvs.push(kv);
            if kvs.len() >= wanted.saturating_mul(2) {
                sort_and_truncate(&mut kvs, wanted, request, budget);
            }
        }
    }
    let more = kvs.len() >= wanted;
    sort_and_truncate(&mut kvs, wanted - 1, request, budget);
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
    }
    Ok(RangeResponse {
        header: ResponseHeader::with_revision(draft.revision().await?),
        kvs,
        more,
        count: cursor.seen_key_count,
    })
}

/// Sorts `kvs` in the request's order and keeps the first `count`. Ties stay in key order.
fn sort_and_truncate(kvs: &mut Vec<KeyValue>, count: usize, request: &RangeRequest, budget: &mut MemoryBudget<'_>) {
    kvs.sort_by(|a, b| request.compare_in_sort_order(a, b));
    budget.release(kvs.drain(count.min(kvs.len())..).map(|kv| key_value_memory_bytes(&kv)).sum());
}

/// Returns the number of keys in `range`, reusing the cached count from an earlier page of the same range read if
/// possible.
async fn count_remaining(
    draft: &UncommittedKeyspace<'_>,
    range: KeyRange,
    revision: Option<i64>,
) -> Result<i64, Error> {
    if draft.view.is_for_sequencer() {
        return count_keys(draft, range, revision).await;
    }
    let counts = draft.view.cache.key_count_cache();
    let head = draft.view.head_row().await?;
    let generation_and_revision = (head.generation, revision.unwrap_or(head.revision));
    let keys = match counts.smallest_enclosing_count(generation_and_revision, &range) {
        Some(earlier) if earlier.range == range => return Ok(earlier.keys),
        Some(earlier) => {
            probe!(Etcd, "a page of an etcd list takes its count from an earlier page");
            earlier.keys - count_keys(draft, KeyRange { end: range.start.clone(), ..earlier.range }, revision).await?
        }
        None => count_keys(draft, range.clone(), revision).await?,
    };
    counts.add(RangeKeyCount { generation_and_revision, range, keys });
    Ok(keys)
}

async fn count_keys(draft: &UncommittedKeyspace<'_>, mut range: KeyRange, revision: Option<i64>) -> Result<i64, Error> {
    let mut keys = 0;
    loop {
        let page = draft.read_page(&range, keys_only_page_mode(), revision).await?;
        keys += page.kvs.len() as i64;
        let Some(next) = page.next_page_start else { return Ok(keys) };
        range.start = next;
    }
}

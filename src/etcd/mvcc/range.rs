//! Evaluates a range request, including its filters, sort order, limit and count.

use std::cmp::Ordering;

use bytes::Bytes;
use matrixkv_base::{probe::probe, types::KeyRange};

use super::{
    counts::Count,
    draft::Draft,
    page::{Page, Want},
    view::View,
};
use crate::{
    format::{
        Cause, Error,
        proto::{KeyValue, RangeRequest, RangeResponse, ResponseHeader, key_range},
        rows::Head,
    },
    host::{Budget, PAGE_ROWS},
};

const NO_ORDER: i32 = 0;
const DESCENDING: i32 = 2;
const BY_KEY: i32 = 0;
/// A page without values has this many times as many rows as a page with values.
const KEYS_FACTOR: usize = 10;

/// Returns which rows to read per page in order to visit all keys of a request with this `range_end`.
pub(crate) fn want_all(range_end: &[u8]) -> Want {
    if range_end.is_empty() { Want::Key } else { Want::Values(PAGE_ROWS.get()) }
}

fn want_keys() -> Want {
    Want::Keys(KEYS_FACTOR * PAGE_ROWS.get())
}

/// Returns the memory that `kv` takes in a response.
pub(crate) fn bytes_of(kv: &KeyValue) -> usize {
    size_of::<KeyValue>() + kv.key.len() + kv.value.len()
}

impl RangeRequest {
    /// Returns the request's limit, or `usize::MAX` if it has none.
    pub(crate) fn keys_max(&self) -> usize {
        usize::try_from(self.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
    }

    /// Returns whether the response is sorted by ascending key, which is the order in which keys are read.
    pub(crate) fn is_ascending(&self) -> bool {
        self.sort_target == BY_KEY && self.sort_order != DESCENDING
    }

    /// Fails if the request specifies a revision that is compacted or in the future.
    pub(crate) async fn check_revision(&self, view: &View<'_>) -> Result<(), Error> {
        if self.revision > 0 {
            let head = view.head().await?;
            if self.revision > head.revision {
                return Err(Cause::FutureRevision.into());
            }
            if self.revision < head.compacted {
                return Err(Cause::Compacted.into());
            }
        }
        Ok(())
    }

    fn has_filters(&self) -> bool {
        [self.min_mod_revision, self.max_mod_revision, self.min_create_revision, self.max_create_revision] != [0; 4]
    }

    /// Returns whether `kv` passes the request's revision filters.
    fn admits(&self, kv: &KeyValue) -> bool {
        let is_within = |revision, min, max| (min == 0 || revision >= min) && (max == 0 || revision <= max);
        is_within(kv.mod_revision, self.min_mod_revision, self.max_mod_revision)
            && is_within(kv.create_revision, self.min_create_revision, self.max_create_revision)
    }

    /// Returns whether the response consists of the first keys that pass the filters. If a request has neither a sort
    /// order nor filters, etcd applies the limit first and sorts only those keys, whatever the sort target is.
    fn takes_first_keys(&self) -> bool {
        self.is_ascending() || self.sort_order == NO_ORDER && !self.has_filters()
    }

    /// Returns how many keys must be read in full; the rest are only counted. One key beyond the limit is included, to
    /// detect whether there are more.
    pub(crate) fn keys_wanted(&self) -> usize {
        if self.takes_first_keys() { self.keys_max().saturating_add(1) } else { usize::MAX }
    }

    /// Returns which rows to read for the next page, given that `wanted` more keys are needed.
    fn want(&self, wanted: usize) -> Want {
        match want_all(&self.range_end) {
            Want::Values(rows) if !self.has_filters() => Want::Values(rows.min(wanted)),
            want => want,
        }
    }

    fn is_sorted_by_value(&self) -> bool {
        self.sort_target == 4
    }

    fn compare(&self, a: &KeyValue, b: &KeyValue) -> Ordering {
        let ascending = match self.sort_target {
            BY_KEY => a.key.cmp(&b.key),
            1 => a.version.cmp(&b.version),
            2 => a.create_revision.cmp(&b.create_revision),
            3 => a.mod_revision.cmp(&b.mod_revision),
            _ => a.value.cmp(&b.value),
        };
        if self.sort_order == DESCENDING { ascending.reverse() } else { ascending }
    }
}

/// Iterates page by page over the keys of a range request that pass its filters, in ascending order.
pub(crate) struct Listing<'a> {
    draft: &'a Draft<'a>,
    request: &'a RangeRequest,
    rest: Option<KeyRange>,
    /// The number of keys still to return. Keys after those are only counted.
    wanted: usize,
    /// The number of keys seen so far, including those that were filtered out.
    pub count: i64,
}

impl<'a> Listing<'a> {
    pub fn new(draft: &'a Draft<'a>, request: &'a RangeRequest, wanted: usize) -> Listing<'a> {
        Listing { draft, request, rest: key_range(&request.key, &request.range_end), wanted, count: 0 }
    }

    /// Returns the next page, which may be empty, or `None` at the end. May be called again after an error.
    pub async fn next(&mut self) -> Result<Option<Vec<KeyValue>>, Error> {
        let (Some(range), request) = (&self.rest, self.request) else { return Ok(None) };
        let revision = (request.revision > 0).then_some(request.revision);
        if !request.range_end.is_empty() && (request.count_only || self.wanted == 0) {
            self.count += Box::pin(count_rest(self.draft, range.clone(), revision)).await?;
            self.rest = None;
            return Ok(None);
        }
        let want = request.want(self.wanted);
        let Page { mut kvs, next } = self.draft.page(range, want, revision).await?;
        self.rest = next.map(|start| KeyRange { start, end: range.end.clone() });
        self.count += kvs.len() as i64;
        kvs.retain(|kv| request.admits(kv) && !request.count_only);
        kvs.truncate(self.wanted);
        self.wanted -= kvs.len();
        if request.keys_only && !request.is_sorted_by_value() {
            for kv in &mut kvs {
                // Copy the key, because a slice could keep the buffer of the whole page alive.
                (kv.key, kv.value) = (Bytes::copy_from_slice(&kv.key), Bytes::new());
            }
        }
        Ok(Some(kvs))
    }
}

/// Prefetches the first page of a [`Listing`], and the first page of keys to count, before the head is read. Returns
/// their size in bytes.
pub(super) async fn read_ahead(view: &View<'_>, request: &RangeRequest) -> Result<usize, Error> {
    let Some(mut range) = key_range(&request.key, &request.range_end) else { return Ok(0) };
    let mut bytes = 0;
    if !request.count_only {
        let want = request.want(request.keys_wanted());
        let Some((page_bytes, next)) = view.read_ahead(&range, want).await? else { return Ok(0) };
        bytes = page_bytes;
        let Some(next) = next.filter(|_| want == Want::Values(request.keys_wanted())) else { return Ok(bytes) };
        range.start = next;
    }
    let head = view.mirror.known().unwrap_or_else(Head::empty);
    let at = (head.generation, if request.revision > 0 { request.revision } else { head.revision });
    let counted = match view.mirror.counts().nearest(at, &range) {
        Some(earlier) if earlier.range == range => return Ok(bytes),
        Some(earlier) => KeyRange { end: range.start, ..earlier.range },
        None => range,
    };
    Ok(bytes + view.read_ahead(&counted, want_keys()).await?.map_or(0, |(page_bytes, _)| page_bytes))
}

/// Evaluates `request`. The caller must already have checked its revision.
pub(crate) async fn read(
    draft: &Draft<'_>,
    request: &RangeRequest,
    budget: &mut Budget<'_>,
) -> Result<RangeResponse, Error> {
    // Keep one key beyond the limit, to detect whether there are more.
    let wanted = request.keys_max().saturating_add(1);
    let mut listing = Listing::new(draft, request, request.keys_wanted());
    let mut kvs = Vec::new();
    while let Some(page) = listing.next().await? {
        for kv in page {
            budget.take(bytes_of(&kv))?;
            kvs.push(kv);
            if kvs.len() >= wanted.saturating_mul(2) {
                keep_first(&mut kvs, wanted, request, budget);
            }
        }
    }
    let more = kvs.len() >= wanted;
    keep_first(&mut kvs, wanted - 1, request, budget);
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
    }
    Ok(RangeResponse { header: ResponseHeader::at(draft.revision().await?), kvs, more, count: listing.count })
}

/// Sorts `kvs` in the request's order and keeps the first `count`. Ties stay in key order.
fn keep_first(kvs: &mut Vec<KeyValue>, count: usize, request: &RangeRequest, budget: &mut Budget<'_>) {
    kvs.sort_by(|a, b| request.compare(a, b));
    budget.give_back(kvs.drain(count.min(kvs.len())..).map(|kv| bytes_of(&kv)).sum());
}

/// Returns the number of keys in `range`, reusing the cached count from an earlier page of the same range read if
/// possible.
async fn count_rest(draft: &Draft<'_>, range: KeyRange, revision: Option<i64>) -> Result<i64, Error> {
    if draft.view.is_of_sequencer() {
        return count(draft, range, revision).await;
    }
    let (counts, head) = (draft.view.mirror.counts(), draft.view.head().await?);
    let at = (head.generation, revision.unwrap_or(head.revision));
    let keys = match counts.nearest(at, &range) {
        Some(earlier) if earlier.range == range => return Ok(earlier.keys),
        Some(earlier) => {
            probe!(Etcd, "a page of an etcd list takes its count from an earlier page");
            earlier.keys - count(draft, KeyRange { end: range.start.clone(), ..earlier.range }, revision).await?
        }
        None => count(draft, range.clone(), revision).await?,
    };
    counts.add(Count { at, range, keys });
    Ok(keys)
}

async fn count(draft: &Draft<'_>, mut range: KeyRange, revision: Option<i64>) -> Result<i64, Error> {
    let mut keys = 0;
    loop {
        let page = draft.page(&range, want_keys(), revision).await?;
        keys += page.kvs.len() as i64;
        let Some(next) = page.next else { return Ok(keys) };
        range.start = next;
    }
}

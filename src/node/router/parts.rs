//! Reads the *parts* of a scan. A part is one page of rows from one shard, together with a revision that lets the scan
//! check later whether those rows have changed.
//!
//! From cluster version 18, a page carries the revision at which it was read, and the check covers only the page's own
//! keys. Before that version, a store reports a shard's revision only in response to a separate `RangeOp::ListForWatch`
//! request. A part then uses the revision from just before its page was read, and any write to the shard counts as a
//! change.

use bytes::Bytes;
use matrixkv_base::{
    probe::probe,
    types::{ClusterVersion, KeyRange, Order},
    wire::{Op, RangeOp, RangeReply, RevisionSpan, ScanDetail},
};

use super::{OpResult, RequestOrigin, Router};
use crate::error::Error;

/// A request for one page of a scan: the key range, the order and the size limits.
#[derive(Clone)]
pub(crate) struct ScanPageRequest {
    pub range: KeyRange,
    pub order: Order,
    pub rows_max: u32,
    pub bytes_max: u32,
    pub detail: ScanDetail,
}

/// Whether a scan's page must carry its shard's revision, which is needed to check the page for changes later.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PageRevisionRequirement {
    None,
    /// The page should carry its shard's revision only if fetching it takes no extra request.
    BestEffort,
    Required,
}

/// One page of a scan, read from a single shard.
pub(crate) struct ShardScanPage {
    /// The keys and values, in scan order.
    pub rows: Vec<(Bytes, Bytes)>,
    /// The key at which the scan continues with its next page, or `None` if this page reaches the end of the scanned
    /// range.
    pub next_page_key: Option<Bytes>,
    /// The shard's revision when the page was read. [`Router::is_span_unchanged`] uses it to check whether the page's
    /// keys have changed since. A page without a revision cannot be checked, and must be read again.
    pub revision: Option<u64>,
    /// Whether the rows were read atomically. False if the read may have waited for a locked key.
    pub is_atomic: bool,
    /// Whether the page is known to end at a locked key.
    pub ends_at_locked_key: bool,
}

impl Router {
    /// Reads the first page of `request` from a single shard.
    ///
    /// Requests are routed by their start key, and there is no key "just before" a range's end to route by. A
    /// descending scan therefore starts at the last known shard boundary, and moves forward as long as a store reports
    /// a later one.
    pub(crate) async fn read_page_from_one_shard(
        &self,
        origin: RequestOrigin,
        request: ScanPageRequest,
        revision_requirement: PageRevisionRequirement,
    ) -> Result<ShardScanPage, Error> {
        let ScanPageRequest { range, order, rows_max, bytes_max, detail } = request;
        let is_verifiable = revision_requirement != PageRevisionRequirement::None
            && self.supports_version(ClusterVersion::RELEASE_0_2_0);
        let mut requested = range.clone();
        loop {
            if order == Order::Descending {
                requested.start = self.routes().last_shard_boundary_in(&requested);
            }
            let mut revision = None;
            if revision_requirement == PageRevisionRequirement::Required && !is_verifiable {
                revision = Some(self.list_first_page(&requested, 0).await?.range_and_revision.revision);
            }
            let op = Op::Scan { range: requested.clone(), rows_max, bytes_max, detail, order, is_verifiable };
            let response = self.send_with_origin(origin, op).await?;
            let mut part = match response {
                OpResult::Range(RangeReply::ScanPageWithRevision { rows, next, revision, ends_at_lock }) => {
                    ShardScanPage {
                        rows,
                        next_page_key: next,
                        revision,
                        is_atomic: revision.is_some(),
                        ends_at_locked_key: ends_at_lock,
                    }
                }
                OpResult::Rows { rows, next } => {
                    // This response does not say whether the page was read atomically, so infer it. A page is not
                    // atomic only if its read waited for a locked key. Such a page contains only that key, and always
                    // has a `next` position.
                    let is_atomic = next.is_none() || rows.len() > 1;
                    ShardScanPage { rows, next_page_key: next, revision, is_atomic, ends_at_locked_key: false }
                }
                OpResult::Range(RangeReply::ContinueAt(boundary))
                    if *requested.start < *boundary && requested.contains(&boundary) =>
                {
                    probe!(Reads, "a reverse scan learns of a later shard");
                    // The route cache has missed a shard boundary. Refresh all routes, because it may have missed many
                    // more, and discovering each one separately would cost another request.
                    self.refresh_routes();
                    requested.start = boundary.into();
                    continue;
                }
                _ => return Err(Error::unexpected_reply("a scan")),
            };
            if range.start < requested.start {
                probe!(Reads, part.next_page_key.is_none(), "a reverse scan reaches the shard before");
                part.next_page_key.get_or_insert_with(|| requested.start.into());
            }
            return Ok(part);
        }
    }

    /// Returns whether the keys in `span` stayed unchanged from its revision until some moment during this call.
    pub(crate) async fn is_span_unchanged(&self, span: RevisionSpan) -> Result<bool, Error> {
        if !self.supports_version(ClusterVersion::RELEASE_0_2_0) {
            // Before cluster version 18, a shard cannot check a key range for changes. Compare the revision of the
            // whole shard instead, which every write and every lock raises. Listing zero rows returns that revision,
            // along with the part of the range that lies within the shard. A split within the range shortens that part,
            // so the comparison detects it too.
            return Ok(self.list_first_page(&span.range, 0).await?.range_and_revision == span);
        }
        match self.send(RangeOp::CheckUnchanged(span).into()).await? {
            OpResult::Range(RangeReply::ChangeCheckResult { is_unchanged }) => Ok(is_unchanged),
            _ => Err(Error::unexpected_reply("the check of a scan")),
        }
    }
}

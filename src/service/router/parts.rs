//! The *parts* of a scan: single pages of single shards, which can be checked for changes later.
//!
//! From cluster version 18 a page comes with the revision of its view, and its check looks only at its own keys. Older
//! stores tell their revision only in a list. There a part has the revision from before its page, and any write to its
//! shard counts as a change.

use bytes::Bytes;

use super::{Answer, Origin, Router};
use crate::{
    env::Env,
    error::Error,
    probe::probe,
    types::{ClusterVersion, KeyRange, Order},
    wire::{Op, RangeAnswer, RangeOp, ScanDetail, Span},
};

/// The keys and the limits of one page.
#[derive(Clone)]
pub(crate) struct PageRequest {
    pub range: KeyRange,
    pub order: Order,
    pub rows_max: u32,
    pub bytes_max: u32,
    pub detail: ScanDetail,
}

/// Whether a part needs a revision.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Proof {
    None,
    /// Only if that takes no further request.
    IfFree,
    Needed,
}

/// One page of one shard.
pub(crate) struct Part {
    /// In the order of the scan.
    pub rows: Vec<(Bytes, Bytes)>,
    /// The position of the next page; `None` at the end of the range.
    pub next: Option<Bytes>,
    /// The revision for [`Router::is_unchanged`]. A part without one has to be read again.
    pub revision: Option<u64>,
    /// False if the page may have passed a lock.
    pub is_one_moment: bool,
    /// Whether the page is known to end at a locked key.
    pub ends_at_lock: bool,
}

impl<E: Env> Router<E> {
    /// Reads the first page of a request. Requests find their shard by their first key, and no key lies just before an
    /// end. So a descending one begins at the last known boundary, and moves on while a store names a later one.
    pub(crate) async fn read_part(&self, origin: Origin, request: PageRequest, proof: Proof) -> Result<Part, Error> {
        let PageRequest { range, order, rows_max, bytes_max, detail } = request;
        let is_part = proof != Proof::None && self.knows(ClusterVersion::SAFE_DEFAULTS);
        let mut asked = range.clone();
        loop {
            if order == Order::Descending {
                asked.start = self.routes().last_boundary(&asked);
            }
            let mut revision = None;
            if proof == Proof::Needed && !is_part {
                revision = Some(self.list(&asked, 0).await?.span.revision);
            }
            let op = Op::Scan { range: asked.clone(), rows_max, bytes_max, detail, order, is_part };
            let answer = self.send_for(origin, op).await?;
            let mut part = match answer {
                Answer::Range(RangeAnswer::Part { rows, next, revision, ends_at_lock }) => {
                    Part { rows, next, revision, is_one_moment: revision.is_some(), ends_at_lock }
                }
                Answer::Rows { rows, next } => {
                    // A page that has passed a lock has no other key, and names a next one.
                    let is_one_moment = next.is_none() || rows.len() > 1;
                    Part { rows, next, revision, is_one_moment, ends_at_lock: false }
                }
                Answer::Range(RangeAnswer::Next(boundary)) if *asked.start < *boundary && asked.contains(&boundary) => {
                    probe!(Reads, "a reverse scan learns of a later shard");
                    // There may be many unknown shards, and each would cost a request.
                    self.refresh();
                    asked.start = boundary.into();
                    continue;
                }
                _ => return Err(Error::unexpected_reply("a scan")),
            };
            if range.start < asked.start {
                probe!(Reads, part.next.is_none(), "a reverse scan reaches the shard before");
                part.next.get_or_insert_with(|| asked.start.into());
            }
            return Ok(part);
        }
    }

    /// Whether the keys of a part had the values of its revision up to a moment within this call.
    pub(crate) async fn is_unchanged(&self, span: Span) -> Result<bool, Error> {
        if !self.knows(ClusterVersion::SAFE_DEFAULTS) {
            // Each write and each lock raises the revision, and a list ends with its shard.
            return Ok(self.list(&span.range, 0).await?.span == span);
        }
        match self.send(RangeOp::Check(span).into()).await? {
            Answer::Range(RangeAnswer::Checked { is_unchanged }) => Ok(is_unchanged),
            _ => Err(Error::unexpected_reply("the check of a scan")),
        }
    }
}

//! One watcher of a stream: its position in the log, and the responses that carry its events.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use matrixkv_base::probe::probe;
use prost::{Message, encoding::message};
use tokio::sync::OwnedSemaphorePermit;

use crate::{
    format::{
        Error,
        grpc::{PREFIX_BYTES, frame_in_place},
        proto::{Event, KeyValue, PUT, ResponseHeader, WatchCreateRequest, WatchResponse},
    },
    mvcc::{Batch, Mirror, Subscription},
};

/// The number of [`WatchResponse::events`].
const EVENTS_FIELD: u32 = 11;
/// A response with so many bytes ends at the next revision. Most clients take 4 MiB at most.
const RESPONSE_BYTES: usize = 1 << 20;

pub(crate) struct Watcher {
    pub id: i64,
    pub request: WatchCreateRequest,
    pub subscription: Subscription,
    /// It has got all events before this revision. While its subscription rests, it has got the later ones too.
    pub next: i64,
    /// Whether it has got no event since the last notification of progress was due.
    pub is_quiet: bool,
    pub _place: OwnedSemaphorePermit,
}

/// The framed responses with the events of some rows of the log.
#[derive(Default)]
pub(crate) struct Responses {
    pub frames: Vec<Bytes>,
    pub events: u64,
    pub bytes: usize,
    /// The response that is being filled, which begins with the room for its prefix.
    open: Vec<u8>,
    /// Of its last event.
    revision: i64,
    revision_bytes: usize,
    /// The contents that the keys which were put in earlier parts had before. A later part may delete them again.
    before_parts: BTreeMap<(i64, Bytes), Option<KeyValue>>,
}

/// A row of the log whose events a watcher cannot get.
pub(crate) struct Gap {
    /// The revision after that row.
    pub resume_at: i64,
    pub why: Error,
}

impl Watcher {
    /// The most bytes that the staged parts of `batches` may add to its responses.
    pub fn staged_bytes(&self, mirror: &Mirror, batches: &[Arc<Batch>]) -> usize {
        let unseen = batches.iter().filter(|batch| batch.row.last >= self.next);
        let limits = mirror.limits();
        unseen
            .map(|batch| (batch.parts_in(&self.subscription.range).len() * limits.part_bytes).min(limits.answer_bytes))
            .sum()
    }

    /// The responses for the events of `batches` that it has not got.
    pub async fn responses(
        &self,
        mirror: &Mirror,
        batches: &[Arc<Batch>],
        header: &ResponseHeader,
    ) -> Result<Responses, Gap> {
        let mut responses = Responses::default();
        for batch in batches.iter().filter(|batch| batch.row.last >= self.next) {
            let gap = |why| Gap { resume_at: batch.row.last + 1, why };
            for number in batch.parts_in(&self.subscription.range) {
                let part = mirror.part(batch, number).await.map_err(gap)?;
                self.add(&mut responses, &part, mirror, header).map_err(gap)?;
                for put in part.events_in(&self.subscription.range).filter(|it| self.request.prev_kv && it.kind == PUT)
                {
                    let KeyValue { key, mod_revision, .. } = put.subject();
                    responses.before_parts.entry((*mod_revision, key.clone())).or_insert_with(|| put.prev_kv.clone());
                }
            }
            self.add(&mut responses, batch, mirror, header).map_err(gap)?;
        }
        self.end(&mut responses, header, false);
        Ok(responses)
    }

    fn add(
        &self,
        responses: &mut Responses,
        batch: &Batch,
        mirror: &Mirror,
        header: &ResponseHeader,
    ) -> Result<(), Error> {
        let is_wanted =
            |event: &&Event| event.subject().mod_revision >= self.next && !self.request.filters.contains(&event.kind);
        for event in batch.events_in(&self.subscription.range).filter(is_wanted) {
            let prev_kv = match responses.before_parts.get(&(event.subject().mod_revision, event.subject().key.clone()))
            {
                Some(before) => before.clone(),
                None => batch.before_revision(event).filter(|_| self.request.prev_kv).cloned(),
            };
            let event = &Event { kind: event.kind, kv: event.kv.clone(), prev_kv };
            let (revision, bytes) = (event.subject().mod_revision, message::encoded_len(EVENTS_FIELD, event));
            let is_same = revision == responses.revision;
            if !is_same && responses.open.len() + bytes > RESPONSE_BYTES {
                self.end(responses, header, false);
            } else if self.request.fragment && responses.open.len() + bytes > mirror.limits().request_bytes {
                probe!(Etcd, "the events of an etcd revision come in fragments");
                self.end(responses, header, true);
            }
            responses.revision_bytes = if is_same { responses.revision_bytes + bytes } else { bytes };
            if responses.revision_bytes > mirror.limits().answer_bytes {
                return Err(Error::exhausted(format_args!(
                    "the events of revision {revision} are too many for one watcher (limits.memory-max); read the keys again"
                )));
            }
            responses.open.resize(responses.open.len().max(PREFIX_BYTES), 0);
            message::encode(EVENTS_FIELD, event, &mut responses.open);
            (responses.revision, responses.events) = (revision, responses.events + 1);
        }
        Ok(())
    }

    /// Ends the open response, if it has an event. The order of fields is free, so the others follow the events.
    fn end(&self, responses: &mut Responses, header: &ResponseHeader, fragment: bool) {
        let mut open = std::mem::take(&mut responses.open);
        if !open.is_empty() {
            // Some clients resume after the revision of the header, so it must not be ahead of the events.
            let header = Some(ResponseHeader { revision: responses.revision, ..header.clone() });
            WatchResponse { header, watch_id: self.id, fragment, ..WatchResponse::default() }.encode_raw(&mut open);
            responses.bytes += open.len();
            responses.frames.push(frame_in_place(open));
        }
    }
}

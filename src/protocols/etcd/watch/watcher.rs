//! One watcher of a watch stream: its position in the log, and the encoding of its events into responses.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use matrixkv_base::probe::probe;
use prost::{Message, encoding::message};
use tokio::sync::OwnedSemaphorePermit;

use crate::{
    format::{
        Error,
        grpc::{MESSAGE_PREFIX_BYTES, frame_in_place},
        proto::{Event, KeyValue, PUT, ResponseHeader, WatchCreateRequest, WatchResponse},
    },
    mvcc::{KeyspaceCache, LogBatch, Subscription},
};

/// The protobuf field number of [`WatchResponse::events`].
const EVENTS_FIELD: u32 = 11;
/// The size at which a watch response is ended at the next revision boundary. Most clients accept at most 4 MiB.
const RESPONSE_TARGET_BYTES: usize = 1 << 20;

pub(crate) struct Watcher {
    pub id: i64,
    pub request: WatchCreateRequest,
    pub subscription: Subscription,
    /// The first revision that has not been sent to the watcher yet. It does not advance while the watcher sleeps,
    /// because the watcher is woken only by the next event in its key range.
    pub next_revision: i64,
    /// Whether the watcher has had no event since the last periodic progress notification was due.
    pub is_idle: bool,
    pub _permit: OwnedSemaphorePermit,
}

/// Builds the gRPC frames that deliver the events of some log rows to one watcher.
#[derive(Default)]
pub(crate) struct ResponseBuilder {
    pub frames: Vec<Bytes>,
    pub event_count: u64,
    pub encoded_bytes: usize,
    /// The response under construction. It starts with space for its gRPC length prefix.
    current_response: Vec<u8>,
    /// The revision of the last event that was added.
    last_event_revision: i64,
    current_revision_bytes: usize,
    /// The previous contents of the keys that were put in earlier [parts](crate::format::rows::LogRow::parts) of a
    /// large commit, by revision and key. A later part of the same revision may delete such a key, and that event needs
    /// them as its `prev_kv`.
    prev_kvs_from_earlier_parts: BTreeMap<(i64, Bytes), Option<KeyValue>>,
}

/// The error when a watcher cannot be sent the events from a row of the keyspace's event log.
pub(crate) struct DeliveryError {
    /// The revision at which delivery can resume: the first one after the revisions whose events could not be
    /// delivered.
    pub resume_revision: i64,
    pub error: Error,
}

impl Watcher {
    /// Returns an upper bound on the response bytes that this watcher needs for the large commits in `batches`. Counts
    /// only the events that did not fit into a commit's log row, and are stored in separate [part
    /// rows](crate::format::rows::LogRow::parts).
    pub fn staged_event_bytes(&self, cache: &KeyspaceCache, batches: &[Arc<LogBatch>]) -> usize {
        let unseen = batches.iter().filter(|batch| batch.row.last >= self.next_revision);
        let limits = cache.limits();
        unseen
            .map(|batch| {
                (batch.staged_parts_overlapping(&self.subscription.range).len() * limits.row_and_page_bytes_max)
                    .min(limits.read_response_bytes_max)
            })
            .sum()
    }

    /// Builds the responses for the events in `batches` that this watcher has not received yet.
    pub async fn responses(
        &self,
        cache: &KeyspaceCache,
        batches: &[Arc<LogBatch>],
        header: &ResponseHeader,
    ) -> Result<ResponseBuilder, DeliveryError> {
        let mut responses = ResponseBuilder::default();
        for batch in batches.iter().filter(|batch| batch.row.last >= self.next_revision) {
            let undeliverable = |error| DeliveryError { resume_revision: batch.row.last + 1, error };
            for part_index in batch.staged_parts_overlapping(&self.subscription.range) {
                let part = cache.read_commit_part(batch, part_index).await.map_err(undeliverable)?;
                self.add_events(&mut responses, &part, cache, header).map_err(undeliverable)?;
                for put in part.events_in(&self.subscription.range).filter(|it| self.request.prev_kv && it.kind == PUT)
                {
                    let KeyValue { key, mod_revision, .. } = put.key_value();
                    responses
                        .prev_kvs_from_earlier_parts
                        .entry((*mod_revision, key.clone()))
                        .or_insert_with(|| put.prev_kv.clone());
                }
            }
            self.add_events(&mut responses, batch, cache, header).map_err(undeliverable)?;
        }
        self.finish_response(&mut responses, header, false);
        Ok(responses)
    }

    fn add_events(
        &self,
        responses: &mut ResponseBuilder,
        batch: &LogBatch,
        cache: &KeyspaceCache,
        header: &ResponseHeader,
    ) -> Result<(), Error> {
        let is_wanted = |event: &&Event| {
            event.key_value().mod_revision >= self.next_revision && !self.request.filters.contains(&event.kind)
        };
        for event in batch.events_in(&self.subscription.range).filter(is_wanted) {
            let prev_kv = match responses
                .prev_kvs_from_earlier_parts
                .get(&(event.key_value().mod_revision, event.key_value().key.clone()))
            {
                Some(before) => before.clone(),
                None => batch.prev_contents(event).filter(|_| self.request.prev_kv).cloned(),
            };
            let event = &Event { kind: event.kind, kv: event.kv.clone(), prev_kv };
            let revision = event.key_value().mod_revision;
            let bytes = message::encoded_len(EVENTS_FIELD, event);
            let is_same = revision == responses.last_event_revision;
            if !is_same && responses.current_response.len() + bytes > RESPONSE_TARGET_BYTES {
                self.finish_response(responses, header, false);
            } else if self.request.fragment
                && responses.current_response.len() + bytes > cache.limits().request_bytes_max
            {
                probe!(Etcd, "the events of an etcd revision come in fragments");
                self.finish_response(responses, header, true);
            }
            responses.current_revision_bytes = if is_same { responses.current_revision_bytes + bytes } else { bytes };
            if responses.current_revision_bytes > cache.limits().read_response_bytes_max {
                return Err(Error::exhausted(format_args!(
                    "the events of revision {revision} are too many for one watcher (limits.memory-max); read the keys again"
                )));
            }
            responses.current_response.resize(responses.current_response.len().max(MESSAGE_PREFIX_BYTES), 0);
            message::encode(EVENTS_FIELD, event, &mut responses.current_response);
            (responses.last_event_revision, responses.event_count) = (revision, responses.event_count + 1);
        }
        Ok(())
    }

    /// Finishes the response under construction, if it has any events. Protobuf allows any field order, so the
    /// remaining fields are appended after the events.
    fn finish_response(&self, responses: &mut ResponseBuilder, header: &ResponseHeader, fragment: bool) {
        let mut frame = std::mem::take(&mut responses.current_response);
        if !frame.is_empty() {
            // Set the header's revision to that of the last event in this response. Some clients resume a watch after
            // the header's revision, so a later one would make them skip events.
            let header = Some(ResponseHeader { revision: responses.last_event_revision, ..header.clone() });
            WatchResponse { header, watch_id: self.id, fragment, ..WatchResponse::default() }.encode_raw(&mut frame);
            responses.encoded_bytes += frame.len();
            responses.frames.push(frame_in_place(frame));
        }
    }
}

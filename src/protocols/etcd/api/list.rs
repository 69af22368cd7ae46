//! Serves range reads of any size in bounded memory. gRPC sends the length of a message before its contents, so a large
//! response takes two passes. The first measures it, and the second reads it again at the same revision and streams it
//! in chunks.

use std::time::Duration;

use bytes::Bytes;
use matrixkv_base::probe::probe;
use prost::{Message, encoding::message};

use super::{backlog::ResponseBacklog, json, outbound::ResponseSender};
use crate::{
    format::{
        Error, ErrorCause, Status,
        grpc::{self, MESSAGE_PREFIX_BYTES},
        proto::{KeyValue, RangeRequest, RangeResponse},
    },
    host::{MemoryBudget, MemoryPoolKind, Permit, attach_permit},
    mvcc::{
        KeyspaceCache, KeyspaceView, UncommittedKeyspace,
        range::{RangeCursor, key_value_memory_bytes},
    },
};

/// The maximum size, in pages, of a range response that is buffered in memory. A larger response is streamed.
const BUFFERED_PAGES_MAX: usize = 4;
/// The protobuf field number of [`RangeResponse::kvs`].
const KVS_FIELD: u32 = 2;
/// The maximum size of the key-value pairs in a response: the largest message that gRPC clients accept, minus room for
/// the other fields.
const RESPONSE_BYTES_MAX: usize = i32::MAX as usize - 256;
/// The delay before retrying a failed read or a failed memory reservation.
const READ_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A large range response whose key-value pairs have been measured but not sent yet.
pub(crate) struct StreamedRangeResponse {
    /// The range request, pinned to the revision at which the size of its response was computed.
    request: RangeRequest,
    /// The keyspace's generation when the size of the response was measured. The generation changes when an admin tool
    /// replaces the keyspace's contents.
    keyspace_generation: u64,
    key_count: usize,
    /// The encoded size of all key-value pairs in the response.
    encoded_bytes: usize,
}

/// Evaluates an [ascending](RangeRequest::is_ascending) range request. If the result is too large to buffer, the
/// response has no key-value pairs, and a [`StreamedRangeResponse`] is returned to stream them.
pub(crate) async fn evaluate_range_request(
    draft: &UncommittedKeyspace<'_>,
    request: &RangeRequest,
) -> Result<(RangeResponse, Option<StreamedRangeResponse>), Error> {
    let cache = draft.view.cache;
    request.check_revision(&draft.view).await?;
    let mut cursor = RangeCursor::new(draft, request, request.key_read_limit());
    let mut response = RangeResponse::default();
    let mut budget = Some(MemoryBudget::new(
        cache.host(),
        MemoryPoolKind::RangeReads,
        BUFFERED_PAGES_MAX * cache.limits().row_and_page_bytes_max,
    ));
    let mut key_count = 0;
    let mut encoded_bytes = 0;
    loop {
        // On a memory shortage, drop the buffered pages and switch to streaming. Range reads that kept their pages
        // while waiting for more memory could deadlock each other.
        let switch_to_streaming = || (budget, response.kvs) = (None, Vec::new());
        let Some(page) = next_page(cache, &mut cursor, switch_to_streaming).await? else { break };
        for kv in page {
            response.more = key_count == request.keys_max();
            if response.more {
                break;
            }
            (key_count, encoded_bytes) = (key_count + 1, encoded_bytes + message::encoded_len(KVS_FIELD, &kv));
            if budget.as_mut().is_some_and(|budget| budget.charge(key_value_memory_bytes(&kv)).is_ok()) {
                response.kvs.push(kv);
            } else {
                (budget, response.kvs) = (None, Vec::new());
            }
        }
        if encoded_bytes > RESPONSE_BYTES_MAX {
            return Err(Error::exhausted("the response exceeds gRPC's limit of 2 GB; request fewer keys"));
        }
    }
    let head = draft.view.head_row().await?;
    (response.header, response.count) = (cache.shared_resources.header(head.revision), cursor.seen_key_count);
    let streamed = budget.is_none().then(|| {
        let revision = if request.revision > 0 { request.revision } else { head.revision };
        StreamedRangeResponse {
            request: RangeRequest { revision, ..request.clone() },
            keyspace_generation: head.generation,
            key_count,
            encoded_bytes,
        }
    });
    Ok((response, streamed))
}

impl StreamedRangeResponse {
    /// Returns the encoded size of the key-value pairs in the gRPC message.
    pub fn encoded_bytes(&self) -> usize {
        self.encoded_bytes
    }

    /// Streams the whole response. `response_prefix` is the framed response without the key-value pairs, which can be
    /// appended because protobuf allows any field order.
    pub async fn send(
        &self,
        cache: &KeyspaceCache,
        response_prefix: Bytes,
        is_json: bool,
        out: &ResponseSender,
    ) -> Result<(), Status> {
        probe!(Etcd, "a long etcd list is sent in pieces");
        let mut first = Vec::new();
        if is_json {
            json::write_message(&response_prefix[MESSAGE_PREFIX_BYTES..], RangeResponse::fields(), &mut first);
            first.pop();
            first.extend(br#","kvs":["#);
        } else {
            first.extend(&response_prefix);
            grpc::write_length_prefix(&mut first, response_prefix.len() - MESSAGE_PREFIX_BYTES + self.encoded_bytes);
        }
        out.send(first.into()).await?;
        let draft = UncommittedKeyspace::new(KeyspaceView::new(cache, cache.limits().request_timeout));
        let mut cursor = RangeCursor::new(&draft, &self.request, self.key_count);
        let mut keys = 0;
        let mut bytes = 0;
        while keys < self.key_count {
            let permit = wait_for_memory(cache, &out.backlog).await;
            let page = next_page(cache, &mut cursor, || {}).await?;
            let page_bytes: usize = page.iter().flatten().map(|kv| message::encoded_len(KVS_FIELD, kv)).sum();
            bytes += page_bytes;
            // The length prefix of the response has already been computed from an earlier pass over the keys. Before
            // sending a page, check that the sizes still agree with that pass. If they do not, the response is wrong,
            // and must fail before the client receives its last byte.
            let is_last = keys + page.as_ref().map_or(0, Vec::len) == self.key_count;
            let is_same = draft.view.head_row().await?.generation == self.keyspace_generation
                && if is_last { bytes == self.encoded_bytes } else { bytes < self.encoded_bytes };
            let Some(page) = page.filter(|_| is_same) else { return Err(Status::COMPACTED) };
            let mut chunk = Vec::with_capacity(page_bytes);
            for kv in page {
                if is_json {
                    if keys > 0 {
                        chunk.push(b',');
                    }
                    json::write_message(&kv.encode_to_vec(), KeyValue::fields(), &mut chunk);
                } else {
                    message::encode(KVS_FIELD, &kv, &mut chunk);
                }
                keys += 1;
            }
            if !chunk.is_empty() {
                out.send(attach_permit(chunk.into(), permit)).await?;
            }
        }
        if is_json { out.send(Bytes::from_static(b"]}")).await } else { Ok(()) }
    }
}

/// Reads the next page of `cursor`. After the first page, transient errors are retried until the deadline, because
/// failing would waste all pages read so far.
async fn next_page(
    cache: &KeyspaceCache,
    cursor: &mut RangeCursor<'_>,
    mut free_memory: impl FnMut(),
) -> Result<Option<Vec<KeyValue>>, Error> {
    let host = cache.host();
    let deadline = cache.host().now() + cache.limits().request_timeout;
    let is_retryable = |error: &Error| error.is_transient() || error.is(ErrorCause::NoMemory);
    loop {
        match cursor.next().await {
            Err(error) if is_retryable(&error) && cursor.seen_key_count > 0 && host.now() < deadline => {
                if error.is(ErrorCause::NoMemory) {
                    cache.shared_resources.record_memory_shortage();
                    free_memory();
                }
                host.sleep(READ_RETRY_DELAY).await;
            }
            outcome => return outcome,
        }
    }
}

/// Waits for the memory to send one chunk of a streamed range response. The wait ends eventually, because connections
/// that hold memory by not reading their responses are closed.
async fn wait_for_memory(cache: &KeyspaceCache, backlog: &ResponseBacklog) -> Permit<'static> {
    // Allow extra room for JSON, where base64 makes a page a third larger.
    let bytes = cache.limits().row_and_page_bytes_max / 2 * 3;
    let share_permit = backlog.reserve(bytes).await;
    loop {
        if let Some(permit) = cache.shared_resources.reserve_memory(MemoryPoolKind::Events, bytes) {
            return Box::new((share_permit, permit));
        }
        cache.host().sleep(READ_RETRY_DELAY).await;
    }
}

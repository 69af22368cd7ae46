//! Serves range reads of any size in bounded memory. gRPC sends the length of a message before its contents, so a large
//! response takes two passes. The first measures it, and the second reads it again at the same revision and streams it
//! in chunks.

use std::time::Duration;

use bytes::Bytes;
use matrixkv_base::probe::probe;
use prost::{Message, encoding::message};

use super::{backlog::Backlog, json, outbound::Outbound};
use crate::{
    format::{
        Cause, Error, Status,
        grpc::{self, PREFIX_BYTES},
        proto::{KeyValue, RangeRequest, RangeResponse},
    },
    host::{Budget, Permit, Pool, attach_permit},
    mvcc::{
        Draft, KeyspaceMirror, View,
        range::{RangeCursor, bytes_of},
    },
};

/// The maximum size, in pages, of a range response that is buffered in memory. A larger response is streamed.
const BUFFERED_PAGES_MAX: usize = 4;
/// The protobuf field number of [`RangeResponse::kvs`].
const KVS_FIELD: u32 = 2;
/// The maximum size of the key-value pairs in a response: the largest message that gRPC clients accept, minus room for
/// the other fields.
const BYTES_MAX: usize = i32::MAX as usize - 256;
/// The delay before retrying after a failed read, or while there is no memory.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A large range response whose key-value pairs have been measured but not sent yet.
pub(crate) struct StreamedRange {
    /// The request, pinned to the revision at which the response was measured.
    request: RangeRequest,
    /// The keyspace's generation when the response was measured. It changes if an admin tool replaces the contents.
    generation: u64,
    keys: usize,
    /// The encoded size of all key-value pairs in the response.
    bytes: usize,
}

/// Evaluates an [ascending](RangeRequest::is_ascending) range request. If the result is too large to buffer, the
/// response has no key-value pairs, and a [`StreamedRange`] is returned to stream them.
pub(crate) async fn read(
    draft: &Draft<'_>,
    request: &RangeRequest,
) -> Result<(RangeResponse, Option<StreamedRange>), Error> {
    let mirror = draft.view.mirror;
    request.check_revision(&draft.view).await?;
    let mut listing = RangeCursor::new(draft, request, request.keys_wanted());
    let mut response = RangeResponse::default();
    let mut budget = Some(Budget::new(mirror.host(), Pool::Lists, BUFFERED_PAGES_MAX * mirror.limits().part_bytes));
    let mut keys = 0;
    let mut bytes = 0;
    loop {
        // On a memory shortage, drop the buffered pages and switch to streaming. Range reads that kept their pages
        // while waiting for more memory could deadlock each other.
        let make_long = || (budget, response.kvs) = (None, Vec::new());
        let Some(page) = next_page(mirror, &mut listing, make_long).await? else { break };
        for kv in page {
            response.more = keys == request.keys_max();
            if response.more {
                break;
            }
            (keys, bytes) = (keys + 1, bytes + message::encoded_len(KVS_FIELD, &kv));
            if budget.as_mut().is_some_and(|budget| budget.charge(bytes_of(&kv)).is_ok()) {
                response.kvs.push(kv);
            } else {
                (budget, response.kvs) = (None, Vec::new());
            }
        }
        if bytes > BYTES_MAX {
            return Err(Error::exhausted("the answer exceeds the 2 GB of a message; ask for fewer keys"));
        }
    }
    let head = draft.view.head().await?;
    (response.header, response.count) = (mirror.shared.header(head.revision), listing.count);
    let long = budget.is_none().then(|| {
        let revision = if request.revision > 0 { request.revision } else { head.revision };
        StreamedRange {
            request: RangeRequest { revision, ..request.clone() },
            generation: head.generation,
            keys,
            bytes,
        }
    });
    Ok((response, long))
}

impl StreamedRange {
    /// Returns the encoded size of the key-value pairs in the gRPC message.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Streams the whole response. `opening` is the framed response without the key-value pairs, which can be appended
    /// because protobuf allows any field order.
    pub async fn send(
        &self,
        mirror: &KeyspaceMirror,
        opening: Bytes,
        is_json: bool,
        out: &Outbound,
    ) -> Result<(), Status> {
        probe!(Etcd, "a long etcd list is sent in pieces");
        let mut first = Vec::new();
        if is_json {
            json::write_message(&opening[PREFIX_BYTES..], RangeResponse::fields(), &mut first);
            first.pop();
            first.extend(br#","kvs":["#);
        } else {
            first.extend(&opening);
            grpc::set_length(&mut first, opening.len() - PREFIX_BYTES + self.bytes);
        }
        out.send(first.into()).await?;
        let draft = Draft::new(View::new(mirror, mirror.limits().request_timeout));
        let mut listing = RangeCursor::new(&draft, &self.request, self.keys);
        let mut keys = 0;
        let mut bytes = 0;
        while keys < self.keys {
            let permit = wait_for_memory(mirror, &out.backlog).await;
            let page = next_page(mirror, &mut listing, || {}).await?;
            let page_bytes: usize = page.iter().flatten().map(|kv| message::encoded_len(KVS_FIELD, kv)).sum();
            bytes += page_bytes;
            // Check the page against the first pass before sending it, so that the client never gets the last byte of a
            // wrong response.
            let is_last = keys + page.as_ref().map_or(0, Vec::len) == self.keys;
            let is_same = draft.view.head().await?.generation == self.generation
                && if is_last { bytes == self.bytes } else { bytes < self.bytes };
            let Some(page) = page.filter(|_| is_same) else { return Err(Status::COMPACTED) };
            let mut piece = Vec::with_capacity(page_bytes);
            for kv in page {
                if is_json {
                    piece.extend((keys > 0).then_some(b','));
                    json::write_message(&kv.encode_to_vec(), KeyValue::fields(), &mut piece);
                } else {
                    message::encode(KVS_FIELD, &kv, &mut piece);
                }
                keys += 1;
            }
            if !piece.is_empty() {
                out.send(attach_permit(piece.into(), permit)).await?;
            }
        }
        if is_json { out.send(Bytes::from_static(b"]}")).await } else { Ok(()) }
    }
}

/// Reads the next page of `listing`. After the first page, transient errors are retried until the deadline, because
/// failing would waste all pages read so far.
async fn next_page(
    mirror: &KeyspaceMirror,
    listing: &mut RangeCursor<'_>,
    mut free_memory: impl FnMut(),
) -> Result<Option<Vec<KeyValue>>, Error> {
    let host = mirror.host();
    let deadline = mirror.host().now() + mirror.limits().request_timeout;
    let is_passing = |why: &Error| why.is_transient() || why.is(Cause::NoMemory);
    loop {
        match listing.next().await {
            Err(why) if is_passing(&why) && listing.count > 0 && host.now() < deadline => {
                if why.is(Cause::NoMemory) {
                    mirror.shared.record_shortage();
                    free_memory();
                }
                host.sleep(RETRY_DELAY).await;
            }
            outcome => return outcome,
        }
    }
}

/// Waits for the memory for one chunk. The wait is finite, because connections that do not read their responses are
/// eventually closed.
async fn wait_for_memory(mirror: &KeyspaceMirror, backlog: &Backlog) -> Permit<'static> {
    // Allow extra room for JSON, where base64 makes a page a third larger.
    let bytes = mirror.limits().part_bytes / 2 * 3;
    let room = backlog.reserve(bytes).await;
    loop {
        if let Some(permit) = mirror.shared.reserve_memory(Pool::Events, bytes) {
            return Box::new((room, permit));
        }
        mirror.host().sleep(RETRY_DELAY).await;
    }
}

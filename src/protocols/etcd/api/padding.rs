//! Pads the message of a streamed range response that has failed halfway. Go's gRPC reports a truncated message as
//! `Internal: unexpected EOF`, whatever trailers or reset follow, and etcd's client never retries that error. After a
//! complete message, it reports the real status.

use std::task::{Poll, ready};

use bytes::Bytes;

use crate::format::Status;

/// The bytes that fill up a range response to its announced length if it fails midway: the protobuf field `more =
/// true`, repeated. Even a client that ignored the error status would then know that keys are missing.
static RANGE_RESPONSE_PADDING: [[u8; 2]; 8 << 10] = [[0x18, 1]; 8 << 10];
/// The protobuf field `more = true`, encoded in three bytes instead of the usual two. A range response that fails
/// midway is padded to its announced length with that field, and needs this form if an odd number of bytes is missing.
const ODD_LENGTH_PADDING: &[u8] = &[0x18, 0x81, 0];

/// An item of the response stream: a chunk of the message, an error, or `None` at the end of the call.
type ResponseStreamItem = Option<Result<Bytes, Status>>;

/// Counts the bytes sent of one gRPC message, and pads it to its announced length if the stream fails, so that the
/// client reports the real error instead of a truncated message. Each chunk must end at a protobuf field boundary.
pub(super) struct MessagePadder {
    total_bytes: usize,
    unsent_message_bytes: usize,
    failure: Option<Status>,
}

impl MessagePadder {
    /// Creates a padder for a gRPC message whose announced length, including its frame, is `bytes`.
    pub fn new(bytes: usize) -> MessagePadder {
        MessagePadder { total_bytes: bytes, unsent_message_bytes: bytes, failure: None }
    }

    /// Polls for the next chunk of the response. If the stream fails in the middle of a message, first yields padding
    /// up to the message's announced length, and only then returns the error.
    pub fn poll_padded_chunk(
        &mut self,
        poll_chunk: impl FnOnce() -> Poll<ResponseStreamItem>,
    ) -> Poll<ResponseStreamItem> {
        if self.failure.is_none() {
            self.failure = match ready!(poll_chunk()) {
                Some(Ok(chunk)) => return Poll::Ready(self.emit_chunk(chunk)),
                Some(Err(status)) => Some(status),
                None if self.unsent_message_bytes == 0 => return Poll::Ready(None),
                // The task that produces the response was dropped before it finished. Report an error, so that the
                // client does not mistake the incomplete message, once padded to its announced length, for a valid
                // response.
                None => Some(Status::STOPPED),
            };
        }
        if self.unsent_message_bytes == 0 || self.unsent_message_bytes == self.total_bytes {
            return Poll::Ready(self.failure.clone().map(Err));
        }
        let fields = if self.unsent_message_bytes.is_multiple_of(2) {
            RANGE_RESPONSE_PADDING.as_flattened()
        } else {
            ODD_LENGTH_PADDING
        };
        Poll::Ready(self.emit_chunk(Bytes::from_static(&fields[..fields.len().min(self.unsent_message_bytes)])))
    }

    fn emit_chunk(&mut self, chunk: Bytes) -> ResponseStreamItem {
        self.unsent_message_bytes -= chunk.len();
        Some(Ok(chunk))
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::format::proto::RangeResponse;

    #[test]
    fn truncated_range_response_is_padded_and_then_fails() {
        let opening = RangeResponse { count: 9, ..RangeResponse::default() }.encode_to_vec();
        for (missing, failure) in [(7, Some(Status::COMPACTED)), (40_000, Some(Status::COMPACTED)), (40_001, None)] {
            let mut padder = MessagePadder::new(opening.len() + missing);
            let mut items = [Ok(opening.clone().into())].into_iter().chain(failure.clone().map(Err));
            let mut message = Vec::new();
            let status = loop {
                match padder.poll_padded_chunk(|| Poll::Ready(items.next())) {
                    Poll::Ready(Some(Ok(chunk))) => message.extend(chunk),
                    Poll::Ready(Some(Err(status))) => break status,
                    _ => panic!("the stream ended without an error"),
                }
            };
            assert_eq!((message.len(), status), (opening.len() + missing, failure.unwrap_or(Status::STOPPED)));
            assert!(RangeResponse::decode(&message[..]).unwrap().more);
        }
    }
}

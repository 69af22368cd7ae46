//! Tracks HTTP/2 frame boundaries in a client's bytes. `h2` has no timeout for a partial frame, and cannot distinguish
//! a stalled client from an idle one. Header blocks also get their [authority](super::authority) overwritten here.

use super::authority::AuthorityRewriter;

/// Length of the HTTP/2 client connection preface.
const PREFACE_BYTES: usize = 24;
/// Length of an HTTP/2 frame header: three bytes of payload length, then type, flags and stream id.
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS_FRAME_TYPE: u8 = 1;
const CONTINUATION_FRAME_TYPE: u8 = 9;
const END_HEADERS_FLAG: u8 = 4;
/// Flag of a HEADERS frame whose header block is preceded by one byte with the padding length.
const PADDED_FLAG: u8 = 8;
/// Flag of a HEADERS frame whose header block is preceded by five bytes of priority.
const PRIORITY_FLAG: u8 = 0x20;

/// An incremental parser that tracks where the HTTP/2 frames in a client's byte stream begin and end.
pub(super) struct FrameTracker {
    header: [u8; FRAME_HEADER_BYTES],
    /// Number of bytes of `header` that have been received.
    received_header_bytes: usize,
    /// Number of bytes of the current payload, or of the preface, that have not been received yet.
    remaining_payload_bytes: usize,
    /// Whether another frame must follow the current one: a CONTINUATION of its headers, or the SETTINGS after the
    /// preface.
    expects_continuation: bool,
    /// Number of padding bytes at the end of the current payload.
    padding_bytes: usize,
    authority_rewriter: AuthorityRewriter,
}

impl FrameTracker {
    pub fn new() -> FrameTracker {
        FrameTracker {
            header: [0; FRAME_HEADER_BYTES],
            received_header_bytes: 0,
            remaining_payload_bytes: PREFACE_BYTES,
            expects_continuation: true,
            padding_bytes: 0,
            authority_rewriter: AuthorityRewriter::default(),
        }
    }

    /// Returns whether the client has sent an incomplete frame, header block or preface.
    pub fn has_partial_frame(&self) -> bool {
        self.received_header_bytes > 0 || self.remaining_payload_bytes > 0 || self.expects_continuation
    }

    /// Parses the next `bytes` of the HTTP/2 connection, and overwrites any `:authority` header value in them, since
    /// `h2` rejects the values that some gRPC clients send. Returns whether the bytes completed a frame that is not
    /// followed by a CONTINUATION frame.
    pub fn consume(&mut self, mut bytes: &mut [u8]) -> bool {
        let mut has_ended = false;
        while !bytes.is_empty() {
            let wanted = if self.remaining_payload_bytes > 0 {
                self.remaining_payload_bytes
            } else {
                FRAME_HEADER_BYTES - self.received_header_bytes
            };
            let (chunk, rest) = bytes.split_at_mut(wanted.min(bytes.len()));
            bytes = rest;
            if self.remaining_payload_bytes > 0 {
                self.consume_payload(chunk);
                self.remaining_payload_bytes -= chunk.len();
            } else {
                self.header[self.received_header_bytes..][..chunk.len()].copy_from_slice(chunk);
                self.received_header_bytes += chunk.len();
            }
            if self.received_header_bytes == FRAME_HEADER_BYTES {
                let [high, middle, low, kind, flags, ..] = self.header;
                self.received_header_bytes = 0;
                self.remaining_payload_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
                self.expects_continuation =
                    matches!(kind, HEADERS_FRAME_TYPE | CONTINUATION_FRAME_TYPE) && flags & END_HEADERS_FLAG == 0;
            }
            has_ended |= !self.has_partial_frame();
        }
        has_ended
    }

    fn consume_payload(&mut self, part: &mut [u8]) {
        let [high, middle, low, kind, flags, ..] = self.header;
        if !matches!(kind, HEADERS_FRAME_TYPE | CONTINUATION_FRAME_TYPE) {
            return;
        }
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        let offset = length - self.remaining_payload_bytes;
        let has = |flag| kind == HEADERS_FRAME_TYPE && flags & flag != 0;
        if offset == 0 {
            self.padding_bytes = if has(PADDED_FLAG) { part[0].into() } else { 0 };
        }
        let block = usize::from(has(PADDED_FLAG)) + 5 * usize::from(has(PRIORITY_FLAG))
            ..length.saturating_sub(self.padding_bytes);
        let [start, end] = [block.start, block.end].map(|position| position.saturating_sub(offset).min(part.len()));
        self.authority_rewriter.overwrite_authority(&mut part[start..end.max(start)]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_frames_and_header_blocks_count_as_progress() {
        let frame =
            |kind, flags, bytes: u8| [&[0, 0, bytes, kind, flags, 0, 0, 0, 1][..], &vec![7; bytes.into()]].concat();
        let units = [
            [vec![b'P'; PREFACE_BYTES], frame(4, 0, 0)].concat(),
            [frame(HEADERS_FRAME_TYPE, 0, 5), frame(CONTINUATION_FRAME_TYPE, END_HEADERS_FLAG, 3)].concat(),
            frame(0, 1, 200),
        ];
        let mut frames = FrameTracker::new();
        for unit in &units {
            let (last, before) = unit.split_last().unwrap();
            assert!(before.iter().all(|byte| !frames.consume(&mut [*byte]) && frames.has_partial_frame()));
            assert!(frames.consume(&mut [*last]) && !frames.has_partial_frame());
        }
        let mut frames = FrameTracker::new();
        assert!(frames.consume(&mut [units.concat(), vec![0]].concat()) && frames.has_partial_frame());
    }

    #[test]
    fn the_authority_is_found_after_padding_and_priority_and_across_frames() {
        let bytes = |text: u8| {
            let first = [
                0,
                0,
                11,
                HEADERS_FRAME_TYPE,
                PADDED_FLAG | PRIORITY_FLAG,
                0,
                0,
                0,
                1,
                2,
                0x41,
                1,
                1,
                1,
                1,
                0x41,
                2,
                text,
                0x41,
                0x41,
            ];
            [
                &[b'P'; PREFACE_BYTES][..],
                &first,
                &[0, 0, 1, CONTINUATION_FRAME_TYPE, END_HEADERS_FLAG, 0, 0, 0, 1, text],
            ]
            .concat()
        };
        for piece in [1, 1000] {
            let mut sent = bytes(b',');
            let mut frames = FrameTracker::new();
            for piece in sent.chunks_mut(piece) {
                frames.consume(piece);
            }
            assert_eq!(sent, bytes(b'X'));
        }
    }
}

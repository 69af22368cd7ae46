//! Frame encoding: `length: u32 | checksum: u32 | payload`, little-endian. The length is the size of the payload. The
//! checksum covers both the length and the payload. The first byte of the payload is the frame type.
//!
//! The layout of the frame header, of refusals and of the first twelve bytes of a hello never changes, so that
//! incompatible builds can still report the version mismatch to each other.

use bytes::{Buf, BytesMut};
use matrixkv_base::wire::{Body, Envelope, ShutdownNotice, decode, encode, encode_into, encoded_size_bytes};

use super::hello::{Hello, LinkRefusal, MAGIC, check_protocol};

const HEADER_BYTES: usize = 8;

/// The maximum size in bytes of the first frame on a connection. That frame is either a hello, which is much smaller,
/// or a refusal, which is truncated to fit, so a larger frame cannot come from a MatrixKV node.
pub const FIRST_FRAME_BYTES_MAX: u64 = 1024;

/// The maximum size in bytes of an envelope frame's payload, excluding the body: the frame type, the codec version, and
/// six varints of up to ten bytes each.
pub const ENVELOPE_OVERHEAD_BYTES_MAX: u64 = 62;

const REFUSAL_REASON_BYTES_MAX: usize = 512;

const HELLO_FRAME_KIND: u8 = 1;
const ENVELOPE_FRAME_KIND: u8 = 2;
const REFUSAL_FRAME_KIND: u8 = 3;
const GOODBYE_FRAME_KIND: u8 = 4;

/// A decoded frame.
#[derive(Debug)]
pub enum Frame {
    /// The handshake in which the sender identifies itself.
    Hello(Hello),
    /// A message with its header.
    Envelope(Envelope),
    /// The sender is rejecting the connection, for the given reason.
    Refusal(String),
    /// The sender is shutting down.
    Goodbye(ShutdownNotice),
}

/// Appends a hello (handshake) frame to `out`.
pub fn put_hello(out: &mut Vec<u8>, hello: &Hello) {
    let mut content = MAGIC.to_vec();
    content.extend(hello.protocol.to_le_bytes());
    content.extend(encode(&(hello.identity, hello.channel)));
    put_frame(out, HELLO_FRAME_KIND, &content);
}

/// Appends an envelope frame to `out`. The caller must enforce the frame size limit, see [`body_bytes`].
pub fn put_envelope(out: &mut Vec<u8>, envelope: &Envelope) {
    put_frame_with(out, ENVELOPE_FRAME_KIND, |out| encode_into(envelope, out));
}

/// Appends a refusal frame, which tells the peer why its connection is rejected, to `out`. A long reason is truncated.
pub fn put_refusal(out: &mut Vec<u8>, reason: &str) {
    put_frame(out, REFUSAL_FRAME_KIND, &reason.as_bytes()[..reason.floor_char_boundary(REFUSAL_REASON_BYTES_MAX)]);
}

/// Appends a goodbye frame, which tells the peer that this node is shutting down, to `out`.
pub fn put_goodbye(out: &mut Vec<u8>, goodbye: ShutdownNotice) {
    put_frame(out, GOODBYE_FRAME_KIND, &encode(&goodbye));
}

/// Returns the encoded size of `body` in bytes, without encoding it.
pub fn body_bytes(body: &Body) -> u64 {
    encoded_size_bytes(body) as u64
}

pub(super) fn put_frame(out: &mut Vec<u8>, kind: u8, content: &[u8]) {
    put_frame_with(out, kind, |out| out.extend_from_slice(content));
}

fn put_frame_with(out: &mut Vec<u8>, kind: u8, append_content: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend([0; HEADER_BYTES]);
    out.push(kind);
    append_content(out);
    let (header, payload) = out[start..].split_at_mut(HEADER_BYTES);
    let length = u32::try_from(payload.len()).expect("frame length fits in u32").to_le_bytes();
    header.copy_from_slice([length, checksum(length, payload).to_le_bytes()].as_flattened());
}

/// Removes and decodes the first frame of a connection. An invalid frame is reported as [`LinkRefusal::NotAPeer`],
/// since the sender probably speaks another protocol.
pub fn take_first_frame(input: &mut BytesMut) -> Result<Option<Frame>, LinkRefusal> {
    match take_frame(input, FIRST_FRAME_BYTES_MAX) {
        Err(LinkRefusal::TooLong { .. } | LinkRefusal::ChecksumMismatch | LinkRefusal::Malformed(_)) => {
            Err(LinkRefusal::NotAPeer)
        }
        result => result,
    }
}

/// Removes and decodes one frame from `input`. Returns `None` if the frame is still incomplete.
pub fn take_frame(input: &mut BytesMut, bytes_max: u64) -> Result<Option<Frame>, LinkRefusal> {
    let Some((header, rest)) = input.split_first_chunk::<HEADER_BYTES>() else {
        return Ok(None);
    };
    let [l0, l1, l2, l3, c0, c1, c2, c3] = *header;
    let length = [l0, l1, l2, l3];
    let expected_checksum = u32::from_le_bytes([c0, c1, c2, c3]);
    let bytes = u32::from_le_bytes(length);
    if u64::from(bytes) > bytes_max {
        return Err(LinkRefusal::TooLong { bytes: u64::from(bytes), bytes_max });
    }
    let Some(payload) = rest.get(..bytes as usize) else {
        return Ok(None);
    };
    if checksum(length, payload) != expected_checksum {
        return Err(LinkRefusal::ChecksumMismatch);
    }
    let frame = decode_payload(payload)?;
    input.advance(HEADER_BYTES + bytes as usize);
    Ok(Some(frame))
}

fn checksum(length: [u8; 4], payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&length);
    hasher.update(payload);
    hasher.finalize()
}

fn decode_payload(payload: &[u8]) -> Result<Frame, LinkRefusal> {
    match payload.split_first() {
        Some((&HELLO_FRAME_KIND, content)) => read_hello(content).map(Frame::Hello),
        Some((&ENVELOPE_FRAME_KIND, content)) => decode(content).map(Frame::Envelope).map_err(malformed_frame_refusal),
        Some((&REFUSAL_FRAME_KIND, content)) => Ok(Frame::Refusal(String::from_utf8_lossy(content).into_owned())),
        Some((&GOODBYE_FRAME_KIND, content)) => decode(content).map(Frame::Goodbye).map_err(malformed_frame_refusal),
        Some((kind, _)) => Err(LinkRefusal::Malformed(format!("unknown frame type {kind}"))),
        None => Err(LinkRefusal::Malformed("missing frame type".into())),
    }
}

fn read_hello(content: &[u8]) -> Result<Hello, LinkRefusal> {
    let content = content.strip_prefix(&MAGIC).ok_or(LinkRefusal::NotAPeer)?;
    let (protocol, content) = content.split_first_chunk().ok_or(LinkRefusal::NotAPeer)?;
    let theirs = u32::from_le_bytes(*protocol);
    // Check the peer's protocol number before decoding further, since it determines the layout of the rest of the
    // frame.
    check_protocol(theirs)?;
    let (identity, channel) = decode(content).map_err(malformed_frame_refusal)?;
    Ok(Hello { protocol: theirs, identity, channel })
}

fn malformed_frame_refusal(error: impl std::fmt::Display) -> LinkRefusal {
    LinkRefusal::Malformed(error.to_string())
}

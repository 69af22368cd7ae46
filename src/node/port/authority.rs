//! Overwrites the `:authority` of each call before `h2` parses it. `h2` resets a call whose authority is not a host and
//! port, and gRPC's C core sends such a value when its target lists several nodes. No handler reads the field.
//!
//! The value keeps its encoded length, so frame sizes do not change. Its entry in HPACK's dynamic table does not grow,
//! because encoders use the Huffman code only where it is no longer than the plain text. The client's table indexes
//! therefore stay valid.

/// Index of `:authority` in HPACK's static table.
const HPACK_AUTHORITY_INDEX: u64 = 1;
/// The header name `:authority`, as plain text and Huffman-encoded.
const AUTHORITY_HEADER_ENCODINGS: [&[u8]; 2] = [b":authority", &[0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f]];
/// The filler that overwrites each byte of an `:authority` value, for a plain and for a Huffman-encoded value. Both are
/// the letter X, whose Huffman code is exactly eight bits long.
const AUTHORITY_FILLER_BYTES: [u8; 2] = [b'X', 0xfc];

/// What an HPACK integer encodes.
#[derive(Clone, Copy)]
enum HpackIntegerKind {
    /// An integer that no string follows. It is either the table index of a complete header field (name and value), or
    /// a size update of the dynamic table.
    IndexOrTableSize,
    /// The table index of a header name, or zero if the name follows as a literal.
    NameIndex,
    /// The HPACK integer is the length of the string literal that follows it, which is a header's name or value.
    Length(StringLiteral),
}

/// What the parser knows about the current HPACK string literal, which is a header's name or value.
#[derive(Clone, Copy)]
struct StringLiteral {
    is_header_name: bool,
    is_huffman: bool,
    /// Whether this string belongs to the `:authority` header. For a header name, that means that the bytes read so far
    /// match `:authority`. For a header value, it means that the preceding name did.
    is_authority: bool,
}

/// The state of the HPACK parser (RFC 7541, section 6). It validates nothing, because `h2` rejects malformed header
/// blocks.
#[derive(Clone, Copy, Default)]
enum HpackState {
    #[default]
    ExpectingHeaderField,
    /// Expecting the length prefix of an HPACK string literal, which is a header name if `is_name` is set, and
    /// otherwise a header value.
    String { is_name: bool, is_authority: bool },
    /// Reading the continuation bytes of a variable-length HPACK integer. `value` is the part decoded so far, and
    /// `shift` is the bit position for the next byte.
    Integer { kind: HpackIntegerKind, value: u64, shift: u32 },
    /// Reading the name or value of a header (an HPACK string literal). The `u64` is the number of its bytes that
    /// remain.
    StringLiteral(StringLiteral, u64),
}

#[derive(Default)]
pub(super) struct AuthorityRewriter(HpackState);

impl AuthorityRewriter {
    /// Consumes the next bytes of a header block, and overwrites any `:authority` value in them.
    pub fn overwrite_authority(&mut self, block: &mut [u8]) {
        for byte in block {
            self.0 = match self.0 {
                HpackState::ExpectingHeaderField => match *byte {
                    0x80.. => begin_hpack_integer(HpackIntegerKind::IndexOrTableSize, *byte, 7),
                    0x40.. => begin_hpack_integer(HpackIntegerKind::NameIndex, *byte, 6),
                    0x20.. => begin_hpack_integer(HpackIntegerKind::IndexOrTableSize, *byte, 5),
                    _ => begin_hpack_integer(HpackIntegerKind::NameIndex, *byte, 4),
                },
                HpackState::String { is_name, is_authority } => begin_hpack_integer(
                    HpackIntegerKind::Length(StringLiteral {
                        is_header_name: is_name,
                        is_huffman: *byte >= 0x80,
                        is_authority,
                    }),
                    *byte,
                    7,
                ),
                HpackState::Integer { kind, value, shift } => {
                    let value = value.saturating_add(u64::from(*byte & 0x7f) << shift);
                    let more = HpackState::Integer { kind, value, shift: (shift + 7).min(56) };
                    if *byte >= 0x80 { more } else { state_after_integer(kind, value) }
                }
                HpackState::StringLiteral(mut text, remaining) => {
                    if text.is_authority && text.is_header_name {
                        let name = AUTHORITY_HEADER_ENCODINGS[usize::from(text.is_huffman)];
                        text.is_authority = name[name.len() - remaining as usize] == *byte;
                    } else if text.is_authority {
                        *byte = AUTHORITY_FILLER_BYTES[usize::from(text.is_huffman)];
                    }
                    state_for_remaining_literal(text, remaining - 1)
                }
            };
        }
    }
}

/// Returns the parser state after `first`, the first byte of an integer with a prefix of `bits` bits.
fn begin_hpack_integer(kind: HpackIntegerKind, first: u8, bits: u32) -> HpackState {
    let all = (1 << bits) - 1;
    let value = u64::from(first) & all;
    if value == all { HpackState::Integer { kind, value, shift: 0 } } else { state_after_integer(kind, value) }
}

fn state_after_integer(kind: HpackIntegerKind, value: u64) -> HpackState {
    match kind {
        HpackIntegerKind::IndexOrTableSize => HpackState::ExpectingHeaderField,
        HpackIntegerKind::NameIndex => {
            HpackState::String { is_name: value == 0, is_authority: value <= HPACK_AUTHORITY_INDEX }
        }
        HpackIntegerKind::Length(text) => {
            let fits =
                !text.is_header_name || value == AUTHORITY_HEADER_ENCODINGS[usize::from(text.is_huffman)].len() as u64;
            state_for_remaining_literal(StringLiteral { is_authority: text.is_authority && fits, ..text }, value)
        }
    }
}

fn state_for_remaining_literal(text: StringLiteral, remaining: u64) -> HpackState {
    match remaining {
        0 if text.is_header_name => HpackState::String { is_name: false, is_authority: text.is_authority },
        0 => HpackState::ExpectingHeaderField,
        _ => HpackState::StringLiteral(text, remaining),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_authority_changes_for_any_encoding_and_chunking() {
        let block = |text: u8, code: u8| {
            let fields: [&[u8]; 8] = [
                &[0x3f, 0xe1, 0x1f, 0x83, 0xff, 0x01],
                &[0x41, 2, text, text],
                &[0x11, 0x82, code, code],
                &[&[0x00, 10], AUTHORITY_HEADER_ENCODINGS[0], &[1, text]].concat(),
                &[&[0x40, 0x88], AUTHORITY_HEADER_ENCODINGS[1], &[0x7f, 1], &[text; 128]].concat(),
                b"\x00\x0a:authoritx\x02\x41\x01",
                b"\x44\x02\x41\x01\x0f\x01\x01a",
                &[0x01, 1, text],
            ];
            fields.concat()
        };
        for piece in [1, 3, 1000] {
            let mut bytes = block(b',', 7);
            let mut authority = AuthorityRewriter::default();
            bytes.chunks_mut(piece).for_each(|piece| authority.overwrite_authority(piece));
            assert_eq!(bytes, block(b'X', 0xfc));
        }
    }
}

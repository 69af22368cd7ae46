//! Overwrites the `:authority` of each call before `h2` reads it. `h2` resets a call whose authority is no host and port,
//! and gRPC's C core sends such a one for a target of several nodes. No handler reads the field.
//!
//! The value keeps its encoded length, so no frame changes its size. The entry in HPACK's dynamic table gets no longer,
//! since encoders use the Huffman code where that is no longer than the text. So the client's indexes stay valid.

/// The place of `:authority` in HPACK's static table, and that name as text and in the Huffman code.
const AUTHORITY: u64 = 1;
const NAMES: [&[u8]; 2] = [b":authority", &[0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f]];
/// The letter X, and its Huffman code, which has eight bits.
const FILLERS: [u8; 2] = [b'X', 0xfc];

/// The meaning of an integer.
#[derive(Clone, Copy)]
enum Integer {
    /// That of a whole field in a table, or the size of the dynamic table.
    Alone,
    /// Of a name in a table; zero if the name follows.
    NameIndex,
    /// Of a string.
    Length(Text),
}

#[derive(Clone, Copy)]
struct Text {
    is_name: bool,
    is_huffman: bool,
    /// Of a name: whether it equals `:authority` so far. Of a value: whether it belongs to that name.
    is_authority: bool,
}

/// The position in the header blocks of a connection (RFC 7541, section 6). `h2` refuses those that are malformed.
#[derive(Clone, Copy, Default)]
enum Position {
    #[default]
    Field,
    /// Before the length of a string.
    String { is_name: bool, is_authority: bool },
    /// In the further bytes of an integer.
    Integer { kind: Integer, value: u64, shift: u32 },
    /// In a string, of which so many bytes are left.
    Text(Text, u64),
}

#[derive(Default)]
pub(super) struct Authority(Position);

impl Authority {
    /// Goes past some bytes of a header block.
    pub fn overwrite(&mut self, block: &mut [u8]) {
        for byte in block {
            self.0 = match self.0 {
                Position::Field => match *byte {
                    0x80.. => integer(Integer::Alone, *byte, 7),
                    0x40.. => integer(Integer::NameIndex, *byte, 6),
                    0x20.. => integer(Integer::Alone, *byte, 5),
                    _ => integer(Integer::NameIndex, *byte, 4),
                },
                Position::String { is_name, is_authority } => {
                    integer(Integer::Length(Text { is_name, is_huffman: *byte >= 0x80, is_authority }), *byte, 7)
                }
                Position::Integer { kind, value, shift } => {
                    let value = value.saturating_add(u64::from(*byte & 0x7f) << shift);
                    let more = Position::Integer { kind, value, shift: (shift + 7).min(56) };
                    if *byte >= 0x80 { more } else { after_integer(kind, value) }
                }
                Position::Text(mut text, left) => {
                    if text.is_authority && text.is_name {
                        let name = NAMES[usize::from(text.is_huffman)];
                        text.is_authority = name[name.len() - left as usize] == *byte;
                    } else if text.is_authority {
                        *byte = FILLERS[usize::from(text.is_huffman)];
                    }
                    in_text(text, left - 1)
                }
            };
        }
    }
}

/// The position after the first byte of an integer, which has so many `bits` of it.
fn integer(kind: Integer, first: u8, bits: u32) -> Position {
    let all = (1 << bits) - 1;
    let value = u64::from(first) & all;
    if value == all { Position::Integer { kind, value, shift: 0 } } else { after_integer(kind, value) }
}

fn after_integer(kind: Integer, value: u64) -> Position {
    match kind {
        Integer::Alone => Position::Field,
        Integer::NameIndex => Position::String { is_name: value == 0, is_authority: value <= AUTHORITY },
        Integer::Length(text) => {
            let fits = !text.is_name || value == NAMES[usize::from(text.is_huffman)].len() as u64;
            in_text(Text { is_authority: text.is_authority && fits, ..text }, value)
        }
    }
}

fn in_text(text: Text, left: u64) -> Position {
    match left {
        0 if text.is_name => Position::String { is_name: false, is_authority: text.is_authority },
        0 => Position::Field,
        _ => Position::Text(text, left),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_authority_changes_in_any_form_and_in_any_pieces() {
        let block = |text: u8, code: u8| {
            let fields: [&[u8]; 8] = [
                &[0x3f, 0xe1, 0x1f, 0x83, 0xff, 0x01],
                &[0x41, 2, text, text],
                &[0x11, 0x82, code, code],
                &[&[0x00, 10], NAMES[0], &[1, text]].concat(),
                &[&[0x40, 0x88], NAMES[1], &[0x7f, 1], &[text; 128]].concat(),
                b"\x00\x0a:authoritx\x02\x41\x01",
                b"\x44\x02\x41\x01\x0f\x01\x01a",
                &[0x01, 1, text],
            ];
            fields.concat()
        };
        for piece in [1, 3, 1000] {
            let (mut bytes, mut authority) = (block(b',', 7), Authority::default());
            bytes.chunks_mut(piece).for_each(|piece| authority.overwrite(piece));
            assert_eq!(bytes, block(b'X', 0xfc));
        }
    }
}

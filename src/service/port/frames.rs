//! Finds the ends of HTTP/2's frames. `h2` has no timeout for a frame, and does not tell a stalled client from an idle
//! one. The header blocks among them get their [authority](super::authority) overwritten.

use super::authority::Authority;

/// Bytes of the preface with which a client begins.
const PREFACE_BYTES: usize = 24;
/// Bytes before each payload: its length in three, its type, its flags, and its stream.
const HEAD_BYTES: usize = 9;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 4;
/// The flags of a HEADERS frame whose block follows a byte with the length of its padding, and five with its priority.
const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;

/// The position in the bytes of a client.
pub(super) struct Frames {
    head: [u8; HEAD_BYTES],
    /// Bytes of `head` that have arrived.
    head_bytes: usize,
    /// Bytes that are missing of the last payload, or of the preface.
    missing: usize,
    /// Whether a further frame must follow the last one: the rest of its headers, or the settings after the preface.
    is_continued: bool,
    /// Bytes at the end of the last payload that are padding.
    padding: usize,
    authority: Authority,
}

impl Frames {
    pub fn new() -> Frames {
        Frames {
            head: [0; HEAD_BYTES],
            head_bytes: 0,
            missing: PREFACE_BYTES,
            is_continued: true,
            padding: 0,
            authority: Authority::default(),
        }
    }

    /// Whether the client is in the midst of something.
    pub fn has_part(&self) -> bool {
        self.head_bytes > 0 || self.missing > 0 || self.is_continued
    }

    /// Goes past `bytes`. Returns whether something whole has ended in them.
    pub fn pass(&mut self, mut bytes: &mut [u8]) -> bool {
        let mut has_ended = false;
        while !bytes.is_empty() {
            let wanted = if self.missing > 0 { self.missing } else { HEAD_BYTES - self.head_bytes };
            let (taken, rest) = bytes.split_at_mut(wanted.min(bytes.len()));
            bytes = rest;
            if self.missing > 0 {
                self.pass_payload(taken);
                self.missing -= taken.len();
            } else {
                self.head[self.head_bytes..][..taken.len()].copy_from_slice(taken);
                self.head_bytes += taken.len();
            }
            if self.head_bytes == HEAD_BYTES {
                let [high, middle, low, kind, flags, ..] = self.head;
                self.head_bytes = 0;
                self.missing = u32::from_be_bytes([0, high, middle, low]) as usize;
                self.is_continued = matches!(kind, HEADERS | CONTINUATION) && flags & END_HEADERS == 0;
            }
            has_ended |= !self.has_part();
        }
        has_ended
    }

    fn pass_payload(&mut self, part: &mut [u8]) {
        let [high, middle, low, kind, flags, ..] = self.head;
        if !matches!(kind, HEADERS | CONTINUATION) {
            return;
        }
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        let (offset, has) = (length - self.missing, |flag| kind == HEADERS && flags & flag != 0);
        if offset == 0 {
            self.padding = if has(PADDED) { part[0].into() } else { 0 };
        }
        let block = usize::from(has(PADDED)) + 5 * usize::from(has(PRIORITY))..length.saturating_sub(self.padding);
        let [start, end] = [block.start, block.end].map(|place| place.saturating_sub(offset).min(part.len()));
        self.authority.overwrite(&mut part[start..end.max(start)]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_frames_and_whole_headers_end() {
        let frame =
            |kind, flags, bytes: u8| [&[0, 0, bytes, kind, flags, 0, 0, 0, 1][..], &vec![7; bytes.into()]].concat();
        let units = [
            [vec![b'P'; PREFACE_BYTES], frame(4, 0, 0)].concat(),
            [frame(HEADERS, 0, 5), frame(CONTINUATION, END_HEADERS, 3)].concat(),
            frame(0, 1, 200),
        ];
        let mut frames = Frames::new();
        for unit in &units {
            let (last, before) = unit.split_last().unwrap();
            assert!(before.iter().all(|byte| !frames.pass(&mut [*byte]) && frames.has_part()));
            assert!(frames.pass(&mut [*last]) && !frames.has_part());
        }
        let mut frames = Frames::new();
        assert!(frames.pass(&mut [units.concat(), vec![0]].concat()) && frames.has_part());
    }

    #[test]
    fn the_authority_is_found_behind_padding_and_priority_and_across_frames() {
        let bytes = |text: u8| {
            let first =
                [0, 0, 11, HEADERS, PADDED | PRIORITY, 0, 0, 0, 1, 2, 0x41, 1, 1, 1, 1, 0x41, 2, text, 0x41, 0x41];
            [&[b'P'; PREFACE_BYTES][..], &first, &[0, 0, 1, CONTINUATION, END_HEADERS, 0, 0, 0, 1, text]].concat()
        };
        for piece in [1, 1000] {
            let (mut sent, mut frames) = (bytes(b','), Frames::new());
            for piece in sent.chunks_mut(piece) {
                frames.pass(piece);
            }
            assert_eq!(sent, bytes(b'X'));
        }
    }
}

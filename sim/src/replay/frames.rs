//! Reconstructs the messages of a run from its byte streams. Parses frames out of the written bytes, and finds when the
//! last byte of each arrived. Bytes of other protocols are ignored.

use std::collections::{BTreeMap, VecDeque};

use bytes::BytesMut;
use matrixkv::env::link::frame::{self, Frame};

use crate::env::recording::{Moved, Piece};

/// A frame with its send and arrival times, in nanoseconds.
pub struct Framed {
    /// When its first byte was written.
    pub at: u64,
    /// Sender and receiver.
    pub direction: (usize, usize),
    /// When its last byte arrived, if it did.
    pub arrives: Option<u64>,
    /// The frame.
    pub frame: Frame,
}

/// One direction of a stream.
#[derive(Default)]
struct HalfStream {
    direction: (usize, usize),
    /// Bytes of an incomplete frame.
    input: BytesMut,
    /// The stream offset at which each write ended, and the time of that write.
    writes: VecDeque<(u64, u64)>,
    written: u64,
    /// Total length of the frames parsed so far.
    framed: u64,
    is_foreign: bool,
    arrived: u64,
    /// Frames in flight, each with the stream offset of its end.
    in_flight: VecDeque<(u64, Framed)>,
}

impl HalfStream {
    fn write(&mut self, at: u64, bytes: &[u8]) {
        if self.is_foreign {
            return;
        }
        self.written += bytes.len() as u64;
        self.writes.push_back((self.written, at));
        self.input.extend_from_slice(bytes);
        while let Some(frame) = self.take() {
            let start = self.framed;
            self.framed = self.written - self.input.len() as u64;
            // The frame's first byte belongs to the first write that ends after `start`.
            while self.writes.front().is_some_and(|(end, _)| *end <= start) {
                self.writes.pop_front();
            }
            let at = self.writes.front().map_or(at, |(_, at)| *at);
            self.in_flight.push_back((self.framed, Framed { at, direction: self.direction, arrives: None, frame }));
        }
    }

    fn take(&mut self) -> Option<Frame> {
        let taken = match self.framed {
            0 => frame::take_first_frame(&mut self.input),
            _ => frame::take_frame(&mut self.input, u64::MAX),
        };
        taken.unwrap_or_else(|_| {
            self.is_foreign = true;
            None
        })
    }

    fn arrive(&mut self, at: u64, bytes: usize, frames: &mut Vec<Framed>) {
        self.arrived += bytes as u64;
        while self.in_flight.front().is_some_and(|(end, _)| *end <= self.arrived) {
            let (_, framed) = self.in_flight.pop_front().expect("just seen");
            frames.push(Framed { arrives: Some(at), ..framed });
        }
    }
}

/// Returns all frames in `pieces`, in the order in which they were sent.
pub fn frames(pieces: &[Piece]) -> Vec<Framed> {
    let (mut halves, mut frames) = (BTreeMap::<_, HalfStream>::new(), Vec::new());
    for Piece { at, stream, direction, moved } in pieces {
        let half = halves.entry(*stream).or_default();
        half.direction = *direction;
        match moved {
            Moved::Written(bytes) => half.write(*at, bytes),
            Moved::Arrived(bytes) => half.arrive(*at, *bytes, &mut frames),
        }
    }
    frames.extend(halves.into_values().flat_map(|half| half.in_flight.into_iter().map(|(_, framed)| framed)));
    frames.sort_by_key(|framed| framed.at);
    frames
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use matrixkv::env::link::put_refusal;

    use super::*;

    fn piece(at: u64, moved: Moved) -> Piece {
        Piece { at, stream: (1, 0), direction: (0, 1), moved }
    }

    fn written(at: u64, bytes: &[u8]) -> Piece {
        piece(at, Moved::Written(Bytes::copy_from_slice(bytes)))
    }

    #[test]
    fn frames_are_found_however_the_bytes_were_cut() {
        let (mut bytes, mut first) = (Vec::new(), 0);
        for why in ["first", "second", "third"] {
            put_refusal(&mut bytes, why);
            first = if first == 0 { bytes.len() } else { first };
        }
        for cut in 1..bytes.len() {
            let (a, b) = bytes.split_at(cut);
            let pieces = [
                written(10, a),
                written(20, b),
                piece(30, Moved::Arrived(first)),
                piece(40, Moved::Arrived(bytes.len() - first - 1)),
            ];
            let found = frames(&pieces);
            let reported = found.iter().map(|framed| match &framed.frame {
                Frame::Refusal(why) => (why.as_str(), framed.at, framed.arrives),
                other => panic!("{other:?}"),
            });
            let at = |start: usize| if start < cut { 10 } else { 20 };
            let third = bytes.len() - first;
            let expected = [("first", 10, Some(30)), ("second", at(first), Some(40)), ("third", at(third), None)];
            assert_eq!(reported.collect::<Vec<_>>(), expected, "cut at {cut}");
        }
    }

    #[test]
    fn bytes_of_other_protocols_are_left_out() {
        let pieces = [written(1, b"GET /shards HTTP/1.1\r\n\r\n"), piece(2, Moved::Arrived(24))];
        assert!(frames(&pieces).is_empty());
    }
}

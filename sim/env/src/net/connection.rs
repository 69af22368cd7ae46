//! The two ends of a byte stream.

use std::{collections::VecDeque, io, task::Waker};

use bytes::Bytes;

/// A segment of a stream in flight.
pub(super) enum Segment {
    Bytes(Bytes),
    Fin,
    Reset,
}

/// The state of one end of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum EndState {
    #[default]
    Open,
    /// The process closed this end, or died.
    Closed,
    /// The machine lost power.
    Dead,
}

/// The end that connected, and the end that accepted.
pub(super) type Connection = [End; 2];

#[derive(Default)]
pub(super) struct End {
    pub node: usize,
    pub state: EndState,
    pub inbox: VecDeque<Bytes>,
    /// Whether the peer's FIN has arrived.
    pub ended: bool,
    pub broken: Option<io::ErrorKind>,
    pub reader: Option<Waker>,
    pub writer: Option<Waker>,
    /// Bytes sent from this end that the peer has not read yet.
    pub in_flight_bytes: usize,
    /// Whether this end has sent its FIN.
    pub fin_sent: bool,
    pub last_arrival: u64,
    /// Segments that are waiting for a partition to heal.
    pub parked: Vec<Segment>,
}

impl End {
    pub fn wake(&mut self) {
        self.reader.take().into_iter().chain(self.writer.take()).for_each(Waker::wake);
    }

    pub fn take(&mut self, out: &mut tokio::io::ReadBuf<'_>) -> usize {
        let mut taken = 0;
        while let Some(piece) = self.inbox.front_mut().filter(|_| out.remaining() > 0) {
            let head = piece.split_to(piece.len().min(out.remaining()));
            taken += head.len();
            out.put_slice(&head);
            if piece.is_empty() {
                self.inbox.pop_front();
            }
        }
        taken
    }
}

//! The two ends of a byte stream.

use std::{collections::VecDeque, io, task::Waker};

use bytes::Bytes;

/// A piece of a stream under way.
pub(super) enum Parcel {
    Bytes(Bytes),
    Fin,
    Reset,
}

/// The state of an end on its machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Use {
    #[default]
    Open,
    /// Its process closed it, or died.
    Closed,
    /// Its machine lost power.
    Dead,
}

pub(super) struct Connection {
    pub ends: [End; 2],
}

#[derive(Default)]
pub(super) struct End {
    pub node: usize,
    pub state: Use,
    pub inbox: VecDeque<Bytes>,
    /// The other side will send nothing more.
    pub ended: bool,
    pub broken: Option<io::ErrorKind>,
    pub reader: Option<Waker>,
    pub writer: Option<Waker>,
    /// Bytes of this end that the other has not taken.
    pub under_way: usize,
    /// This end will send nothing more.
    pub fin_sent: bool,
    pub last_arrival: u64,
    /// Parcels that wait until a cut is mended.
    pub parked: Vec<Parcel>,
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

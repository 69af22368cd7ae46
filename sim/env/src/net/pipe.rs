//! A model of TCP. A byte stream delivers in order and without duplicates, loses nothing while both ends are alive, and
//! limits the bytes in flight.
//!
//! Invariants:
//! - Whatever arrives at one end was sent by the other, in the same order.
//! - An end whose process died responds to bytes with a reset. An end whose machine has no power does not respond.
//! - A stream breaks at both ends if its link is cut for longer than the TCP timeout.

use std::{
    io,
    task::{Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    address::FIRST_CLIENT,
    connection::{End, EndState, Segment},
    fabric::{Event, Fabric},
    policy::Direction,
};
use crate::{
    Trace,
    recording::{Moved, Piece},
};

/// The maximum number of bytes that one end has sent and the other has not read.
const WINDOW_BYTES: usize = 1 << 20;

/// The probability of a short write.
const SHORT_WRITE_CHANCE: f64 = 1.0 / 16.0;

/// Adds a piece of a stream between nodes to the recording. Client streams are skipped: clients have no lane in a
/// recording, and their requests are recorded elsewhere.
fn recording(trace: &Trace, piece: Piece) {
    let (from, to) = piece.direction;
    if from.max(to) < FIRST_CLIENT {
        trace.recording(|recording| recording.piece(piece));
    }
}

impl Fabric {
    pub(super) fn open_connection(&mut self, now: u64, from: usize, to: usize) -> u64 {
        let number = self.id();
        self.trace.note(now, from, "opens stream {} to node{}", [number, to as u64]);
        self.connections.insert(number, [from, to].map(|node| End { node, ..End::default() }));
        number
    }

    fn end(&mut self, connection: u64, end: usize) -> &mut End {
        &mut self.connections.get_mut(&connection).expect("a connection stays while an end is open")[end]
    }

    /// Reads the bytes that have arrived. At the end of the stream, returns `Ok` without any bytes.
    pub(super) fn poll_read(
        &mut self,
        (connection, end): (u64, usize),
        out: &mut tokio::io::ReadBuf<'_>,
        waker: &Waker,
    ) -> Poll<io::Result<()>> {
        let Some(ends) = self.connections.get_mut(&connection) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        let taken = ends[end].take(out);
        if taken > 0 {
            let other = &mut ends[1 - end];
            other.in_flight_bytes = other.in_flight_bytes.saturating_sub(taken);
            other.writer.take().into_iter().for_each(Waker::wake);
            return Poll::Ready(Ok(()));
        }
        let end = &mut ends[end];
        match end.broken {
            Some(kind) => Poll::Ready(Err(kind.into())),
            None if end.ended => Poll::Ready(Ok(())),
            None => {
                end.reader = Some(waker.clone());
                Poll::Pending
            }
        }
    }

    /// Writes as much of `bytes` as fits in the window.
    pub(super) fn poll_write(
        &mut self,
        now: u64,
        (connection, end): (u64, usize),
        bytes: &[u8],
        waker: &Waker,
    ) -> Poll<io::Result<usize>> {
        let Some(ends) = self.connections.get(&connection) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        let window = self.limits.window((ends[end].node, ends[1 - end].node)).unwrap_or(WINDOW_BYTES).min(WINDOW_BYTES);
        let own = self.end(connection, end);
        if let Some(kind) = own.broken {
            return Poll::Ready(Err(kind.into()));
        }
        if own.state != EndState::Open {
            // The process that owns this end is dead.
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        }
        if own.fin_sent {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let taken = bytes.len().min(window.saturating_sub(own.in_flight_bytes));
        if taken == 0 && !bytes.is_empty() {
            own.writer = Some(waker.clone());
            return Poll::Pending;
        }
        // Occasionally accept only part of the bytes, to simulate a short write.
        let taken =
            if self.rng.chance(SHORT_WRITE_CHANCE) { self.rng.between(1, taken.max(1) as u64) as usize } else { taken };
        let taken = taken.min(bytes.len());
        self.end(connection, end).in_flight_bytes += taken;
        self.post(now, connection, end, Segment::Bytes(Bytes::copy_from_slice(&bytes[..taken])));
        Poll::Ready(Ok(taken))
    }

    /// Shuts down the sending side of this end.
    pub(super) fn shut_down(&mut self, now: u64, (connection, end): (u64, usize)) {
        let Some(ends) = self.connections.get_mut(&connection) else { return };
        let own = &mut ends[end];
        if own.state == EndState::Open && own.broken.is_none() && !own.fin_sent {
            own.fin_sent = true;
            self.post(now, connection, end, Segment::Fin);
        }
    }

    /// Closes this end. Like a real operating system, sends a reset if there are unread bytes.
    pub(super) fn close_end(&mut self, now: u64, (connection, end): (u64, usize)) {
        let Some(ends) = self.connections.get_mut(&connection) else { return };
        let own = &mut ends[end];
        if own.state == EndState::Open {
            own.state = EndState::Closed;
            let (unread, silent) = (!own.inbox.is_empty(), own.broken.is_some() || own.fin_sent);
            if unread {
                self.post(now, connection, end, Segment::Reset);
            } else if !silent {
                self.post(now, connection, end, Segment::Fin);
            }
        }
        self.forget_if_unused(connection);
    }

    fn forget_if_unused(&mut self, connection: u64) {
        let unused =
            self.connections.get(&connection).is_some_and(|ends| ends.iter().all(|end| end.state != EndState::Open));
        // Keep the connection while either end is open, because parked segments may still have to reach it. Once both
        // are closed, no one misses the segments in flight.
        if unused {
            self.connections.remove(&connection);
        }
    }

    /// Sends a segment from `end` to the other end, after all earlier segments.
    fn post(&mut self, now: u64, connection: u64, end: usize, segment: Segment) {
        let ends = &self.connections[&connection];
        let direction = (ends[end].node, ends[1 - end].node);
        if let Segment::Bytes(bytes) = &segment {
            let numbers = [connection, bytes.len() as u64, xxh3_64(bytes)];
            self.trace.note(now, direction.0, "stream {}: writes {} bytes, hash {}", numbers);
            let moved = Moved::Written(bytes.clone());
            recording(&self.trace, Piece { at: now, stream: (connection, end), direction, moved });
        }
        // With envelope faults, bytes cross a cut link, and the receiver's inbox drops the envelopes instead.
        let passes_cut = self.links.harms_envelopes(direction) && matches!(segment, Segment::Bytes(_));
        if self.links.is_cut(direction) && !passes_cut || !ends[end].parked.is_empty() {
            self.end(connection, end).parked.push(segment);
            return;
        }
        self.transmit(now, direction, (connection, end), segment);
    }

    fn transmit(&mut self, at: u64, direction: Direction, (connection, end): (u64, usize), segment: Segment) {
        let bytes = if let Segment::Bytes(bytes) = &segment { bytes.len() as u64 } else { 0 };
        let arrival = self.limits.transmit(at, direction, bytes) + self.links.travel(direction).as_nanos() as u64;
        let own = self.end(connection, end);
        let arrival = arrival.max(own.last_arrival);
        own.last_arrival = arrival;
        self.at(arrival, Event::Segment { connection, end: 1 - end, segment });
    }

    pub(super) fn segment_arrives(&mut self, now: u64, connection: u64, end: usize, segment: Segment) {
        let Some(ends) = self.connections.get_mut(&connection) else { return };
        let other = ends[1 - end].node;
        let own = &mut ends[end];
        match (own.state, segment) {
            (EndState::Open, Segment::Bytes(bytes)) => {
                self.trace.note(now, own.node, "stream {}: {} bytes arrive", [connection, bytes.len() as u64]);
                let moved = Moved::Arrived(bytes.len());
                let piece = Piece { at: now, stream: (connection, 1 - end), direction: (other, own.node), moved };
                recording(&self.trace, piece);
                own.inbox.push_back(bytes);
                own.wake();
            }
            (EndState::Open, Segment::Fin) => {
                own.ended = true;
                own.wake();
            }
            (EndState::Open, Segment::Reset) => self.break_end(now, connection, end, io::ErrorKind::ConnectionReset),
            (_, Segment::Reset) => {}
            (EndState::Closed, Segment::Bytes(_)) => self.post(now, connection, end, Segment::Reset),
            (EndState::Closed, Segment::Fin) => {}
            (EndState::Dead, _) => {
                let node = own.node;
                if !self.is_off(node) {
                    self.post(now, connection, end, Segment::Reset);
                }
            }
        }
    }

    fn break_end(&mut self, now: u64, connection: u64, end: usize, why: io::ErrorKind) {
        let own = self.end(connection, end);
        own.broken.get_or_insert(why);
        own.parked.clear();
        own.wake();
        let node = own.node;
        self.trace.note(now, node, "stream {} breaks", [connection]);
    }

    /// Resends the segments that were waiting for this direction, at the operating system's next retransmission.
    pub(super) fn unpark(&mut self, now: u64, direction: Direction, cut: Duration) {
        // Include closed ends, because an end that was closed during the partition has yet to deliver its FIN or reset.
        for (connection, end) in self.ends(|own, other| (own.node, other.node) == direction && !own.parked.is_empty()) {
            let parked = std::mem::take(&mut self.end(connection, end).parked);
            let again = now + self.links.retransmission_delay(direction, cut).as_nanos() as u64;
            for segment in parked {
                self.transmit(again, direction, (connection, end), segment);
            }
        }
    }

    /// Returns the ends that `matches` accepts. It gets each end and its peer.
    fn ends(&self, matches: impl Fn(&End, &End) -> bool) -> Vec<(u64, usize)> {
        let all = self.connections.iter().flat_map(|(connection, ends)| [0, 1].map(|end| (*connection, end, ends)));
        let matching = all.filter(|(_, end, ends)| matches(&ends[*end], &ends[1 - end]));
        matching.map(|(connection, end, _)| (connection, end)).collect()
    }

    fn open_ends_between(&self, a: usize, b: usize) -> Vec<(u64, usize)> {
        self.ends(|own, other| own.state == EndState::Open && [(a, b), (b, a)].contains(&(own.node, other.node)))
    }

    /// Breaks all streams across a link with a timeout error, if the link has been cut continuously from time `since`.
    pub(super) fn time_out_link(&mut self, now: u64, (a, b): Direction, since: u64) {
        if self.links.cuts.get(&(a, b)) == Some(&since) {
            for (connection, end) in self.open_ends_between(a, b) {
                self.break_end(now, connection, end, io::ErrorKind::TimedOut);
            }
        }
    }

    /// Times out the streams to a machine that lost power, except those to its next incarnation.
    pub(super) fn time_out_dead_host(&mut self, now: u64, node: usize) {
        let has_dead_peer =
            |own: &End, other: &End| own.state == EndState::Open && other.node == node && other.state == EndState::Dead;
        for (connection, end) in self.ends(has_dead_peer) {
            self.break_end(now, connection, end, io::ErrorKind::TimedOut);
        }
    }

    /// Returns the node at the other end.
    pub(super) fn other_node(&self, (connection, end): (u64, usize)) -> Option<usize> {
        Some(self.connections.get(&connection)?[1 - end].node)
    }

    /// Closes all ends on `node`, whose process died while its machine stayed up.
    pub(super) fn close_all(&mut self, now: u64, node: usize) {
        for end in self.ends(|own, _| own.state == EndState::Open && own.node == node) {
            self.close_end(now, end);
        }
    }

    /// Marks all ends on `node` as dead after a power failure. They send nothing, not even a reset.
    pub(super) fn mark_dead(&mut self, node: usize) {
        for (connection, end) in self.ends(|own, _| own.state == EndState::Open && own.node == node) {
            let own = self.end(connection, end);
            (own.state, own.parked) = (EndState::Dead, Vec::new());
            self.forget_if_unused(connection);
        }
    }

    /// Resets every stream between two nodes. A random prefix of the bytes in flight arrives first.
    pub(super) fn reset_between(&mut self, now: u64, a: usize, b: usize) {
        for (connection, end) in self.open_ends_between(a, b) {
            self.deliver_prefix(now, connection, end);
            self.break_end(now, connection, end, io::ErrorKind::ConnectionReset);
        }
    }

    fn deliver_prefix(&mut self, now: u64, connection: u64, end: usize) {
        let in_flight = Vec::from_iter(self.queue.extract_if(
            ..,
            |_, event| matches!(event, Event::Segment { connection: c, end: e, .. } if (*c, *e) == (connection, end)),
        ));
        if let Some((_, Event::Segment { segment: Segment::Bytes(bytes), .. })) = in_flight.first() {
            let part = bytes.slice(..self.rng.below(bytes.len() as u64 + 1) as usize);
            self.segment_arrives(now, connection, end, Segment::Bytes(part));
        }
    }
}

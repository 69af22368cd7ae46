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
    connection::{Connection, End, Parcel, Use},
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
const PIECE_CUT: f64 = 1.0 / 16.0;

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
        self.connections.insert(number, Connection { ends: [from, to].map(|node| End { node, ..End::default() }) });
        number
    }

    fn end(&mut self, connection: u64, end: usize) -> &mut End {
        &mut self.connections.get_mut(&connection).expect("a connection stays while an end is open").ends[end]
    }

    /// Reads the bytes that have arrived. At the end of the stream, returns `Ok` without any bytes.
    pub(super) fn poll_read(
        &mut self,
        (connection, end): (u64, usize),
        out: &mut tokio::io::ReadBuf<'_>,
        waker: &Waker,
    ) -> Poll<io::Result<()>> {
        let Some(ends) = self.connections.get_mut(&connection).map(|connection| &mut connection.ends) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        let taken = ends[end].take(out);
        if taken > 0 {
            let other = &mut ends[1 - end];
            other.under_way = other.under_way.saturating_sub(taken);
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
        if !self.connections.contains_key(&connection) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let ends = &self.connections[&connection].ends;
        let window = self.limits.window((ends[end].node, ends[1 - end].node)).unwrap_or(WINDOW_BYTES).min(WINDOW_BYTES);
        let own = self.end(connection, end);
        if let Some(kind) = own.broken {
            return Poll::Ready(Err(kind.into()));
        }
        if own.state != Use::Open {
            // The process that owns this end is dead.
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        }
        if own.fin_sent {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let taken = bytes.len().min(window.saturating_sub(own.under_way));
        if taken == 0 && !bytes.is_empty() {
            own.writer = Some(waker.clone());
            return Poll::Pending;
        }
        // Occasionally accept only part of the bytes, to simulate a short write.
        let taken = if self.rng.chance(PIECE_CUT) { self.rng.between(1, taken.max(1) as u64) as usize } else { taken };
        let taken = taken.min(bytes.len());
        self.end(connection, end).under_way += taken;
        self.post(now, connection, end, Parcel::Bytes(Bytes::copy_from_slice(&bytes[..taken])));
        Poll::Ready(Ok(taken))
    }

    /// Shuts down the sending side of this end.
    pub(super) fn shut_down(&mut self, now: u64, (connection, end): (u64, usize)) {
        if !self.connections.contains_key(&connection) {
            return;
        }
        let own = self.end(connection, end);
        if own.state == Use::Open && own.broken.is_none() && !own.fin_sent {
            own.fin_sent = true;
            self.post(now, connection, end, Parcel::Fin);
        }
    }

    /// Closes this end. Like a real operating system, sends a reset if there are unread bytes.
    pub(super) fn close_end(&mut self, now: u64, (connection, end): (u64, usize)) {
        let Some(found) = self.connections.get_mut(&connection) else { return };
        let own = &mut found.ends[end];
        if own.state == Use::Open {
            own.state = Use::Closed;
            let (unread, silent) = (!own.inbox.is_empty(), own.broken.is_some() || own.fin_sent);
            if unread {
                self.post(now, connection, end, Parcel::Reset);
            } else if !silent {
                self.post(now, connection, end, Parcel::Fin);
            }
        }
        self.forget_if_unused(connection);
    }

    fn forget_if_unused(&mut self, connection: u64) {
        let unused = self.connections.get(&connection).is_some_and(|c| c.ends.iter().all(|end| end.state != Use::Open));
        // Keep the connection while either end is open, because parked parcels may still have to reach it. Once both
        // are closed, no one misses the parcels in flight.
        if unused {
            self.connections.remove(&connection);
        }
    }

    /// Sends a parcel from `end` to the other end, after all earlier parcels.
    fn post(&mut self, now: u64, connection: u64, end: usize, parcel: Parcel) {
        let ends = &self.connections[&connection].ends;
        let direction = (ends[end].node, ends[1 - end].node);
        if let Parcel::Bytes(bytes) = &parcel {
            let numbers = [connection, bytes.len() as u64, xxh3_64(bytes)];
            self.trace.note(now, direction.0, "stream {}: writes {} bytes, hash {}", numbers);
            recording(
                &self.trace,
                Piece { at: now, stream: (connection, end), direction, moved: Moved::Written(bytes.clone()) },
            );
        }
        // With envelope faults, bytes cross a cut link, and the receiver's inbox drops the envelopes instead.
        let passes_cut = self.links.harms_envelopes(direction) && matches!(parcel, Parcel::Bytes(_));
        if self.links.is_cut(direction) && !passes_cut || !ends[end].parked.is_empty() {
            self.end(connection, end).parked.push(parcel);
            return;
        }
        self.set_off(now, direction, (connection, end), parcel);
    }

    fn set_off(&mut self, at: u64, direction: Direction, (connection, end): (u64, usize), parcel: Parcel) {
        let bytes = if let Parcel::Bytes(bytes) = &parcel { bytes.len() as u64 } else { 0 };
        let arrival = self.limits.transmit(at, direction, bytes) + self.links.travel(direction).as_nanos() as u64;
        let own = self.end(connection, end);
        let arrival = arrival.max(own.last_arrival);
        own.last_arrival = arrival;
        self.at(arrival, Event::Parcel { connection, end: 1 - end, parcel });
    }

    pub(super) fn parcel_arrives(&mut self, now: u64, connection: u64, end: usize, parcel: Parcel) {
        let Some(found) = self.connections.get_mut(&connection) else { return };
        let other = found.ends[1 - end].node;
        let own = &mut found.ends[end];
        match (own.state, parcel) {
            (Use::Open, Parcel::Bytes(bytes)) => {
                self.trace.note(now, own.node, "stream {}: {} bytes arrive", [connection, bytes.len() as u64]);
                let moved = Moved::Arrived(bytes.len());
                let piece = Piece { at: now, stream: (connection, 1 - end), direction: (other, own.node), moved };
                recording(&self.trace, piece);
                own.inbox.push_back(bytes);
                own.wake();
            }
            (Use::Open, Parcel::Fin) => {
                own.ended = true;
                own.wake();
            }
            (Use::Open, Parcel::Reset) => self.break_end(now, connection, end, io::ErrorKind::ConnectionReset),
            (_, Parcel::Reset) => {}
            (Use::Closed, Parcel::Bytes(_)) => self.post(now, connection, end, Parcel::Reset),
            (Use::Closed, Parcel::Fin) => {}
            (Use::Dead, _) => {
                let node = own.node;
                if !self.is_off(node) {
                    self.post(now, connection, end, Parcel::Reset);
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

    /// Resends the parcels that were waiting for this direction, at the operating system's next retransmission.
    pub(super) fn unpark(&mut self, now: u64, direction: Direction, cut: Duration) {
        // Include closed ends, because an end that was closed during the partition has yet to deliver its FIN or reset.
        let concerned = |ends: &[End; 2], end: usize| (ends[end].node, ends[1 - end].node) == direction;
        let all = self.connections.iter().flat_map(|(connection, found)| {
            (0..2).filter(|end| concerned(&found.ends, *end)).map(|end| (*connection, end))
        });
        for (connection, end) in all.collect::<Vec<_>>() {
            let parked = std::mem::take(&mut self.end(connection, end).parked);
            if parked.is_empty() {
                continue;
            }
            let again = now + self.links.repeat_after_cut(direction, cut).as_nanos() as u64;
            for parcel in parked {
                self.set_off(again, direction, (connection, end), parcel);
            }
        }
    }

    /// Returns the open ends for which `concerned` holds, given the end's own node and its peer's node.
    fn ends(&self, concerned: impl Fn(usize, usize) -> bool) -> impl Iterator<Item = (u64, usize)> {
        self.connections.iter().flat_map(move |(connection, found)| {
            let concerned = [0, 1].map(|end: usize| {
                let (own, other) = (&found.ends[end], &found.ends[1 - end]);
                own.state == Use::Open && concerned(own.node, other.node)
            });
            (0..2).filter(move |end| concerned[*end]).map(|end| (*connection, end))
        })
    }

    /// Breaks all streams across a link with a timeout error.
    pub(super) fn give_up_link(&mut self, now: u64, (a, b): Direction) {
        let ends: Vec<_> = self.ends(|from, to| (from, to) == (a, b) || (from, to) == (b, a)).collect();
        ends.into_iter().for_each(|(connection, end)| self.break_end(now, connection, end, io::ErrorKind::TimedOut));
    }

    /// Times out the streams to a machine that lost power, except those to its next incarnation.
    pub(super) fn give_up_dead(&mut self, now: u64, node: usize) {
        let ends: Vec<_> = self.ends(|_, to| to == node).collect();
        for (connection, end) in ends {
            if self.connections[&connection].ends[1 - end].state == Use::Dead {
                self.break_end(now, connection, end, io::ErrorKind::TimedOut);
            }
        }
    }

    /// Returns the node at the other end.
    pub(super) fn other_node(&self, (connection, end): (u64, usize)) -> Option<usize> {
        Some(self.connections.get(&connection)?.ends[1 - end].node)
    }

    /// Closes all ends on `node`, whose process died while its machine stayed up.
    pub(super) fn close_all(&mut self, now: u64, node: usize) {
        let ends: Vec<_> = self.ends(|from, _| from == node).collect();
        ends.into_iter().for_each(|end| self.close_end(now, end));
    }

    /// Marks all ends on `node` as dead after a power failure. They send nothing, not even a reset.
    pub(super) fn let_die(&mut self, node: usize) {
        let ends: Vec<_> = self.ends(|from, _| from == node).collect();
        for (connection, end) in ends {
            let own = self.end(connection, end);
            (own.state, own.parked) = (Use::Dead, Vec::new());
            self.forget_if_unused(connection);
        }
    }

    /// Resets every stream between two nodes. A random prefix of the bytes in flight arrives first.
    pub(super) fn reset_between(&mut self, now: u64, a: usize, b: usize) {
        let ends: Vec<_> = self.ends(|from, to| (from, to) == (a, b) || (from, to) == (b, a)).collect();
        for (connection, end) in ends {
            self.deliver_a_part(now, connection, end);
            self.break_end(now, connection, end, io::ErrorKind::ConnectionReset);
        }
    }

    fn deliver_a_part(&mut self, now: u64, connection: u64, end: usize) {
        let under_way = |event: &Event| matches!(event, Event::Parcel { connection: c, end: e, .. } if (*c, *e) == (connection, end));
        let mine: Vec<_> = self.queue.iter().filter(|(_, event)| under_way(event)).map(|(key, _)| *key).collect();
        let mut first = true;
        for key in mine {
            let event = self.queue.remove(&key);
            if let Some(Event::Parcel { parcel: Parcel::Bytes(bytes), .. }) = event.filter(|_| first) {
                let part = bytes.slice(..self.rng.below(bytes.len() as u64 + 1) as usize);
                self.parcel_arrives(now, connection, end, Parcel::Bytes(part));
            }
            first = false;
        }
    }
}

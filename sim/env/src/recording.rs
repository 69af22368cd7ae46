//! The recording from which a run's pages and pictures are drawn: stream bytes, envelope fates, trace events,
//! partitions and node states. It is kept next to the trace, only on request, and does not affect the trace's hash.

use std::collections::BTreeMap;

use bytes::Bytes;
use matrixkv::types::{Incarnation, NodeToken, TraceEvent};

/// The maximum number of recorded stream pieces, one per write and one per arrival. Later ones are only counted.
pub const PIECES_MAX: usize = 1_000_000;

/// The maximum number of recorded trace events. Later ones are only counted.
pub const TRACE_EVENTS_MAX: usize = 500_000;

/// An event on a stream: one end wrote bytes, or they arrived at the other end.
#[derive(Clone, Debug)]
pub struct Piece {
    /// The time of the event, in nanoseconds.
    pub at: u64,
    /// The stream's id, and the end that wrote the bytes.
    pub stream: (u64, usize),
    /// Sender and receiver.
    pub direction: (usize, usize),
    /// Whether the bytes were written or arrived.
    pub moved: Moved,
}

/// What happened to a stream's bytes.
#[derive(Clone, Debug)]
pub enum Moved {
    /// These bytes were written.
    Written(Bytes),
    /// This many bytes arrived.
    Arrived(usize),
}

/// The state of a node's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// The node is running.
    Up,
    /// The node is paused.
    Paused,
    /// The node is not running.
    Down,
}

/// The recorded events of a run, in chronological order.
#[derive(Clone, Debug, Default)]
pub struct Recording {
    /// Describes the fate of each envelope that a fault affected, by sender and sequence number.
    pub fates: BTreeMap<(NodeToken, Incarnation, u64), &'static str>,
    /// Bytes that were written to streams between nodes, and bytes that arrived.
    pub pieces: Vec<Piece>,
    /// Trace events, each with its time and node.
    pub trace_events: Vec<(u64, usize, TraceEvent)>,
    /// State changes, each with its time and node.
    pub states: Vec<(u64, usize, NodeState)>,
    /// The times at which a direction was cut (true) or mended (false).
    pub cuts: Vec<(u64, (usize, usize), bool)>,
    /// The number of pieces and trace events that were dropped because of the limits.
    pub missing: usize,
}

impl Recording {
    /// Discards the events of all machines except the first `nodes`.
    pub fn keep_nodes(&mut self, nodes: usize) {
        self.pieces.retain(|Piece { direction: (from, to), .. }| *from.max(to) < nodes);
        self.trace_events.retain(|(_, node, _)| *node < nodes);
        self.states.retain(|(_, node, _)| *node < nodes);
        self.cuts.retain(|(_, (from, to), _)| *from.max(to) < nodes);
    }

    /// Records a write to a stream, or an arrival.
    pub fn piece(&mut self, piece: Piece) {
        keep(&mut self.pieces, PIECES_MAX, piece, &mut self.missing);
    }

    /// Records a trace event.
    pub fn on_event(&mut self, at: u64, node: usize, event: &TraceEvent) {
        keep(&mut self.trace_events, TRACE_EVENTS_MAX, (at, node, event.clone()), &mut self.missing);
    }
}

/// Appends `one` to `list`, or counts it as missing if the list is full.
fn keep<T>(list: &mut Vec<T>, most: usize, one: T, missing: &mut usize) {
    match list.len() < most {
        true => list.push(one),
        false => *missing += 1,
    }
}

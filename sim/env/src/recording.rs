//! The recording of a run, from which pages and pictures are drawn: the bytes of its streams, the fates of envelopes,
//! facts, cuts, and when nodes lived. It is kept beside the trace, adds nothing to its hash, and only where it is asked
//! for.

use std::collections::BTreeMap;

use bytes::Bytes;
use matrixkv::types::{Incarnation, NodeToken, TraceEvent};

/// Pieces of streams that are kept, one for each write and each arrival; later ones are only counted.
pub const PIECES_MAX: usize = 1_000_000;

/// Facts that are kept; later ones are only counted.
pub const FACTS_MAX: usize = 500_000;

/// Something of a stream: bytes that one end wrote, or the other one got.
#[derive(Clone, Debug)]
pub struct Piece {
    /// When, in nanoseconds.
    pub at: u64,
    /// Of which stream, and which of its ends wrote it.
    pub stream: (u64, usize),
    /// Sender and receiver.
    pub direction: (usize, usize),
    /// The step that the bytes took.
    pub moved: Moved,
}

/// A step of a stream's bytes.
#[derive(Clone, Debug)]
pub enum Moved {
    /// They were written.
    Written(Bytes),
    /// So many arrived.
    Arrived(usize),
}

/// How a node is from some time on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// It runs.
    Up,
    /// It stands still.
    Paused,
    /// It is away.
    Down,
}

/// All of it, in the order in which it happened.
#[derive(Clone, Debug, Default)]
pub struct Recording {
    /// The envelopes that a fault has met behind their streams, by sender and number, each with its fate in words.
    pub fates: BTreeMap<(NodeToken, Incarnation, u64), &'static str>,
    /// Bytes that were written to streams between nodes, and bytes that arrived.
    pub pieces: Vec<Piece>,
    /// Facts: when, on which node.
    pub facts: Vec<(u64, usize, TraceEvent)>,
    /// When a node became so.
    pub states: Vec<(u64, usize, NodeState)>,
    /// When one direction was cut (true) or mended.
    pub cuts: Vec<(u64, (usize, usize), bool)>,
    /// Pieces and facts beyond the limits.
    pub missing: usize,
}

impl Recording {
    /// Forgets all machines but the first `nodes`.
    pub fn keep_nodes(&mut self, nodes: usize) {
        self.pieces.retain(|Piece { direction: (from, to), .. }| *from.max(to) < nodes);
        self.facts.retain(|(_, node, _)| *node < nodes);
        self.states.retain(|(_, node, _)| *node < nodes);
        self.cuts.retain(|(_, (from, to), _)| *from.max(to) < nodes);
    }

    /// Bytes of a stream are written, or arrive.
    pub fn piece(&mut self, piece: Piece) {
        keep(&mut self.pieces, PIECES_MAX, piece, &mut self.missing);
    }

    /// Records a fact.
    pub fn fact(&mut self, at: u64, node: usize, fact: &TraceEvent) {
        keep(&mut self.facts, FACTS_MAX, (at, node, fact.clone()), &mut self.missing);
    }
}

/// Keeps `one`, where there are not too many already.
fn keep<T>(list: &mut Vec<T>, most: usize, one: T, missing: &mut usize) {
    match list.len() < most {
        true => list.push(one),
        false => *missing += 1,
    }
}

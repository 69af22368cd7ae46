//! The trace of a run: its messages, disk operations and trace events, in order. Every entry feeds a running hash, so
//! two runs of a seed are identical if their hashes match. The last entry is also kept, or all of them on request.
//!
//! Invariants:
//! - An entry contains only virtual time, a node number and data determined by the seed: no addresses and no real time.
//! - Events outside virtual time, while the runtime shuts down, are not recorded.
//!
//! Entries are formatted only when they are read, because a run has millions of them.

use std::{
    fmt::{self, Display},
    hash::Hash,
    sync::{Arc, Mutex},
};

use matrixkv::types::TraceEvent;
use xxhash_rust::xxh3::Xxh3;

use super::{lock, recording::Recording};

/// The maximum count of numbers in one entry.
const NUMBERS_MAX: usize = 4;

/// The trace of a run. Clones are cheap and share the same state.
#[derive(Clone, Default)]
pub struct Trace(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    hash: Xxh3,
    entries: Vec<Entry>,
    /// Whether `entries` has all entries, instead of only the last one.
    keeps_all: bool,
    recording: Option<Recording>,
    has_recording_ended: bool,
}

struct Entry {
    at: u64,
    node: usize,
    what: What,
}

enum What {
    Text(&'static str, String),
    /// A template with a `{}` for each number, and the numbers.
    Numbers(&'static str, [u64; NUMBERS_MAX]),
    Event(TraceEvent),
}

impl Trace {
    /// Creates a trace that keeps only the hash and the last entry.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a trace that keeps every entry.
    pub fn with_text() -> Self {
        Self(Arc::new(Mutex::new(Inner { keeps_all: true, ..Inner::default() })))
    }

    /// Enables the recording.
    pub fn with_recording(self) -> Self {
        lock(&self.0).recording = Some(Recording::default());
        self
    }

    /// Applies `update` to the recording, if one is active.
    pub fn recording(&self, update: impl FnOnce(&mut Recording)) {
        if let Some(recording) = lock(&self.0).active_recording() {
            update(recording);
        }
    }

    /// Ends the recording and returns it.
    pub fn take_recording(&self) -> Option<Recording> {
        lock(&self.0).recording.take()
    }

    /// Stops adding to the recording, because a page can show only one cluster.
    pub fn end_recording(&self) {
        lock(&self.0).has_recording_ended = true;
    }

    /// Records an event of `kind` on `node` at `now`, in true nanoseconds. Formats `what` immediately, so use it only
    /// for rare events.
    pub fn record(&self, now: u64, node: usize, kind: &'static str, what: impl Display) {
        let text = what.to_string();
        let mut inner = lock(&self.0);
        inner.hash.update(text.as_bytes());
        inner.push(now, node, kind, What::Text(kind, text));
    }

    /// Records a frequent event. Unlike [`Self::record`], it defers formatting: each `{}` in `words` stands for one of
    /// `numbers`.
    pub fn note<const N: usize>(&self, now: u64, node: usize, words: &'static str, numbers: [u64; N]) {
        const { assert!(N <= NUMBERS_MAX) };
        let mut all = [0; NUMBERS_MAX];
        all[..N].copy_from_slice(&numbers);
        let mut inner = lock(&self.0);
        for number in numbers {
            inner.hash.update(&number.to_le_bytes());
        }
        inner.push(now, node, words, What::Numbers(words, all));
    }

    /// Records a trace event that a state machine on `node` reported at `now`.
    pub fn on_event(&self, now: u64, node: usize, event: &TraceEvent) {
        let mut inner = lock(&self.0);
        event.hash(&mut inner.hash);
        if let Some(recording) = inner.active_recording().filter(|_| !event.is_per_request()) {
            recording.on_event(now, node, event);
        }
        inner.push(now, node, "fact", What::Event(event.clone()));
    }

    /// Returns the hash of all entries so far.
    pub fn hash(&self) -> u64 {
        lock(&self.0).hash.digest()
    }

    /// Returns the time of the last entry, in true nanoseconds.
    pub fn last_at(&self) -> u64 {
        lock(&self.0).entries.last().map_or(0, |entry| entry.at)
    }

    /// Returns the last entry as text.
    pub fn last_entry(&self) -> Option<String> {
        lock(&self.0).entries.last().map(Entry::to_string)
    }

    /// Returns all retained entries, one per line.
    pub fn text(&self) -> String {
        lock(&self.0).entries.iter().map(|entry| format!("{entry}\n")).collect()
    }
}

impl Inner {
    fn active_recording(&mut self) -> Option<&mut Recording> {
        self.recording.as_mut().filter(|_| !self.has_recording_ended)
    }

    fn push(&mut self, at: u64, node: usize, words: &str, what: What) {
        self.hash.update(words.as_bytes());
        self.hash.update(&at.to_le_bytes());
        self.hash.update(&(node as u64).to_le_bytes());
        if !self.keeps_all {
            self.entries.clear();
        }
        self.entries.push(Entry { at, node, what });
    }
}

impl Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>15.9} n{:<3} ", self.at as f64 / 1e9, self.node)?;
        match &self.what {
            What::Text(kind, text) => write!(f, "{kind} {text}"),
            What::Event(event) => write!(f, "{event:?}"),
            What::Numbers(words, numbers) => {
                let mut numbers = numbers.iter();
                for (place, piece) in words.split("{}").enumerate() {
                    if place > 0 {
                        write!(f, "{}", numbers.next().expect("one number for each placeholder"))?;
                    }
                    f.write_str(piece)?;
                }
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_sees_order_time_node_and_words() {
        let hash = |entries: &[(u64, usize, &'static str, u64)]| {
            let trace = Trace::new();
            entries.iter().for_each(|(at, node, words, number)| trace.note(*at, *node, words, [*number]));
            trace.hash()
        };
        let (a, b) = ((1, 1, "sent {}", 1), (1, 1, "sent {}", 2));
        assert_eq!(hash(&[a, b]), hash(&[a, b]));
        assert_ne!(hash(&[a, b]), hash(&[b, a]));
        for other in [(2, 1, "sent {}", 1), (1, 2, "sent {}", 1), (1, 1, "lost {}", 1)] {
            assert_ne!(hash(&[a]), hash(&[other]));
        }
    }

    #[test]
    fn entries_read_as_lines() {
        for (trace, lines) in [(Trace::new(), 1), (Trace::with_text(), 3)] {
            trace.record(2, 100, "decides", "to stop");
            trace.on_event(3, 0, &TraceEvent::Decision(matrixkv::types::DecisionKind::Other, "x".into()));
            trace.note(1_500_000_000, 2, "-> node{}, {} bytes", [3, 77]);
            assert_eq!(trace.last_entry().unwrap(), "    1.500000000 n2   -> node3, 77 bytes");
            assert_eq!(trace.text().lines().count(), lines);
        }
    }
}

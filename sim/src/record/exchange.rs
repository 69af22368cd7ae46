//! The requests and the notes of a user's program, in words.

use std::time::Duration;

use crate::{history::Outcome, show};

/// All that a user's program has done in a run.
#[derive(Clone, Debug, Default)]
pub struct Activity {
    /// The names of its machines. There are none if the run had no such program.
    pub machines: Vec<String>,
    /// Its requests, in the order of sending.
    pub exchanges: Vec<Exchange>,
    /// Its notes, and the events of its watches.
    pub notes: Vec<Note>,
    /// The number of earlier requests and notes that were too many to keep.
    pub forgotten: usize,
}

/// The most that a request can have done to its keys, by its answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// It has only read, or was refused.
    #[default]
    Nothing,
    /// It has written a key.
    Write,
    /// It has removed a key.
    Delete,
}

/// A request over HTTP, and its answer.
#[derive(Clone, Debug, Default)]
pub struct Exchange {
    /// The number of the machine that asked.
    pub machine: usize,
    /// The node that it asked.
    pub node: Option<usize>,
    /// The whole request.
    pub request: String,
    /// The version and the body of the answer.
    pub answer: String,
    /// The keys in both. A range deletion has those keys of the run that lie in its range.
    pub keys: Vec<Vec<u8>>,
    /// The values in both.
    pub values: Vec<Vec<u8>>,
    /// Its effect. A lost answer counts, although the program has not seen it.
    pub effect: Effect,
    /// The header that all tries of this write share, if it has one.
    pub retry_id: Option<String>,
    /// When it was sent.
    pub began: Duration,
    /// When its answer began, or its connection ended.
    pub ended: Option<Duration>,
    /// The status of the answer.
    pub status: Option<u16>,
    /// Whether a fault has kept that answer from the program.
    pub is_lost: bool,
}

/// A line of the program's own, or an event that one of its watches has received.
#[derive(Clone, Debug)]
pub struct Note {
    /// The number of the machine.
    pub machine: usize,
    /// The time of the run.
    pub at: Duration,
    /// The text, without control characters.
    pub text: String,
    /// The keys of an event; `None` for a line of the program's own.
    pub event_keys: Option<Vec<Vec<u8>>>,
}

impl Exchange {
    /// The outcome as the program knows it.
    pub fn outcome(&self) -> Outcome {
        match self.status.filter(|_| !self.is_lost) {
            None | Some(500 | 504) => Outcome::Unknown,
            Some(200..300 | 404) => Outcome::Done,
            Some(_) => Outcome::Failed,
        }
    }

    /// The status, the latency and the answer.
    pub fn reply(&self) -> String {
        let mut text = self.status.map_or_else(|| "no answer".to_owned(), |status| status.to_string());
        if self.is_lost {
            text += ", which is lost on its way";
        }
        if let Some(ended) = self.ended {
            text += &format!(", after {}", show::time(ended - self.began));
        }
        if self.answer.is_empty() { text } else { format!("{text}: {}", self.answer) }
    }
}

//! The requests and notes of a user's program, as readable text.

use std::time::Duration;

use crate::{history::Outcome, show};

/// Everything that a user's program did during a run.
#[derive(Clone, Debug, Default)]
pub struct Activity {
    /// The names of the program's machines. Empty if the run had no user program.
    pub machines: Vec<String>,
    /// The program's requests, in the order in which they were sent.
    pub exchanges: Vec<Exchange>,
    /// The program's notes, and the events that its watches received.
    pub notes: Vec<Note>,
    /// The number of older requests and notes that were dropped to stay within the size limit.
    pub forgotten: usize,
}

/// The strongest effect that a request may have had on its keys, given its response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// The request was read-only, or was rejected.
    #[default]
    Nothing,
    /// The request may have written a key.
    Write,
    /// The request may have deleted a key.
    Delete,
}

/// An HTTP request and its response.
#[derive(Clone, Debug, Default)]
pub struct Exchange {
    /// The number of the machine that sent the request.
    pub machine: usize,
    /// The node to which the request was sent.
    pub node: Option<usize>,
    /// The whole request.
    pub request: String,
    /// The version and the body of the response.
    pub answer: String,
    /// The keys in the request and the response. For a range deletion, all keys seen in the run that lie in its range.
    pub keys: Vec<Vec<u8>>,
    /// The values in the request and the response.
    pub values: Vec<Vec<u8>>,
    /// The request's effect. It takes a lost response into account, even though the program never saw it.
    pub effect: Effect,
    /// The header that identifies all retries of this write, if there is one.
    pub retry_id: Option<String>,
    /// When the request was sent.
    pub began: Duration,
    /// When the response began to arrive, or the connection closed.
    pub ended: Option<Duration>,
    /// The HTTP status of the response.
    pub status: Option<u16>,
    /// Whether a fault prevented the response from reaching the program.
    pub is_lost: bool,
}

/// A line that the program logged, or an event that one of its watches received.
#[derive(Clone, Debug)]
pub struct Note {
    /// The number of the machine.
    pub machine: usize,
    /// The simulated time since the start of the run.
    pub at: Duration,
    /// The text, without control characters.
    pub text: String,
    /// The keys of a watch event, or `None` for a line that the program logged.
    pub event_keys: Option<Vec<Vec<u8>>>,
}

impl Exchange {
    /// Returns the outcome from the program's point of view.
    pub fn outcome(&self) -> Outcome {
        match self.status.filter(|_| !self.is_lost) {
            None | Some(500 | 504) => Outcome::Unknown,
            Some(200..300 | 404) => Outcome::Done,
            Some(_) => Outcome::Failed,
        }
    }

    /// Formats the status, latency and content of the response.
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

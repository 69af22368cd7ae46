//! A request of a user's program, as its connection has seen it.

use std::{fmt, time::Duration};

use crate::{history::Outcome, show};

/// A request over HTTP, and its answer.
#[derive(Clone, Debug)]
pub struct Exchange {
    /// The number of the machine that asked.
    pub machine: usize,
    /// The node that it asked.
    pub node: Option<usize>,
    /// The method, the path, and the start of the body.
    pub request: String,
    /// When it was sent.
    pub began: Duration,
    /// When it was answered, or its connection ended.
    pub ended: Option<Duration>,
    /// The status of the answer.
    pub status: Option<u16>,
    /// Whether a fault has kept that answer from the program.
    pub is_lost: bool,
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
}

impl fmt::Display for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.status {
            Some(status) if self.is_lost => write!(f, "{} -> {status}, which is lost on its way", self.request)?,
            Some(status) => write!(f, "{} -> {status}", self.request)?,
            None => write!(f, "{} -> no answer", self.request)?,
        }
        self.ended.map_or(Ok(()), |ended| write!(f, ", after {}", show::time(ended - self.began)))
    }
}

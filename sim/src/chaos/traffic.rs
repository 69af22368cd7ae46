//! Tracks the requests of a user's command: which functions have succeeded, and which responses were dropped.

use std::{collections::BTreeSet, fs::File, io::Write, path::PathBuf, time::Duration};

use matrixkv_checker::judge::Successes;

use super::{request::Request, warn};

/// Maximum number of dropped responses to print. The log file lists all of them.
const PRINTED_MAX: u64 = 50;

/// Maximum number of distinct functions to count, because a command may request any number of different paths.
const FUNCTIONS_MAX: usize = 1000;

/// Name of the counter that covers all requests.
const REQUESTS: &str = "requests";

pub struct Traffic {
    successes: Successes,
    functions: BTreeSet<String>,
    dropped: u64,
    log: PathBuf,
}

impl Traffic {
    /// Creates a tracker that appends dropped responses to the file `log`.
    pub fn new(log: PathBuf) -> Self {
        Traffic { successes: Successes::default(), functions: BTreeSet::new(), dropped: 0, log }
    }

    /// Counts a failed request for a connection whose node is down. The request itself is never read.
    pub fn refused(&mut self) {
        self.successes.add(REQUESTS, 1, 0);
    }

    pub fn sent(&mut self, request: &Request) {
        self.count(request, 1, 0);
    }

    pub fn answered(&mut self, request: &Request, answer: &[u8]) {
        self.count(request, 0, request.has_worked(answer).into());
    }

    fn count(&mut self, request: &Request, calls: u64, worked: u64) {
        self.successes.add(REQUESTS, calls, worked);
        for function in &request.functions {
            match function.split_once(' ') {
                Some(("GET" | "HEAD", _)) => self.successes.add("reads", calls, worked),
                Some(("PUT" | "POST" | "DELETE", _)) => self.successes.add("writes", calls, worked),
                _ => {}
            }
            if self.functions.len() < FUNCTIONS_MAX {
                self.functions.insert(function.clone());
            }
            if self.functions.contains(function) {
                self.successes.add(&format!("calls of {function}"), calls, worked);
            }
        }
    }

    pub fn dropped(&mut self, at: Duration, node: usize, request: &Request, answer: &[u8]) {
        self.dropped += 1;
        let line =
            format!("dropped the answer of node{node} at {:.3} s: {}", at.as_secs_f64(), request.in_words(answer));
        let file = File::options().create(true).append(true).open(&self.log);
        let is_logged = file.and_then(|mut file| writeln!(file, "{line}")).is_ok();
        if self.dropped <= PRINTED_MAX || !is_logged {
            warn(&line);
        } else if self.dropped == PRINTED_MAX + 1 {
            warn(&format!(
                "further dropped answers are only in {}, which a failure or --dir keeps",
                self.log.display()
            ));
        }
    }

    /// Describes a function that the command has called many times without a single success, if there is one.
    pub fn never_worked(&self) -> Option<String> {
        self.successes.never_worked()
    }
}

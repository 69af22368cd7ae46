//! Detects a history made by concatenating the logs of several clients. Line order determines which event came first,
//! so such a file can show a false violation or hide a stale read.

use std::{collections::BTreeMap, ops::RangeInclusive};

use crate::{
    edn::Edn,
    history::EventType,
    source::{event_type, exact_time},
};

/// In a history without timestamps, clients that never interleave are suspicious once they average this many events.
const EVENTS_OF_A_LOG: usize = 20;

/// Evidence of concatenated logs, collected from the events seen so far.
#[derive(Default)]
pub struct Joined {
    events: usize,
    /// The sequence numbers of each client's first and latest event.
    turns: BTreeMap<u64, RangeInclusive<usize>>,
    /// The timestamps of each client's first and latest event.
    spans: BTreeMap<u64, RangeInclusive<i128>>,
    /// The latest case of a client's timestamp jumping back over more than half of its log.
    restart: Option<Restart>,
    /// The sequence number of the latest event whose timestamp went backwards.
    last_step: usize,
    last_client: Option<u64>,
    last_time: Option<i128>,
    /// Whether any client has reappeared after another client's event.
    is_interleaved: bool,
    /// The first line whose timestamp goes backwards.
    goes_back: Option<usize>,
    /// The likely boundaries between logs: the sequence number and line of each event whose timestamp goes backwards,
    /// and after which no earlier client reappears.
    seams: Vec<(usize, usize)>,
}

/// A client whose timestamps restart at an earlier time. Either another recorder used the same process number, or the
/// clock was set back.
#[derive(Clone, Copy)]
struct Restart {
    client: u64,
    /// The sequence number of the event at which the file's timestamps went backwards.
    step: usize,
}

impl Joined {
    pub fn observe(&mut self, client: u64, line: usize, event: &Edn) {
        self.events += 1;
        if let Some(time) = exact_time(event) {
            if self.last_time.replace(time) > Some(time) {
                self.goes_back.get_or_insert(line);
                self.seams.push((self.events, line));
                self.last_step = self.events;
            }
            let span = self.spans.entry(client).or_insert(time..=time);
            let falls_far = span.start() < span.end() && time < span.start().midpoint(*span.end());
            // Only an invocation can be the start of another log.
            if falls_far && event_type(event) == EventType::Invoke {
                self.restart = Some(Restart { client, step: self.last_step });
            }
            *span = *span.start()..=time;
        }
        let first = self.turns.get(&client).map_or(self.events, |turns| *turns.start());
        self.turns.insert(client, first..=self.events);
        self.seams.truncate(self.seams.partition_point(|(seam, _)| *seam <= first));
        self.is_interleaved |= self.last_client.replace(client) != Some(client) && first < self.events;
    }

    /// Returns whether the file seems to contain a boundary between two logs. A backward timestamp alone does not show
    /// that, because the threads that write a single log race with each other.
    pub fn has_seam(&self) -> bool {
        !self.seams.is_empty()
    }

    /// Returns whether two recorders seem to have used the same process number. If another client is active both before
    /// and after the timestamps go backwards, the file is instead a single log whose clock was set back.
    pub fn has_shared_number(&self) -> bool {
        let Some(Restart { client, step }) = self.restart else { return false };
        !self.turns.iter().any(|(other, turns)| *other != client && *turns.start() < step && step <= *turns.end())
    }

    /// Returns a warning, with the remedy, if the file looks like concatenated logs.
    pub fn warning(&self) -> Option<String> {
        if let Some(line) = self.seams.first().map(|(_, line)| *line).or(self.goes_back) {
            return Some(format!(
                "On line {} time goes back, but the order of the lines counts; if the logs of several clients were \
                 joined, and they share a clock, check them with --sort-by-time",
                line + 1
            ));
        }
        let clients = self.turns.len();
        let is_in_blocks = clients > 1 && !self.is_interleaved && self.events >= clients * EVENTS_OF_A_LOG;
        (is_in_blocks && self.last_time.is_none()).then(|| {
            "Each client ends before the next begins; if the logs of several clients were joined, record times and \
             check them with --sort-by-time"
                .into()
        })
    }
}

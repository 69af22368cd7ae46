//! Recognises logs of several clients that were joined one after the other. The order of the lines says what came
//! first, so such a file can accuse a sound store, and can hide a stale read.

use std::{collections::BTreeMap, ops::RangeInclusive};

use crate::{
    edn::Edn,
    history::EventType,
    source::{event_type, exact_time},
};

/// Without times, clients that never take turns are suspect if they have this many events on average.
const EVENTS_OF_A_LOG: usize = 20;

/// The evidence of the events so far.
#[derive(Default)]
pub struct Joined {
    events: usize,
    /// The number of each client's first event, and of its latest one.
    turns: BTreeMap<u64, RangeInclusive<usize>>,
    /// The time of each client's first event, and of its latest one.
    spans: BTreeMap<u64, RangeInclusive<i128>>,
    /// The last time that a client's time has fallen back over most of its log.
    restart: Option<Restart>,
    /// The number of the last event at which time has gone back.
    last_step: usize,
    last_client: Option<u64>,
    last_time: Option<i128>,
    /// Whether a client has come back after the event of another.
    is_interleaved: bool,
    /// The first line on which time goes back.
    goes_back: Option<usize>,
    /// The number and the line of each event at which time goes back, and after which no earlier client goes on.
    seams: Vec<(usize, usize)>,
}

/// A client that begins again at an earlier time: another recorder has used its number, or the clock was set back.
#[derive(Clone, Copy)]
struct Restart {
    client: u64,
    /// The number of the event at which the time of the file has gone back.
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
            // No log begins with an answer.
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

    /// Whether one log ends and another begins. In a single log time may go back too, since its threads race.
    pub fn has_seam(&self) -> bool {
        !self.seams.is_empty()
    }

    /// Whether two recorders seem to have used one process number. If another client takes turns with that process both
    /// before and after time goes back, the file is one log, whose clock was set back.
    pub fn has_shared_number(&self) -> bool {
        let Some(Restart { client, step }) = self.restart else { return false };
        !self.turns.iter().any(|(other, turns)| *other != client && *turns.start() < step && step <= *turns.end())
    }

    /// The sign that logs were joined, with the remedy.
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

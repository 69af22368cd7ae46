//! Recognises logs of several clients that were joined one after the other. The order of the lines says what came
//! first, so such a file can accuse a sound store, and can hide a stale read.

use std::{collections::BTreeMap, ops::RangeInclusive};

use crate::{edn::Edn, source::exact_time};

/// Without times, clients that never take turns are suspect if they have this many events on average.
const EVENTS_OF_A_LOG: usize = 20;

/// The evidence of the events so far.
#[derive(Default)]
pub struct Joined {
    events: usize,
    /// The number of each client's first event.
    first_events: BTreeMap<u64, usize>,
    /// The time of each client's first event, and of its latest one.
    spans: BTreeMap<u64, RangeInclusive<i128>>,
    /// Whether a client's time falls back over most of its log, as when two recorders use one process number.
    pub has_shared_number: bool,
    last_client: Option<u64>,
    last_time: Option<i128>,
    /// Whether a client has come back after the event of another.
    is_interleaved: bool,
    /// The first line on which time goes back.
    goes_back: Option<usize>,
    /// The number and the line of each event at which time goes back, and after which no earlier client goes on.
    seams: Vec<(usize, usize)>,
}

impl Joined {
    pub fn observe(&mut self, client: u64, line: usize, event: &Edn) {
        self.events += 1;
        if let Some(time) = exact_time(event) {
            let span = self.spans.entry(client).or_insert(time..=time);
            self.has_shared_number |= span.start() < span.end() && time < span.start().midpoint(*span.end());
            *span = *span.start()..=time;
        }
        if let Some(time) = exact_time(event)
            && self.last_time.replace(time) > Some(time)
        {
            self.goes_back.get_or_insert(line);
            self.seams.push((self.events, line));
        }
        let first = *self.first_events.entry(client).or_insert(self.events);
        self.seams.truncate(self.seams.partition_point(|(seam, _)| *seam <= first));
        self.is_interleaved |= self.last_client.replace(client) != Some(client) && first < self.events;
    }

    /// Whether one log ends and another begins. In a single log time may go back too, since its threads race.
    pub fn has_seam(&self) -> bool {
        !self.seams.is_empty()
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
        let clients = self.first_events.len();
        let is_in_blocks = clients > 1 && !self.is_interleaved && self.events >= clients * EVENTS_OF_A_LOG;
        (is_in_blocks && self.last_time.is_none()).then(|| {
            "Each client ends before the next begins; if the logs of several clients were joined, record times and \
             check them with --sort-by-time"
                .into()
        })
    }
}

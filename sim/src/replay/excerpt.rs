//! Lists the activity of a user's program chronologically, and selects the lines to show in a failure report.

use std::{collections::BTreeMap, time::Duration};

use super::suspects::{self, Suspect, naming_of_key, shape};
use crate::{
    record::{Activity, Effect, Exchange},
    run::Recorded,
};

/// A run with at most this many lines is shown in full.
const SHORT_RUN: usize = 20;
/// Maximum number of requests shown for each reason of suspicion.
const REQUESTS_MAX: usize = 6;
/// How many of those requests may differ only in keys, values and numbers. The limit keeps repetitive requests, such as
/// lock renewals, from hiding other writes.
const ALIKE_MAX: usize = 3;
/// How many of the run's last requests, and of its last notes, are always shown.
const LAST: usize = 3;

/// The source of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The request at this index of the program's exchanges.
    Request(usize),
    /// A note that the program logged.
    Note,
    /// An event that one of the program's watches received.
    Event,
    /// A fault that the simulator injected.
    Fault,
}

/// A request, a note, an event or a fault.
pub struct Line<'a> {
    /// When the request, note, event or fault began.
    pub at: Duration,
    /// The machine; `None` for a fault.
    pub machine: Option<usize>,
    /// Where the line came from.
    pub source: Source,
    /// The line's text. For a request, it excludes the response.
    pub text: &'a str,
    /// The keys that the line refers to.
    pub keys: &'a [Vec<u8>],
    /// Whether the report shows it.
    pub is_chosen: bool,
}

/// All lines of a run.
pub struct Excerpt<'a> {
    /// The lines, by time.
    pub lines: Vec<Line<'a>>,
    /// The index of the line that the user should read first, and the reason. It is never a fault.
    pub focus: Option<(usize, String)>,
}

impl<'a> Excerpt<'a> {
    /// Collects the lines of a run that failed with `message`, and selects those for the report.
    pub fn of(recorded: &'a Recorded, message: &str) -> Self {
        let mut excerpt = Excerpt { lines: lines(recorded), focus: None };
        let exchanges = &recorded.program.exchanges;
        let ranked = suspects::rank(recorded, message);
        let doubtful = varied(ranked.iter().filter(|suspect| suspect.is_doubtful()), exchanges);
        let named = varied(ranked.iter().filter(|suspect| suspect.is_named()), exchanges);
        for line in &mut excerpt.lines {
            line.is_chosen = match line.source {
                Source::Request(place) => doubtful.contains(&place) || named.contains(&place),
                source => source == Source::Fault,
            };
        }
        if excerpt.lines.len() <= SHORT_RUN {
            excerpt.choose_last(SHORT_RUN, |_| true);
        }
        excerpt.choose_last(LAST, |line| matches!(line.source, Source::Request(_)));
        excerpt.choose_last(LAST, |line| line.source == Source::Note);
        if let Some(first) = ranked.first() {
            let place = excerpt.lines.iter().position(|line| line.source == Source::Request(first.place));
            let place = place.expect("each request has a line");
            excerpt.choose_around(place, first.key, exchanges);
            excerpt.focus = Some((place, first.reason()));
        } else {
            let last = excerpt.lines.iter().rposition(|line| line.source != Source::Fault);
            excerpt.focus = last.map(|place| (place, "it is the last before the failure".into()));
        }
        excerpt
    }

    fn choose_last(&mut self, count: usize, is_wanted: impl Fn(&Line<'_>) -> bool) {
        for line in self.lines.iter_mut().rev().filter(|line| is_wanted(line)).take(count) {
            line.is_chosen = true;
        }
    }

    /// Selects the context of the request at index `place`: the next lines of its machine, and nearby changes to `key`.
    fn choose_around(&mut self, place: usize, key: Option<&Vec<u8>>, exchanges: &[Exchange]) {
        let machine = self.lines[place].machine;
        // Skip requests without a key. Most come from the client library itself, such as `GET /ready`.
        let is_own = |line: &&mut Line<'_>| match line.source {
            Source::Request(_) => !line.keys.is_empty(),
            source => source == Source::Note,
        };
        for line in self.lines[place + 1..].iter_mut().filter(|line| line.machine == machine).filter(is_own).take(2) {
            line.is_chosen = true;
        }
        let Some(key) = key else { return };
        let is_about = |line: &&mut Line<'_>| match line.source {
            Source::Request(place) => exchanges[place].effect != Effect::Nothing && line.keys.contains(key),
            Source::Event => line.keys.contains(key),
            Source::Note => naming_of_key(line.text, key).is_some(),
            Source::Fault => false,
        };
        let (before, after) = self.lines.split_at_mut(place);
        let before = before.iter_mut().rev().filter(is_about).take(REQUESTS_MAX / 2);
        for line in before.chain(after.iter_mut().filter(is_about).take(1 + REQUESTS_MAX / 2)) {
            line.is_chosen = true;
        }
    }
}

fn lines(recorded: &Recorded) -> Vec<Line<'_>> {
    let Activity { exchanges, notes, .. } = &recorded.program;
    let mut lines = Vec::new();
    let mut add = |at, machine, source, text, keys| {
        lines.push(Line { at, machine, source, text, keys, is_chosen: false });
    };
    for (span, text) in &recorded.faults {
        add(span.start, None, Source::Fault, text.as_str(), &[][..]);
    }
    for note in notes {
        let source = if note.event_keys.is_some() { Source::Event } else { Source::Note };
        add(note.at, Some(note.machine), source, note.text.as_str(), note.event_keys.as_deref().unwrap_or_default());
    }
    for (place, one) in exchanges.iter().enumerate() {
        add(one.began, Some(one.machine), Source::Request(place), one.request.as_str(), one.keys.as_slice());
    }
    lines.sort_by_key(|line| line.at);
    lines
}

/// Returns the indexes of the top `ranked` requests, with at most `ALIKE_MAX` of each shape.
fn varied<'a>(ranked: impl Iterator<Item = &'a Suspect<'a>>, exchanges: &[Exchange]) -> Vec<usize> {
    let mut counts = BTreeMap::<String, usize>::new();
    let is_rare = |place: &usize| {
        let count = counts.entry(shape(&exchanges[*place])).or_default();
        *count += 1;
        *count <= ALIKE_MAX
    };
    ranked.map(|suspect| suspect.place).filter(is_rare).take(REQUESTS_MAX).collect()
}

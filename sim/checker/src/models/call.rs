//! Pairs requests with their responses, for any workload.

use std::collections::BTreeMap;

use crate::{
    edn::{Edn, excerpt},
    history::{HistoryError, Outcome},
    source::{self, Events, Source},
    timeline::Bar,
};

/// A request paired with its response.
pub struct Call<'t> {
    pub f: String,
    /// The value of the invocation.
    pub request: Edn<'t>,
    /// The value of the response, if the call succeeded.
    pub response: Edn<'t>,
    pub outcome: Outcome,
    /// Whether the test marked the call as final, meaning that it was made after all faults and writes.
    pub is_final: bool,
    /// The call's client, event indexes and timestamps, as a bar without a label.
    pub span: Bar,
    /// The zero-based lines of the invocation and of the response.
    pub lines: [usize; 2],
}

/// Returns the calls on each key, in invocation order. A history without keys uses the key `nil`.
pub fn calls_by_key(source: Source<'_>, has_keys: bool) -> Result<BTreeMap<Edn<'_>, Vec<Call<'_>>>, HistoryError> {
    let mut keys: BTreeMap<Edn, Vec<Call>> = BTreeMap::new();
    let mut open = BTreeMap::new();
    let mut now = 0;
    for (index, event) in Events::new(source).enumerate() {
        let (line, mut event) = event?;
        let Some(process) = source::client(&event) else { continue };
        let error = |why: &str| HistoryError::at(line, format!("process {process} {why}"));
        now = event.get("time").and_then(source::time).unwrap_or_default().max(now);
        let (key, value) = take_key_and_value(&mut event, has_keys);
        let Some(outcome) = source::event_type(&event).outcome() else {
            let calls = keys.entry(key.clone()).or_default();
            if open.insert(process, (key, calls.len())).is_some() {
                return Err(error("already has a pending invocation"));
            }
            let span = Bar { process, invoke_index: index, invoke_time: now, ..Bar::default() };
            calls.push(Call::new(&event, value, span, line));
            continue;
        };
        let (asked, place) = open.remove(&process).ok_or_else(|| error("has no pending invocation"))?;
        let call = &mut keys.get_mut(&asked).expect("the invocation made it")[place];
        if call.f != source::function(&event) || outcome == Outcome::Done && key != Edn::Nil && key != asked {
            return Err(error(&format!("had invoked another function or key, on line {}", call.lines[0] + 1)));
        }
        (call.outcome, call.lines[1]) = (outcome, line);
        call.is_final |= is_final(&event);
        if outcome != Outcome::Unknown {
            (call.span.return_index, call.span.return_time) = (Some(index), Some(now));
        }
        if outcome == Outcome::Done {
            call.response = value;
        }
    }
    Ok(keys)
}

fn is_final(event: &Edn) -> bool {
    event.get("final?") == Some(&Edn::Bool(true))
}

fn take_key_and_value<'t>(event: &mut Edn<'t>, has_keys: bool) -> (Edn<'t>, Edn<'t>) {
    let is_pair = has_keys && source::key_and_value(event).is_some();
    match event.take("value") {
        Edn::Vector(both) if is_pair => <[_; 2]>::try_from(both).expect("a key and a value").into(),
        value => (event.take("key"), value),
    }
}

impl<'t> Call<'t> {
    fn new(event: &Edn, request: Edn<'t>, span: Bar, line: usize) -> Self {
        let node = event.get("node").and_then(|node| node.int()?.try_into().ok());
        Self {
            f: source::function(event).into(),
            request,
            response: Edn::Nil,
            outcome: Outcome::Unknown,
            is_final: is_final(event),
            span: Bar { node, ..span },
            lines: [line; 2],
        }
    }

    pub fn is_read(&self) -> bool {
        source::is_read(&self.f)
    }

    pub fn is_done(&self) -> bool {
        self.outcome == Outcome::Done
    }

    pub fn is_failed(&self) -> bool {
        self.outcome == Outcome::Failed
    }

    /// Returns the event index of the invocation.
    pub fn began(&self) -> usize {
        self.span.invoke_index
    }

    /// Returns the event index of the response, or `usize::MAX` if the outcome is unknown.
    pub fn ended(&self) -> usize {
        self.span.return_index.unwrap_or(usize::MAX)
    }

    /// Returns the client's name for use in a message.
    pub fn client(&self) -> String {
        format!("client {}", self.span.process)
    }

    /// Returns the line of the invocation, and the call's bar for a timeline.
    pub fn bar(&self) -> (usize, Bar) {
        let f = excerpt(&self.f);
        self.labelled(match &self.request {
            _ if self.is_read() && self.is_done() => format!("read -> {}", self.response.excerpt()),
            Edn::Nil => f,
            asked => format!("{f} {}", asked.excerpt()),
        })
    }

    /// Like `bar`, but with the given `label`.
    pub fn labelled(&self, label: String) -> (usize, Bar) {
        let label = if self.is_failed() { label + " (failed)" } else { label };
        (self.lines[0], Bar { label, ..self.span.clone() })
    }

    /// Returns an error that says that the invocation's value is not what was `expected`.
    pub fn bad_request(&self, expected: &str) -> HistoryError {
        HistoryError::at(self.lines[0], format!("{expected}, and not {}", self.request.excerpt()))
    }

    /// Returns an error that says that the response's value is not what was `expected`.
    pub fn bad_response(&self, expected: &str) -> HistoryError {
        HistoryError::at(self.lines[1], format!("{expected}, and not {}", self.response.excerpt()))
    }
}

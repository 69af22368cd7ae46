//! The graceful end of a connection for requests. A write that is on its way when a connection closes has an unknown
//! outcome. So a node that stops takes no further envelope, answers the writes that it has taken, and names the last
//! envelope that it took. The caller then knows that its later requests did not happen, and sends them elsewhere.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Mutex,
};

use super::lock;
use crate::{
    env::SentWrites,
    types::CallId,
    wire::{Body, Goodbye, Request},
};

/// Writes that each end remembers. An earlier one keeps its unknown outcome.
const WRITES_MAX: usize = 4096;

/// The writes on one connection.
#[derive(Default)]
pub(super) struct Writes(Mutex<State>);

#[derive(Default)]
struct State {
    /// The last ones that this side has sent, each with the number of its envelope.
    sent: VecDeque<(u64, CallId)>,
    /// The highest call that has left `sent`.
    earlier_max: CallId,
    /// Those that this side has taken, and not answered.
    unanswered: BTreeSet<CallId>,
    last_taken: u64,
    is_closed: bool,
}

/// The call of a request that a caller cannot simply repeat.
fn write_in(body: &Body) -> Option<CallId> {
    let Body::Request { call, request } = body else { return None };
    request.is_write().then_some(*call)
}

impl Writes {
    /// This side sends `body` in the envelope `seq`.
    pub fn send(&self, seq: u64, body: &Body) {
        if let Body::Response { call, .. } = body {
            lock(&self.0).unanswered.remove(call);
        } else if let Some(call) = write_in(body) {
            let State { sent, earlier_max, .. } = &mut *lock(&self.0);
            if sent.len() == WRITES_MAX
                && let Some((_, oldest)) = sent.pop_front()
            {
                *earlier_max = oldest.max(*earlier_max);
            }
            sent.push_back((seq, call));
        }
    }

    /// Whether this side takes the envelope `seq`, which has arrived with `body`.
    pub fn take(&self, seq: u64, body: &Body) -> bool {
        let mut state = lock(&self.0);
        if state.is_closed {
            // A caller gives up its writes at a node that answers no ping.
            return matches!(body, Body::Request { request: Request::Ping, .. });
        }
        state.last_taken = seq;
        state.unanswered.extend(write_in(body));
        if state.unanswered.len() > WRITES_MAX {
            state.unanswered.pop_first();
        }
        true
    }

    /// This side takes no further envelope but pings.
    pub fn close(&self) {
        lock(&self.0).is_closed = true;
    }

    pub fn are_answered(&self) -> bool {
        lock(&self.0).unanswered.is_empty()
    }

    /// The goodbye, after [`Self::close`].
    pub fn goodbye(&self) -> Option<Goodbye> {
        let state = lock(&self.0);
        state.is_closed.then_some(Goodbye { last_taken: state.last_taken })
    }

    /// The writes that this side has sent.
    pub fn sent(&self) -> SentWrites {
        let state = lock(&self.0);
        SentWrites { last: state.sent.iter().map(|(_, call)| *call).collect(), earlier_max: state.earlier_max }
    }

    /// The calls that the other side has not taken before its goodbye.
    pub fn not_taken(&self, Goodbye { last_taken }: Goodbye) -> Vec<CallId> {
        lock(&self.0).sent.iter().filter(|(seq, _)| *seq > last_taken).map(|(_, call)| *call).collect()
    }
}

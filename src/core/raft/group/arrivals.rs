//! The time at which entries arrived. A follower applies an entry when it hears of the commit, which may be a heartbeat
//! later. If it counted the time of its shard from then, each change of the leader would lose that much.

use super::*;

/// An append of the leader of `term`. It proves that this leader had its entries up to `index` by the time `at`.
#[derive(Clone, Copy, Default)]
pub(super) struct Arrival {
    term: u64,
    index: u64,
    at: Instant,
}

impl<M: Machine> Group<M> {
    /// `message` arrives `now`. The last two appends are kept, since the second reports the commit of the first.
    pub fn note_arrival(&mut self, message: &Message, now: Instant) {
        if let Some(last) = message.entries.last().filter(|_| message.get_msg_type() == MessageType::MsgAppend) {
            self.arrivals = [self.arrivals[1], Arrival { term: message.term, index: last.index, at: now }];
            self.first_arrived = self.first_arrived.min(message.entries[0].index);
        }
    }

    /// The earliest time that is known to lie after the proposal of this entry. `None` if the replica had the entry
    /// before it was opened.
    pub fn arrival_of(&self, index: u64, term: u64) -> Option<Instant> {
        if index < self.first_arrived {
            return None;
        }
        self.arrivals.iter().find(|arrival| arrival.term == term && arrival.index >= index).map(|arrival| arrival.at)
    }
}

//! Records when entries arrive at a follower. A follower applies an entry only when it learns of the commit, which may
//! be a heartbeat later. If the shard's clock counted from that moment, it would fall behind by that delay on every
//! leader change.

use super::*;

/// The arrival of an append. It proves that the leader of `term` had its entries up to `index` by the time `at`.
#[derive(Clone, Copy, Default)]
pub(super) struct AppendArrival {
    term: u64,
    index: u64,
    at: Instant,
}

impl<M: Machine> Group<M> {
    /// Records that `message` arrived at `now`, if it is an append with entries. The last two appends are kept, because
    /// each append reports the commit of the previous one.
    pub fn record_arrival(&mut self, message: &Message, now: Instant) {
        if let Some(last) = message.entries.last().filter(|_| message.get_msg_type() == MessageType::MsgAppend) {
            self.append_arrivals =
                [self.append_arrivals[1], AppendArrival { term: message.term, index: last.index, at: now }];
            self.first_received_index = self.first_received_index.min(message.entries[0].index);
        }
    }

    /// Returns the time at which the append that carried the given entry arrived, which is an upper bound on when the
    /// entry was proposed. Returns `None` if that time is unknown, for example if the replica had the entry before it
    /// was opened.
    pub fn arrival_time(&self, index: u64, term: u64) -> Option<Instant> {
        if index < self.first_received_index {
            return None;
        }
        self.append_arrivals
            .iter()
            .find(|arrival| arrival.term == term && arrival.index >= index)
            .map(|arrival| arrival.at)
    }
}

//! Records when log entries arrive at a follower, so that its copy of the shard's TTL clock can run from the arrival of
//! a timestamped entry. A follower applies an entry only when it learns that the entry is committed, which may be a
//! heartbeat later. If the clock ran from that moment instead, the shard would lose that delay at every leader change.

use super::*;

/// The arrival of an append. It proves that the leader of `term` had its entries up to `index` by the time `at`.
#[derive(Clone, Copy, Default)]
pub(super) struct AppendArrival {
    term: u64,
    index: u64,
    at: Instant,
}

impl<M: Machine> Group<M> {
    /// Records that `message` arrived at `now`, if it is a `MsgAppend` with entries. The arrival times of the last two
    /// such messages are kept, because a follower usually learns that the entries of one are committed only from the
    /// next.
    pub fn record_append_arrival(&mut self, message: &Message, now: Instant) {
        if let Some(last) = message.entries.last().filter(|_| message.get_msg_type() == MessageType::MsgAppend) {
            self.recent_append_arrivals =
                [self.recent_append_arrivals[1], AppendArrival { term: message.term, index: last.index, at: now }];
            self.lowest_received_log_index = self.lowest_received_log_index.min(message.entries[0].index);
        }
    }

    /// Returns the time at which the append that carried the given entry arrived, which is an upper bound on when the
    /// entry was proposed. Returns `None` if that time is unknown, for example if the replica had the entry before it
    /// was opened.
    pub fn entry_arrival_time(&self, index: u64, term: u64) -> Option<Instant> {
        if index < self.lowest_received_log_index {
            return None;
        }
        self.recent_append_arrivals
            .iter()
            .find(|arrival| arrival.term == term && arrival.index >= index)
            .map(|arrival| arrival.at)
    }
}

//! Lets a follower report the same remaining TTL as its leader would. On its own, a follower would overstate the TTL,
//! because its copy of the shard's clock lags: by the delivery delay of the last timestamped entry, or by minutes after
//! a restart.
//!
//! When the leader receives a follower's ReadIndex request, it writes the time on its own shard clock into a field that
//! raft-rs ignores and echoes back in the response. Every read that waits for this read index was already in progress
//! when the leader read its clock, so the time is valid for all of them. Zero means that no time is available, in which
//! case the follower leaves reads of keys with a TTL to the leader.

use raft::eraftpb::{Message, MessageType};

use crate::{
    store::{context::Context, lifecycle::replica::Replica},
    types::Instant,
};

impl Replica {
    /// Adds the time on the leader's TTL clock to a ReadIndex request, or records the time from a ReadIndex response.
    /// Must be called before the raft group steps `message`.
    #[inline]
    pub fn piggyback_shard_time(&self, message: &mut Message, cx: &mut Context) {
        match (message.get_msg_type(), message.entries.as_mut_slice()) {
            (MessageType::MsgReadIndex, [context]) => context.index = self.ttl_clock_for_followers(cx.now),
            (MessageType::MsgReadIndexResp, [context]) if context.index > 0 => {
                let tokens = self.group().map_or(&[][..], |group| group.unconfirmed_reads(&context.data));
                tokens.iter().for_each(|token| cx.pending_requests.set_leader_clock_millis(*token, context.index));
            }
            _ => {}
        }
    }

    /// Returns the time on the shard's TTL clock to send to followers, or zero unless this replica is [a leader with a
    /// valid clock](Self::is_leader_with_valid_clock).
    pub fn ttl_clock_for_followers(&self, now: Instant) -> u64 {
        if self.ttl.has_ttl_clock() && self.is_leader_with_valid_clock() { self.ttl.time_at(now) } else { 0 }
    }
}

//! Lets a follower report the same remaining TTL as its leader would. The follower's own shard clock lags by the
//! delivery delay of the last timestamped entry, or by minutes after a restart, so it would overstate the TTL.
//!
//! The leader writes its shard time into the follower's ReadIndex request, in a field that raft-rs ignores and echoes
//! back. That time was sampled during every read that waits for the index. Zero means that no time is available, in
//! which case the follower leaves keys with a TTL to the leader.

use raft::eraftpb::{Message, MessageType};

use super::Ttls;
use crate::{
    store::{context::Context, lifecycle::replica::Replicas},
    types::{Instant, ShardId},
};

impl Ttls {
    /// Adds the leader's shard time to a ReadIndex request, or records the time from a ReadIndex response. Must be
    /// called before the replica of `shard` steps `message`.
    #[inline]
    pub fn exchange_read_time(&self, shard: ShardId, message: &mut Message, replicas: &Replicas, cx: &mut Context) {
        match (message.get_msg_type(), message.entries.as_mut_slice()) {
            (MessageType::MsgReadIndex, [context]) => context.index = self.time_for_followers(shard, replicas, cx.now),
            (MessageType::MsgReadIndexResp, [context]) if context.index > 0 => {
                let tokens = replicas.group(shard).map_or(&[][..], |group| group.unconfirmed_reads(&context.data));
                tokens.iter().for_each(|token| cx.waiting.set_leader_time(*token, context.index));
            }
            _ => {}
        }
    }

    /// Returns the shard time to send to followers, or zero unless this store [knows the time](Self::knows_time) of
    /// `shard`.
    pub fn time_for_followers(&self, shard: ShardId, replicas: &Replicas, now: Instant) -> u64 {
        let clock = self.clocks.get(&shard).copied().filter(|_| self.knows_time(shard, replicas));
        clock.map_or(0, |mut clock| clock.at(now))
    }
}

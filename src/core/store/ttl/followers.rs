//! A follower answers a read with the TTL that its leader would report. Its own clock of the shard lags by the
//! delay of the last entry with a time, and by minutes after a restart, so it would promise time that the key has not.
//!
//! The leader writes its time into the follower's question for a read index, in a field that raft-rs ignores and sends
//! back. That time lies within each read that waits for the index. Zero stands for none: older builds leave it so, and
//! ignore any other. Without a time the follower leaves a key with a TTL to the leader.

use raft::eraftpb::{Message, MessageType};

use super::Ttls;
use crate::{
    store::{feature::Context, lifecycle::replica::Replicas},
    types::{Instant, ShardId},
};

impl Ttls {
    /// Before the replica of `shard` takes `message`.
    #[inline]
    pub fn pass_time(&self, shard: ShardId, message: &mut Message, cx: &mut Context) {
        match (message.get_msg_type(), message.entries.as_mut_slice()) {
            (MessageType::MsgReadIndex, [context]) => {
                context.index = self.time_for_followers(shard, cx.replicas, cx.now)
            }
            (MessageType::MsgReadIndexResp, [context]) if context.index > 0 => {
                let tokens = cx.replicas.group(shard).map_or(&[][..], |group| group.unconfirmed_reads(&context.data));
                tokens.iter().for_each(|token| cx.waiting.set_leader_time(*token, context.index));
            }
            _ => {}
        }
    }

    /// Zero unless this store [knows the time](Self::knows_time) of `shard`.
    pub fn time_for_followers(&self, shard: ShardId, replicas: &Replicas, now: Instant) -> u64 {
        let clock = self.clocks.get(&shard).copied().filter(|_| self.knows_time(shard, replicas));
        clock.map_or(0, |mut clock| clock.at(now))
    }
}

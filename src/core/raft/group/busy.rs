//! Suppresses heartbeats while followers are acknowledging appends. Each append proves that the leader is alive, and
//! each acknowledgement counts as the response to a [heartbeat round](super::rounds). With a thousand shards,
//! heartbeats would otherwise outnumber appends.
//!
//! A follower still hears from its leader within half an election timeout.

use super::*;
use crate::probe::probe;

/// Tracks the growth of a leader's log over recent ticks.
#[derive(Default)]
pub(super) struct Growth {
    /// The last log index and the time at each of the last two ticks, oldest first.
    at_ticks: [(u64, Instant); 2],
    /// The last tick at which the log had grown.
    tick: Option<u64>,
}

impl Growth {
    /// Resets the timestamps when the group wakes, so that the time spent quiesced does not count as follower latency.
    pub fn count_anew(&mut self, now: Instant) {
        for (_, time) in &mut self.at_ticks {
            *time = now;
        }
    }
}

impl<M: Machine> Group<M> {
    /// Drops the heartbeats that the raft-rs tick just produced, if recent appends make them redundant.
    pub(super) fn spare_heartbeats(&mut self) {
        if !self.leads() {
            self.growth = Growth::default();
            return;
        }
        let (now, raft) = (self.now(), &self.raft);
        let [(earlier, began), (known, _)] = self.growth.at_ticks;
        let last = raft.raft_log.last_index();
        self.growth.at_ticks = [self.growth.at_ticks[1], (last, now)];
        self.growth.tick = (last > known && known > 0).then_some(self.ticks).or(self.growth.tick);
        let grace = (self.config.election_ticks / 2).saturating_sub(self.config.heartbeat_ticks) as u64;
        if self.growth.tick.is_none_or(|tick| self.ticks >= tick + grace) {
            return;
        }
        let followers = || raft.prs().iter().filter(|(id, _)| **id != raft.id);
        let has_all =
            |progress: &raft::Progress| progress.state == raft::ProgressState::Replicate && progress.matched >= known;
        if !followers().all(|(_, progress)| has_all(progress)) || !raft.read_only.read_index_queue.is_empty() {
            return;
        }
        if known > earlier && earlier > 0 {
            for (id, _) in followers() {
                self.peers.set_round(*id, now.since(began));
            }
            self.quorum.round_at = self.quorum.round_at.max(began);
        }
        probe!(Raft, !raft.msgs.is_empty(), "appends stand for the heartbeats of a leader");
        self.raft.drop_messages(MessageType::MsgHeartbeat);
    }
}

//! Suppresses heartbeats while followers are acknowledging appends. Each append proves that the leader is alive, and
//! each acknowledgement counts as the response to a [heartbeat round](super::rounds). With a thousand shards,
//! heartbeats would otherwise outnumber appends.
//!
//! A follower still hears from its leader within half an election timeout.

use super::*;
use crate::probe::probe;

/// Tracks the growth of a leader's log over recent ticks.
#[derive(Default)]
pub(super) struct LogGrowthTracker {
    /// The last log index and the time at each of the last two ticks, oldest first.
    last_index_samples: [(u64, Instant); 2],
    /// The most recent tick at which the raft log was found to have new entries, if any.
    last_growth_tick: Option<u64>,
}

impl LogGrowthTracker {
    /// Resets the timestamps when the group wakes, so that the time spent quiesced does not count as follower latency.
    pub fn reset_timers(&mut self, now: Instant) {
        for (_, time) in &mut self.last_index_samples {
            *time = now;
        }
    }
}

impl<M: Machine> Group<M> {
    /// Drops the heartbeats that the raft-rs tick just produced, if recent appends make them redundant.
    pub(super) fn suppress_heartbeats(&mut self) {
        if !self.is_leader() {
            self.log_growth = LogGrowthTracker::default();
            return;
        }
        let now = self.now();
        let raft = &self.raft;
        let [(earlier, began), (known, _)] = self.log_growth.last_index_samples;
        let last = raft.raft_log.last_index();
        self.log_growth.last_index_samples = [self.log_growth.last_index_samples[1], (last, now)];
        self.log_growth.last_growth_tick =
            (last > known && known > 0).then_some(self.ticks).or(self.log_growth.last_growth_tick);
        let grace = (self.config.election_ticks / 2).saturating_sub(self.config.heartbeat_ticks) as u64;
        if self.log_growth.last_growth_tick.is_none_or(|tick| self.ticks >= tick + grace) {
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
                self.peers.set_heartbeat_round_trip(*id, now.since(began));
            }
            self.quorum_check.last_heartbeat_round_at = self.quorum_check.last_heartbeat_round_at.max(began);
        }
        probe!(Raft, !raft.msgs.is_empty(), "appends stand for the heartbeats of a leader");
        self.raft.drop_messages(MessageType::MsgHeartbeat);
    }
}

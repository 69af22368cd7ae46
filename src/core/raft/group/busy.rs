//! A leader whose followers acknowledge its appends needs no heartbeats: each append says that it lives, and each
//! acknowledgement answers a [round](super::rounds). With a thousand shards, heartbeats would outnumber the appends.
//!
//! A follower still hears of its leader within half an election time-out.

use super::*;
use crate::probe::probe;

/// The growth of a leader's log.
#[derive(Default)]
pub(super) struct Growth {
    /// The last index and the time at the tick before the last one, and at the last one.
    at_ticks: [(u64, Instant); 2],
    /// The last tick that found new entries.
    tick: Option<u64>,
}

impl Growth {
    /// The group ticks again. The time for which it was quiet must not count as latency of its followers.
    pub fn count_anew(&mut self, now: Instant) {
        for (_, time) in &mut self.at_ticks {
            *time = now;
        }
    }
}

impl<M: Machine> Group<M> {
    /// After raft-rs has had a tick: takes its heartbeats back while appends stand for them.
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

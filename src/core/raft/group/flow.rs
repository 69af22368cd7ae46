//! Flow control of appends. raft-rs counts messages, whatever their size, and sends a full one with each probe. Here a
//! follower has a share of its store's [window](Windows) in bytes.
//!
//! Invariants:
//! - an append with entries leaves only while less than the share is on its way, so one of any size can leave;
//! - a probe is short, since it may be one of many that are never answered;
//! - appends follow a long one over the bulk channel until all are acknowledged. An append that overtook it would be
//!   rejected, and all would be sent again.

use raft::{Progress, ProgressState};

use super::*;
use crate::{
    probe::probe,
    raft::{WINDOW_MIN, Windows, log::entry_bytes},
};

/// Bytes of entries in a probe.
const PROBE_BYTES_MAX: Threshold<u64> = threshold!("probe-bytes", 16 << 10);
/// A follower counts as gaining for so many election time-outs after it has acknowledged an entry.
const GAINING_TIMEOUTS: u64 = 3;
/// The log is kept for it up to so many times `compact_bytes`.
const GAINING_WINDOWS: u64 = 16;

/// A leader's appends to one follower.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Flow {
    /// Zero until the store has given one.
    share: u64,
    /// The follower's last index at the last tick, and the log's offset there.
    matched: (u64, u64),
    /// The last tick that found that index higher.
    gained_at: Option<u64>,
    /// The last entry that went over the bulk channel.
    bulk_until: u64,
    /// The tick at which the answer to an empty probe has last been followed by entries.
    resumed_at: Option<u64>,
}

impl<M: Machine> Group<M> {
    /// The bytes that may follow the entry `sent` to a follower that streams; `None` if they must wait.
    fn credit(&self, id: u64, progress: &Progress, sent: u64) -> Option<u64> {
        let share = self.peers.flow(id).map(|flow| flow.share).filter(|share| *share > 0);
        let (log, share) = (self.raft.store(), share.unwrap_or(WINDOW_MIN.get()));
        let under_way = log.offset(sent).saturating_sub(log.offset(progress.matched));
        // Two messages fill it, so that one travels while the other is acknowledged.
        (under_way == 0 || under_way < share).then(|| (share - under_way).min(share / 2))
    }

    /// The bytes to read from the disk for the followers that need the entry `from` next; `None` if they must wait.
    pub(super) fn credit_from(&self, from: u64) -> Option<u64> {
        planted!(SendAllAppends, return Some(u64::MAX));
        let credit = |(id, progress): (&u64, &Progress)| match progress.state {
            ProgressState::Replicate => self.credit(*id, progress, from - 1),
            _ => Some(0),
        };
        let asking = self.raft.prs().iter().filter(|(_, progress)| progress.next_idx == from);
        // If none does any more, raft-rs asks again.
        asking.map(credit).max().unwrap_or(Some(0))
    }

    /// Whether this append goes over the bulk channel; `None` if it does not leave. It may lose its entries.
    pub(super) fn pass_append(&mut self, append: &mut Message) -> Option<bool> {
        planted!(SendAllAppends, return Some(append.compute_size() as usize > BULK_BYTES.get()));
        let is_current = self.leads() && append.term == self.raft.term;
        let Some(progress) = self.raft.prs().get(append.to).filter(|_| is_current) else { return Some(false) };
        let (bytes, matched) = (append.entries.iter().map(entry_bytes).sum::<u64>(), progress.matched);
        if progress.state != ProgressState::Replicate {
            if bytes > PROBE_BYTES_MAX.get() {
                probe!(Raft, "a probe leaves without its long entries");
                append.entries.clear();
            }
            self.peers.flow_mut(append.to).bulk_until = 0;
            return Some(false);
        }
        if append.index >= progress.next_idx {
            // It follows one that was held back.
            return None;
        }
        if bytes > 0 && append.index > matched && self.credit(append.to, progress, append.index).is_none() {
            probe!(Raft, "an append waits for the window of its follower");
            self.raft.take_back_append(append.to, append.index);
            return None;
        }
        let last = append.index + append.entries.len() as u64;
        // A follower that catches up must not delay the heartbeats of all shards.
        let is_long = bytes > BULK_BYTES.get() as u64 || bytes > PROBE_BYTES_MAX.get() && last <= self.row.applied;
        let is_bulk = is_long || self.peers.flow(append.to).is_some_and(|flow| flow.bulk_until > matched);
        if is_bulk {
            let flow = self.peers.flow_mut(append.to);
            flow.bulk_until = flow.bulk_until.max(last);
        }
        Some(is_bulk)
    }

    /// A follower has accepted an append up to `index`. raft-rs ends a probe only if that is a new entry.
    pub(super) fn end_empty_probe(&mut self, id: u64, index: u64) {
        if !self.raft.is_probed_at_match(id, index) {
            return;
        }
        // A follower that drops its entries would have them sent again and again.
        if self.peers.flow_mut(id).resumed_at.replace(self.ticks) != Some(self.ticks) {
            self.raft.end_probe(id, index);
        }
    }

    /// Reports the progress of the followers to `windows`, and takes their shares. Call it after each tick.
    pub(crate) fn share_windows(&mut self, windows: &mut Windows) {
        let Some(machine) = self.machine.as_ref().filter(|_| self.leads() && !self.is_quiet()) else { return };
        let (raft, log) = (&self.raft, self.raft.store());
        for (id, progress) in raft.prs().iter().filter(|(id, _)| **id != raft.id) {
            let Some(peer) = machine.peer(ReplicaId(*id)) else { continue };
            let (flow, offset) = (self.peers.flow_mut(*id), log.offset(progress.matched));
            let has_gained = flow.matched.0 > 0 && progress.matched > flow.matched.0;
            let acknowledged = if has_gained { offset.saturating_sub(flow.matched.1) } else { 0 };
            flow.gained_at = has_gained.then_some(self.ticks).or(flow.gained_at);
            flow.matched = (progress.matched, offset);
            flow.share = windows.share(peer.store, acknowledged, progress.matched < log.last());
        }
    }

    /// Whether the log is kept for a follower, since it catches up.
    pub(super) fn is_gaining(&self, id: u64, progress: &Progress) -> bool {
        let (log, patience) = (self.raft.store(), GAINING_TIMEOUTS * self.config.election_ticks as u64);
        let gained_at = self.peers.flow(id).and_then(|flow| flow.gained_at);
        gained_at.is_some_and(|tick| self.ticks < tick + patience)
            && progress.matched >= log.truncated()
            && log.bytes() <= GAINING_WINDOWS * self.config.compact_bytes
    }

    /// Sends an empty append behind those that fill a follower's share. It is rejected if one of them was lost.
    pub(super) fn look_for_lost_appends(&mut self) {
        if !self.leads() || !self.ticks.is_multiple_of(self.config.heartbeat_ticks as u64) {
            return;
        }
        let is_full = |(id, progress): &(&u64, &Progress)| {
            let sent = progress.next_idx - 1;
            let waits = **id != self.raft.id && progress.state == ProgressState::Replicate && sent > progress.matched;
            waits && sent < self.raft.raft_log.last_index() && self.credit(**id, progress, sent).is_none()
        };
        let mut full: Vec<u64> = self.raft.prs().iter().filter(is_full).map(|(id, _)| *id).collect();
        // raft-rs has its followers in a hash map.
        full.sort_unstable();
        for id in full {
            self.raft.send_empty_append(id);
        }
    }
}

//! Byte-based flow control for appends. raft-rs counts messages regardless of their size, and sends a full message with
//! each probe. Here each follower instead gets a share of its store's [send window](SendWindows), in bytes.
//!
//! Invariants:
//! - an append with entries is sent only while less than the follower's share is in flight, so an append of any size
//!   can eventually be sent;
//! - a probe is small, because many probes may go unanswered;
//! - after a large append, further appends also use the bulk channel until all are acknowledged. An append that
//!   overtook the large one would be rejected, and everything would be resent.

use raft::{Progress, ProgressState};

use super::*;
use crate::{
    probe::probe,
    raft::{SEND_WINDOW_MIN, SendWindows, log::entry_bytes},
};

/// The maximum bytes of entries in an append to a follower in the probe state.
const PROBE_BYTES_MAX: Threshold<u64> = threshold!("probe-bytes", 16 << 10);
/// A follower counts as catching up for this many election timeouts after it last acknowledged a new entry.
const CATCH_UP_IDLE_ELECTION_TIMEOUTS: u64 = 3;
/// Log compaction keeps the entries that a follower needs to catch up, until the log reaches this multiple of
/// `compact_bytes`.
const CATCH_UP_LOG_RETENTION_FACTOR: u64 = 16;

/// The leader's flow control state for one follower.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct FollowerFlowControl {
    /// The follower's share of its store's send window, in bytes. Zero until a share has been assigned.
    send_window_share_bytes: u64,
    /// The follower's match index at the last tick, and the log's byte offset at that index.
    last_match_index_and_offset: (u64, u64),
    /// The most recent tick at which the leader saw that the follower's match index had advanced, if any.
    last_progress_tick: Option<u64>,
    /// The index of the last entry that was sent over the bulk channel.
    last_index_on_bulk_channel: u64,
    /// The last tick at which replication to the follower was resumed because it accepted a probe (an append without
    /// entries). Used to resume at most once per tick.
    last_resume_tick: Option<u64>,
}

impl<M: Machine> Group<M> {
    /// Returns how many bytes may be sent after entry `sent` to a follower in the replicate state. Returns `None` if
    /// the follower has used up its share of the send window, which limits the unacknowledged bytes sent to its store.
    fn send_budget_bytes(&self, id: u64, progress: &Progress, sent: u64) -> Option<u64> {
        let share = self.peers.flow_control(id).map(|flow| flow.send_window_share_bytes).filter(|share| *share > 0);
        let log = self.raft.store();
        let share = share.unwrap_or(SEND_WINDOW_MIN.get());
        let in_flight = log.entry_end_byte_offset(sent).saturating_sub(log.entry_end_byte_offset(progress.matched));
        // Limit each message to half of the follower's share of the send window, so that one message can be in transit
        // while the previous one is being acknowledged.
        (in_flight == 0 || in_flight < share).then(|| (share - in_flight).min(share / 2))
    }

    /// Returns how many bytes of log entries to read from disk for the followers whose next entry has the index `from`.
    /// Returns `None` if flow control allows sending nothing more to any of them.
    pub(super) fn log_fetch_budget_bytes(&self, from: u64) -> Option<u64> {
        planted!(SendAllAppends, return Some(u64::MAX));
        let budget = |(id, progress): (&u64, &Progress)| match progress.state {
            ProgressState::Replicate => self.send_budget_bytes(*id, progress, from - 1),
            _ => Some(0),
        };
        let waiting = self.raft.prs().iter().filter(|(_, progress)| progress.next_idx == from);
        // If no follower needs the entry at `from` any longer, return `Some(0)`, since `None` would mean that flow
        // control blocks the read. Completing the read lets raft-rs make a new request for the entries that the
        // followers need now.
        waiting.map(budget).max().unwrap_or(Some(0))
    }

    /// Applies flow control to an outgoing append, and may strip its entries. Returns `None` if the append must be
    /// withheld, and otherwise whether it uses the bulk channel.
    pub(super) fn throttle_append(&mut self, append: &mut Message) -> Option<bool> {
        planted!(SendAllAppends, return Some(append.compute_size() as usize > BULK_MESSAGE_THRESHOLD_BYTES.get()));
        let is_current = self.is_leader() && append.term == self.raft.term;
        let Some(progress) = self.raft.prs().get(append.to).filter(|_| is_current) else { return Some(false) };
        let bytes = append.entries.iter().map(entry_bytes).sum::<u64>();
        let matched = progress.matched;
        if progress.state != ProgressState::Replicate {
            if bytes > PROBE_BYTES_MAX.get() {
                probe!(Raft, "a probe leaves without its long entries");
                append.entries.clear();
            }
            self.peers.flow_control_mut(append.to).last_index_on_bulk_channel = 0;
            return Some(false);
        }
        if append.index >= progress.next_idx {
            // Drop this append. An earlier append to the same follower was held back, so the follower would reject this
            // one for leaving a gap in its log.
            return None;
        }
        if bytes > 0 && append.index > matched && self.send_budget_bytes(append.to, progress, append.index).is_none() {
            probe!(Raft, "an append waits for the window of its follower");
            self.raft.rewind_append(append.to, append.index);
            return None;
        }
        let last = append.index + append.entries.len() as u64;
        // Catch-up traffic uses the bulk channel, so that it does not delay the heartbeats of other shards.
        let is_long = bytes > BULK_MESSAGE_THRESHOLD_BYTES.get() as u64
            || bytes > PROBE_BYTES_MAX.get() && last <= self.apply_state.applied;
        let is_bulk =
            is_long || self.peers.flow_control(append.to).is_some_and(|flow| flow.last_index_on_bulk_channel > matched);
        if is_bulk {
            let flow = self.peers.flow_control_mut(append.to);
            flow.last_index_on_bulk_channel = flow.last_index_on_bulk_channel.max(last);
        }
        Some(is_bulk)
    }

    /// Switches a follower from the probe state back to normal replication, after it has accepted an append without
    /// entries at `index`. raft-rs would not do so itself, since it leaves the probe state only when a new entry is
    /// acknowledged.
    pub(super) fn resume_replication_after_probe(&mut self, id: u64, index: u64) {
        if !self.raft.is_probing_at_matched_index(id, index) {
            return;
        }
        // Resume at most once per tick. Otherwise a follower that drops its entries would be sent them in a tight loop.
        if self.peers.flow_control_mut(id).last_resume_tick.replace(self.ticks) != Some(self.ticks) {
            self.raft.switch_to_replicate_state(id, index);
        }
    }

    /// Reports each follower's replication progress to `windows`, which limits the bytes in flight to each store. Then
    /// updates each follower's share of that limit. Call this after each tick.
    pub(crate) fn update_send_window_shares(&mut self, windows: &mut SendWindows) {
        let Some(machine) = self.machine.as_ref().filter(|_| self.is_leader() && !self.is_quiesced()) else { return };
        let raft = &self.raft;
        let log = self.raft.store();
        for (id, progress) in raft.prs().iter().filter(|(id, _)| **id != raft.id) {
            let Some(peer) = machine.peer(ReplicaId(*id)) else { continue };
            let flow = self.peers.flow_control_mut(*id);
            let offset = log.entry_end_byte_offset(progress.matched);
            let has_progressed =
                flow.last_match_index_and_offset.0 > 0 && progress.matched > flow.last_match_index_and_offset.0;
            let acknowledged =
                if has_progressed { offset.saturating_sub(flow.last_match_index_and_offset.1) } else { 0 };
            flow.last_progress_tick = has_progressed.then_some(self.ticks).or(flow.last_progress_tick);
            flow.last_match_index_and_offset = (progress.matched, offset);
            flow.send_window_share_bytes =
                windows.allot_follower_send_window(peer.store, acknowledged, progress.matched < log.last_entry_index());
        }
    }

    /// Returns whether a follower is catching up fast enough that the log should be retained for it.
    pub(super) fn is_catching_up(&self, id: u64, progress: &Progress) -> bool {
        let log = self.raft.store();
        let timeout_ticks = CATCH_UP_IDLE_ELECTION_TIMEOUTS * self.config.election_ticks as u64;
        let last_progress_tick = self.peers.flow_control(id).and_then(|flow| flow.last_progress_tick);
        last_progress_tick.is_some_and(|tick| self.ticks < tick + timeout_ticks)
            && progress.matched >= log.truncated_index()
            && log.bytes() <= CATCH_UP_LOG_RETENTION_FACTOR * self.config.compact_bytes
    }

    /// Sends an empty append to each follower for which flow control allows no more entries in flight. The follower
    /// rejects it if an earlier append was lost, which triggers a resend.
    pub(super) fn probe_for_lost_appends(&mut self) {
        if !self.is_leader() || !self.ticks.is_multiple_of(self.config.heartbeat_ticks as u64) {
            return;
        }
        let is_full = |(id, progress): &(&u64, &Progress)| {
            let sent = progress.next_idx - 1;
            let waits = **id != self.raft.id && progress.state == ProgressState::Replicate && sent > progress.matched;
            waits && sent < self.raft.raft_log.last_index() && self.send_budget_bytes(**id, progress, sent).is_none()
        };
        let mut full: Vec<u64> = self.raft.prs().iter().filter(is_full).map(|(id, _)| *id).collect();
        // Sort the follower ids for determinism, because raft-rs keeps its followers in a hash map.
        full.sort_unstable();
        for id in full {
            self.raft.send_empty_append(id);
        }
    }
}

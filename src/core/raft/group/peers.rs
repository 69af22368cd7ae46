//! Per-peer state beyond the `Progress` of raft-rs. Almost all of it is used only by a leader.
//!
//! | field | on a role or term change | on the peer's removal |
//! |---|---|---|
//! | `flow_control`, `heartbeat_round_trip` | cleared | cleared |
//! | `last_message_tick`, `contact_resumed_tick`, `retain_log_until_tick` | | cleared |
//! | `is_unreachable`, `was_absent_when_quiesced`, `snapshot_idle_ticks` | | |
//!
//! The last three fields are cleared by their own events: the peer's next message, the next quiescence, and the end of
//! the snapshot transfer.

use std::{collections::BTreeSet, time::Duration};

use super::flow::FollowerFlowControl;

#[derive(Clone, Copy, Default, PartialEq)]
struct PeerState {
    /// The tick at which the peer's last message arrived.
    last_message_tick: Option<u64>,
    /// The tick at which the peer was first heard from again after being silent.
    contact_resumed_tick: Option<u64>,
    /// Whether the peer's store was reported unreachable since its last message.
    is_unreachable: bool,
    /// Whether the peer's store had stopped responding when the group quiesced. If so, the peer keeps counting as
    /// silent during quiescence.
    was_absent_when_quiesced: bool,
    /// The time that the peer took to respond to its last heartbeat round.
    heartbeat_round_trip: Option<Duration>,
    flow_control: FollowerFlowControl,
    /// While the peer is receiving a snapshot: the ticks since the transfer last made progress.
    snapshot_idle_ticks: Option<usize>,
    /// If the peer is receiving a snapshot or did so recently: the tick until which the log retains the entries after
    /// that snapshot.
    retain_log_until_tick: Option<u64>,
}

/// The state of each peer, sorted by replica id. A vector is used instead of a tree because a group has few peers and a
/// store has many groups.
#[derive(Default)]
pub(super) struct Peers(Vec<(u64, PeerState)>);

impl Peers {
    #[inline]
    fn get(&self, id: u64) -> Option<&PeerState> {
        self.0.iter().find(|(own, _)| *own == id).map(|(_, peer)| peer)
    }

    #[inline]
    fn get_mut(&mut self, id: u64) -> Option<&mut PeerState> {
        self.0.iter_mut().find(|(own, _)| *own == id).map(|(_, peer)| peer)
    }

    #[inline]
    fn get_or_insert(&mut self, id: u64) -> &mut PeerState {
        let index = self.0.iter().position(|(own, _)| *own >= id).unwrap_or(self.0.len());
        if self.0.get(index).is_none_or(|(own, _)| *own != id) {
            self.0.insert(index, (id, PeerState::default()));
        }
        &mut self.0[index].1
    }

    fn all(&mut self) -> impl Iterator<Item = &mut PeerState> {
        self.0.iter_mut().map(|(_, peer)| peer)
    }

    /// Resets each peer's measured heartbeat round-trip time and its flow control state, after this replica's raft role
    /// or term has changed.
    pub fn on_role_change(&mut self) {
        for peer in self.all() {
            (peer.heartbeat_round_trip, peer.flow_control) = (None, FollowerFlowControl::default());
        }
    }

    /// Updates the peers after a membership change at tick `now`. New members count as just heard from.
    pub fn on_membership_change(&mut self, members: &BTreeSet<u64>, now: u64) {
        for (_, removed) in self.0.iter_mut().filter(|(id, _)| !members.contains(id)) {
            let PeerState { is_unreachable, was_absent_when_quiesced, snapshot_idle_ticks, .. } = *removed;
            *removed =
                PeerState { is_unreachable, was_absent_when_quiesced, snapshot_idle_ticks, ..PeerState::default() };
        }
        self.0.retain(|(_, peer)| *peer != PeerState::default());
        for id in members {
            self.get_or_insert(*id).last_message_tick.get_or_insert(now);
        }
    }
}

/// Methods that track whether each peer is responding.
impl Peers {
    /// Records a message from member `id` at tick `now`.
    #[inline]
    pub fn record_message(&mut self, id: u64, now: u64, was_silent: bool) {
        let peer = self.get_or_insert(id);
        peer.last_message_tick = Some(now);
        if was_silent {
            peer.contact_resumed_tick = Some(now);
        }
    }

    #[inline]
    pub fn last_message_tick(&self, id: u64) -> Option<u64> {
        self.get(id)?.last_message_tick
    }

    pub fn contact_resumed_tick(&self, id: u64) -> Option<u64> {
        self.get(id)?.contact_resumed_tick
    }

    pub fn mark_unreachable(&mut self, id: u64) {
        self.get_or_insert(id).is_unreachable = true;
    }

    /// Marks `id` as reachable, and returns whether it was marked unreachable before.
    #[inline]
    pub fn mark_reachable(&mut self, id: u64) -> bool {
        self.get_mut(id).is_some_and(|peer| std::mem::take(&mut peer.is_unreachable))
    }

    pub fn is_unreachable(&self, id: u64) -> bool {
        self.get(id).is_some_and(|peer| peer.is_unreachable)
    }

    /// Records the replicas whose stores have stopped responding (`absent`) at the moment when the group quiesces.
    pub fn quiesce(&mut self, absent: &BTreeSet<u64>) {
        for peer in self.all() {
            peer.was_absent_when_quiesced = false;
        }
        for id in absent {
            self.get_or_insert(*id).was_absent_when_quiesced = true;
        }
    }

    pub fn was_absent_when_quiesced(&self, id: u64) -> bool {
        self.get(id).is_some_and(|peer| peer.was_absent_when_quiesced)
    }

    /// Marks the peers as heard from at tick `now`, when the group wakes, because they had no reason to send anything
    /// while it was quiesced. Skips peers whose stores were already unresponsive when the group quiesced.
    pub fn reset_last_message_ticks(&mut self, now: u64) {
        for peer in self.all().filter(|peer| !peer.was_absent_when_quiesced && peer.last_message_tick.is_some()) {
            peer.last_message_tick = Some(now);
        }
    }

    pub fn heartbeat_round_trip(&self, id: u64) -> Option<Duration> {
        self.get(id)?.heartbeat_round_trip
    }

    pub fn set_heartbeat_round_trip(&mut self, id: u64, round_trip: Duration) {
        self.get_or_insert(id).heartbeat_round_trip = Some(round_trip);
    }

    pub fn clear_heartbeat_round_trips(&mut self) {
        for peer in self.all() {
            peer.heartbeat_round_trip = None;
        }
    }
}

/// The methods that track flow control and snapshot transfers for each follower.
impl Peers {
    #[inline]
    pub fn flow_control(&self, id: u64) -> Option<&FollowerFlowControl> {
        self.get(id).map(|peer| &peer.flow_control)
    }

    pub fn flow_control_mut(&mut self, id: u64) -> &mut FollowerFlowControl {
        &mut self.get_or_insert(id).flow_control
    }

    pub fn begin_snapshot(&mut self, id: u64) {
        self.get_or_insert(id).snapshot_idle_ticks = Some(0);
    }

    /// Records progress of the snapshot transfer to `id`.
    pub fn record_snapshot_progress(&mut self, id: u64) {
        if let Some(PeerState { snapshot_idle_ticks: Some(ticks), .. }) = self.get_mut(id) {
            *ticks = 0;
        }
    }

    pub fn end_snapshot(&mut self, id: u64) {
        if let Some(peer) = self.get_mut(id) {
            peer.snapshot_idle_ticks = None;
        }
    }

    /// Advances the idle timer of each snapshot transfer. Returns the receivers whose transfer has been idle for more
    /// than `timeout` ticks.
    pub fn tick_snapshot_timeouts(&mut self, timeout: usize) -> Vec<u64> {
        let mut late = Vec::new();
        for (id, peer) in &mut self.0 {
            if let Some(ticks) = &mut peer.snapshot_idle_ticks {
                *ticks += 1;
                if *ticks > timeout {
                    late.push(*id);
                }
            }
        }
        late
    }

    pub fn clear_snapshot_timers(&mut self) {
        for peer in self.all() {
            peer.snapshot_idle_ticks = None;
        }
    }

    pub fn retain_log_until(&mut self, id: u64, tick: u64) {
        self.get_or_insert(id).retain_log_until_tick = Some(tick);
    }

    pub fn is_log_retained_for(&self, id: u64, now: u64) -> bool {
        self.get(id).and_then(|peer| peer.retain_log_until_tick).is_some_and(|until| now < until)
    }

    pub fn stop_retaining_log(&mut self) {
        for peer in self.all() {
            peer.retain_log_until_tick = None;
        }
    }
}

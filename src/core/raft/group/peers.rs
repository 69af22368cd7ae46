//! What a replica knows of the others, beyond raft-rs's `Progress`. Nearly all of it is for a leader.
//!
//! | field | a change of role or term | the peer's removal |
//! |---|---|---|
//! | `flow`, `round` | clears it | clears it |
//! | `heard_at`, `returned_at`, `recovering_until` | | clears it |
//! | `is_unreachable`, `is_absent`, `snapshot_idle_ticks` | | |
//!
//! The last three end by their own events: a message, the next quiet time, and the end of the snapshot.

use std::{collections::BTreeSet, time::Duration};

use super::flow::Flow;

#[derive(Clone, Copy, Default, PartialEq)]
struct PeerState {
    /// The tick of its last message.
    heard_at: Option<u64>,
    /// The tick at which it was heard again after a silence.
    returned_at: Option<u64>,
    /// Whether its store could not be reached since its last message.
    is_unreachable: bool,
    /// Whether its store was lost when the group went quiet, so that its silence goes on.
    is_absent: bool,
    /// The time that it took to answer the last round of heartbeats.
    round: Option<Duration>,
    flow: Flow,
    /// While it gets a snapshot: the ticks since more of that has arrived.
    snapshot_idle_ticks: Option<usize>,
    /// If it gets a snapshot or got one lately: the tick until which the log keeps the entries after that.
    recovering_until: Option<u64>,
}

/// The states by replica id, ascending. A group has few peers, and a store has many groups, so this is no tree.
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
    fn entry(&mut self, id: u64) -> &mut PeerState {
        let place = self.0.iter().position(|(own, _)| *own >= id).unwrap_or(self.0.len());
        if self.0.get(place).is_none_or(|(own, _)| *own != id) {
            self.0.insert(place, (id, PeerState::default()));
        }
        &mut self.0[place].1
    }

    fn all(&mut self) -> impl Iterator<Item = &mut PeerState> {
        self.0.iter_mut().map(|(_, peer)| peer)
    }

    /// The role or the term has changed.
    pub fn change_role(&mut self) {
        for peer in self.all() {
            (peer.round, peer.flow) = (None, Flow::default());
        }
    }

    /// The membership has changed at the tick `now`. New members start without silence.
    pub fn change_members(&mut self, members: &BTreeSet<u64>, now: u64) {
        for (_, removed) in self.0.iter_mut().filter(|(id, _)| !members.contains(id)) {
            let PeerState { is_unreachable, is_absent, snapshot_idle_ticks, .. } = *removed;
            *removed = PeerState { is_unreachable, is_absent, snapshot_idle_ticks, ..PeerState::default() };
        }
        self.0.retain(|(_, peer)| *peer != PeerState::default());
        for id in members {
            self.entry(*id).heard_at.get_or_insert(now);
        }
    }
}

/// Liveness.
impl Peers {
    /// A member has sent a message at the tick `now`.
    #[inline]
    pub fn hear(&mut self, id: u64, now: u64, was_silent: bool) {
        let peer = self.entry(id);
        peer.heard_at = Some(now);
        if was_silent {
            peer.returned_at = Some(now);
        }
    }

    #[inline]
    pub fn heard_at(&self, id: u64) -> Option<u64> {
        self.get(id)?.heard_at
    }

    pub fn returned_at(&self, id: u64) -> Option<u64> {
        self.get(id)?.returned_at
    }

    pub fn mark_unreachable(&mut self, id: u64) {
        self.entry(id).is_unreachable = true;
    }

    /// Whether it had counted as unreachable.
    #[inline]
    pub fn mark_reachable(&mut self, id: u64) -> bool {
        self.get_mut(id).is_some_and(|peer| std::mem::take(&mut peer.is_unreachable))
    }

    pub fn is_unreachable(&self, id: u64) -> bool {
        self.get(id).is_some_and(|peer| peer.is_unreachable)
    }

    /// The group goes quiet without the replicas in `absent`.
    pub fn go_quiet(&mut self, absent: &BTreeSet<u64>) {
        for peer in self.all() {
            peer.is_absent = false;
        }
        for id in absent {
            self.entry(*id).is_absent = true;
        }
    }

    pub fn is_absent(&self, id: u64) -> bool {
        self.get(id).is_some_and(|peer| peer.is_absent)
    }

    /// The group wakes at the tick `now`. A replica that was there when it went quiet has not been silent since.
    pub fn wake(&mut self, now: u64) {
        for peer in self.all().filter(|peer| !peer.is_absent && peer.heard_at.is_some()) {
            peer.heard_at = Some(now);
        }
    }

    pub fn round(&self, id: u64) -> Option<Duration> {
        self.get(id)?.round
    }

    pub fn set_round(&mut self, id: u64, took: Duration) {
        self.entry(id).round = Some(took);
    }

    pub fn forget_rounds(&mut self) {
        for peer in self.all() {
            peer.round = None;
        }
    }
}

/// Appends and snapshots.
impl Peers {
    #[inline]
    pub fn flow(&self, id: u64) -> Option<&Flow> {
        self.get(id).map(|peer| &peer.flow)
    }

    pub fn flow_mut(&mut self, id: u64) -> &mut Flow {
        &mut self.entry(id).flow
    }

    pub fn begin_snapshot(&mut self, id: u64) {
        self.entry(id).snapshot_idle_ticks = Some(0);
    }

    /// More of its snapshot has arrived.
    pub fn advance_snapshot(&mut self, id: u64) {
        if let Some(PeerState { snapshot_idle_ticks: Some(ticks), .. }) = self.get_mut(id) {
            *ticks = 0;
        }
    }

    pub fn end_snapshot(&mut self, id: u64) {
        if let Some(peer) = self.get_mut(id) {
            peer.snapshot_idle_ticks = None;
        }
    }

    /// Counts a tick for each snapshot. Gives the receivers of those that have been idle for more than `timeout` ticks.
    pub fn tick_snapshots(&mut self, timeout: usize) -> Vec<u64> {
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

    pub fn forget_snapshots(&mut self) {
        for peer in self.all() {
            peer.snapshot_idle_ticks = None;
        }
    }

    pub fn recover_until(&mut self, id: u64, tick: u64) {
        self.entry(id).recovering_until = Some(tick);
    }

    pub fn is_recovering(&self, id: u64, now: u64) -> bool {
        self.get(id).and_then(|peer| peer.recovering_until).is_some_and(|until| now < until)
    }

    pub fn forget_recoveries(&mut self) {
        for peer in self.all() {
            peer.recovering_until = None;
        }
    }
}

//! One attempt at a consistent snapshot, in which the stores pause their writes and then resume. The outcome determines
//! the length of the next pause.

use std::{collections::BTreeSet, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};

use super::{CutCoordinator, Pieces};
use crate::{
    buggify::buggify,
    env::Env,
    mutex::lock,
    planted,
    probe::probe,
    wire::{CutId, CutReply, CutStep},
};

/// Factor by which a write pause grows after it was too short. It is large because the cooldown after each pause leaves
/// time for few attempts. A successful pause does not shrink below this multiple of the slowest store's response time.
const PAUSE_GROWTH: u32 = 4;

/// What this node has learned about write pauses from its earlier consistent snapshots.
#[derive(Default)]
pub(super) struct Pacing {
    /// The pause length that recent attempts needed.
    pause: Duration,
    /// The addresses of the stores that did not acknowledge the last pause in time.
    silent: Vec<String>,
}

/// Why a store refused to pause its writes.
pub(super) enum Refused {
    Later(String),
    /// All pauses are reserved for shared snapshots; see [`CutReply::UseShared`].
    UseShared,
}

/// The result of a write pause that no store refused. The snapshot may still lack some shards.
pub(super) struct Taken {
    pub pieces: Pieces,
    /// The addresses of the stores that paused in time.
    pub stores: Vec<String>,
    silent: Vec<String>,
    pause: Duration,
    /// The longest wait for a responsive store to acknowledge the pause.
    slowest: Duration,
}

impl Taken {
    /// Returns whether a longer pause might capture more shards. Halfway through its pause, a store responds without
    /// the shards that still have writes in flight. The threshold is 40%, because the store's clock may run slightly
    /// faster than this node's.
    fn is_short(&self) -> bool {
        self.slowest >= self.pause * 4 / 10
    }

    pub fn why_incomplete(&self) -> String {
        if self.is_short() || self.silent.is_empty() {
            "a shard has no leader, or it or its store needs more than limits.cut-pause-max".into()
        } else {
            format!("a shard has no leader, and the stores at {} do not answer", self.silent.join(", "))
        }
    }
}

impl<E: Env> CutCoordinator<E> {
    /// Returns the pause length for a cluster with fast disks. It allows time for the request to reach a leader, and
    /// two round trips for the writes in flight.
    pub(super) fn shortest_pause(&self) -> Duration {
        let leaders: Vec<_> = self.router.known().0.iter().filter_map(|route| Some(route.leader?.store)).collect();
        let round_trips = BTreeSet::from_iter(leaders).into_iter().filter_map(|store| self.router.round_trip(store));
        (self.pause_usual + 4 * round_trips.max().unwrap_or_default()).min(self.pause_max)
    }

    pub(super) fn next_pause(&self) -> Duration {
        let learnt = lock(&self.pacing).pause;
        self.shortest_pause().max(learnt)
    }

    /// Returns the addresses of the stores to include in a snapshot, and those of the unresponsive stores to skip.
    /// Waiting for an unresponsive store would prolong the others' pause, and their much longer cooldown with it.
    pub(super) fn present_and_absent(&self) -> (Vec<String>, Vec<String>) {
        let silent = lock(&self.pacing).silent.clone();
        let is_present = |address: &String| !(silent.contains(address) && self.router.is_unresponsive_at(address));
        self.router.store_addresses().into_iter().partition(is_present)
    }

    /// Pauses writes on the stores, then resumes them and collects their shard views. `pause_step` builds the request
    /// from the pause length.
    pub(super) async fn take(&self, cut: CutId, pause_step: impl Fn(Duration) -> CutStep) -> Result<Taken, Refused> {
        let pause = self.next_pause();
        let (present, mut silent) = self.present_and_absent();
        let step = pause_step(pause);
        let began = self.router.env().now();
        let mut replies = FuturesUnordered::new();
        for address in &present {
            let reply = self.step_store(address, cut, step.clone(), pause * 7 / 10);
            replies.push(async move { (address, reply.await) });
        }
        let (mut stores, mut late) = (Vec::new(), Vec::new());
        let mut slowest = Duration::ZERO;
        while let Some((address, reply)) = replies.next().await {
            let has_paused = reply == Some(CutReply::Paused);
            let refused = match reply {
                Some(CutReply::Later(why)) => Some(Refused::Later(why)),
                Some(CutReply::UseShared) => Some(Refused::UseShared),
                _ => None,
            };
            // Abort without waiting for the other replies. A store that completed its pause would be in its cooldown
            // when the refusing store is ready.
            if let Some(refused) = refused {
                self.send_step(present.clone(), cut, CutStep::End);
                return Err(refused);
            }
            // Ignore the time of an unresponsive store, because a longer pause would not help it.
            if has_paused || !self.router.is_unresponsive_at(address) {
                slowest = self.router.env().now().since(began);
            }
            planted!(CountLatePause, let has_paused = true);
            if has_paused { &mut stores } else { &mut late }.push(address.clone());
        }
        probe!(Cuts, !late.is_empty(), "a store answers the pause of a cut too late");
        silent.extend(late.iter().cloned());
        lock(&self.pacing).silent.clone_from(&silent);
        self.send_step(late, cut, CutStep::End);
        let (pieces, _) = self.gather_pieces(&stores, cut, CutStep::Resume).await;
        buggify!(E, Cuts, "cut-pieces-late", pieces);
        Ok(Taken { pieces, stores, silent, pause, slowest })
    }

    /// Sets the length of the next pause from this attempt's outcome, and returns whether it grew. The pause shrinks
    /// only slowly, because a store that had no write in flight this time may have one next time.
    pub(super) fn adapt_pause(&self, taken: &Taken, is_complete: bool) -> bool {
        let next = if is_complete {
            (taken.slowest * PAUSE_GROWTH).clamp(taken.pause * 7 / 8, taken.pause)
        } else if taken.is_short() {
            (taken.pause * PAUSE_GROWTH).min(self.pause_max)
        } else {
            taken.pause
        };
        probe!(Cuts, next > taken.pause, "the pause of a cut grows");
        lock(&self.pacing).pause = next;
        next > taken.pause
    }
}

//! One try of a cut: the stores pause their writes, and go on. Its outcome sets the length of the next pause.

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

/// A pause that was too short grows by this factor. The stores rest after each pause, so few tries fit. A pause that
/// has worked stays this many times as long as the slowest store has needed.
const PAUSE_GROWTH: u32 = 4;

/// What this node has learnt from its earlier cuts.
#[derive(Default)]
pub(super) struct Pacing {
    /// The length that the last pauses have needed.
    pause: Duration,
    /// The stores that have not answered the last pause.
    silent: Vec<String>,
}

/// The reason why a store has not paused.
pub(super) enum Refused {
    Later(String),
    /// See [`CutReply::UseShared`].
    UseShared,
}

/// The result of a pause that no store has refused. It may lack pieces.
pub(super) struct Taken {
    pub pieces: Pieces,
    /// The stores that have paused in time.
    pub stores: Vec<String>,
    silent: Vec<String>,
    pause: Duration,
    /// The longest wait for a store that lives.
    slowest: Duration,
}

impl Taken {
    /// Whether a longer pause may bring more pieces. After half of its pause a store answers without the shards whose
    /// writes are still under way. Its clock may be a little faster than this one.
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
    /// The pause on quick disks. A leader needs the request, and two round trips for the writes under way.
    pub(super) fn shortest_pause(&self) -> Duration {
        let leaders: Vec<_> = self.router.known().0.iter().filter_map(|route| Some(route.leader?.store)).collect();
        let round_trips = BTreeSet::from_iter(leaders).into_iter().filter_map(|store| self.router.round_trip(store));
        (self.pause_usual + 4 * round_trips.max().unwrap_or_default()).min(self.pause_max)
    }

    pub(super) fn next_pause(&self) -> Duration {
        let learnt = lock(&self.pacing).pause;
        self.shortest_pause().max(learnt)
    }

    /// The stores that a cut asks, and those that it leaves out. The others would pause for as long as a silent store
    /// is awaited, and then rest many times as long.
    pub(super) fn present_and_absent(&self) -> (Vec<String>, Vec<String>) {
        let silent = lock(&self.pacing).silent.clone();
        let is_present = |address: &String| !(silent.contains(address) && self.router.is_unresponsive_at(address));
        self.router.store_addresses().into_iter().partition(is_present)
    }

    /// Pauses the stores with the step that `pause_step` makes of a length, and resumes them.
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
            // No further reply is awaited. A store that finished its pause would rest when this one is ready.
            if let Some(refused) = refused {
                self.send_step(present.clone(), cut, CutStep::End);
                return Err(refused);
            }
            // A longer pause would not bring a store back that answers nothing.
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

    /// Sets the length of the next pause, and says whether it has grown. A pause shrinks only slowly, since a store that
    /// had no write under way this time may have one the next time.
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

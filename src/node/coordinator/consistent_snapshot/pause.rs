//! One attempt at a consistent snapshot, in which the stores pause their writes and then resume. The outcome determines
//! the length of the next pause.

use std::{collections::BTreeSet, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use matrixkv_base::{
    buggify::buggify,
    mutex::lock,
    probe::probe,
    wire::{ConsistentSnapshotId, ConsistentSnapshotReply, ConsistentSnapshotStep},
};

use super::{ConsistentSnapshotCoordinator, ShardViewLocations};

/// Factor by which a consistent snapshot's write pause grows after it was too short. The factor is large because few
/// attempts fit into a request's deadline: after each pause, a store refuses further ones for a while. After a
/// successful snapshot the pause shrinks again, but not below this multiple of the slowest store's response time.
const PAUSE_GROWTH_FACTOR: u32 = 4;

/// How long this node's earlier consistent snapshots needed the stores to pause their writes, and which stores did not
/// respond.
#[derive(Default)]
pub(super) struct WritePauseHistory {
    /// The write pause to request for the next consistent snapshot. It grows after a pause that was too short, and
    /// shrinks slowly after a successful snapshot.
    next_write_pause: Duration,
    /// The addresses of the stores that did not acknowledge the last request to pause their writes in time.
    unresponsive_stores: Vec<String>,
}

/// Why a store refused to pause its writes.
pub(super) enum PauseRefusal {
    RetryLater(String),
    /// The store currently pauses its writes only for shared snapshots, each of which serves many scans. The caller
    /// must copy such a snapshot instead of taking its own; see [`ConsistentSnapshotReply::MustUseSharedSnapshot`].
    MustUseSharedSnapshot,
}

/// The result of an attempt at a consistent snapshot in which no store refused to pause its writes. The snapshot may
/// still lack some shards.
pub(super) struct SnapshotAttemptResult {
    pub shard_views: ShardViewLocations,
    /// The addresses of the stores that paused their writes in time.
    pub paused_store_addresses: Vec<String>,
    unresponsive_stores: Vec<String>,
    write_pause_duration: Duration,
    /// The longest time that a responsive store took to acknowledge the request to pause its writes.
    slowest_response: Duration,
}

impl SnapshotAttemptResult {
    /// Returns whether pausing writes for longer might let the consistent snapshot include more shards. A store waits
    /// for in-flight writes only for the first half of its pause, and then responds without the shards that still have
    /// some. A response that arrives that late therefore suggests that shards are missing. The threshold is 40% instead
    /// of 50%, because the store's clock may run slightly faster than this node's.
    fn was_pause_too_short(&self) -> bool {
        self.slowest_response >= self.write_pause_duration * 4 / 10
    }

    pub fn missing_shards_reason(&self) -> String {
        if self.was_pause_too_short() || self.unresponsive_stores.is_empty() {
            "a shard has no leader, or could not finish its writes within limits.cut-pause-max".into()
        } else {
            format!("a shard has no leader, and the stores at {} do not answer", self.unresponsive_stores.join(", "))
        }
    }
}

impl ConsistentSnapshotCoordinator {
    /// Returns the shortest write pause for a consistent snapshot, which suffices if the disks are fast. It allows time
    /// for the pause request to reach a leader, and two round trips for the writes in flight to commit.
    pub(super) fn shortest_write_pause(&self) -> Duration {
        let leaders: Vec<_> =
            self.router.routes_and_stores().0.iter().filter_map(|route| Some(route.leader?.store)).collect();
        let round_trips =
            BTreeSet::from_iter(leaders).into_iter().filter_map(|store| self.router.median_round_trip(store));
        (self.base_write_pause + 4 * round_trips.max().unwrap_or_default()).min(self.write_pause_max)
    }

    pub(super) fn next_write_pause_duration(&self) -> Duration {
        let learned = lock(&self.write_pause_history).next_write_pause;
        self.shortest_write_pause().max(learned)
    }

    /// Returns the addresses of the stores to include in a snapshot, and those of the unresponsive stores to skip.
    /// Waiting for an unresponsive store would prolong the other stores' write pause. It would also delay the next
    /// snapshot, because the longer a store has paused, the longer it refuses to pause again.
    pub(super) fn stores_to_pause_and_skip(&self) -> (Vec<String>, Vec<String>) {
        let unresponsive = lock(&self.write_pause_history).unresponsive_stores.clone();
        let is_responsive =
            |address: &String| !(unresponsive.contains(address) && self.router.is_address_unresponsive(address));
        self.router.store_addresses().into_iter().partition(is_responsive)
    }

    /// Pauses writes on the stores, then resumes them and collects which shards each store has captured for the
    /// snapshot. `pause_step` builds the request from the pause length.
    pub(super) async fn snapshot_during_write_pause(
        &self,
        snapshot: ConsistentSnapshotId,
        pause_step: impl Fn(Duration) -> ConsistentSnapshotStep,
    ) -> Result<SnapshotAttemptResult, PauseRefusal> {
        let pause = self.next_write_pause_duration();
        let (responsive, mut unresponsive_stores) = self.stores_to_pause_and_skip();
        let step = pause_step(pause);
        let started_at = self.router.env().now();
        let mut replies = FuturesUnordered::new();
        for address in &responsive {
            let reply = self.call_store(address, snapshot, step.clone(), pause * 7 / 10);
            replies.push(async move { (address, reply.await) });
        }
        let mut paused_store_addresses = Vec::new();
        let mut late = Vec::new();
        let mut slowest_response = Duration::ZERO;
        while let Some((address, reply)) = replies.next().await {
            let has_paused = reply == Some(ConsistentSnapshotReply::WritesPaused);
            let refusal = match reply {
                Some(ConsistentSnapshotReply::RetryLater(reason)) => Some(PauseRefusal::RetryLater(reason)),
                Some(ConsistentSnapshotReply::MustUseSharedSnapshot) => Some(PauseRefusal::MustUseSharedSnapshot),
                _ => None,
            };
            // Release the snapshot at once, without waiting for the other replies, so that the other stores do not
            // complete their write pauses. A store that completes one refuses the next for a while, which would fail
            // our retry even after the store that refused here has become ready.
            if let Some(refusal) = refusal {
                self.send_in_background(responsive.clone(), snapshot, ConsistentSnapshotStep::Release);
                return Err(refusal);
            }
            // Track the slowest response, because the next write pause is sized to allow for it. Ignore a store that
            // failed to pause and is known to be unresponsive, because a longer pause would not help it.
            if has_paused || !self.router.is_address_unresponsive(address) {
                slowest_response = self.router.env().now().since(started_at);
            }
            if has_paused { &mut paused_store_addresses } else { &mut late }.push(address.clone());
        }
        probe!(ConsistentSnapshots, !late.is_empty(), "a store answers the pause of a cut too late");
        unresponsive_stores.extend(late.iter().cloned());
        lock(&self.write_pause_history).unresponsive_stores.clone_from(&unresponsive_stores);
        self.send_in_background(late, snapshot, ConsistentSnapshotStep::Release);
        let (shard_views, _) =
            self.gather_shard_views(&paused_store_addresses, snapshot, ConsistentSnapshotStep::ResumeWrites).await;
        buggify!(ConsistentSnapshots, "cut-pieces-late", shard_views);
        Ok(SnapshotAttemptResult {
            shard_views,
            paused_store_addresses,
            unresponsive_stores,
            write_pause_duration: pause,
            slowest_response,
        })
    }

    /// Sets the length of the next snapshot's write pause from this attempt's outcome, and returns whether it grew. The
    /// pause shrinks only slowly, because a store that had no write in flight this time may have one next time.
    pub(super) fn adjust_write_pause_duration(&self, attempt: &SnapshotAttemptResult, is_complete: bool) -> bool {
        let next = if is_complete {
            (attempt.slowest_response * PAUSE_GROWTH_FACTOR)
                .clamp(attempt.write_pause_duration * 7 / 8, attempt.write_pause_duration)
        } else if attempt.was_pause_too_short() {
            (attempt.write_pause_duration * PAUSE_GROWTH_FACTOR).min(self.write_pause_max)
        } else {
            attempt.write_pause_duration
        };
        probe!(ConsistentSnapshots, next > attempt.write_pause_duration, "the pause of a cut grows");
        lock(&self.write_pause_history).next_write_pause = next;
        next > attempt.write_pause_duration
    }
}

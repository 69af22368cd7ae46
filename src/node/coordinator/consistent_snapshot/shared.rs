//! Consistent snapshots that scans share. Each snapshot pauses the stores' writes, and a store then refuses further
//! pauses for a *cooldown*, so one snapshot per scan would serve only a few scans.
//!
//! The *host* is the responsive node with the lowest address. As soon as the cooldowns end, it takes one snapshot for
//! all waiting scans, and releases it when all of them have finished. If nodes disagree about the host, they merely
//! compete for pauses. Before cluster version 18, each node hosts its own scans and takes ordinary consistent
//! snapshots.
//!
//! Invariant: a scan gets a snapshot whose pause began after its request reached the host. An earlier one could lack
//! acknowledged writes (simulator check `Transactions`).

use std::{collections::VecDeque, time::Duration};

use matrixkv_base::{
    mutex::lock,
    probe::probe,
    types::{ClusterVersion, Instant, KeyRange},
    wire::{ConsistentSnapshotId, ConsistentSnapshotReply, ConsistentSnapshotStep, Request, Response, SharedSnapshot},
};
use matrixkv_env::{Backoff, within};
use tokio::sync::oneshot;

use super::{
    ConsistentSnapshotCoordinator, PauseRefusal, RETRY_DELAY_MAX, RETRY_DELAY_MIN, STORE_RESPONSE_TIMEOUT,
    ShardViewLocations,
};
use crate::error::{Error, unavailable};

/// Maximum number of scans that can wait at one node for the next consistent snapshot, which they will all share.
const WAITING_SCANS_MAX: usize = 1 << 16;
/// Maximum number of shared snapshots that a node tracks. For each, it counts the scans that still read it, so that it
/// can tell the stores to free the snapshot after the last one. Past this limit, the node forgets the oldest snapshot.
/// That snapshot stays readable, and the stores free it themselves once it has been idle for too long.
const TRACKED_SNAPSHOTS_MAX: usize = 64;
/// The minimum interval between the starts of two consistent snapshots, as a multiple of the time for which each pauses
/// writes. With a ratio of 10, a store that has paused writes refuses further pauses for nine times the length of that
/// pause.
const SNAPSHOT_INTERVAL_TO_PAUSE_RATIO: u32 = 10;
/// Retry delay after a store refuses to pause its writes for a consistent snapshot although it had reported being
/// ready, as happens when two nodes take snapshots at the same time.
const WRITE_PAUSE_RETRY_DELAY: Duration = Duration::from_millis(5);

/// A scan that is waiting for the next consistent snapshot, which it will share with the other waiting scans.
struct ScanAwaitingSnapshot {
    needed_range: KeyRange,
    reply: oneshot::Sender<Result<SharedSnapshot, Error>>,
}

/// A shared snapshot that is in use, with its reader count.
struct TrackedSnapshot {
    id: ConsistentSnapshotId,
    readers: usize,
    store_addresses: Vec<String>,
}

/// The state of a node that takes (hosts) shared consistent snapshots for the scans of all nodes.
#[derive(Default)]
pub(super) struct SnapshotSharingState {
    waiting: Vec<ScanAwaitingSnapshot>,
    /// Whether the task that takes snapshots for the waiting scans is running.
    is_snapshot_task_running: bool,
    /// The shared snapshots that are in use, oldest first.
    snapshots_in_use: VecDeque<TrackedSnapshot>,
}

/// One reader's handle to a shared consistent snapshot, released on drop.
pub(crate) struct SharedSnapshotHandle {
    coordinator: ConsistentSnapshotCoordinator,
    /// The address of the node that took the snapshot and counts its readers, or `None` for this node.
    host_address: Option<String>,
    pub id: ConsistentSnapshotId,
}

impl Drop for SharedSnapshotHandle {
    fn drop(&mut self) {
        lock(&self.coordinator.cache).remove_reader(self.id);
        let Some(host) = self.host_address.take() else {
            return self.coordinator.release_shared_snapshot(self.id);
        };
        let router = self.coordinator.router.clone();
        let request = Request::ReleaseSharedSnapshot(self.id);
        let release = async move { drop(router.call_while_responsive(&host, request, STORE_RESPONSE_TIMEOUT).await) };
        self.coordinator.router.env().spawn("release a shared cut", release);
    }
}

impl ConsistentSnapshotCoordinator {
    /// Waits for a consistent snapshot that covers `needed_range`, is taken after this call begins, and may be shared
    /// with other scans. Failed attempts are not retried after `deadline`. An attempt may itself run past the deadline,
    /// while it waits until the stores allow their writes to be paused again. Otherwise scans would fail in a healthy
    /// cluster with slow disks.
    pub async fn acquire_shared(
        &self,
        needed_range: &KeyRange,
        deadline: Instant,
    ) -> Result<SharedSnapshotHandle, Error> {
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let mut host = self.choose_snapshot_host();
        loop {
            let reason = match self
                .request_snapshot_from_chosen_host(
                    host.clone(),
                    needed_range,
                    deadline + self.longest_snapshot_interval(),
                )
                .await
            {
                Ok(handle) => return Ok(handle),
                Err(reason) => reason,
            };
            self.back_off(&mut backoff, deadline, &reason).await?;
            // Alternate between asking the node that takes the cluster's shared snapshots and taking one on this node.
            // The other node may be down, or cut off from a store that this node can reach.
            host = if host.is_some() { None } else { self.choose_snapshot_host() };
        }
    }

    fn longest_snapshot_interval(&self) -> Duration {
        self.write_pause_max * SNAPSHOT_INTERVAL_TO_PAUSE_RATIO
    }

    /// Returns the address of the node that should take the snapshots that all scans share, or `None` for this node.
    fn choose_snapshot_host(&self) -> Option<String> {
        if !self.router.supports_version(ClusterVersion::RELEASE_0_2_0) {
            return None;
        }
        let store = self.router.own_store_id();
        let own_address = self.router.address_book().stores.get(&store).map(|info| info.client_address.clone());
        let first = self.router.store_addresses().into_iter().find(|other| !self.router.is_address_unresponsive(other));
        first.filter(|first| Some(first) != own_address.as_ref())
    }

    async fn request_snapshot_from_chosen_host(
        &self,
        host: Option<String>,
        needed_range: &KeyRange,
        deadline: Instant,
    ) -> Result<SharedSnapshotHandle, Error> {
        let (sender, receiver) = oneshot::channel();
        let coordinator = self.clone();
        let needed_range = needed_range.clone();
        // Request the snapshot in a separate task, which keeps running if the caller is cancelled. The task then still
        // creates the snapshot's handle and drops it, which releases the snapshot.
        self.router.env().spawn("ask for a shared cut", async move {
            let shared = match &host {
                Some(address) => coordinator.request_shared_snapshot_from(address, needed_range).await,
                None => coordinator.await_next_local_shared_snapshot(needed_range).await,
            };
            let _ = sender.send(shared.map(|SharedSnapshot { id, shard_views }| {
                lock(&coordinator.cache).add_reader(id, shard_views, coordinator.router.env().now());
                SharedSnapshotHandle { coordinator, host_address: host, id }
            }));
        });
        let timeout = deadline.since(self.router.env().now());
        within(self.router.env(), timeout, receiver)
            .await
            .and_then(Result::ok)
            .unwrap_or_else(|| Err(snapshot_cooldown_error()))
    }

    async fn request_shared_snapshot_from(
        &self,
        address: &str,
        needed_range: KeyRange,
    ) -> Result<SharedSnapshot, Error> {
        let timeout = self.router.request_deadline() + self.longest_snapshot_interval() + STORE_RESPONSE_TIMEOUT;
        match self.router.call_while_responsive(address, Request::AcquireSharedSnapshot(needed_range), timeout).await {
            Ok(Response::SharedSnapshot(shared)) => shared.map_err(unavailable),
            _ => {
                Err(unavailable(format!("the node at {address}, which takes the snapshots for scans, does not answer")))
            }
        }
    }

    /// Creates a consistent snapshot owned by `user`, by copying the next snapshot that is taken for scans to share.
    /// Taking a snapshot pauses writes, whereas copying one does not.
    pub(super) async fn copy_next_shared_snapshot(
        &self,
        needed_range: &KeyRange,
        user: &str,
        is_admin: bool,
        deadline: Instant,
    ) -> Result<ConsistentSnapshotId, Error> {
        let handle =
            self.request_snapshot_from_chosen_host(self.choose_snapshot_host(), needed_range, deadline).await?;
        let snapshot = ConsistentSnapshotId::new(self.router.rng().nonzero_id(), user);
        let (stores, _) = self.stores_to_pause_and_skip();
        let step = ConsistentSnapshotStep::CopySharedSnapshot { shared: handle.id, is_admin };
        let replies = self
            .call_stores(&stores, snapshot, step, self.router.rpc().add_round_trip_margin(STORE_RESPONSE_TIMEOUT))
            .await;
        let refusal = replies.iter().flatten().find_map(|reply| match reply {
            ConsistentSnapshotReply::RetryLater(reason) => Some(reason.clone()),
            _ => None,
        });
        let shard_views = ShardViewLocations::new(&stores, replies);
        if refusal.is_none() && shard_views.covers(needed_range) {
            lock(&self.cache).insert(snapshot, shard_views, self.router.env().now());
            return Ok(snapshot);
        }
        self.send_in_background(stores, snapshot, ConsistentSnapshotStep::Release);
        Err(unavailable(refusal.as_deref().unwrap_or("a store has lost its part of the snapshot, or does not answer")))
    }

    /// Waits for this node to take its next consistent snapshot, which all waiting scans share. Each caller must call
    /// [`Self::release_shared_snapshot`] when it has finished reading.
    pub async fn await_next_local_shared_snapshot(&self, needed_range: KeyRange) -> Result<SharedSnapshot, Error> {
        let (reply, receiver) = oneshot::channel();
        let was_running = {
            let mut state = lock(&self.snapshot_sharing_state);
            if state.waiting.len() >= WAITING_SCANS_MAX {
                return Err(unavailable(format!("{WAITING_SCANS_MAX} scans are already waiting for a snapshot")));
            }
            state.waiting.push(ScanAwaitingSnapshot { needed_range, reply });
            std::mem::replace(&mut state.is_snapshot_task_running, true)
        };
        if !was_running {
            self.router.env().spawn("take shared cuts", self.clone().serve_waiting_scans());
        }
        let shared =
            within(self.router.env(), self.router.request_deadline() + self.longest_snapshot_interval(), receiver)
                .await;
        shared.and_then(Result::ok).unwrap_or_else(|| Err(snapshot_cooldown_error()))
    }

    /// Releases one reader's reference to a shared snapshot. After the last one, the stores free the snapshot.
    pub fn release_shared_snapshot(&self, id: ConsistentSnapshotId) {
        let mut state = lock(&self.snapshot_sharing_state);
        let Some(index) = state.snapshots_in_use.iter().position(|snapshot| snapshot.id == id) else { return };
        state.snapshots_in_use[index].readers -= 1;
        if state.snapshots_in_use[index].readers == 0
            && let Some(TrackedSnapshot { store_addresses, .. }) = state.snapshots_in_use.remove(index)
        {
            drop(state);
            self.send_in_background(store_addresses, id, ConsistentSnapshotStep::Release);
        }
    }

    /// Takes one consistent snapshot after another, each shared by the scans that are waiting for one, until no scan is
    /// waiting any longer.
    async fn serve_waiting_scans(self) {
        while self.prune_and_check_waiting_scans() {
            let id = ConsistentSnapshotId::new(self.router.rng().nonzero_id(), "");
            let is_announced = self.router.supports_version(ClusterVersion::RELEASE_0_2_0);
            let cooldown = if is_announced { self.announce_snapshot_to_stores(id).await } else { Duration::ZERO };
            if cooldown.is_zero() {
                self.take_snapshot_for_waiting_scans(id, is_announced).await;
            } else {
                self.router.env().sleep(cooldown).await;
            }
        }
    }

    /// Drops the cancelled scans, and returns whether any scan is still waiting. If not, records that the task that
    /// takes snapshots for them has stopped.
    fn prune_and_check_waiting_scans(&self) -> bool {
        let mut state = lock(&self.snapshot_sharing_state);
        state.waiting.retain(|waiter| !waiter.reply.is_closed());
        state.is_snapshot_task_running = !state.waiting.is_empty();
        state.is_snapshot_task_running
    }

    /// Announces the consistent snapshot `id`, which several scans will share, to the stores, and returns the time
    /// until all of them are ready to pause writes for it. A store refuses to pause during the cooldown after its
    /// previous pause, in which case all others would have paused for nothing.
    async fn announce_snapshot_to_stores(&self, id: ConsistentSnapshotId) -> Duration {
        let (stores, _) = self.stores_to_pause_and_skip();
        let replies = self
            .call_stores(&stores, id, ConsistentSnapshotStep::AnnounceSharedSnapshot, self.next_write_pause_duration())
            .await;
        let cooldowns = replies.into_iter().filter_map(|reply| match reply {
            Some(ConsistentSnapshotReply::RetryAfter(cooldown)) => Some(cooldown),
            _ => None,
        });
        cooldowns.max().unwrap_or_default()
    }

    /// Makes one attempt to take a consistent snapshot for the scans that are currently waiting for one. A scan that
    /// this attempt does not serve keeps waiting if the next attempt is likely to succeed.
    async fn take_snapshot_for_waiting_scans(&self, id: ConsistentSnapshotId, is_announced: bool) {
        let waiters = std::mem::take(&mut lock(&self.snapshot_sharing_state).waiting);
        let step = |length| {
            if is_announced {
                ConsistentSnapshotStep::PauseForSharedSnapshot(length)
            } else {
                ConsistentSnapshotStep::PauseWrites(length, false)
            }
        };
        let attempt = match self.snapshot_during_write_pause(id, step).await {
            Ok(attempt) => attempt,
            Err(PauseRefusal::RetryLater(reason)) if !is_announced => return fail_waiters(waiters, &reason),
            Err(_) => {
                lock(&self.snapshot_sharing_state).waiting.extend(waiters);
                let wait = self.router.rng().jitter(WRITE_PAUSE_RETRY_DELAY);
                return self.router.env().sleep(wait).await;
            }
        };
        let (served, unserved): (Vec<_>, Vec<_>) =
            waiters.into_iter().partition(|waiter| attempt.shard_views.covers(&waiter.needed_range));
        probe!(ConsistentSnapshots, served.len() > 1, "several scans share a cut");
        if self.adjust_write_pause_duration(&attempt, unserved.is_empty()) {
            lock(&self.snapshot_sharing_state).waiting.extend(unserved);
        } else {
            fail_waiters(unserved, &attempt.missing_shards_reason());
        }
        // The snapshot is released when its count of readers reaches zero. Count this task as one more reader, so that
        // this cannot happen before all waiting scans have received the snapshot.
        self.track_snapshot_in_use(TrackedSnapshot {
            id,
            readers: served.len() + 1,
            store_addresses: attempt.paused_store_addresses,
        });
        for ScanAwaitingSnapshot { needed_range, reply } in served {
            if reply
                .send(Ok(SharedSnapshot { id, shard_views: attempt.shard_views.overlapping(&needed_range) }))
                .is_err()
            {
                self.release_shared_snapshot(id);
            }
        }
        self.release_shared_snapshot(id);
    }

    fn track_snapshot_in_use(&self, snapshot: TrackedSnapshot) {
        let mut state = lock(&self.snapshot_sharing_state);
        if state.snapshots_in_use.len() == TRACKED_SNAPSHOTS_MAX {
            state.snapshots_in_use.pop_front();
        }
        state.snapshots_in_use.push_back(snapshot);
    }
}

fn fail_waiters(waiters: Vec<ScanAwaitingSnapshot>, reason: &str) {
    for waiter in waiters {
        let _ = waiter.reply.send(Err(unavailable(reason)));
    }
}

fn snapshot_cooldown_error() -> Error {
    unavailable("a store has just paused for another cut, or is slow")
}

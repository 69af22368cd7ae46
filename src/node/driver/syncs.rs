//! Syncs a driver's staged batches in the background, and holds back the messages that depend on them.
//!
//! Invariant: a message that must wait for its write batch is sent only after all earlier batches that need a sync have
//! been synced (asserted in `driver/drive.rs`, simulator check `Durable`).

use std::{collections::VecDeque, future::pending, path::Path};

use futures_util::future::BoxFuture;
use matrixkv_base::types::{Instant, TraceEvent};
use matrixkv_core::engine::{Engine, EngineError};
use matrixkv_env::{DiskSpaceStats, Platform};

/// The result of a sync, with the free disk space measured afterwards.
pub(super) type SyncResult = Result<Option<DiskSpaceStats>, EngineError>;

/// The output of one ready cycle, held back until the write batch `awaited_batch_number` is durable.
pub(super) struct OutputAwaitingSync<S> {
    pub awaited_batch_number: u64,
    pub outgoing_messages: Vec<S>,
    pub trace_events: Vec<TraceEvent>,
}

struct InFlightSync {
    sync_future: BoxFuture<'static, SyncResult>,
    started_at: Instant,
    /// The last batch that this sync is guaranteed to make durable.
    last_covered_batch: u64,
}

/// A driver's background syncs, and the output that waits for them. At most one sync is in flight.
pub(super) struct SyncQueue<S> {
    /// The sequence number of the latest write batch that must be synced to disk. Such a batch is written first, and
    /// becomes durable only when a background sync completes.
    last_batch_needing_sync: u64,
    /// The number of the last write batch that has been synced to disk.
    pub last_durable_batch: u64,
    in_flight: Option<InFlightSync>,
    completed_sync: Option<(SyncResult, Instant)>,
    outputs_awaiting_sync: VecDeque<OutputAwaitingSync<S>>,
}

impl<S> SyncQueue<S> {
    pub fn new() -> SyncQueue<S> {
        SyncQueue {
            last_batch_needing_sync: 0,
            last_durable_batch: 0,
            in_flight: None,
            completed_sync: None,
            outputs_awaiting_sync: VecDeque::new(),
        }
    }

    /// Records that the staged (written but not yet durable) `batch` needs a sync.
    pub fn require_sync(&mut self, batch: u64) {
        self.last_batch_needing_sync = batch;
    }

    /// Records that a synchronous commit has made all staged batches durable.
    pub fn on_synchronous_commit(&mut self) {
        self.last_durable_batch = self.last_durable_batch.max(self.last_batch_needing_sync);
    }

    /// Starts a sync if one is needed and none is in flight. If `writes_all` is set, also starts writing out the staged
    /// batches when none of them needs a sync.
    pub fn start_if_needed(&mut self, env: &Platform, engine: &Engine, dir: &Path, writes_all: bool) {
        let must_sync = self.last_batch_needing_sync > self.last_durable_batch;
        if self.in_flight.is_some()
            || self.completed_sync.is_some()
            || !(must_sync || writes_all && engine.has_unwritten_batches())
        {
            return;
        }
        let engine = engine.clone();
        let disk = env.shared_disk();
        let dir = dir.to_owned();
        let work = env.offload(move || engine.sync(must_sync).map(|()| disk.space(&dir).ok()));
        self.in_flight = Some(InFlightSync {
            sync_future: Box::pin(work),
            started_at: env.now(),
            last_covered_batch: self.last_batch_needing_sync,
        });
    }

    /// Returns the start time of the sync in flight, if there is one.
    pub fn in_flight_since(&self) -> Option<Instant> {
        self.in_flight.as_ref().map(|sync| sync.started_at)
    }

    /// Waits for the sync in flight to complete. Resolves immediately if a completed sync has not been taken yet, and
    /// never if there is neither. Cancel-safe.
    pub async fn wait_for_sync_completion(&mut self) {
        match &mut self.in_flight {
            Some(InFlightSync { sync_future, started_at, last_covered_batch }) => {
                self.completed_sync = Some((sync_future.await, *started_at));
                self.last_durable_batch = self.last_durable_batch.max(*last_covered_batch);
                self.in_flight = None;
            }
            None if self.completed_sync.is_some() => {}
            None => pending().await,
        }
    }

    /// Takes the result and the start time of the completed sync, if there is one.
    pub fn take_completed(&mut self, engine: &Engine) -> Option<(SyncResult, Instant)> {
        let completed = self.completed_sync.take()?;
        // Ask the engine which batch is durable now. The sync may have waited for a thread before it ran, in which case
        // it also covers the batches that were staged during that wait.
        self.last_durable_batch = self.last_durable_batch.max(engine.last_durable_batch());
        Some(completed)
    }

    /// Holds the messages and trace events of the last ready cycle until all batches up to `last_batch_needing_sync`
    /// are durable.
    pub fn hold_until_synced(&mut self, outgoing_messages: Vec<S>, trace_events: Vec<TraceEvent>) {
        if !outgoing_messages.is_empty() || !trace_events.is_empty() {
            self.outputs_awaiting_sync.push_back(OutputAwaitingSync {
                awaited_batch_number: self.last_batch_needing_sync,
                outgoing_messages,
                trace_events,
            });
        }
    }

    /// Removes and returns the output of the oldest ready cycle that is waiting for a disk sync, if that cycle's write
    /// batch is now durable.
    pub fn pop_durable_output(&mut self) -> Option<OutputAwaitingSync<S>> {
        self.outputs_awaiting_sync.pop_front_if(|held| held.awaited_batch_number <= self.last_durable_batch)
    }
}

//! Hands long scans to the node, which reads them outside the store's ready cycles. The read index is already confirmed
//! and views are immutable, so any thread reads the same page.
//!
//! Invariant: an offloaded scan returns only a page that needs nothing but the view. A scan that finds a lock, an
//! expired key or corruption goes back to the store as a new request, and is then read in a ready cycle (simulator
//! check `Linearizable`).

use super::{
    read::{SCAN_BYTES_MAX, TtlReadTimestamps, clamp_page_limits},
    waiting::{PendingDataRequest, RequestWaitState},
};
use crate::{
    engine::{EngineError, ReadBlockingMode},
    probe::probe,
    shard::{self, LinearizableReadBounds, ShardView},
    store::{OffloadedScan, Send, Store, Ticket, panic_guard::catch_panic, readers::prefetch},
    threshold::{Threshold, threshold},
    types::TraceEvent,
    wire::{DataRequest, Op, OpResult},
};

/// The minimum row limit at which a scan is *offloaded*: handed to the node, to be read outside the store's loop.
/// Reading a smaller page costs less than handing it to another task.
const OFFLOADED_SCAN_ROWS_MIN: Threshold<u32> = threshold!("detached-scan-rows", 16);
/// The maximum number of memtable layers at which scans are still handed to the node to run outside the store's loop.
/// While any view is held, each commit adds a layer, and every read searches all layers. Above this limit the store
/// runs scans itself, so that views are released and the layers can be merged.
const MEMTABLE_LAYERS_MAX: usize = 8;

impl OffloadedScan {
    /// Returns the size limit in bytes for one page of a scan. The last row of a page may exceed the limit.
    pub fn page_bytes_max() -> u64 {
        SCAN_BYTES_MAX.get() as u64
    }

    /// Reads one page of rows from the scan's view.
    pub fn read(&self, blocking_mode: ReadBlockingMode) -> ScanResult {
        let Op::Scan { range, rows_max, bytes_max, detail, order, is_verifiable } = &self.request.op else {
            unreachable!("only scans are detached")
        };
        let limits = clamp_page_limits(*rows_max, *bytes_max);
        let rows = ShardView::new(&self.view, self.request.shard);
        let bounds = LinearizableReadBounds { expiry_cutoff: self.expiry_cutoff_millis, waited_for_txn: None };
        match catch_panic(|| {
            blocking_mode.run_in_this_mode(|| {
                shard::scan(&rows, range, *order, limits, bounds, (*detail, self.shard_time_millis), *is_verifiable)
            })
        }) {
            Ok(Ok(Ok(page))) => ScanResult::Page(page),
            Ok(Err(EngineError::NotCached(_))) => ScanResult::NotCached,
            // The scan hit a lock, an expired key or an error. Hand it back to the store, which will hit the same
            // obstacle when it repeats the scan, and can handle it.
            _ => ScanResult::MustRetryInEventLoop,
        }
    }

    /// Loads the rows that this scan will read into the caches, without returning them. Blocks on the disk.
    pub fn prefetch(&self) {
        // The engine records disk errors itself, so the result can be ignored.
        let _ = prefetch::prefetch_for_read(&self.view.prefetcher(), &self.request.op, SCAN_BYTES_MAX.get());
    }
}

/// The result of [`OffloadedScan::read`].
pub enum ScanResult {
    /// The page was read.
    Page(OpResult),
    /// The scan needs rows that are not cached, and was not allowed to block.
    NotCached,
    /// The scan cannot finish outside the store's event loop, and must be sent back to the store as
    /// [`Input::RetryOffloadedScan`](crate::store::Input::RetryOffloadedScan).
    MustRetryInEventLoop,
}

impl Store {
    /// Hands the read request `token`, whose read index is confirmed, to the node if it is a long scan, so that it runs
    /// outside the store's event loop. Returns `None` if the store must serve the read itself.
    pub(super) fn offload_long_scan(
        &mut self,
        token: u64,
        rows: &ShardView,
        times: TtlReadTimestamps,
    ) -> Result<Option<Send>, EngineError> {
        let is_long = |op: &Op| matches!(op, Op::Scan { rows_max, .. } if *rows_max >= OFFLOADED_SCAN_ROWS_MIN.get());
        let request = self.cx.pending_requests.get(token).filter(|request| {
            is_long(&request.op) && matches!(request.wait_state, RequestWaitState::New | RequestWaitState::LocalRead)
        });
        let Some(shard) =
            request.map(|request| request.shard).filter(|_| self.jobs.background_reads.uses_reader_threads())
        else {
            return Ok(None);
        };
        let Some(group) = self.replicas.group(shard).filter(|_| rows.view.layer_count() <= MEMTABLE_LAYERS_MAX) else {
            return Ok(None);
        };
        let Some(epoch) = self.replicas.descriptor(shard).map(|here| here.epoch) else { return Ok(None) };
        if self.cx.traces_requests && !rows.is_frozen() {
            let replica = group.replica();
            let applied = rows.applied_index()?;
            self.cx.pending_output.trace_events.push(TraceEvent::ReadServed { shard, replica, token, applied });
        }
        probe!(Reads, "a scan is read beside the turns of its store");
        let PendingDataRequest { ticket, op, deadline, .. } =
            self.cx.pending_requests.remove(token).expect("scan is pending");
        let request = DataRequest::new(shard, epoch, deadline.since(self.cx.now), op);
        let scan = OffloadedScan {
            ticket,
            request,
            view: rows.view.clone(),
            expiry_cutoff_millis: times.expiry_cutoff,
            shard_time_millis: times.ttl_clock_millis.unwrap_or(0),
        };
        Ok(Some(Send::RunOffloadedScan(Box::new(scan))))
    }

    /// Restarts a scan as an ordinary request. The node first ran the scan in a separate task, outside the store's
    /// event loop, and has returned it to the store because it hit a lock, an expired key or corruption.
    pub(in crate::store) fn rescan(
        &mut self,
        ticket: Ticket,
        DataRequest { shard, epoch, timeout, op, .. }: DataRequest,
    ) {
        probe!(Reads, "a scan returns to its store, since its page needs more than a view");
        let request = PendingDataRequest {
            ticket,
            shard,
            op,
            accepted_at: self.cx.now,
            deadline: self.cx.now + timeout,
            wait_state: RequestWaitState::RetryingOffloadedScan,
        };
        self.begin_or_refuse_request(request, epoch.version);
    }
}

//! Handles requests about this node's disk: reports, verifications, and copies of values for repairs.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use matrixkv_base::{
    buggify::buggify,
    planted,
    types::ShardId,
    wire::{DiskReply, DiskReport, DiskRequest, Response, VerificationProgress},
};
use matrixkv_core::{
    engine::{CorruptValue, Engine, EngineError, RowKeyAndHash, Table},
    shard::{rebuild_row_with_header, row_header_bytes},
    store::{self, LogSearchResult, StoredReplica},
};
use matrixkv_env::BlockingPool;

use super::{
    disk_state::{DiskState, NoIntactCopyReason},
    value_search::ValueLookup,
};
use crate::{
    context::Context,
    data::corruption_files::MarkerAndQuarantineFiles,
    driver::mailbox::{ReplyTo, StoreMailbox},
};

/// Handles the [`DiskRequest`]s that this node receives.
#[derive(Clone)]
pub(crate) struct DiskRequestHandler {
    pub context: Arc<Context>,
    pub disk_state: Arc<DiskState>,
    pub store: StoreMailbox,
}

impl DiskRequestHandler {
    /// Handles `request`, and sends the response to `reply_to`.
    pub fn handle_request(&self, reply_to: ReplyTo, request: DiskRequest) {
        let state = &*self.disk_state;
        let ticket = self.store.issue_reply_ticket(reply_to);
        let wants_hashes = request == DiskRequest::GetReplicaHashes;
        match request {
            DiskRequest::FetchRowCopy { shard, key, hash, start } => {
                return self.clone().respond_with_intact_value(ticket, shard, key, hash, start);
            }
            DiskRequest::ListOrphanedRanges => return self.clone().respond_with_orphaned_ranges(ticket),
            DiskRequest::ListLocks { from } => return self.clone().respond_with_stored_locks(ticket, from),
            DiskRequest::StartFullSpeedScrub => {
                let mut report = state.lock_report();
                report.verification = Some(VerificationProgress::default());
                state.is_verification_requested.store(true, Ordering::Release);
                state.wake_scrub.notify_one();
            }
            DiskRequest::DiscardLostValues => {
                state.must_discard_unrepairable_values.store(true, Ordering::Release);
                state.wake_repair.notify_one();
            }
            DiskRequest::GetDiskReport | DiskRequest::GetReplicaHashes => {}
        }
        if !self.store.send(store::Input::DiskReportRequest(store::Ticket(ticket), wants_hashes)) {
            // Report quarantined files even though no store is running. While Prophet is down, a node that has
            // quarantined its files cannot register a new store, and the preview of a disaster recovery must still
            // learn of those files.
            state.lock_report().has_quarantined_files =
                MarkerAndQuarantineFiles::new(&self.context.env, &self.context.config)
                    .has_quarantined_files()
                    .unwrap_or(false);
            let report = DiskReport { store: self.context.identity.get().store, ..DiskReport::default() };
            self.respond(ticket, DiskReply::Report(Box::new(report)));
        }
    }

    /// Sends `reply`. A disk report from the store is first completed with the results of this node's scrubs and
    /// repairs.
    pub fn respond(&self, ticket: u64, mut reply: DiskReply) {
        if let DiskReply::Report(report) = &mut reply {
            let DiskReport { store, is_dropping_raft_entries, stalled_shards, .. } = std::mem::take(&mut **report);
            let mut own = self.disk_state.lock_report().clone();
            // Report an unrepaired corrupt block only if no verification (a full-speed scrub) is in progress. A running
            // verification will check that block again.
            if own.corrupt_file.is_none() && own.verification.as_ref().is_none_or(|scrub| scrub.is_done) {
                own.corrupt_file = self.disk_state.pending_block_repair_message(&self.context.engine);
            }
            // The repair task updates `own.corrupt_values`, and may not have seen the most recently found corrupt
            // values yet. Use the engine's count if it is higher.
            let corrupt_values = own.corrupt_value_count.max(self.context.engine.corrupt_value_count() as u64);
            **report = DiskReport {
                store,
                is_dropping_raft_entries,
                stalled_shards,
                corrupt_value_count: corrupt_values,
                ..own
            };
        }
        self.store.respond(ticket, Response::Disk(reply));
    }

    fn respond_with_orphaned_ranges(self, ticket: u64) {
        self.context.env.clone().spawn("send the remnants", async move {
            let engine = self.context.engine.clone();
            let orphaned_ranges = self
                .context
                .env
                .offload_to(BlockingPool::Reads, move || store::stored_orphaned_ranges(&engine.view()))
                .await;
            self.respond(
                ticket,
                orphaned_ranges.map_or_else(|_| inconclusive_search_reply(), DiskReply::OrphanedRanges),
            );
        });
    }

    fn respond_with_stored_locks(self, ticket: u64, from: Bytes) {
        self.context.env.clone().spawn("send the locks", async move {
            let engine = self.context.engine.clone();
            let page = self
                .context
                .env
                .offload_to(BlockingPool::Reads, move || store::stored_locks(&engine.view(), &from))
                .await;
            self.respond(ticket, page.map_or_else(|_| inconclusive_search_reply(), DiskReply::Locks));
        });
    }

    fn respond_with_intact_value(self, ticket: u64, shard: ShardId, key: Bytes, hash: u64, start: Bytes) {
        self.context.env.clone().spawn("send a copy", async move {
            buggify!(Corruption, "value-copy-late");
            let engine = self.context.engine.clone();
            let id = RowKeyAndHash {
                key: key.clone(),
                hash,
                current_row_header: Bytes::copy_from_slice(row_header_bytes(&start)),
            };
            // If this node has a corrupt file, look for the value directly in the value log before trying the B-tree.
            // Reading a corrupt B-tree page would make this node exit without responding. This node may hold the last
            // intact copy of the value, and so cannot abandon its corrupt files until the requester has fetched that
            // copy and repaired its own.
            let has_corrupt_file = self.disk_state.has_corrupt_file();
            planted!(MissCopyBehindCorruptPage, let has_corrupt_file = false);
            if has_corrupt_file {
                match self
                    .disk_state
                    .active_value_log_searcher
                    .look_up_in_live_log(&self.context.env, &self.context.config, id.clone())
                    .await
                {
                    ValueLookup::Found(value) => return self.respond(ticket, DiskReply::RowCopy(value)),
                    ValueLookup::Inconclusive => return self.respond(ticket, inconclusive_search_reply()),
                    ValueLookup::Missing => {}
                }
            }
            let disk_state = self.disk_state.clone();
            let find = move || find_intact_value(&engine, &disk_state, shard, &key, hash, &start);
            let found = self.context.env.offload_to(BlockingPool::Reads, find).await;
            let reply = match found {
                Ok(copy @ DiskReply::RowCopy(_)) => copy,
                Ok(no_copy) => {
                    match self
                        .disk_state
                        .quarantined_value_log_searcher
                        .look_up_in_quarantined_logs(&self.context.env, &self.context.config, id)
                        .await
                    {
                        ValueLookup::Found(value) => DiskReply::RowCopy(value),
                        ValueLookup::Missing => no_copy,
                        ValueLookup::Inconclusive => inconclusive_search_reply(),
                    }
                }
                Err(_) => inconclusive_search_reply(),
            };
            self.respond(ticket, reply);
        });
    }
}

/// Returns the reply to use when this node cannot tell yet whether it has a copy of a requested value. The reply is an
/// empty disk report, which the requester counts as neither a copy nor the lack of one.
fn inconclusive_search_reply() -> DiskReply {
    DiskReply::Report(Box::default())
}

/// Looks for a copy of a peer's corrupt value in the stored rows and in the raft log, and returns the reply for the
/// peer.
fn find_intact_value(
    engine: &Engine,
    disk_state: &DiskState,
    shard: ShardId,
    key: &[u8],
    hash: u64,
    start: &[u8],
) -> Result<DiskReply, EngineError> {
    let found = engine.find_value_by_hash(key, hash).transpose();
    let found = found.or_else(|| rebuild_row_with_header(&engine.view(), key, hash, start).transpose());
    let is_also_corrupt = match found.transpose() {
        Ok(Some(copy)) => return Ok(DiskReply::RowCopy(copy)),
        Ok(None) => false,
        Err(error @ EngineError::CorruptValue(_)) => {
            // Fail with the read error unless this node's copy is confirmed to be corrupt. The error may be transient,
            // and this node may still hold the last intact copy.
            let has_requested_key = |value: &CorruptValue| value.key == key;
            if engine
                .corrupt_values()
                .into_iter()
                .filter(has_requested_key)
                .any(|value| !engine.is_corruption_confirmed(&value))
            {
                return Err(error);
            }
            true
        }
        Err(error) => return Err(error),
    };
    // Open the engine view only after the search for the value. If a write replaced the row during the search, the
    // applied index that is read from this view and reported to the requester then includes that write.
    let view = engine.view();
    let followed = StoredReplica::shard_or_unsplit_parent(&view, shard, key)?;
    let blocked_by = match store::find_row_in_log(&view, followed, key, hash, start)? {
        LogSearchResult::Found(copy) => return Ok(DiskReply::RowCopy(copy)),
        LogSearchResult::Missing { blocked_by } => blocked_by,
    };
    // An unapplied transaction in this node's raft log may produce the only intact copy of the requested value.
    // Replaying it may be blocked by other keys whose values are corrupt here (`blocked_by`). Those may still be
    // repaired, so reply that the search is inconclusive unless each is known to have no copy on any replica.
    let search = |key: &[u8]| disk_state.no_intact_copy_reasons().get(key).copied();
    if blocked_by.iter().any(|key| search(key) != Some(NoIntactCopyReason::NoReplicaHasCopy)) {
        disk_state.begin_repair();
        return Ok(inconclusive_search_reply());
    }
    // The key may still be in this node's replica of the parent shard, which has yet to apply the split that created
    // the requested shard. The requester cannot tell that this replica lags, so reply that the search is inconclusive,
    // unless the replica is stuck and will never apply the split.
    let will_split = followed != shard && blocked_by.is_empty() && !disk_state.has_corrupt_file();
    planted!(LoseValueOfLaggard, let will_split = false);
    let has_other_row = match view.get(Table::Data, key) {
        // This node's copy of the value is corrupt too, but its own search for a copy has found a lagging replica that
        // may still recreate the value by applying its log. The requester may have truncated too much of its own log to
        // tell that the lagging replica can do so. So reply that the search is inconclusive.
        Err(EngineError::CorruptValue(_)) if search(key) == Some(NoIntactCopyReason::AwaitsLaggingReplica) => {
            return Ok(inconclusive_search_reply());
        }
        // This node's copy of the requested value is corrupt too. Report that only if the key's current row is the
        // corrupt one. If that row is readable, a later log entry has replaced the requested value.
        Err(EngineError::CorruptValue(_)) if is_also_corrupt => return Ok(DiskReply::CopyIsCorrupt),
        Err(EngineError::CorruptValue(_)) => false,
        row => row?.is_some(),
    };
    if will_split {
        return Ok(inconclusive_search_reply());
    }
    Ok(DiskReply::NoRowCopy { applied: StoredReplica::applied_index(&view, shard, key)?, has_other_row })
}

//! Handles data requests and builds their responses. A request is proposed, served as a read, or rejected, with updated
//! routes if the router's are stale.

pub mod consistent_snapshots;
mod drive;
pub mod exports;
mod limits;
pub mod lock_queues;
pub mod locks;
pub mod pages;
pub mod polls;
pub mod ranges;
pub mod read;
pub mod scans;
pub mod throttle;
pub mod waiting;

use bytes::Bytes;

use self::{
    limits::{check_limits, check_load},
    locks::WriteLockCheckResult,
    read::{ReadContext, read, response_bytes},
    waiting::{PendingDataRequest, RequestWaitState},
};
use super::{Send, Store, Ticket, change::absorb::precheck_absorb, panic_guard::catch_panic, tokens::InternalProposer};
use crate::{
    engine::{EngineError, ReadBlockingMode},
    invariant::invariant,
    planted,
    probe::probe,
    raft::{Group, ProposalOutcome, RejectionReason},
    shard::{
        BlockingLock, Command, ProposalContext, ReadBlocker, Reply, ShardView, TxnCommandResult, deduct_wait_from_ttls,
    },
    threshold::{Threshold, threshold},
    types::{ClusterVersion, KeyRange, Shard, ShardId, ShardRoute, StaleMessageKind, TraceEvent},
    wire::{
        DataReply, DataRequest, FoundValue, Op, OpResult, RangeOp, Refusal, RefusalCause, TxnOp, TxnReply, WriteResult,
    },
};

/// The maximum number of routes returned in one stale-epoch rejection.
const ROUTES_PER_REFUSAL_MAX: Threshold<usize> = threshold!("routes-in-refusal", 64);

impl Store {
    pub(super) fn handle_request(&mut self, ticket: Ticket, request: DataRequest) {
        let DataRequest { shard, epoch, timeout, op, is_stale_local_read: is_local_read } = request;
        let wait_state = if is_local_read && op.allows_follower_read() {
            RequestWaitState::LocalRead
        } else {
            RequestWaitState::New
        };
        self.jobs.copy_pacer.record_client_activity(self.cx.now);
        let request = PendingDataRequest {
            ticket,
            shard,
            op,
            accepted_at: self.cx.now,
            deadline: self.cx.now + timeout,
            wait_state,
        };
        if let Some(request) = self.throttle_or_pass(request, epoch.version) {
            self.begin_or_refuse_request(request, epoch.version);
        }
    }

    fn begin_or_refuse_request(&mut self, request: PendingDataRequest, epoch_version: u64) {
        let ticket = request.ticket;
        if let Err(refusal) = self.try_request(request, epoch_version) {
            self.cx.pending_output.reply(ticket, DataReply::Refused(refusal));
        }
    }

    fn try_request(&mut self, request: PendingDataRequest, epoch_version: u64) -> Result<(), Refusal> {
        let PendingDataRequest { ticket, shard, mut op, accepted_at, deadline, wait_state } = request;
        deduct_wait_from_ttls(&mut op, self.jobs.ttl_scheduler.elapsed_including_stall(accepted_at, self.cx.now));
        let min_version = op.min_version();
        if min_version > self.cx.required_cluster_version_max {
            self.cx.required_cluster_version_max = min_version;
            self.cx
                .pending_output
                .trace_events
                .push(TraceEvent::ClusterVersionRequired { version: self.cx.required_cluster_version_max });
        }
        let is_late = deadline <= self.cx.now;
        if is_late {
            probe!(Routing, "a request waits in a store until its sender has given up");
            self.trace_stale_message(shard, StaleMessageKind::SenderTimedOut);
            return Err(Refusal::deadline_exceeded());
        }
        check_limits(&op, &self.cx.config)?;
        if let Op::Export { from, view: Some(view), bytes_max, .. } = op {
            return self.jobs.exports.queue_page_request(ticket, view, from, bytes_max, &mut self.cx);
        }
        if let Some(quarantined) = self.replicas.quarantined(shard) {
            return Err(Refusal::unavailable(format!("the replica of {shard} is quarantined: {}", quarantined.reason)));
        }
        let Some((group, descriptor)) =
            self.replicas.group(shard).and_then(|group| Some((group, group.machine()?.shard())))
        else {
            let routes = self.routes_for_misrouted_key(None, op.key());
            return Err(if routes.is_empty() {
                RefusalCause::NoSuchShard(shard).into()
            } else {
                RefusalCause::StaleEpoch(routes).into()
            });
        };
        let is_stale = descriptor.epoch.version != epoch_version || !descriptor.range.contains(op.key());
        if is_stale {
            let routes = self.routes_for_misrouted_key(Some(descriptor), op.key());
            invariant!(
                !routes.is_empty() || !descriptor.range.contains(op.key()),
                "{shard}: stale epoch error has no route"
            );
            self.trace_stale_message(shard, StaleMessageKind::OutdatedRoute);
            return Err(RefusalCause::StaleEpoch(routes).into());
        }
        let is_removed = descriptor.peer(group.replica()).is_none();
        if is_removed {
            let (_, term) = group.publishable_leader_and_term();
            return Err(RefusalCause::NotLeader(Box::new(ShardRoute {
                shard: descriptor.clone(),
                leader: None,
                term,
            }))
            .into());
        }
        if self.is_merging(shard) {
            probe!(Routing, "a request reaches a shard that is being merged");
            return Err(Refusal::unavailable(format!("{shard} is being merged into the shard before it")));
        }
        if let Some(key) = group.blocking_corrupt_key() {
            return Err(self.disk_state.corruption.corrupt_value_refusal(key));
        }
        // Only a leader rejects a write because of a full disk or a corrupt value. A follower redirects to its leader,
        // which may have neither problem.
        if group.is_leader() {
            self.check_disk_space(&op, descriptor)?;
            self.disk_state.corruption.reject_write_needing_corrupt_value(&op)?;
        }
        check_load(&op, &self.cx.pending_requests, &self.cx.config)?;
        probe!(Routing, self.replicas.active(shard).is_none(), "a request reaches a replica that installs a snapshot");
        let request = PendingDataRequest { ticket, shard, op, accepted_at: self.cx.now, deadline, wait_state };
        let accepted = match &request.op {
            Op::Split { key, pins_boundary: true } if self.can_pin_boundary(shard, key) => {
                self.begin_write(request, epoch_version)
            }
            Op::Split { key, pins_boundary } => {
                return self.jobs.splits.split_at(
                    Some(ticket),
                    &self.replicas[shard],
                    key.clone(),
                    *pins_boundary,
                    &mut self.cx,
                );
            }
            Op::Range(op) => match &**op {
                RangeOp::MergeIntoLeftNeighbour(key) => {
                    let is_splitting = self.jobs.splits.is_splitting(shard);
                    return self.jobs.merges.merge_at(ticket, shard, key, is_splitting, &self.replicas, &self.cx);
                }
                RangeOp::AbsorbRightNeighbour { right, confirm_only, .. } => {
                    match precheck_absorb(shard, right, *confirm_only, &self.replicas) {
                        Some(reply) => {
                            self.cx.pending_output.reply(ticket, reply);
                            Ok(())
                        }
                        None => self.begin_write(request, epoch_version),
                    }
                }
                RangeOp::Delete(_) | RangeOp::RaiseKeyVersionGeneration { .. } => {
                    self.begin_write(request, epoch_version)
                }
                RangeOp::ListForWatch { .. } | RangeOp::CheckUnchanged(_) => self.begin_read(request),
            },
            op if op.is_read() => self.begin_read(request),
            _ => self.begin_write(request, epoch_version),
        };
        accepted.map_err(|refused| self.replicas.to_refusal(shard, refused))
    }

    /// Returns the routes to send back for a request with a stale route: the shard that it addressed, the shard that
    /// owns its key, and all shards in between, which came from the same splits. Shards that the current batch creates
    /// are included, since only the stores of their parent know of them yet.
    fn routes_for_misrouted_key(&self, addressed: Option<&Shard>, key: &[u8]) -> Vec<ShardRoute> {
        let mut range = KeyRange::of_key(key);
        if let Some(addressed) = addressed.filter(|addressed| *addressed.range.start < *key) {
            range.start.clone_from(&addressed.range.start);
        }
        let shards = self.cx.key_space.shards_in(&range);
        let last = shards.len().saturating_sub(ROUTES_PER_REFUSAL_MAX.get());
        shards[last..].iter().filter_map(|shard| self.replicas.route(*shard, self.cx.store_id)).collect()
    }

    /// Proposes a write or a transaction step, unless it has to wait for a lock or for a consistent snapshot.
    fn begin_write(&mut self, mut request: PendingDataRequest, epoch_version: u64) -> Result<(), RejectionReason> {
        if self.jobs.consistent_snapshots.is_paused() {
            self.jobs.consistent_snapshots.defer_write(request, &mut self.cx.pending_requests);
            return Ok(());
        }
        let replica = &mut self.replicas[request.shard];
        match replica.check_locks(&mut request, &mut self.cx) {
            WriteLockCheckResult::Propose => return self.propose_write(request, epoch_version),
            WriteLockCheckResult::Conflict => self.cx.pending_output.reply(request.ticket, TxnReply::Conflict.into()),
            WriteLockCheckResult::Wait(key) => {
                let refusal = self.jobs.lock_scheduler.enqueue(replica, request, key, &mut self.cx);
                self.cx.pending_output.send_before_commit.extend(refusal);
            }
        }
        Ok(())
    }

    fn propose_write(&mut self, request: PendingDataRequest, epoch_version: u64) -> Result<(), RejectionReason> {
        let PendingDataRequest { ticket, shard, op, accepted_at, deadline, wait_state } = request;
        invariant!(
            !self.jobs.consistent_snapshots.is_paused(),
            "{shard}: proposed a write while a consistent snapshot has paused writes"
        );
        if matches!(op, Op::Range(_) | Op::Split { .. }) {
            return self.propose_range_command(
                PendingDataRequest { ticket, shard, op, accepted_at, deadline, wait_state },
                epoch_version,
            );
        }
        if let Op::Write(write) = &op
            && let Some(expiry) =
                self.jobs.ttl_scheduler.expiry_blocking_write(&mut self.replicas[shard], write, &self.cx)?
        {
            self.propose_expired_key_removal(shard, vec![(write.key.clone(), expiry)]);
        }
        let shard_time_millis = self.ttl_timestamp_for(shard, &op)?;
        let proposal = ProposalContext {
            epoch_version,
            value_bytes_max: self.cx.config.value_bytes_max as u64,
            shard_time_millis,
        };
        let command = match op {
            Op::Write(write) => Command::Write(write, proposal),
            Op::Txn(op) => Command::Txn(op, proposal),
            _ => unreachable!("only writes and transactions are proposed here"),
        };
        let token = self.cx.proposal_tokens.issue();
        self.with_group(shard, |group| group.propose(token, &command)).unwrap_or(Err(RejectionReason::NotLeader))?;
        self.cx.dirty_shards.insert(shard);
        planted!(AcknowledgeBeforeCommit, {
            let is_plain =
                matches!(&command, Command::Write(write, _) if write.id.is_none_or(|id| id.is_stored_in_key_row()));
            if is_plain {
                self.cx.pending_output.reply(ticket, DataReply::Done(OpResult::Written(WriteResult::APPLIED)));
                return Ok(());
            }
        });
        // The raft group has serialized the command and no longer needs it. Move the operation out of the command and
        // into the pending request, which avoids a clone.
        let op = match command {
            Command::Write(write, _) => Op::Write(write),
            Command::Txn(op, _) => Op::Txn(op),
            _ => unreachable!("command is a write or a transaction"),
        };
        self.jobs.load_meter.record_request(shard, &op);
        self.cx
            .pending_requests
            .insert(token, PendingDataRequest { ticket, shard, op, accepted_at, deadline, wait_state });
        Ok(())
    }

    /// Returns the timestamp from the shard's TTL clock to put into the command for `op`, or zero if it needs none.
    fn ttl_timestamp_for(&mut self, shard: ShardId, op: &Op) -> Result<u64, RejectionReason> {
        if self.replicas[shard].needs_ttl_timestamp(op) { self.proposal_timestamp(shard) } else { Ok(0) }
    }

    fn begin_read(&mut self, request: PendingDataRequest) -> Result<(), RejectionReason> {
        let shard = request.shard;
        let op = &request.op;
        let token = self.cx.proposal_tokens.issue();
        let may_ask_leader = op.min_version_for_follower_read().is_some_and(|since| self.cx.cluster_version >= since);
        // Do not serve follower or local reads during a snapshot installation: they would block until it ends.
        let is_active = self.replicas.active(shard).is_some();
        let may_ask_leader = may_ask_leader && is_active;
        let is_local = request.wait_state == RequestWaitState::LocalRead && is_active;
        let accepted = self.with_group(shard, |group| {
            group.allow_leadership_checks();
            if is_local { group.queue_stale_read(token) } else { group.queue_linearizable_read(token, may_ask_leader) }
        });
        accepted.unwrap_or(Err(RejectionReason::NotLeader))?;
        self.cx.dirty_shards.insert(shard);
        self.jobs.load_meter.record_request(shard, &request.op);
        if self.cx.traces_requests && request.wait_state != RequestWaitState::LocalRead {
            self.cx.pending_output.trace_events.push(TraceEvent::ReadAccepted { shard, token });
        }
        self.cx.pending_requests.insert(token, request);
        Ok(())
    }

    /// Fails the pending request with `token`. A read is rejected as unavailable, and a write gets an unknown outcome.
    pub(super) fn fail_with_unknown_outcome(&mut self, token: u64, reason: &str) {
        if let Some(request) = self.cx.pending_requests.remove(token) {
            let reply = if request.op.is_read() {
                DataReply::Refused(Refusal::unavailable(reason.into()))
            } else {
                DataReply::OutcomeUnknown(reason.into())
            };
            self.cx.pending_output.reply(request.ticket, reply);
        }
    }

    /// Handles the outcome of a proposal, and returns the response if a request is waiting for it.
    pub(super) fn handle_proposal_outcome(&mut self, token: u64, outcome: ProposalOutcome<Reply>) -> Option<Send> {
        self.jobs.is_tombstone_sweep_due |= matches!(outcome, ProposalOutcome::Applied(Reply::RangeDeleted { .. }));
        let Some(request) = self.cx.pending_requests.remove(token) else {
            let (shard, proposer) = self.cx.proposal_tokens.take(token)?;
            match proposer {
                InternalProposer::KeyExpiry => self.jobs.ttl_scheduler.on_remove_expired_outcome(
                    &mut self.replicas[shard],
                    token,
                    &outcome,
                    &self.cx,
                ),
                InternalProposer::ClockUpdate => self.replicas[shard].ttl.on_clock_update_outcome(&outcome),
                InternalProposer::Split => self.jobs.splits.on_proposal_outcome(shard, token, &outcome, &mut self.cx),
                InternalProposer::FreezeForMerge => {
                    self.jobs.merges.on_proposal_outcome(shard, token, &outcome, &mut self.cx)
                }
                InternalProposer::TombstoneSweep => {
                    self.jobs.is_tombstone_sweep_due |= matches!(outcome, ProposalOutcome::Applied(_))
                }
                // Ignore the outcome of a proposal to confirm a merge. If the proposal failed, the shard proposes the
                // confirmation again on a later tick.
                InternalProposer::ConfirmMerge => {}
            }
            return None;
        };
        let PendingDataRequest { ticket, shard, ref op, .. } = request;
        self.jobs.lock_scheduler.wake_queue_of(&mut self.replicas[shard], &request);
        let reply = match outcome {
            ProposalOutcome::Applied(Reply::Locked(key, owner)) => {
                return self.jobs.lock_scheduler.on_lock_conflict(
                    &mut self.replicas[shard],
                    request,
                    key,
                    &owner,
                    &mut self.cx,
                );
            }
            ProposalOutcome::Applied(Reply::TxnResult(transacted)) => {
                let TxnCommandResult { mut response, released_keys, expiries } = *transacted;
                self.attach_unix_time_to_reply(shard, &mut response);
                let replica = &mut self.replicas[shard];
                self.jobs.lock_scheduler.on_txn_applied(replica, &request, &response, released_keys, &mut self.cx);
                for (key, expiry) in expiries {
                    self.jobs.ttl_scheduler.record_expiry(replica, key, expiry, &self.cx);
                }
                response.into()
            }
            ProposalOutcome::Applied(Reply::Written(written, expiry, bucket_expiry)) => {
                if let Some((bucket, expiry)) = bucket_expiry.map(|boxed| *boxed) {
                    self.jobs.ttl_scheduler.record_expiry(&mut self.replicas[shard], bucket, expiry, &self.cx);
                }
                if let Some(expiry) = expiry {
                    self.jobs.ttl_scheduler.record_expiry(
                        &mut self.replicas[shard],
                        Bytes::copy_from_slice(op.key()),
                        expiry,
                        &self.cx,
                    );
                }
                if written.condition_result.is_applied {
                    self.disk_state.corruption.record_overwrite(op.key());
                }
                DataReply::Done(OpResult::Written(written))
            }
            ProposalOutcome::Applied(Reply::RangeOpResult(range_reply)) => range_reply.into(),
            ProposalOutcome::Applied(Reply::RangeDeleted { end, is_at_boundary }) => {
                ranges::deletion_response(op, end, is_at_boundary).into()
            }
            ProposalOutcome::Applied(Reply::RetryLater(reason)) => DataReply::Refused(Refusal::overloaded(reason)),
            ProposalOutcome::Applied(Reply::Done) => DataReply::Done(OpResult::Written(WriteResult::APPLIED)),
            ProposalOutcome::Applied(Reply::SplitPrepared | Reply::Expired(_)) => {
                DataReply::OutcomeUnknown("the write's log position was taken by another command".into())
            }
            ProposalOutcome::Applied(Reply::EntryRowBudgetExceeded) => DataReply::Refused(Refusal::overloaded(
                "other transactions in the same log entry copy too many large values".into(),
            )),
            ProposalOutcome::Applied(Reply::KeyIsBusy(busy)) => {
                DataReply::Refused(Refusal::new(RefusalCause::KeyIsBusy(Some(busy)), busy.to_string()))
            }
            ProposalOutcome::Applied(Reply::StaleSequenceNumber(stale)) => {
                DataReply::Refused(Refusal::new(RefusalCause::OutdatedSequenceNumber(stale), stale.to_string()))
            }
            ProposalOutcome::Applied(Reply::IdempotencyKeyReused) => {
                DataReply::Refused(RefusalCause::IdempotencyKeyReused.into())
            }
            ProposalOutcome::Applied(Reply::Invalid(reason)) => DataReply::Refused(Refusal::invalid(reason)),
            ProposalOutcome::Applied(Reply::StaleEpoch(current) | Reply::DescriptorChanged(current)) => {
                DataReply::Refused(
                    RefusalCause::StaleEpoch(self.routes_for_misrouted_key(Some(&current), op.key())).into(),
                )
            }
            ProposalOutcome::Refused(refused) => DataReply::Refused(self.replicas.to_refusal(shard, refused)),
            ProposalOutcome::Unknown => {
                DataReply::OutcomeUnknown("leadership was lost before the write was decided".into())
            }
        };
        Some(Send::Reply { ticket, reply })
    }

    /// Adds the current Unix time, as derived from the shard's TTL clock, to `txn_reply` if it is the response to a
    /// transaction's read. Redis Lua scripts that run in the transaction use it as the current time.
    fn attach_unix_time_to_reply(&mut self, shard: ShardId, txn_reply: &mut TxnReply) {
        if self.cx.cluster_version >= ClusterVersion::RELEASE_0_2_0 && matches!(txn_reply, TxnReply::ObservedKeys(_)) {
            let unix_time = self.jobs.ttl_scheduler.wall_time(&self.replicas[shard], &self.cx);
            if unix_time > 0 {
                txn_reply.set_unix_time(unix_time);
            }
        }
    }

    /// Serves the pending read `token`, whose read index is confirmed, from `rows`. Returns `None` if there is nothing
    /// to send yet, such as when the read must wait for a prefetch, a lock or the removal of expired keys.
    /// `is_view_current` means that the replica has applied nothing since `rows` was taken.
    pub(super) fn serve_read(
        &mut self,
        token: u64,
        rows: &ShardView,
        is_view_current: bool,
    ) -> Result<Option<Send>, EngineError> {
        // Leave the request in `pending_requests` during the read. If the read returns an error, the replica is
        // quarantined, which fails its pending requests.
        let Some(request @ PendingDataRequest { ticket, shard, op, wait_state, .. }) =
            self.cx.pending_requests.get(token)
        else {
            return Ok(self.jobs.consistent_snapshots.on_leadership_confirmation(token, true));
        };
        let ticket = *ticket;
        let shard = *shard;
        if !self.has_memory_for_response() {
            self.cx.pending_requests.remove(token);
            let reason = "too many bytes are being read at once (limits.memory-max)".into();
            return Ok(Some(Send::Reply { ticket, reply: DataReply::Refused(Refusal::overloaded(reason)) }));
        }
        // If the read below panics, the replica keeps running, because a read changes no state. The request is then
        // rejected permanently, since it would panic on another store too.
        let leader_time = || self.cx.pending_requests.leader_clock_millis(token);
        let is_disk_full = self.has_no_space_for_entries();
        let ttl_timestamps = self.jobs.ttl_scheduler.ttl_timestamps_for_read(
            &self.replicas[shard],
            request,
            leader_time,
            is_disk_full,
            self.cx.now,
        );
        let waited_for_txn = if let RequestWaitState::WaitedFor(id) = wait_state { Some(*id) } else { None };
        planted!(ReadLocallyDuringInstall, keep unguarded = ShardView::new(rows.view, shard));
        planted!(ReadLocallyDuringInstall if *wait_state == RequestWaitState::LocalRead, let rows = {
            unguarded.is_installing_snapshot.get_or_init(|| false);
            &unguarded
        });
        if matches!(op, Op::Scan { .. })
            && let Some(scan) = self.offload_long_scan(token, rows, ttl_timestamps)?
        {
            return Ok(Some(scan));
        }
        let op = &self.cx.pending_requests.get(token).expect("read is pending").op;
        let export_view_id = self.jobs.exports.next_view_id(self.cx.store_id, self.cx.incarnation);
        let replica = &self.replicas[shard];
        let context = ReadContext { replica, export_view_id, ttl_timestamps, waited_for_txn };
        let own = replica.group().filter(|_| is_view_current).and_then(Group::applied_index_and_machine);
        let known = own.map(|(applied, machine)| rows.with_preloaded_machine(applied, machine)).transpose()?;
        // If the rows of this read were already prefetched twice, block on the disk instead of prefetching again: the
        // caches may be too small to hold all rows of a long result page.
        let may_block =
            !self.jobs.background_reads.uses_reader_threads() || self.cx.pending_requests.prefetch_count(token) >= 2;
        let blocking_mode = if may_block { ReadBlockingMode::Blocking } else { ReadBlockingMode::NonBlocking };
        let read =
            catch_panic(|| blocking_mode.run_in_this_mode(|| read(known.as_ref().unwrap_or(rows), op, &context)))
                .unwrap_or_else(|fault| Ok(Ok(DataReply::Refused(Refusal::new(RefusalCause::Panicked, fault.0)))));
        let read = match read {
            Err(EngineError::CorruptValue(key)) => {
                probe!(Routing, "a read meets a damaged value");
                Ok(DataReply::Refused(self.disk_state.corruption.corrupt_value_refusal(&key)))
            }
            Err(EngineError::NotCached(miss)) => {
                let is_waiting = self.park_read_and_prefetch(token, miss, rows.view);
                return Ok(if is_waiting { None } else { self.refuse_read(token) });
            }
            read => read?,
        };
        if let Err(ReadBlocker::Locked(blocked)) = read {
            let (request, BlockingLock(key, owner)) =
                (self.cx.pending_requests.remove(token).expect("read is pending"), *blocked);
            return Ok(self.jobs.lock_scheduler.on_lock_conflict(
                &mut self.replicas[shard],
                request,
                key,
                &owner,
                &mut self.cx,
            ));
        }
        if let Err(ReadBlocker::Expired(keys)) = read {
            let is_waiting = self.remove_expired_and_retry_read(shard, token, keys);
            return Ok(if is_waiting { None } else { self.refuse_read(token) });
        }
        if let Err(ReadBlocker::LeaderClockUnknown) = read {
            return Ok(self.refuse_read(token));
        }
        probe!(
            Routing,
            matches!(
                read,
                Ok(DataReply::Done(OpResult::Found(Some(FoundValue { remaining_ttl_millis: Some(_), .. }), _)))
            ) && self.cx.pending_requests.leader_clock_millis(token).is_some(),
            "a follower answers a read with the rest of a lifetime"
        );
        if self.cx.traces_requests
            && let (Some(group), Ok(applied)) = (self.replicas.group(shard), rows.applied_index())
            && (read.is_ok() || !rows.is_frozen())
        {
            assert!(own.is_none_or(|(own, _)| own == applied), "{shard}: the view has another applied index");
            self.cx.pending_output.trace_events.push(TraceEvent::ReadServed {
                shard,
                replica: group.replica(),
                token,
                applied,
            });
        }
        let PendingDataRequest { op, .. } = self.cx.pending_requests.remove(token).expect("read is pending");
        let read = read.map(|mut reply| {
            if let (Op::Txn(op), DataReply::Done(OpResult::Txn(txn_reply))) = (&op, &mut reply)
                && matches!(**op, TxnOp::ReadWithUnixTime(_))
            {
                self.attach_unix_time_to_reply(shard, txn_reply);
            }
            let time = ttl_timestamps.ttl_clock_millis.unwrap_or(0);
            self.jobs.exports.finish_first_page(reply, shard, rows.view, time, &self.replicas, &self.cx.config)
        });
        self.ready_cycle_state.response_bytes += read.as_ref().map_or(0, response_bytes);
        let reply = read.unwrap_or_else(|_not_owned| {
            let addressed = self.replicas.descriptor(shard);
            DataReply::Refused(RefusalCause::StaleEpoch(self.routes_for_misrouted_key(addressed, op.key())).into())
        });
        Ok(Some(Send::Reply { ticket, reply }))
    }

    /// Removes a pending read that this replica cannot serve, and returns its rejection.
    pub(super) fn refuse_read(&mut self, token: u64) -> Option<Send> {
        let Some(PendingDataRequest { ticket, shard, .. }) = self.cx.pending_requests.remove(token) else {
            return self.jobs.consistent_snapshots.on_leadership_confirmation(token, false);
        };
        Some(Send::Reply {
            ticket,
            reply: DataReply::Refused(self.replicas.to_refusal(shard, RejectionReason::NotLeader)),
        })
    }
}

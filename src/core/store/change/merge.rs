//! The right shard's side of a merge. The leader freezes the shard, and its node sends the rows to the left neighbour,
//! retrying until that shard has them. [`crate::shard`] describes the commands, and [`super::absorb`] the left shard's
//! side.
//!
//! Invariants:
//! - every leader of a frozen shard sends the rows, so a merge survives elections (simulator check `Converged`);
//! - the replicas of a frozen shard are told to remove themselves only once all members of the left shard have its rows
//!   (test `shards_grow_and_shrink_while_their_merges_are_harmed`).

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use crate::{
    engine::{EngineError, Table, View},
    probe::probe,
    raft::{Machine, ProposalOutcome},
    shard::{KvMachine, Reply, ShardStats},
    store::{
        Send, StoreReady, Ticket,
        budget::CycleWorkBudget,
        context::Context,
        lifecycle::replica::Replicas,
        readers::{ReadJobScheduler, job::BackgroundWork},
        shard_route_of,
    },
    threshold::{Threshold, threshold},
    types::{Instant, KeyRange, Shard, ShardId},
    wire::{DataReply, FrozenShard, Op, RangeReply, Refusal, RefusalCause},
};

/// The maximum bytes of rows that all merges together read per ready cycle. A shard that is already being read is
/// finished even if it exceeds the limit.
pub const MERGE_BYTES_PER_CYCLE: Threshold<u64> = threshold!("merge-slice-bytes", 256 << 10);
/// The overhead in bytes that is added to the size of each row's key and content when a shard is measured for a merge.
const ROW_OVERHEAD_BYTES: usize = 8;
/// How long a merge that an administrator requested may hold back new writes while pending ones drain, before the shard
/// is frozen.
const WRITE_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for the node's response to [`Send::AbsorbRequest`], after which the response is considered lost.
const ABSORB_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before a frozen shard's request to be absorbed is sent to its left neighbour again.
const ABSORB_RETRY_DELAY: Duration = Duration::from_millis(300);

enum MergeStage {
    /// The store's next ready cycle checks that the shard is small enough to merge.
    CheckingSize,
    /// Waiting for the outcome of the `Freeze` proposal with this token.
    AwaitingFreezeProposal(u64),
    /// Waiting for the store's next ready cycle to send the frozen shard to its left neighbour.
    SendingFrozenShard,
    /// Waiting for the left neighbour's response to [`Send::AbsorbRequest`].
    AwaitingAbsorbResponse,
    /// The merge job waits for a retry delay before it sends its request to the left neighbour again.
    BackingOff,
}

/// The state of one merge of a shard into its left neighbour. It is kept by the leader of the shard that is being
/// merged away.
struct MergeJob {
    stage: MergeStage,
    /// The time at which the current stage began.
    stage_started_at: Instant,
    /// A copy of the merging shard's state machine, as last seen. The merge job needs its own copy because the local
    /// replica may be destroyed before the job finishes.
    source_shard_machine: KvMachine,
    /// The time at which the left neighbour first reported that it has absorbed this shard's rows.
    absorbed_at: Option<Instant>,
    /// The request to respond to, if an administrator started the merge.
    ticket: Option<Ticket>,
}

/// The action that the store must take after [`MergeJobs::advance`].
pub enum MergeAction {
    /// The store needs to take no action for this merge at the moment.
    Done,
    /// The shard is too large to merge, and its merge job was dropped. The store should wait a while before it reports
    /// the shard to Prophet as idle (a candidate for merging) again.
    TooLarge,
    /// The store must propose a `Freeze` command, and then call [`MergeJobs::on_proposed`].
    Freeze { epoch_version: u64, stats: ShardStats },
}

/// The merges in progress that this store drives. A shard is merged into its left neighbour, and the store that led
/// that shard when the merge began drives the merge. The job may outlive the store's replica of the shard, which the
/// merge itself may destroy.
#[derive(Default)]
pub struct MergeJobs {
    jobs: BTreeMap<ShardId, MergeJob>,
}

impl MergeJobs {
    pub fn len(&self) -> usize {
        self.jobs.len()
    }

    pub fn is_merging(&self, shard: ShardId) -> bool {
        self.jobs.contains_key(&shard)
    }

    /// Starts merging `shard` into its left neighbour at an administrator's request. `key` must be the shard's start
    /// key.
    pub fn merge_at(
        &mut self,
        ticket: Ticket,
        shard: ShardId,
        key: &[u8],
        is_splitting: bool,
        replicas: &Replicas,
        cx: &Context,
    ) -> Result<(), Refusal> {
        let group = replicas.group(shard).expect("caller checked that the replica is open");
        let machine = group.machine().ok_or(RefusalCause::NoSuchShard(shard))?;
        if !group.is_leader() {
            return Err(RefusalCause::NotLeader(Box::new(shard_route_of(group).expect("replica has data"))).into());
        }
        if machine.shard().range.start != key {
            return Err(Refusal::invalid(format!("key: no shard begins there; it lies within {shard}")));
        }
        if machine.has_deleted_ranges() || is_splitting {
            return Err(Refusal::overloaded(format!("{shard} is being split, or is still deleting a range")));
        }
        self.begin(shard, Some(ticket), replicas, cx);
        Ok(())
    }

    /// Starts the merge of a shard that this store leads, or resumes a merge that an earlier leader began.
    pub fn begin(&mut self, shard: ShardId, ticket: Option<Ticket>, replicas: &Replicas, cx: &Context) {
        let Some(machine) = replicas.machine_if_leader(shard).filter(|_| !self.is_merging(shard)).cloned() else {
            return;
        };
        probe!(SplitsAndMerges, machine.is_frozen(), "a leader goes on with a merge that another one has begun");
        let stage = if machine.is_frozen() { MergeStage::SendingFrozenShard } else { MergeStage::CheckingSize };
        self.jobs.insert(
            shard,
            MergeJob { stage, stage_started_at: cx.now, source_shard_machine: machine, absorbed_at: None, ticket },
        );
    }

    fn set_stage(&mut self, shard: ShardId, stage: MergeStage, now: Instant) {
        if let Some(job) = self.jobs.get_mut(&shard) {
            (job.stage, job.stage_started_at) = (stage, now);
        }
    }

    fn respond(&mut self, shard: ShardId, reply: DataReply, out: &mut StoreReady) {
        let ticket = self.jobs.get_mut(&shard).and_then(|job| job.ticket.take());
        ticket.into_iter().for_each(|ticket| out.reply(ticket, reply.clone()));
    }

    /// Drops the job of `shard`, and responds to the administrator with `reason`. If the shard is already frozen, the
    /// merge still completes later.
    pub fn abort(&mut self, shard: ShardId, reason: &str, out: &mut StoreReady) {
        let reply = match self.jobs.get(&shard).map(|job| &job.stage) {
            Some(MergeStage::CheckingSize) => DataReply::Refused(Refusal::unavailable(format!("{shard} {reason}"))),
            _ => DataReply::OutcomeUnknown(format!(
                "{shard} {reason}; if it is already frozen, the merge will still complete"
            )),
        };
        self.respond(shard, reply, out);
        self.jobs.remove(&shard);
    }

    /// Returns the shards whose merge jobs can advance in this ready cycle. A merge that an administrator requested
    /// first waits until all pending writes are applied, because a write that changes the shard's stats makes the
    /// `Freeze` command a no-op.
    pub fn runnable_shards(&self, replicas: &Replicas, are_writes_paused: bool) -> impl Iterator<Item = ShardId> {
        let has_writes = |shard| {
            replicas.group(shard).is_some_and(|group| group.is_leader() && group.fully_applied_position().is_none())
        };
        let runnable = self.jobs.iter().filter(move |(shard, job)| match job.stage {
            MergeStage::CheckingSize => !are_writes_paused && (job.ticket.is_none() || !has_writes(**shard)),
            MergeStage::SendingFrozenShard => true,
            MergeStage::AwaitingFreezeProposal(_) | MergeStage::AwaitingAbsorbResponse | MergeStage::BackingOff => {
                false
            }
        });
        runnable.map(|(shard, _)| *shard)
    }

    /// Advances the merge job of `shard`: checks the shard's size, or sends its rows once it is frozen.
    /// `ttl_clock_millis` is the reading of the shard's TTL clock, or `None` if the leader does not know it yet.
    pub fn advance(
        &mut self,
        shard: ShardId,
        ttl_clock_millis: Option<u64>,
        view: &View,
        budget: &mut CycleWorkBudget,
        replicas: &Replicas,
        cx: &mut Context,
    ) -> Result<MergeAction, EngineError> {
        let job = &self.jobs[&shard];
        assert!(
            matches!(job.stage, MergeStage::CheckingSize | MergeStage::SendingFrozenShard),
            "{shard}: merge job is not runnable"
        );
        if job.absorbed_at.is_some() {
            let right = FrozenShard {
                encoded_state_machine: job.source_shard_machine.encode_metadata().into(),
                rows: Vec::new(),
            };
            self.send_absorb_request(shard, right, true, cx);
            return Ok(MergeAction::Done);
        }
        let epoch_version = job.source_shard_machine.shard().epoch.version;
        let Some(machine) =
            replicas.machine_if_leader(shard).filter(|own| own.shard().epoch.version == epoch_version).cloned()
        else {
            self.abort(shard, "has changed its leader or key range", &mut cx.pending_output);
            return Ok(MergeAction::Done);
        };
        let is_pinned = || {
            machine.is_start_boundary_pinned()
                || cx.pending_requests.ops_of(shard).any(|op| matches!(op, Op::Split { .. }))
        };
        let must_keep_boundary = !machine.is_frozen() && job.ticket.is_none() && is_pinned();
        if must_keep_boundary {
            self.abort(shard, "starts at a boundary that an administrator has pinned", &mut cx.pending_output);
            return Ok(MergeAction::Done);
        }
        let bytes_max = if machine.is_frozen() { usize::MAX } else { FrozenShard::MERGEABLE_BYTES_MAX as usize };
        let Some(rows) = read_all_rows(view, &machine.shard().range, bytes_max, budget)? else {
            let reason = format!("{shard} has over {bytes_max} bytes of rows, and is too large to merge");
            self.respond(shard, DataReply::Refused(Refusal::invalid(reason)), &mut cx.pending_output);
            self.jobs.remove(&shard);
            return Ok(MergeAction::TooLarge);
        };
        if !machine.is_frozen() {
            return Ok(MergeAction::Freeze { epoch_version, stats: machine.stats() });
        }
        let Some(ttl_clock_millis) = ttl_clock_millis else {
            self.set_stage(shard, MergeStage::BackingOff, cx.now);
            return Ok(MergeAction::Done);
        };
        let mut copy = machine.clone().pack_deduplication_state(view)?;
        copy.advance_clock_while_frozen(ttl_clock_millis);
        let right = FrozenShard { encoded_state_machine: copy.encode_metadata().into(), rows };
        if KvMachine::from_frozen(&right).is_none() {
            return Err(EngineError::CorruptRow(format!("the rows of {shard} do not match its checksum")));
        }
        self.jobs.get_mut(&shard).expect("merge job exists").source_shard_machine = machine;
        self.send_absorb_request(shard, right, false, cx);
        Ok(MergeAction::Done)
    }

    /// Records the proposal token of the `Freeze` command, which stops `shard` from serving requests before it is
    /// merged. `None` means that the proposal was rejected, which aborts the merge.
    pub fn on_proposed(&mut self, shard: ShardId, token: Option<u64>, cx: &mut Context) {
        match token {
            Some(token) => self.set_stage(shard, MergeStage::AwaitingFreezeProposal(token), cx.now),
            None => self.abort(shard, "is not accepting proposals right now", &mut cx.pending_output),
        }
    }

    fn send_absorb_request(&mut self, shard: ShardId, right: FrozenShard, is_status_check: bool, cx: &mut Context) {
        assert!(
            self.jobs[&shard].source_shard_machine.is_frozen(),
            "{shard} is sent to its neighbour before it is frozen"
        );
        let start = Bytes::from(self.jobs[&shard].source_shard_machine.shard().range.start.clone());
        cx.pending_output.send_before_commit.push(Send::AbsorbRequest {
            shard,
            start,
            right: Box::new(right),
            is_status_check,
        });
        self.set_stage(shard, MergeStage::AwaitingAbsorbResponse, cx.now);
    }

    /// Handles the outcome of a `Freeze` proposal.
    pub fn on_proposal_outcome(
        &mut self,
        shard: ShardId,
        token: u64,
        outcome: &ProposalOutcome<Reply>,
        cx: &mut Context,
    ) {
        let is_awaited = |job: &MergeJob| matches!(job.stage, MergeStage::AwaitingFreezeProposal(own) if own == token);
        if !self.jobs.get(&shard).is_some_and(is_awaited) {
            return;
        }
        match outcome {
            ProposalOutcome::Applied(Reply::Done) => self.set_stage(shard, MergeStage::SendingFrozenShard, cx.now),
            ProposalOutcome::Unknown => self.abort(shard, "has lost its leader", &mut cx.pending_output),
            _ => {
                self.set_stage(shard, MergeStage::CheckingSize, cx.now);
                self.abort(shard, "has changed before it was frozen", &mut cx.pending_output);
            }
        }
    }

    /// Handles the left neighbour's response to [`Send::AbsorbRequest`], which asked it to take over the keys of
    /// `shard` in a merge. `response` is `None` if there was no response. Returns the descriptor of `shard` once its
    /// replicas may be removed.
    pub fn on_absorb_response(
        &mut self,
        shard: ShardId,
        response: Option<RangeReply>,
        replicas: &Replicas,
        cx: &mut Context,
    ) -> Option<Shard> {
        let job = self.jobs.get_mut(&shard).filter(|job| matches!(job.stage, MergeStage::AwaitingAbsorbResponse))?;
        let is_absorbed = matches!(response, Some(RangeReply::Done | RangeReply::MergeUnconfirmed));
        job.absorbed_at = is_absorbed.then(|| job.absorbed_at.unwrap_or(cx.now));
        let frozen = replicas.descriptor(shard).unwrap_or(job.source_shard_machine.shard()).clone();
        let unknown =
            || DataReply::OutcomeUnknown(format!("{shard} is frozen, but its left neighbour has not responded yet"));
        self.respond(shard, if is_absorbed { RangeReply::Done.into() } else { unknown() }, &mut cx.pending_output);
        if response != Some(RangeReply::Done) {
            self.set_stage(shard, MergeStage::BackingOff, cx.now);
            return None;
        }
        self.jobs.remove(&shard);
        Some(frozen)
    }

    /// Retries the merges whose retry delay has elapsed, and drops the merge jobs that have timed out. Prophet removes
    /// any replicas that a dropped job leaves behind.
    pub fn tick(&mut self, replicas: &Replicas, cx: &mut Context) {
        let mut timed_out = Vec::new();
        for (shard, job) in &mut self.jobs {
            let is_confirmation_overdue =
                job.absorbed_at.is_some_and(|since| cx.now.since(since) > ABSORB_RESPONSE_TIMEOUT);
            match (&job.stage, cx.now.since(job.stage_started_at)) {
                _ if is_confirmation_overdue && replicas.group(*shard).is_none_or(|group| !group.is_leader()) => {
                    timed_out.push(*shard)
                }
                (MergeStage::BackingOff, age) if age >= ABSORB_RETRY_DELAY => {
                    job.stage = MergeStage::SendingFrozenShard
                }
                (MergeStage::CheckingSize, age) if age > WRITE_DRAIN_TIMEOUT => timed_out.push(*shard),
                (MergeStage::AwaitingFreezeProposal(_), _) if replicas.group(*shard).is_none() => {
                    timed_out.push(*shard)
                }
                (MergeStage::AwaitingAbsorbResponse, age) if age > ABSORB_RESPONSE_TIMEOUT => timed_out.push(*shard),
                _ => {}
            }
        }
        timed_out.into_iter().for_each(|shard| self.abort(shard, "was not merged in time", &mut cx.pending_output));
    }

    /// Returns whether a merge job can advance in the next ready cycle.
    #[inline]
    pub fn has_work(&self, replicas: &Replicas, readers: &ReadJobScheduler, are_writes_paused: bool) -> bool {
        self.runnable_shards(replicas, are_writes_paused).next().is_some()
            && !readers.is_waiting_for_prefetch(BackgroundWork::Merges)
    }
}

/// Returns all rows of `range`, or `None` if their size exceeds `bytes_max`.
fn read_all_rows(
    view: &View,
    range: &KeyRange,
    bytes_max: usize,
    budget: &mut CycleWorkBudget,
) -> Result<Option<Vec<(Bytes, Bytes)>>, EngineError> {
    let mut rows = Vec::new();
    let mut bytes = 0;
    for row in view.scan(Table::Data, &range.start, &range.end)? {
        let (key, row) = row?;
        budget.charge_row(key.len() + row.len());
        bytes += key.len() + row.len() + ROW_OVERHEAD_BYTES;
        if bytes > bytes_max {
            return Ok(None);
        }
        rows.push((key.into(), row));
    }
    Ok(Some(rows))
}

//! Splits the shards that this store leads. A split job chooses a key, gets ids from Prophet, proposes `PrepareSplit`,
//! computes the stats of the rows left of the key, and proposes `Split`. [`crate::shard`] explains why there are two
//! commands.
//!
//! A job continues as long as its replica is the leader and the range is unchanged. Otherwise, or on a timeout, the job
//! is dropped and retried later. That is always safe, because `PrepareSplit` has no effect without its `Split`.
//!
//! Invariant: all jobs together read a limited number of rows per ready cycle, so that a large shard does not stall the
//! store (asserted).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;

use crate::{
    engine::{EngineError, View},
    invariant::invariant,
    probe::probe,
    raft::{ApplyState, Group, ProposalOutcome},
    shard::{Command, KvMachine, Reply, RowHeader, ShardStats, find_split_key_near},
    store::{
        Send, Ticket,
        budget::CycleWorkBudget,
        context::Context,
        lifecycle::replica::{Replica, Replicas},
        readers::{ReadJobScheduler, job::BackgroundWork},
        shard_route_of,
    },
    threshold::{Threshold, threshold},
    types::{Epoch, Instant, KeyRange, ReplicaId, Shard, ShardId, TraceEvent},
    wire::{DataReply, OpResult, Refusal, RefusalCause, WriteResult},
};

/// The bytes of rows that all split jobs together read per ready cycle.
pub const SPLIT_SCAN_BYTES_PER_CYCLE: Threshold<u64> = threshold!("split-slice-bytes", 256 << 10);
/// The maximum number of concurrent split jobs. Further oversized shards wait.
const SPLIT_JOBS_MAX: Threshold<usize> = threshold!("split-jobs", 64);
/// A split job is dropped if it waits longer than this for Prophet or for a proposal.
const SPLIT_STAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a failed split is retried.
const SPLIT_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The ids that Prophet allocated for the new shard and its replicas.
type SplitIds = (ShardId, Vec<ReplicaId>);

enum SplitStage {
    /// Scanning the shard for a split key near the middle of its data.
    FindingSplitKey(Option<SplitStatsScan>),
    /// Prophet or a bulk load supplied the split key. The store's next ready cycle moves it, if necessary, to a key at
    /// which a split is allowed.
    KeyChosen,
    /// Waiting for Prophet to allocate ids.
    AwaitingIds,
    /// Prophet has allocated the ids of the new shard and its replicas. The store's next ready cycle proposes
    /// `PrepareSplit`, unless a consistent snapshot has paused writes.
    IdsAllocated(SplitIds),
    /// Waiting for the outcome of the `PrepareSplit` proposal.
    AwaitingPrepareSplit(SplitIds),
    /// The leader is scanning a view to compute the stats of the rows left of the split key. That view may include
    /// writes that were applied after `PrepareSplit`. The `ShardStats` hold the effect of those writes, which is
    /// subtracted from the scan's result to get the stats as of `PrepareSplit`.
    ComputingLeftStats(SplitIds, Option<(SplitStatsScan, ShardStats)>),
    /// The leader has proposed the `Split` command, and is waiting for its outcome. Holds the id of the new shard that
    /// the split creates.
    Splitting(ShardId),
}

/// The state of one split, on the leader of the shard.
struct SplitJob {
    epoch: Epoch,
    /// The split key, or `None` while the job is still searching for one.
    split_key: Option<Bytes>,
    stage: SplitStage,
    /// The time from which the split job's timeout, [`SPLIT_STAGE_TIMEOUT`], is measured.
    stage_timer_started_at: Instant,
    /// The administrator's request to respond to, or `None` for an automatic split by size or load.
    admin_request_ticket: Option<Ticket>,
    /// Whether the new boundary is pinned, so that it is never merged away automatically, however small the shards are.
    is_boundary_pinned: bool,
    /// The token of the proposal whose outcome the job is waiting for.
    pending_proposal_token: Option<u64>,
}

impl SplitJob {
    /// Returns whether the store can advance this split in its next ready cycle. Returns false while the split waits
    /// for Prophet's response or for the outcome of a raft proposal.
    fn is_runnable(&self) -> bool {
        matches!(
            self.stage,
            SplitStage::FindingSplitKey(_)
                | SplitStage::KeyChosen
                | SplitStage::IdsAllocated(_)
                | SplitStage::ComputingLeftStats(..)
        )
    }
}

/// A scan that computes the stats of a key range to prepare a split. It runs in several steps, which all read from the
/// same view of the storage engine.
struct SplitStatsScan {
    view: View,
    range: KeyRange,
    stats: ShardStats,
    /// The number of client keys counted so far.
    key_count: usize,
    /// The last client key that was counted.
    last_key: Vec<u8>,
}

/// The result of one step of the incremental scan over a shard's rows that prepares a split.
#[derive(PartialEq)]
enum SplitScanOutcome {
    /// The ready cycle's budget is exhausted, and rows may remain.
    BudgetExhausted,
    /// The scan stopped because it found this split key.
    FoundSplitKey(Vec<u8>),
    /// The scan has reached the end of its range.
    Finished,
}

/// A scan's stop condition. It is called with each client key, and returns a split boundary to stop the scan there.
type ScanStopCondition<'a> = &'a dyn Fn(&SplitStatsScan, &[u8]) -> Result<Option<Vec<u8>>, EngineError>;

impl SplitStatsScan {
    fn new(view: &View, range: KeyRange) -> SplitStatsScan {
        SplitStatsScan { view: view.clone(), range, stats: ShardStats::default(), key_count: 0, last_key: Vec::new() }
    }

    /// Reads and counts the shard's rows until `stop` reports a key to stop at, this ready cycle's `budget` is
    /// exhausted, or the range ends.
    fn read(&mut self, budget: &mut CycleWorkBudget, stop: ScanStopCondition) -> Result<SplitScanOutcome, EngineError> {
        let mut last_counted_key = None;
        let progress = self.read_rows(budget, stop, &mut last_counted_key);
        // Make the next call resume after the last key that was counted, even if this call failed because a row was not
        // cached.
        if let Some(key) = last_counted_key {
            self.range.start = key;
            self.range.start.push(0);
        }
        progress
    }

    /// Runs the loop of [`Self::read`], which scans the shard's rows for a split. Stores the key of the last row that
    /// was added to the stats in `last_counted_key`.
    fn read_rows(
        &mut self,
        budget: &mut CycleWorkBudget,
        stop: ScanStopCondition,
        last_counted_key: &mut Option<Vec<u8>>,
    ) -> Result<SplitScanOutcome, EngineError> {
        for row in RowHeader::scan(&self.view, &self.range.start, &self.range.end)? {
            let (key, RowHeader { row_without_value: row, stats_contribution: stats, encoded_row_bytes }) = row?;
            // Never choose the key of an internal row, such as a transaction's primary lock, as the split key. Each
            // transaction creates a new primary lock under a new key, so splitting at such keys would produce empty
            // shards endlessly.
            if !row.is_hidden_from_clients(&key) {
                if let Some(boundary) = stop(self, &key)? {
                    return Ok(SplitScanOutcome::FoundSplitKey(boundary));
                }
                self.key_count += 1;
                self.last_key.clone_from(&key);
            }
            invariant!(!budget.is_exhausted(), "split scan exceeded the budget of its ready cycle");
            self.stats = self.stats.plus(stats);
            budget.charge_row(key.len() + encoded_row_bytes);
            *last_counted_key = Some(key);
            if budget.is_exhausted() {
                return Ok(SplitScanOutcome::BudgetExhausted);
            }
        }
        Ok(SplitScanOutcome::Finished)
    }
}

/// The splits in progress for the shards that this store leads.
#[derive(Default)]
pub struct PendingSplits {
    jobs: BTreeMap<ShardId, SplitJob>,
    /// The ids of the new shards that result from splits which this store proposed. An id is added when the split's
    /// proposal completes, and is removed later in the same ready cycle, when the new shard's replica is created.
    new_shards_proposed_locally: BTreeSet<ShardId>,
    /// Shards whose split failed, each with the earliest time for a retry. An entry is kept even after the shard's
    /// replica has left service on this store, because that is itself one of the ways in which a split gets aborted.
    retry_at_by_shard: BTreeMap<ShardId, Instant>,
}

impl PendingSplits {
    /// Returns the number of pending items: split jobs, their proposals, and applied splits whose new replica is not
    /// created yet.
    pub fn len(&self) -> usize {
        self.jobs.len()
            + self.jobs.values().filter(|job| job.pending_proposal_token.is_some()).count()
            + self.new_shards_proposed_locally.len()
    }

    /// Returns whether `shard` is being split.
    pub fn is_splitting(&self, shard: ShardId) -> bool {
        self.jobs.contains_key(&shard)
    }

    /// Starts splitting the shards that exceed their capacity, and drops the jobs that have timed out.
    pub fn tick(&mut self, is_merging: impl Fn(ShardId) -> bool, replicas: &Replicas, cx: &mut Context) {
        let now = cx.now;
        self.retry_at_by_shard.retain(|_, until| *until > now);
        let late = |job: &SplitJob| !job.is_runnable() && now.since(job.stage_timer_started_at) > SPLIT_STAGE_TIMEOUT;
        let late: Vec<_> = self.jobs.iter().filter(|(_, job)| late(job)).map(|(shard, _)| *shard).collect();
        for shard in late {
            self.abort(shard, Refusal::unavailable("the split was not done in time".into()), cx);
        }
        for replica in replicas.iter().filter(|replica| replica.is_leader()) {
            if self.jobs.len() >= SPLIT_JOBS_MAX.get() {
                break;
            }
            let shard = replica.shard;
            let Some(machine) =
                replica.machine().filter(|machine| machine.size_bytes() > cx.config.settings.shard_capacity)
            else {
                continue;
            };
            let is_single = replica.stats_when_unsplittable == Some(machine.stats());
            let must_wait = is_single || self.jobs.contains_key(&shard) || self.retry_at_by_shard.contains_key(&shard);
            let must_wait = must_wait || machine.has_pending_merge_or_deletion() || is_merging(shard);
            if must_wait || machine.shard().peer(replica.id()).is_none() {
                continue;
            }
            let epoch = machine.shard().epoch;
            let stage = SplitStage::FindingSplitKey(None);
            self.jobs.insert(
                shard,
                SplitJob {
                    epoch,
                    split_key: None,
                    stage,
                    stage_timer_started_at: now,
                    admin_request_ticket: None,
                    is_boundary_pinned: false,
                    pending_proposal_token: None,
                },
            );
        }
    }

    /// Starts splitting the shard of `replica` at `key`. `ticket` identifies an administrator's request, and is `None`
    /// for a split that Prophet ordered. If `is_boundary_pinned` is set, the boundary is exactly `key`. Otherwise it is
    /// adjusted to [a legal boundary](find_split_key_near).
    pub fn split_at(
        &mut self,
        ticket: Option<Ticket>,
        replica: &Replica,
        key: Bytes,
        is_boundary_pinned: bool,
        cx: &mut Context,
    ) -> Result<(), Refusal> {
        let shard = replica.shard;
        let group = replica.group().expect("caller checked that the replica is open");
        let machine = group.machine().ok_or(RefusalCause::NoSuchShard(shard))?;
        let Shard { range, epoch, peers, .. } = machine.shard();
        if !group.is_leader() {
            return Err(RefusalCause::NotLeader(Box::new(shard_route_of(group).expect("replica has data"))).into());
        }
        if key <= range.start {
            return Err(Refusal::invalid(format!(
                "key: {shard} begins there already, so there is nothing to split off"
            )));
        }
        if self.jobs.contains_key(&shard) {
            return Err(Refusal::unavailable(format!("{shard} is already being split")));
        }
        if machine.has_unconfirmed_merge() {
            return Err(Refusal::overloaded(format!("a replica of {shard} has not applied its last merge yet")));
        }
        if is_boundary_pinned {
            cx.pending_output.send_before_commit.push(Send::RequestSplitIds { shard, replicas: peers.len() as u32 });
        }
        let epoch = *epoch;
        let stage = if is_boundary_pinned { SplitStage::AwaitingIds } else { SplitStage::KeyChosen };
        let job = SplitJob {
            epoch,
            split_key: Some(key),
            stage,
            stage_timer_started_at: cx.now,
            admin_request_ticket: ticket,
            is_boundary_pinned,
            pending_proposal_token: None,
        };
        self.jobs.insert(shard, job);
        Ok(())
    }

    /// Handles Prophet's response to [`Send::RequestSplitIds`].
    pub fn on_split_ids_allocated(
        &mut self,
        shard: ShardId,
        ids: Option<SplitIds>,
        replicas: &Replicas,
        cx: &mut Context,
    ) {
        let Some(job) = self.jobs.get_mut(&shard).filter(|job| matches!(job.stage, SplitStage::AwaitingIds)) else {
            return;
        };
        // Reject the ids if the new shard's id is already in use by a replica on this store.
        match ids.filter(|(new, _)| replicas.get(*new).is_none()) {
            Some(ids) => job.stage = SplitStage::IdsAllocated(ids),
            None => self.abort(
                shard,
                Refusal::unavailable("Prophet cannot allocate ids for a split at the moment".into()),
                cx,
            ),
        }
    }

    /// Records the proposal `token` of the split job's `PrepareSplit` or `Split` command. `None` means that the
    /// proposal was rejected, which aborts the job.
    pub fn on_proposed(&mut self, shard: ShardId, token: Option<u64>, cx: &mut Context) {
        if token.is_none() {
            return self.abort(shard, Refusal::unavailable(format!("{shard} takes no proposals just now")), cx);
        }
        let job = self.jobs.get_mut(&shard).expect("split job exists after its proposal");
        assert!(
            matches!(job.stage, SplitStage::AwaitingPrepareSplit(_) | SplitStage::Splitting(_)),
            "{shard}: split job is not in a proposing stage"
        );
        assert!(job.pending_proposal_token.is_none(), "{shard}: split job already has a pending proposal");
        job.pending_proposal_token = token;
    }

    /// Handles the outcome of a `PrepareSplit` or `Split` proposal.
    pub fn on_proposal_outcome(
        &mut self,
        shard: ShardId,
        token: u64,
        outcome: &ProposalOutcome<Reply>,
        cx: &mut Context,
    ) {
        // Ignore the outcome unless the shard's current split is waiting for this proposal. A late outcome from an
        // abandoned split must not advance a newer one.
        let Some(job) = self.jobs.get_mut(&shard).filter(|job| job.pending_proposal_token == Some(token)) else {
            return;
        };
        job.pending_proposal_token = None;
        let stage = std::mem::replace(&mut job.stage, SplitStage::AwaitingIds);
        match (stage, outcome) {
            (SplitStage::AwaitingPrepareSplit(ids), ProposalOutcome::Applied(Reply::SplitPrepared)) => {
                (job.stage, job.stage_timer_started_at) = (SplitStage::ComputingLeftStats(ids, None), cx.now);
            }
            (SplitStage::Splitting(new), ProposalOutcome::Applied(Reply::DescriptorChanged(_))) => {
                self.new_shards_proposed_locally.insert(new);
                let ticket = self.jobs.remove(&shard).and_then(|job| job.admin_request_ticket);
                let reply = DataReply::Done(OpResult::Written(WriteResult::APPLIED));
                cx.pending_output.send_after_commit.extend(ticket.map(|ticket| Send::Reply { ticket, reply }));
            }
            (_, ProposalOutcome::Unknown) => {
                probe!(SplitsAndMerges, "leadership is lost in the middle of a split");
                let ticket = self.jobs.remove(&shard).and_then(|job| job.admin_request_ticket);
                let reply = DataReply::OutcomeUnknown("leadership was lost before the split was decided".into());
                cx.pending_output.send_after_commit.extend(ticket.map(|ticket| Send::Reply { ticket, reply }));
            }
            _ => self.abort(shard, Refusal::unavailable(format!("{shard} changed while it was being split")), cx),
        }
    }

    /// Drops the split job of `shard`, delays its retry, and responds to the administrator with `refusal`.
    pub fn abort(&mut self, shard: ShardId, refusal: Refusal, cx: &mut Context) {
        let Some(job) = self.jobs.remove(&shard) else { return };
        self.retry_at_by_shard.insert(shard, cx.now + SPLIT_RETRY_DELAY);
        // Report an unknown outcome if `Split` is already proposed, because it may still be applied.
        let reply = match job.stage {
            SplitStage::Splitting(_) if job.pending_proposal_token.is_some() => {
                DataReply::OutcomeUnknown("timed out waiting for the split to commit; it may still be applied".into())
            }
            _ => DataReply::Refused(refusal),
        };
        cx.pending_output
            .send_before_commit
            .extend(job.admin_request_ticket.map(|ticket| Send::Reply { ticket, reply }));
    }

    /// Returns the shards whose split jobs have rows to read or a command to propose.
    pub fn runnable_shards(&self) -> Vec<ShardId> {
        self.jobs.iter().filter(|(_, job)| job.is_runnable()).map(|(shard, _)| *shard).collect()
    }

    /// Returns the view that the split job of `shard` is scanning, if it has started a scan.
    pub fn view_being_scanned(&self, shard: ShardId) -> Option<&View> {
        match &self.jobs.get(&shard)?.stage {
            SplitStage::FindingSplitKey(Some(scan)) | SplitStage::ComputingLeftStats(_, Some((scan, _))) => {
                Some(&scan.view)
            }
            _ => None,
        }
    }

    /// Advances the split job of `replica`, and returns the command to propose, if any: `PrepareSplit` once Prophet has
    /// allocated the ids for the new shard, and `Split` once all rows before the split key are counted.
    pub fn advance(
        &mut self,
        replica: &mut Replica,
        view: &View,
        budget: &mut CycleWorkBudget,
        cx: &mut Context,
    ) -> Result<Option<Command>, EngineError> {
        let shard = replica.shard;
        let led = replica.group().filter(|group| group.is_leader()).and_then(Group::machine);
        if led.is_none_or(|machine| machine.shard().epoch != self.jobs[&shard].epoch) {
            self.abort(shard, Refusal::unavailable(format!("{shard} changed while it was being split")), cx);
            return Ok(None);
        }
        let job = self.jobs.get_mut(&shard).expect("split job exists");
        if let SplitStage::IdsAllocated(ids) = &job.stage {
            let key = job.split_key.clone().expect("split key is chosen before ids are allocated");
            let command = Command::PrepareSplit { epoch_version: job.epoch.version, key, shard: ids.0 };
            job.stage = SplitStage::AwaitingPrepareSplit(ids.clone());
            return Ok(Some(command));
        }
        self.find_split_key(replica, view, budget, cx)?;
        self.count_rows_before_split_key(shard, view, budget, cx)
    }

    /// Determines the split key, and then requests ids from Prophet.
    fn find_split_key(
        &mut self,
        replica: &mut Replica,
        view: &View,
        budget: &mut CycleWorkBudget,
        cx: &mut Context,
    ) -> Result<(), EngineError> {
        let shard = replica.shard;
        let machine = replica.machine().expect("replica has data");
        let peer_count = machine.shard().peers.len() as u32;
        let range = &machine.shard().range;
        let job = self.jobs.get_mut(&shard).expect("split job exists");
        let boundary = match &mut job.stage {
            SplitStage::KeyChosen => {
                find_split_key_near(view, range, job.split_key.as_ref().expect("split key is set"))?
            }
            SplitStage::FindingSplitKey(scan) => {
                let scan = scan.get_or_insert_with(|| SplitStatsScan::new(view, range.clone()));
                let stop = |scan: &SplitStatsScan, key: &[u8]| {
                    let has_half = scan.key_count > 0 && scan.stats.bytes >= machine.size_bytes() / 2;
                    if has_half { find_split_key_near(&scan.view, range, key) } else { Ok(None) }
                };
                let boundary = match scan.read(budget, &stop)? {
                    SplitScanOutcome::BudgetExhausted => return Ok(()),
                    SplitScanOutcome::FoundSplitKey(boundary) => Some(boundary),
                    SplitScanOutcome::Finished if scan.key_count < 2 => None,
                    SplitScanOutcome::Finished => find_split_key_near(&scan.view, range, &scan.last_key)?,
                };
                if boundary.is_none() {
                    replica.stats_when_unsplittable = Some(scan.stats);
                }
                boundary
            }
            _ => return Ok(()),
        };
        let Some(boundary) = boundary else {
            let reason =
                "key: cannot separate a key from its write ids, or an etcd keyspace's revision row from its log";
            self.abort(shard, Refusal::invalid(reason.into()), cx);
            return Ok(());
        };
        (job.split_key, job.stage, job.stage_timer_started_at) =
            (Some(boundary.into()), SplitStage::AwaitingIds, cx.now);
        cx.pending_output.send_before_commit.push(Send::RequestSplitIds { shard, replicas: peer_count });
        Ok(())
    }

    /// Counts the rows left of the split key within `budget`, and returns the `Split` command once all are counted.
    fn count_rows_before_split_key(
        &mut self,
        shard: ShardId,
        view: &View,
        budget: &mut CycleWorkBudget,
        cx: &mut Context,
    ) -> Result<Option<Command>, EngineError> {
        let Some(job) = self.jobs.get_mut(&shard) else { return Ok(None) };
        let SplitStage::ComputingLeftStats(ids, scan) = &mut job.stage else { return Ok(None) };
        if scan.is_none() {
            let Some(row) = ApplyState::read(view, shard)? else { return Ok(None) };
            let machine = KvMachine::decode(&row.machine_metadata)?;
            // The `PrepareSplit` command is committed, but `view` may predate it. In that case the state machine shows
            // no prepared split yet, so try again later.
            let Some(ours) = machine.prepared_split().filter(|preparation| preparation.new_shard_id == ids.0) else {
                return Ok(None);
            };
            let left = KeyRange { start: machine.shard().range.start.clone(), end: ours.key.to_vec() };
            *scan = Some((SplitStatsScan::new(view, left), ours.left_half_stats_delta));
        }
        let (scan, changed) = scan.as_mut().expect("scan was just created");
        if scan.read(budget, &|_, _| Ok(None))? == SplitScanOutcome::BudgetExhausted {
            return Ok(None);
        }
        let (left, epoch, (new, replicas)) = (scan.stats.minus(*changed), job.epoch, ids.clone());
        (job.stage, job.stage_timer_started_at) = (SplitStage::Splitting(new), cx.now);
        let is_pinned = job.is_boundary_pinned;
        cx.pending_output.trace_events.push(TraceEvent::SplitProposed { shard });
        Ok(Some(Command::Split { epoch, shard: new, replicas, left, is_pinned }))
    }

    /// Returns whether this store proposed the split that creates the shard `new`. Returns true only once per split.
    pub fn take_split_proposed_locally(&mut self, new: ShardId) -> bool {
        self.new_shards_proposed_locally.remove(&new)
    }

    /// Returns whether a split job can advance in the next ready cycle, provided that writes are not paused.
    #[inline]
    pub fn has_work(&self, readers: &ReadJobScheduler) -> bool {
        self.jobs.values().any(SplitJob::is_runnable) && !readers.is_waiting_for_prefetch(BackgroundWork::SplitScans)
    }
}

//! Splits the shards that this store leads. A split job chooses a key, gets ids from Prophet, proposes `PrepareSplit`,
//! computes the stats of the rows left of the key, and proposes `Split`. [`crate::shard`] explains why there are two
//! commands.
//!
//! A job continues as long as its replica is the leader and the range is unchanged. Otherwise, or on a timeout, the job
//! is dropped and retried later. That is always safe, because `PrepareSplit` has no effect without its `Split`.
//!
//! Invariant: all jobs together read a limited number of rows per turn, so that a large shard does not stall the store
//! (asserted).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;

use crate::{
    engine::{EngineError, View},
    invariant::invariant,
    planted,
    probe::probe,
    raft::{Group, GroupRow, Outcome},
    shard::{Command, Head, KvMachine, Reply, Sums, legal_boundary},
    store::{
        Send, Ticket,
        budget::Budget,
        feature::{Conditions, Context, Feature},
        readers::job::Slice,
        route,
    },
    threshold::{Threshold, threshold},
    types::{Epoch, Fact, Instant, KeyRange, ReplicaId, Shard, ShardId},
    wire::{Answer, DataReply, Refusal, RefusalCause, Written},
};

/// The bytes of rows that all split jobs together read per turn.
pub const SLICE_BYTES: Threshold<u64> = threshold!("split-slice-bytes", 256 << 10);
/// The maximum number of concurrent split jobs. Further oversized shards wait.
const JOBS_MAX: Threshold<usize> = threshold!("split-jobs", 64);
/// A split job is dropped if it waits longer than this for Prophet or for a proposal.
const PATIENCE: Duration = Duration::from_secs(5);
/// The delay before a failed split is retried.
const PAUSE: Duration = Duration::from_secs(2);

/// The ids that Prophet allocated for the new shard and its replicas.
type Ids = (ShardId, Vec<ReplicaId>);

enum Stage {
    /// Scanning the shard for a split key near the middle of its data.
    Searching(Option<Scan>),
    /// Prophet or a bulk load supplied the key. The next turn adjusts it to a legal boundary.
    Chosen,
    /// Waiting for Prophet to allocate ids.
    Asking,
    /// The ids have arrived. The next turn proposes `PrepareSplit`, unless a consistent snapshot has paused writes.
    Named(Ids),
    /// Waiting for the outcome of the `PrepareSplit` proposal.
    Preparing(Ids),
    /// Computing the stats of the rows left of the split key. The `Sums` are the changes between `PrepareSplit` and the
    /// scanned view, which must be subtracted.
    Counting(Ids, Option<(Scan, Sums)>),
    /// Waiting for the outcome of the `Split` proposal, which creates the given shard.
    Splitting(ShardId),
}

/// The state of one split, on the leader of the shard.
struct Job {
    epoch: Epoch,
    key: Option<Bytes>,
    stage: Stage,
    since: Instant,
    /// The administrator's request to respond to, or `None` for an automatic split by size or load.
    ticket: Option<Ticket>,
    /// Whether the new boundary is pinned, so that it is never merged away automatically, however small the shards are.
    pins: bool,
    /// The token of the proposal whose outcome the job is waiting for.
    proposal: Option<u64>,
}

impl Job {
    /// Returns whether the job can advance in a turn, rather than waiting for a response.
    fn is_due(&self) -> bool {
        matches!(self.stage, Stage::Searching(_) | Stage::Chosen | Stage::Named(_) | Stage::Counting(..))
    }
}

/// An incremental scan that accumulates the stats of a key range, from a single view.
struct Scan {
    view: View,
    range: KeyRange,
    sums: Sums,
    /// The number of client keys counted so far.
    keys: usize,
    /// The last client key that was counted.
    last: Vec<u8>,
}

/// The result of one increment of a split's scan.
#[derive(PartialEq)]
enum Progress {
    /// The turn's budget is exhausted, and rows may remain.
    More,
    /// The stop condition returned this split boundary.
    Stopped(Vec<u8>),
    /// The scan has reached the end of its range.
    Over,
}

/// A scan's stop condition. It is called with each client key, and returns a split boundary to stop the scan there.
type Stop<'a> = &'a dyn Fn(&Scan, &[u8]) -> Result<Option<Vec<u8>>, EngineError>;

impl Scan {
    fn new(view: &View, range: KeyRange) -> Scan {
        Scan { view: view.clone(), range, sums: Sums::default(), keys: 0, last: Vec::new() }
    }

    /// Reads rows until `stop` returns a boundary, the budget is exhausted, or the range ends.
    fn read(&mut self, budget: &mut Budget, stop: Stop) -> Result<Progress, EngineError> {
        let mut counted = None;
        let progress = self.read_rows(budget, stop, &mut counted);
        // Resume after the last counted key, even if this call failed on an uncached row.
        if let Some(key) = counted {
            self.range.start = key;
            self.range.start.push(0);
        }
        progress
    }

    /// Runs the scan loop of [`Self::read`], and stores the key of the last counted row in `counted`.
    fn read_rows(
        &mut self,
        budget: &mut Budget,
        stop: Stop,
        counted: &mut Option<Vec<u8>>,
    ) -> Result<Progress, EngineError> {
        for row in Head::scan(&self.view, &self.range.start, &self.range.end)? {
            let (key, Head { row, sums, bytes }) = row?;
            // Never split at an internal row. Each transaction has a new primary lock, so such splits would produce
            // empty shards endlessly.
            if !row.is_private(&key) {
                if let Some(boundary) = stop(self, &key)? {
                    return Ok(Progress::Stopped(boundary));
                }
                self.keys += 1;
                self.last.clone_from(&key);
            }
            invariant!(!budget.is_over(), "a split reads more rows than its turn may");
            self.sums = self.sums.plus(sums);
            budget.take(key.len() + bytes);
            *counted = Some(key);
            if budget.is_over() {
                return Ok(Progress::More);
            }
        }
        Ok(Progress::Over)
    }
}

/// The splits in progress for the shards that this store leads.
#[derive(Default)]
pub struct Splits {
    jobs: BTreeMap<ShardId, Job>,
    /// The new shards of splits that this store proposed. An entry lives from the proposal's outcome until the same
    /// turn creates the replica.
    decided: BTreeSet<ShardId>,
    /// Shards whose split failed, each with the earliest time for a retry.
    not_before: BTreeMap<ShardId, Instant>,
    /// Shards that cannot be split because they hold a single key, with their stats at that time. They are scanned
    /// again once the stats change.
    single: BTreeMap<ShardId, Sums>,
}

impl Splits {
    /// Returns the amount of pending split work: jobs, their proposals, and applied splits whose replica is not created
    /// yet.
    pub fn len(&self) -> usize {
        self.jobs.len() + self.jobs.values().filter(|job| job.proposal.is_some()).count() + self.decided.len()
    }

    /// Returns whether `shard` is being split.
    pub fn has(&self, shard: ShardId) -> bool {
        self.jobs.contains_key(&shard)
    }

    /// Starts splitting the shards that exceed their capacity, and drops the jobs that have timed out.
    pub fn tick(&mut self, is_merging: impl Fn(ShardId) -> bool, cx: &mut Context) {
        let now = cx.now;
        self.not_before.retain(|_, until| *until > now);
        let late = |job: &Job| !job.is_due() && now.since(job.since) > PATIENCE;
        let late: Vec<_> = self.jobs.iter().filter(|(_, job)| late(job)).map(|(shard, _)| *shard).collect();
        for shard in late {
            self.end(shard, Refusal::unavailable("the split was not done in time".into()), cx);
        }
        for (shard, group) in cx.replicas.groups().filter(|(_, group)| group.leads()) {
            if self.jobs.len() >= JOBS_MAX.get() {
                break;
            }
            let Some(machine) = group.machine().filter(|machine| machine.bytes() > cx.config.settings.shard_capacity)
            else {
                continue;
            };
            let is_single = self.single.get(&shard) == Some(&machine.sums());
            let waits = is_single || self.jobs.contains_key(&shard) || self.not_before.contains_key(&shard);
            let waits = waits || machine.is_unsettled() || is_merging(shard);
            if waits || machine.shard().peer(group.replica()).is_none() {
                continue;
            }
            let (epoch, stage) = (machine.shard().epoch, Stage::Searching(None));
            self.jobs
                .insert(shard, Job { epoch, key: None, stage, since: now, ticket: None, pins: false, proposal: None });
        }
    }

    /// Starts splitting `shard` at `key`, for the administrator with `ticket` or for Prophet. If `pins` is set, the
    /// boundary is exactly `key`. Otherwise it is adjusted to [a legal boundary](legal_boundary).
    pub fn split_at(
        &mut self,
        ticket: Option<Ticket>,
        shard: ShardId,
        key: Bytes,
        pins: bool,
        cx: &mut Context,
    ) -> Result<(), Refusal> {
        let group = cx.replicas.group(shard).expect("the caller has looked");
        let machine = group.machine().ok_or(RefusalCause::NoSuchShard(shard))?;
        let Shard { range, epoch, peers, .. } = machine.shard();
        if !group.leads() {
            return Err(RefusalCause::NotLeader(Box::new(route(group).expect("it has a machine"))).into());
        }
        if key <= range.start {
            return Err(Refusal::invalid(format!(
                "key: {shard} begins there already, so there is nothing to split off"
            )));
        }
        if self.jobs.contains_key(&shard) {
            return Err(Refusal::unavailable(format!("{shard} is being split just now")));
        }
        let is_grown = machine.is_grown();
        planted!(SplitWhileGrown, let is_grown = false);
        if is_grown {
            return Err(Refusal::overloaded(format!("a replica of {shard} has not applied its last merge yet")));
        }
        if pins {
            cx.out.send_before_commit.push(Send::AskSplitIds { shard, replicas: peers.len() as u32 });
        }
        let (epoch, since) = (*epoch, cx.now);
        let stage = if pins { Stage::Asking } else { Stage::Chosen };
        let job = Job { epoch, key: Some(key), stage, since, ticket, pins, proposal: None };
        self.jobs.insert(shard, job);
        Ok(())
    }

    /// Handles Prophet's response to [`Send::AskSplitIds`].
    pub fn take_ids(&mut self, shard: ShardId, ids: Option<Ids>, cx: &mut Context) {
        let Some(job) = self.jobs.get_mut(&shard).filter(|job| matches!(job.stage, Stage::Asking)) else { return };
        // Reject ids that are already in use: a new shard cannot have a replica on this store yet.
        match ids.filter(|(new, _)| cx.replicas.get(*new).is_none()) {
            Some(ids) => job.stage = Stage::Named(ids),
            None => self.end(shard, Refusal::unavailable("Prophet gives no ids for a split just now".into()), cx),
        }
    }

    /// Records that the job's command was proposed under `token`. `None` means that the proposal was rejected, which
    /// ends the job.
    pub fn proposed(&mut self, shard: ShardId, token: Option<u64>, cx: &mut Context) {
        if token.is_none() {
            return self.end(shard, Refusal::unavailable(format!("{shard} takes no proposals just now")), cx);
        }
        let job = self.jobs.get_mut(&shard).expect("it has just given its command");
        assert!(matches!(job.stage, Stage::Preparing(_) | Stage::Splitting(_)), "{shard}: its split has no command");
        assert!(job.proposal.is_none(), "{shard}: its split has two proposals");
        job.proposal = token;
    }

    /// Handles the outcome of a `PrepareSplit` or `Split` proposal.
    pub fn outcome(&mut self, shard: ShardId, token: u64, outcome: &Outcome<Reply>, cx: &mut Context) {
        // A late outcome of a dropped job must not advance the shard's next job.
        let Some(job) = self.jobs.get_mut(&shard).filter(|job| job.proposal == Some(token)) else { return };
        job.proposal = None;
        let stage = std::mem::replace(&mut job.stage, Stage::Asking);
        match (stage, outcome) {
            (Stage::Preparing(ids), Outcome::Applied(Reply::Prepared)) => {
                (job.stage, job.since) = (Stage::Counting(ids, None), cx.now);
            }
            (Stage::Splitting(new), Outcome::Applied(Reply::Changed(_))) => {
                self.decided.insert(new);
                let ticket = self.jobs.remove(&shard).and_then(|job| job.ticket);
                let reply = DataReply::Done(Answer::Written(Written::DONE));
                cx.out.send_after_commit.extend(ticket.map(|ticket| Send::Reply { ticket, reply }));
            }
            (_, Outcome::Unknown) => {
                probe!(SplitsAndMerges, "leadership is lost in the middle of a split");
                let ticket = self.jobs.remove(&shard).and_then(|job| job.ticket);
                let reply = DataReply::Unknown("leadership was lost before the split was decided".into());
                cx.out.send_after_commit.extend(ticket.map(|ticket| Send::Reply { ticket, reply }));
            }
            _ => self.end(shard, Refusal::unavailable(format!("{shard} changed while it was being split")), cx),
        }
    }

    /// Drops the split job of `shard`, delays its retry, and responds to the administrator with `refusal`.
    pub fn end(&mut self, shard: ShardId, refusal: Refusal, cx: &mut Context) {
        let Some(job) = self.jobs.remove(&shard) else { return };
        self.not_before.insert(shard, cx.now + PAUSE);
        // Report an unknown outcome if `Split` is already proposed, because it may still be applied.
        let reply = match job.stage {
            Stage::Splitting(_) if job.proposal.is_some() => {
                DataReply::Unknown("the split was not decided in time".into())
            }
            _ => DataReply::Refused(refusal),
        };
        cx.out.send_before_commit.extend(job.ticket.map(|ticket| Send::Reply { ticket, reply }));
    }

    /// Returns the shards whose split jobs have rows to read or a command to propose.
    pub fn due(&self) -> Vec<ShardId> {
        self.jobs.iter().filter(|(_, job)| job.is_due()).map(|(shard, _)| *shard).collect()
    }

    /// Returns the view that the split job of `shard` is scanning, if it has started a scan.
    pub fn view_of(&self, shard: ShardId) -> Option<&View> {
        match &self.jobs.get(&shard)?.stage {
            Stage::Searching(Some(scan)) | Stage::Counting(_, Some((scan, _))) => Some(&scan.view),
            _ => None,
        }
    }

    /// Advances the split job of `shard`, and returns the command to propose, if any: `PrepareSplit` once the job has
    /// its ids, and `Split` once all rows left of the key are counted.
    pub fn advance(
        &mut self,
        shard: ShardId,
        view: &View,
        budget: &mut Budget,
        cx: &mut Context,
    ) -> Result<Option<Command>, EngineError> {
        let led = cx.replicas.group(shard).filter(|group| group.leads()).and_then(Group::machine);
        if led.is_none_or(|machine| machine.shard().epoch != self.jobs[&shard].epoch) {
            self.end(shard, Refusal::unavailable(format!("{shard} changed while it was being split")), cx);
            return Ok(None);
        }
        let job = self.jobs.get_mut(&shard).expect("listed by the caller");
        if let Stage::Named(ids) = &job.stage {
            let key = job.key.clone().expect("ids are asked for once the key is known");
            let command = Command::PrepareSplit { epoch_version: job.epoch.version, key, shard: ids.0 };
            job.stage = Stage::Preparing(ids.clone());
            return Ok(Some(command));
        }
        self.search(shard, view, budget, cx)?;
        self.count(shard, view, budget, cx)
    }

    /// Determines the split key, and then requests ids from Prophet.
    fn search(
        &mut self,
        shard: ShardId,
        view: &View,
        budget: &mut Budget,
        cx: &mut Context,
    ) -> Result<(), EngineError> {
        let group = cx.replicas.group(shard).expect("the caller has looked");
        let machine = group.machine().expect("only a machine is split");
        let range = &machine.shard().range;
        let job = self.jobs.get_mut(&shard).expect("listed by the caller");
        let boundary = match &mut job.stage {
            Stage::Chosen => legal_boundary(view, range, job.key.as_ref().expect("it was chosen"))?,
            Stage::Searching(scan) => {
                let scan = scan.get_or_insert_with(|| Scan::new(view, range.clone()));
                let stop = |scan: &Scan, key: &[u8]| {
                    let has_half = scan.keys > 0 && scan.sums.bytes >= machine.bytes() / 2;
                    if has_half { legal_boundary(&scan.view, range, key) } else { Ok(None) }
                };
                let boundary = match scan.read(budget, &stop)? {
                    Progress::More => return Ok(()),
                    Progress::Stopped(boundary) => Some(boundary),
                    Progress::Over if scan.keys < 2 => None,
                    Progress::Over => legal_boundary(&scan.view, range, &scan.last)?,
                };
                if boundary.is_none() {
                    self.single.insert(shard, scan.sums);
                }
                boundary
            }
            _ => return Ok(()),
        };
        let Some(boundary) = boundary else {
            let why =
                "key: a key stays in the shard of its write ids, and the head of an etcd keyspace in that of its log";
            self.end(shard, Refusal::invalid(why.into()), cx);
            return Ok(());
        };
        (job.key, job.stage, job.since) = (Some(boundary.into()), Stage::Asking, cx.now);
        cx.out.send_before_commit.push(Send::AskSplitIds { shard, replicas: machine.shard().peers.len() as u32 });
        Ok(())
    }

    /// Counts the rows left of the split key within `budget`, and returns the `Split` command once all are counted.
    fn count(
        &mut self,
        shard: ShardId,
        view: &View,
        budget: &mut Budget,
        cx: &mut Context,
    ) -> Result<Option<Command>, EngineError> {
        let Some(job) = self.jobs.get_mut(&shard) else { return Ok(None) };
        let Stage::Counting(ids, scan) = &mut job.stage else { return Ok(None) };
        if scan.is_none() {
            let Some(row) = GroupRow::read(view, shard)? else { return Ok(None) };
            let machine = KvMachine::decode(&row.machine)?;
            // `PrepareSplit` is committed, but may not be visible in this view yet.
            let Some(ours) = machine.preparation().filter(|preparation| preparation.shard == ids.0) else {
                return Ok(None);
            };
            let left = KeyRange { start: machine.shard().range.start.clone(), end: ours.key.to_vec() };
            *scan = Some((Scan::new(view, left), ours.changed));
        }
        let (scan, changed) = scan.as_mut().expect("made just now");
        if scan.read(budget, &|_, _| Ok(None))? == Progress::More {
            return Ok(None);
        }
        let (left, epoch, (new, replicas)) = (scan.sums.minus(*changed), job.epoch, ids.clone());
        planted!(CountChangesTwice, let left = scan.sums);
        (job.stage, job.since) = (Stage::Splitting(new), cx.now);
        let is_pinned = job.pins;
        cx.out.facts.push(Fact::SplitProposed { shard });
        Ok(Some(Command::Split { epoch, shard: new, replicas, left, is_pinned }))
    }

    /// Returns whether this store proposed the split that creates the shard `new`. Returns true only once per split.
    pub fn take_decided(&mut self, new: ShardId) -> bool {
        self.decided.remove(&new)
    }
}

impl Feature for Splits {
    #[inline]
    fn has_work(&self, when: &Conditions) -> bool {
        !when.are_writes_paused && self.jobs.values().any(Job::is_due) && !when.readers.is_reading(Slice::Splits)
    }

    fn replica_gone(&mut self, shard: ShardId, cx: &mut Context) {
        self.single.remove(&shard);
        self.end(shard, Refusal::unavailable(format!("the replica of {shard} is gone")), cx);
    }
}

//! Splits of the shards that this store leads: choose a key, get ids from Prophet, propose the preparation, count the
//! rows left of the key, propose the split. [`crate::shard`] says why there are two commands.
//!
//! A job continues while its replica leads and the range stays the same. Otherwise, and when it takes too long, it is
//! dropped and begun again later. That is always safe: a preparation without its split has no effect.
//!
//! Invariant: all jobs together read a limited number of rows in a turn, so that a large shard does not hold up the
//! store (asserted).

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

/// Bytes of rows that one turn reads.
pub const SLICE_BYTES: Threshold<u64> = threshold!("split-slice-bytes", 256 << 10);
/// Jobs at once. More shards wait.
const JOBS_MAX: Threshold<usize> = threshold!("split-jobs", 64);
/// A job that waits for longer is dropped.
const PATIENCE: Duration = Duration::from_secs(5);
/// The pause before a failed split is tried again.
const PAUSE: Duration = Duration::from_secs(2);

/// The new shard and its replicas.
type Ids = (ShardId, Vec<ReplicaId>);

enum Stage {
    /// Searches a key near the middle.
    Searching(Option<Scan>),
    /// Has a key from Prophet or from a bulk load. A turn makes a legal boundary of it.
    Chosen,
    /// Waits for Prophet's ids.
    Asking,
    /// Has the ids. A turn proposes the preparation, unless writes are paused for a cut.
    Named(Ids),
    /// Waits for `PrepareSplit`.
    Preparing(Ids),
    /// Counts the rows left of the key. `Sums` are the changes between the preparation and the view, to be subtracted.
    Counting(Ids, Option<(Scan, Sums)>),
    /// Waits for `Split`, which creates this shard.
    Splitting(ShardId),
}

struct Job {
    epoch: Epoch,
    key: Option<Bytes>,
    stage: Stage,
    since: Instant,
    /// The administrator's request; `None` if the shard was too large or too busy.
    ticket: Option<Ticket>,
    /// Whether the new boundary is to stay, however small the shards are.
    pins: bool,
    /// The token of the proposal that the job waits for.
    proposal: Option<u64>,
}

impl Job {
    /// Whether it goes on in a turn, and waits for no answer.
    fn is_due(&self) -> bool {
        matches!(self.stage, Stage::Searching(_) | Stage::Chosen | Stage::Named(_) | Stage::Counting(..))
    }
}

/// Rows of a view, read in slices.
struct Scan {
    view: View,
    range: KeyRange,
    sums: Sums,
    /// The number of clients' keys that are counted, and the last of them.
    keys: usize,
    last: Vec<u8>,
}

/// How far a scan got.
#[derive(PartialEq)]
enum Progress {
    /// The budget is used up.
    More,
    /// `stop` has given this boundary.
    Stopped(Vec<u8>),
    /// All rows are counted.
    Over,
}

/// Gives a boundary for the next key of a client, if a scan is to stop there.
type Stop<'a> = &'a dyn Fn(&Scan, &[u8]) -> Result<Option<Vec<u8>>, EngineError>;

impl Scan {
    fn new(view: &View, range: KeyRange) -> Scan {
        Scan { view: view.clone(), range, sums: Sums::default(), keys: 0, last: Vec::new() }
    }

    /// Reads rows until `stop` gives a boundary, the budget is used up, or none is left.
    fn read(&mut self, budget: &mut Budget, stop: Stop) -> Result<Progress, EngineError> {
        let mut counted = None;
        let progress = self.read_rows(budget, stop, &mut counted);
        // The next slice begins after this key, also if this one has ended at a cold row.
        if let Some(key) = counted {
            self.range.start = key;
            self.range.start.push(0);
        }
        progress
    }

    /// As [`Self::read`]. `counted` gets the key of the last row that it has counted.
    fn read_rows(
        &mut self,
        budget: &mut Budget,
        stop: Stop,
        counted: &mut Option<Vec<u8>>,
    ) -> Result<Progress, EngineError> {
        for row in Head::scan(&self.view, &self.range.start, &self.range.end)? {
            let (key, Head { row, sums, bytes }) = row?;
            // Each transaction has another primary lock, so splits at private rows would leave empty shards without end.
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

/// The splits of a store.
#[derive(Default)]
pub struct Splits {
    jobs: BTreeMap<ShardId, Job>,
    /// New shards of splits that this store proposed, from the result of the proposal until the same turn creates them.
    decided: BTreeSet<ShardId>,
    /// Shards that could not be split, and when to try again.
    not_before: BTreeMap<ShardId, Instant>,
    /// Shards with a single key, and their sums then. They are looked at again when the sums change.
    single: BTreeMap<ShardId, Sums>,
}

impl Splits {
    /// The number of splits under way.
    pub fn len(&self) -> usize {
        self.jobs.len() + self.jobs.values().filter(|job| job.proposal.is_some()).count() + self.decided.len()
    }

    /// Whether `shard` is being split.
    pub fn has(&self, shard: ShardId) -> bool {
        self.jobs.contains_key(&shard)
    }

    /// Begins to split shards over their capacity, and drops jobs that take too long.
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

    /// Splits a shard at `key` for the administrator with this ticket, or for Prophet. A boundary that the
    /// administrator `pins` is exactly that key, and any other becomes [a legal one](legal_boundary).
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

    /// Prophet's answer to [`Send::AskSplitIds`].
    pub fn take_ids(&mut self, shard: ShardId, ids: Option<Ids>, cx: &mut Context) {
        let Some(job) = self.jobs.get_mut(&shard).filter(|job| matches!(job.stage, Stage::Asking)) else { return };
        // A new shard has no replica here yet.
        match ids.filter(|(new, _)| cx.replicas.get(*new).is_none()) {
            Some(ids) => job.stage = Stage::Named(ids),
            None => self.end(shard, Refusal::unavailable("Prophet gives no ids for a split just now".into()), cx),
        }
    }

    /// The job's command was proposed under `token`, or refused.
    pub fn proposed(&mut self, shard: ShardId, token: Option<u64>, cx: &mut Context) {
        if token.is_none() {
            return self.end(shard, Refusal::unavailable(format!("{shard} takes no proposals just now")), cx);
        }
        let job = self.jobs.get_mut(&shard).expect("it has just given its command");
        assert!(matches!(job.stage, Stage::Preparing(_) | Stage::Splitting(_)), "{shard}: its split has no command");
        assert!(job.proposal.is_none(), "{shard}: its split has two proposals");
        job.proposal = token;
    }

    /// The result of a proposal.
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

    pub fn end(&mut self, shard: ShardId, refusal: Refusal, cx: &mut Context) {
        let Some(job) = self.jobs.remove(&shard) else { return };
        self.not_before.insert(shard, cx.now + PAUSE);
        // The proposed split may still be applied.
        let reply = match job.stage {
            Stage::Splitting(_) if job.proposal.is_some() => {
                DataReply::Unknown("the split was not decided in time".into())
            }
            _ => DataReply::Refused(refusal),
        };
        cx.out.send_before_commit.extend(job.ticket.map(|ticket| Send::Reply { ticket, reply }));
    }

    /// The shards whose jobs have rows to read, or a command to propose.
    pub fn due(&self) -> Vec<ShardId> {
        self.jobs.iter().filter(|(_, job)| job.is_due()).map(|(shard, _)| *shard).collect()
    }

    /// The view whose rows the job of `shard` reads, once it has begun.
    pub fn view_of(&self, shard: ShardId) -> Option<&View> {
        match &self.jobs.get(&shard)?.stage {
            Stage::Searching(Some(scan)) | Stage::Counting(_, Some((scan, _))) => Some(&scan.view),
            _ => None,
        }
    }

    /// Goes on with the job of a shard that is due. Gives the command to propose: the preparation once the job has its
    /// ids, and the split once all rows left of its key are counted.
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

    /// Finds the boundary, and asks Prophet for ids.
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
            // The preparation is committed, but may not be in this view yet.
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

    /// Whether this store proposed the split that creates `new`. True only once.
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

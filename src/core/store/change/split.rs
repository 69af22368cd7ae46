//! Splits of the shards that this store leads: choose a key, get ids from Prophet, propose the preparation, count the
//! rows left of the key, propose the split. [`crate::shard`] says why there are two commands.
//!
//! A job continues while its replica leads and the range stays the same. Otherwise, and when it takes too long, it is
//! dropped and begun again later. That is always safe: a preparation without its split has no effect.
//!
//! Invariant: all jobs together read a limited number of rows in a turn, so that a large shard does not hold up the
//! store.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;

use crate::{
    engine::{Batch, EngineError, View},
    planted::{Bug, planted},
    probe::probe,
    raft::{Group, GroupRow, Outcome},
    shard::{Command, Head, KvMachine, Reply, Sums},
    store::{Send, Store, Ticket, budget::Budget, lifecycle::replica::FirstLeader, route, tokens::Proposer},
    types::{Epoch, Fact, Instant, KeyRange, ReplicaId, Shard, ShardId},
    wire::{Answer, DataReply, Refusal, Written, decode},
};

/// Bytes of rows that one turn reads.
const SLICE_BYTES: u64 = 256 << 10;
/// Jobs at once. More shards wait.
const JOBS_MAX: usize = 64;
/// A job that waits for longer is dropped.
const PATIENCE: Duration = Duration::from_secs(5);
/// The pause before a failed split is tried again.
const PAUSE: Duration = Duration::from_secs(2);

/// The new shard and its replicas.
type Ids = (ShardId, Vec<ReplicaId>);

enum Stage {
    /// Searches a key near the middle.
    Searching(Option<Scan>),
    /// Waits for Prophet's ids.
    Asking,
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
}

/// Rows of a view, read in slices.
struct Scan {
    view: View,
    range: KeyRange,
    sums: Sums,
    keys: usize,
    last: Vec<u8>,
}

/// How far a scan got.
#[derive(PartialEq)]
enum Progress {
    /// The budget is used up.
    More,
    /// `stop` said so at the row `last`, which is not counted.
    Stopped,
    /// All rows are counted, `last` included.
    Over,
}

impl Scan {
    fn new(view: &View, range: KeyRange) -> Scan {
        Scan { view: view.clone(), range, sums: Sums::default(), keys: 0, last: Vec::new() }
    }

    /// Reads rows until `stop` is true, the budget is used up, or none is left.
    fn read(&mut self, budget: &mut Budget, stop: impl Fn(&Scan) -> bool) -> Result<Progress, EngineError> {
        for row in Head::scan(&self.view, &self.range.start, &self.range.end)? {
            let (key, Head { row, sums, bytes }) = row?;
            // Each transaction has another anchor, so splits at anchors would leave empty shards without end.
            let is_anchor = row.hold.is_some_and(|hold| hold.holder.anchor == key);
            if !is_anchor && stop(self) {
                self.last = key;
                return Ok(Progress::Stopped);
            }
            self.sums = self.sums.plus(sums);
            budget.take(key.len() + bytes);
            if !is_anchor {
                self.keys += 1;
                self.last.clone_from(&key);
            }
            if budget.is_over() {
                // The next slice begins after this key.
                self.range.start = key;
                self.range.start.push(0);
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
    /// By token of a proposal: the shard of its job.
    tokens: BTreeMap<u64, ShardId>,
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
        self.jobs.len() + self.tokens.len() + self.decided.len()
    }

    /// Whether `shard` is being split.
    pub fn has(&self, shard: ShardId) -> bool {
        self.jobs.contains_key(&shard)
    }

    /// Whether a job has rows to read.
    pub fn has_work(&self) -> bool {
        self.jobs.values().any(|job| matches!(job.stage, Stage::Searching(_) | Stage::Counting(..)))
    }
}

impl Store {
    /// Begins to split shards over their capacity, and drops jobs that take too long.
    pub(in crate::store) fn look_for_splits(&mut self, now: Instant) {
        self.splits.not_before.retain(|_, until| *until > now);
        let late = |job: &Job| {
            let waits = !matches!(job.stage, Stage::Searching(_) | Stage::Counting(..));
            waits && now.since(job.since) > PATIENCE
        };
        let late: Vec<_> = self.splits.jobs.iter().filter(|(_, job)| late(job)).map(|(shard, _)| *shard).collect();
        for shard in late {
            self.end_split(shard, Refusal::Unavailable("the split was not done in time".into()));
        }
        for (shard, group) in self.replicas.groups().filter(|(_, group)| group.leads()) {
            if self.splits.jobs.len() >= JOBS_MAX {
                break;
            }
            let Some(machine) = group.machine().filter(|machine| machine.bytes() > self.config.settings.shard_capacity)
            else {
                continue;
            };
            let is_single = self.splits.single.get(&shard) == Some(&machine.sums());
            let waits =
                is_single || self.splits.jobs.contains_key(&shard) || self.splits.not_before.contains_key(&shard);
            let waits = waits || machine.is_unsettled() || self.merges.has(shard);
            if waits || machine.shard().peer(group.replica()).is_none() {
                continue;
            }
            let (epoch, stage) = (machine.shard().epoch, Stage::Searching(None));
            self.splits.jobs.insert(shard, Job { epoch, key: None, stage, since: now, ticket: None });
        }
    }

    /// Splits a shard at `key` for the administrator with this ticket, or for Prophet.
    pub(in crate::store) fn split_at(
        &mut self,
        ticket: Option<Ticket>,
        shard: ShardId,
        key: Bytes,
    ) -> Result<(), Refusal> {
        let group = self.replicas.group(shard).expect("the caller has looked");
        let machine = group.machine().ok_or(Refusal::NoSuchShard(shard))?;
        let Shard { range, epoch, peers, .. } = machine.shard();
        if !group.leads() {
            return Err(Refusal::NotLeader(Box::new(route(group).expect("it has a machine"))));
        }
        if key <= range.start {
            return Err(Refusal::Invalid(format!(
                "key: {shard} begins there already, so there is nothing to split off"
            )));
        }
        if self.splits.jobs.contains_key(&shard) {
            return Err(Refusal::Unavailable(format!("{shard} is being split just now")));
        }
        let is_grown = machine.is_grown();
        let is_grown = if planted(Bug::SplitWhileGrown) { false } else { is_grown };
        if is_grown {
            return Err(Refusal::Overloaded(format!("a replica of {shard} has not applied its last merge yet")));
        }
        self.out.send_before_commit.push(Send::AskSplitIds { shard, replicas: peers.len() as u32 });
        let (epoch, since) = (*epoch, self.now);
        let job = Job { epoch, key: Some(key), stage: Stage::Asking, since, ticket };
        self.splits.jobs.insert(shard, job);
        Ok(())
    }

    /// Prophet's answer to [`Send::AskSplitIds`].
    pub(in crate::store) fn split_ids(&mut self, shard: ShardId, ids: Option<Ids>) {
        let Some(job) = self.splits.jobs.get_mut(&shard).filter(|job| matches!(job.stage, Stage::Asking)) else {
            return;
        };
        // A new shard has no replica here yet.
        let Some(ids) = ids.filter(|(new, _)| self.replicas.get(*new).is_none()) else {
            return self.end_split(shard, Refusal::Unavailable("Prophet gives no ids for a split just now".into()));
        };
        let key = job.key.clone().expect("ids are asked for once the key is known");
        let command = Command::PrepareSplit { epoch_version: job.epoch.version, key, shard: ids.0 };
        job.stage = Stage::Preparing(ids);
        self.propose_split(shard, &command);
    }

    fn propose_split(&mut self, shard: ShardId, command: &Command) {
        match self.propose(shard, command, Proposer::Split) {
            Some(token) => drop(self.splits.tokens.insert(token, shard)),
            None => self.end_split(shard, Refusal::Unavailable(format!("{shard} takes no proposals just now"))),
        }
    }

    /// The result of a proposal. False if the proposal was not a split's.
    pub(in crate::store) fn split_outcome(&mut self, token: u64, outcome: &Outcome<Reply>) -> bool {
        let Some(shard) = self.splits.tokens.remove(&token) else { return false };
        let Some(job) = self.splits.jobs.get_mut(&shard) else { return true };
        let stage = std::mem::replace(&mut job.stage, Stage::Asking);
        match (stage, outcome) {
            (Stage::Preparing(ids), Outcome::Applied(Reply::Prepared)) => {
                (job.stage, job.since) = (Stage::Counting(ids, None), self.now);
            }
            (Stage::Splitting(new), Outcome::Applied(Reply::Changed(_))) => {
                self.splits.decided.insert(new);
                let ticket = self.splits.jobs.remove(&shard).and_then(|job| job.ticket);
                let reply = DataReply::Done(Answer::Written(Written::DONE));
                self.out.send_after_commit.extend(ticket.map(|ticket| Send::Reply { ticket, reply }));
            }
            (_, Outcome::Unknown) => {
                probe!("leadership is lost in the middle of a split");
                let ticket = self.splits.jobs.remove(&shard).and_then(|job| job.ticket);
                let reply = DataReply::Unknown("leadership was lost before the split was decided".into());
                self.out.send_after_commit.extend(ticket.map(|ticket| Send::Reply { ticket, reply }));
            }
            _ => self.end_split(shard, Refusal::Unavailable(format!("{shard} changed while it was being split"))),
        }
        true
    }

    fn end_split(&mut self, shard: ShardId, refusal: Refusal) {
        let Some(job) = self.splits.jobs.remove(&shard) else { return };
        self.splits.not_before.insert(shard, self.now + PAUSE);
        // A late outcome of its proposal must not advance the shard's next job.
        self.splits.tokens.retain(|_, of| *of != shard);
        // The proposed split may still be applied.
        let reply = match job.stage {
            Stage::Splitting(_) => DataReply::Unknown("the split was not decided in time".into()),
            _ => DataReply::Refused(refusal),
        };
        self.out.send_before_commit.extend(job.ticket.map(|ticket| Send::Reply { ticket, reply }));
    }

    /// Reads rows for all jobs that need some.
    pub(in crate::store) fn work_on_splits(&mut self, view: &View) -> Result<(), EngineError> {
        let mut budget = Budget::of_bytes(SLICE_BYTES);
        let busy =
            self.splits.jobs.iter().filter(|(_, job)| matches!(job.stage, Stage::Searching(_) | Stage::Counting(..)));
        for shard in busy.map(|(shard, _)| *shard).collect::<Vec<_>>() {
            if budget.is_over() {
                break;
            }
            let is_current =
                self.replicas.group(shard).and_then(|group| Some((group.leads(), group.machine()?.shard().epoch)));
            if is_current != Some((true, self.splits.jobs[&shard].epoch)) {
                self.end_split(shard, Refusal::Unavailable(format!("{shard} changed while it was being split")));
                continue;
            }
            let worked = self.search(shard, view, &mut budget).and_then(|()| self.count(shard, view, &mut budget));
            match worked {
                Err(EngineError::Damaged(why)) => self.quarantine(shard, why),
                other => other?,
            }
        }
        Ok(())
    }

    fn search(&mut self, shard: ShardId, view: &View, budget: &mut Budget) -> Result<(), EngineError> {
        let group = self.replicas.group(shard).expect("the caller has looked");
        let machine = group.machine().expect("only a machine is split");
        let half = machine.bytes() / 2;
        let job = self.splits.jobs.get_mut(&shard).expect("listed by the caller");
        let Stage::Searching(scan) = &mut job.stage else { return Ok(()) };
        let scan = scan.get_or_insert_with(|| Scan::new(view, machine.shard().range.clone()));
        match scan.read(budget, |scan| scan.keys > 0 && scan.sums.bytes >= half)? {
            Progress::More => return Ok(()),
            Progress::Over if scan.keys < 2 => {
                self.splits.single.insert(shard, scan.sums);
                self.end_split(shard, Refusal::Unavailable(format!("{shard} has one key and cannot be split")));
                return Ok(());
            }
            Progress::Stopped | Progress::Over => {}
        }
        (job.key, job.stage, job.since) = (Some(scan.last.clone().into()), Stage::Asking, self.now);
        self.out.send_before_commit.push(Send::AskSplitIds { shard, replicas: machine.shard().peers.len() as u32 });
        Ok(())
    }

    fn count(&mut self, shard: ShardId, view: &View, budget: &mut Budget) -> Result<(), EngineError> {
        let Some(job) = self.splits.jobs.get_mut(&shard) else { return Ok(()) };
        let Stage::Counting(ids, scan) = &mut job.stage else { return Ok(()) };
        if scan.is_none() {
            let Some(row) = GroupRow::read(view, shard)? else { return Ok(()) };
            let machine: KvMachine = decode(&row.machine)?;
            // The preparation is committed, but may not be in this view yet.
            let Some(ours) = machine.preparation().filter(|preparation| preparation.shard == ids.0) else {
                return Ok(());
            };
            let left = KeyRange { start: machine.shard().range.start.clone(), end: ours.key.to_vec() };
            *scan = Some((Scan::new(view, left), ours.changed));
        }
        let (scan, changed) = scan.as_mut().expect("made just now");
        if scan.read(budget, |_| false)? == Progress::More {
            return Ok(());
        }
        let (left, epoch, (new, replicas)) = (scan.sums.minus(*changed), job.epoch, ids.clone());
        let left = if planted(Bug::CountChangesTwice) { scan.sums } else { left };
        (job.stage, job.since) = (Stage::Splitting(new), self.now);
        let is_pinned = job.ticket.is_some() && self.can_pin();
        self.out.facts.push(Fact::SplitProposed { shard });
        self.propose_split(shard, &Command::Split { epoch, shard: new, replicas, left, is_pinned });
        Ok(())
    }

    /// A replica has applied a split: the right half becomes a shard of its own.
    pub(in crate::store) fn split_off(
        &mut self,
        left: Shard,
        right: KvMachine,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let parent = self.replicas.group(left.id).expect("it has just applied its split");
        let (left_id, replica, leads) = (left.id, parent.replica(), parent.leads());
        let shard = right.shard().clone();
        probe!(!leads && self.waiting.count_of(left.id) > 0, "a follower applies a split while reads wait");
        // A snapshot from before the split reserves the keys of both halves, and is useless now.
        self.receiving.stop(left.id, &mut self.keys);
        self.keys.hold(left.id, &left.range);
        self.activity.forget(left.id);
        let kept = left.range.clone();
        self.out.facts.push(Fact::Split { replica, left, right: shard.clone() });
        let here = shard.peer_on(self.id).map(|peer| peer.replica);
        let was_proposed_here = self.splits.decided.remove(&shard.id);
        let newer = |id| self.replicas.group(shard.id).is_some_and(|group| group.replica() > id);
        let is_quarantined = self.replicas.quarantined(shard.id).is_some();
        let Some(replica) = here.filter(|id| !self.was_destroyed(shard.id, *id) && !newer(*id) && !is_quarantined)
        else {
            // The replica was destroyed before the split, or is quarantined without data. The rows have no owner.
            self.histories.split((left_id, &kept), None);
            self.keys.discard(shard.id, ReplicaId::NONE, shard.range, batch);
            return Ok(());
        };
        Group::write_first(shard.id, replica, &shard.peers, &right, batch)?;
        probe!(leads && !was_proposed_here, "a leader applies a split that an earlier leader proposed");
        let was_proposed_here =
            if planted(Bug::ManyFirstLeaders) { was_proposed_here || leads } else { was_proposed_here };
        let first_leader =
            if was_proposed_here { Some(FirstLeader::Inherit) } else { leads.then_some(FirstLeader::Campaign) };
        self.lifetimes.split_clock(left_id, shard.id);
        self.histories.split((left_id, &kept), Some((shard.id, &shard.range)));
        self.create_with_data(shard, first_leader);
        Ok(())
    }

    /// The replica of `shard` is gone.
    pub(in crate::store) fn forget_split(&mut self, shard: ShardId) {
        self.splits.single.remove(&shard);
        self.end_split(shard, Refusal::Unavailable(format!("the replica of {shard} is gone")));
    }
}

//! The right shard's part in a merge: its leader freezes it, and has its node send it to the left neighbour until that
//! one has it. [`crate::shard`] describes the commands, and [`super::absorb`] the left shard's part.
//!
//! Invariants:
//! - every leader of a frozen shard sends it, so a merge outlasts elections;
//! - the replicas of a frozen shard are asked to go only when all members of the left one have its rows.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use crate::{
    engine::{EngineError, Table, View},
    planted::{Bug, planted},
    probe::probe,
    raft::{Group, Machine, Outcome},
    shard::{Command, KvMachine, Reply},
    store::{Send, Store, Ticket, budget::Budget, route, tokens::Proposer},
    types::{Epoch, Instant, KeyRange, Shard, ShardId},
    wire::{DataReply, Frozen, Op, RangeAnswer, Refusal, Removal},
};

/// Bytes of rows that one turn reads, and one shard more.
const SLICE_BYTES: u64 = 256 << 10;
/// Bytes of a row beside its key and its content.
const ROW_BYTES: usize = 8;
/// An administrator's merge holds back writes for at most this time before the shard is frozen.
const DRAIN_MAX: Duration = Duration::from_secs(1);
/// An answer of the node that takes longer was lost.
const PATIENCE: Duration = Duration::from_secs(30);
/// The pause before the left shard is asked again.
const PAUSE: Duration = Duration::from_millis(300);

enum Stage {
    /// The rows are to be measured.
    Measuring,
    /// Waits for the `Freeze` with this token.
    Freezing(u64),
    /// The rows are to be sent.
    Sending,
    /// Waits for the node's answer.
    Sent,
    /// Pauses, and sends again.
    Pausing,
}

struct Job {
    stage: Stage,
    /// When the stage began.
    since: Instant,
    /// The shard's last machine, since its replica here may go before the job.
    machine: KvMachine,
    /// Since when the left shard has the rows.
    absorbed: Option<Instant>,
    /// The administrator's request.
    ticket: Option<Ticket>,
}

/// The merges of the shards that this store leads, or has led.
#[derive(Default)]
pub struct Merges {
    jobs: BTreeMap<ShardId, Job>,
}

impl Merges {
    pub fn len(&self) -> usize {
        self.jobs.len()
    }

    pub fn has(&self, shard: ShardId) -> bool {
        self.jobs.contains_key(&shard)
    }
}

impl Store {
    /// Merges `shard`, which begins at `key`, for an administrator.
    pub(in crate::store) fn merge_at(&mut self, ticket: Ticket, shard: ShardId, key: &[u8]) -> Result<(), Refusal> {
        let group = self.replicas.group(shard).expect("the caller has looked");
        let machine = group.machine().ok_or(Refusal::NoSuchShard(shard))?;
        if !group.leads() {
            return Err(Refusal::NotLeader(Box::new(route(group).expect("it has a machine"))));
        }
        if machine.shard().range.start != key {
            return Err(Refusal::Invalid(format!("key: no shard begins there; it lies within {shard}")));
        }
        if machine.has_deleted_ranges() || self.splits.has(shard) {
            return Err(Refusal::Overloaded(format!("{shard} is being split, or sweeps deleted rows")));
        }
        self.begin_merge(shard, Some(ticket));
        Ok(())
    }

    /// Begins the merge of a shard that this store leads, or goes on with that of an earlier leader.
    pub(in crate::store) fn begin_merge(&mut self, shard: ShardId, ticket: Option<Ticket>) {
        let Some(machine) = self.replicas.led_machine(shard).filter(|_| !self.merges.has(shard)).cloned() else {
            return;
        };
        probe!(machine.is_frozen(), "a leader goes on with a merge that another one has begun");
        let stage = if machine.is_frozen() { Stage::Sending } else { Stage::Measuring };
        self.merges.jobs.insert(shard, Job { stage, since: self.now, machine, absorbed: None, ticket });
    }

    /// Whether `shard` is frozen, or about to be.
    #[inline]
    pub(in crate::store) fn is_merging(&self, shard: ShardId) -> bool {
        let is_frozen = || self.replicas.group(shard).and_then(Group::machine).is_some_and(KvMachine::is_frozen);
        self.merges.has(shard) || self.unsettled.contains(&shard) && is_frozen()
    }

    fn enter(&mut self, shard: ShardId, stage: Stage) {
        if let Some(job) = self.merges.jobs.get_mut(&shard) {
            (job.stage, job.since) = (stage, self.now);
        }
    }

    fn answer_merge(&mut self, shard: ShardId, reply: DataReply) {
        let ticket = self.merges.jobs.get_mut(&shard).and_then(|job| job.ticket.take());
        ticket.into_iter().for_each(|ticket| self.out.reply(ticket, reply.clone()));
    }

    /// Ends a job. A shard that may be frozen is merged all the same.
    fn end_merge(&mut self, shard: ShardId, why: &str) {
        let reply = match self.merges.jobs.get(&shard).map(|job| &job.stage) {
            Some(Stage::Measuring) => DataReply::Refused(Refusal::Unavailable(format!("{shard} {why}"))),
            _ => DataReply::Unknown(format!("{shard} {why}; if it is frozen, the merge goes on")),
        };
        self.answer_merge(shard, reply);
        self.merges.jobs.remove(&shard);
    }

    /// Whether the job of `shard` can go on in this turn. An administrator's waits for the writes under way, which
    /// would make the `Freeze` void.
    fn is_due(&self, shard: ShardId, job: &Job) -> bool {
        let has_writes =
            || self.replicas.group(shard).is_some_and(|group| group.leads() && group.applied_log().is_none());
        match job.stage {
            Stage::Measuring => !self.cuts.is_paused() && (job.ticket.is_none() || !has_writes()),
            Stage::Sending => true,
            Stage::Freezing(_) | Stage::Sent | Stage::Pausing => false,
        }
    }

    pub(in crate::store) fn has_work_on_merges(&self) -> bool {
        self.merges.jobs.iter().any(|(shard, job)| self.is_due(*shard, job))
    }

    /// Reads the rows for the jobs that need them. `view` has all that the groups have applied.
    pub(in crate::store) fn work_on_merges(&mut self, view: &View) -> Result<(), EngineError> {
        let mut budget = Budget::of_bytes(SLICE_BYTES);
        let due = self.merges.jobs.iter().filter(|(shard, job)| self.is_due(**shard, job));
        for shard in due.map(|(shard, _)| *shard).collect::<Vec<_>>() {
            if budget.is_over() {
                break;
            }
            match self.advance_merge(shard, view, &mut budget) {
                Err(EngineError::Damaged(why)) => {
                    self.end_merge(shard, "is damaged here");
                    self.quarantine(shard, why);
                }
                other => other?,
            }
        }
        Ok(())
    }

    fn advance_merge(&mut self, shard: ShardId, view: &View, budget: &mut Budget) -> Result<(), EngineError> {
        let job = &self.merges.jobs[&shard];
        if job.absorbed.is_some() {
            let right = Frozen { machine: job.machine.row().into(), rows: Vec::new() };
            self.send_frozen(shard, right, true);
            return Ok(());
        }
        let version = job.machine.shard().epoch.version;
        let Some(machine) =
            self.replicas.led_machine(shard).filter(|own| own.shard().epoch.version == version).cloned()
        else {
            self.end_merge(shard, "has another leader or range");
            return Ok(());
        };
        let is_pinned = || machine.is_pinned() || self.waiting.ops_of(shard).any(|op| matches!(op, Op::Split { .. }));
        let stays = !machine.is_frozen() && job.ticket.is_none() && is_pinned();
        let stays = if planted(Bug::MergePinned) { false } else { stays };
        if stays {
            self.end_merge(shard, "has the border of an administrator");
            return Ok(());
        }
        let bytes_max = if machine.is_frozen() { usize::MAX } else { Frozen::BYTES_MAX as usize };
        let Some(rows) = rows_of(view, &machine.shard().range, bytes_max, budget)? else {
            let why = format!("{shard} has over {bytes_max} bytes of rows; only a smaller shard is merged");
            self.answer_merge(shard, DataReply::Refused(Refusal::Invalid(why)));
            self.merges.jobs.remove(&shard);
            self.activity.forget(shard);
            return Ok(());
        };
        if !machine.is_frozen() {
            match self.propose(
                shard,
                &Command::Freeze { epoch_version: version, sums: machine.sums() },
                Proposer::Freeze,
            ) {
                Some(token) => self.enter(shard, Stage::Freezing(token)),
                None => self.end_merge(shard, "takes no proposals just now"),
            }
            return Ok(());
        }
        // Lifetimes go on while the shard is frozen.
        let time = machine.time().max(self.lifetimes.time_for_followers(shard, &self.replicas, self.now));
        let right = Frozen { machine: machine.clone().at(time).row().into(), rows };
        if KvMachine::of_frozen(&right).is_none() {
            return Err(EngineError::Damaged(format!("the rows of {shard} are not those that it has counted")));
        }
        self.merges.jobs.get_mut(&shard).expect("looked at just now").machine = machine;
        self.send_frozen(shard, right, false);
        Ok(())
    }

    fn send_frozen(&mut self, shard: ShardId, right: Frozen, only_asks: bool) {
        let start = Bytes::from(self.merges.jobs[&shard].machine.shard().range.start.clone());
        self.out.send_before_commit.push(Send::Absorb { shard, start, right: Box::new(right), only_asks });
        self.enter(shard, Stage::Sent);
    }

    /// The result of a proposal. False if it was no `Freeze`.
    pub(in crate::store) fn merge_outcome(&mut self, token: u64, outcome: &Outcome<Reply>) -> bool {
        let is_its = |job: &Job| matches!(job.stage, Stage::Freezing(own) if own == token);
        let Some(shard) = self.merges.jobs.iter().find(|(_, job)| is_its(job)).map(|(shard, _)| *shard) else {
            return false;
        };
        match outcome {
            Outcome::Applied(Reply::Done) => self.enter(shard, Stage::Sending),
            Outcome::Unknown => self.end_merge(shard, "has lost its leader"),
            _ => {
                self.enter(shard, Stage::Measuring);
                self.end_merge(shard, "has changed before it was frozen");
            }
        }
        true
    }

    /// The left shard's answer to [`Send::Absorb`], if it has given one.
    pub(in crate::store) fn hear_absorbed(&mut self, shard: ShardId, answer: Option<RangeAnswer>) {
        let Some(job) = self.merges.jobs.get_mut(&shard).filter(|job| matches!(job.stage, Stage::Sent)) else { return };
        let is_taken = matches!(answer, Some(RangeAnswer::Done | RangeAnswer::Unconfirmed));
        job.absorbed = is_taken.then(|| job.absorbed.unwrap_or(self.now));
        let Shard { peers, .. } = self.replicas.descriptor(shard).unwrap_or(job.machine.shard()).clone();
        let unknown = || DataReply::Unknown(format!("{shard} is frozen, and its left neighbour does not answer yet"));
        self.answer_merge(shard, if is_taken { RangeAnswer::Done.into() } else { unknown() });
        if answer != Some(RangeAnswer::Done) {
            return self.enter(shard, Stage::Pausing);
        }
        self.merges.jobs.remove(&shard);
        for peer in peers {
            let removal = Removal { shard, replica: peer.replica, epoch: Epoch::ENDED };
            match peer.store == self.id {
                true => self.hear_removal(removal),
                false => self.out.send_before_commit.push(Send::Removed { to: peer.store, removal }),
            }
        }
    }

    /// Ends pauses, and jobs that take too long. Prophet removes the replicas that these leave behind.
    pub(in crate::store) fn tick_merges(&mut self) {
        let mut late = Vec::new();
        for (shard, job) in &mut self.merges.jobs {
            let is_orphan = job.absorbed.is_some_and(|since| self.now.since(since) > PATIENCE);
            match (&job.stage, self.now.since(job.since)) {
                _ if is_orphan && self.replicas.group(*shard).is_none_or(|group| !group.leads()) => late.push(*shard),
                (Stage::Pausing, age) if age >= PAUSE => job.stage = Stage::Sending,
                (Stage::Measuring, age) if age > DRAIN_MAX => late.push(*shard),
                (Stage::Freezing(_), _) if self.replicas.group(*shard).is_none() => late.push(*shard),
                (Stage::Sent, age) if age > PATIENCE => late.push(*shard),
                _ => {}
            }
        }
        late.into_iter().for_each(|shard| self.end_merge(shard, "was not merged in time"));
    }
}

/// The rows of `range`; `None` if they have more than `bytes_max` bytes.
fn rows_of(
    view: &View,
    range: &KeyRange,
    bytes_max: usize,
    budget: &mut Budget,
) -> Result<Option<Vec<(Bytes, Bytes)>>, EngineError> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
    for row in view.scan(Table::Data, &range.start, &range.end)? {
        let (key, row) = row?;
        budget.take(key.len() + row.len());
        bytes += key.len() + row.len() + ROW_BYTES;
        if bytes > bytes_max {
            return Ok(None);
        }
        rows.push((key.into(), row));
    }
    Ok(Some(rows))
}

//! The right shard's part in a merge: its leader freezes it, and has its node send it to the left neighbour until that
//! one has it. [`crate::shard`] describes the commands, and [`super::absorb`] the left shard's part.
//!
//! Invariants:
//! - every leader of a frozen shard sends it, so a merge outlasts elections (check V);
//! - the replicas of a frozen shard are asked to go only when all members of the left one have its rows
//!   (test `shards_grow_and_shrink_while_their_merges_are_harmed`).

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use crate::{
    engine::{EngineError, Table, View},
    planted,
    probe::probe,
    raft::{Machine, Outcome},
    shard::{KvMachine, Reply, Sums},
    store::{
        Send, StoreReady, Ticket,
        budget::Budget,
        feature::{Conditions, Context, Feature},
        lifecycle::replica::Replicas,
        readers::job::Slice,
        route,
    },
    threshold::{Threshold, threshold},
    types::{Instant, KeyRange, Shard, ShardId},
    wire::{DataReply, Frozen, Op, RangeAnswer, Refusal, RefusalCause},
};

/// Bytes of rows that one turn reads, and one shard more.
pub const SLICE_BYTES: Threshold<u64> = threshold!("merge-slice-bytes", 256 << 10);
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

/// The store's part after [`Merges::advance`].
pub enum Advanced {
    /// There is none.
    Done,
    /// The job is dropped, and the shard should not be reported as idle again soon.
    TooLarge,
    /// It proposes to freeze the shard, and calls [`Merges::proposed`].
    Freeze { epoch_version: u64, sums: Sums },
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

    /// Merges `shard`, which begins at `key`, for an administrator.
    pub fn merge_at(
        &mut self,
        ticket: Ticket,
        shard: ShardId,
        key: &[u8],
        is_splitting: bool,
        cx: &Context,
    ) -> Result<(), Refusal> {
        let group = cx.replicas.group(shard).expect("the caller has looked");
        let machine = group.machine().ok_or(RefusalCause::NoSuchShard(shard))?;
        if !group.leads() {
            return Err(RefusalCause::NotLeader(Box::new(route(group).expect("it has a machine"))).into());
        }
        if machine.shard().range.start != key {
            return Err(Refusal::invalid(format!("key: no shard begins there; it lies within {shard}")));
        }
        if machine.has_deleted_ranges() || is_splitting {
            return Err(Refusal::overloaded(format!("{shard} is being split, or sweeps deleted rows")));
        }
        self.begin(shard, Some(ticket), cx);
        Ok(())
    }

    /// Begins the merge of a shard that this store leads, or goes on with that of an earlier leader.
    pub fn begin(&mut self, shard: ShardId, ticket: Option<Ticket>, cx: &Context) {
        let Some(machine) = cx.replicas.led_machine(shard).filter(|_| !self.has(shard)).cloned() else { return };
        probe!(SplitsAndMerges, machine.is_frozen(), "a leader goes on with a merge that another one has begun");
        let stage = if machine.is_frozen() { Stage::Sending } else { Stage::Measuring };
        self.jobs.insert(shard, Job { stage, since: cx.now, machine, absorbed: None, ticket });
    }

    fn enter(&mut self, shard: ShardId, stage: Stage, now: Instant) {
        if let Some(job) = self.jobs.get_mut(&shard) {
            (job.stage, job.since) = (stage, now);
        }
    }

    fn answer(&mut self, shard: ShardId, reply: DataReply, out: &mut StoreReady) {
        let ticket = self.jobs.get_mut(&shard).and_then(|job| job.ticket.take());
        ticket.into_iter().for_each(|ticket| out.reply(ticket, reply.clone()));
    }

    /// Ends a job. A shard that may be frozen is merged all the same.
    pub fn end(&mut self, shard: ShardId, why: &str, out: &mut StoreReady) {
        let reply = match self.jobs.get(&shard).map(|job| &job.stage) {
            Some(Stage::Measuring) => DataReply::Refused(Refusal::unavailable(format!("{shard} {why}"))),
            _ => DataReply::Unknown(format!("{shard} {why}; if it is frozen, the merge goes on")),
        };
        self.answer(shard, reply, out);
        self.jobs.remove(&shard);
    }

    /// The shards whose jobs can go on in this turn. An administrator's job waits for the writes under way, which would
    /// make the `Freeze` a no-op.
    pub fn due(&self, replicas: &Replicas, are_writes_paused: bool) -> impl Iterator<Item = ShardId> {
        let has_writes =
            |shard| replicas.group(shard).is_some_and(|group| group.leads() && group.applied_log().is_none());
        let due = self.jobs.iter().filter(move |(shard, job)| match job.stage {
            Stage::Measuring => !are_writes_paused && (job.ticket.is_none() || !has_writes(**shard)),
            Stage::Sending => true,
            Stage::Freezing(_) | Stage::Sent | Stage::Pausing => false,
        });
        due.map(|(shard, _)| *shard)
    }

    /// Measures or sends the rows of a shard that is due. `time` is the shard's, if its leader knows it yet.
    pub fn advance(
        &mut self,
        shard: ShardId,
        time: Option<u64>,
        view: &View,
        budget: &mut Budget,
        cx: &mut Context,
    ) -> Result<Advanced, EngineError> {
        let job = &self.jobs[&shard];
        assert!(matches!(job.stage, Stage::Measuring | Stage::Sending), "{shard}: its merge is not due");
        if job.absorbed.is_some() {
            let right = Frozen { machine: job.machine.row().into(), rows: Vec::new() };
            self.send_frozen(shard, right, true, cx);
            return Ok(Advanced::Done);
        }
        let version = job.machine.shard().epoch.version;
        let Some(machine) = cx.replicas.led_machine(shard).filter(|own| own.shard().epoch.version == version).cloned()
        else {
            self.end(shard, "has another leader or range", cx.out);
            return Ok(Advanced::Done);
        };
        let is_pinned = || machine.is_pinned() || cx.waiting.ops_of(shard).any(|op| matches!(op, Op::Split { .. }));
        let stays = !machine.is_frozen() && job.ticket.is_none() && is_pinned();
        planted!(MergePinned, let stays = false);
        if stays {
            self.end(shard, "has the boundary of an administrator", cx.out);
            return Ok(Advanced::Done);
        }
        let bytes_max = if machine.is_frozen() { usize::MAX } else { Frozen::BYTES_MAX as usize };
        let Some(rows) = rows_of(view, &machine.shard().range, bytes_max, budget)? else {
            let why = format!("{shard} has over {bytes_max} bytes of rows; only a smaller shard is merged");
            self.answer(shard, DataReply::Refused(Refusal::invalid(why)), cx.out);
            self.jobs.remove(&shard);
            return Ok(Advanced::TooLarge);
        };
        if !machine.is_frozen() {
            return Ok(Advanced::Freeze { epoch_version: version, sums: machine.sums() });
        }
        let Some(time) = time else {
            self.enter(shard, Stage::Pausing, cx.now);
            return Ok(Advanced::Done);
        };
        let mut copy = machine.clone().pack_sessions(view)?;
        copy.advance_frozen(time);
        let right = Frozen { machine: copy.row().into(), rows };
        if KvMachine::of_frozen(&right).is_none() {
            return Err(EngineError::Damaged(format!("the rows of {shard} are not those that it has counted")));
        }
        self.jobs.get_mut(&shard).expect("looked at just now").machine = machine;
        self.send_frozen(shard, right, false, cx);
        Ok(Advanced::Done)
    }

    /// The `Freeze` was proposed under `token`, or refused.
    pub fn proposed(&mut self, shard: ShardId, token: Option<u64>, cx: &mut Context) {
        match token {
            Some(token) => self.enter(shard, Stage::Freezing(token), cx.now),
            None => self.end(shard, "takes no proposals just now", cx.out),
        }
    }

    fn send_frozen(&mut self, shard: ShardId, right: Frozen, only_asks: bool, cx: &mut Context) {
        assert!(self.jobs[&shard].machine.is_frozen(), "{shard} is sent to its neighbour before it is frozen");
        let start = Bytes::from(self.jobs[&shard].machine.shard().range.start.clone());
        cx.out.send_before_commit.push(Send::Absorb { shard, start, right: Box::new(right), only_asks });
        self.enter(shard, Stage::Sent, cx.now);
    }

    /// The result of a `Freeze`.
    pub fn outcome(&mut self, shard: ShardId, token: u64, outcome: &Outcome<Reply>, cx: &mut Context) {
        let is_its = |job: &Job| matches!(job.stage, Stage::Freezing(own) if own == token);
        if !self.jobs.get(&shard).is_some_and(is_its) {
            return;
        }
        match outcome {
            Outcome::Applied(Reply::Done) => self.enter(shard, Stage::Sending, cx.now),
            Outcome::Unknown => self.end(shard, "has lost its leader", cx.out),
            _ => {
                self.enter(shard, Stage::Measuring, cx.now);
                self.end(shard, "has changed before it was frozen", cx.out);
            }
        }
    }

    /// The left shard's answer to [`Send::Absorb`], if it has given one. Gives the frozen shard if its replicas may go.
    pub fn hear_absorbed(&mut self, shard: ShardId, answer: Option<RangeAnswer>, cx: &mut Context) -> Option<Shard> {
        let job = self.jobs.get_mut(&shard).filter(|job| matches!(job.stage, Stage::Sent))?;
        let is_taken = matches!(answer, Some(RangeAnswer::Done | RangeAnswer::Unconfirmed));
        job.absorbed = is_taken.then(|| job.absorbed.unwrap_or(cx.now));
        let frozen = cx.replicas.descriptor(shard).unwrap_or(job.machine.shard()).clone();
        let unknown = || DataReply::Unknown(format!("{shard} is frozen, and its left neighbour does not answer yet"));
        self.answer(shard, if is_taken { RangeAnswer::Done.into() } else { unknown() }, cx.out);
        if answer != Some(RangeAnswer::Done) {
            self.enter(shard, Stage::Pausing, cx.now);
            return None;
        }
        self.jobs.remove(&shard);
        Some(frozen)
    }

    /// Ends pauses, and jobs that take too long. Prophet removes the replicas that these leave behind.
    pub fn tick(&mut self, cx: &mut Context) {
        let mut late = Vec::new();
        for (shard, job) in &mut self.jobs {
            let is_orphan = job.absorbed.is_some_and(|since| cx.now.since(since) > PATIENCE);
            match (&job.stage, cx.now.since(job.since)) {
                _ if is_orphan && cx.replicas.group(*shard).is_none_or(|group| !group.leads()) => late.push(*shard),
                (Stage::Pausing, age) if age >= PAUSE => job.stage = Stage::Sending,
                (Stage::Measuring, age) if age > DRAIN_MAX => late.push(*shard),
                (Stage::Freezing(_), _) if cx.replicas.group(*shard).is_none() => late.push(*shard),
                (Stage::Sent, age) if age > PATIENCE => late.push(*shard),
                _ => {}
            }
        }
        late.into_iter().for_each(|shard| self.end(shard, "was not merged in time", cx.out));
    }
}

/// A job outlives its replica here, which the merge itself may destroy.
impl Feature for Merges {
    #[inline]
    fn has_work(&self, when: &Conditions) -> bool {
        self.due(when.replicas, when.are_writes_paused).next().is_some() && !when.readers.is_reading(Slice::Merges)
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

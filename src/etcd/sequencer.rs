//! Gives the writes of a keyspace their revisions. It evaluates a batch of commands at the head that it wrote last, and
//! commits the log row with the next head, on the condition that the head is unchanged.
//!
//! Invariants:
//! - any number of sequencers may run, and only the one whose name the head has can commit;
//! - no result of an evaluation leaves before a commit or a read has shown the head unchanged. So that also confirms
//!   range reads and errors;
//! - after any failure of a commit it ends, and its successor takes over from the rows alone. The exception is a full
//!   disk, which has certainly refused the commit;
//! - a commit that adds no row may use the reserve of a full disk, so a compaction always works. Deletions may use a
//!   small part of it between two compactions, so that keys can go too.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use matrixkv_base::{
    buggify::{AnyEnv, buggify},
    log, planted,
    probe::probe,
    types::{Attempts, Instant},
    wire::{Edit, Lifetime, Program, Step, StepResult, Test, When},
};
use prost::Message;

use crate::{
    Code, Status,
    applier::{Applier, Progress},
    call::{Command, Reply},
    draft::Draft,
    handover,
    host::Space,
    inbox::{Job, Room, take_batch, take_successor},
    keyspace::{Keyspace, demand_open, deposed, number_value, replaced},
    leases::{Leases, seconds},
    lessor,
    log::Batch,
    proposal::Proposal,
    rows::{Head, LogRow, default_owner, lease_value},
    view::View,
};

/// Expiries of one commit. Their reads go together, so a round takes a few round trips however many leases end.
const EXPIRIES_MAX: usize = 100;
/// An idle sequencer looks at the head at this interval.
const TICK: Duration = Duration::from_secs(1);
/// After a full disk has refused a commit, writes are refused for so long without a try. The others get their turn then.
const FULL_PAUSE: Duration = Duration::from_millis(300);
/// A commit whose outcome is unknown is sent so often. Its condition makes that exact.
const COMMIT_TRIES: usize = 3;

/// Passes `job` to the sequencer of `keyspace` on this node, which starts if none runs.
pub(crate) fn submit(keyspace: &Arc<Keyspace>, job: Option<Job>) {
    if keyspace.inbox.push(job) {
        keyspace.host().spawn("etcd sequencer", Box::pin(run(keyspace.clone())));
    }
}

async fn run(keyspace: Arc<Keyspace>) {
    let mut jobs = VecDeque::new();
    let why = match Sequencer::take_over(&keyspace).await {
        Ok(mut sequencer) => {
            log::debug!(keyspace = keyspace.name, "this node sequences an etcd keyspace");
            let progress = sequencer.progress.clone();
            let (applier, name) = (Applier::new(&keyspace, &sequencer.head, &progress), sequencer.head.sequencer);
            tokio::select! {
                biased;
                why = sequencer.serve(&mut jobs) => why,
                never = lessor::watch_for_outages(&keyspace, name) => match never {},
                never = handover::follow_leader(&keyspace) => match never {},
                never = applier.run() => match never {},
            }
        }
        Err(why) => why,
    };
    log::debug!(keyspace = keyspace.name, %why, "this node no longer sequences an etcd keyspace");
    // These jobs were in no commit, so their callers may try again.
    let why = if why == Status::TIMED_OUT { deposed() } else { why };
    *keyspace.leases() = Leases::default();
    keyspace.inbox.close(&mut jobs);
    keyspace.leases_changed.notify_waiters();
    jobs.into_iter().for_each(|job| job.answer(Err(why.clone())));
}

struct Sequencer<'a> {
    keyspace: &'a Keyspace,
    head: Head,
    /// The value of the head's row, if there is one.
    head_row: Option<Bytes>,
    /// The time up to which [`Head::checkpoint_age`] counts.
    committed_at: Instant,
    retention: Duration,
    progress: Arc<Progress>,
    /// Until then the disks count as full.
    full_until: Instant,
    /// Bytes of the log that deletions have added in the reserve since the last compaction.
    reserve_used: usize,
}

impl<'a> Sequencer<'a> {
    async fn take_over(keyspace: &'a Keyspace) -> Result<Sequencer<'a>, Status> {
        let before = keyspace.sync().await?;
        let remaining = handover::depose(keyspace, &before).await?;
        buggify!(AnyEnv, Etcd, "etcd-takeover-late");
        let head_row = keyspace.host().get(keyspace.rows.head()).await?;
        let head = demand_open(Head::read(head_row.as_ref())?)?;
        // A third sequencer has come between, and may have confirmed keep-alives that `remaining` lacks.
        if head.sequencer != before.sequencer {
            return Err(deposed());
        }
        probe!(Etcd, head.applied < head.revision, "a new etcd sequencer finds revisions that are not applied");
        let (name, progress) = (keyspace.host().random(), Arc::new(Progress::inherit(keyspace, &head).await));
        let (committed_at, retention) = (keyspace.host().now(), keyspace.shared.retention());
        let (full_until, reserve_used) = (Instant::default(), 0);
        let mut sequencer =
            Sequencer { keyspace, head, head_row, committed_at, retention, progress, full_until, reserve_used };
        let next = Head { sequencer: name, node: keyspace.host().identity().1, ..sequencer.next_head() };
        let fence = [(keyspace.rows.applier(), name), (keyspace.rows.step(), 0)];
        sequencer
            .commit(
                next,
                None,
                fence.map(|(key, number)| (key, Edit::Put(number_value(number)))).into(),
                Space::Reserve,
            )
            .await?;
        sequencer.progress.abandon_parts(&sequencer.head);
        lessor::load(keyspace, name, remaining).await?;
        Ok(sequencer)
    }

    /// Works until it must end, and says why.
    async fn serve(&mut self, jobs: &mut VecDeque<Job>) -> Status {
        let host = self.keyspace.host();
        let mut next_tick = host.now() + TICK;
        loop {
            host.let_others_run().await;
            buggify!(AnyEnv, Etcd, "etcd-sequencer-late");
            self.keyspace.inbox.move_to(jobs);
            if let Some(successor) = take_successor(jobs, self.head.sequencer) {
                successor.answer(Ok(handover::resign(self.keyspace)));
                return deposed();
            }
            let now = host.now();
            let room = self.room(now);
            let batch = take_batch(jobs, room, now);
            let expiry = self.keyspace.leases().next_expiry(now).filter(|_| room == Room::Enough);
            let outcome = if !batch.is_empty() || expiry.is_some_and(|expiry| expiry <= now) {
                self.round(batch, jobs, room, now).await
            } else if now >= next_tick {
                next_tick = now + TICK;
                self.tick().await
            } else {
                let wake = expiry.map_or(next_tick, |expiry| expiry.min(next_tick));
                host.within(wake.since(now), self.keyspace.inbox.work.notified()).await;
                Ok(())
            };
            if let Err(why) = outcome {
                return why;
            }
        }
    }

    fn room(&self, now: Instant) -> Room {
        if now < self.full_until || self.progress.lacks_space() {
            Room::DiskFull
        } else if self.progress.is_behind() {
            Room::Behind
        } else {
            Room::Enough
        }
    }

    /// Publishes the mark and compacts while nothing is written, and notices a successor.
    async fn tick(&mut self) -> Result<(), Status> {
        self.retention = self.keyspace.shared.retention();
        let next = self.next_head();
        let essence = |head: &Head| (head.applied, head.compacted, head.checkpoint);
        if essence(&next) == essence(&self.head) {
            self.confirm().await
        } else {
            self.commit(next, None, Vec::new(), Space::Reserve).await
        }
    }

    /// Proposes `batch`, and lets the keep-alives go on that have waited for its outcome.
    async fn round(
        &mut self,
        batch: VecDeque<Job>,
        queue: &mut VecDeque<Job>,
        room: Room,
        now: Instant,
    ) -> Result<(), Status> {
        self.keyspace.inbox.set_busy(true);
        let outcome = self.propose(batch, queue, room, now).await;
        self.keyspace.inbox.set_busy(false);
        // After a failure the commit may still happen, so they wait until this sequencer has ended.
        if outcome.is_ok() && !std::mem::take(&mut self.keyspace.leases().changing).is_empty() {
            self.keyspace.leases_changed.notify_waiters();
        }
        outcome
    }

    /// Evaluates and commits `batch`, and the expiries up to `now`. Jobs that must wait return to the front of `queue`.
    async fn propose(
        &mut self,
        mut batch: VecDeque<Job>,
        queue: &mut VecDeque<Job>,
        room: Room,
        now: Instant,
    ) -> Result<(), Status> {
        let (may_expire, is_full) = (room == Room::Enough, room == Room::DiskFull);
        let draft = Draft::new(View::of_sequencer(self.keyspace, self.head.clone()));
        let (lease_changes, compacted) = (BTreeMap::new(), self.head.compacted);
        let mut proposal = Proposal { draft, lease_changes, compacted };
        let expired = if may_expire { expire(&mut proposal, now).await } else { Ok(()) };
        let done = if expired.is_ok() { evaluate(&mut proposal, &mut batch).await } else { Vec::new() };
        batch.into_iter().rev().for_each(|job| queue.push_front(job));
        let Proposal { draft, lease_changes, compacted } = proposal;
        probe!(
            Etcd,
            done.len() > 1 && !lease_changes.is_empty(),
            "an etcd commit changes a lease beside other commands"
        );
        let has_parts = draft.has_parts();
        if expired == Err(Status::NO_SPACE) {
            drop(draft);
            return self.abandon_for_space(has_parts).await;
        }
        expired?;
        if draft.is_revision_open() {
            let mut done = done;
            drop(draft);
            let (job, failure) = done.pop().expect("it has opened the revision");
            done.into_iter().rev().for_each(|(job, _)| queue.push_front(job));
            let outcome = self.abandon(has_parts).await;
            job.answer(if outcome.is_ok() { failure } else { Err(deposed()) });
            return outcome;
        }
        let adds_rows = draft.has_revisions() || lease_changes.values().any(Option::is_some);
        let outcome = match draft.into_row().await? {
            None if lease_changes.is_empty() && compacted == self.head.compacted => self.confirm().await,
            Some(row) if is_full && !self.take_reserve(&row) => Err(Status::NO_SPACE),
            row => {
                let space = if adds_rows && !is_full { Space::Free } else { Space::Reserve };
                self.commit_changes(row, lease_changes, compacted, space).await
            }
        };
        if is_full && adds_rows && outcome == Err(Status::NO_SPACE) {
            // This deletion was alone in its batch.
            done.into_iter().for_each(|(job, _)| job.answer(Err(Status::NO_SPACE)));
            return self.abandon(has_parts).await;
        }
        if adds_rows && outcome == Err(Status::NO_SPACE) {
            // Their results stem from a draft that is lost. The next round refuses the writes, and runs the others again.
            done.into_iter().rev().for_each(|(job, _)| queue.push_front(job));
            return self.abandon_for_space(has_parts).await;
        }
        for (job, result) in done {
            job.answer(outcome.clone().and(result));
        }
        outcome
    }

    /// Whether the reserve of a full disk has room for this row of a deletion.
    fn take_reserve(&mut self, row: &LogRow) -> bool {
        let used = self.reserve_used + row.encoded_len();
        let fits = row.parts.is_empty() && used <= self.keyspace.reserve_bytes();
        probe!(Etcd, fits, "an etcd deletion uses the reserve of a full disk");
        self.reserve_used = if fits { used } else { self.reserve_used };
        fits
    }

    /// Gives up a draft that a full disk has refused.
    async fn abandon_for_space(&mut self, has_parts: bool) -> Result<(), Status> {
        probe!(Etcd, "a full disk refuses the commit of an etcd sequencer");
        self.abandon(has_parts).await?;
        self.full_until = self.keyspace.host().now() + FULL_PAUSE;
        Ok(())
    }

    /// Gives up a draft. With parts its count of commits must be used up, or the next attempt would share their keys.
    async fn abandon(&mut self, has_parts: bool) -> Result<(), Status> {
        if !has_parts {
            return self.confirm().await;
        }
        self.commit(self.next_head(), None, Vec::new(), Space::Reserve).await?;
        self.progress.abandon_parts(&self.head);
        Ok(())
    }

    /// Succeeds if the head is unchanged.
    async fn confirm(&self) -> Result<(), Status> {
        if self.keyspace.sync().await? == self.head { Ok(()) } else { Err(deposed()) }
    }

    /// The head of a commit that changes no key.
    fn next_head(&self) -> Head {
        let passed = self.keyspace.host().now().since(self.committed_at).as_millis() as u64;
        let (commits, checkpoint_age) = (self.head.commits + 1, self.head.checkpoint_age + passed);
        let mut next = Head { applied: self.progress.applied(), commits, checkpoint_age, ..self.head.clone() };
        let is_due = |retention: Duration| !retention.is_zero() && Duration::from_millis(checkpoint_age) >= retention;
        // The copy may be old, since a busy sequencer has no ticks.
        if is_due(self.retention) && is_due(self.keyspace.shared.retention()) {
            probe!(Etcd, next.checkpoint > next.compacted, "an etcd keyspace is compacted by its retention");
            next.compacted = next.compacted.max(next.checkpoint);
            (next.checkpoint, next.checkpoint_age) = (next.revision, 0);
        }
        next
    }

    async fn commit_changes(
        &mut self,
        row: Option<LogRow>,
        leases: BTreeMap<i64, Option<i64>>,
        compacted: i64,
        space: Space,
    ) -> Result<(), Status> {
        let mut next = self.next_head();
        next.revision = row.as_ref().map_or(next.revision, |row| row.last);
        next.compacted = next.compacted.max(compacted);
        let write = |(id, ttl): (&i64, &Option<i64>)| {
            (self.keyspace.rows.lease(*id), ttl.map_or(Edit::Remove, |ttl| Edit::Put(lease_value(*id, ttl))))
        };
        self.keyspace.leases().changing.extend(leases.keys());
        self.commit(next, row.map(|row| row.encode_to_vec().into()), leases.iter().map(write).collect(), space).await?;
        let now = self.keyspace.host().now();
        for (id, ttl) in leases {
            match ttl {
                Some(ttl) => self.keyspace.leases().start(id, ttl, now + seconds(ttl)),
                None => self.keyspace.leases().remove(id),
            }
        }
        Ok(())
    }

    /// Replaces the head with `next`, together with the log row that leads there and with `writes`.
    async fn commit(
        &mut self,
        next: Head,
        row: Option<Bytes>,
        mut writes: Vec<(Bytes, Edit)>,
        space: Space,
    ) -> Result<(), Status> {
        assert!(
            next.commits > self.head.commits && next.revision >= self.head.revision && next.applied <= next.revision
        );
        let (rows, next_row) = (&self.keyspace.rows, Bytes::from(next.encode_to_vec()));
        let passed = self.keyspace.host().now().since(self.committed_at);
        writes.extend(row.clone().map(|row| (rows.log(next.revision), Edit::Put(row))));
        writes.push((rows.head(), Edit::Put(next_row.clone())));
        let unchanged = self.head_row.clone().map_or(Test::When(When::Absent), Test::Value);
        planted!(EtcdCommitOnAnyHead, let unchanged = Test::When(When::Always));
        let mut conditions = vec![(rows.head(), unchanged)];
        if row.is_some() && self.head.is_unused() && !self.keyspace.name.is_empty() {
            // The first revision and `ctl etcd give` exclude each other, or the user would have two keyspaces.
            match self.keyspace.shared.read_default_owner().await? {
                None => conditions.push((default_owner(), Test::When(When::Absent))),
                Some(owner) if *owner == self.keyspace.name => return Err(replaced()),
                Some(_) => {}
            }
        }
        let program = Program {
            conditions,
            then: writes.into_iter().map(|(key, edit)| Step::Write(key, edit, Lifetime::Forever)).collect(),
            otherwise: vec![Step::Get(rows.head())],
        };
        probe!(Etcd, row.is_some(), "an etcd sequencer sends a commit with revisions");
        self.swap_head(program, &next_row, space).await?;
        // The tail decodes the row again, so that it keeps no buffer of a request.
        let batch = row.map(|row| Batch::decode(row).expect("it was just encoded"));
        self.keyspace.learn(Some(&self.head), &next, Vec::from_iter(batch.clone()));
        self.progress.committed(&next, batch.as_deref());
        // Whole milliseconds only, or frequent commits would lose time.
        self.committed_at = self.committed_at + Duration::from_millis(passed.as_millis() as u64);
        if next.compacted > self.head.compacted || space == Space::Free {
            self.reserve_used = 0;
        }
        (self.head, self.head_row) = (next, Some(next_row));
        Ok(())
    }

    async fn swap_head(&self, program: Program, next_row: &Bytes, space: Space) -> Result<(), Status> {
        let mut attempts = Attempts::default();
        for _ in 0..COMMIT_TRIES {
            match self.keyspace.host().transact(program.clone(), space).await {
                Ok(ran) if ran.is_then => return Ok(()),
                Ok(_) if !attempts.may_have_happened() => {
                    probe!(Etcd, "an etcd sequencer finds that another one has taken over");
                    return Err(deposed());
                }
                Ok(ran) => {
                    let is_own = matches!(ran.results.as_deref(), Some([StepResult::Found(Some(head))]) if head.value == next_row);
                    probe!(Etcd, is_own, "an etcd sequencer finds its commit whose answer was lost");
                    return if is_own { Ok(()) } else { Err(Status::TIMED_OUT) };
                }
                Err(status) if status == Status::TIMED_OUT => attempts.note(true),
                Err(status) if !attempts.may_have_happened() => return Err(status),
                Err(_) => break,
            }
        }
        Err(Status::TIMED_OUT)
    }
}

/// Executes the first jobs of `batch`. It ends after one that fails and leaves its revision open.
async fn evaluate(proposal: &mut Proposal<'_>, batch: &mut VecDeque<Job>) -> Vec<(Job, Result<Reply, Status>)> {
    let (mut keys, mut done) = (BTreeSet::new(), Vec::new());
    for job in batch.iter() {
        if let Command::Txn(txn) | Command::Put(txn) = &job.command {
            txn.add_keys(&mut keys);
        }
    }
    // A job that needs a key which could not be read fails by itself.
    let _ = proposal.draft.read_ahead(keys).await;
    while let Some(job) = batch.pop_front() {
        // Reads at a named revision see only what is committed.
        let must_be_first = matches!(&job.command, Command::Txn(txn) if txn.names_revision());
        if proposal.draft.is_full() || must_be_first && (!done.is_empty() || proposal.draft.has_revisions()) {
            batch.push_front(job);
            break;
        }
        let outcome = proposal.execute(&job.command).await;
        // After a wait for a shard the time of the other jobs may be over, which the next batch sees.
        let has_waited = outcome.as_ref().is_err_and(|why| why.code == Code::UNAVAILABLE);
        done.push((job, outcome));
        if has_waited || proposal.draft.is_revision_open() {
            break;
        }
    }
    done
}

/// Revokes the leases that had expired at `time`.
async fn expire(proposal: &mut Proposal<'_>, time: Instant) -> Result<(), Status> {
    let expired = proposal.draft.view.keyspace.leases().take_expired(time, EXPIRIES_MAX);
    if expired.is_empty() {
        return Ok(());
    }
    probe!(Etcd, expired.len() > 1, "several etcd leases expire in one round");
    buggify!(AnyEnv, Etcd, "etcd-lease-expiry-late");
    for keys in Box::pin(proposal.draft.read_leases_ahead(&expired)).await? {
        if proposal.draft.is_full() {
            break;
        }
        probe!(Etcd, "an etcd lease expires");
        Box::pin(proposal.end_lease(keys)).await?;
    }
    Ok(())
}

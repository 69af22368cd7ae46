//! Writes the log into the current rows and attachments, and removes the history that is compacted.
//!
//! Invariants:
//! - each write demands that the applier row has this sequencer's name. A mark alone would not keep a
//!   predecessor's late write from overwriting a newer row;
//! - the mark rises only after all its rows are written, and a successor begins at the mark of the head. It may write
//!   older contents into a row then, which readers correct by the log;
//! - a log row goes only below both the mark and the compacted revision, whose own events stay.

use std::{
    collections::{BTreeMap, VecDeque},
    convert::Infallible,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use matrixkv_base::{
    buggify::{AnyEnv, buggify},
    log,
    probe::probe,
    threshold::{Threshold, threshold},
    types::{Instant, KeyRange},
    wire::{Edit, Lifetime, ScanDetail, Step, StepResult, Test},
};
use tokio::sync::Notify;

use crate::{
    Status,
    host::Space,
    keyspace::{Keyspace, deposed, number_value},
    log::Batch,
    proto::Event,
    rows::{Head, current_value},
};

/// Rows of one transaction, which may have 1,024 keys.
const KEYS: Threshold<usize> = threshold!("etcd-apply-keys", 1000);
/// Shards that get a transaction of their own from that many rows. Those run one after the other.
const SHARDS_MAX: usize = 20;
/// Rows of the first removal. A scan for keys does not show that a row has megabytes, which a transaction may have to read.
const FIRST_REMOVAL_ROWS: usize = 8;
/// Commits are gathered for so long, so that a transaction has many rows and a busy key is written once.
const GATHER: Duration = Duration::from_millis(100);
/// The pause after a failure.
const PAUSE: Duration = Duration::from_millis(200);
/// History stays for so long after its compaction, so that watchers who were keeping up still get it.
const TRIM_DELAY: Duration = Duration::from_secs(3);

/// What a sequencer and its applier know of each other.
pub(crate) struct Progress {
    state: Mutex<State>,
    /// Notified after each commit.
    committed: Notify,
    /// Notified when enough has gathered.
    hurry: Notify,
    /// Bytes of the log after the mark at which writes wait. The tail has room for twice as many.
    lag_max: usize,
    part_bytes: usize,
}

struct State {
    /// As it was committed last.
    head: Head,
    applied: i64,
    /// The last revision and the bytes of each commit that is not applied.
    unapplied: VecDeque<(i64, usize)>,
    lag: usize,
    /// Whether a full disk has refused the last try to apply them.
    lacks_space: bool,
    /// Parts that no log row can name any more.
    abandoned: Vec<Attempts>,
}

impl State {
    fn add(&mut self, revision: i64, bytes: usize) {
        self.unapplied.push_back((revision, bytes));
        self.lag += bytes;
    }
}

/// The attempts at a revision with fewer commits than these.
struct Attempts {
    revision: i64,
    commits: u64,
}

impl Progress {
    /// The progress of a new sequencer, which finds the log of `head` applied up to its mark.
    pub async fn inherit(keyspace: &Keyspace, head: &Head) -> Progress {
        let state = State {
            head: head.clone(),
            applied: head.applied,
            unapplied: VecDeque::new(),
            lag: 0,
            lacks_space: false,
            abandoned: Vec::new(),
        };
        let progress = Progress {
            state: Mutex::new(state),
            committed: Notify::new(),
            hurry: Notify::new(),
            lag_max: keyspace.tail_bytes().div_ceil(2).max(1),
            part_bytes: keyspace.limits().part_bytes,
        };
        let mut done = head.applied;
        while done < head.revision
            && !progress.is_behind()
            && let Ok(batches) = keyspace.log(done, head).await
        {
            for batch in batches.iter().take_while(|batch| batch.row.after < head.revision) {
                done = batch.row.last;
                progress.lock().add(done, progress.lag_of(batch));
            }
        }
        if done < head.revision {
            // The size of the rest is not known, so writes wait until it is gone.
            progress.lock().add(head.revision, progress.lag_max);
        }
        progress
    }

    /// Staged parts need no room in the tail, so one revision of any size holds up no write. Two such revisions do.
    fn lag_of(&self, batch: &Batch) -> usize {
        batch.bytes + (batch.row.parts.len() * self.part_bytes).min(self.lag_max / 2)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }

    pub fn applied(&self) -> i64 {
        self.lock().applied
    }

    /// Whether writes must wait.
    pub fn is_behind(&self) -> bool {
        self.lock().lag >= self.lag_max
    }

    /// Whether the log cannot be applied, since a disk is full.
    pub fn lacks_space(&self) -> bool {
        self.lock().lacks_space
    }

    pub fn committed(&self, head: &Head, batch: Option<&Batch>) {
        let mut state = self.lock();
        state.head = head.clone();
        if let Some(batch) = batch {
            state.add(head.revision, self.lag_of(batch));
        }
        if state.lag >= self.lag_max / 4 {
            self.hurry.notify_one();
        }
        self.committed.notify_one();
    }

    /// `head` has followed a head with the same revision, so the earlier attempts at that revision have failed.
    pub fn abandon_parts(&self, head: &Head) {
        self.lock().abandoned.push(Attempts { revision: head.revision, commits: head.commits });
    }

    fn advance(&self, applied: i64) {
        let mut state = self.lock();
        state.applied = applied;
        while let Some((_, bytes)) = state.unapplied.pop_front_if(|(last, _)| *last <= applied) {
            state.lag -= bytes;
        }
    }
}

pub(crate) struct Applier<'a> {
    keyspace: &'a Keyspace,
    progress: &'a Progress,
    name: u64,
    /// The value of the step row, unless a transaction has timed out.
    step: u64,
    /// The history before this revision is gone.
    trimmed: i64,
    /// The history before this revision may go from this time on.
    trim_next: Option<(i64, Instant)>,
    /// The space that the present pass over the log may take.
    space: Space,
    /// Rows of the next removal. It doubles after a quick one, and falls back after a slow or failed one.
    removal_rows: usize,
}

impl<'a> Applier<'a> {
    pub fn new(keyspace: &'a Keyspace, head: &Head, progress: &'a Progress) -> Applier<'a> {
        let (name, space, removal_rows) = (head.sequencer, Space::Free, FIRST_REMOVAL_ROWS.min(KEYS.get()));
        Applier { keyspace, progress, name, step: 0, trimmed: 1, trim_next: None, space, removal_rows }
    }

    /// Works until its sequencer ends.
    pub async fn run(mut self) -> Infallible {
        let host = self.keyspace.host();
        loop {
            buggify!(AnyEnv, Etcd, "etcd-applier-late");
            match self.work().await {
                Ok(true) => {}
                Ok(false) if self.progress.lacks_space() => host.sleep(PAUSE).await,
                Ok(false) => {
                    host.within(TRIM_DELAY, self.progress.committed.notified()).await;
                    host.within(GATHER, self.progress.hurry.notified()).await;
                }
                Err(why) => {
                    if why != deposed() {
                        log::warn!(keyspace = self.keyspace.name, %why, "the log of an etcd keyspace is not applied yet");
                    }
                    host.sleep(PAUSE).await;
                }
            }
        }
    }

    /// Applies the log, and removes one page of old rows. Whether there may be more of those.
    async fn work(&mut self) -> Result<bool, Status> {
        let head = self.progress.lock().head.clone();
        if self.progress.applied() < head.revision {
            // The backlog could take more than half of the reserve, below which even a compaction is refused. So it waits
            // until all other history is gone that may go, and then takes the reserve only if more of it may go.
            let frees_space = head.compacted > self.progress.applied() && self.trimmed >= self.progress.applied();
            self.space = if frees_space { Space::Reserve } else { Space::Free };
            let applied = self.apply(&head).await;
            self.progress.lock().lacks_space = applied == Err(Status::NO_SPACE);
            match applied {
                Ok(()) => self.progress.advance(head.revision),
                Err(status) if status == Status::NO_SPACE => {}
                Err(status) => return Err(status),
            }
            self.keyspace.inbox.work.notify_one();
        }
        Ok(self.remove_abandoned().await? || self.trim(&head).await?)
    }

    async fn apply(&mut self, head: &Head) -> Result<(), Status> {
        let (mut writes, mut done) = (Writes::default(), self.progress.applied());
        while done < head.revision {
            let batches = self.keyspace.log(done, head).await?;
            for batch in batches.iter().take_while(|batch| batch.row.after < head.revision) {
                for number in 0..batch.row.parts.len() {
                    let part = self.keyspace.part(batch, number).await?;
                    self.add(&mut writes, &part.row.events).await?;
                }
                self.add(&mut writes, &batch.row.events).await?;
                done = batch.row.last;
            }
        }
        self.flush(&mut writes).await
    }

    async fn add(&mut self, writes: &mut Writes, events: &[Event]) -> Result<(), Status> {
        let Keyspace { rows, .. } = self.keyspace;
        for event in events {
            let (key, after) = (&event.subject().key, event.after());
            let (old_lease, lease) = (event.prev_kv.as_ref().map_or(0, |kv| kv.lease), after.map_or(0, |kv| kv.lease));
            // A predecessor may have written any attachment of these events, so none is left out as short-lived.
            if old_lease != lease && old_lease != 0 {
                writes.insert(rows.attachment(old_lease, key), Edit::Remove);
            }
            if old_lease != lease && lease != 0 {
                writes.insert(rows.attachment(lease, key), Edit::Put(Bytes::new()));
            }
            let (row, old_bytes) = (rows.current(key), event.prev_kv.as_ref().map_or(0, |kv| kv.value.len()));
            if !writes.rows.contains_key(&row) {
                writes.old_bytes += old_bytes;
            }
            writes.insert(row, after.map_or(Edit::Remove, |kv| Edit::Put(current_value(kv))));
            if writes.rows.len() >= KEYS.get() || writes.bytes.max(writes.old_bytes) >= self.progress.part_bytes {
                self.flush(writes).await?;
            }
        }
        Ok(())
    }

    /// The first shard of a transaction writes its rows without locks, and the others read each old row twice to lock it.
    /// So a shard with many rows gets a transaction of its own, in which only the fence is locked.
    async fn flush(&mut self, writes: &mut Writes) -> Result<(), Status> {
        let rows = Vec::from_iter(std::mem::take(writes).rows);
        let mut scattered = Vec::new();
        for of_shard in self.keyspace.host().by_shard(&rows).into_iter().map(|places| &rows[places]) {
            if of_shard.len() >= KEYS.get() / SHARDS_MAX {
                self.write(of_shard.to_vec()).await?;
            } else {
                scattered.extend_from_slice(of_shard);
            }
        }
        if scattered.is_empty() { Ok(()) } else { self.write(scattered).await }
    }

    async fn write(&mut self, rows: Vec<(Bytes, Edit)>) -> Result<(), Status> {
        // A transaction that has timed out may still happen. Its step keeps it from overwriting those that follow.
        let (step_key, step) = (self.keyspace.rows.step(), self.step);
        let mut program = self.keyspace.fenced(self.name, rows);
        program.conditions.push((step_key.clone(), Test::Value(number_value(step))));
        program.then.push(Step::Write(step_key.clone(), Edit::Put(number_value(step + 1)), Lifetime::Forever));
        program.otherwise.push(Step::Get(step_key));
        probe!(Etcd, "an etcd applier sends a transaction");
        let ran = self.keyspace.host().transact(program, self.space).await?;
        let next_row = number_value(step + 1);
        let was_late = matches!(ran.results.as_deref(), Some([StepResult::Found(Some(row))]) if row.value == next_row);
        probe!(Etcd, was_late, "a transaction of an etcd applier has happened after its timeout");
        self.step += u64::from(ran.is_then || was_late);
        if ran.is_then { Ok(()) } else { Err(deposed()) }
    }

    async fn remove_abandoned(&mut self) -> Result<bool, Status> {
        let rows = &self.keyspace.rows;
        let of_parts =
            |parts: &Attempts| (rows.part(parts.revision, 0, 0), rows.part(parts.revision, parts.commits, 0));
        let Some((start, end)) = self.progress.lock().abandoned.first().map(of_parts) else { return Ok(false) };
        if !self.remove_page(start, end).await? {
            self.progress.lock().abandoned.remove(0);
        }
        Ok(true)
    }

    async fn trim(&mut self, head: &Head) -> Result<bool, Status> {
        // The mark of the head counts, since a successor and other nodes begin there.
        let (bound, now) = (head.compacted.min(head.applied), self.keyspace.host().now());
        if bound > self.trimmed {
            self.trim_next.get_or_insert((bound, now + TRIM_DELAY));
        }
        let Some((bound, _)) = self.trim_next.filter(|(_, time)| *time <= now) else { return Ok(false) };
        let rows = &self.keyspace.rows;
        if self.remove_page(rows.log(0), rows.log(bound)).await? {
            return Ok(true);
        }
        // The parts of the first row that stays have the revision before that row. An import has no such row.
        let first_kept = match self.keyspace.log(bound - 1, head).await {
            Ok(batches) => batches[0].row.after,
            Err(status) if status == Status::COMPACTED => bound - 1,
            Err(status) => return Err(status),
        };
        if !self.remove_page(rows.part(0, 0, 0), rows.part(first_kept, 0, 0)).await? {
            (self.trimmed, self.trim_next) = (bound, None);
        }
        Ok(true)
    }

    /// Removes the first rows of a range, all in one shard. Whether there may be more.
    async fn remove_page(&mut self, start: Bytes, end: Bytes) -> Result<bool, Status> {
        let (host, range) = (self.keyspace.host(), KeyRange { start: start.into(), end: end.into() });
        let (rows, next) = host.scan(range, ScanDetail::Keys, self.removal_rows, self.progress.part_bytes).await?;
        let mut removals = Vec::from_iter(rows.into_iter().map(|(key, _)| (key, Edit::Remove)));
        let Some(first_shard) = host.by_shard(&removals).first().cloned() else { return Ok(next.is_some()) };
        let has_more = next.is_some() || first_shard.end < removals.len();
        removals.truncate(first_shard.end);
        probe!(Etcd, "an etcd applier removes history");
        buggify!(AnyEnv, Etcd, "etcd-compaction-late");
        let (began, rows) = (host.now(), removals.len());
        let removed = self.keyspace.write_as(self.name, removals).await;
        let is_quick = removed.is_ok() && host.now().since(began) < self.keyspace.limits().deadline / 4;
        self.removal_rows = if is_quick { self.removal_rows.max(2 * rows).min(KEYS.get()) } else { rows.div_ceil(4) };
        removed.map(|()| has_more)
    }
}

/// The rows of one transaction, each with its last change.
#[derive(Default)]
struct Writes {
    rows: BTreeMap<Bytes, Edit>,
    bytes: usize,
    /// Of the values that they replace or remove, which a shard reads to lock a row.
    old_bytes: usize,
}

impl Writes {
    fn insert(&mut self, key: Bytes, edit: Edit) {
        let key_bytes = key.len();
        self.bytes += key_bytes + edit.bytes();
        if let Some(replaced) = self.rows.insert(key, edit) {
            self.bytes -= key_bytes + replaced.bytes();
        }
    }
}

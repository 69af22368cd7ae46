//! A keyspace as one node knows it: its head, and the tail of its log.
//!
//! Invariant: the known head is one that was committed, and within a generation it never goes back, unless a recovery
//! of the cluster has lost commits.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use matrixkv_base::{
    probe::probe,
    types::{Instant, KeyRange},
    wire::{Edit, Lifetime, Program, ScanDetail, Step, Test},
};
use prost::Message;
use tokio::sync::{Mutex as AsyncMutex, Notify, Semaphore};

use crate::{
    Host, Status,
    call::{Call, Command, Reply},
    counts::Counts,
    forward::Outbox,
    host::{Limits, PAGE_ROWS, Space},
    inbox::Inbox,
    leases::Leases,
    log::{Batch, History, Tail, TailSize},
    overlay::Overlays,
    proto::{Event, KeyValue},
    restore,
    rows::{self, Head, Rows},
    subscriptions::{Alarm, Subscription, Subscriptions},
};

/// Pages of the log that one sync reads at most. Readers fetch the rest themselves.
const SYNC_PAGES: usize = 8;
/// Older rows of the log stay in memory for so long after their last reader.
const HISTORY_LASTS: Duration = Duration::from_secs(10);

/// The state that the keyspaces of a node share.
pub(crate) struct Shared {
    pub host: Box<dyn Host>,
    pub limits: Limits,
    /// The number of keyspaces, which share the memory for tails equally.
    pub keyspaces: AtomicUsize,
    /// One for each watcher.
    pub watchers: Arc<Semaphore>,
    /// Counts the times that a watcher has found no memory for its events.
    pub refused_events: AtomicU64,
    /// One for each streaming call.
    pub streams: Arc<Semaphore>,
    /// One for each read of the log from the cluster, whose answer has up to a page.
    pub log_readers: Semaphore,
    /// The value of [`rows::default_owner`], which is written once.
    pub default_owner: OnceLock<Bytes>,
    /// Whether this node runs the repair after a [`restore`].
    pub is_repairing: AtomicBool,
}

struct Known {
    /// `None` before the first sync.
    head: Option<Head>,
    tail: Tail,
    history: History,
    overlays: Overlays,
    /// When a head was last read or committed.
    confirmed: Instant,
}

pub(crate) struct Keyspace {
    pub shared: Arc<Shared>,
    pub name: String,
    pub rows: Rows,
    known: Mutex<Known>,
    /// Notified when the known head has another revision or generation.
    pub advanced: Notify,
    syncs_begun: AtomicU64,
    /// The number and the result of the last sync.
    last_sync: AsyncMutex<(u64, Result<Head, Status>)>,
    pub subscriptions: Subscriptions,
    /// The number of [`Listener`]s.
    pub streams: AtomicUsize,
    /// Notified when there is a first one.
    pub first_stream: Notify,
    pub counts: Counts,
    pub inbox: Inbox,
    pub outbox: Outbox,
    leases: Mutex<Leases>,
    /// Notified when a sequencer on this node begins, ends, or has ended a round that changes leases.
    pub leases_changed: Notify,
    /// Whether this node has begun to [follow](crate::routing::follow) it.
    pub is_followed: AtomicBool,
}

impl Keyspace {
    pub fn new(shared: Arc<Shared>, name: &str) -> Keyspace {
        shared.keyspaces.fetch_add(1, SeqCst);
        Keyspace {
            name: name.to_owned(),
            rows: Rows::of(name),
            known: Mutex::new(Known {
                head: None,
                tail: Tail::default(),
                history: History::default(),
                overlays: Overlays::default(),
                confirmed: shared.host.now(),
            }),
            advanced: Notify::new(),
            syncs_begun: AtomicU64::new(0),
            last_sync: AsyncMutex::new((0, Ok(Head::empty()))),
            subscriptions: Subscriptions::default(),
            streams: AtomicUsize::new(0),
            first_stream: Notify::new(),
            counts: Counts::default(),
            inbox: Inbox::default(),
            outbox: Outbox::default(),
            leases: Mutex::default(),
            leases_changed: Notify::new(),
            is_followed: AtomicBool::new(false),
            shared,
        }
    }

    pub fn host(&self) -> &dyn Host {
        &*self.shared.host
    }

    pub fn limits(&self) -> &Limits {
        &self.shared.limits
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().expect("no holder panics")
    }

    pub fn leases(&self) -> MutexGuard<'_, Leases> {
        self.leases.lock().expect("no holder panics")
    }

    /// Sends `command` to another node, once.
    pub async fn call(&self, node: u64, command: Command, timeout: Duration) -> Result<Reply, Status> {
        let call = Call { keyspace: self.name.clone(), timeout: timeout.as_millis() as u64, command: Some(command) };
        Reply::decode_outcome(self.host().call(node, call.encode_to_vec().into(), timeout).await?)
    }

    /// Whether its user may still inherit the keyspace of the time without users in its place, or has done so.
    pub fn may_be_replaced(&self) -> bool {
        !self.name.is_empty() && self.lock().head.as_ref().is_none_or(Head::is_unused)
    }

    /// Whether this node knows that its user has done so.
    pub fn is_replaced(&self) -> bool {
        self.shared.default_owner.get().is_some_and(|owner| *owner == self.name) && self.may_be_replaced()
    }

    pub fn tail_bytes(&self) -> usize {
        self.limits().tail_bytes / self.shared.keyspaces.load(SeqCst)
    }

    pub fn reserve_bytes(&self) -> usize {
        self.limits().reserve_bytes / self.shared.keyspaces.load(SeqCst)
    }

    fn tail_size(&self) -> TailSize {
        let cache_bytes = self.limits().cache_bytes / self.shared.keyspaces.load(SeqCst);
        TailSize { log_bytes: self.tail_bytes(), cache_bytes }
    }

    /// The latest head that this node has seen. There may be a later one.
    pub fn known(&self) -> Option<Head> {
        self.lock().head.clone()
    }

    /// When a head was last read or committed.
    pub fn confirmed(&self) -> Instant {
        self.lock().confirmed
    }

    /// Takes a head that was committed, with the rows of the log that were read before it. `before` is the head that
    /// was known before both were read.
    pub fn learn(&self, before: Option<&Head>, head: &Head, batches: Vec<Arc<Batch>>) {
        let (size, now) = (self.tail_size(), self.host().now());
        let mut known = self.lock();
        let generation = |head: Option<&Head>| head.map(|head| head.generation);
        // Only a tool or a recovery makes a head that does not follow from an earlier one.
        let is_new = before.is_none_or(|before| before.generation != head.generation || before.commits > head.commits);
        if generation(known.head.as_ref()) != generation(before) {
            return;
        }
        // A node that had no request since a recovery has not seen the count of commits go back. Its subscriptions would
        // stay ahead of its head, so that streams never rest.
        let is_new = is_new || known.head.as_ref().is_some_and(|known| known.contradicts(head));
        let has_advanced = is_new || known.head.as_ref().is_some_and(|known| known.revision < head.revision);
        if is_new {
            known.tail = Tail::after(head.applied);
            known.forget_history();
            self.subscriptions.restart(head.revision);
        } else {
            // Under the lock, so that a stream which sees this head finds its watchers woken.
            self.subscriptions.advance(head.revision, &batches);
            batches.into_iter().for_each(|batch| known.tail.push(batch, size));
        }
        if is_new || known.head.as_ref().is_some_and(|known| known.commits < head.commits) {
            known.head = Some(head.clone());
        }
        // No read of the newest revision needs the log before the mark.
        if known.tail.end < head.applied {
            known.tail = Tail::after(head.applied);
        }
        known.confirmed = now;
        drop(known);
        if has_advanced {
            self.advanced.notify_waiters();
        }
    }

    /// A head that is read after this call has begun. Concurrent calls share one read.
    pub async fn sync(&self) -> Result<Head, Status> {
        let begun_before = self.syncs_begun.load(SeqCst);
        let mut last = self.last_sync.lock().await;
        if last.0 <= begun_before {
            let number = self.syncs_begun.fetch_add(1, SeqCst) + 1;
            let result = Box::pin(self.read_head()).await;
            *last = (number, result.and_then(demand_open));
        }
        last.1.clone()
    }

    /// Reads the head, and with it the rows of the log that the tail lacks.
    async fn read_head(&self) -> Result<Head, Status> {
        let head_key = self.rows.head();
        let mut pages = 0;
        let mut is_repaired = false;
        loop {
            let (before, end) = {
                let known = self.lock();
                (known.head.clone(), known.tail.end)
            };
            let (mut rows, mut has_all) = (Vec::new(), false);
            if before.is_some() {
                let range = KeyRange { start: self.rows.log(end + 1).into(), end: KeyRange::of_key(&head_key).end };
                let page = self.host().scan(range, ScanDetail::Values, PAGE_ROWS.get() + 1, self.limits().part_bytes);
                let (found, next) = page.await?;
                (rows, has_all) = (found, next.is_none());
            }
            let row = match rows.pop_if(|(key, _)| *key == head_key) {
                Some((_, row)) => Some(row),
                None if has_all => None,
                None => self.host().get(head_key.clone()).await?,
            };
            // Only after the read does the node know of a restore. Each restore starts a new process, so only a first
            // head can be from before the repair.
            if before.is_none() && !is_repaired && self.host().restored() != 0 {
                Box::pin(restore::wait(&self.shared)).await?;
                is_repaired = true;
                continue;
            }
            let head = Head::read(row.as_ref())?;
            let batches = rows.into_iter().map(|(_, row)| Batch::decode(row)).collect::<Result<_, _>>()?;
            self.learn(before.as_ref(), &head, batches);
            pages += 1;
            if self.lock().tail.end >= head.revision || pages == SYNC_PAGES {
                return Ok(head);
            }
        }
    }

    /// Whether a key of `range` is known to have an event after the mark of `head`.
    pub fn has_recent_event(&self, range: &KeyRange, head: &Head) -> bool {
        let known = self.lock();
        known.is_of(head) && known.tail.has_event(range, head.applied)
    }

    pub fn has_cached(&self, key: &[u8]) -> bool {
        self.lock().tail.has_key(key)
    }

    /// The contents of `key` at `head`, if they are cached.
    pub fn cached(&self, key: &[u8], head: &Head) -> Option<KeyValue> {
        let known = self.lock();
        known.tail.key_at(key, head.revision).filter(|_| known.is_of(head))
    }

    /// Caches the contents that a key has at `head`.
    pub fn cache(&self, kv: &KeyValue, head: &Head) {
        let (size, mut known) = (self.tail_size(), self.lock());
        // Not only the generation: after a recovery a revision may come again with other events.
        if known.head.as_ref() == Some(head) {
            known.tail.keep_key(kv, head.revision, size);
        }
    }

    /// Whether the tail has the row of the log after `revision`.
    pub fn has_in_tail(&self, revision: i64, head: &Head) -> bool {
        let known = self.lock();
        known.is_of(head) && !known.tail.rows_after(revision, 1).is_empty()
    }

    /// Uses the overlays, which stay as long as the history.
    pub fn overlays<T>(&self, work: impl FnOnce(&mut Overlays) -> T) -> T {
        let (now, mut known) = (self.host().now(), self.lock());
        known.history.used_at = now;
        work(&mut known.overlays)
    }

    /// Some rows of the log after `revision`, if the tail has the first of them.
    pub fn cached_log(&self, revision: i64, head: &Head) -> Option<Vec<Arc<Batch>>> {
        let known = self.lock();
        let batches = known.tail.rows_after(revision, self.limits().part_bytes);
        (known.is_of(head) && !batches.is_empty()).then_some(batches)
    }

    /// At least one row of the log, from the one that has the revision after `revision` on, without a gap. `head` shows
    /// that this row was written. It fails with [`Status::COMPACTED`] if the row is gone.
    pub async fn log(&self, revision: i64, head: &Head) -> Result<Vec<Arc<Batch>>, Status> {
        if let Some(batches) = self.cached_log(revision, head) {
            return Ok(batches);
        }
        if let Ok(batches) = self.read_lately(revision, head) {
            return Ok(batches);
        }
        let _reading = self.shared.log_readers.acquire().await;
        // A reader ahead in the queue may have wanted the same rows.
        let epoch = match self.read_lately(revision, head) {
            Ok(batches) => return Ok(batches),
            Err(epoch) => epoch,
        };
        probe!(Etcd, "an etcd reader gets rows of the log that its node does not keep");
        let range =
            KeyRange { start: self.rows.log(revision + 1).into(), end: self.rows.log(head.revision + 1).into() };
        let (rows, _) = self.host().scan(range, ScanDetail::Values, PAGE_ROWS.get(), self.limits().part_bytes).await?;
        let mut batches: Vec<Arc<Batch>> = Vec::new();
        for (_, row) in rows {
            let batch = Batch::decode(row)?;
            if batch.row.after > batches.last().map_or(revision, |before| before.row.last) {
                break;
            }
            batches.push(batch);
        }
        let mut known = self.lock();
        if known.is_of(head) {
            known.history.add(epoch, &batches, self.tail_bytes());
        }
        if batches.is_empty() { Err(Status::COMPACTED) } else { Ok(batches) }
    }

    /// Some rows of the log after `revision` from the history, or else its epoch.
    fn read_lately(&self, revision: i64, head: &Head) -> Result<Vec<Arc<Batch>>, u64> {
        let (now, mut known) = (self.host().now(), self.lock());
        known.history.used_at = now;
        let batches = known.history.rows_after(revision, self.limits().part_bytes);
        if known.is_of(head) && !batches.is_empty() { Ok(batches) } else { Err(known.history.epoch) }
    }

    /// Frees the history if no reader has used it lately.
    pub fn forget_history(&self) {
        let (now, mut known) = (self.host().now(), self.lock());
        if now.since(known.history.used_at) > HISTORY_LASTS {
            known.forget_history();
        }
    }

    /// A staged part of `batch`.
    pub async fn part(&self, batch: &Batch, number: usize) -> Result<Arc<Batch>, Status> {
        let key = self.rows.part(batch.row.after, batch.row.commits, number);
        let _reading = self.shared.log_readers.acquire().await;
        let epoch = {
            let (now, mut known) = (self.host().now(), self.lock());
            known.history.used_at = now;
            match known.history.part(&key) {
                Some(part) => return Ok(part),
                None => known.history.epoch,
            }
        };
        let part = Batch::decode(self.host().get(key.clone()).await?.ok_or(Status::COMPACTED)?)?;
        let bytes_max = self.tail_bytes() / 4;
        self.lock().history.add_part(epoch, key, part.clone(), bytes_max);
        Ok(part)
    }

    /// Shows `visit` the events in `range` after `revision`, up to `head` and in order.
    pub async fn visit_log(
        &self,
        range: &KeyRange,
        revision: i64,
        head: &Head,
        mut visit: impl FnMut(&Event) + Send,
    ) -> Result<(), Status> {
        let mut visit_batch = |batch: &Batch| {
            batch.events_in(range).filter(|event| event.subject().mod_revision > revision).for_each(&mut visit);
        };
        let mut done = revision;
        while done < head.revision {
            let batches = self.log(done, head).await?;
            for batch in batches.iter().take_while(|batch| batch.row.after < head.revision) {
                for number in batch.parts_in(range) {
                    visit_batch(&*self.part(batch, number).await?);
                }
                visit_batch(batch);
                done = batch.row.last;
            }
        }
        Ok(())
    }

    /// A transaction that makes `writes` if `sequencer` is the applier.
    pub fn fenced(&self, sequencer: u64, writes: impl IntoIterator<Item = (Bytes, Edit)>) -> Program {
        let conditions = vec![(self.rows.applier(), Test::Value(number_value(sequencer)))];
        let then = writes.into_iter().map(|(key, edit)| Step::Write(key, edit, Lifetime::Forever)).collect();
        Program { conditions, then, otherwise: Vec::new() }
    }

    /// Writes and removes rows, unless another sequencer or a tool has taken over. Each write must be harmless while
    /// `sequencer` is the applier, however late it comes, since a failure may hide that it still will.
    pub async fn write_as(&self, sequencer: u64, writes: Vec<(Bytes, Edit)>) -> Result<(), Status> {
        match self.host().transact(self.fenced(sequencer, writes), Space::Free).await {
            Ok(ran) if ran.is_then => Ok(()),
            Ok(_) => Err(deposed()),
            Err(status) if status == Status::TIMED_OUT => Err(Status::unavailable("a shard did not answer in time")),
            Err(status) => Err(status),
        }
    }
}

/// A call that waits for events. While a keyspace has one, its node reads each new revision at once.
pub(crate) struct Listener<'a> {
    keyspace: &'a Keyspace,
    pub alarm: Arc<Alarm>,
}

impl<'a> Listener<'a> {
    pub fn new(keyspace: &'a Keyspace) -> Listener<'a> {
        if keyspace.streams.fetch_add(1, SeqCst) == 0 {
            keyspace.first_stream.notify_one();
        }
        Listener { keyspace, alarm: Arc::default() }
    }

    pub fn subscribe(&self, range: KeyRange, id: i64) -> Subscription {
        self.alarm.forget(id);
        self.keyspace.subscriptions.add(range, id, &self.alarm)
    }
}

impl Drop for Listener<'_> {
    fn drop(&mut self) {
        self.keyspace.streams.fetch_sub(1, SeqCst);
    }
}

impl Shared {
    /// The user who has inherited the keyspace of the time without users. Until there is one, each call costs a read.
    pub async fn read_default_owner(&self) -> Result<Option<&Bytes>, Status> {
        if self.default_owner.get().is_none()
            && let Some(owner) = self.host.get(rows::default_owner()).await?
        {
            self.default_owner.get_or_init(|| Bytes::copy_from_slice(&owner));
        }
        Ok(self.default_owner.get())
    }

    /// The longest retention among the nodes that serve etcd's clients, so that it does not depend on where a sequencer
    /// runs. Zero, with which only clients compact, is the longest.
    pub fn retention(&self) -> Duration {
        let named = self.host.nodes().into_iter().filter_map(|node| node.retention);
        named.max_by_key(|retention| (retention.is_zero(), *retention)).unwrap_or(self.limits.retention)
    }
}

impl Known {
    fn forget_history(&mut self) {
        self.history.clear();
        self.overlays = Overlays::default();
    }

    fn is_of(&self, head: &Head) -> bool {
        self.head.as_ref().is_some_and(|known| known.generation == head.generation)
    }
}

/// The value of the applier row, or of the step row.
pub(crate) fn number_value(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

pub(crate) fn deposed() -> Status {
    Status::unavailable("another node has taken over the keyspace")
}

pub(crate) fn replaced() -> Status {
    Status::unavailable("the user has got the keyspace default in place of this one")
}

pub(crate) fn demand_open(head: Head) -> Result<Head, Status> {
    if head.is_closed {
        return Err(Status::CLOSED);
    }
    Ok(head)
}

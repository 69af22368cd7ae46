//! A watch stream. Its watchers follow the log, so they can resume on any node, and share the node's tail.
//!
//! Invariants:
//! - a watcher gets each event once and in order, or is canceled;
//! - a notification of progress follows all events up to its revision.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt;
use matrixkv_base::{
    buggify::{AnyEnv, buggify},
    planted,
    probe::probe,
};

use crate::{
    Code, Status,
    grpc::frame,
    host::{Pool, holding},
    inbound::Inbound,
    keyspace::{Listener, demand_open},
    layer::Session,
    proto::{DELETE, PUT, WatchCreateRequest, WatchRequest, WatchResponse},
    rows::Head,
    streams::Outbound,
    validate::key_range,
    watcher::{Gap, Watcher},
};

/// The id in a response that concerns no single watcher.
const NO_WATCHER: i64 = -1;
/// A quiet watcher that has asked for it is told the revision at this interval.
const PROGRESS_EVERY: Duration = Duration::from_secs(5);
/// An idle stream looks at this interval whether that is due.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The pause after a failed read, and while there is no memory for events.
const PAUSE: Duration = Duration::from_millis(200);
/// Bytes of responses after which the stream waits for its client, before it serves further watchers.
const ROUND_BYTES: usize = 1 << 20;

struct Stream<'a> {
    session: &'a Session,
    listener: Listener<'a>,
    watchers: BTreeMap<i64, Watcher>,
    /// The watchers whose subscriptions do not rest. A round looks at no others.
    awake: BTreeSet<i64>,
    next_id: i64,
    generation: u64,
    /// The client has asked for the progress of all watchers, when the keyspace had this revision.
    progress_wanted: Option<i64>,
    outbox: Vec<Bytes>,
}

impl Drop for Stream<'_> {
    fn drop(&mut self) {
        self.session.keyspace.host().count_watches(-(self.watchers.len() as i64), 0);
    }
}

/// Serves a stream until it fails. After the last request it goes on for as long as it has a watcher.
pub(crate) async fn serve(session: &Session, mut requests: Inbound, out: &Outbound) -> Result<(), Status> {
    let (keyspace, host) = (&session.keyspace, session.keyspace.host());
    let generation = keyspace.sync().await?.generation;
    let (listener, (watchers, awake, outbox)) = (Listener::new(keyspace), Default::default());
    let alarm = listener.alarm.clone();
    let mut stream =
        Stream { session, listener, watchers, awake, next_id: 0, generation, progress_wanted: None, outbox };
    let (mut check, mut next_progress) = (host.sleep(CHECK_EVERY), host.now() + PROGRESS_EVERY);
    let (mut has_requests, mut serves_oldest) = (true, false);
    loop {
        let head = demand_open(keyspace.known().expect("there was a sync"))?;
        // After the look at the head, so that each watcher with an event up to there is among them.
        for (id, next) in alarm.take() {
            if let Some(watcher) = stream.watchers.get_mut(&id) {
                watcher.next = watcher.next.max(next);
                stream.awake.insert(id);
            }
        }
        // Watchers that keep up take turns with those that begin far back.
        serves_oldest = !serves_oldest;
        buggify!(AnyEnv, Etcd, "etcd-watch-late");
        let is_stalled = !stream.advance(&head, serves_oldest).await;
        stream.report_progress(&head);
        if host.now() >= next_progress {
            next_progress = host.now() + PROGRESS_EVERY;
            stream.notify_quiet(&head);
        }
        stream.awake.retain(|id| !stream.watchers[id].subscription.rest(stream.watchers[id].next));
        for response in stream.outbox.drain(..) {
            out.send(response).await?;
        }
        if !has_requests && stream.watchers.is_empty() {
            return Ok(());
        }
        let has_work = !stream.awake.is_empty();
        let work = async {
            match (is_stalled, has_work) {
                (true, _) => host.sleep(PAUSE).await,
                (false, true) => host.let_others_run().await,
                (false, false) => alarm.rung.notified().await,
            }
        };
        tokio::select! {
            biased;
            () = &mut check => check = host.sleep(CHECK_EVERY),
            request = requests.next::<WatchRequest>(), if has_requests => match request? {
                Some(request) => stream.take(request).boxed().await?,
                None => has_requests = false,
            },
            () = work => {}
        }
    }
}

impl Stream<'_> {
    fn respond(&mut self, watch_id: i64, revision: i64, response: WatchResponse) {
        self.outbox.push(frame(&WatchResponse { header: self.session.header(revision), watch_id, ..response }));
    }

    async fn take(&mut self, request: WatchRequest) -> Result<(), Status> {
        let keyspace = &self.session.keyspace;
        match (request.create_request, request.cancel_request, request.progress_request) {
            (Some(create), None, None) => {
                let head = self.session.measured_sync("etcd_watch", &create.key).await?;
                self.drop_other_generation(&head);
                match self.create(create, &head) {
                    Ok(()) => {}
                    Err(cancel_reason) => {
                        let refusal =
                            WatchResponse { created: true, canceled: true, cancel_reason, ..Default::default() };
                        self.respond(NO_WATCHER, head.revision, refusal);
                    }
                }
            }
            (None, Some(cancel), None) => {
                let revision = keyspace.known().map_or(0, |head| head.revision);
                self.cancel(cancel.watch_id, revision, WatchResponse::default());
            }
            // Kubernetes reads a revision, and then asks whether its cache has reached it.
            (None, None, Some(_)) => self.progress_wanted = Some(keyspace.sync().await?.revision),
            _ => return Err(Status::invalid("a watch request must create, cancel or ask for progress")),
        }
        Ok(())
    }

    /// The error is the reason of the refusal.
    fn create(&mut self, mut request: WatchCreateRequest, head: &Head) -> Result<(), String> {
        let keyspace = &self.session.keyspace;
        if request.start_revision < 0 {
            return Err(Status::COMPACTED.message.into());
        }
        let key = if request.key.is_empty() { &[0][..] } else { &request.key };
        let range = key_range(key, &request.range_end).ok_or("mvcc: watcher range is empty")?;
        if range.start.len().max(range.end.len()) > keyspace.limits().key_bytes {
            return Err("matrixkv: the key is too long (limits.key-bytes-max)".into());
        }
        if request.watch_id < 0 || request.filters.iter().any(|filter| ![PUT, DELETE].contains(filter)) {
            return Err("matrixkv: the watch has a negative id or an unknown filter".into());
        }
        if request.watch_id != 0 && self.watchers.contains_key(&request.watch_id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".into());
        }
        let place = keyspace.shared.watchers.clone().try_acquire_owned();
        let _place = place.map_err(|_| "matrixkv: this node has too many watchers (limits.watchers-max)")?;
        let mut id = request.watch_id;
        if id == 0 {
            id = (self.next_id..).find(|id| !self.watchers.contains_key(id)).expect("watchers are few");
            self.next_id = id + 1;
        }
        let next = if request.start_revision == 0 { head.revision + 1 } else { request.start_revision };
        // The keys are slices of a buffer of the connection.
        (request.key, request.range_end) = Default::default();
        request.filters = [PUT, DELETE].into_iter().filter(|kind| request.filters.contains(kind)).collect();
        // The first revision has no events.
        let subscription = self.listener.subscribe(range, id);
        self.watchers.insert(id, Watcher { id, request, subscription, next: next.max(2), is_quiet: true, _place });
        self.awake.insert(id);
        keyspace.host().count_watches(1, 0);
        self.respond(id, head.revision, WatchResponse { created: true, ..WatchResponse::default() });
        if next < head.compacted {
            self.cancel_as_compacted(id, head, head.compacted, String::new());
        }
        Ok(())
    }

    fn cancel(&mut self, id: i64, revision: i64, response: WatchResponse) {
        self.awake.remove(&id);
        if self.watchers.remove(&id).is_some() {
            self.session.keyspace.host().count_watches(-1, 0);
            self.respond(id, revision, WatchResponse { canceled: true, ..response });
        }
    }

    /// That makes a client read the keys again. `compact_revision` is the first revision at which a watch can begin.
    fn cancel_as_compacted(&mut self, id: i64, head: &Head, compact_revision: i64, cancel_reason: String) {
        probe!(Etcd, "an etcd watcher is told that its revision is compacted");
        self.cancel(id, head.revision, WatchResponse { compact_revision, cancel_reason, ..WatchResponse::default() });
    }

    /// Cancels all watchers if a tool has replaced the contents of the keyspace.
    fn drop_other_generation(&mut self, head: &Head) {
        if self.generation != head.generation {
            self.generation = head.generation;
            // A keyspace that was deleted has no compacted revision, and with a zero no client would read the keys again.
            let first = head.compacted.max(1);
            for id in Vec::from_iter(self.watchers.keys().copied()) {
                self.cancel_as_compacted(id, head, first, "matrixkv: the keyspace was replaced".into());
            }
        }
    }

    /// Serves some rows of the log to the watchers that are next to them. False if it must pause.
    async fn advance(&mut self, head: &Head, serves_oldest: bool) -> bool {
        self.drop_other_generation(head);
        let behind = self.awake.iter().map(|id| self.watchers[id].next).filter(|next| *next <= head.revision);
        let Some(first) = (if serves_oldest { behind.min() } else { behind.max() }) else { return true };
        let keyspace = Arc::clone(&self.session.keyspace);
        let (mut ended, mut has_all) = (Vec::new(), true);
        let batches = match keyspace.cached_log(first - 1, head) {
            Some(batches) => Ok(batches),
            None => {
                // The rows count only if no tool has replaced the keyspace meanwhile.
                let batches = keyspace.log(first - 1, head).await;
                if !keyspace.sync().await.is_ok_and(|after| after.generation == head.generation) {
                    return false;
                }
                batches
            }
        };
        match batches {
            Ok(mut batches) => {
                // A notification of progress names the head, and must not be behind the events either.
                batches.retain(|batch| batch.row.after < head.revision);
                let last = batches.last().map_or(first, |batch| batch.row.last);
                let (header, mut bytes) = (self.session.header(0).unwrap_or_default(), 0);
                for id in &self.awake {
                    let watcher = self.watchers.get_mut(id).expect("a canceled watcher is not awake");
                    if !(first..=last).contains(&watcher.next) {
                        continue;
                    }
                    // The rows in memory are bounded, but their parts are not, so that memory is granted before they are read.
                    let staged = watcher.staged_bytes(&keyspace, &batches);
                    let granted = (staged > 0).then(|| keyspace.host().memory(Pool::Events, staged));
                    if matches!(granted, Some(None)) {
                        keyspace.shared.refused_events.fetch_add(1, SeqCst);
                        has_all = false;
                        break;
                    }
                    let responses = match watcher.responses(&keyspace, &batches, &header).await {
                        Ok(responses) => responses,
                        Err(Gap { resume_at, why }) => {
                            ended.push((watcher.id, resume_at, why));
                            continue;
                        }
                    };
                    if responses.events > 0 {
                        let enough =
                            granted.flatten().filter(|_| responses.bytes <= staged && staged <= 2 * responses.bytes);
                        let Some(permit) = enough.or_else(|| keyspace.host().memory(Pool::Events, responses.bytes))
                        else {
                            probe!(Etcd, "an etcd watcher finds no memory for its events");
                            keyspace.shared.refused_events.fetch_add(1, SeqCst);
                            has_all = false;
                            break;
                        };
                        let mut frames = responses.frames;
                        let last_frame = frames.pop().map(|frame| holding(frame, permit));
                        self.outbox.extend(frames.into_iter().chain(last_frame));
                        keyspace.host().count_watches(0, responses.events);
                        (watcher.is_quiet, bytes) = (false, bytes + responses.bytes);
                    }
                    watcher.next = last + 1;
                    if bytes >= ROUND_BYTES {
                        break;
                    }
                }
            }
            Err(why) => {
                probe!(Etcd, why == Status::COMPACTED, "a slow etcd watcher meets a log that is trimmed");
                let waiting = self.awake.iter().map(|id| &self.watchers[id]).filter(|watcher| watcher.next == first);
                ended.extend(waiting.map(|watcher| (watcher.id, first + 1, why.clone())));
            }
        }
        for (id, resume_at, why) in ended {
            if why.code == Code::UNAVAILABLE {
                has_all = false;
            } else {
                let head = keyspace.known().unwrap_or_else(|| head.clone());
                let reason = if why == Status::COMPACTED { String::new() } else { why.message.into() };
                self.cancel_as_compacted(id, &head, resume_at.max(head.compacted), reason);
            }
        }
        has_all
    }

    /// Whether `watcher` has got all events up to `head`. A client resumes after a reported revision, so that must not
    /// be before the start of the watcher either.
    fn is_at(&self, watcher: &Watcher, head: &Head) -> bool {
        watcher.next == head.revision + 1 || watcher.next <= head.revision && !self.awake.contains(&watcher.id)
    }

    /// Answers a request for progress, once all watchers have got the events up to `head`.
    fn report_progress(&mut self, head: &Head) {
        if self.progress_wanted.is_none_or(|wanted| wanted > head.revision) {
            return;
        }
        let has_all = self.watchers.values().all(|watcher| self.is_at(watcher, head));
        planted!(EtcdProgressEarly, let has_all = true);
        if self.progress_wanted.take_if(|_| has_all).is_some() && !self.watchers.is_empty() {
            probe!(Etcd, "an etcd watch stream reports its progress");
            self.respond(NO_WATCHER, head.revision, WatchResponse::default());
        }
    }

    fn notify_quiet(&mut self, head: &Head) {
        let is_due =
            |watcher: &&Watcher| watcher.request.progress_notify && watcher.is_quiet && self.is_at(watcher, head);
        for id in Vec::from_iter(self.watchers.values().filter(is_due).map(|watcher| watcher.id)) {
            probe!(Etcd, "a quiet etcd watcher is told the revision");
            self.respond(id, head.revision, WatchResponse::default());
        }
        self.watchers.values_mut().for_each(|watcher| watcher.is_quiet = true);
    }
}

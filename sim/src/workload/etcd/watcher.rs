//! A client that watches through one node after another, resuming after the last event or progress notification that it
//! received. Additional watches, called *visitors*, are created and cancelled on the same stream.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::{
    env::within,
    etcd_layer::{
        client::{RequestSender, ResponseReceiver},
        proto::{DELETE, Empty, Event, PUT, WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse},
    },
    types::Rng,
};

use super::{
    caller::Caller,
    checker::is_of_whole_log,
    history::{Revision, Watch, revision_of, revision_of_event},
    requests::{REVISIONS_BACK, all_keys, draw_range},
};
use crate::knobs::{millis, pick};

/// The number of watchers that receive the whole log. With several, a compaction seldom overtakes all of them.
const OF_WHOLE_LOG: usize = 2;

/// The watcher with this number occasionally stops reading, for long enough that the log may be trimmed meanwhile.
const SLOW: usize = 3;
const STALL_MAX: Duration = Duration::from_secs(9);

/// The maximum lifetime of most streams. The others live long enough to receive a progress notification.
const STREAM_MAX: Duration = Duration::from_secs(4);

/// The id of a watcher's own watch, and the id in the response to a progress request.
const OWN: i64 = 0;
const ALL: i64 = -1;

/// A watcher requests progress after at most this long without a response.
const SILENCE_MAX: Duration = Duration::from_secs(1);

pub struct Watcher {
    caller: Caller,
    /// The watcher's own watch. Its `start_revision` is the first revision not yet received.
    request: WatchCreateRequest,
    is_slow: bool,
}

/// The watches of one stream, by their ids.
#[derive(Default)]
struct Stream {
    /// Watches requested but not yet created, each with the newest revision known when it was requested.
    requested: BTreeMap<i64, (Watch, i64)>,
    created: BTreeMap<i64, Watch>,
    /// The events received so far of a fragmented response.
    fragments: Vec<Event>,
}

/// A stream on which the watcher's own watch has been created.
type Opened = (Stream, RequestSender, ResponseReceiver);

/// A watcher that has opened its stream, and does not read it yet.
pub struct Stalled(Watcher, Opened);

impl Stalled {
    /// Opens a stream without reading its events. `request` must have a `start_revision`.
    pub async fn open(caller: Caller, request: WatchCreateRequest) -> Option<Stalled> {
        let mut watcher = Watcher { caller, request, is_slow: false };
        let opened = watcher.open().await?;
        Some(Stalled(watcher, opened))
    }

    /// Reads the events that have piled up.
    pub async fn resume(self) {
        let Stalled(mut watcher, opened) = self;
        let (world, last) = (watcher.caller.world.clone(), watcher.caller.history.lock().newest);
        let first = watcher.request.start_revision;
        watcher.listen(opened, world.now() + STREAM_MAX, last).await;
        let has_advanced = watcher.request.start_revision > first;
        world.record().count("etcd watchers that went on after a stall", has_advanced.into());
    }
}

fn draw_watch(rng: &mut Rng) -> WatchCreateRequest {
    let (key, range_end) = draw_range(rng);
    let filters = Vec::from_iter(pick(rng, &[None, None, Some(PUT), Some(DELETE)]));
    let (prev_kv, progress_notify) = (rng.chance(0.5), rng.chance(0.5));
    WatchCreateRequest { key, range_end, filters, prev_kv, progress_notify, ..WatchCreateRequest::default() }
}

impl Watcher {
    pub fn new(mut caller: Caller, number: usize) -> Watcher {
        let (all, is_slow) = (all_keys(), number == SLOW);
        let of_all = WatchCreateRequest { key: all.key, range_end: all.range_end, prev_kv: true, ..Default::default() };
        let request = if number < OF_WHOLE_LOG || is_slow { of_all } else { draw_watch(&mut caller.rng) };
        let request = WatchCreateRequest { start_revision: 2, fragment: number % 2 == 1, ..request };
        Watcher { caller: if is_slow { caller.narrow() } else { caller }, request, is_slow }
    }

    pub async fn watch_until(&mut self, end_at: Duration) {
        while self.caller.world.now() < end_at {
            self.caller.think(millis(400)).await;
            let rng = &mut self.caller.rng;
            if rng.chance(0.2) {
                // Rewind, so that the watch has to catch up, perhaps from a compacted revision.
                let back_max = pick(rng, &[REVISIONS_BACK, 10 * REVISIONS_BACK]);
                self.request.start_revision = (self.request.start_revision - rng.below(back_max) as i64).max(2);
            }
            let longest = if self.is_slow || rng.chance(0.3) { 4 * STREAM_MAX } else { STREAM_MAX };
            let until = self.caller.world.now() + rng.duration(Duration::ZERO, longest);
            self.follow(until.min(end_at), i64::MAX).await;
        }
        self.is_slow = false;
        // With a narrow window, one large revision may take longer to arrive than a stream lives.
        self.caller.widen();
    }

    /// Opens at most one more stream, and fails unless the watcher reaches `revision`.
    pub async fn catch_up(&mut self, revision: i64) -> Result<(), String> {
        if self.request.start_revision <= revision {
            self.follow(self.caller.world.now() + STREAM_MAX, revision).await;
        }
        match self.request.start_revision {
            next if next > revision => Ok(()),
            next => Err(format!("a watcher of etcd's API lacks the revisions from {next} to {revision}")),
        }
    }

    /// Follows one stream until the time `until`, or up to revision `last`.
    async fn follow(&mut self, until: Duration, last: i64) {
        if let Some(opened) = self.open().await {
            self.listen(opened, until, last).await;
        }
    }

    async fn open(&mut self) -> Option<Opened> {
        let mut stream = Stream::default();
        let create = self.create_request(&mut stream, self.request.clone());
        let (first, requests, responses) = self.caller.stream("Watch/Watch", &create).await.ok()?;
        self.take(first, &mut stream).await.then_some((stream, requests, responses))
    }

    async fn listen(&mut self, (mut stream, requests, mut responses): Opened, until: Duration, last: i64) {
        let world = self.caller.world.clone();
        let progress = WatchRequest { progress_request: Some(Empty {}), ..WatchRequest::default() };
        let mut is_open = true;
        while is_open && world.now() < until && self.request.start_revision <= last {
            let rng = &mut self.caller.rng;
            if self.is_slow && rng.chance(0.02) {
                world.sleep_until(until.min(world.now() + rng.duration(STALL_MAX / 3, STALL_MAX))).await;
            }
            // Request progress while events are still pending, when the notification is most likely to overtake them.
            if rng.chance(0.3) {
                requests.send(&progress);
            }
            let silence = rng.duration(millis(1), SILENCE_MAX);
            if rng.chance(0.05) {
                self.change_visitors(&mut stream, &requests);
            }
            match within(&self.caller.env, silence, responses.next()).await {
                None => requests.send(&progress),
                Some(Ok(Some(response))) => is_open = self.take(response, &mut stream).await,
                Some(Ok(None)) => break,
                Some(Err(status)) => {
                    self.caller.note_failure(&status);
                    break;
                }
            }
        }
        self.caller.history.lock().watches.extend(stream.created.into_values());
    }

    fn create_request(&self, stream: &mut Stream, request: WatchCreateRequest) -> WatchRequest {
        let watch = Watch { node: 0, sent: self.caller.world.now(), request: request.clone(), responses: Vec::new() };
        stream.requested.insert(request.watch_id, (watch, self.caller.history.lock().newest));
        WatchRequest { create_request: Some(request), ..WatchRequest::default() }
    }

    /// Creates or cancels a visitor. There are few ids, so that they get reused.
    fn change_visitors(&mut self, stream: &mut Stream, requests: &RequestSender) {
        let (newest, rng) = (self.caller.history.lock().newest, &mut self.caller.rng);
        let watch_id = rng.between(1, 3) as i64;
        if stream.created.contains_key(&watch_id) {
            requests
                .send(&WatchRequest { cancel_request: Some(WatchCancelRequest { watch_id }), ..Default::default() });
        } else if !stream.requested.contains_key(&watch_id) {
            // Start from now, from a past revision, or from a future one.
            let around = (newest + 4 - rng.below(2 * REVISIONS_BACK) as i64).max(2);
            let request = WatchCreateRequest { watch_id, start_revision: pick(rng, &[0, around]), ..draw_watch(rng) };
            requests.send(&self.create_request(stream, request));
        }
    }

    /// Handles one response. Returns false if the watcher's own watch has ended.
    async fn take(&mut self, mut response: WatchResponse, stream: &mut Stream) -> bool {
        let (id, revision) = (response.watch_id, revision_of(&response.header));
        if response.created
            && let Some((mut watch, newest)) = stream.requested.remove(&id)
        {
            if revision < newest {
                self.caller.note_invalid(format!("{response:?} to a watch after revision {newest}"));
            }
            if watch.request.start_revision == 0 {
                watch.request.start_revision = revision + 1;
            }
            stream.created.insert(id, Watch { node: self.caller.node, ..watch });
            return true;
        }
        if response.created || id != ALL && !stream.created.contains_key(&id) {
            self.caller.note_invalid(format!("{response:?}, which is for no watch"));
            return false;
        }
        if response.canceled {
            let mut history = self.caller.history.lock();
            history.watches.extend(stream.created.remove(&id));
            if response.compact_revision > 0 {
                history.called_compacted.push((response.compact_revision - 1, self.caller.world.now()));
            }
        } else {
            stream.fragments.append(&mut response.events);
            if !response.fragment {
                response.events = std::mem::take(&mut stream.fragments);
                let watches = stream.created.iter_mut().filter(|(own, _)| id == ALL || **own == id);
                watches.for_each(|(id, watch)| self.receive(*id, watch, response.clone()));
            }
            return true;
        }
        if id == OWN {
            self.skip_compacted(response).await;
        }
        id != OWN
    }

    fn receive(&mut self, id: i64, watch: &mut Watch, response: WatchResponse) {
        let (mut history, received) = (self.caller.history.lock(), self.caller.world.now());
        if is_of_whole_log(&watch.request) {
            for events in response.events.chunk_by(|a, b| revision_of_event(a) == revision_of_event(b)) {
                let revision = revision_of_event(&events[0]);
                history.log.entry(revision).or_insert(Revision { events: events.into(), received });
            }
        }
        let reached = response.events.last().map_or(revision_of(&response.header), revision_of_event);
        history.observe(reached);
        if id == OWN {
            self.request.start_revision = self.request.start_revision.max(reached + 1);
        }
        self.caller.world.record().count(if response.events.is_empty() { "etcd progress" } else { "etcd events" }, 1);
        watch.responses.push(response);
    }

    /// Resumes after the watch was compacted. If the recorded log has a gap, it first reads all keys, as Kubernetes
    /// does.
    async fn skip_compacted(&mut self, response: WatchResponse) {
        if response.compact_revision <= self.request.start_revision {
            return self.caller.note_invalid(format!("{response:?} to {:?}", self.request));
        }
        let logged = self.caller.history.lock().log.contains_key(&response.compact_revision);
        if logged {
            self.request.start_revision = response.compact_revision;
        } else if let Ok(all) = self.caller.range(all_keys()).await {
            self.request.start_revision = revision_of(&all.header) + 1;
        }
    }
}

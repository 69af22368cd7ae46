//! A client that watches through one node after the other, and resumes after the last event or progress that it got.

use std::time::Duration;

use matrixkv::{
    env::within,
    etcd_layer::proto::{DELETE, Empty, PUT, WatchCreateRequest, WatchRequest, WatchResponse},
};

use super::{
    caller::Caller,
    history::{Revision, Watch, revision_of, revision_of_event},
    judge::is_of_whole_log,
    requests::{REVISIONS_BACK, all_keys, draw_range},
};
use crate::knobs::{millis, pick};

/// So many watchers get the whole log, so that one of them is seldom overtaken by a compaction.
const OF_WHOLE_LOG: usize = 2;

/// The longest time of one stream.
const STREAM_MAX: Duration = Duration::from_secs(4);

/// A watcher asks for progress after a silence of at most this length.
const SILENCE_MAX: Duration = Duration::from_secs(1);

pub struct Watcher {
    caller: Caller,
    /// Its `start_revision` is the first one that the watcher lacks.
    request: WatchCreateRequest,
}

impl Watcher {
    pub fn new(mut caller: Caller, number: usize) -> Watcher {
        let (all, rng) = (all_keys(), &mut caller.rng);
        let mut request = WatchCreateRequest { start_revision: 2, prev_kv: true, ..WatchCreateRequest::default() };
        (request.key, request.range_end) = (all.key, all.range_end);
        if number >= OF_WHOLE_LOG {
            (request.key, request.range_end) = draw_range(rng);
            request.prev_kv = rng.chance(0.5);
            request.filters.extend(pick(rng, &[None, None, Some(PUT), Some(DELETE)]));
        }
        Watcher { caller, request }
    }

    pub async fn watch_until(&mut self, end_at: Duration) {
        while self.caller.world.now() < end_at {
            self.caller.think(millis(400)).await;
            if self.caller.rng.chance(0.2) {
                // A watch that has to catch up, perhaps from a revision that is compacted.
                let back = self.caller.rng.below(REVISIONS_BACK) as i64;
                self.request.start_revision = (self.request.start_revision - back).max(2);
            }
            let until = self.caller.world.now() + self.caller.rng.duration(Duration::ZERO, STREAM_MAX);
            self.follow(until.min(end_at), i64::MAX).await;
        }
    }

    /// Fails unless one more stream brings the watcher to `revision`.
    pub async fn catch_up(&mut self, revision: i64) -> Result<(), String> {
        if self.request.start_revision <= revision {
            self.follow(self.caller.world.now() + STREAM_MAX, revision).await;
        }
        match self.request.start_revision {
            next if next > revision => Ok(()),
            next => Err(format!("a watcher of etcd's API lacks the revisions from {next} to {revision}")),
        }
    }

    /// Follows one stream until that time, or up to the `last` revision.
    async fn follow(&mut self, until: Duration, last: i64) {
        let (asked, request) = (self.caller.world.now(), self.request.clone());
        let create = WatchRequest { create_request: Some(request.clone()), ..WatchRequest::default() };
        let Ok((first, requests, mut responses)) = self.caller.stream("Watch/Watch", &create).await else { return };
        let progress = WatchRequest { progress_request: Some(Empty {}), ..WatchRequest::default() };
        let mut watch = Watch { node: self.caller.node, asked, request, responses: Vec::new() };
        let mut is_open = self.take(first, &mut watch).await;
        while is_open && self.caller.world.now() < until && self.request.start_revision <= last {
            // Progress is most likely to overtake while events are still due.
            if self.caller.rng.chance(0.3) {
                requests.send(&progress);
            }
            let silence = self.caller.rng.duration(millis(1), SILENCE_MAX);
            match within(&self.caller.env, silence, responses.next()).await {
                None => requests.send(&progress),
                Some(Ok(Some(response))) => is_open = self.take(response, &mut watch).await,
                Some(Ok(None)) => break,
                Some(Err(status)) => {
                    self.caller.note_failure(&status);
                    break;
                }
            }
        }
        self.caller.history.lock().watches.push(watch);
    }

    /// False if the watch has ended.
    async fn take(&mut self, response: WatchResponse, watch: &mut Watch) -> bool {
        if response.canceled {
            self.skip_compacted(response).await;
            return false;
        }
        if response.created {
            return true;
        }
        let (mut history, heard) = (self.caller.history.lock(), self.caller.world.now());
        if is_of_whole_log(&self.request) {
            for events in response.events.chunk_by(|a, b| revision_of_event(a) == revision_of_event(b)) {
                history.log.entry(revision_of_event(&events[0])).or_insert(Revision { events: events.into(), heard });
            }
        }
        let reached = response.events.last().map_or(revision_of(&response.header), revision_of_event);
        history.hear(reached);
        self.request.start_revision = self.request.start_revision.max(reached + 1);
        self.caller.world.record().count(if response.events.is_empty() { "etcd progress" } else { "etcd events" }, 1);
        watch.responses.push(response);
        true
    }

    /// Reads all keys at the revision from which the watch can resume, as Kubernetes does.
    async fn skip_compacted(&mut self, response: WatchResponse) {
        if response.compact_revision <= self.request.start_revision {
            return self.caller.note_wrong(format!("{response:?} to {:?}", self.request));
        }
        self.caller.history.lock().called_compacted.push((response.compact_revision - 1, self.caller.world.now()));
        self.caller.world.record().count("etcd watches compacted", 1);
        let logged = self.caller.history.lock().log.contains_key(&response.compact_revision);
        if logged {
            self.request.start_revision = response.compact_revision;
        } else if let Ok(all) = self.caller.range(all_keys()).await {
            self.request.start_revision = revision_of(&all.header) + 1;
        }
    }
}

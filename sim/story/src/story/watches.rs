//! The command `follow`: a watch of one key from the start of the story, which may poll any store. Its events are
//! checked in the same way as in a seeded run.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use matrixkv::{
    store::{Input, Ticket},
    types::KeyRange,
    wire::{
        ChangeEvent, ChangeKind, DataReply, OpResult, PollOutcome, RangeOp, RangeReply, RevisionSpan, SpanUpdate,
        WatchPoll,
    },
};

use super::{Cluster, commands::Words};
use crate::check::{
    Invariant,
    watch::{Change, Heard, Watched, Wrong},
};

/// How long a poll waits for a change, if it does.
const WAIT: Duration = Duration::from_secs(1);

struct Watch {
    watched: Watched,
    /// The revision up to which the watch has all changes, or `None` while it must list the key again.
    revision: Option<u64>,
    /// The tickets of the polls from that revision, or else of the list requests. Responses to older tickets are
    /// dropped.
    tickets: Vec<u64>,
}

impl Watch {
    fn new(key: &[u8]) -> Watch {
        let (range, unknown) = (KeyRange::of_key(key), KeyRange { start: vec![0], end: vec![0] });
        let watched =
            Watched { range, lists: false, asked: Duration::ZERO, began: Duration::ZERO, heard: vec![], unknown };
        Watch { watched, revision: Some(0), tickets: Vec::new() }
    }

    fn go_on_from(&mut self, revision: Option<u64>) {
        if std::mem::replace(&mut self.revision, revision) != revision {
            self.tickets.clear();
        }
    }

    fn heard(&self, ChangeEvent { key, kind, .. }: &ChangeEvent) -> Heard {
        let change = match kind {
            ChangeKind::Put { version, .. } => Change::Put(*version),
            ChangeKind::Delete => Change::Delete,
            ChangeKind::Expire => Change::Expire,
            ChangeKind::DeleteRange(end) => {
                let deleted = KeyRange { start: key.to_vec(), end: end.to_vec() };
                return Heard::Range(deleted.intersection(&self.watched.range).unwrap_or(deleted));
            }
        };
        Heard::Key(key.clone(), change)
    }
}

/// The watches by key.
#[derive(Default)]
pub(super) struct Watches(BTreeMap<Bytes, Watch>);

impl Watches {
    pub fn take_news(&mut self, Ticket(ticket): Ticket, polled: &[SpanUpdate], now: Duration) {
        let is_meant = |watch: &&mut Watch| watch.revision.is_some() && watch.tickets.contains(&ticket);
        let Some(watch) = self.0.values_mut().find(is_meant) else { return };
        match polled.first().map(|polled| &polled.outcome) {
            Some(PollOutcome::Changes(changes, last)) => {
                let heard: Vec<_> = changes.iter().map(|changed| (now, watch.heard(changed))).collect();
                watch.watched.heard.extend(heard);
                watch.go_on_from(Some(*last));
            }
            Some(PollOutcome::Compacted) => watch.go_on_from(None),
            Some(PollOutcome::NotServedHere(_)) | None => {}
        }
    }

    pub fn take_response(&mut self, ticket: u64, reply: &DataReply, now: Duration) {
        let DataReply::Done(OpResult::Range(RangeReply::ListedRows { revision, .. })) = reply else { return };
        let is_meant = |watch: &&mut Watch| watch.revision.is_none() && watch.tickets.contains(&ticket);
        let Some(watch) = self.0.values_mut().find(is_meant) else { return };
        watch.watched.heard.push((now, Heard::ReadAgain(watch.watched.range.clone())));
        watch.go_on_from(Some(*revision));
    }
}

impl Cluster {
    /// Executes `follow STORE KEY [wait] [any]`.
    pub(super) fn follow(&mut self, words: &Words) {
        words.allow(3, &["wait", "any"]);
        let wait = words.after("wait").map_or(Duration::ZERO, |_| WAIT);
        self.poll_key(words.number(1), words.bytes(2), wait, words.after("any").is_some());
    }

    fn poll_key(&mut self, store: u64, key: Bytes, wait: Duration, allows_followers: bool) {
        let (range, next_ticket) = (KeyRange::of_key(&key), self.requests.next_ticket());
        let watch = self.requests.watches.0.entry(key).or_insert_with_key(|key| Watch::new(key));
        let Some(revision) = watch.revision else {
            watch.tickets.push(next_ticket);
            return self.send_request(store, RangeOp::ListForWatch { range, rows_max: 0, bytes_max: u32::MAX }.into());
        };
        watch.tickets.push(self.requests.polls + 1);
        self.poll(store, RevisionSpan { range, revision }, wait, allows_followers);
    }

    /// Sends `store` a poll with the next ticket.
    pub(super) fn poll(&mut self, store: u64, span: RevisionSpan, wait_timeout: Duration, allows_followers: bool) {
        self.requests.polls += 1;
        let poll = WatchPoll { spans: vec![span], wait_timeout, response_bytes_max: u32::MAX, allows_followers };
        self.input(store, Input::Poll(Ticket(self.requests.polls), Box::new(poll)));
    }

    /// Reports each wrong event as a violation. Returns the keys whose watches lack a change from before `due`, each
    /// with a description.
    pub(super) fn check_watches(&self, due: Duration) -> Vec<(Bytes, String)> {
        let Some(checks) = &self.checks else { return Vec::new() };
        let mut behind = Vec::new();
        for (key, watch) in &self.requests.watches.0 {
            match watch.watched.check(&checks.observer.model(), due) {
                Ok(()) => {}
                Err(Wrong::Event(why)) => self.violation(Invariant::Watch, why),
                Err(Wrong::Behind(why)) => behind.push((key.clone(), why)),
            }
        }
        behind
    }

    /// Polls the leader for each watch that is behind, and describes one of them, if any.
    pub(super) fn go_on_with_watches(&mut self) -> Option<String> {
        let behind = self.check_watches(self.now());
        for (key, _) in &behind {
            if let Some(leader) = self.leaders(key).pop() {
                self.poll_key(leader, key.clone(), Duration::ZERO, false);
            }
        }
        behind.into_iter().next().map(|(_, why)| format!("a watch is behind: {why}"))
    }
}

//! Serves the long polls of watches from the replicas' change histories. A poll without changes waits, and is checked
//! again after each turn of its shards.
//!
//! Invariants:
//! - a replica responds only for its own keys, since revisions of different shards are not comparable (asserted);
//! - a frozen replica returns its last changes, but never reports that there are none, because its keys may change in
//!   another shard (asserted);
//! - a poll wakes no raft group and reads no row (by construction);
//! - a waiting poll advances with the revisions of its shards, so it is unaffected when changes of other keys are
//!   evicted from the history (check W).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::read::SCAN_BYTES_MAX;
use crate::{
    invariant::invariant,
    planted,
    probe::probe,
    shard::KvMachine,
    store::{
        Send, StoreReady, Ticket,
        feature::{Conditions, Context, Feature},
        history::{Histories, History},
        lifecycle::replica::Replicas,
    },
    types::{Instant, KeyRange, ShardId},
    wire::{Changed, News, Poll, Polled},
};

/// The maximum number of waiting polls in a store.
const WAITING_MAX: usize = 4096;
/// The maximum number of per-shard parts into which the spans of one poll may divide.
const PARTS_MAX: usize = 4 * Poll::SPANS_MAX;
/// The maximum time that a poll waits for changes.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The part of a polled span that lies within one shard.
struct Part {
    shard: ShardId,
    /// The shard's epoch version when the poll arrived.
    version: u64,
    /// The index of the span in the poll request.
    span: u32,
    range: KeyRange,
    /// The revision after which the poll requests changes.
    asked: u64,
    /// The revision up to which these keys are known to be unchanged since `asked`.
    seen: u64,
}

struct Waiting {
    /// The parts of the poll's spans, sorted by shard.
    parts: Vec<Part>,
    until: Instant,
    bytes_max: usize,
    asks_followers: bool,
}

/// The watch polls that are waiting for changes.
#[derive(Default)]
pub struct Polls {
    by_ticket: BTreeMap<Ticket, Waiting>,
    by_shard: BTreeSet<(ShardId, Ticket)>,
    /// The shards whose waiting polls must be checked for new changes.
    stirred: BTreeSet<ShardId>,
}

impl Polls {
    fn of(&self, shard: ShardId) -> impl Iterator<Item = Ticket> {
        self.by_shard.range((shard, Ticket(0))..=(shard, Ticket(u64::MAX))).map(|(_, ticket)| *ticket)
    }

    fn parts(&self) -> impl Iterator<Item = (Ticket, &Part)> {
        self.by_ticket.iter().flat_map(|(ticket, poll)| poll.parts.iter().map(|part| (*ticket, part)))
    }

    /// Schedules a check of the polls on `shard`, because its replica has had a turn or was removed.
    #[inline]
    pub fn stir(&mut self, shard: ShardId) {
        if !self.by_shard.is_empty() && self.of(shard).next().is_some() {
            self.stirred.insert(shard);
        }
    }

    /// Responds to a poll immediately, or keeps it until its keys change or its wait time expires.
    pub fn poll(&mut self, ticket: Ticket, poll: Poll, sources: &Sources, cx: &mut Context) {
        let Poll { spans, wait, bytes_max, asks_followers } = poll;
        let mut reply = |polled| cx.out.send_before_commit.push(Send::Polled { ticket, polled });
        let (mut parts, mut unknown) = (Vec::new(), Vec::new());
        for (span, asked) in (0..).zip(spans) {
            let mut known = Vec::new();
            for shard in cx.keys.shards_in(&asked.range) {
                let source = sources.source(shard, asks_followers);
                let own = cx.keys.held_by(shard).and_then(|own| own.shared_with(&asked.range));
                planted!(PollBeyondRange, let own = own.filter(|_| source.is_none()));
                let range = own.unwrap_or_else(|| asked.range.clone());
                known.push(range.clone());
                let Some((machine, history)) = source else {
                    unknown.push(Polled {
                        span,
                        range,
                        news: News::Elsewhere(cx.replicas.route(shard, cx.id).map(Box::new)),
                    });
                    continue;
                };
                if machine.is_frozen() && asked.revision >= machine.revision() {
                    // Omit the route: the frozen shard's own route would send the next poll here again.
                    unknown.push(Polled { span, range, news: News::Elsewhere(None) });
                    continue;
                }
                let (version, asked) = (machine.shard().epoch.version, asked.revision);
                for (range, is_known) in history.parts(&range, asked) {
                    probe!(Watches, !is_known, "a poll asks for changes that a replica has forgotten");
                    match is_known {
                        true => parts.push(Part { shard, version, span, range, asked, seen: asked }),
                        false => unknown.push(Polled { span, range, news: News::Forgotten }),
                    }
                }
            }
            let elsewhere = |range| Polled { span, range, news: News::Elsewhere(None) };
            unknown.extend(asked.range.without(known).into_iter().map(elsewhere));
            if parts.len() + unknown.len() > PARTS_MAX.max(cx.replicas.durable_count() + Poll::SPANS_MAX) {
                return reply(Err("the spans of a poll have too many shards".into()));
            }
        }
        parts.sort_by_key(|part| part.shard);
        let (until, bytes_max) = (cx.now + wait.min(WAIT_MAX), SCAN_BYTES_MAX.get().min(bytes_max as usize));
        let mut poll = Waiting { parts, until, bytes_max, asks_followers };
        if wait.is_zero()
            || !unknown.is_empty()
            || !poll.parts.iter_mut().all(|part| sources.follow(part, asks_followers))
        {
            unknown.extend(sources.news_for(poll));
            return reply(Ok(unknown));
        }
        if self.by_ticket.len() >= WAITING_MAX {
            return reply(Err(format!("{WAITING_MAX} polls wait in this store")));
        }
        self.by_shard.extend(poll.parts.iter().map(|part| (part.shard, ticket)));
        self.by_ticket.insert(ticket, poll);
    }

    fn answer(&mut self, ticket: Ticket, poll: Waiting, sources: &Sources, out: &mut StoreReady) {
        poll.parts.iter().for_each(|part| _ = self.by_shard.remove(&(part.shard, ticket)));
        out.send_before_commit.push(Send::Polled { ticket, polled: Ok(sources.news_for(poll)) });
    }

    /// Responds to the waiting polls whose keys have changed.
    pub fn work(&mut self, sources: &Sources, out: &mut StoreReady) {
        while let Some(shard) = self.stirred.pop_first() {
            for ticket in self.of(shard).collect::<Vec<_>>() {
                let mut poll = self.by_ticket.remove(&ticket).expect("it is listed");
                let first = poll.parts.partition_point(|part| part.shard < shard);
                let mut own = poll.parts[first..].iter_mut().take_while(|part| part.shard == shard);
                match own.all(|part| sources.follow(part, poll.asks_followers)) {
                    true => drop(self.by_ticket.insert(ticket, poll)),
                    false => self.answer(ticket, poll, sources, out),
                }
            }
        }
    }

    /// Responds to the polls whose wait time has expired.
    pub fn tick(&mut self, now: Instant, sources: &Sources, out: &mut StoreReady) {
        let over: Vec<_> = self.by_ticket.extract_if(.., |_, poll| poll.until <= now).collect();
        over.into_iter().for_each(|(ticket, poll)| self.answer(ticket, poll, sources, out));
        assert!(self.by_ticket.len() <= WAITING_MAX, "too many polls wait");
        assert!(!self.by_ticket.is_empty() || self.by_shard.is_empty(), "a shard lists a poll that was answered");
        invariant!(
            self.by_shard.iter().all(|(shard, _)| {
                self.stirred.contains(shard) || sources.replicas.led_machine(*shard).is_none_or(|own| !own.is_frozen())
            }),
            "a poll waits for changes of a frozen shard"
        );
        invariant!(
            self.parts().all(|(_, part)| self.stirred.contains(&part.shard) || !sources.has_changes(part)),
            "a poll sleeps although its keys have changed"
        );
    }
}

impl Feature for Polls {
    #[inline]
    fn has_work(&self, _: &Conditions) -> bool {
        !self.stirred.is_empty()
    }

    fn replica_gone(&mut self, shard: ShardId, _: &mut Context) {
        self.stir(shard);
    }

    fn check(&self, _: &Context) {
        let waiting: BTreeSet<_> = self.parts().map(|(ticket, part)| (part.shard, ticket)).collect();
        invariant!(waiting == self.by_shard, "the shards list other polls than those that wait");
    }
}

/// The replicas and change histories from which polls are served.
pub struct Sources<'a> {
    replicas: &'a Replicas,
    histories: &'a Histories,
    /// A number that varies with the store's traffic, and selects which part of a poll is served first.
    rotation: u64,
}

impl<'a> Sources<'a> {
    pub fn new(replicas: &'a Replicas, histories: &'a Histories, rotation: u64) -> Self {
        Sources { replicas, histories, rotation }
    }

    /// Returns the state machine and change history of `shard`, if this replica may serve the poll.
    fn source(&self, shard: ShardId, asks_followers: bool) -> Option<(&KvMachine, &History)> {
        let group = self.replicas.active(shard).filter(|group| asks_followers || group.leads())?;
        group.machine().zip(self.histories.get(shard))
    }

    /// Returns the state machine and change history for `part`, if the shard's range is unchanged and its history is
    /// still complete.
    fn source_of(&self, part: &Part, asks_followers: bool) -> Option<(&KvMachine, &History)> {
        self.source(part.shard, asks_followers).filter(|(machine, history)| {
            let is_known = |(_, is_known): &(KeyRange, bool)| *is_known;
            machine.shard().epoch.version == part.version && history.parts(&part.range, part.seen).iter().all(is_known)
        })
    }

    fn has_changes(&self, part: &Part) -> bool {
        self.histories.get(part.shard).is_some_and(|history| history.after(&part.range, part.seen).next().is_some())
    }

    /// Advances `part` to its shard's current revision. Returns false if it has changes, or if the watcher must poll
    /// again.
    fn follow(&self, part: &mut Part, asks_followers: bool) -> bool {
        let Some((machine, history)) = self.source_of(part, asks_followers) else { return false };
        let is_same = history.after(&part.range, part.seen).next().is_none();
        if is_same {
            part.seen = part.seen.max(machine.revision());
        }
        is_same && !machine.is_frozen()
    }

    /// Collects the changes for all parts of a poll. A part that this replica can no longer serve gets no changes, and
    /// the next poll learns the reason.
    fn news_for(&self, Waiting { mut parts, bytes_max, asks_followers, .. }: Waiting) -> Vec<Polled> {
        // Rotate which part goes first, so that a busy shard cannot use up the byte budget of the others.
        let first = self.rotation as usize % parts.len().max(1);
        parts.rotate_left(first);
        let (mut polled, mut bytes) = (Vec::new(), 0);
        for part in parts {
            let (mut changes, mut revision) = (Vec::<Changed>::new(), part.seen);
            if let Some((machine, history)) = self.source_of(&part, asks_followers) {
                invariant!(machine.shard().range.covers(&part.range), "{} answers a poll for foreign keys", part.shard);
                revision = revision.max(machine.revision());
                for changed in history.after(&part.range, part.seen) {
                    if bytes > bytes_max && changes.last().is_none_or(|last| last.revision < changed.revision) {
                        revision = changed.revision - 1;
                        break;
                    }
                    bytes += size_of::<Changed>() + changed.bytes();
                    changes.push(changed);
                }
            }
            if revision > part.asked {
                polled.push(Polled { span: part.span, range: part.range, news: News::Changes(changes, revision) });
            }
        }
        polled
    }
}

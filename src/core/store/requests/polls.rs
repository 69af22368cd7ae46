//! Answers polls for the changes of keys, from the histories. A poll without news waits for the turns of its shards.
//!
//! Invariants:
//! - a replica answers only for its own keys, since the revisions of different shards do not compare (asserted);
//! - a frozen replica hands out its last changes, and never says that there are none: its keys change in another shard
//!   (asserted);
//! - a poll wakes no group and reads no row (by construction);
//! - a poll that waits follows the revisions of its shards, so the loss of changes of other keys does not concern it
//!   (check W).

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

/// Polls that wait at once.
const WAITING_MAX: usize = 4096;
/// Parts of the spans of one poll.
const PARTS_MAX: usize = 4 * Poll::SPANS_MAX;
/// The longest time that a poll waits.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The keys of a span that one replica has.
struct Part {
    shard: ShardId,
    /// The version of the shard's range.
    version: u64,
    span: u32,
    range: KeyRange,
    /// The revision of the span.
    asked: u64,
    /// These keys have not changed between that one and this one.
    seen: u64,
}

struct Waiting {
    /// Ascending by shard.
    parts: Vec<Part>,
    until: Instant,
    bytes_max: usize,
    asks_followers: bool,
}

/// The polls that wait.
#[derive(Default)]
pub struct Polls {
    by_ticket: BTreeMap<Ticket, Waiting>,
    by_shard: BTreeSet<(ShardId, Ticket)>,
    /// Shards with polls that may have news.
    stirred: BTreeSet<ShardId>,
}

impl Polls {
    fn of(&self, shard: ShardId) -> impl Iterator<Item = Ticket> {
        self.by_shard.range((shard, Ticket(0))..=(shard, Ticket(u64::MAX))).map(|(_, ticket)| *ticket)
    }

    fn parts(&self) -> impl Iterator<Item = (Ticket, &Part)> {
        self.by_ticket.iter().flat_map(|(ticket, poll)| poll.parts.iter().map(|part| (*ticket, part)))
    }

    /// The replica of `shard` has had a turn, or is gone.
    #[inline]
    pub fn stir(&mut self, shard: ShardId) {
        if !self.by_shard.is_empty() && self.of(shard).next().is_some() {
            self.stirred.insert(shard);
        }
    }

    /// Answers a poll, or keeps it until there is news.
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
                    // The route of this shard would send the next poll here again.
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

    /// Answers the polls that have news.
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

    /// Answers the polls whose time is over.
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

/// The replicas and histories from which polls are answered.
pub struct Sources<'a> {
    replicas: &'a Replicas,
    histories: &'a Histories,
    /// A number that changes with the store's traffic. It picks the part of a poll that is served first.
    rotation: u64,
}

impl<'a> Sources<'a> {
    pub fn new(replicas: &'a Replicas, histories: &'a Histories, rotation: u64) -> Self {
        Sources { replicas, histories, rotation }
    }

    /// The machine and the history of a replica that may answer.
    fn source(&self, shard: ShardId, asks_followers: bool) -> Option<(&KvMachine, &History)> {
        let group = self.replicas.active(shard).filter(|group| asks_followers || group.leads())?;
        group.machine().zip(self.histories.get(shard))
    }

    /// The source of a part, as long as it has the same keys and all their changes.
    fn source_of(&self, part: &Part, asks_followers: bool) -> Option<(&KvMachine, &History)> {
        self.source(part.shard, asks_followers).filter(|(machine, history)| {
            let is_known = |(_, is_known): &(KeyRange, bool)| *is_known;
            machine.shard().epoch.version == part.version && history.parts(&part.range, part.seen).iter().all(is_known)
        })
    }

    fn has_changes(&self, part: &Part) -> bool {
        self.histories.get(part.shard).is_some_and(|history| history.after(&part.range, part.seen).next().is_some())
    }

    /// Moves a part on to the revision of its shard. False if it has news, or has to be asked anew.
    fn follow(&self, part: &mut Part, asks_followers: bool) -> bool {
        let Some((machine, history)) = self.source_of(part, asks_followers) else { return false };
        let is_same = history.after(&part.range, part.seen).next().is_none();
        if is_same {
            part.seen = part.seen.max(machine.revision());
        }
        is_same && !machine.is_frozen()
    }

    /// The news for all parts. A part that has lost its source gets none: the next poll learns the reason.
    fn news_for(&self, Waiting { mut parts, bytes_max, asks_followers, .. }: Waiting) -> Vec<Polled> {
        // Each part in turn is the first one, so that a busy shard does not keep the others from their share.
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

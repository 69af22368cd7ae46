//! Serves the long-poll requests of watches from the replicas' change histories. A poll that finds no changes waits,
//! and is checked again after each ready cycle of its shards.
//!
//! Invariants:
//! - a replica responds only for its own keys, since revisions of different shards are not comparable (asserted);
//! - a replica that is frozen for a merge returns its last changes, but never reports that there are none, because its
//!   keys may change in the shard that takes them over (asserted);
//! - a poll wakes no raft group and reads no row (by construction);
//! - while a poll waits, its position advances with the revisions of its shards, so it is unaffected when changes of
//!   other keys are evicted from the history (simulator check `Watch`).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::read::SCAN_BYTES_MAX;
use crate::{
    invariant::invariant,
    probe::probe,
    shard::KvMachine,
    store::{Send, StoreReady, Ticket, context::Context, history::KeyChangeHistory, lifecycle::replica::Replicas},
    types::{Instant, KeyRange, ShardId},
    wire::{ChangeEvent, PollOutcome, SpanUpdate, WatchPoll},
};

/// The maximum number of long-poll watch requests that may wait in a store.
const WAITING_POLLS_MAX: usize = 4096;
/// The maximum number of subranges in one long-poll watch request, after its watched key ranges have been divided at
/// shard boundaries.
const SUBRANGES_PER_POLL_MAX: usize = 4 * WatchPoll::SPANS_MAX;
/// The maximum time that a long-poll watch request waits for changes.
const LONG_POLL_WAIT_MAX: Duration = Duration::from_secs(10);

/// The part of a watched key range (a *span*) that lies within one shard.
struct WatchedShardRange {
    shard: ShardId,
    /// The shard's epoch version when the watch request arrived.
    epoch_version: u64,
    /// The index of the watched key range in the request's list.
    span_index: u32,
    range: KeyRange,
    /// The watcher wants the changes after this revision.
    start_revision: u64,
    /// The revision up to which these keys are known to be unchanged since `start_revision`.
    unchanged_until_revision: u64,
}

struct PendingPoll {
    /// The watched key ranges, divided at shard boundaries and sorted by shard.
    watched_ranges_by_shard: Vec<WatchedShardRange>,
    deadline: Instant,
    bytes_max: usize,
    allows_follower_reads: bool,
}

/// The long-poll watch requests that are waiting for changes.
#[derive(Default)]
pub struct PendingWatchPolls {
    by_ticket: BTreeMap<Ticket, PendingPoll>,
    by_shard: BTreeSet<(ShardId, Ticket)>,
    /// The shards whose waiting watch requests must be checked for new changes.
    dirty_shards: BTreeSet<ShardId>,
}

impl PendingWatchPolls {
    fn tickets_for(&self, shard: ShardId) -> impl Iterator<Item = Ticket> {
        self.by_shard.range((shard, Ticket(0))..=(shard, Ticket(u64::MAX))).map(|(_, ticket)| *ticket)
    }

    fn watched_ranges_by_request(&self) -> impl Iterator<Item = (Ticket, &WatchedShardRange)> {
        self.by_ticket.iter().flat_map(|(ticket, poll)| poll.watched_ranges_by_shard.iter().map(|part| (*ticket, part)))
    }

    /// Schedules a check of the watch requests that wait on `shard`, because its replica has had a ready cycle or was
    /// removed.
    #[inline]
    pub fn mark_dirty(&mut self, shard: ShardId) {
        if !self.by_shard.is_empty() && self.tickets_for(shard).next().is_some() {
            self.dirty_shards.insert(shard);
        }
    }

    /// Responds to a long-poll watch request immediately, or keeps it until its keys change or its wait time expires.
    pub fn poll(&mut self, ticket: Ticket, poll: WatchPoll, sources: &WatchHistorySources, cx: &mut Context) {
        let WatchPoll { spans, wait_timeout, response_bytes_max: bytes_max, allows_followers } = poll;
        let mut reply = |polled| cx.pending_output.send_before_commit.push(Send::WatchPollResponse { ticket, polled });
        let mut parts = Vec::new();
        let mut unknown = Vec::new();
        for (span_index, requested) in (0..).zip(spans) {
            let mut known = Vec::new();
            for shard in cx.key_space.shards_in(&requested.range) {
                let source = sources.machine_and_history(shard, allows_followers);
                let own = cx.key_space.range_of(shard).and_then(|own| own.intersection(&requested.range));
                let range = own.unwrap_or_else(|| requested.range.clone());
                known.push(range.clone());
                let Some((machine, history)) = source else {
                    unknown.push(SpanUpdate {
                        span_index,
                        range,
                        outcome: PollOutcome::NotServedHere(sources.replicas.route(shard, cx.store_id).map(Box::new)),
                    });
                    continue;
                };
                if machine.is_frozen() && requested.revision >= machine.revision() {
                    // The shard is frozen for a merge, so further changes happen in its left neighbour. Do not include
                    // this shard's route in the response, because the watcher would then poll the frozen shard again.
                    unknown.push(SpanUpdate { span_index, range, outcome: PollOutcome::NotServedHere(None) });
                    continue;
                }
                let epoch_version = machine.shard().epoch.version;
                let start_revision = requested.revision;
                for (range, is_known) in history.split_range_by_history_coverage(&range, start_revision) {
                    probe!(Watches, !is_known, "a poll asks for changes that a replica has forgotten");
                    match is_known {
                        true => parts.push(WatchedShardRange {
                            shard,
                            epoch_version,
                            span_index,
                            range,
                            start_revision,
                            unchanged_until_revision: start_revision,
                        }),
                        false => unknown.push(SpanUpdate { span_index, range, outcome: PollOutcome::Compacted }),
                    }
                }
            }
            let elsewhere = |range| SpanUpdate { span_index, range, outcome: PollOutcome::NotServedHere(None) };
            unknown.extend(requested.range.subtract(known).into_iter().map(elsewhere));
            if parts.len() + unknown.len()
                > SUBRANGES_PER_POLL_MAX.max(sources.replicas.persisted_replica_count() + WatchPoll::SPANS_MAX)
            {
                return reply(Err("the watched key ranges cover too many shards".into()));
            }
        }
        parts.sort_by_key(|part| part.shard);
        let deadline = cx.now + wait_timeout.min(LONG_POLL_WAIT_MAX);
        let bytes_max = SCAN_BYTES_MAX.get().min(bytes_max as usize);
        let mut poll = PendingPoll {
            watched_ranges_by_shard: parts,
            deadline,
            bytes_max,
            allows_follower_reads: allows_followers,
        };
        if wait_timeout.is_zero()
            || !unknown.is_empty()
            || !poll
                .watched_ranges_by_shard
                .iter_mut()
                .all(|part| sources.advance_revision_if_unchanged(part, allows_followers))
        {
            unknown.extend(sources.collect_changes(poll));
            return reply(Ok(unknown));
        }
        if self.by_ticket.len() >= WAITING_POLLS_MAX {
            return reply(Err(format!("too many watch polls are waiting in this store ({WAITING_POLLS_MAX})")));
        }
        self.by_shard.extend(poll.watched_ranges_by_shard.iter().map(|part| (part.shard, ticket)));
        self.by_ticket.insert(ticket, poll);
    }

    fn respond(&mut self, ticket: Ticket, poll: PendingPoll, sources: &WatchHistorySources, out: &mut StoreReady) {
        poll.watched_ranges_by_shard.iter().for_each(|part| _ = self.by_shard.remove(&(part.shard, ticket)));
        out.send_before_commit.push(Send::WatchPollResponse { ticket, polled: Ok(sources.collect_changes(poll)) });
    }

    /// Responds to the waiting watch requests whose keys have changed.
    pub fn respond_to_changed_polls(&mut self, sources: &WatchHistorySources, out: &mut StoreReady) {
        while let Some(shard) = self.dirty_shards.pop_first() {
            for ticket in self.tickets_for(shard).collect::<Vec<_>>() {
                let mut poll = self.by_ticket.remove(&ticket).expect("indexed poll exists");
                let first = poll.watched_ranges_by_shard.partition_point(|part| part.shard < shard);
                let mut own = poll.watched_ranges_by_shard[first..].iter_mut().take_while(|part| part.shard == shard);
                match own.all(|part| sources.advance_revision_if_unchanged(part, poll.allows_follower_reads)) {
                    true => drop(self.by_ticket.insert(ticket, poll)),
                    false => self.respond(ticket, poll, sources, out),
                }
            }
        }
    }

    /// Responds to the watch requests whose wait time has expired.
    pub fn tick(&mut self, now: Instant, sources: &WatchHistorySources, out: &mut StoreReady) {
        let expired: Vec<_> = self.by_ticket.extract_if(.., |_, poll| poll.deadline <= now).collect();
        expired.into_iter().for_each(|(ticket, poll)| self.respond(ticket, poll, sources, out));
        assert!(self.by_ticket.len() <= WAITING_POLLS_MAX, "too many waiting polls");
        assert!(!self.by_ticket.is_empty() || self.by_shard.is_empty(), "shard index contains a finished poll");
        invariant!(
            self.by_shard.iter().all(|(shard, _)| {
                self.dirty_shards.contains(shard)
                    || sources.replicas.machine_if_leader(*shard).is_none_or(|own| !own.is_frozen())
            }),
            "a poll waits for changes of a frozen shard"
        );
        invariant!(
            self.watched_ranges_by_request()
                .all(|(_, part)| self.dirty_shards.contains(&part.shard) || !sources.has_changes(part)),
            "poll is still waiting although its keys have changed"
        );
    }

    /// Returns whether the next ready cycle has waiting watch requests to check for new changes.
    #[inline]
    pub fn has_work(&self) -> bool {
        !self.dirty_shards.is_empty()
    }

    /// Asserts that the index by shard lists exactly the waiting watch requests.
    pub fn check_invariants(&self) {
        let waiting: BTreeSet<_> =
            self.watched_ranges_by_request().map(|(ticket, part)| (part.shard, ticket)).collect();
        invariant!(waiting == self.by_shard, "shard index does not match the waiting polls");
    }
}

/// A store's replicas, borrowed in order to serve watch requests from the recent key changes that each replica keeps.
pub struct WatchHistorySources<'a> {
    replicas: &'a Replicas,
    /// An arbitrary, changing number that selects which shard of a watch request is served first, so that none starves.
    round_robin_offset: u64,
}

impl<'a> WatchHistorySources<'a> {
    pub fn new(replicas: &'a Replicas, round_robin_offset: u64) -> Self {
        WatchHistorySources { replicas, round_robin_offset }
    }

    /// Returns the state machine and change history of `shard`, if this replica may serve watch requests.
    fn machine_and_history(&self, shard: ShardId, allows_followers: bool) -> Option<(&KvMachine, &KeyChangeHistory)> {
        let replica = self.replicas.get(shard)?;
        let group = replica.active_group().filter(|group| allows_followers || group.is_leader())?;
        group.machine().zip(replica.change_histories.for_watches.as_ref())
    }

    /// Returns the state machine and change history of the shard that contains `part`, a piece of a watched key range.
    /// Returns `None` if the shard's range has changed since the watch request arrived, or if its history no longer has
    /// all changes that the request needs.
    fn machine_and_history_for(
        &self,
        part: &WatchedShardRange,
        allows_followers: bool,
    ) -> Option<(&KvMachine, &KeyChangeHistory)> {
        self.machine_and_history(part.shard, allows_followers).filter(|(machine, history)| {
            let is_known = |(_, is_known): &(KeyRange, bool)| *is_known;
            machine.shard().epoch.version == part.epoch_version
                && history
                    .split_range_by_history_coverage(&part.range, part.unchanged_until_revision)
                    .iter()
                    .all(is_known)
        })
    }

    fn has_changes(&self, part: &WatchedShardRange) -> bool {
        let history = self.replicas.get(part.shard).and_then(|replica| replica.change_histories.for_watches.as_ref());
        history
            .is_some_and(|history| history.changes_after(&part.range, part.unchanged_until_revision).next().is_some())
    }

    /// Records that `part`, a watched key range within one shard, has no changes up to the shard's current revision.
    /// Returns false if the watch request must be answered instead of waiting longer: the keys have changed, or this
    /// replica can no longer serve them.
    fn advance_revision_if_unchanged(&self, part: &mut WatchedShardRange, allows_followers: bool) -> bool {
        let Some((machine, history)) = self.machine_and_history_for(part, allows_followers) else { return false };
        let is_same = history.changes_after(&part.range, part.unchanged_until_revision).next().is_none();
        if is_same {
            part.unchanged_until_revision = part.unchanged_until_revision.max(machine.revision());
        }
        is_same && !machine.is_frozen()
    }

    /// Collects the changes for all key ranges of a watch request. A range that this store can no longer serve gets no
    /// changes, and the watcher learns the reason from its next request.
    fn collect_changes(
        &self,
        PendingPoll { watched_ranges_by_shard: mut parts, bytes_max, allows_follower_reads: allows_followers, .. }: PendingPoll,
    ) -> Vec<SpanUpdate> {
        // Start with a different one of the watched key ranges each time, so that a busy shard cannot always use up the
        // response's byte budget before the other shards get their turn.
        let first = self.round_robin_offset as usize % parts.len().max(1);
        parts.rotate_left(first);
        let mut polled = Vec::new();
        let mut bytes = 0;
        for part in parts {
            let mut changes = Vec::<ChangeEvent>::new();
            let mut revision = part.unchanged_until_revision;
            if let Some((machine, history)) = self.machine_and_history_for(&part, allows_followers) {
                invariant!(
                    machine.shard().range.covers(&part.range),
                    "{} served a poll for keys outside its range",
                    part.shard
                );
                revision = revision.max(machine.revision());
                for change in history.changes_after(&part.range, part.unchanged_until_revision) {
                    if bytes > bytes_max && changes.last().is_none_or(|last| last.revision < change.revision) {
                        revision = change.revision - 1;
                        break;
                    }
                    bytes += size_of::<ChangeEvent>() + change.key_and_value_bytes();
                    changes.push(change);
                }
            }
            if revision > part.start_revision {
                polled.push(SpanUpdate {
                    span_index: part.span_index,
                    range: part.range,
                    outcome: PollOutcome::Changes(changes, revision),
                });
            }
        }
        polled
    }
}

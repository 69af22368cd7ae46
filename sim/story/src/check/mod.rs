//! The invariants, one in a file. E, M, A and K, and the causes of L and D, are checked on every fact during the run.
//! The clients' requests are compared with the sequential model ([`reads`]) and with each other ([`linear`]) after it.
//! A run collects violations instead of stopping at the first, since the second often explains it.
//!
//! Invariants of the checks themselves:
//! - a violation names its invariant in words, and by the letter in sim/src/run/README.md;
//! - the same facts give the same violations, in the same order.

mod borders;
mod changes;
mod coverage;
pub mod down;
pub mod election;
mod events;
mod finding;
mod fresh;
mod histories;
pub mod idle;
pub(crate) mod keys;
pub mod linear;
pub mod log;
pub mod matching;
pub mod members;
pub mod model;
mod moment;
mod pauses;
pub mod progress;
pub mod quarantine;
pub mod ranges;
pub mod reads;
pub mod register;
mod removals;
pub mod rivals;
pub mod serving;
pub mod settings;
mod story;
mod synced;
mod users;
pub mod watch;
mod words;

use std::{
    collections::BTreeMap,
    fmt,
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_channel::oneshot;
use matrixkv::types::{Epoch, Fact, KeyRange, ReplicaId, Shard, ShardId, Stale, StoreId};

pub use self::{
    borders::BorderCommand,
    coverage::{Feature, Reached},
    finding::Finding,
    moment::Moment,
    story::{Line, Story},
};
use self::{
    borders::Borders, changes::Changes, coverage::Coverage, election::Elections, events::Events, fresh::Reads,
    histories::Histories, idle::Unfinished, keys::Keys, log::Logs, members::Members, pauses::Pauses,
    quarantine::Quarantine, ranges::Ranges, synced::Synced, users::Users,
};
pub use crate::invariant::Invariant;
use crate::{history::Operation, show};

/// Violations of an invariant that are kept; a broken run can have one for each entry.
const VIOLATIONS_MAX: usize = 8;

/// Something that must not be.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The invariant.
    pub invariant: Invariant,
    /// When, since the start of the run.
    pub at: Duration,
    /// How.
    pub message: String,
    /// The operations of clients that show it, where they do.
    pub operations: Vec<Operation>,
    /// Its kind, where the linearizability checker found it.
    pub kind: Option<&'static str>,
    /// The faults that were under way during these operations.
    pub faults: Vec<String>,
}

impl Violation {
    /// Something that was seen at `at`.
    pub fn new(invariant: Invariant, at: Duration, message: String) -> Self {
        Violation { invariant, at, message, operations: Vec::new(), kind: None, faults: Vec::new() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}: {}", self.invariant, show::time(self.at), self.message)
    }
}

/// Numbers that the facts add up to.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Elections won.
    pub elections: u64,
    /// Transfers of a leadership that began.
    pub transfers: u64,
    /// Entries applied, on all replicas together.
    pub applied: u64,
    /// Snapshots installed.
    pub snapshots: u64,
    /// Chunks of snapshots put aside.
    pub chunks: u64,
    /// Replicas opened, or created.
    pub opened: u64,
    /// Leaders that stepped down for want of an answered round.
    pub given_up: u64,
    /// Times that a leader had nothing to do and stopped ticking.
    pub quieted: u64,
    /// Splits applied, on all replicas together.
    pub splits: u64,
    /// Steps of merges, on all replicas together.
    pub merge_steps: u64,
    /// Ranges deleted, on all replicas together.
    pub ranges_deleted: u64,
    /// Replicas destroyed.
    pub destroyed: u64,
    /// Times that Prophet held a store for Down.
    pub stores_down: u64,
    /// Replicas put out of service.
    pub quarantined: u64,
    /// Messages that came too late, twice or too early.
    pub stale: BTreeMap<Stale, u64>,
}

/// A replica that leads, according to its own facts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// Its node.
    pub node: usize,
    /// Its term.
    pub term: u64,
}

/// Hears every fact and judges it. Cheap to clone; all clones are one.
#[derive(Clone, Default)]
pub struct Observer(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    elections: Elections,
    logs: Logs,
    keys: Keys,
    changes: Changes,
    histories: Histories,
    requests: reads::Requests,
    reads: Reads,
    synced: Synced,
    pauses: Pauses,
    users: Users,
    ranges: Ranges,
    borders: Borders,
    members: Members,
    quarantine: Quarantine,
    unfinished: Unfinished,
    /// Since when the cluster is fully replicated and calm, if it is.
    calm_since: Option<Duration>,
    /// When a replica won an election or proposed a split, and when a merge began or was applied, each with its keys.
    /// Prophet's group has none.
    leader_changes: Vec<(Duration, Option<KeyRange>)>,
    /// The most by which the time of a shard was ahead of the simulator's, and that shard.
    clock_lead: (Duration, ShardId),
    removals: removals::Removals,
    /// Faults that wait for a moment.
    waiting: Vec<(Moment, oneshot::Sender<usize>)>,
    tally: Tally,
    violations: Vec<Violation>,
    /// Is dropped at the first violation.
    unviolated: Option<oneshot::Sender<()>>,
    /// See [`Story::status`].
    status: Option<String>,
    events: Events,
    coverage: Coverage,
    last_seen: Duration,
}

impl Observer {
    fn lock(&self) -> std::sync::MutexGuard<'_, Inner> {
        // A panic of a node must not hide what was seen before it.
        self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// `node` reports `fact` at `at`.
    pub fn fact(&self, node: usize, at: Duration, fact: &Fact) {
        let mut inner = self.lock();
        if at > inner.last_seen {
            inner.instant_is_over();
        }
        inner.last_seen = at;
        inner.count(fact);
        if inner.stops_a_clock(fact) {
            let keys = inner.keys_of(fact);
            inner.leader_changes.push((at, keys));
        }
        if let Fact::Wrote { shard, change, .. } = fact {
            inner.clock_lead = inner.clock_lead.max((Duration::from_millis(change.time).saturating_sub(at), *shard));
        }
        inner.histories.fact(node, at, fact);
        inner.removals.fact(node, at, fact);
        inner.events.fact(node, at, fact);
        inner.coverage.fact(node, at, fact);
        inner.changes.fact(node, at, fact);
        let inner = &mut *inner;
        inner.report_moment(node, fact);
        inner.unfinished.fact(node, fact);
        let found =
            inner.elections.fact(node, fact, inner.calm_since.is_some()).or_else(|| inner.logs.fact(node, fact));
        let found = found.or_else(|| inner.ranges.fact(node, fact)).or_else(|| inner.members.fact(fact));
        let found = found.or_else(|| inner.quarantine.fact(node, fact));
        let at_causes = [
            inner.keys.fact(node, fact),
            inner.reads.fact(node, fact),
            inner.synced.fact(node, fact),
            inner.users.fact(node, fact),
            inner.pauses.fact(node, fact, |lasted| inner.calm_since.is_some_and(|since| since + lasted <= at)),
            inner.borders.fact(node, fact),
        ];
        for (invariant, message) in found.into_iter().chain(at_causes.into_iter().flatten()) {
            inner.violation(Violation::new(invariant, at, message));
        }
    }

    /// Each shard is to have so many voters.
    pub fn want_voters(&self, voters: usize) {
        self.lock().members.want(voters);
    }

    /// A node of a calm cluster may pause its writes for this time.
    pub fn bound_pauses(&self, lasts_max: Duration) {
        self.lock().pauses.lasts_max = Some(lasts_max);
    }

    /// An administrator is about to ask for so many voters in each shard.
    pub fn want_voters_at_most(&self, voters: usize) {
        self.lock().members.want_at_most(voters);
    }

    /// The newest descriptor of each shard, according to the facts.
    pub fn descriptors(&self) -> Vec<Shard> {
        self.lock().ranges.shards_now().cloned().collect()
    }

    /// The descriptor that `shard` had in `epoch`, if a replica has reported it.
    pub fn descriptor(&self, shard: ShardId, epoch: Epoch) -> Option<Shard> {
        self.lock().ranges.reported(shard, epoch).cloned()
    }

    /// Whether a merge of `shard` into its neighbour is committed.
    pub fn is_absorbed(&self, shard: ShardId) -> bool {
        self.lock().ranges.is_absorbed(shard)
    }

    /// The shards that are frozen, or are merged and still have a replica.
    pub fn merging(&self) -> Vec<Shard> {
        self.lock().ranges.merging()
    }

    /// Whether a merge waits for a member that no node has.
    pub fn has_stuck_merge(&self) -> bool {
        self.lock().ranges.has_stuck_merge()
    }

    /// How many shards were merged into their neighbours.
    pub fn merged(&self) -> usize {
        self.lock().ranges.merged()
    }

    /// Whether `shard` has gone on without its majority since it had this descriptor.
    pub fn is_recovered_since(&self, shard: &Shard) -> bool {
        self.lock().ranges.is_recovered_since(shard)
    }

    /// An administrator is about to ask for a split at `key`.
    pub fn may_split(&self, key: &str, now: Duration) -> BorderCommand {
        self.lock().borders.begin(key.as_bytes(), true, now)
    }

    /// An administrator is about to ask for a merge of the shard that begins at `key`.
    pub fn may_merge(&self, key: &str, now: Duration) -> BorderCommand {
        self.lock().borders.begin(key.as_bytes(), false, now)
    }

    /// That command is acknowledged.
    pub fn border_changed(&self, command: BorderCommand, now: Duration) {
        self.lock().borders.done(command, now);
    }

    /// Whether a shard must begin at `key`, by the commands of administrators.
    pub fn is_pinned(&self, key: &str) -> bool {
        !self.lock().borders.may_be(key.as_bytes(), false)
    }

    /// An idle shard without any row that has a left neighbour, and whose border no administrator has asked for.
    pub fn needless_shard(&self, is_idle: impl Fn(&Shard) -> bool) -> Option<Shard> {
        let inner = self.lock();
        let is_free = |start: &[u8]| !start.is_empty() && !inner.borders.may_be(start, true);
        inner
            .ranges
            .shards_now()
            .find(|shard| is_idle(shard) && is_free(&shard.range.start) && inner.keys.is_empty(&shard.range))
            .cloned()
    }

    /// The node that has opened `replica` since its last start.
    pub fn node_of(&self, shard: ShardId, replica: ReplicaId) -> Option<usize> {
        self.lock().ranges.node_of(shard, replica)
    }

    /// The replica that has won `term` in `shard`, if any has.
    pub fn winner(&self, shard: ShardId, term: u64) -> Option<ReplicaId> {
        self.lock().elections.winner(shard, term)
    }

    /// An administrator is about to ask to remove a replica of `shard`.
    pub fn may_shrink(&self, shard: ShardId) {
        self.lock().members.may_shrink(shard);
    }

    /// Remembers an event of the world, to be printed with a failure.
    pub fn event(&self, at: Duration, text: String) {
        let mut inner = self.lock();
        inner.last_seen = at;
        inner.events.world(at, text);
    }

    /// Remembers a fault that lasts for so long.
    pub fn fault(&self, at: Duration, lasts: Duration, text: String) {
        let mut inner = self.lock();
        inner.last_seen = at;
        inner.coverage.fault(at + lasts, &text);
        inner.events.fault(at, lasts, text);
    }

    /// All faults so far, with their moments.
    pub fn faults(&self) -> Vec<(Range<Duration>, String)> {
        self.lock().events.faults.iter().map(|fault| (fault.at..fault.until, fault.text.clone())).collect()
    }

    /// No fault acts any more.
    pub fn healed(&self, at: Duration) {
        let mut inner = self.lock();
        inner.last_seen = at;
        inner.events.healed(at);
        inner.coverage.healed();
    }

    /// The report is about another cluster, whose stores may have the same numbers. So it names no node for them.
    pub fn forget_homes(&self) {
        self.lock().events.homes.clear();
    }

    /// A node reports that this store is its own.
    pub fn home(&self, store: StoreId, node: usize) {
        self.lock().events.homes.insert(store, node);
    }

    /// The operation that `process` began at `asked_at` read or named a version, which a report shows in these words.
    pub fn tag(&self, process: u64, asked_at: Duration, words: String) {
        self.lock().events.tags.insert((process, asked_at), words);
    }

    /// A key in words, with the shard that has it now.
    pub fn key(&self, key: &str) -> String {
        self.binary_key(key.as_bytes())
    }

    /// As [`Self::key`], for a key that need not be UTF-8.
    pub fn binary_key(&self, key: &[u8]) -> String {
        let inner = self.lock();
        let shard = inner.events.holder(key, inner.last_seen).map_or(String::new(), |shard| format!(" of {shard}"));
        format!("key {}{shard}", show::text(&String::from_utf8_lossy(key)))
    }

    /// Something was found by another check.
    pub fn violation(&self, invariant: Invariant, at: Duration, message: String) {
        self.lock().violation(Violation::new(invariant, at, message));
    }

    /// The history shows something that must not be.
    pub fn finding(&self, invariant: Invariant, end: Duration, finding: Finding) {
        let Finding { kind, message, operations } = finding;
        // It was there to be seen when the last answer came.
        let seen = operations.iter().filter_map(|one| one.return_time).max().map_or(end, Duration::from_nanos);
        let began = operations.first().map_or(seen, |first| Duration::from_nanos(first.invoke_time));
        let faults = self.faults().into_iter().filter(|(span, _)| span.start <= seen && began <= span.end);
        let faults = faults.map(|(_, text)| text).collect();
        self.lock().violation(Violation { invariant, at: seen, message, operations, kind, faults });
    }

    /// Whether the cluster has failed to recover, and its own diagnosis is not noted yet.
    pub fn lacks_status(&self) -> bool {
        let inner = self.lock();
        inner.status.is_none() && inner.violations.iter().any(|violation| violation.invariant.is_of_recovery())
    }

    /// Keeps that diagnosis for the report.
    pub fn note_status(&self, status: String) {
        self.lock().status.get_or_insert(status);
    }

    /// Resolves at the next violation.
    pub fn first_violation(&self) -> oneshot::Receiver<()> {
        let (unviolated, violated) = oneshot::channel();
        self.lock().unviolated = Some(unviolated);
        violated
    }

    /// Whether a member of some shard has gone with its folder, and is not replaced yet.
    pub fn misses_a_replica(&self) -> bool {
        let inner = self.lock();
        inner.ranges.shards_now().any(|shard| shard.peers.iter().any(|peer| inner.ranges.is_lost(shard, peer)))
    }

    /// A key that a transaction holds, according to the facts.
    pub fn held_key(&self) -> Option<String> {
        self.lock().keys.held()
    }

    /// A key whose TTL was to end within `ttl` of its last change, and that is still there. The keys of `unknown`, and
    /// those of recovered shards, may have lost that change.
    pub fn expiring_key(&self, ttl: Duration, unknown: &KeyRange) -> Option<String> {
        let inner = self.lock();
        let mut keys = inner.keys.expiring(ttl.as_millis() as u64);
        keys.find(|key| !unknown.contains(key) && !inner.changes.was_recovered(key)).map(|key| show::bytes(key))
    }

    /// A client has read some keys.
    pub fn note_read(&self, read: reads::Read) {
        self.lock().requests.reads.push(read);
    }

    /// A client has tried to write a key.
    pub fn note_write(&self, write: reads::Write) {
        self.lock().requests.writes.push(write);
    }

    /// A client has tried to delete a range with these keys.
    pub fn note_deletion(&self, keys: &[String], asked: Duration, ended: Duration, outcome: crate::history::Outcome) {
        use crate::history::Outcome::{Done, Failed};
        let during = (outcome != Failed).then_some(asked..=if outcome == Done { ended } else { Duration::MAX });
        let requests = &mut self.lock().requests;
        keys.iter().for_each(|key| requests.deletions.entry(key.clone().into()).or_default().push(during.clone()));
        requests.deleted_until = ended;
    }

    /// Compares those reads and writes with the sequential model, except for the keys of `unknown`.
    pub fn judge_requests(&self, unknown: &KeyRange) {
        let mut inner = self.lock();
        let wrong = inner.requests.judge(&inner.changes, unknown);
        wrong.into_iter().for_each(|violation| inner.violation(violation));
    }

    /// The fault in the events of a watch, if there is one. It must have all changes that were applied before `due`.
    pub fn judge_watch(&self, watched: &watch::Watched, due: Duration) -> Result<(), watch::Wrong> {
        let inner = self.lock();
        watched.judge(&inner.changes, &inner.histories, due)
    }

    /// Each store keeps so many bytes of changes for watches.
    pub fn keep_history(&self, bytes_max: u64) {
        self.lock().histories.bytes_max = bytes_max;
    }

    /// Each replica remembers only so many removals of keys, in place of the usual number.
    pub fn remember_removals(&self, count: usize) {
        self.lock().removals.remembered = count;
    }

    /// Whether a replica of one of these keys may have lost or trimmed a change after `since`.
    pub fn has_lost_history(&self, range: &KeyRange, since: Duration) -> bool {
        self.lock().histories.may_be_lost(range, since)
    }

    /// The bytes of all changes since this time, at most.
    pub fn bytes_changed_since(&self, since: Duration) -> u64 {
        self.lock().histories.all_bytes_since(since)
    }

    /// From now on each of `nodes` has to report once that nothing is under way.
    pub fn demand_nothing_under_way(&self, nodes: &[usize]) {
        self.lock().unfinished.ask(nodes);
    }

    /// Merges may stay under way.
    pub fn excuse_merges(&self) {
        self.lock().unfinished.excuse_merges();
    }

    /// Pending work of a node that should be idle.
    pub fn leak(&self) -> Option<String> {
        self.lock().unfinished.leak()
    }

    /// The cluster of a trial is fully replicated and calm from `since` on, and no fault will come; or, with `None`, no
    /// more.
    pub fn set_calm(&self, since: Option<Duration>) {
        self.lock().calm_since = since;
    }

    /// Whether the cluster has been fully replicated and calm since `at`, so that every request must be done.
    pub fn is_calm_since(&self, at: Duration) -> bool {
        self.lock().calm_since.is_some_and(|since| since <= at)
    }

    /// The bounds of lifetimes as of now, if these clocks run ahead.
    pub fn timing(&self, clocks: model::FastClocks) -> model::Timing {
        self.lock().timing(clocks, |_| true)
    }

    /// A shard that has counted more time than has passed since the run began, although these clocks run ahead, in
    /// words. Its keys would expire early.
    pub fn hasty_shard(&self, clocks: &model::FastClocks) -> Option<String> {
        let (lead, shard) = self.lock().clock_lead;
        let is_hasty = lead > clocks.gain(Duration::ZERO, Duration::MAX);
        is_hasty.then(|| format!("the time of {shard} has run {lead:?} ahead of the true one"))
    }

    /// The bounds of the lifetimes of these keys, which the changes of other shards do not delay.
    pub fn timing_of(&self, keys: &[&[u8]], clocks: model::FastClocks) -> model::Timing {
        self.lock().timing(clocks, |range| range.is_some_and(|range| keys.iter().any(|key| range.contains(key))))
    }

    /// Whether anything was violated so far.
    pub fn is_violated(&self) -> bool {
        !self.lock().violations.is_empty()
    }

    /// `node` starts a new incarnation: what it applied and did not keep, it may apply again, and it reports which
    /// replicas it has.
    pub fn started(&self, node: usize, at: Duration) {
        let mut inner = self.lock();
        inner.logs.started(node);
        inner.ranges.started(node);
        inner.pauses.started(node);
        inner.histories.started(node, at);
    }

    /// The node at which this moment comes next; `None` where the run ends before.
    pub async fn next_moment(&self, moment: Moment) -> Option<usize> {
        let (sender, receiver) = oneshot::channel();
        self.lock().waiting.push((moment, sender));
        receiver.await.ok()
    }

    /// `node` has lost its folder, or what was there since it was copied: nothing is known of it any more.
    pub fn lost_folder(&self, node: usize) {
        let mut inner = self.lock();
        inner.ranges.lost_folder(node);
        inner.logs.lost_folder(node);
        inner.elections.lost_folder(node);
        inner.users.lost_folder(node);
    }

    /// The value of `key` is damaged on all its replicas, and may be given up from now on.
    pub fn lost_value(&self, key: &[u8]) {
        self.lock().keys.lost_value(key);
    }

    /// All voters of `shard` have lost their folders, so it begins as a new raft group.
    pub fn lost_shard(&self, shard: ShardId) {
        let mut inner = self.lock();
        inner.logs.lost_shard(shard);
        inner.elections.lost_shard(shard);
    }

    /// The running members of Prophet by node, according to the facts.
    pub fn prophet_members(&self) -> BTreeMap<usize, ReplicaId> {
        self.lock().ranges.prophet_members()
    }

    /// A removed replica that was not destroyed.
    pub fn lingering(&self) -> Option<String> {
        self.lock().ranges.lingering()
    }

    /// A replica that has not applied all that another one of its shard has, and has not gone with its folder.
    pub fn laggard(&self) -> Option<String> {
        let inner = self.lock();
        inner.logs.laggard(inner.ranges.shards_now(), |shard, peer| inner.ranges.is_lost(shard, peer))
    }

    /// The replica of `shard` on `node` was damaged on purpose. False if another one is damaged and not replaced yet.
    pub fn damage(&self, node: usize, shard: ShardId) -> bool {
        self.lock().quarantine.damage(node, shard)
    }

    /// A value on `node` was damaged on purpose, in a cluster that cannot repair values.
    pub fn damage_value(&self, node: usize) {
        self.lock().quarantine.damage_value(node);
    }

    /// Whether a replica is damaged on purpose and not replaced yet. The others of a quiet shard do not know so at
    /// once.
    pub fn is_damaged(&self) -> bool {
        self.lock().quarantine.is_damaged()
    }

    /// Whether any replica was ever damaged on purpose.
    pub fn was_damaged(&self) -> bool {
        self.lock().quarantine.was_damaged()
    }

    /// Whether a replica that was damaged on purpose has gone out of service for this panic.
    pub fn is_panic_of_damage(&self, message: &str) -> bool {
        self.lock().quarantine.explains(message)
    }

    /// The leader of each group in its highest term, according to the facts.
    pub fn leaders(&self) -> Vec<(ShardId, Leadership)> {
        let inner = self.lock();
        inner.elections.leaders().filter(|(shard, _)| !inner.ranges.has_vanished(*shard)).collect()
    }

    /// An election of the calm cluster that no leader asked for. To be asked when the nodes have stopped.
    pub fn needless_election(&self) -> Option<String> {
        self.lock().elections.needless()
    }

    /// The number of learners on `node`, according to the facts.
    pub fn learners_on(&self, node: usize) -> usize {
        self.lock().ranges.learners_on(node)
    }

    /// How many replicas were opened where an earlier one of their shard had been destroyed.
    pub fn successors(&self) -> usize {
        self.lock().ranges.successors()
    }

    /// How many shards went on after they had lost their majority for good.
    pub fn recovered(&self) -> usize {
        self.lock().ranges.recovered()
    }

    /// The number of shards, according to the facts.
    pub fn shards(&self) -> usize {
        self.lock().ranges.shards()
    }

    /// All numbers.
    pub fn tally(&self) -> Tally {
        self.lock().tally.clone()
    }

    /// Takes out what the run reached.
    pub fn take_reached(&self) -> Reached {
        self.lock().coverage.take()
    }

    /// Takes out what was found: the violations, and what led to the first.
    pub fn finish(&self) -> (Vec<Violation>, Story) {
        let mut inner = self.lock();
        inner.instant_is_over();
        let mut violations = std::mem::take(&mut inner.violations);
        violations.iter_mut().for_each(|violation| inner.logs.blame(&mut violation.message, &inner.keys));
        let story = violations.first().map(|first| inner.events.story(first)).unwrap_or_default();
        for violation in &mut violations {
            violation.message = show::named(&violation.message, &inner.events.homes);
        }
        (violations, Story { status: inner.status.take(), ..story })
    }

    /// Forgets all facts when the run is over, since tasks that are never dropped hold the observer.
    pub fn release(&self) {
        *self.lock() = Inner::default();
    }

    /// The time of the last fact or event.
    pub fn last_seen(&self) -> Duration {
        self.lock().last_seen
    }
}

impl Inner {
    fn count(&mut self, fact: &Fact) {
        match fact {
            Fact::BecameLeader { .. } => self.tally.elections += 1,
            Fact::Transferring { .. } => self.tally.transfers += 1,
            Fact::GaveUp { .. } => self.tally.given_up += 1,
            Fact::WentQuiet { .. } => self.tally.quieted += 1,
            Fact::Applied { .. } => self.tally.applied += 1,
            Fact::Installed { .. } => self.tally.snapshots += 1,
            Fact::Staged { .. } => self.tally.chunks += 1,
            Fact::Opened { .. } => self.tally.opened += 1,
            Fact::Split { .. } => self.tally.splits += 1,
            Fact::Frozen { .. } | Fact::Absorbing { .. } | Fact::Merged { .. } => self.tally.merge_steps += 1,
            Fact::RangeDeleted { .. } => self.tally.ranges_deleted += 1,
            Fact::Destroyed { .. } => self.tally.destroyed += 1,
            Fact::HeldDown { .. } => self.tally.stores_down += 1,
            Fact::Quarantined { .. } => self.tally.quarantined += 1,
            Fact::Stale { what, .. } => *self.tally.stale.entry(*what).or_default() += 1,
            _ => {}
        }
    }

    /// Whether the lifetimes of some keys may stand still for a moment.
    fn stops_a_clock(&self, fact: &Fact) -> bool {
        match fact {
            Fact::BecameLeader { .. } | Fact::SplitProposed { .. } => true,
            Fact::Frozen { shard, .. } => self.ranges.newest(shard.id).is_some() && !self.ranges.is_frozen(shard.id),
            Fact::Merged { right, .. } => self.ranges.newest(right.id).is_some(),
            _ => false,
        }
    }

    /// The keys whose clock `fact` may stop.
    fn keys_of(&self, fact: &Fact) -> Option<KeyRange> {
        match fact {
            Fact::Frozen { shard, .. } | Fact::Merged { left: shard, .. } => Some(shard.range.clone()),
            Fact::BecameLeader { shard, .. } | Fact::SplitProposed { shard } => {
                self.ranges.newest(*shard).map(|shard| shard.range.clone())
            }
            _ => None,
        }
    }

    /// The bounds of lifetimes, with the changes of leaders whose keys count.
    fn timing(&self, clocks: model::FastClocks, counts: impl Fn(Option<&KeyRange>) -> bool) -> model::Timing {
        let changes = self.leader_changes.iter().filter(|(_, keys)| self.calm_since.is_some() && counts(keys.as_ref()));
        let leader_changes = changes.map(|(at, _)| *at).collect();
        let forgotten_removal =
            self.removals.forgotten(|shard| counts(self.ranges.newest(shard).map(|shard| &shard.range)));
        model::Timing { clocks, calm_since: self.calm_since, leader_changes, forgotten_removal }
    }

    fn report_moment(&mut self, node: usize, fact: &Fact) {
        let Some(now) = Moment::of(fact, |shard| self.ranges.newest(shard)) else { return };
        self.wake(now, node);
        if let (Moment::ReceivingMore, Fact::Staged { shard, .. }) = (now, fact) {
            let sender = self.elections.leaders().find(|(led, _)| led == shard).map(|(_, leader)| leader.node);
            if let Some(sender) = sender {
                self.wake(Moment::Sending, sender);
            }
        }
    }

    fn wake(&mut self, now: Moment, node: usize) {
        for (_, waiting) in self.waiting.extract_if(.., |(moment, _)| *moment == now) {
            // A fault that everything was healed before has left.
            let _ = waiting.send(node);
        }
    }

    /// All facts of the last instant are in.
    fn instant_is_over(&mut self) {
        if let Some((invariant, message)) = self.ranges.time_passes() {
            self.violation(Violation::new(invariant, self.last_seen, message));
        }
    }

    fn violation(&mut self, violation: Violation) {
        self.unviolated = None;
        let same = self.violations.iter().filter(|other| other.invariant == violation.invariant);
        if same.count() < VIOLATIONS_MAX {
            self.violations.push(violation);
        }
    }
}

/// The result of a check during the run.
type Found = Option<(Invariant, String)>;

/// A replica and its node.
type ReplicaKey = (usize, ShardId, ReplicaId);

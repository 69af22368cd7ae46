//! A store's part in a consistent snapshot. The store briefly pauses writes, pins a view, and then serves pages from
//! the shards that it led throughout the pause.
//!
//! Invariants:
//! - a shard joins the snapshot only if its log has not changed between pinning the view and the coordinator's
//!   `Resume`, and a quorum confirms its leader afterwards. A pause that ends early therefore causes a retry, but never
//!   an inconsistency (story `a_deposed_leader_has_no_piece_of_a_cut`, check T);
//! - writes are paused for at most a tenth of the time (asserted, check V);
//! - while an administrator is requesting a snapshot, no other user's snapshot starts a pause (asserted);
//! - the number of pinned views is limited, and an idle view is soon released (asserted, check V).

mod admission;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;

pub use self::admission::Purpose;
use super::{
    locks::LockTable,
    pages::{CutPageJob, CutPageRead},
    waiting::{Waiting, WaitingRequests},
};
use crate::{
    engine::{EngineError, View},
    invariant::invariant,
    planted,
    probe::probe,
    store::{
        Send, StoreReady, Ticket,
        damage::Damage,
        feature::{Conditions, Context, Feature},
        history::Histories,
        io::Served,
        lifecycle::replica::Replicas,
        pinned_view::PinnedView,
        ttl::Ttls,
    },
    threshold::{Threshold, threshold},
    types::{Fact, Instant, KeyRange, ShardId},
    wire::{ChangedKeys, CutId, CutReply, CutStep, PieceRevision, PieceTime, RefusalCause, ShardOrder},
};

/// A consistent snapshot is released after it has received no request for this long.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The idle timeout of a consistent snapshot that has not received its `Resume` yet.
const UNRESUMED_MAX: Duration = Duration::from_secs(1);
/// After a write pause, no new pause starts for this multiple of its length.
const REST_TIMES: u32 = 9;

/// The maximum number of locked keys listed for each shard in a consistent snapshot. Further locks are looked up in the
/// view.
const LOCKS_MAX: Threshold<usize> = threshold!("cut-locks", 256);

/// A pause of all writes on this store, during which it pins the view for a consistent snapshot.
struct Pause {
    cut: CutId,
    purpose: Purpose,
    /// The coordinator's pending request. `None` once the view is pinned and the response is sent.
    ticket: Option<Ticket>,
    /// Whether to pin the view without waiting any longer for leaders to apply their logs.
    is_impatient: bool,
    since: Instant,
    until: Instant,
    writes: Vec<Waiting>,
    /// The latest order from Prophet for each shard, deferred until the pause ends.
    orders: BTreeMap<ShardId, ShardOrder>,
}

/// One shard's part of a consistent snapshot.
#[derive(Clone)]
pub struct Piece {
    shard: ShardId,
    range: KeyRange,
    /// The leader's term and the last log index when the view was pinned.
    log: (u64, u64),
    /// The shard time when the view was pinned, in milliseconds.
    time: u64,
    /// An upper bound for the Unix time in milliseconds at `time`, if known. See [`PieceTime`].
    stamp: Option<u64>,
    /// The shard's revision in the view. See [`PieceRevision`].
    revision: u64,
    /// The first locked keys that the leader knew of when the view was pinned.
    locked: Vec<Bytes>,
    /// The key from which `locked` may be incomplete, if any.
    more_locks_from: Option<Bytes>,
}

impl Piece {
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns whether this store still leads the shard, and the shard's log is unchanged since the view was pinned.
    pub fn has_same_log(&self, replicas: &Replicas) -> bool {
        replicas.group(self.shard).and_then(|group| group.applied_log()) == Some(self.log)
    }
}

/// A queued request for rows from a consistent snapshot.
pub struct Asked {
    ticket: Ticket,
    id: CutId,
    step: CutStep,
}

/// This store's part of a consistent snapshot: a pinned view, and the shards that are served from it.
struct Cut {
    view: PinnedView,
    purpose: Purpose,
    /// When this store pinned the view.
    since: Instant,
    /// The shards that may join the snapshot. `None` after `Resume`.
    candidates: Option<Vec<Piece>>,
    /// The shards whose leadership is being confirmed, keyed by the token of the confirming read.
    confirming: BTreeMap<u64, Piece>,
    /// The confirmed shards, keyed by start key.
    pieces: BTreeMap<Vec<u8>, Piece>,
    /// The pending `Resume` request, which waits for the leadership confirmations.
    ticket: Option<Ticket>,
    /// When the last request for this snapshot arrived.
    asked: Instant,
}

impl Cut {
    fn piece(&self, key: &[u8]) -> Option<&Piece> {
        self.pieces.range(..=key.to_vec()).next_back().map(|(_, piece)| piece).filter(|piece| piece.range.contains(key))
    }

    fn ranges(&self) -> CutReply {
        CutReply::Pieces(self.pieces.values().map(|piece| piece.range.clone()).collect())
    }
}

/// The consistent snapshots that a store holds, and its current write pause.
#[derive(Default)]
pub struct Cuts {
    pause: Option<Pause>,
    /// The earliest time at which the next write pause may start.
    not_before: Instant,
    /// An administrator's latest snapshot attempt, unless it was resumed, and the time until which other users'
    /// snapshots are rejected.
    reserved: Option<(CutId, Instant)>,
    /// Until this time, all write pauses are reserved for shared snapshots.
    shared_until: Instant,
    held: BTreeMap<CutId, Cut>,
    /// The queued requests for rows, which the next turn serves.
    asked: VecDeque<Asked>,
}

impl Cuts {
    /// Returns the number of pinned views, plus one if writes are paused.
    pub fn len(&self) -> usize {
        self.held.len() + usize::from(self.is_paused())
    }

    pub fn is_paused(&self) -> bool {
        self.pause.is_some()
    }

    /// Defers an order from Prophet until the write pause ends. Returns false if writes are not paused.
    pub fn pause_order(&mut self, order: ShardOrder) -> bool {
        let Some(pause) = &mut self.pause else { return false };
        probe!(Cuts, "an order of Prophet waits for a cut");
        pause.orders.insert(order.shard, order);
        true
    }

    /// Removes and returns the orders that were deferred during the write pause for `cut`.
    pub fn take_orders(&mut self, cut: CutId) -> BTreeMap<ShardId, ShardOrder> {
        let pause = self.pause.as_mut().filter(|pause| pause.cut == cut);
        pause.map(|pause| std::mem::take(&mut pause.orders)).unwrap_or_default()
    }

    /// Defers a write until the pause ends.
    pub fn pause_write(&mut self, write: Waiting, waiting: &mut WaitingRequests) {
        probe!(Cuts, "a write waits for a cut");
        waiting.set_aside(&write);
        self.pause.as_mut().expect("the caller has looked").writes.push(write);
    }

    pub fn paused_writes(&self) -> impl Iterator<Item = &Waiting> {
        self.pause.iter().flat_map(|pause| &pause.writes)
    }

    /// Resets the idle timeout of a consistent snapshot, because its coordinator has sent a request.
    pub fn keep_alive(&mut self, id: CutId, now: Instant) {
        if let Some(cut) = self.held.get_mut(&id) {
            cut.asked = now;
        }
    }

    /// Returns the key ranges that this store serves in a consistent snapshot.
    pub fn pieces(&self, id: CutId) -> CutReply {
        self.held.get(&id).map_or(CutReply::Over, Cut::ranges)
    }

    /// Builds the response to [`CutStep::Revisions`].
    pub fn revisions(&self, id: CutId, cx: &Context) -> CutReply {
        let Some(cut) = self.held.get(&id) else { return CutReply::Over };
        let pieces = cut.pieces.values().map(|piece| PieceRevision {
            range: piece.range.clone(),
            revision: piece.revision,
            locked: piece.locked.clone(),
            more_locks_from: piece.more_locks_from.clone(),
        });
        let time_of = |piece: &Piece| Some(PieceTime { shard: piece.shard, time: piece.time, stamp: piece.stamp? });
        let times = Vec::from_iter(cut.pieces.values().filter_map(time_of));
        if times.is_empty() {
            return CutReply::Revisions(cx.id, cx.incarnation, pieces.collect());
        }
        CutReply::StampedRevisions(cx.id, cx.incarnation, pieces.collect(), times)
    }

    /// Builds the response to [`CutStep::ChangedKeys`]. The replica has advanced since the snapshot, and may have lost
    /// keys or history. Such ranges are reported as changed.
    pub fn changed_keys(
        &self,
        id: CutId,
        range: &KeyRange,
        after: u64,
        histories: &Histories,
        cx: &Context,
    ) -> CutReply {
        let piece = self.held.get(&id).and_then(|cut| cut.piece(&range.start));
        let Some(piece) = piece.filter(|piece| piece.range.covers(range)) else { return CutReply::Over };
        let machine = cx.replicas.group(piece.shard).and_then(|group| group.machine());
        let machine = machine.filter(|machine| machine.revision() >= piece.revision);
        let own = machine.and_then(|machine| machine.shard().range.shared_with(range));
        let Some((own, history)) = own.zip(histories.of_keys(piece.shard)) else {
            return CutReply::ChangedKeys(ChangedKeys { ranges: vec![range.clone()], ..ChangedKeys::default() });
        };
        let mut changed = history.changed_keys(&own, after, piece.revision);
        changed.ranges.extend(range.without(vec![own]));
        CutReply::ChangedKeys(changed)
    }

    /// Creates the consistent snapshot `id` from the view and shards of the existing snapshot `shared`, without pausing
    /// writes.
    pub fn copy(&mut self, shared: CutId, id: CutId, purpose: Purpose, cx: &Context) -> CutReply {
        if self.held.contains_key(&id) {
            return self.pieces(id);
        }
        let Some(original) = self.held.get(&shared) else { return CutReply::Over };
        if let Some(refusal) = self.demand_slot(purpose, cx) {
            return refusal;
        }
        probe!(Cuts, "a cut is a copy of one that scans share");
        let copy = Cut {
            view: PinnedView::new(original.view.get()),
            purpose,
            since: cx.now,
            candidates: None,
            confirming: BTreeMap::new(),
            pieces: original.pieces.clone(),
            ticket: None,
            asked: cx.now,
        };
        self.hold(id, copy, cx);
        self.pieces(id)
    }

    fn hold(&mut self, id: CutId, cut: Cut, cx: &Context) {
        let before = self.held.insert(id, cut);
        assert!(before.is_none(), "cut {id} has two views");
        // The limit is one higher than configured, because shared snapshots have a reserved slot.
        invariant!(self.held.len() <= cx.config.snapshots_max.max(2) + 1, "{} cuts pin a view", self.held.len());
    }

    /// Pauses writes for a consistent snapshot that [`Self::admit`] has accepted.
    pub fn begin_pause(&mut self, ticket: Ticket, cut: CutId, purpose: Purpose, length: Duration, now: Instant) {
        assert!(!self.is_paused(), "cut {cut} pauses during another pause");
        invariant!(now >= self.not_before, "cut {cut} pauses writes before their rest is over");
        invariant!(
            purpose == Purpose::Shared || self.reserved.is_none_or(|(own, until)| own == cut || until <= now),
            "cut {cut} takes the pause of an administrator"
        );
        let (since, until, writes, orders) = (now, now + length, Vec::new(), BTreeMap::new());
        self.pause =
            Some(Pause { cut, purpose, ticket: Some(ticket), is_impatient: false, since, until, writes, orders });
    }

    /// Handles the timer that fires halfway through the write pause for `cut`, and again at its end. Returns whether
    /// the pause must end.
    pub fn note_time(&mut self, cut: CutId, is_over: bool) -> bool {
        let Some(pause) = self.pause.as_mut().filter(|pause| pause.cut == cut) else { return false };
        probe!(Cuts, is_over, "a store resumes its writes by itself");
        pause.is_impatient = true;
        is_over
    }

    /// Returns the consistent snapshot whose write pause should have ended by `now`, which means that its timer was
    /// lost.
    pub fn late_pause(&self, now: Instant) -> Option<CutId> {
        self.pause.as_ref().filter(|pause| pause.until <= now).map(|pause| pause.cut)
    }

    /// Ends the write pause for `cut`, and returns the deferred writes.
    #[must_use]
    pub fn end_pause(&mut self, cut: CutId, now: Instant, out: &mut StoreReady) -> Vec<Waiting> {
        let Some(Pause { ticket, since, writes, .. }) = self.pause.take_if(|pause| pause.cut == cut) else {
            return Vec::new();
        };
        let lasted = now.since(since);
        out.facts.push(Fact::Resumed { since, lasted });
        self.not_before = now + lasted.min(UNRESUMED_MAX) * REST_TIMES;
        if let Some(ticket) = ticket {
            out.send_before_commit.push(Send::Cut { ticket, reply: CutReply::Later("the pause was too short".into()) });
        }
        writes
    }

    /// Releases the view of a consistent snapshot, and fails its pending `Resume`, if any.
    pub fn end(&mut self, id: CutId, out: &mut StoreReady) {
        if let Some(ticket) = self.held.remove(&id).and_then(|cut| cut.ticket) {
            out.send_before_commit.push(Send::Cut { ticket, reply: CutReply::Over });
        }
    }

    /// Removes and returns the shards that may join the consistent snapshot. Only its first `Resume` gets them.
    pub fn take_candidates(&mut self, id: CutId) -> Option<Vec<Piece>> {
        self.reserved.take_if(|(cut, _)| *cut == id);
        self.held.get_mut(&id)?.candidates.take()
    }

    /// Makes a `Resume` request wait for the leadership confirmations in `confirming`. Returns the response immediately
    /// if there are none.
    pub fn await_confirmations(
        &mut self,
        ticket: Ticket,
        id: CutId,
        confirming: BTreeMap<u64, Piece>,
    ) -> Option<CutReply> {
        let cut = self.held.get_mut(&id).expect("its candidates were taken just now");
        assert!(cut.candidates.is_none() && cut.pieces.is_empty(), "cut {id} has pieces before it is resumed");
        cut.confirming = confirming;
        planted!(CutUnconfirmed, {
            let unconfirmed = std::mem::take(&mut cut.confirming).into_values();
            cut.pieces.extend(unconfirmed.map(|piece| (piece.range.start.clone(), piece)));
        });
        if cut.confirming.is_empty() {
            return Some(cut.ranges());
        }
        cut.ticket = Some(ticket);
        None
    }

    /// Handles the result of a read that confirms leadership for a consistent snapshot. Returns the response to
    /// `Resume` after the last confirmation.
    pub fn confirm_piece(&mut self, token: u64, is_confirmed: bool) -> Option<Send> {
        let cut = self.held.values_mut().find(|cut| cut.confirming.contains_key(&token))?;
        let piece = cut.confirming.remove(&token).filter(|_| is_confirmed);
        cut.pieces.extend(piece.map(|piece| (piece.range.start.clone(), piece)));
        let ticket = cut.ticket.take_if(|_| cut.confirming.is_empty())?;
        Some(Send::Cut { ticket, reply: cut.ranges() })
    }

    /// Returns whether the view for the current write pause should be pinned now: all leaders have applied their logs,
    /// or half of the pause has elapsed.
    pub fn is_view_due(&self, replicas: &Replicas) -> bool {
        let is_applied = || replicas.groups().all(|(_, group)| !group.leads() || group.applied_log().is_some());
        self.pause.as_ref().is_some_and(|pause| pause.ticket.is_some() && (pause.is_impatient || is_applied()))
    }

    /// Pins `view` for the current write pause. The view must contain everything that the raft groups have applied.
    /// `time_of` returns the time of a shard that this store leads, or `None` if the shard may show a key that was
    /// overdue when the pause began.
    pub(in crate::store) fn take_view(
        &mut self,
        view: &View,
        time_of: impl Fn(ShardId, Instant) -> Option<u64>,
        (locks, ttls): (&LockTable, &Ttls),
        cx: &mut Context,
    ) {
        let pause = self.pause.as_mut().expect("its view is due");
        let led = cx.replicas.groups().filter(|(shard, _)| cx.replicas.active(*shard).is_some());
        let candidates = led.filter_map(|(shard, group)| {
            let log = group.applied_log()?;
            let machine = group.machine().filter(|machine| machine.is_serving())?;
            let time = time_of(shard, pause.since)?.max(machine.time());
            let range = &machine.shard().range;
            let mut known = locks.locked(shard, range).cloned();
            let locked = known.by_ref().take(LOCKS_MAX.get()).collect();
            // A new leader discovers earlier leaders' locks during its TTL scan, so the unscanned keys may have more.
            let not_walked = ttls.first_key_not_walked(shard, cx.replicas).map(|key| key.max(&range.start));
            let more_locks_from = known.next().into_iter().chain(not_walked.map(Bytes::copy_from_slice)).min();
            let more_locks_from = more_locks_from.filter(|key| range.contains(key));
            Some(Piece {
                shard,
                range: range.clone(),
                log,
                time,
                stamp: machine.stamp(time),
                revision: machine.revision(),
                locked,
                more_locks_from,
            })
        });
        let cut = Cut {
            view: PinnedView::new(view),
            purpose: pause.purpose,
            since: cx.now,
            candidates: Some(candidates.collect()),
            confirming: BTreeMap::new(),
            pieces: BTreeMap::new(),
            ticket: None,
            asked: cx.now,
        };
        let ticket = pause.ticket.take().expect("its view is due");
        let id = pause.cut;
        self.hold(id, cut, cx);
        cx.out.send_before_commit.push(Send::Cut { ticket, reply: CutReply::Paused });
    }

    /// Queues a request for rows until the next turn. Returns a rejection if the queue is full.
    pub fn ask(&mut self, ticket: Ticket, id: CutId, step: CutStep, asked_max: usize) -> Option<CutReply> {
        if self.asked.len() >= asked_max {
            return Some(CutReply::Later("too many pages wait".into()));
        }
        self.asked.push_back(Asked { ticket, id, step });
        None
    }

    /// Dequeues the oldest request for rows, with the view of its consistent snapshot unless that has been released.
    pub fn next_asked(&mut self) -> Option<(Asked, Option<View>)> {
        let asked = self.asked.pop_front()?;
        let view = self.held.get(&asked.id).map(|cut| cut.view.get().clone());
        Some((asked, view))
    }

    /// Creates the read job for a request from [`Self::next_asked`]. If the snapshot no longer serves the key, rejects
    /// the request and returns `None`.
    pub fn begin_page(&self, asked: Asked, view: Option<View>, out: &mut StoreReady) -> Option<CutPageJob> {
        let Asked { ticket, id, step } = asked;
        let key = match &step {
            CutStep::Effects(owner) => &owner.primary[..],
            CutStep::Page { range, .. }
            | CutStep::ReversePage { range, .. }
            | CutStep::KeysPage { range, .. }
            | CutStep::LockedKeys(range) => &range.start,
            CutStep::Rows { keys, .. } => &keys[0],
            _ => unreachable!("only these wait for a turn"),
        };
        let Some((piece, view)) = self.held.get(&id).and_then(|cut| cut.piece(key)).zip(view) else {
            out.send_before_commit.push(Send::Cut { ticket, reply: CutReply::Over });
            return None;
        };
        Some(CutPageJob { ticket, cut: id, shard: piece.shard, time: piece.time, step, view })
    }

    /// Builds the response from a finished page read. A corrupt row releases the consistent snapshot.
    pub fn finish_page(
        &mut self,
        read: CutPageRead,
        known: &Damage,
        out: &mut StoreReady,
    ) -> Result<Served, EngineError> {
        let CutPageRead { ticket, cut, shard, reply, bytes } = read;
        let piece = self.held.get(&cut).and_then(|cut| cut.pieces.values().find(|piece| piece.shard == shard));
        let is_trusted = piece.is_some();
        let stamp = piece.and_then(|piece| piece.stamp);
        let mut damage = None;
        let reply = match reply {
            // The snapshot was released during the read, or the replica was quarantined.
            Ok(Ok(_) | Err(EngineError::Damaged(_))) | Err(_) if !is_trusted => CutReply::Over,
            Ok(Err(EngineError::Damaged(why))) | Err(why) => {
                self.end(cut, out);
                damage = Some((shard, why));
                CutReply::Over
            }
            Ok(Err(EngineError::DamagedValue(key))) => match known.refusal(&key) {
                refusal if refusal.cause == RefusalCause::Lost => CutReply::Lost(refusal.to_string()),
                refusal => CutReply::Later(refusal.to_string()),
            },
            Ok(Ok(CutReply::Page(page))) if let Some(stamp) = stamp => CutReply::StampedPage(page, stamp),
            Ok(reply) => reply?,
        };
        Ok(Served { reply: Send::Cut { ticket, reply }, bytes, damage })
    }

    /// Releases the views of all consistent snapshots.
    pub fn end_all(&mut self, out: &mut StoreReady) {
        self.held.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.end(id, out));
    }

    /// Releases views that are idle, and views that are too old if the disk is full.
    pub fn tick(&mut self, now: Instant, is_disk_full: bool, out: &mut StoreReady) {
        let over = self.held.iter_mut().filter_map(|(id, cut)| {
            cut.view.tick();
            let patience = if cut.candidates.is_some() { UNRESUMED_MAX } else { SILENCE_MAX };
            // A pinned view prevents the reuse of disk space, but a large backup takes long. Enforce the age limit only
            // on a full disk.
            (cut.view.is_expired() && is_disk_full || now.since(cut.asked) > patience).then_some(*id)
        });
        over.collect::<Vec<_>>().into_iter().for_each(|id| self.end(id, out));
    }
}

impl Feature for Cuts {
    #[inline]
    fn has_work(&self, when: &Conditions) -> bool {
        !self.asked.is_empty() && when.readers.has_room_for_page() || self.is_view_due(when.replicas)
    }

    fn replica_gone(&mut self, shard: ShardId, cx: &mut Context) {
        let confirming = self.held.values().flat_map(|cut| &cut.confirming);
        let tokens: Vec<u64> = confirming.filter(|(_, piece)| piece.shard == shard).map(|(token, _)| *token).collect();
        for token in tokens {
            let answer = self.confirm_piece(token, false);
            cx.out.send_before_commit.extend(answer);
        }
    }

    fn distrust(&mut self, shard: ShardId, _: &mut Context) {
        self.held.values_mut().for_each(|cut| cut.pieces.retain(|_, piece| piece.shard != shard));
    }

    fn check(&self, _: &Context) {
        for (id, cut) in &self.held {
            invariant!(
                cut.ticket.is_none() == cut.confirming.is_empty(),
                "cut {id} is not answered with its last confirmation"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn only_its_own_cut_ends_a_pause_and_a_rest_follows() {
        let at = |millis| Instant(0) + Duration::from_millis(millis);
        let (cut, other) = (CutId(1), CutId(2));
        let pause = Pause {
            cut,
            purpose: Purpose::User,
            ticket: Some(Ticket(7)),
            is_impatient: false,
            since: at(0),
            until: at(10),
            writes: vec![],
            orders: BTreeMap::new(),
        };
        let mut cuts = Cuts { pause: Some(pause), ..Cuts::default() };
        let mut out = StoreReady::default();

        assert!(!cuts.note_time(other, true) && !cuts.note_time(cut, false));
        assert!(cuts.end_pause(other, at(5), &mut out).is_empty() && cuts.is_paused());
        assert_eq!([cuts.late_pause(at(9)), cuts.late_pause(at(10))], [None, Some(cut)]);
        assert!(cuts.end_pause(cut, at(10), &mut out).is_empty() && !cuts.is_paused());
        assert_eq!(cuts.not_before, at(100));
        assert_matches!(out.send_before_commit[..], [Send::Cut { ticket: Ticket(7), reply: CutReply::Later(_) }]);
    }
}

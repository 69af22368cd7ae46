//! The held keys of the shards that this store leads, and the requests that wait for them.
//!
//! The rows decide whether a key is held, when a command is applied. This is only the leader's knowledge of that. It
//! lets requests wait in line instead of filling the log, and finds the holds that last too long.
//!
//! Invariants:
//! - a request that waits here has not happened, and is refused when its time or the leadership is over;
//! - requests leave a line by their deadlines, and none passes one that is about to hold the key. So none starves.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;

use super::waiting::{Turn, Waiting};
use crate::{
    engine::{EngineError, View},
    probe::probe,
    raft::Refused,
    shard::{self, ShardView, Transacted},
    store::{Overdue, Send, Store, Ticket},
    types::{Instant, KeyRange, ShardId},
    wire::{DataReply, Holder, LongHold, Op, Refusal, Take, TxnAnswer, TxnId, TxnOp},
};

/// A hold that is known for so long is reported to the node, which looks after its transaction.
const DUE: Duration = Duration::from_millis(200);
/// It is reported again at this interval.
const AGAIN: Duration = Duration::from_millis(400);

/// The transaction that holds a key.
struct Held {
    holder: Holder,
    since: Instant,
    due: Instant,
    /// Whether its release is proposed.
    is_ending: bool,
}

/// The line in front of a key.
#[derive(Default)]
struct Line {
    held: Option<Held>,
    /// The request that has left the line to hold the key, until it has its result.
    passing: Option<Ticket>,
    writes: BTreeMap<(Instant, Ticket), Waiting>,
    reads: Vec<Waiting>,
}

impl Line {
    fn is_held_by(&self, id: Option<TxnId>) -> bool {
        self.held.as_ref().is_some_and(|held| Some(held.holder.id) == id)
    }

    fn has_requests(&self) -> bool {
        self.passing.is_some() || !self.writes.is_empty() || !self.reads.is_empty()
    }

    /// Whether the next command in the log will find the key free, and passes no other request.
    fn is_opening(&self) -> bool {
        let is_opening = self.held.as_ref().is_some_and(|held| held.is_ending) && !self.has_requests();
        probe!(is_opening, "a write follows the release of its key into the log");
        is_opening
    }

    fn into_requests(self) -> impl Iterator<Item = Waiting> {
        self.writes.into_values().chain(self.reads)
    }
}

/// The lines of one shard.
struct Lines {
    /// The term of the leader, and the version of the shard's range.
    of: (u64, u64),
    by_key: BTreeMap<Bytes, Line>,
}

/// The lines of all shards.
#[derive(Default)]
pub struct Holds {
    shards: BTreeMap<ShardId, Lines>,
    /// Lines that may move.
    moving: BTreeSet<(ShardId, Bytes)>,
    /// Holds to report, if the rows still have them.
    due: BTreeSet<(ShardId, Bytes)>,
}

impl Holds {
    /// The number of keys that are held or waited for.
    pub fn len(&self) -> usize {
        self.shards.values().map(|lines| lines.by_key.len()).sum()
    }

    pub fn has_work(&self) -> bool {
        !self.moving.is_empty() || !self.due.is_empty()
    }

    /// The first key of `range` that is known to be held. No transaction reads the value of its anchor.
    pub fn first_held(&self, shard: ShardId, range: &KeyRange) -> Option<&Bytes> {
        let is_read = |key: &Bytes, line: &Line| line.held.as_ref().is_some_and(|held| held.holder.anchor != *key);
        let lines =
            self.shards.get(&shard)?.by_key.range::<[u8], _>((Bound::Included(&range.start[..]), Bound::Unbounded));
        lines.take_while(|(key, _)| range.contains(key)).find(|(key, line)| is_read(key, line)).map(|(key, _)| key)
    }

    fn line(&mut self, shard: ShardId, key: &[u8]) -> Option<&mut Line> {
        self.shards.get_mut(&shard)?.by_key.get_mut(key)
    }

    /// The key is not held any more.
    fn release(&mut self, shard: ShardId, key: Bytes) {
        let Some(lines) = self.shards.get_mut(&shard) else { return };
        // The line keeps its own key: this one may be a slice of a whole entry.
        if let Some((key, line)) = lines.by_key.remove_entry(&key[..]).filter(|(_, line)| line.has_requests()) {
            lines.by_key.insert(key.clone(), Line { held: None, ..line });
            self.moving.insert((shard, key));
        }
    }
}

/// The way of a new write past the lines.
pub(super) enum Way {
    /// It is proposed.
    Free,
    /// It waits for this key.
    Wait(Bytes),
    /// It is answered with [`TxnAnswer::Conflict`].
    Conflict,
}

impl Way {
    /// The way of a request that has met a hold on `key`. A program waits once: its other keys may be held by then.
    fn at(key: &Bytes, request: &Waiting) -> Way {
        let waits = match &request.op {
            Op::Txn(op) => match &**op {
                TxnOp::Hold(take) => take.waits,
                // It holds later keys, so it could wait for a transaction that waits for it.
                TxnOp::Commit(..) => false,
                _ => request.turn == Turn::First,
            },
            _ => true,
        };
        if waits { Way::Wait(key.clone()) } else { Way::Conflict }
    }
}

impl Store {
    /// The term in which this store leads `shard`, and the version of its range. A frozen shard has no lines.
    fn led(&self, shard: ShardId) -> Option<(u64, u64)> {
        let group = self.replicas.group(shard).filter(|group| group.leads())?;
        Some((group.leadership().1, group.machine().filter(|own| !own.is_frozen())?.shard().epoch.version))
    }

    fn line_of(&mut self, shard: ShardId, key: Bytes) -> Option<&mut Line> {
        self.check_lines(shard);
        let of =
            self.led(shard).filter(|_| self.replicas.descriptor(shard).is_some_and(|own| own.range.contains(&key)))?;
        let lines = self.holds.shards.entry(shard).or_insert(Lines { of, by_key: BTreeMap::new() });
        Some(lines.by_key.entry(key).or_default())
    }

    /// The row of `key` has a hold of `holder`.
    pub(in crate::store) fn learn_hold(&mut self, shard: ShardId, key: Bytes, holder: &Holder) {
        let now = self.now;
        if let Some(line) = self.line_of(shard, key).filter(|line| !line.is_held_by(Some(holder.id))) {
            line.held = Some(Held { holder: holder.clone(), since: now, due: now + DUE, is_ending: false });
        }
    }

    /// The way of a write that is about to be proposed. A hold that waits is cut before its first key with a line.
    pub(super) fn way_of(&mut self, request: &mut Waiting) -> Way {
        let Some(lines) = self.holds.shards.get(&request.shard) else { return Way::Free };
        let is_closed = |key: &Bytes, id| {
            let is_its_turn = matches!(&request.turn, Turn::After(own) if own == key);
            lines.by_key.get(key).is_some_and(|line| !line.is_held_by(id) && !is_its_turn && !line.is_opening())
        };
        let closed = match &mut request.op {
            Op::Write(write) => Some(&write.key).filter(|key| is_closed(key, None)).cloned(),
            Op::Txn(op) => match &**op {
                op @ (TxnOp::Run(..) | TxnOp::Commit(..)) => op.keys().find(|key| is_closed(key, None)).cloned(),
                TxnOp::Hold(take) => match take.keys.iter().position(|(key, _)| is_closed(key, Some(take.holder.id))) {
                    Some(place) if take.waits && place > 0 => {
                        *op = Arc::new(TxnOp::Hold(Take { keys: take.keys[..place].to_vec(), ..take.clone() }));
                        None
                    }
                    place => place.map(|place| take.keys[place].0.clone()),
                },
                TxnOp::Settle(id, keys) => {
                    keys.iter().for_each(|(key, _)| self.leave_line(request.shard, key, *id));
                    None
                }
                TxnOp::SettleMany(keys) => {
                    keys.iter().for_each(|(key, (id, _))| self.leave_line(request.shard, key, *id));
                    None
                }
                _ => None,
            },
            _ => None,
        };
        closed.map_or(Way::Free, |key| Way::at(&key, request))
    }

    /// The transaction is about to release this key, and waits for it no more.
    fn leave_line(&mut self, shard: ShardId, key: &[u8], id: TxnId) {
        let Some(line) = self.holds.line(shard, key) else { return };
        line.held.iter_mut().for_each(|held| held.is_ending |= held.holder.id == id);
        let is_own = |op: &Op| matches!(op, Op::Txn(op) if matches!(&**op, TxnOp::Hold(take) if take.holder.id == id));
        let own: Vec<_> = line.writes.extract_if(.., |_, request| is_own(&request.op)).collect();
        own.into_iter().for_each(|(_, request)| self.refuse_set_aside(request, Refusal::Held));
    }

    /// A request has met a hold of `holder` on `key`. Gives the answer, unless it waits.
    pub(super) fn meet_hold(&mut self, request: Waiting, key: Bytes, holder: &Holder) -> Option<Send> {
        self.learn_hold(request.shard, key.clone(), holder);
        match Way::at(&key, &request) {
            Way::Wait(key) if request.op.is_read() => {
                self.wait_in_line(Waiting { turn: Turn::Past(holder.id), ..request }, key)
            }
            Way::Wait(key) => self.wait_in_line(request, key),
            _ => Some(Send::Reply { ticket: request.ticket, reply: TxnAnswer::Conflict.into() }),
        }
    }

    /// Gives the refusal if this store does not lead the key.
    pub(super) fn wait_in_line(&mut self, request: Waiting, key: Bytes) -> Option<Send> {
        let (ticket, shard) = (request.ticket, request.shard);
        if self.line_of(shard, key.clone()).is_none() {
            probe!(request.op.is_read(), "a follower refuses the read of a held key");
            return Some(Send::Reply {
                ticket,
                reply: DataReply::Refused(self.replicas.refusal_of(shard, Refused::NotLeader)),
            });
        }
        // A tick would refuse it too late, and its sender could not know that it did not happen.
        if !request.op.may_repeat() && request.until < self.next_refusals() {
            return Some(Send::Reply { ticket, reply: DataReply::Refused(Refusal::Held) });
        }
        probe!(request.op.is_read(), "a read waits for a held key");
        probe!(!request.op.is_read(), "a write waits for a held key");
        self.waiting.set_aside(&request);
        let line = self.holds.line(shard, &key).expect("made just now");
        match request.op.is_read() {
            true => line.reads.push(request),
            false => drop(line.writes.insert((request.until, ticket), request)),
        }
        if line.held.is_none() {
            self.holds.moving.insert((shard, key));
        }
        None
    }

    /// The proposal of `request` has a result. The line that it has left may move again.
    pub(super) fn has_passed(&mut self, request: &Waiting) {
        let Turn::After(key) = &request.turn else { return };
        if let Some(line) = self.holds.line(request.shard, key).filter(|line| line.passing == Some(request.ticket)) {
            line.passing = None;
            self.holds.moving.insert((request.shard, key.clone()));
        }
    }

    /// Learns from the result of a transaction's request, and gives the answer.
    pub(super) fn learn_transacted(&mut self, request: &Waiting, transacted: Transacted) -> DataReply {
        let (shard, Transacted { answer, released, dues }) = (request.shard, transacted);
        if let (Op::Txn(op), TxnAnswer::Seen(seen)) = (&request.op, &answer)
            && let TxnOp::Hold(take) = &**op
        {
            take.keys.iter().take(seen.len()).for_each(|(key, _)| self.learn_hold(shard, key.clone(), &take.holder));
        }
        if let (Op::Txn(op), TxnAnswer::Concluded(_, settlements)) = (&request.op, &answer)
            && let TxnOp::Commit(holder, ..) = &**op
            && settlements.iter().any(|(_, effect)| effect.is_some())
        {
            self.learn_hold(shard, holder.anchor.clone(), holder);
        }
        released.into_iter().for_each(|key| self.holds.release(shard, key));
        dues.into_iter().for_each(|(key, due)| self.learn_due(shard, key, due));
        answer.into()
    }

    /// Refuses the requests that wait for keys which this store leads no more.
    pub(in crate::store) fn check_lines(&mut self, shard: ShardId) {
        let Some(of) = self.holds.shards.get(&shard).map(|lines| lines.of) else { return };
        let led = self.led(shard);
        if led == Some(of) {
            return;
        }
        let mut lines = self.holds.shards.remove(&shard).expect("looked at just now");
        let led = led.filter(|(term, _)| *term == of.0).zip(self.replicas.descriptor(shard));
        let is_lost = |key: &Bytes| led.is_none_or(|(_, own)| !own.range.contains(key));
        let lost: Vec<_> = lines.by_key.extract_if(.., |key, _| is_lost(key)).collect();
        self.holds.shards.extend(led.map(|(of, _)| (shard, Lines { of, ..lines })));
        for request in lost.into_iter().flat_map(|(_, line)| line.into_requests()) {
            probe!("a split or an election refuses a request that waits for a held key");
            self.refuse_set_aside(request, self.replicas.refusal_of(shard, Refused::NotLeader));
        }
    }

    /// A request is refused if its sender gives up before this time.
    fn next_refusals(&self) -> Instant {
        self.now + 2 * self.config.group.tick
    }

    /// Refuses requests while their senders still wait, and finds the holds that are due.
    pub(in crate::store) fn tick_holds(&mut self) {
        self.holds.shards.keys().copied().collect::<Vec<_>>().into_iter().for_each(|shard| self.check_lines(shard));
        self.holds.shards.retain(|_, lines| !lines.by_key.is_empty());
        let (mut late, soon) = (Vec::new(), self.next_refusals());
        for (shard, lines) in &mut self.holds.shards {
            for (key, line) in &mut lines.by_key {
                late.extend(line.writes.extract_if(..(soon, Ticket(0)), |_, _| true).map(|(_, request)| request));
                late.extend(line.reads.extract_if(.., |request| request.until < soon));
                if let Some(held) = line.held.as_mut().filter(|held| held.due <= self.now) {
                    held.due = self.now + AGAIN;
                    self.holds.due.insert((*shard, key.clone()));
                }
            }
        }
        late.into_iter().for_each(|request| self.refuse_set_aside(request, Refusal::Held));
    }

    /// Reports the holds that are due, and moves the lines of released keys.
    pub(in crate::store) fn work_on_holds(&mut self, view: &View) -> Result<(), EngineError> {
        self.report_holds(view)?;
        while let Some((shard, key)) = self.holds.moving.pop_first() {
            self.check_lines(shard);
            let Some(line) = self.holds.line(shard, &key) else { continue };
            for read in std::mem::take(&mut line.reads) {
                self.take_up(read);
            }
            while let Some(line) =
                self.holds.line(shard, &key).filter(|line| line.held.is_none() && line.passing.is_none())
            {
                let Some((_, write)) = line.writes.pop_first() else {
                    self.holds.shards.get_mut(&shard).and_then(|lines| lines.by_key.remove(&key));
                    break;
                };
                let is_hold = matches!(&write.op, Op::Txn(op) if matches!(**op, TxnOp::Hold(_)));
                let (ticket, before) = (write.ticket, self.waiting.count_of(shard));
                self.take_up(Waiting { turn: Turn::After(key.clone()), ..write });
                let is_passing = is_hold && self.waiting.count_of(shard) > before;
                self.holds.line(shard, &key).into_iter().for_each(|line| line.passing = is_passing.then_some(ticket));
            }
        }
        Ok(())
    }

    fn report_holds(&mut self, view: &View) -> Result<(), EngineError> {
        let mut overdue = BTreeMap::<(ShardId, Holder), Overdue>::new();
        for (shard, key) in std::mem::take(&mut self.holds.due) {
            let Some(held) = self.holds.line(shard, &key).and_then(|line| line.held.as_ref()) else { continue };
            let (holder, age) = (held.holder.clone(), self.now.since(held.since));
            match shard::read_row(&ShardView::new(view, shard), &key) {
                Err(EngineError::Damaged(why)) => self.quarantine(shard, why),
                Err(error) => return Err(error),
                Ok(Ok(row)) if row.hold.as_ref().is_some_and(|hold| hold.holder == holder) => {
                    let hold = LongHold { id: holder.id, shard, age };
                    let new = Overdue { hold, holder: holder.clone(), keys: Vec::new() };
                    overdue.entry((shard, holder)).or_insert(new).keys.push(key);
                }
                Ok(_) => self.holds.release(shard, key),
            }
        }
        self.out.send_before_commit.extend(overdue.into_values().map(|overdue| Send::Overdue(Box::new(overdue))));
        Ok(())
    }
}

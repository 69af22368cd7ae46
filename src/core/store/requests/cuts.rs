//! A store's part in a cut: a short pause of writes, a view, and the pages of the shards that it has led meanwhile.
//!
//! Invariants:
//! - a shard is a piece only if its log has not changed between the view and the coordinator's `Resume`, and a
//!   majority confirms its leader afterwards. So a pause that ends early costs a retry, and no safety;
//! - writes are paused for a tenth of the time at most;
//! - few views are held, and none for long if no page is asked for.

use std::{collections::BTreeMap, time::Duration};

use super::{read::SCAN_BYTES_MAX, waiting::Waiting};
use crate::{
    engine::{EngineError, View},
    planted::{Bug, planted},
    probe::probe,
    shard::{self, ShardView},
    store::{Send, Store, Ticket, contained::contained, pinned_view::PinnedView},
    types::{Fact, Instant, KeyRange, ShardId},
    wire::{CutId, CutPage, CutReply, CutRow, CutStep},
};

/// A cut ends if it is not asked for during this time.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The same before its `Resume`.
const UNRESUMED_MAX: Duration = Duration::from_secs(1);
/// After a pause, writes go on for this many times its length.
const REST_TIMES: u32 = 9;

/// A pause of writes.
struct Pause {
    cut: CutId,
    /// The coordinator's request, until the view is taken.
    ticket: Option<Ticket>,
    /// Whether the view is taken without waiting for more entries.
    is_impatient: bool,
    since: Instant,
    until: Instant,
    writes: Vec<Waiting>,
}

/// A shard in a cut.
struct Piece {
    shard: ShardId,
    range: KeyRange,
    /// The term of its leader, and the last index of its log.
    log: (u64, u64),
    /// The time of the shard.
    time: u64,
}

/// A view with its pieces.
struct Cut {
    view: PinnedView,
    /// The shards that may become pieces, until `Resume`.
    candidates: Option<Vec<Piece>>,
    /// Shards whose leadership is being confirmed, by the token of that read.
    confirming: BTreeMap<u64, Piece>,
    /// By their first keys.
    pieces: BTreeMap<Vec<u8>, Piece>,
    /// The `Resume` that waits for the confirmations.
    ticket: Option<Ticket>,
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

/// The cuts of a store.
#[derive(Default)]
pub struct Cuts {
    pause: Option<Pause>,
    /// No pause begins earlier.
    not_before: Instant,
    held: BTreeMap<CutId, Cut>,
    /// Requests for rows, which the next turn reads.
    asked: Vec<(Ticket, CutId, CutStep)>,
}

impl Cuts {
    /// The number of views that are held, and of pauses.
    pub fn len(&self) -> usize {
        self.held.len() + usize::from(self.is_paused())
    }

    pub fn is_paused(&self) -> bool {
        self.pause.is_some()
    }
}

impl Store {
    fn reply_to_cut(&mut self, ticket: Ticket, reply: CutReply) {
        self.out.send_before_commit.push(Send::Cut { ticket, reply });
    }

    /// Keeps a write until the pause is over.
    pub(super) fn pause_write(&mut self, write: Waiting) {
        probe!("a write waits for a cut");
        self.waiting.set_aside(&write);
        self.cuts.pause.as_mut().expect("the caller has looked").writes.push(write);
    }

    pub(in crate::store) fn step_cut(&mut self, ticket: Ticket, id: CutId, step: CutStep) {
        let now = self.now;
        self.cuts.held.get_mut(&id).into_iter().for_each(|cut| cut.asked = now);
        let reply = match step {
            CutStep::Pause(length, is_admin) => self.begin_pause(ticket, id, length, is_admin),
            CutStep::Resume => self.resume(ticket, id),
            CutStep::Pieces => Some(self.cuts.held.get(&id).map_or(CutReply::Over, Cut::ranges)),
            CutStep::End => {
                self.end_pause(id);
                self.end_cut(id);
                Some(CutReply::Over)
            }
            _ if self.cuts.asked.len() >= self.config.requests_max => {
                Some(CutReply::Later("too many pages wait".into()))
            }
            CutStep::Page { .. } | CutStep::Effects(_) => return self.cuts.asked.push((ticket, id, step)),
        };
        reply.into_iter().for_each(|reply| self.reply_to_cut(ticket, reply));
    }

    fn begin_pause(&mut self, ticket: Ticket, cut: CutId, length: Duration, is_admin: bool) -> Option<CutReply> {
        if self.cuts.is_paused() || self.now < self.cuts.not_before || self.cuts.held.contains_key(&cut) {
            return Some(CutReply::Later(format!("{} has just paused for another cut", self.id)));
        }
        let most = self.config.snapshots_max.max(2) - usize::from(!is_admin);
        if self.cuts.held.len() >= most {
            return Some(CutReply::Later(format!("{} has {most} cuts already (limits.memory-max)", self.id)));
        }
        let (since, until) = (self.now, self.now + length);
        self.cuts.pause =
            Some(Pause { cut, ticket: Some(ticket), is_impatient: false, since, until, writes: Vec::new() });
        None
    }

    /// Half of the pause for this cut is over, or all of it.
    pub(in crate::store) fn time_cut(&mut self, cut: CutId, is_over: bool) {
        match self.cuts.pause.as_mut().filter(|pause| pause.cut == cut) {
            Some(pause) if !is_over => pause.is_impatient = true,
            Some(_) => {
                probe!("a store resumes its writes by itself");
                self.end_pause(cut);
            }
            None => {}
        }
    }

    fn end_pause(&mut self, cut: CutId) {
        let Some(Pause { ticket, since, writes, .. }) = self.cuts.pause.take_if(|pause| pause.cut == cut) else {
            return;
        };
        let lasted = self.now.since(since);
        self.out.facts.push(Fact::Resumed { since, lasted });
        self.cuts.not_before = self.now + lasted.min(UNRESUMED_MAX) * REST_TIMES;
        ticket
            .into_iter()
            .for_each(|ticket| self.reply_to_cut(ticket, CutReply::Later("the pause was too short".into())));
        writes.into_iter().for_each(|write| self.take_up(write));
    }

    fn end_cut(&mut self, id: CutId) {
        let ticket = self.cuts.held.remove(&id).and_then(|cut| cut.ticket);
        ticket.into_iter().for_each(|ticket| self.reply_to_cut(ticket, CutReply::Over));
    }

    fn resume(&mut self, ticket: Ticket, id: CutId) -> Option<CutReply> {
        let Some(candidates) = self.cuts.held.get_mut(&id).and_then(|cut| cut.candidates.take()) else {
            return Some(CutReply::Over);
        };
        let (mut confirming, mut pieces) = (BTreeMap::new(), BTreeMap::new());
        for piece in candidates {
            let (shard, token) = (piece.shard, self.tokens.issue());
            let is_same = self.replicas.group(shard).and_then(|group| group.applied_log()) == Some(piece.log);
            probe!(!is_same, "the log of a shard changes during the pause of a cut");
            let is_same = if planted(Bug::CutChangedLog) { true } else { is_same };
            if !is_same {
                continue;
            }
            if planted(Bug::CutUnconfirmed) {
                pieces.insert(piece.range.start.clone(), piece);
                continue;
            }
            let asked = self.with_group(shard, |group| {
                group.allow_direct_reads();
                group.read(token, false)
            });
            self.dirty.insert(shard);
            confirming.extend((asked == Some(Ok(()))).then_some((token, piece)));
        }
        self.end_pause(id);
        let cut = self.cuts.held.get_mut(&id).expect("looked at just now");
        (cut.confirming, cut.pieces) = (confirming, pieces);
        cut.ticket = Some(ticket).filter(|_| !cut.confirming.is_empty());
        cut.ticket.is_none().then(|| cut.ranges())
    }

    /// The result of a read that no request waits for. Gives the answer to a `Resume` if it was the last one of a cut.
    pub(super) fn confirm_piece(&mut self, token: u64, is_confirmed: bool) -> Option<Send> {
        let cut = self.cuts.held.values_mut().find(|cut| cut.confirming.contains_key(&token))?;
        let piece = cut.confirming.remove(&token).filter(|_| is_confirmed);
        cut.pieces.extend(piece.map(|piece| (piece.range.start.clone(), piece)));
        let ticket = cut.ticket.take_if(|_| cut.confirming.is_empty())?;
        Some(Send::Cut { ticket, reply: cut.ranges() })
    }

    /// Whether the view of a pause is to be taken now.
    fn is_view_due(&self) -> bool {
        let is_applied = || self.replicas.groups().all(|(_, group)| !group.leads() || group.applied_log().is_some());
        self.cuts.pause.as_ref().is_some_and(|pause| pause.ticket.is_some() && (pause.is_impatient || is_applied()))
    }

    pub(in crate::store) fn has_work_on_cuts(&self) -> bool {
        !self.cuts.asked.is_empty() || self.is_view_due()
    }

    /// Takes the view of a pause, and reads pages. `view` has all that the groups have applied.
    pub(in crate::store) fn work_on_cuts(&mut self, view: &View) -> Result<(), EngineError> {
        if self.is_view_due() {
            self.take_view(view);
        }
        while self.answered_bytes < self.config.answers_bytes_max && !self.cuts.asked.is_empty() {
            let (ticket, id, step) = self.cuts.asked.remove(0);
            let key = match &step {
                CutStep::Effects(holder) => &holder.anchor[..],
                CutStep::Page { range, .. } => &range.start,
                _ => unreachable!("only these wait for a turn"),
            };
            let Some((cut, piece)) = self.cuts.held.get(&id).and_then(|cut| Some((cut, cut.piece(key)?))) else {
                self.reply_to_cut(ticket, CutReply::Over);
                continue;
            };
            let pinned = cut.view.get();
            let pinned = if planted(Bug::CutFromNewest) { view } else { pinned };
            let rows = ShardView::new(pinned, piece.shard);
            let (shard, mut bytes) = (piece.shard, 0);
            let reply = match contained(|| read(&rows, piece.time, &step, &mut bytes)) {
                Ok(Err(EngineError::Damaged(why))) | Err(why) => {
                    self.end_cut(id);
                    self.quarantine(shard, why);
                    CutReply::Over
                }
                Ok(reply) => reply?,
            };
            self.answered_bytes += bytes as u64;
            self.reply_to_cut(ticket, reply);
        }
        Ok(())
    }

    fn take_view(&mut self, view: &View) {
        let led = self.replicas.groups().filter(|(shard, _)| self.replicas.active(*shard).is_some());
        let candidates = led.filter_map(|(shard, group)| {
            let (log, machine) = (group.applied_log()?, group.machine()?);
            let is_frozen = machine.is_frozen();
            let is_frozen = if planted(Bug::FrozenReads) { false } else { is_frozen };
            if is_frozen {
                return None;
            }
            let time = self.lifetimes.leader_time(shard, self.now).max(machine.time());
            Some(Piece { shard, range: machine.shard().range.clone(), log, time })
        });
        let cut = Cut {
            view: PinnedView::new(view),
            candidates: Some(candidates.collect()),
            confirming: BTreeMap::new(),
            pieces: BTreeMap::new(),
            ticket: None,
            asked: self.now,
        };
        let pause = self.cuts.pause.as_mut().expect("its view is due");
        let ticket = pause.ticket.take().expect("its view is due");
        self.cuts.held.insert(pause.cut, cut);
        self.reply_to_cut(ticket, CutReply::Paused);
    }

    /// Gives up views that were held for too long, and ends a pause whose timer was lost.
    pub(in crate::store) fn tick_cuts(&mut self) {
        let late = self.cuts.pause.as_ref().filter(|pause| pause.until <= self.now).map(|pause| pause.cut);
        late.into_iter().for_each(|cut| self.end_pause(cut));
        let (now, is_full) = (self.now, self.is_disk_full());
        let over = self.cuts.held.iter_mut().filter_map(|(id, cut)| {
            cut.view.tick();
            let patience = if cut.candidates.is_some() { UNRESUMED_MAX } else { SILENCE_MAX };
            // A view keeps disk space from being used again, but a large backup needs its time.
            (cut.view.is_expired() && is_full || now.since(cut.asked) > patience).then_some(*id)
        });
        over.collect::<Vec<_>>().into_iter().for_each(|id| self.end_cut(id));
    }

    /// The replica's rows cannot be trusted any more.
    pub(in crate::store) fn end_pieces(&mut self, shard: ShardId) {
        self.cuts.held.values_mut().for_each(|cut| cut.pieces.retain(|_, piece| piece.shard != shard));
    }

    /// The replica of `shard` is gone, and confirms nothing.
    pub(in crate::store) fn forget_confirmations(&mut self, shard: ShardId) {
        let confirming = self.cuts.held.values().flat_map(|cut| &cut.confirming);
        let tokens: Vec<u64> = confirming.filter(|(_, piece)| piece.shard == shard).map(|(token, _)| *token).collect();
        for token in tokens {
            let answer = self.confirm_piece(token, false);
            self.out.send_before_commit.extend(answer);
        }
    }
}

/// Reads a page or an anchor of a piece whose shard had this time, and counts its bytes.
fn read(shard: &ShardView, time: u64, step: &CutStep, bytes: &mut usize) -> Result<CutReply, EngineError> {
    let reply = match step {
        CutStep::Effects(holder) => shard::read_row(shard, &holder.anchor)?.map(|row| {
            let effects = row.hold.filter(|hold| hold.holder == *holder).and_then(|hold| hold.effects);
            let effects = effects.unwrap_or_default();
            *bytes = effects.iter().filter_map(|(_, effect)| Some(effect.as_ref()?.change.as_ref()?.bytes())).sum();
            CutReply::Effects(effects)
        }),
        CutStep::Page { range, rows_max, bytes_max } => {
            let mut rows = Vec::new();
            let scanned = shard::scan_rows(shard, range, SCAN_BYTES_MAX.min(*bytes_max as usize), |key, row| {
                let is_taken = rows.len() < *rows_max as usize;
                let writer = row.writer().map(|(holder, version)| (holder.clone(), version));
                let content = row.content.map(|content| content.found(time, true));
                if is_taken && (content.is_some() || writer.is_some()) {
                    *bytes += key.len() + content.as_ref().map_or(0, |found| found.value.len());
                    let content = content.map(|found| (found.value, found.millis_left));
                    rows.push(CutRow { key: key.clone(), content, writer });
                }
                is_taken
            })?;
            scanned.map(|(next, end)| CutReply::Page(CutPage { rows, next, end }))
        }
        _ => unreachable!("only these read rows"),
    };
    Ok(reply.unwrap_or(CutReply::Over))
}

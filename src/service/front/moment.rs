//! Reads rows as they were at one moment, without a pause of writes if it can.
//!
//! A response joins parts, each one page of one shard. When all are read, all are checked. If none has changed, each
//! had its rows from its read until its check, so all had them at the moment between the last read and the first check.
//! Otherwise the changed parts are read again, and *all* are checked again. A scan whose keys keep changing reads the
//! next cut that scans share.
//!
//! Invariants:
//! - a response equals the committed state at one moment during its request (check T);
//! - a response from a single part takes one request, and one whose keys are not written pauses no store (test
//!   `scans_of_keys_that_nobody_writes_pause_no_store`).

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::Front;
use crate::{
    env::Env,
    error::{Cause, Error},
    planted,
    probe::probe,
    router::{PageJoin, PageRequest, Part, Proof, Scanned, bytes_of},
    threshold::{Threshold, threshold},
    types::{KeyRange, Order},
    wire::{CutId, ScanDetail, Span},
};

/// Rounds of checks before a scan takes a cut.
const ROUNDS_MAX: Threshold<usize> = threshold!("scan-rounds", 3);
/// Locked keys that a scan waits for before it takes a cut. Each wait is as long as a commit or two.
const LOCK_WAITS_MAX: usize = 3;
/// No further round begins after the rounds have taken the deadline divided by this, as on slow disks.
const DEADLINE_PART: u32 = 10;
/// Checks of one scan that are under way at once.
const CHECKS_AT_ONCE: usize = 128;

/// Chooses among more keys than one response could hold.
pub(crate) trait Sieve: Sync {
    /// The rows and the bytes of one page.
    fn page_limits(&self) -> (u32, u32);

    fn keeps(&self, key: &Bytes) -> bool;

    /// The scan holds so many keys now, which have so many bytes. An error ends it.
    fn hold(&self, keys: usize, bytes: usize) -> Result<(), Error>;
}

/// The rows that a scan wants of its ranges.
#[derive(Clone, Copy)]
pub(super) struct Selection<'a> {
    pub detail: ScanDetail,
    pub order: Order,
    pub rows_max: usize,
    pub bytes_max: usize,
    sieve: Option<&'a dyn Sieve>,
}

impl<'a> Selection<'a> {
    pub fn new(detail: ScanDetail, order: Order, rows_max: usize, bytes_max: usize) -> Self {
        Selection { detail, order, rows_max, bytes_max, sieve: None }
    }

    pub fn of_keys(sieve: &'a dyn Sieve) -> Self {
        Selection { sieve: Some(sieve), ..Selection::new(ScanDetail::Keys, Order::Ascending, usize::MAX, usize::MAX) }
    }

    fn join(&self, ranges: &[KeyRange]) -> PageJoin {
        PageJoin::new(ranges.to_vec(), self.order, self.rows_max, self.bytes_max)
    }

    fn next_page(&self, join: &PageJoin) -> Option<PageRequest> {
        let (range, rows_left, bytes_left) = join.wanted()?;
        let (rows_max, bytes_max) = self.sieve.map_or((rows_left, bytes_left), Sieve::page_limits);
        Some(PageRequest { range, order: self.order, rows_max, bytes_max, detail: self.detail })
    }

    /// Adds a page to `join`, and gives the number of the rows that were kept.
    fn push(&self, join: &mut PageJoin, mut rows: Vec<(Bytes, Bytes)>, next: Option<&[u8]>) -> Result<usize, Error> {
        if let Some(sieve) = self.sieve {
            rows.retain(|(key, _)| sieve.keeps(key));
            let (keys, bytes) = join.size();
            sieve.hold(keys + rows.len(), bytes + bytes_of(&rows))?;
        }
        let count = rows.len();
        join.push(rows, next);
        Ok(count)
    }

    /// The way to do without a cut.
    fn remedy(&self) -> &'static str {
        if self.sieve.is_some() { "SCAN" } else { "a scan with consistent=false" }
    }
}

/// A part whose rows are in a response.
struct Joined {
    /// All keys that the part stands for, also the missing ones.
    range: KeyRange,
    rows: usize,
    revision: Option<u64>,
    is_one_moment: bool,
}

/// The keys and values of a part.
type PartRows = Vec<(Bytes, Bytes)>;

/// The state of a scan between its rounds.
#[derive(Default)]
struct Rounds {
    /// The parts that have passed their last check, by the start of their keys.
    unchanged: BTreeMap<Vec<u8>, (Joined, PartRows)>,
    lock_waits: usize,
}

impl Rounds {
    /// Takes the unchanged part with which `request` begins, if it fits. Otherwise `request` is narrowed to the keys
    /// before the next unchanged part.
    fn reuse(&mut self, request: &mut PageRequest) -> Option<Part> {
        let order = request.order;
        while let Some(first) = match order {
            Order::Ascending => self.unchanged.first_entry(),
            Order::Descending => self.unchanged.last_entry(),
        } {
            let (Joined { range, .. }, rows) = first.get();
            if !range.overlaps(&request.range) {
                // It lies in a later range of the scan.
                return None;
            }
            if order.beginning(range) != order.beginning(&request.range) {
                match order {
                    Order::Ascending => request.range.end.clone_from(&range.start),
                    Order::Descending => request.range.start.clone_from(&range.end),
                }
                return None;
            }
            // A store returns a single row however long it is.
            let has_room = rows.len() == 1 || bytes_of(rows) <= request.bytes_max as usize;
            let fits = has_room && rows.len() <= request.rows_max as usize;
            let (Joined { range, revision, is_one_moment, .. }, rows) = first.remove();
            if fits {
                request.range = range;
                return Some(Part { rows, next: None, revision, is_one_moment, ends_at_lock: false });
            }
        }
        None
    }
}

/// The keys of `range` that a page stands for if the next one is at `next`, and that position unless it is the end of
/// all keys.
fn covered(range: KeyRange, order: Order, next: Option<Bytes>) -> (KeyRange, Option<Bytes>) {
    let next = next.filter(|next| order.rest(range.clone(), next).is_some());
    match (order, next) {
        (Order::Ascending, Some(next)) => (KeyRange { end: next.to_vec(), ..range }, Some(next)),
        (Order::Descending, Some(next)) => (KeyRange { start: next.to_vec(), ..range }, Some(next)),
        (Order::Ascending, None) => (range.clone(), (!range.end.is_empty()).then(|| range.end.into())),
        (Order::Descending, None) => (range.clone(), Some(range.start.into())),
    }
}

impl<E: Env> Front<E> {
    /// The `selection` of ascending `ranges` at one moment during this call.
    pub(super) async fn read_one_moment(
        &self,
        mut ranges: Vec<KeyRange>,
        selection: Selection<'_>,
    ) -> Result<Scanned, Error> {
        ranges.retain(|range| range.contains(&range.start));
        match self.read_and_check(&ranges, selection).await? {
            Some(found) => Ok(found),
            None => Box::pin(self.read_shared_cut(&ranges, selection)).await,
        }
    }

    /// `None` if the keys keep changing.
    async fn read_and_check(&self, ranges: &[KeyRange], selection: Selection<'_>) -> Result<Option<Scanned>, Error> {
        let mut rounds = Rounds::default();
        let mut give_up_at = None;
        for round in 0..ROUNDS_MAX.get() {
            let Some((found, parts)) = self.fill(ranges, selection, &mut rounds, round == 0).await? else { break };
            planted!(JoinUnchecked, return Ok(Some(found)));
            if matches!(&parts[..], [] | [Joined { is_one_moment: true, .. }]) {
                return Ok(Some(found));
            }
            let give_up_at = *give_up_at.get_or_insert(self.env.now() + self.router.deadline() / DEADLINE_PART);
            let verdicts = self.check(&parts).await?;
            if !verdicts.contains(&false) {
                probe!(Reads, round > 0, "a scan finds one moment after it has read a changed part again");
                return Ok(Some(found));
            }
            if self.env.now() >= give_up_at {
                break;
            }
            rounds.unchanged.clear();
            let mut rows = found.rows.into_iter();
            for (part, is_unchanged) in parts.into_iter().zip(verdicts) {
                let own = rows.by_ref().take(part.rows).collect();
                if is_unchanged {
                    rounds.unchanged.insert(part.range.start.clone(), (part, own));
                }
            }
        }
        Ok(None)
    }

    /// Joins the unchanged parts with new ones until the response is full. `None` if too many keys are locked.
    async fn fill(
        &self,
        ranges: &[KeyRange],
        selection: Selection<'_>,
        rounds: &mut Rounds,
        is_first_round: bool,
    ) -> Result<Option<(Scanned, Vec<Joined>)>, Error> {
        let mut join = selection.join(ranges);
        let mut parts = Vec::new();
        while let Some(mut request) = selection.next_page(&join) {
            let part = match rounds.reuse(&mut request) {
                Some(part) => part,
                None => {
                    // The first part may be the only one.
                    let is_optional = is_first_round && parts.is_empty();
                    let proof = if is_optional { Proof::IfFree } else { Proof::Needed };
                    self.router.read_part(self.origin(), request.clone(), proof).await?
                }
            };
            let Part { rows, next, revision, is_one_moment, ends_at_lock } = part;
            rounds.lock_waits += usize::from(ends_at_lock);
            if rounds.lock_waits > LOCK_WAITS_MAX {
                return Ok(None);
            }
            let (range, next) = covered(request.range, selection.order, next);
            let rows = selection.push(&mut join, rows, next.as_deref())?;
            parts.push(Joined { range, rows, revision, is_one_moment });
        }
        Ok(Some((join.finish(), parts)))
    }

    /// Whether each part is unchanged.
    async fn check(&self, parts: &[Joined]) -> Result<Vec<bool>, Error> {
        let spans = parts.iter().map(|part| Some(Span { range: part.range.clone(), revision: part.revision? }));
        let checks = stream::iter(Vec::from_iter(spans)).map(|span| async move {
            match span {
                Some(span) => self.router.is_unchanged(span).await,
                None => Ok(false),
            }
        });
        checks.buffered(CHECKS_AT_ONCE).try_collect().await
    }

    async fn read_shared_cut(&self, ranges: &[KeyRange], selection: Selection<'_>) -> Result<Scanned, Error> {
        probe!(Reads, "a scan of busy keys reads a shared cut");
        let (Some(first), Some(last)) = (ranges.first(), ranges.last()) else { return Ok(Scanned::default()) };
        let needed = KeyRange { start: first.start.clone(), end: last.end.clone() };
        let deadline = self.env.now() + self.router.deadline();
        let failure = loop {
            let share = match self.cuts.share(&needed, deadline).await {
                Ok(share) => share,
                Err(failure) => break failure,
            };
            match self.read_cut(share.id, ranges, selection).await? {
                Ok(found) => return Ok(found),
                Err(failure) if failure.cause() == Cause::ValueLost => return Err(failure),
                Err(failure) if self.env.now() >= deadline => break failure,
                // A store has restarted, or the cut lacks the shard of a primary lock.
                Err(_) => probe!(Cuts, "a scan loses its shared cut, and waits for the next one"),
            }
        };
        let why = format!("the keys keep changing, so this scan needs a snapshot, but {failure}");
        let remedy = format!("{} needs none, and may show a part of a transaction", selection.remedy());
        Err(Error::new(Cause::Unavailable, format!("{why}; {remedy}")))
    }

    /// The inner error is that of the cut, and the outer one that of the sieve.
    async fn read_cut(
        &self,
        cut: CutId,
        ranges: &[KeyRange],
        selection: Selection<'_>,
    ) -> Result<Result<Scanned, Error>, Error> {
        let mut join = selection.join(ranges);
        while let Some(request) = selection.next_page(&join) {
            match self.page_in(cut, request).await {
                Ok((rows, next)) => selection.push(&mut join, rows, next.as_deref())?,
                Err(failure) => return Ok(Err(failure)),
            };
        }
        Ok(Ok(join.finish()))
    }
}

//! Takes consistent snapshots and reads their pages. The coordinating node holds no essential state: any node can query
//! the stores for their shard views, which are the snapshot's parts for the individual shards.
//!
//! Invariants:
//! - a snapshot uses only stores whose write pauses all began before the first of them ended (check T);
//! - a locked key shows its transaction's write if the primary lock is committed in the snapshot. So a snapshot never
//!   shows part of a transaction, and never waits for one (check T).

mod changes;
mod pause;
mod pieces;
mod shared;

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};

use crate::{
    buggify::buggify,
    config::Limits,
    env::{Backoff, Env},
    error::{Cause, Error},
    mutex::lock,
    planted,
    probe::probe,
    router::Router,
    types::{ClusterVersion, Instant, KeyRange, Order},
    wire::{Change, CutId, CutPage, CutReply, CutRow, CutStep, Effect, Request, Response, ScanDetail, Ttl},
};

pub(crate) use changes::CutRevisions;
use pause::{Pacing, Refused};
use pieces::{KnownCuts, Pieces};
use shared::Hosting;

/// Timeout for a store's response to a short snapshot step, such as listing its shard views.
const PATIENCE: Duration = Duration::from_secs(1);
/// Initial delay before retrying a consistent snapshot, doubled up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_millis(30);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// Takes and reads consistent snapshots for a node's clients. Cheap to clone.
#[derive(Clone)]
pub(crate) struct CutCoordinator<E: Env> {
    router: Router<E>,
    known: Arc<Mutex<KnownCuts>>,
    pacing: Arc<Mutex<Pacing>>,
    hosting: Arc<Mutex<Hosting>>,
    /// The length of a write pause in a fast cluster: this node's `limits.cut-pause-max`.
    pause_usual: Duration,
    /// The upper limit to which the write pause may grow in a slow cluster.
    pause_max: Duration,
}

impl<E: Env> CutCoordinator<E> {
    pub fn new(router: Router<E>, limits: &Limits) -> CutCoordinator<E> {
        CutCoordinator {
            router,
            known: Arc::default(),
            pacing: Arc::default(),
            hosting: Arc::default(),
            pause_usual: limits.cut_pause_max,
            pause_max: limits.longest_cut_pause(),
        }
    }

    async fn step_store(&self, address: &str, cut: CutId, step: CutStep, patience: Duration) -> Option<CutReply> {
        buggify!(E, Cuts, "cut-step-refused", return None);
        buggify!(E, Cuts, "cut-step-late");
        match self.router.call_while_responsive(address, Request::Cut(cut, step), patience).await {
            Ok(Response::Cut(reply)) => Some(reply),
            _ => None,
        }
    }

    async fn step_stores(
        &self,
        addresses: &[String],
        cut: CutId,
        step: CutStep,
        patience: Duration,
    ) -> Vec<Option<CutReply>> {
        join_all(addresses.iter().map(|address| self.step_store(address, cut, step.clone(), patience))).await
    }

    /// Sends `step` to the stores at `addresses` in the background, and ignores the responses.
    fn send_step(&self, addresses: Vec<String>, cut: CutId, step: CutStep) {
        let cuts = self.clone();
        let send = async move { drop(cuts.step_stores(&addresses, cut, step, PATIENCE).await) };
        self.router.env().spawn("step of a cut", send);
    }

    /// Sends `step` to the stores at `addresses`. Returns the shard views that they report, and whether all of them
    /// responded.
    async fn gather_pieces(&self, addresses: &[String], cut: CutId, step: CutStep) -> (Pieces, bool) {
        let replies =
            self.step_stores(addresses, cut, step, self.router.rpc().patience(PATIENCE + self.pause_usual)).await;
        let have_all_answered = replies.iter().all(Option::is_some);
        (Pieces::new(addresses, replies), have_all_answered)
    }

    /// Takes a consistent snapshot owned by `user` that covers at least the `needed` keys, retrying until the request
    /// deadline. An administrator's snapshot has priority.
    pub fn begin<'a>(
        &'a self,
        needed: &'a KeyRange,
        user: &'a str,
        is_admin: bool,
    ) -> BoxFuture<'a, Result<CutId, Error>> {
        Box::pin(async move {
            self.router.demand_registered()?;
            let deadline = self.router.env().now() + self.router.deadline();
            let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
            loop {
                let why = match self.try_cut(needed, user, is_admin, deadline).await {
                    Ok(cut) => return Ok(cut),
                    Err(why) => why,
                };
                probe!(Cuts, "a cut lacks a piece and begins again");
                self.back_off(&mut backoff, deadline, &why).await?;
            }
        })
    }

    /// Sleeps before the next snapshot attempt. Fails with `why`, the last attempt's error, if the next one could not
    /// finish before `deadline`.
    async fn back_off(&self, backoff: &mut Backoff, deadline: Instant, why: &str) -> Result<(), Error> {
        let wait = self.router.rng().jitter(backoff.next_delay());
        if self.router.env().now() + wait + self.shortest_pause() >= deadline {
            let why = format!("the consistent snapshot of all shards has timed out: {why}");
            return Err(Error::new(Cause::Unavailable, why));
        }
        self.router.env().sleep(wait).await;
        Ok(())
    }

    async fn try_cut(&self, needed: &KeyRange, user: &str, is_admin: bool, deadline: Instant) -> Result<CutId, String> {
        let cut = CutId::new(self.router.rng().id(), user);
        let taken = match self.take(cut, |length| CutStep::Pause(length, is_admin)).await {
            Ok(taken) => taken,
            Err(Refused::Later(why)) => return Err(why),
            Err(Refused::UseShared) => return self.copy_shared(needed, user, is_admin, deadline).await,
        };
        let is_complete = taken.pieces.cover(needed);
        self.adapt_pause(&taken, is_complete);
        if !is_complete {
            let why = taken.why_incomplete();
            self.send_step(taken.stores, cut, CutStep::End);
            return Err(why);
        }
        lock(&self.known).insert(cut, taken.pieces, self.router.env().now());
        Ok(cut)
    }

    /// Returns whether the consistent snapshot has expired or was released on every store that responds.
    pub async fn is_over(&self, cut: CutId) -> bool {
        let replies = self
            .step_stores(&self.router.store_addresses(), cut, CutStep::Pieces, self.router.rpc().patience(PATIENCE))
            .await;
        replies.iter().flatten().all(|reply| matches!(reply, CutReply::Over))
    }

    /// Releases a consistent snapshot, so that the stores free their views.
    pub fn end(&self, cut: CutId) {
        lock(&self.known).remove(cut);
        self.send_step(self.router.store_addresses(), cut, CutStep::End);
    }

    /// Returns the address of the store that holds `key` in the consistent snapshot. Also keeps the snapshot alive on
    /// all stores.
    async fn store_in_cut(&self, cut: CutId, key: &[u8]) -> Result<String, Error> {
        let known = lock(&self.known).touch(cut, key, self.router.env().now());
        if let Some((address, is_due)) = known {
            if is_due {
                self.send_step(self.router.store_addresses(), cut, CutStep::Pieces);
            }
            return Ok(address);
        }
        probe!(Cuts, "a node asks the stores for the pieces of a cut");
        let (pieces, have_all_answered) =
            self.gather_pieces(&self.router.store_addresses(), cut, CutStep::Pieces).await;
        let pieces = lock(&self.known).insert(cut, pieces, self.router.env().now());
        match pieces.find(key) {
            Some((_, address)) => Ok(address.clone()),
            None if have_all_answered => Err(over()),
            None => Err(Error::new(Cause::Unavailable, "a store that may have this part of the cut does not answer")),
        }
    }

    async fn ask_piece(&self, cut: CutId, key: &[u8], step: CutStep) -> Result<CutReply, Error> {
        let address = self.store_in_cut(cut, key).await?;
        match self.step_store(&address, cut, step, self.router.deadline()).await {
            None => Err(Error::new(Cause::Unavailable, "the store that has this part of the cut does not answer")),
            Some(CutReply::Later(why)) => Err(Error::new(Cause::Unavailable, why)),
            Some(CutReply::Lost(why)) => Err(Error::new(Cause::ValueLost, why)),
            Some(CutReply::Over) => Err(over()),
            Some(CutReply::StampedPage(page, stamp)) => Ok(CutReply::Page(CutPage { stamp: Some(stamp), ..page })),
            Some(reply) => Ok(reply),
        }
    }

    /// Reads the first page of `range` from one shard view, as stored and without resolving locks.
    async fn stored_page(
        &self,
        cut: CutId,
        detail: ScanDetail,
        range: KeyRange,
        order: Order,
        rows_max: u32,
        bytes_max: u32,
    ) -> Result<CutPage, Error> {
        let mut part = range.clone();
        loop {
            if order == Order::Descending {
                part.start = lock(&self.known).last_boundary(cut, &part);
            }
            let step = if !detail.has_values() && self.router.knows(ClusterVersion::SAFE_DEFAULTS) {
                CutStep::KeysPage { range: part.clone(), rows_max, bytes_max, is_reverse: order == Order::Descending }
            } else {
                CutStep::page(part.clone(), rows_max, bytes_max, order)
            };
            let CutReply::Page(mut page) = self.ask_piece(cut, &part.start, step).await? else {
                return Err(Error::unexpected_reply("a cut"));
            };
            if order == Order::Descending && *part.start < *page.end && part.reaches_beyond(&page.end) {
                // The range extends into a later shard that this node did not know. Continue there; the shard views are
                // cached by now, unless their stores did not respond.
                part.start = page.end.into();
                continue;
            }
            if range.start < part.start {
                probe!(Cuts, page.next.is_none(), "a reverse scan in a cut reaches the shard before");
                page.next.get_or_insert(part.start.into());
            }
            return Ok(page);
        }
    }

    /// Reads the first rows of `range` in `order` from one shard of a consistent snapshot. Locks are resolved, so each
    /// row has `content` and no `writer`.
    pub fn page(
        &self,
        cut: CutId,
        range: KeyRange,
        order: Order,
        rows_max: u32,
        bytes_max: u32,
    ) -> BoxFuture<'_, Result<CutPage, Error>> {
        self.page_with(cut, ScanDetail::Values, range, order, rows_max, bytes_max)
    }

    /// Reads a page like [`Self::page`]. Values may be empty unless `detail` requests them.
    pub fn page_with(
        &self,
        cut: CutId,
        detail: ScanDetail,
        range: KeyRange,
        order: Order,
        rows_max: u32,
        bytes_max: u32,
    ) -> BoxFuture<'_, Result<CutPage, Error>> {
        Box::pin(async move {
            self.router.demand_registered()?;
            let page = self.stored_page(cut, detail, range, order, rows_max, bytes_max).await?;
            self.resolve_locks(cut, page, order, bytes_max).await
        })
    }

    /// Resolves each locked row in `page` according to its transaction's primary lock, and drops the rows without a
    /// value.
    async fn resolve_locks(
        &self,
        cut: CutId,
        mut page: CutPage,
        order: Order,
        bytes_max: u32,
    ) -> Result<CutPage, Error> {
        let (mut committed, mut bytes) = (BTreeMap::new(), 0);
        for CutRow { key, mut content, writer } in std::mem::take(&mut page.rows) {
            planted!(CutIgnoresAnchor, let writer = None);
            if let Some((owner, version)) = writer {
                let effects: &BTreeMap<Bytes, Option<Effect>> = match committed.entry(owner.id) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(new) => {
                        match self.ask_piece(cut, &owner.primary, CutStep::Effects(owner.clone())).await? {
                            CutReply::Effects(effects) => new.insert(effects.into_iter().collect()),
                            _ => return Err(Error::unexpected_reply("a cut")),
                        }
                    }
                };
                let effect = effects.get(&key).and_then(Option::as_ref).filter(|effect| effect.version == version);
                if let Some(change) = effect.and_then(|effect| effect.change.as_ref()) {
                    probe!(Cuts, "a cut has a write that only its anchor knows");
                    content = changed(content, change);
                }
            }
            // Enforce the byte limit again, because the committed values may be larger than those that the store
            // counted.
            let length = key.len() + content.as_ref().map_or(0, |(value, _)| value.len());
            if bytes > 0 && bytes + length > bytes_max as usize {
                page.next = Some(order.position_of(key));
                break;
            }
            bytes += length;
            page.rows.extend(content.is_some().then_some(CutRow { key, content, writer: None }));
        }
        Ok(page)
    }
}

/// Applies `change` to an `old` value and its remaining TTL. Returns `None` if the key does not exist afterwards.
fn changed(old: Option<(Bytes, Option<u64>)>, change: &Change) -> Option<(Bytes, Option<u64>)> {
    let left = |ttl: &Ttl| ttl.expiry(old.as_ref().and_then(|(_, left)| *left), 0);
    match change {
        Change::Put(value, ttl) => Some((value.clone(), left(ttl))),
        Change::Keep(ttl) => old.as_ref().map(|(value, _)| (value.clone(), left(ttl))),
        Change::Remove => None,
    }
}

fn over() -> Error {
    Error::invalid("this cut is over, or never had these keys; begin again with a new one")
}

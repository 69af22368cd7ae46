//! Makes cuts, and reads their pages. A node keeps nothing that a cut needs: the stores name their pieces to any node.
//!
//! Invariants:
//! - only stores count whose pauses have all begun before the first of them ends;
//! - a held key has its transaction's write if the anchor is committed in the cut. So a cut splits no transaction, and
//!   waits for none.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;

use super::{Router, lock};
use crate::{
    client::Failure,
    env::{Backoff, Channel, Env},
    planted::{Bug, planted},
    probe::probe,
    types::{ClusterVersion, Instant, KeyRange},
    wire::{Change, CutId, CutPage, CutReply, CutRow, CutStep, Effect, Lifetime, Request, Response},
};

/// The time for a store to name its pieces.
const PATIENCE: Duration = Duration::from_secs(1);
/// The pause before a second try. It doubles up to a second.
const RETRY_MIN: Duration = Duration::from_millis(30);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// While pages are read, all stores of the cut hear of it at this interval, so that they keep their views.
const REMIND_EVERY: Duration = Duration::from_secs(2);
/// Cuts whose pieces a node remembers.
const KNOWN_MAX: usize = 16;

/// The pieces of a cut by their first keys: the keys of each, and the address of its store.
#[derive(Default)]
struct Pieces(BTreeMap<Vec<u8>, (KeyRange, String)>);

impl Pieces {
    fn find(&self, key: &[u8]) -> Option<&(KeyRange, String)> {
        self.0.range(..=key.to_vec()).next_back().map(|(_, piece)| piece).filter(|(range, _)| range.contains(key))
    }

    fn cover(&self, needed: &KeyRange) -> bool {
        let mut next = &needed.start;
        while let Some((KeyRange { end, .. }, _)) = self.find(next) {
            if end.is_empty() || !needed.end.is_empty() && *end >= needed.end {
                return true;
            }
            next = end;
        }
        false
    }
}

/// The cuts that this node has read lately, each with the time at which its stores heard of it.
#[derive(Default)]
pub(super) struct KnownCuts(BTreeMap<CutId, (Arc<Pieces>, Instant)>);

impl<E: Env> Router<E> {
    /// The addresses of all stores that are in use.
    pub(super) fn store_addresses(&self) -> Vec<String> {
        let address_book = lock(&self.address_book);
        let stores = address_book.stores.values().filter(|store| !store.state.is_gone());
        let mut addresses: Vec<_> = stores.map(|store| store.client_address.clone()).collect();
        addresses.sort();
        addresses.dedup();
        addresses
    }

    async fn step_store(&self, address: &str, cut: CutId, step: CutStep, patience: Duration) -> Option<CutReply> {
        match self.rpc.call(Channel::Client, address, Request::Cut(cut, step), patience).await {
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

    /// Sends a step whose answers are not needed.
    fn send_step(&self, addresses: Vec<String>, cut: CutId, step: CutStep) {
        let router = self.clone();
        self.env.spawn("step of a cut", async move { drop(router.step_stores(&addresses, cut, step, PATIENCE).await) });
    }

    /// The pieces that these stores name, and whether all have answered.
    async fn gather_pieces(&self, addresses: &[String], cut: CutId, step: CutStep) -> (Pieces, bool) {
        let replies = self.step_stores(addresses, cut, step, PATIENCE + self.cut_pause_max).await;
        let (mut pieces, have_all_answered) = (Pieces::default(), replies.iter().all(Option::is_some));
        for (address, reply) in addresses.iter().zip(replies) {
            if let Some(CutReply::Pieces(ranges)) = reply {
                pieces.0.extend(ranges.into_iter().map(|range| (range.start.clone(), (range, address.clone()))));
            }
        }
        (pieces, have_all_answered)
    }

    fn remember_cut(&self, cut: CutId, pieces: Pieces) -> Arc<Pieces> {
        let (pieces, known) = (Arc::new(pieces), &mut lock(&self.cuts).0);
        let oldest = known.iter().min_by_key(|(_, (_, reminded))| *reminded).map(|(id, _)| *id);
        oldest.filter(|_| known.len() >= KNOWN_MAX).and_then(|oldest| known.remove(&oldest));
        known.insert(cut, (pieces.clone(), self.env.now()));
        pieces
    }

    /// Makes a cut that has these keys at least. Other users cannot use up the place of an administrator.
    pub(crate) async fn begin_cut(&self, needed: &KeyRange, is_admin: bool) -> Result<CutId, Failure> {
        self.demand_version(ClusterVersion::TRANSACTIONS)?;
        let deadline = self.env.now() + self.deadline;
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        loop {
            let why = match self.try_cut(needed, is_admin).await {
                Ok(cut) => return Ok(cut),
                Err(why) => why,
            };
            probe!("a cut lacks a piece and begins again");
            let wait = lock(&self.rng).jitter(backoff.next_delay());
            if self.env.now() + wait + self.cut_pause_max >= deadline {
                return Err(Failure::NotNow(format!("no moment of all shards was found in time: {why}")));
            }
            self.env.sleep(wait).await;
        }
    }

    async fn try_cut(&self, needed: &KeyRange, is_admin: bool) -> Result<CutId, String> {
        let (cut, all) = (CutId(lock(&self.rng).id()), self.store_addresses());
        let replies = self
            .step_stores(&all, cut, CutStep::Pause(self.cut_pause_max, is_admin), self.cut_pause_max * 7 / 10)
            .await;
        if let Some(CutReply::Later(why)) = replies.iter().flatten().find(|reply| matches!(reply, CutReply::Later(_))) {
            self.send_step(all, cut, CutStep::End);
            return Err(why.clone());
        }
        let (mut paused, mut late) = (Vec::new(), Vec::new());
        for (address, reply) in all.into_iter().zip(replies) {
            let counts = reply == Some(CutReply::Paused);
            let counts = if planted(Bug::CountLatePause) { true } else { counts };
            if counts { &mut paused } else { &mut late }.push(address);
        }
        probe!(!late.is_empty(), "a store answers the pause of a cut too late");
        self.send_step(late, cut, CutStep::End);
        let (pieces, _) = self.gather_pieces(&paused, cut, CutStep::Resume).await;
        if !pieces.cover(needed) {
            self.send_step(paused, cut, CutStep::End);
            return Err("a shard has no leader, or it or its store needs more than limits.cut-pause-max".into());
        }
        self.remember_cut(cut, pieces);
        Ok(cut)
    }

    /// Lets the stores give up their views.
    pub(crate) async fn end_cut(&self, cut: CutId) {
        lock(&self.cuts).0.remove(&cut);
        if self.knows(ClusterVersion::TRANSACTIONS) {
            self.send_step(self.store_addresses(), cut, CutStep::End);
        }
    }

    /// The address of the store that has `key` in the cut.
    async fn store_in_cut(&self, cut: CutId, key: &[u8]) -> Result<String, Failure> {
        let now = self.env.now();
        let known = lock(&self.cuts).0.get_mut(&cut).and_then(|(pieces, reminded)| {
            let is_due = now.since(*reminded) >= REMIND_EVERY;
            *reminded = if is_due { now } else { *reminded };
            Some((pieces.find(key)?.1.clone(), is_due))
        });
        if let Some((address, is_due)) = known {
            is_due.then(|| self.send_step(self.store_addresses(), cut, CutStep::Pieces));
            return Ok(address);
        }
        probe!("a node asks the stores for the pieces of a cut");
        let (pieces, have_all_answered) = self.gather_pieces(&self.store_addresses(), cut, CutStep::Pieces).await;
        match self.remember_cut(cut, pieces).find(key) {
            Some((_, address)) => Ok(address.clone()),
            None if have_all_answered => Err(over()),
            None => Err(Failure::NotNow("a store that may have this part of the cut does not answer".into())),
        }
    }

    async fn ask_piece(&self, cut: CutId, key: &[u8], step: CutStep) -> Result<CutReply, Failure> {
        let address = self.store_in_cut(cut, key).await?;
        match self.step_store(&address, cut, step, self.deadline).await {
            None => Err(Failure::NotNow("the store that has this part of the cut does not answer".into())),
            Some(CutReply::Later(why)) => Err(Failure::NotNow(why)),
            Some(CutReply::Over) => Err(over()),
            Some(reply) => Ok(reply),
        }
    }

    /// Rows from `range.start` on, as far as one shard had them in the cut. Each row has a content, and no writer.
    pub(crate) async fn cut_page(
        &self,
        cut: CutId,
        range: KeyRange,
        rows_max: u32,
        bytes_max: u32,
    ) -> Result<CutPage, Failure> {
        self.demand_version(ClusterVersion::TRANSACTIONS)?;
        let start = range.start.clone();
        let CutReply::Page(mut page) =
            self.ask_piece(cut, &start, CutStep::Page { range, rows_max, bytes_max }).await?
        else {
            return Err(unexpected());
        };
        let (mut committed, mut bytes) = (BTreeMap::new(), 0);
        for CutRow { key, mut content, writer } in std::mem::take(&mut page.rows) {
            let writer = if planted(Bug::CutIgnoresAnchor) { None } else { writer };
            if let Some((holder, version)) = writer {
                let effects: &BTreeMap<Bytes, Option<Effect>> = match committed.entry(holder.id) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(new) => {
                        match self.ask_piece(cut, &holder.anchor, CutStep::Effects(holder.clone())).await? {
                            CutReply::Effects(effects) => new.insert(effects.into_iter().collect()),
                            _ => return Err(unexpected()),
                        }
                    }
                };
                let effect = effects.get(&key).and_then(Option::as_ref).filter(|effect| effect.version == version);
                if let Some(change) = effect.and_then(|effect| effect.change.as_ref()) {
                    probe!("a cut has a write that only its anchor knows");
                    content = changed(content, change);
                }
            }
            // The writes may be longer than the rows that the store has counted.
            let length = key.len() + content.as_ref().map_or(0, |(value, _)| value.len());
            if bytes > 0 && bytes + length > bytes_max as usize {
                page.next = Some(key);
                break;
            }
            bytes += length;
            page.rows.extend(content.is_some().then_some(CutRow { key, content, writer: None }));
        }
        Ok(page)
    }
}

/// A value with the rest of its lifetime, after `change`.
fn changed(old: Option<(Bytes, Option<u64>)>, change: &Change) -> Option<(Bytes, Option<u64>)> {
    let left = |lifetime: &Lifetime| lifetime.expiry(old.as_ref().and_then(|(_, left)| *left), 0);
    match change {
        Change::Put(value, lifetime) => Some((value.clone(), left(lifetime))),
        Change::Keep(lifetime) => old.as_ref().map(|(value, _)| (value.clone(), left(lifetime))),
        Change::Remove => None,
    }
}

fn over() -> Failure {
    Failure::Invalid("this cut is over, or never had these keys; begin again with a new one".into())
}

fn unexpected() -> Failure {
    Failure::NotNow("a cut got a reply of an unexpected type".into())
}

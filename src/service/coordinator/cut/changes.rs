//! Queries the stores for the changes between two consistent snapshots, for a continuous backup.

use bytes::Bytes;

use super::{CutCoordinator, PATIENCE, over};
use crate::{
    env::Env,
    error::{Cause, Error},
    probe::probe,
    types::{Incarnation, KeyRange, Order, StoreId},
    wire::{ChangedKeys, CutId, CutPage, CutReply, CutStep, PieceRevision, PieceTime},
};

/// The revisions and locked keys of all shards in a consistent snapshot.
pub(crate) struct CutRevisions {
    /// The stores that hold the snapshot.
    pub stores: Vec<(StoreId, Incarnation)>,
    /// The revision and all locked keys of each shard, in key order. The shards cover the whole key space.
    pub pieces: Vec<PieceRevision>,
    /// The times of the shards that have a timestamp.
    pub times: Vec<PieceTime>,
}

impl<E: Env> CutCoordinator<E> {
    /// Returns the revisions and locked keys of all shards in a consistent snapshot. Every queried store starts to
    /// retain the keys of its later changes, even if it holds no part of this snapshot.
    pub async fn revisions(&self, cut: CutId) -> Result<CutRevisions, Error> {
        self.router.demand_registered()?;
        let patience = self.router.rpc().patience(PATIENCE);
        let replies = self.step_stores(&self.router.store_addresses(), cut, CutStep::Revisions, patience).await;
        let have_all_answered = replies.iter().all(|reply| !matches!(reply, None | Some(CutReply::Later(_))));
        let mut all = CutRevisions { stores: Vec::new(), pieces: Vec::new(), times: Vec::new() };
        for reply in replies {
            let (store, incarnation, pieces, times) = match reply {
                Some(CutReply::Revisions(store, incarnation, pieces)) => (store, incarnation, pieces, Vec::new()),
                Some(CutReply::StampedRevisions(store, incarnation, pieces, times)) => {
                    (store, incarnation, pieces, times)
                }
                _ => continue,
            };
            all.stores.push((store, incarnation));
            all.pieces.extend(pieces);
            all.times.extend(times);
        }
        all.pieces.sort_by(|one, other| one.range.start.cmp(&other.range.start));
        // Remove duplicates, because two addresses may lead to the same store.
        all.pieces.dedup();
        if !KeyRange::all().without(all.pieces.iter().map(|piece| piece.range.clone()).collect()).is_empty() {
            let silent = Error::new(Cause::Unavailable, "a store that has a part of the cut does not answer");
            return Err(if have_all_answered { over() } else { silent });
        }
        for piece in &mut all.pieces {
            while let Some(from) = piece.more_locks_from.take() {
                let step = CutStep::LockedKeys(KeyRange { start: from.to_vec(), end: piece.range.end.clone() });
                let CutReply::Page(page) = self.ask_piece(cut, &from, step).await? else {
                    return Err(Error::unexpected_reply("a cut"));
                };
                probe!(Backups, !page.rows.is_empty(), "a continuous backup finds a lock in the view of its cut");
                piece.locked.extend(page.rows.into_iter().map(|row| row.key));
                piece.more_locks_from = page.next.filter(|next| piece.range.contains(next));
            }
        }
        Ok(all)
    }

    /// Returns the first keys in `range` that changed between the revision `after` and a consistent snapshot. `range`
    /// must lie within one shard view.
    pub async fn changed_keys(&self, cut: CutId, range: KeyRange, after: u64) -> Result<ChangedKeys, Error> {
        self.router.demand_registered()?;
        match self.ask_piece(cut, &range.start.clone(), CutStep::ChangedKeys { range, after }).await? {
            CutReply::ChangedKeys(changed) => Ok(changed),
            _ => Err(Error::unexpected_reply("a cut")),
        }
    }

    /// Reads the rows of `keys` from one shard of a consistent snapshot, like [`Self::page`]. `keys` must be ascending
    /// and not empty.
    pub async fn rows(&self, cut: CutId, keys: Vec<Bytes>, bytes_max: u32) -> Result<CutPage, Error> {
        self.router.demand_registered()?;
        match self.ask_piece(cut, &keys[0].clone(), CutStep::Rows { keys, bytes_max }).await? {
            CutReply::Page(page) => self.resolve_locks(cut, page, Order::Ascending, bytes_max).await,
            _ => Err(Error::unexpected_reply("a cut")),
        }
    }
}

//! Pass current rows and attachments so that no late transaction can overwrite a newer row.
//!
//! Each transaction demands the applier's *token* in a fence row. The first shard of a transaction commits it, and the
//! keys in other shards are locked for three round trips. So each shard gets transactions of its own, which lock only a
//! fence row, and each *lane* has such a row, so that many shards are written at once.
//!
//! Invariants:
//! - an applier writes a new token into all fence rows before its first transaction, and after each one whose outcome is
//!   unknown (test `a_late_write_of_an_applier_changes_no_row`);
//! - that write demands its name in the applier row, so a predecessor gets no token again
//!   (test `a_replaced_applier_gets_no_new_token`).

use std::{collections::BTreeMap, mem, sync::Mutex};

use bytes::Bytes;
use futures_util::future::join_all;
use matrixkv_base::{
    probe::probe,
    threshold::{Threshold, threshold},
    wire::{Edit, Test},
};

use crate::{
    format::{Cause, Error, rows::number_value},
    host::Space,
    mvcc::Mirror,
};

/// Rows of one transaction, which may have 1,024 keys.
pub(super) const KEYS: Threshold<usize> = threshold!("etcd-apply-keys", 1000);
/// The memory of a row in [`Pass`] beside its key and its value.
const ROW_OVERHEAD: usize = 128;

/// The rows of one pass over the log, each with its last change.
#[derive(Default)]
pub(super) struct Pass {
    /// With the bytes of the value that the row had, which a shard reads to lock it.
    rows: BTreeMap<Bytes, (Edit, usize)>,
    bytes: usize,
}

impl Pass {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn insert(&mut self, key: Bytes, edit: Edit, old_bytes: usize) {
        self.bytes += edit.bytes();
        if let Some((last, _)) = self.rows.get_mut(&key) {
            self.bytes -= mem::replace(last, edit).bytes();
        } else {
            self.bytes += key.len() + ROW_OVERHEAD;
            self.rows.insert(key, (edit, old_bytes));
        }
    }
}

pub(super) struct Fence<'a> {
    mirror: &'a Mirror,
    /// Of the sequencer.
    name: u64,
    /// `None` if a transaction with the last one may still happen.
    token: Option<u64>,
}

impl<'a> Fence<'a> {
    pub fn new(mirror: &'a Mirror, name: u64) -> Fence<'a> {
        Fence { mirror, name, token: None }
    }

    /// After an error, some of the rows may be written.
    pub async fn write(&mut self, writes: Pass, space: Space) -> Result<(), Error> {
        if writes.rows.is_empty() {
            return Ok(());
        }
        let token = self.token().await?;
        let fences = self.mirror.rows.lanes();
        let shards = self.by_shard(writes);
        probe!(Etcd, shards.len() > 1, "an etcd applier writes several shards at once");
        let shards = Mutex::new(shards);
        let next_shard = || shards.lock().expect("no holder panics").pop();
        let this = &*self;
        let lane = async |fence: Bytes| {
            while let Some(transactions) = next_shard() {
                for rows in transactions {
                    this.transact(rows, &fence, token, space).await?;
                }
            }
            Ok(())
        };
        // All lanes end first, so that each transaction which may still happen is known.
        let failures =
            Vec::from_iter(join_all(fences.map(lane)).await.into_iter().filter_map(Result::<(), Error>::err));
        if failures.iter().any(|why| why.may_have_happened() || why.is(Cause::Deposed)) {
            self.token = None;
        }
        failures.into_iter().next().map_or(Ok(()), Err)
    }

    async fn token(&mut self) -> Result<u64, Error> {
        if let Some(token) = self.token {
            return Ok(token);
        }
        let token = self.mirror.host().random();
        let rows = &self.mirror.rows;
        let writes = rows.lanes().chain([rows.step()]).map(|fence| (fence, Edit::Put(number_value(token))));
        // If this write comes late, its token was never used. The present one then fails, and is replaced.
        let ran = self.mirror.storage().transact(self.mirror.fenced(self.name, writes), Space::Reserve).await?;
        if ran.is_then { Ok(*self.token.insert(token)) } else { Err(Cause::Deposed.into()) }
    }

    /// The transactions of each shard.
    fn by_shard(&self, writes: Pass) -> Vec<Vec<Vec<(Bytes, Edit)>>> {
        let (rows, old_bytes): (Vec<_>, Vec<_>) =
            writes.rows.into_iter().map(|(key, (edit, old))| ((key, edit), old)).unzip();
        let places = self.mirror.storage().by_shard(&rows);
        let mut rows = rows.into_iter().zip(old_bytes);
        places.into_iter().map(|places| self.transactions(rows.by_ref().take(places.len()))).collect()
    }

    fn transactions(&self, rows: impl IntoIterator<Item = ((Bytes, Edit), usize)>) -> Vec<Vec<(Bytes, Edit)>> {
        let mut all: Vec<Vec<_>> = Vec::new();
        let mut bytes = 0;
        for ((key, edit), old_bytes) in rows {
            if all.last().is_none_or(|last| last.len() >= KEYS.get() || bytes >= self.mirror.limits().part_bytes) {
                all.push(Vec::new());
                bytes = 0;
            }
            bytes += key.len() + edit.bytes().max(old_bytes);
            all.last_mut().expect("there is one now").push((key, edit));
        }
        all
    }

    async fn transact(&self, rows: Vec<(Bytes, Edit)>, fence: &Bytes, token: u64, space: Space) -> Result<(), Error> {
        let mut program = self.mirror.fenced(self.name, rows);
        // The token replaces the condition on the applier row, for whose lock all lanes would wait.
        program.conditions = vec![(fence.clone(), Test::Value(number_value(token)))];
        probe!(Etcd, "an etcd applier sends a transaction");
        let ran = self.mirror.storage().transact(program, space).await?;
        if ran.is_then { Ok(()) } else { Err(Cause::Deposed.into()) }
    }
}

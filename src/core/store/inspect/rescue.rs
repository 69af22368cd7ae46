//! Reads the users' rows of a stopped store.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use super::{
    Inspection, Owner,
    gaps::{Found, read_around_damage},
    owners,
};
use crate::{
    engine::{EngineError, Table, View, shard_of},
    migrate::format6,
    raft::{self, GroupRow},
    shard::{Command, Content, KvMachine, Row},
    wire::{Change, Edit, Settlements, Step, TxnOp, Write, decode},
};

/// The TTL of a rescued row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RescuedTtl {
    /// The milliseconds that were left at the last time that its replica has applied.
    pub millis: u64,
    /// The Unix time in milliseconds from which they count. Each replica has its own, since one may lag far behind.
    pub stamp: Option<u64>,
}

/// A row of a stopped store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rescued {
    /// A row of a replica.
    Row(Vec<u8>, Bytes, Option<RescuedTtl>),
    /// A row that a snapshot was replacing, or whose replica was destroyed or cannot be read. The key may have been
    /// changed or deleted since.
    Doubtful(Vec<u8>, Bytes),
    /// A write that stands only in the raft log or in a primary lock; `None` deletes the key. It may have been
    /// acknowledged or not, and may have had a condition.
    Logged(Bytes, Option<Bytes>),
    /// A key whose value is damaged.
    Damaged(Bytes),
    /// The rows between these two keys cannot be read, since a page is damaged. An empty key is no limit.
    Gap(Vec<u8>, Vec<u8>),
}

/// Gives `take` all rows of `view` in the order of their keys, then the writes in primary locks and raft logs that
/// may not be applied.
pub fn rescue(view: &View, take: impl FnMut(Rescued)) -> Result<(), EngineError> {
    rescue_with(|| Ok(view.clone()), take)
}

/// As [`rescue`], and goes on behind a damaged page. redb reads nothing after one, so `open` opens the file anew.
pub fn rescue_with(
    mut open: impl FnMut() -> Result<View, EngineError>,
    mut take: impl FnMut(Rescued),
) -> Result<(), EngineError> {
    let view = &open()?;
    let owners = owners(view, &mut Inspection::default())?;
    let mut committed = Vec::new();
    let mut deleting = Vec::new();
    // The time and the stamp of each replica.
    let mut times = BTreeMap::new();
    for row in view.scan(Table::Group, &[], &[])? {
        let machine = decode::<GroupRow>(&row?.1).and_then(|group| KvMachine::decode(&group.machine));
        let Ok(machine) = machine else { continue };
        times.insert(machine.shard().id, (machine.time(), machine.stamp(machine.time())));
        if machine.has_deleted_ranges() {
            deleting.push(machine);
        }
    }
    let mut left = owners.iter().peekable();
    let view = &read_around_damage(view.clone(), &mut open, |found| {
        let (key, row) = match found {
            Found::Row(key, row) => match Row::decode(&row) {
                Ok(row) => (key, row),
                Err(_) => return take(Rescued::Damaged(key.into())),
            },
            Found::Damaged(key) => return take(Rescued::Damaged(key)),
            Found::Gap(start, end) => return take(Rescued::Gap(start, end)),
        };
        if deleting.iter().any(|machine| machine.is_deleted(&key, &row)) {
            return;
        }
        let Row { content, lock, .. } = row;
        committed.extend(lock.and_then(|lock| lock.effects).into_iter().flat_map(writes_of));
        let Some(Content { value, expiry, .. }) = content else { return };
        while left.next_if(|(range, _)| !range.end.is_empty() && range.end <= key).is_some() {}
        match left.peek().filter(|(range, _)| range.contains(&key)) {
            Some((_, Owner::Replica(shard, _))) => {
                let (time, stamp) = times[shard];
                let ttl = expiry.map(|expiry| RescuedTtl { millis: expiry.saturating_sub(time).max(1), stamp });
                take(Rescued::Row(key, value, ttl))
            }
            Some((_, Owner::Garbage | Owner::Remnant | Owner::Installing)) | None => {
                take(Rescued::Doubtful(key, value))
            }
        }
    })?;
    committed.into_iter().for_each(&mut take);
    for row in view.scan(Table::Group, &[], &[])? {
        let shard = shard_of(&row?.0)?;
        for command in raft::unapplied(shard, view)? {
            match format6::decode::<Command>(&command)? {
                Command::Write(Write { key, edit: Edit::Put(value), .. }, _) => take(Rescued::Logged(key, Some(value))),
                Command::Write(Write { key, edit: Edit::Remove, .. }, _) => take(Rescued::Logged(key, None)),
                Command::Txn(op, _) => match Arc::unwrap_or_clone(op) {
                    TxnOp::Decide(_, settlements) | TxnOp::Settle(_, settlements) => {
                        writes_of(settlements).for_each(&mut take)
                    }
                    TxnOp::SettleMany(keys) => {
                        writes_of(keys.into_iter().map(|(key, (_, effect))| (key, effect)).collect())
                            .for_each(&mut take)
                    }
                    TxnOp::Run(program, _) | TxnOp::RunSteps(program) | TxnOp::Commit(_, program, _) => {
                        program.then.into_iter().filter_map(write_of).for_each(&mut take)
                    }
                    _ => {}
                },
                // The store may have destroyed the replica that had these rows.
                Command::Absorb { right, .. } => {
                    for (key, row) in right.rows {
                        Row::decode(&row)?
                            .content
                            .into_iter()
                            .for_each(|own| take(Rescued::Logged(key.clone(), Some(own.value))));
                    }
                }
                // Other edits have nothing to show without the old value.
                _ => {}
            }
        }
    }
    Ok(())
}

fn writes_of(settlements: Settlements) -> impl Iterator<Item = Rescued> {
    settlements.into_iter().filter_map(|(key, effect)| match effect?.change? {
        Change::Put(value, _) => Some(Rescued::Logged(key, Some(value))),
        Change::Remove => Some(Rescued::Logged(key, None)),
        Change::Keep(_) => None,
    })
}

fn write_of(step: Step) -> Option<Rescued> {
    match step {
        Step::Write(key, Edit::Put(value), _) => Some(Rescued::Logged(key, Some(value))),
        Step::Write(key, Edit::Remove, _) => Some(Rescued::Logged(key, None)),
        _ => None,
    }
}

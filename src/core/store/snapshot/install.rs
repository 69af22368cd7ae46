//! A snapshot replaces a replica's data, in slices: the old rows are removed, then the staged rows are moved to their
//! place. The progress is durable ([`Table::Install`]), so that it continues after a crash. The last batch installs
//! raft's state with the machine's row.
//!
//! Invariants:
//! - a replica takes part in nothing while its data are replaced: it gets no tick or message, and refuses requests.
//!   It is not destroyed either, unless it is quarantined;
//! - an installation begins only if raft will take the snapshot, and nothing can change that until its end;
//! - rows are moved only after all old ones are gone. The batch that moves the first row also records that;
//! - the row of an installation is removed in the batch in which raft takes the snapshot, or in that which destroys the
//!   replica.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::receive::{Receiving, ack};
use crate::{
    engine::{Batch, EngineError, Table, View, group_key, shard_of, stage_key},
    log,
    planted::{Bug, planted},
    probe::probe,
    raft::{Group, SnapshotUse},
    shard::KvMachine,
    store::{
        Store,
        budget::{Budget, clear, slice},
        contained::contained_rows,
        lifecycle::replica::{Installing, State},
    },
    types::{Fact, KeyRange, Shard},
    wire::{RaftMessage, SnapshotState, decode, encode},
};

impl Installing {
    /// The range of the new rows.
    pub fn range(&self) -> Option<&KeyRange> {
        self.head.range.as_ref()
    }

    fn write(&self, batch: &mut Batch) {
        batch.put(Table::Install, group_key(self.head.shard), encode(self).into());
    }

    /// Works until the budget is used up. True when all rows are in place.
    fn work(&mut self, batch: &mut Batch, budget: &mut Budget) -> Result<bool, EngineError> {
        if planted(Bug::KeepOldRows) {
            self.to_clear.clear();
        }
        while let Some(range) = self.to_clear.first_mut().filter(|_| !budget.is_over()) {
            match clear(Table::Data, &range.start, &range.end, batch, budget)? {
                Some(next) => range.start = next,
                None => drop(self.to_clear.remove(0)),
            }
        }
        if !self.to_clear.is_empty() {
            return Ok(false);
        }
        if planted(Bug::ClearAgain) {
            self.is_cleared = true;
        }
        if !self.is_cleared {
            self.is_cleared = true;
            self.write(batch);
        }
        self.unstage(batch, budget)
    }

    /// Moves staged rows to their place. True when there are no more.
    fn unstage(&mut self, batch: &mut Batch, budget: &mut Budget) -> Result<bool, EngineError> {
        let (first, end) = (stage_key(self.stage, &[]), stage_key(self.stage + 1, &[]));
        let range = self.head.range.as_ref().expect("a snapshot is received under its range");
        let staged = batch.scan(Table::Stage, self.next.as_ref().unwrap_or(&first), &end)?;
        let (rows, rest) = slice(staged, Bytes::len, budget)?;
        for (staged, value) in rows {
            let key = staged[first.len()..].to_vec();
            if !range.contains(&key) {
                return Err(EngineError::Damaged(format!("{}: a snapshot holds a foreign key", self.head.shard)));
            }
            batch.put(Table::Data, key, value);
            batch.delete(Table::Stage, staged);
        }
        self.next = rest;
        Ok(self.next.is_none())
    }
}

impl Store {
    /// Continues the installations on disk, unless a replica cannot be opened. Gives the numbers of all stages that are
    /// still needed.
    pub(in crate::store) fn read_installing(&mut self, view: &View) -> Result<BTreeSet<u64>, EngineError> {
        let mut stages = BTreeSet::new();
        for row in view.scan(Table::Install, &[], &[])? {
            let (key, row) = row?;
            let shard = shard_of(&key)?;
            let read = decode(&row).ok().filter(|installing: &Installing| installing.head.shard == shard);
            let Some(mut installing) = read else {
                // It is not known which of its rows are gone.
                self.quarantine(shard, "the installation record cannot be decoded".into());
                continue;
            };
            stages.insert(installing.stage);
            installing.head.range.iter().for_each(|range| self.keys.reserve(shard, range.clone()));
            if self.replicas.group(shard).is_some() {
                installing.to_clear = if installing.is_cleared { Vec::new() } else { self.to_clear(&installing.head) };
                probe!("a start goes on with an interrupted installation");
                self.begin_install(shard, installing);
            } else if let Some(quarantined) = self.replicas.quarantined_mut(shard) {
                quarantined.stage = Some(installing.stage);
            }
        }
        Ok(stages)
    }

    /// The old range may reach beyond the new one: the keys of a split that this replica never applied.
    fn to_clear(&self, head: &RaftMessage) -> Vec<KeyRange> {
        let old = self.replicas.descriptor(head.shard);
        head.range.iter().chain(old.map(|old| &old.range)).cloned().collect()
    }

    /// All chunks of a snapshot are staged.
    pub(in crate::store) fn check_and_install(
        &mut self,
        receiving: Receiving,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let shard = receiving.head.shard;
        if !self.may_install(&receiving, batch.view())? {
            probe!("a snapshot is not needed any more when its last chunk is staged");
            self.keys.end_reservation(shard);
            self.receiving.discard(receiving.stage);
            self.out.send_after_commit.push(ack(&receiving.head, receiving.id, SnapshotState::Refused));
            return Ok(());
        }
        let to_clear = self.to_clear(&receiving.head);
        let Receiving { head, id, stage, .. } = receiving;
        let installing = Installing { head, id, stage, is_cleared: false, to_clear, next: None };
        installing.write(batch);
        let (replica, index) = (installing.head.to.replica, Group::<KvMachine>::snapshot_index(&installing.head));
        probe!(self.waiting.count_of(shard) > 0, "a snapshot begins to replace the rows while reads wait");
        self.out.facts.push(Fact::Installing { shard, replica, index });
        self.begin_install(shard, installing);
        Ok(())
    }

    /// Whether the snapshot's sums match the staged rows, its range is the reserved one, and the replica needs it.
    fn may_install(&mut self, receiving: &Receiving, view: &View) -> Result<bool, EngineError> {
        let (head, shard) = (&receiving.head, receiving.head.shard);
        let senders_machine = contained_rows(|| Group::<KvMachine>::machine_of(head, view))?;
        let is_same = |machine: &KvMachine| {
            let Shard { id, range, .. } = machine.shard();
            machine.sums() == receiving.sums && *id == shard && Some(range) == head.range.as_ref()
        };
        if !senders_machine.as_ref().is_ok_and(is_same) {
            let error = senders_machine.err();
            log::error!(%shard, error, "the rows of a snapshot do not match its sender's sums");
            return Ok(false);
        }
        let found = self.with_group(shard, |group| group.judge_snapshot(head));
        Ok(found == Some(SnapshotUse::Needed) && !self.replicas.is(shard, State::Removing))
    }

    /// Continues all installations. If all rows of one are in place, raft gets its snapshot in this turn.
    pub(in crate::store) fn work_on_installing(&mut self, batch: &mut Batch) -> Result<Vec<Installing>, EngineError> {
        let mut budget = Budget::of_bytes(self.config.snapshot_chunk_bytes);
        let (mut in_place, mut broken) = (Vec::new(), Vec::new());
        for shard in self.replicas.in_state(State::Installing).clone() {
            if budget.is_over() {
                break;
            }
            let installing = self.replicas.installing_mut(shard).expect("it is listed as installing");
            match contained_rows(|| installing.work(batch, &mut budget))? {
                Ok(true) => in_place.push(shard),
                Ok(false) => {}
                Err(why) => broken.push((shard, why)),
            }
        }
        self.quarantine_all(broken);
        let installed: Vec<_> = in_place.into_iter().map(|shard| self.finish_install(shard)).collect();
        for installing in &installed {
            let head = installing.head.clone();
            let shard = head.shard;
            self.with_group(shard, |group| group.step(head));
            self.touch(shard);
        }
        Ok(installed)
    }

    /// Ends the installations whose snapshots raft took in this turn: the replicas hold the keys now, and the
    /// reservations end. If a replica was quarantined in that step, its data are new, but its group row is still the
    /// old one. So its row in `Table::Install` stays, and the installation goes on when the replica is opened again.
    pub(in crate::store) fn acknowledge_installed(&mut self, installed: Vec<Installing>, batch: &mut Batch) {
        for Installing { head, id, stage, .. } in installed {
            if let Some(quarantined) = self.replicas.quarantined_mut(head.shard) {
                quarantined.stage = Some(stage);
                continue;
            }
            self.keys.end_reservation(head.shard);
            let machine = self.replicas.group(head.shard).and_then(Group::machine);
            machine.into_iter().for_each(|machine| self.histories.restart(head.shard, machine.revision()));
            batch.delete(Table::Install, group_key(head.shard));
            self.out.send_after_commit.push(ack(&head, id, SnapshotState::Done));
        }
    }
}

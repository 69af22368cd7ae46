//! No request finds a key whose lifetime is over. A replica that hid such a key could be contradicted by the next
//! leader, whose clock lags. So the leader proposes the removal first, and the request follows it in the log.

use bytes::Bytes;

use super::OVERDUE_MILLIS;
use crate::{
    probe::probe,
    raft::{Group, Refused},
    shard::KvMachine,
    store::{Store, requests::read::Times},
    types::{Instant, ShardId},
    wire::{Frozen, TxnOp, Write, decode},
};

impl Store {
    /// Before the proposal of `write`: a write that depends on the old value must not find one that has expired.
    pub(in crate::store) fn remove_before_write(&mut self, shard: ShardId, write: &Write) -> Result<(), Refused> {
        if !write.needs_time() && (write.is_blind() || !self.lifetimes.clocks.contains_key(&shard)) {
            return Ok(());
        }
        if self.replicas.group(shard).is_some_and(|group| group.leads() && !group.has_applied_own_term()) {
            probe!("a write needs the time of a leader that has not applied its term yet");
            return Err(Refused::Transferring);
        }
        let is_walking = self.lifetimes.walks.contains_key(&shard);
        let Some((expiries, _)) = self.expiries(shard) else { return Ok(()) };
        let time = expiries.time;
        let may_be_unknown = is_walking || expiries.must_walk || expiries.known.lacks_some_at(time);
        if let Some(due) = expiries.known.take_if_expired(&write.key, time).or(may_be_unknown.then_some(time)) {
            self.propose_removal(shard, vec![(write.key.clone(), due)]);
        }
        Ok(())
    }

    /// The time for a command of a transaction, which removes expired keys itself. A hold always has one: only the
    /// leaders of shards with a time walk over their rows, and so find the holds of earlier leaders.
    pub(in crate::store) fn transaction_time(&mut self, shard: ShardId, op: &TxnOp) -> Result<u64, Refused> {
        if matches!(op, TxnOp::Run(program, None) if !program.needs_time()) && !self.lifetimes.has_clock(shard) {
            return Ok(0);
        }
        if self.replicas.group(shard).is_some_and(|group| group.leads() && !group.has_applied_own_term()) {
            return Err(Refused::Transferring);
        }
        Ok(self.shard_time(shard))
    }

    /// The time for an `Absorb` of `right`. The times in its rows need one.
    pub(in crate::store) fn absorb_time(&mut self, shard: ShardId, right: &Frozen) -> Result<u64, Refused> {
        if decode::<KvMachine>(&right.machine).is_ok_and(|right| right.time() == 0) {
            return Ok(0);
        }
        if self.replicas.group(shard).is_some_and(|group| group.leads() && !group.has_applied_own_term()) {
            return Err(Refused::Transferring);
        }
        Ok(self.shard_time(shard))
    }

    /// The time of a shard that this store leads; zero if it has none.
    pub(in crate::store) fn leader_time(&self, shard: ShardId) -> u64 {
        self.lifetimes.clocks.get(&shard).copied().map_or(0, |mut clock| clock.at(self.now))
    }

    /// The times of `shard` for the read of `token`, which came at `arrived`.
    pub(in crate::store) fn read_times(&self, shard: ShardId, token: u64, arrived: Instant) -> Times {
        let Some(mut clock) = self.lifetimes.clocks.get(&shard).copied() else { return Times::default() };
        let leader_time = self.waiting.leader_time(token);
        let leads = self.replicas.group(shard).is_some_and(Group::leads);
        let now = if leads { Some(clock.at(self.now)) } else { leader_time };
        let overdue = clock.at(arrived).max(leader_time.unwrap_or(0)).saturating_sub(OVERDUE_MILLIS);
        // A full disk takes no removal, and its leader still serves reads.
        Times { now, overdue: if leads && self.has_no_space_for_entries() { 0 } else { overdue } }
    }

    /// The read of `token` has found a value that expired at `due`: the leader does not know that key yet, or has many
    /// others to remove. A leader proposes the removal and reads again. False if the read is to be refused.
    pub(in crate::store) fn remove_and_read_again(&mut self, shard: ShardId, token: u64, key: Bytes, due: u64) -> bool {
        self.propose_removal(shard, vec![(key, due)])
            && self.with_group(shard, |group| {
                group.fence_reads();
                group.read(token, false)
            }) == Some(Ok(()))
    }
}

//! The commands of one commit, evaluated one after the other.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use crate::{
    Status,
    call::{Command, Reply},
    draft::{Draft, LeasedKeys},
    host::{Budget, Pool},
    keyspace::Keyspace,
    leases::{TTL_MAX, TTL_MIN},
    proto::{LeaseGrantRequest, LeaseTimeToLiveRequest, Op},
    txn,
};

pub(crate) struct Proposal<'a> {
    pub draft: Draft<'a>,
    /// The leases that it grants, with their TTLs, and those that it revokes.
    pub lease_changes: BTreeMap<i64, Option<i64>>,
    pub compacted: i64,
}

/// The TTL of a lease, if it exists after `changes`.
fn ttl_of(id: i64, keyspace: &Keyspace, changes: &BTreeMap<i64, Option<i64>>) -> Option<i64> {
    changes.get(&id).copied().unwrap_or_else(|| keyspace.leases().get(id).map(|lease| lease.ttl))
}

impl Proposal<'_> {
    /// A command that fails has changed nothing, unless it leaves the draft's revision open.
    pub async fn execute(&mut self, command: &Command) -> Result<Reply, Status> {
        let (keyspace, mut reply) = (self.draft.view.keyspace, Reply::default());
        match command {
            Command::Put(request) if request.ops().any(|op| matches!(op, Op::Put(put) if self.lacks(put.lease))) => {
                return Err(Status::LEASE_NOT_FOUND);
            }
            Command::Txn(request) | Command::Put(request) => {
                let has_lease = |id| ttl_of(id, keyspace, &self.lease_changes).is_some();
                reply.txn = Some(txn::run(&mut self.draft, request, &has_lease).await?);
            }
            Command::Compact(revision) if *revision <= self.compacted => return Err(Status::COMPACTED),
            Command::Compact(revision) if *revision > self.draft.revision().await? => {
                return Err(Status::FUTURE_REVISION);
            }
            Command::Compact(revision) => self.compacted = *revision,
            Command::Grant(request) => reply = self.grant(request)?,
            Command::Revoke(id) => Box::pin(self.revoke(*id)).await?,
            Command::TimeToLive(request) => reply = Box::pin(self.time_to_live(request)).await?,
            Command::Leases(_) => {
                reply.leases = keyspace.leases().ids().filter(|id| !self.lease_changes.contains_key(id)).collect();
                reply.leases.extend(self.lease_changes.iter().filter(|(_, ttl)| ttl.is_some()).map(|(id, _)| id));
            }
            Command::KeepAlive(_)
            | Command::Follow(_)
            | Command::Url(_)
            | Command::Repair(_)
            | Command::Resign(_)
            | Command::Watchers(_)
            | Command::Writes(_) => {
                unreachable!("these are in no round")
            }
        }
        Ok(Reply { revision: self.draft.revision().await?, ..reply })
    }

    fn ttl_of(&self, id: i64) -> Option<i64> {
        ttl_of(id, self.draft.view.keyspace, &self.lease_changes)
    }

    fn lacks(&self, lease: i64) -> bool {
        lease != 0 && self.ttl_of(lease).is_none()
    }

    fn grant(&mut self, request: &LeaseGrantRequest) -> Result<Reply, Status> {
        let keyspace = self.draft.view.keyspace;
        let mut id = request.id;
        while id == 0 {
            id = Some((keyspace.host().random() >> 1) as i64).filter(|id| self.ttl_of(*id).is_none()).unwrap_or(0);
        }
        if request.ttl > TTL_MAX {
            return Err(Status::TTL_TOO_LARGE);
        }
        if self.ttl_of(id).is_some() {
            return Err(Status::LEASE_EXISTS);
        }
        let leases_max = keyspace.limits().leases;
        if keyspace.leases().ids().len() >= leases_max {
            return Err(Status::exhausted(format_args!("the keyspace has {leases_max} leases (limits.memory-max)")));
        }
        let ttl = request.ttl.max(TTL_MIN);
        self.lease_changes.insert(id, Some(ttl));
        Ok(Reply { leases: vec![id], ttl, ..Reply::default() })
    }

    /// Ends a lease, and deletes its keys in one revision.
    async fn revoke(&mut self, id: i64) -> Result<(), Status> {
        self.ttl_of(id).ok_or(Status::LEASE_NOT_FOUND)?;
        self.end_lease(self.draft.keys_of(id).await?).await
    }

    /// As [`Self::revoke`], for a lease whose `keys` have begun to be listed.
    pub async fn end_lease(&mut self, mut keys: LeasedKeys) -> Result<(), Status> {
        while let Some(kvs) = keys.next(&self.draft).await? {
            for kv in kvs {
                self.draft.delete_leased(kv).await?;
            }
        }
        self.draft.end_revision();
        self.lease_changes.insert(keys.lease(), None);
        Ok(())
    }

    async fn time_to_live(&self, request: &LeaseTimeToLiveRequest) -> Result<Reply, Status> {
        let Some(granted_ttl) = self.ttl_of(request.id) else { return Ok(Reply { ttl: -1, ..Reply::default() }) };
        let keyspace = self.draft.view.keyspace;
        let left = match keyspace.leases().get(request.id) {
            Some(lease) if !self.lease_changes.contains_key(&request.id) => lease.deadline.since(keyspace.host().now()),
            _ => Duration::from_secs(granted_ttl as u64),
        };
        let mut reply = Reply { ttl: left.as_secs() as i64, granted_ttl, ..Reply::default() };
        if request.keys {
            let mut budget = Budget::new(keyspace.host(), Pool::Answers, keyspace.limits().write_answer_bytes);
            let mut keys = self.draft.keys_of(request.id).await?;
            while let Some(kvs) = keys.next(&self.draft).await? {
                budget.take(kvs.iter().map(|kv| size_of::<Bytes>() + kv.key.len()).sum())?;
                reply.keys.extend(kvs.into_iter().map(|kv| kv.key));
            }
        }
        Ok(reply)
    }
}

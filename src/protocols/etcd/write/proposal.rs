//! Evaluates the commands of one commit, one after another.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use matrixkv_base::{buggify::buggify, probe::probe, types::Instant};

use super::{
    guarded,
    jobs::SequencerJob,
    leases::{LEASE_TTL_SECONDS_MAX, LEASE_TTL_SECONDS_MIN},
    writer::KeyspaceWriter,
};
use crate::{
    format::{
        Error, ErrorCause,
        call::{Command, GuardedWrite, LimitedRevoke, Reply},
        proto::{LeaseGrantRequest, LeaseTimeToLiveRequest, Op},
        rows::Head,
    },
    host::{MemoryBudget, MemoryPoolKind},
    mvcc::{KeyspaceView, LeasedKeys, UncommittedKeyspace, txn},
};

/// The maximum number of leases that expire in one commit. Their reads are batched, so preparing the commit takes only
/// a few round trips however many leases expire.
const LEASE_EXPIRIES_PER_COMMIT_MAX: usize = 100;

/// The changes that the sequencer (the task that orders a keyspace's writes) has evaluated for its next commit.
pub(super) struct CommitProposal<'a> {
    writer: &'a KeyspaceWriter,
    pub uncommitted_keyspace: UncommittedKeyspace<'a>,
    /// The leases that the commit grants (`Some` with the TTL) or revokes (`None`), by id.
    pub lease_changes: BTreeMap<i64, Option<i64>>,
    pub compacted_revision: i64,
}

/// Returns the TTL of the lease `id`, or `None` if the lease does not exist once `changes` are applied.
fn lease_ttl_after_changes(id: i64, writer: &KeyspaceWriter, changes: &BTreeMap<i64, Option<i64>>) -> Option<i64> {
    changes.get(&id).copied().unwrap_or_else(|| writer.state().leases.get(id).map(|lease| lease.ttl))
}

impl<'a> CommitProposal<'a> {
    /// Returns a proposal without any changes, for the keyspace's next commit. `head` is the keyspace's metadata row as
    /// of its last commit.
    pub fn new(writer: &'a KeyspaceWriter, head: &Head) -> CommitProposal<'a> {
        let uncommitted_keyspace =
            UncommittedKeyspace::new(KeyspaceView::for_sequencer(&writer.cache, head.clone(), writer));
        CommitProposal {
            writer,
            uncommitted_keyspace,
            lease_changes: BTreeMap::new(),
            compacted_revision: head.compacted,
        }
    }

    /// Evaluates a prefix of `batch` and returns one result per evaluated job. Stops early if the commit has reached
    /// its size limit, if a job fails with a transient error, or if a job fails after making some of its changes.
    pub async fn evaluate(&mut self, batch: &VecDeque<SequencerJob>) -> Vec<Result<Reply, Error>> {
        let mut keys = BTreeSet::new();
        let mut results = Vec::new();
        for job in batch {
            if let Command::Txn(txn) | Command::Put(txn) | Command::GuardedWrite(GuardedWrite { txn, .. }) =
                &job.command
            {
                txn.collect_keys(&mut keys);
            }
        }
        // Ignore prefetch errors: a job that needs an unreadable key will fail on its own.
        let _ = self.uncommitted_keyspace.prefetch(keys).await;
        for job in batch {
            // A read at an explicit revision sees only committed data, and would miss the uncommitted changes of
            // earlier jobs in the same commit. It must therefore be the first job of its commit. So must a guarded
            // write, which reads the log.
            let must_be_first = match &job.command {
                Command::Txn(txn) => txn.has_explicit_revision(),
                command => matches!(command, Command::GuardedWrite(_)),
            };
            if self.uncommitted_keyspace.is_full()
                || must_be_first && (!results.is_empty() || self.uncommitted_keyspace.has_completed_revisions())
            {
                break;
            }
            let outcome = self.execute(&job.command).await;
            // A transient error usually follows a long wait for a shard, during which the remaining jobs may have timed
            // out. Leave them to the next batch, which checks their deadlines.
            let has_waited = outcome.as_ref().is_err_and(|error| error.is_transient());
            results.push(outcome);
            if has_waited || self.uncommitted_keyspace.is_revision_in_progress() {
                break;
            }
        }
        results
    }

    /// Revokes the leases that had expired by `time`.
    pub async fn expire_leases(&mut self, time: Instant) -> Result<(), Error> {
        let expired = self.writer.state().leases.take_expired(time, LEASE_EXPIRIES_PER_COMMIT_MAX);
        if expired.is_empty() {
            return Ok(());
        }
        probe!(Etcd, expired.len() > 1, "several etcd leases expire in one round");
        buggify!(Etcd, "etcd-lease-expiry-late");
        for keys in Box::pin(LeasedKeys::prefetch(&mut self.uncommitted_keyspace, &expired)).await? {
            if self.uncommitted_keyspace.is_full() {
                break;
            }
            probe!(Etcd, "an etcd lease expires");
            Box::pin(self.delete_lease(keys)).await?;
        }
        Ok(())
    }

    /// Executes one command, adding its changes to the next commit. A failed command has changed nothing, unless
    /// [`UncommittedKeyspace::is_revision_in_progress`] holds afterwards.
    async fn execute(&mut self, command: &Command) -> Result<Reply, Error> {
        let mut reply = Reply::default();
        match command {
            Command::Put(request)
                if request.ops().any(|op| matches!(op, Op::Put(put) if self.is_missing_lease(put.lease))) =>
            {
                return Err(ErrorCause::LeaseNotFound.into());
            }
            Command::Txn(request) | Command::Put(request) => {
                let has_lease = |id| lease_ttl_after_changes(id, self.writer, &self.lease_changes).is_some();
                reply.txn = Some(txn::run(&mut self.uncommitted_keyspace, request, &has_lease).await?);
            }
            Command::GuardedWrite(write) => {
                let has_lease = |id| lease_ttl_after_changes(id, self.writer, &self.lease_changes).is_some();
                reply.keys = Box::pin(guarded::run(&mut self.uncommitted_keyspace, write, &has_lease)).await?;
            }
            Command::Compact(revision) if *revision <= self.compacted_revision => {
                return Err(ErrorCause::Compacted.into());
            }
            Command::Compact(revision) if *revision > self.uncommitted_keyspace.revision().await? => {
                return Err(ErrorCause::FutureRevision.into());
            }
            Command::Compact(revision) => self.compacted_revision = *revision,
            Command::GrantLease(request) => reply = self.grant(request)?,
            Command::RevokeLease(id) => Box::pin(self.revoke(*id)).await?,
            Command::RevokeLeaseWithinPrefixes(request) => Box::pin(self.revoke_if_within_prefixes(request)).await?,
            Command::LeaseTimeToLive(request) => reply = Box::pin(self.time_to_live(request)).await?,
            Command::ListLeases(_) => {
                reply.leases =
                    self.writer.state().leases.ids().filter(|id| !self.lease_changes.contains_key(id)).collect();
                reply.leases.extend(self.lease_changes.iter().filter(|(_, ttl)| ttl.is_some()).map(|(id, _)| id));
            }
            Command::KeepLeaseAlive(_)
            | Command::PollForRevisionAfter(_)
            | Command::GetClientUrl(_)
            | Command::RepairKeyspaces(_)
            | Command::ResignSequencer(_)
            | Command::CountWatchers(_)
            | Command::ForwardedWrites(_) => {
                unreachable!("this command is never evaluated as part of a commit")
            }
        }
        Ok(Reply { revision: self.uncommitted_keyspace.revision().await?, ..reply })
    }

    fn lease_ttl_secs(&self, id: i64) -> Option<i64> {
        lease_ttl_after_changes(id, self.writer, &self.lease_changes)
    }

    /// Returns whether a put refers to a lease that does not exist. Zero means that the put has no lease.
    fn is_missing_lease(&self, lease: i64) -> bool {
        lease != 0 && self.lease_ttl_secs(lease).is_none()
    }

    fn grant(&mut self, request: &LeaseGrantRequest) -> Result<Reply, Error> {
        let cache = self.uncommitted_keyspace.view.cache;
        let mut id = request.id;
        while id == 0 {
            id = Some((cache.host().random() >> 1) as i64).filter(|id| self.lease_ttl_secs(*id).is_none()).unwrap_or(0);
        }
        if request.ttl > LEASE_TTL_SECONDS_MAX {
            return Err(ErrorCause::TtlTooLarge.into());
        }
        if self.lease_ttl_secs(id).is_some() {
            return Err(ErrorCause::LeaseExists.into());
        }
        let leases_max = cache.limits().leases_max;
        if self.writer.state().leases.ids().len() >= leases_max {
            return Err(Error::exhausted(format_args!("the keyspace has {leases_max} leases (limits.memory-max)")));
        }
        let ttl = request.ttl.max(LEASE_TTL_SECONDS_MIN);
        self.lease_changes.insert(id, Some(ttl));
        Ok(Reply { leases: vec![id], ttl, ..Reply::default() })
    }

    /// Revokes a lease, and deletes all of its keys in one revision.
    async fn revoke(&mut self, id: i64) -> Result<(), Error> {
        self.lease_ttl_secs(id).ok_or(ErrorCause::LeaseNotFound)?;
        self.delete_lease(LeasedKeys::for_lease(&self.uncommitted_keyspace, id).await?).await
    }

    async fn revoke_if_within_prefixes(&mut self, LimitedRevoke { id, prefixes }: &LimitedRevoke) -> Result<(), Error> {
        self.lease_ttl_secs(*id).ok_or(ErrorCause::LeaseNotFound)?;
        if !LeasedKeys::all_have_prefix(&mut self.uncommitted_keyspace, *id, prefixes).await? {
            return Err(ErrorCause::PermissionDenied.into());
        }
        self.revoke(*id).await
    }

    /// Removes a lease and deletes all keys that are attached to it, in a single revision. `keys` identifies the lease
    /// and iterates over its keys.
    async fn delete_lease(&mut self, mut keys: LeasedKeys) -> Result<(), Error> {
        while let Some(kvs) = keys.next(&mut self.uncommitted_keyspace).await? {
            for kv in kvs {
                self.uncommitted_keyspace.delete_leased_key(kv).await?;
            }
        }
        self.uncommitted_keyspace.complete_revision();
        self.lease_changes.insert(keys.lease(), None);
        Ok(())
    }

    async fn time_to_live(&mut self, request: &LeaseTimeToLiveRequest) -> Result<Reply, Error> {
        let Some(granted_ttl) = self.lease_ttl_secs(request.id) else {
            return Ok(Reply { ttl: -1, ..Reply::default() });
        };
        let cache = self.uncommitted_keyspace.view.cache;
        let lease = self.writer.state().leases.get(request.id);
        let remaining = match lease {
            Some(lease) if !self.lease_changes.contains_key(&request.id) => lease.deadline.since(cache.host().now()),
            _ => Duration::from_secs(granted_ttl as u64),
        };
        let mut reply = Reply { ttl: remaining.as_secs() as i64, granted_ttl, ..Reply::default() };
        if request.keys {
            let mut budget =
                MemoryBudget::new(cache.host(), MemoryPoolKind::Responses, cache.limits().write_response_bytes_max);
            let mut keys = LeasedKeys::for_lease(&self.uncommitted_keyspace, request.id).await?;
            while let Some(kvs) = keys.next(&mut self.uncommitted_keyspace).await? {
                budget.charge(kvs.iter().map(|kv| size_of::<Bytes>() + kv.key.len()).sum())?;
                reply.keys.extend(kvs.into_iter().map(|kv| kv.key));
            }
        }
        Ok(reply)
    }
}

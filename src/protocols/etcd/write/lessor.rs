//! Serves lease keep-alives outside the write sequencer's queue of writes, so that a busy sequencer neither delays them
//! nor looks like an outage.
//!
//! Invariant: a keep-alive is acknowledged only if the keyspace's metadata row still has this sequencer's id after the
//! lease's timer has restarted. The next sequencer's lease timers start later than that, because it loads the leases
//! after writing its own id to that row (test `no_keep_alive_is_confirmed_after_a_takeover`).

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use matrixkv_base::{
    planted,
    probe::probe,
    wire::{Edit, KeyCondition, Program, Step, Ttl},
};
use prost::Message;

use super::{
    leases::{LeaseClock, Leases},
    lifecycle::LeaseRenewalResult,
    writer::KeyspaceWriter,
};
use crate::{
    format::{
        Error, ErrorCause,
        call::Reply,
        rows::{Head, LeaseRow, encode_lease_row_value},
    },
    host::{DiskSpacePolicy, SCAN_PAGE_ROWS_MAX, Scan},
    mvcc::KeyspaceCache,
};

/// The interval at which the write sequencer reads the head (the keyspace's metadata row) in order to detect outages.
const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_millis(300);

/// Returns the lease clock for a new sequencer (the task that orders a keyspace's writes), as the clock's id and its
/// initial reading. Continues the clock stored in the keyspace's metadata `head`, or starts a new one if there is none.
/// Both values are zero if lease checkpoints (persisted expiry times) are disabled.
pub(super) fn initial_lease_clock(cache: &KeyspaceCache, head: &Head) -> (u64, u64) {
    if !cache.limits().lease_checkpoints {
        return (0, 0);
    }
    if head.lease_clock == 0 { (cache.host().random(), 0) } else { (head.lease_clock, head.lease_time) }
}

/// Returns how many restores and recoveries have affected the shards that hold the lease `id` and its keyspace's
/// metadata, or `None` if the route of either shard is unknown. See
/// [`crate::format::rows::LeaseCheckpoint::rollbacks`].
pub(super) fn restore_and_recovery_count(cache: &KeyspaceCache, id: i64) -> Option<u64> {
    let host = cache.host();
    let recoveries = host.quorum_loss_recovery_count(&cache.row_keys.head_row_key())?
        + host.quorum_loss_recovery_count(&cache.row_keys.lease_key(id))?;
    Some(host.restore_generation().wrapping_add(recoveries))
}

/// Loads the leases for a new sequencer. `head` is the keyspace's metadata row. Each lease gets its full TTL, unless it
/// has a valid checkpoint (a stored expiry time), or the previous sequencer has handed over its remaining time in
/// `remaining`.
pub(super) async fn load_leases(
    cache: &KeyspaceCache,
    head: &Head,
    remaining: BTreeMap<i64, Duration>,
) -> Result<Leases, Error> {
    let mut range = cache.row_keys.lease_key_range();
    let mut granted = Vec::new();
    loop {
        let page = cache.storage().scan(Scan::with_values(
            range.clone(),
            SCAN_PAGE_ROWS_MAX.get(),
            cache.limits().row_and_page_bytes_max,
        ));
        let (rows, next) = page.await?;
        for (_, row) in rows {
            granted.push(LeaseRow::decode(row).map_err(|_| Error::corrupt("the row of a lease is malformed"))?);
        }
        let Some(next) = next else { break };
        range.start = next.into();
    }
    let now = cache.host().now();
    let clock = (head.lease_clock != 0).then_some(LeaseClock {
        id: head.lease_clock,
        clock_time_millis: head.lease_time,
        reading_taken_at: now,
    });
    let mut leases = Leases::new(clock, now);
    for mut row in granted {
        let id = row.id;
        row.checkpoint.take_if(|stored| stored.clock != head.lease_clock);
        if row.checkpoint.is_some() {
            // A checkpoint (a lease's persisted expiry time) is valid only if its shard has not been rolled back by a
            // restore or a recovery since it was written. If the shard's rollback count is unknown, fail rather than
            // ignore a checkpoint that may be valid. Keep-alives would then extend the lease but leave that checkpoint
            // in its row, and the next failover could use it to expire the lease early.
            let rollbacks = restore_and_recovery_count(cache, id)
                .ok_or_else(|| Error::unavailable("the route to a lease's shard is not known yet"))?;
            row.checkpoint.take_if(|stored| stored.rollbacks != rollbacks);
        }
        let handed_over = remaining.get(&id).copied();
        probe!(Etcd, handed_over.is_none() && row.checkpoint.is_some(), "an etcd lease goes on from its checkpoint");
        leases.start_timer(row, handed_over, now);
    }
    Ok(leases)
}

/// Renews a lease. The TTL in the reply is zero if the lease does not exist.
pub(super) async fn keep_alive(writer: &KeyspaceWriter, id: i64) -> Result<Reply, Error> {
    loop {
        let changed = writer.state_changed();
        let now = writer.host().now();
        let renewal = writer.state().renew(id, now);
        match renewal {
            LeaseRenewalResult::NoSequencer => return Err(ErrorCause::NoLeader.into()),
            LeaseRenewalResult::MustWait => {
                probe!(
                    Etcd,
                    writer.state().is_processing_jobs(),
                    "an etcd keep-alive waits for the commit that grants or ends its lease"
                );
                changed.await;
            }
            LeaseRenewalResult::MustClearCheckpoint(row) => clear_checkpoint(writer, row).await?,
            LeaseRenewalResult::Renewed { sequencer, ttl } => {
                let head = writer.cache.read_linearizable_head().await?;
                planted!(EtcdConfirmAfterTakeover, let sequencer = head.sequencer);
                if head.sequencer != sequencer {
                    return Err(ErrorCause::SequencerReplaced.into());
                }
                return Ok(Reply { revision: head.revision, ttl, ..Reply::default() });
            }
        }
    }
}

/// Removes the checkpoint (the stored expiry time) from a lease's row, and renews the lease. The write does not go
/// through the keyspace's ordered commits. That is safe even if it is delayed, because removing a checkpoint can only
/// extend a lease.
async fn clear_checkpoint(writer: &KeyspaceWriter, row: LeaseRow) -> Result<(), Error> {
    probe!(Etcd, "an etcd keep-alive clears the checkpoint of its lease");
    let key = writer.cache.row_keys.lease_key(row.id);
    let program = Program {
        conditions: vec![(key.clone(), KeyCondition::ValueEquals(row.encode_to_vec().into()))],
        then: vec![Step::Write(key, Edit::Put(encode_lease_row_value(row.id, row.ttl)), Ttl::Forever)],
        otherwise: Vec::new(),
    };
    writer.cache.storage().transact(program, DiskSpacePolicy::MayUseReserve).await?;
    let now = writer.host().now();
    let mut state = writer.state();
    state.leases.forget_checkpoint(row, now);
    // Renew the lease before unlocking `state`. Otherwise a new checkpoint could be written in between, with the same
    // expiry time as the removed one. A concurrent keep-alive that is clearing the old checkpoint could not tell the
    // two apart, and would forget the new one although it is still stored.
    state.renew(row.id, now);
    Ok(())
}

/// Periodically checks whether this node could acknowledge a lease keep-alive right now, and records each success in
/// the lease timers. The timers treat a long time without a success as an outage of the cluster, which does not count
/// against the leases.
pub(super) async fn watch_for_outages(writer: &KeyspaceWriter, sequencer: u64) -> Infallible {
    let host = writer.host();
    loop {
        host.sleep(OUTAGE_CHECK_INTERVAL).await;
        if writer.state().leases.ids().len() == 0 {
            writer.state().leases.record_cluster_available(host.now());
        } else if can_renew_next_expiring_lease(writer, sequencer).await {
            writer.state().leases.record_cluster_available(host.now());
            writer.wake_sequencer();
        }
    }
}

/// Returns whether the holder of the next lease to expire could renew it right now.
async fn can_renew_next_expiring_lease(writer: &KeyspaceWriter, sequencer: u64) -> bool {
    let cache = &writer.cache;
    let blocked = writer.state().leases.next_to_expire_if_checkpointed();
    // A keep-alive for a lease with a checkpoint (a persisted expiry time) must write the lease's row. That row may be
    // in a different shard than the keyspace's head (metadata) row, so check that it is reachable too.
    let read_row = async {
        let Some(id) = blocked else { return true };
        cache.storage().get(cache.row_keys.lease_key(id)).await.is_ok()
    };
    let (head, has_row) = tokio::join!(cache.read_linearizable_head(), read_row);
    has_row && head.is_ok_and(|head| head.sequencer == sequencer)
}

//! Repairs the keyspaces after the cluster has been restored from volume snapshots. One node [repairs](repair) all of
//! them and raises their revisions. The *restore row*, [`rows::repair_status_key`], records the restore for which this
//! is complete.
//!
//! Invariants:
//! - until the repair is complete, no node accepts a keyspace's metadata row (its head), and no admin tool writes a
//!   row. So no client sees an old revision, and every keyspace that the repair finds comes from the snapshots
//!   (workload `copies`);
//! - a repair first claims the restore row. Each of its writes is conditional on that claim, and it stops at its first
//!   error. So a delayed write cannot take effect after the next repair has begun (by construction).

mod repair;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use matrixkv_base::{
    log,
    wire::{Edit, KeyCondition, Program, Step, Ttl, When},
};
use prost::Message;

use self::repair::KeyspaceRepair;
use super::shared::ResourcesSharedByKeyspaces;
use crate::{
    format::{
        Error, ErrorCause,
        call::{Call, Command},
        proto::Empty,
        rows::{self, encode_number_row_value},
    },
    host::{DiskSpacePolicy, Storage},
};

/// The interval at which a waiting node checks whether the repair after a restore from snapshots is complete.
const REPAIR_STATUS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for asking another node to start repairing the keyspaces after a restore from volume snapshots.
const REPAIR_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay before a failed repair may be retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Waits until the keyspaces are repaired, if the cluster was restored from volume snapshots. The caller must already
/// have read from a shard, because a node may not learn of the restore until then. Checking that the etcd layer's key
/// range is reserved is such a read.
pub(crate) async fn wait_for_post_restore_repair(shared: &Arc<ResourcesSharedByKeyspaces>) -> Result<(), Error> {
    let host = &*shared.host;
    let restore = host.restore_generation();
    if restore == 0 {
        return Ok(());
    }
    let deadline = host.now() + shared.limits.request_timeout / 2;
    while !is_repair_done(shared.storage.get(rows::repair_status_key()).await?.as_ref(), restore) {
        if host.now() >= deadline {
            return Err(Error::unavailable("the keyspaces are being repaired after a restore from snapshots"));
        }
        match host.leader_of(&rows::repair_status_key(), 0) {
            Some(node) if node != host.cluster_and_node_id().1 => {
                let call = Call { command: Some(Command::RepairKeyspaces(Empty {})), ..Call::default() };
                // Ignore the result: the next iteration reads the repair's status row, which shows whether the repair
                // is done.
                let _ = host
                    .call_node(node, call.encode_to_vec().into(), host.add_round_trip_margin(REPAIR_REQUEST_TIMEOUT))
                    .await;
            }
            _ => start_repair_if_leader(shared),
        }
        host.sleep(REPAIR_STATUS_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Starts repairing the keyspaces after a restore from volume snapshots, if this node leads the shard of the [row with
/// the repair's status](rows::repair_status_key). Only that leader may start a repair, because starting one overwrites
/// the row and so aborts any repair in progress. Otherwise several nodes would keep aborting each other's repairs.
pub(crate) fn start_repair_if_leader(shared: &Arc<ResourcesSharedByKeyspaces>) {
    let host = &shared.host;
    let leads = host.leader_of(&rows::repair_status_key(), 0) == Some(host.cluster_and_node_id().1);
    if !leads || host.restore_generation() == 0 {
        return;
    }
    let Some(permit) = shared.try_acquire_repair_permit() else { return };
    let shared = shared.clone();
    let task = async move {
        if let Err(error) = repair_all_keyspaces(&shared).await {
            log::warn!(%error, "failed to repair the etcd keyspaces after the restore; they are unavailable until a retry succeeds");
            shared.host.sleep(RETRY_DELAY).await;
        }
        drop(permit);
    };
    host.spawn("repair the etcd keyspaces", Box::pin(task));
}

fn is_repair_done(row: Option<&Bytes>, restore: u64) -> bool {
    row.is_some_and(|row| *row == encode_number_row_value(restore))
}

async fn repair_all_keyspaces(shared: &ResourcesSharedByKeyspaces) -> Result<(), Error> {
    let host = &*shared.host;
    let restore = host.restore_generation();
    let mut fence = RepairFence {
        storage: &*shared.storage,
        expected_status_row: shared.storage.get(rows::repair_status_key()).await?,
    };
    // The repair's status row holds the number of the last restore after which the keyspaces were repaired. Stop if
    // that is the current restore. Also stop if the number is higher, which means that this node has not learned of the
    // latest restore yet.
    if fence.expected_status_row.as_ref().is_some_and(|row| *row >= encode_number_row_value(restore)) {
        return Ok(());
    }
    fence
        .replace_status_row([encode_number_row_value(0), encode_number_row_value(host.random())].concat().into())
        .await?;
    for name in shared.keyspace_names().await? {
        match KeyspaceRepair::new(shared, &fence, &name).run(restore).await {
            // Skip a corrupt keyspace. It serves no requests, and must not block the other keyspaces or `ctl restore`.
            Err(error) if error.is(ErrorCause::Corrupt) => {
                log::error!(keyspace = name, %error, "cannot repair a corrupt etcd keyspace")
            }
            outcome => outcome?,
        }
    }
    fence.replace_status_row(encode_number_row_value(restore)).await
}

/// Makes each write of a repair conditional on the [row with the repair's status](rows::repair_status_key) being
/// unchanged, so that the writes of a superseded repair fail.
struct RepairFence<'a> {
    storage: &'a dyn Storage,
    expected_status_row: Option<Bytes>,
}

impl RepairFence<'_> {
    async fn replace_status_row(&mut self, row: Bytes) -> Result<(), Error> {
        self.write(vec![(rows::repair_status_key(), Edit::Put(row.clone()))]).await?;
        self.expected_status_row = Some(row);
        Ok(())
    }

    async fn write(&self, writes: Vec<(Bytes, Edit)>) -> Result<(), Error> {
        if writes.is_empty() {
            return Ok(());
        }
        let program = Program {
            conditions: vec![(
                rows::repair_status_key(),
                self.expected_status_row
                    .clone()
                    .map_or(KeyCondition::ExistenceOrVersion(When::Absent), KeyCondition::ValueEquals),
            )],
            then: writes.into_iter().map(|(key, edit)| Step::Write(key, edit, Ttl::Forever)).collect(),
            otherwise: Vec::new(),
        };
        // Allow this write to use the reserved space of a full disk. Only a compaction can free space, and compactions
        // have to wait until this keyspace repair has finished.
        let result = self.storage.transact(program, DiskSpacePolicy::MayUseReserve).await?;
        if result.conditions_held { Ok(()) } else { Err(Error::unavailable("another node has taken over the repair")) }
    }
}

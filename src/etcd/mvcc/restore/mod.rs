//! After a cluster has come back from snapshots of its volumes, one node [repairs](repair) all keyspaces and raises their
//! revisions. The *restore row*, [`rows::restored`], says for which restore that is done.
//!
//! Invariants:
//! - until it is done no node accepts a head, and no tool writes a row. So no client sees an old revision, and each
//!   keyspace that the repair finds stems from the snapshots (workload `copies`);
//! - each write of a repair demands its claim in the restore row, and a repair ends at its first failure. So a late
//!   write cannot happen after the next repair has begun (by construction).

mod repair;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use matrixkv_base::{
    log,
    wire::{Edit, Program, Step, Test, Ttl, When},
};
use prost::Message;

use self::repair::Repair;
use super::shared::Shared;
use crate::{
    format::{
        Cause, Error,
        call::{Call, Command},
        proto::Empty,
        rows::{self, number_value},
    },
    host::{Space, Storage},
};

/// The pause between two reads of the restore row.
const POLL: Duration = Duration::from_millis(100);
/// The time for another node to confirm that it was asked for the repair.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause after a failed repair.
const PAUSE: Duration = Duration::from_secs(1);

/// Waits until the keyspaces are repaired, if the cluster was restored. The caller must have read that the range is
/// reserved, since a node may not know of the restore before it has reached a shard.
pub(crate) async fn wait(shared: &Arc<Shared>) -> Result<(), Error> {
    let host = &*shared.host;
    let restore = host.restored();
    if restore == 0 {
        return Ok(());
    }
    let deadline = host.now() + shared.limits.deadline / 2;
    while !is_done(shared.storage.get(rows::restored()).await?.as_ref(), restore) {
        if host.now() >= deadline {
            return Err(Error::unavailable("the keyspaces are being repaired after a restore from snapshots"));
        }
        match host.leader_of(&rows::restored(), 0) {
            Some(node) if node != host.identity().1 => {
                let call = Call { command: Some(Command::Repair(Empty {})), ..Call::default() };
                // The next read shows whether it has worked.
                let _ = host.call(node, call.encode_to_vec().into(), host.patience(CALL_TIMEOUT)).await;
            }
            _ => start(shared),
        }
        host.sleep(POLL).await;
    }
    Ok(())
}

/// Starts the repair, if this node leads the shard of the restore row. If any node could, each would keep taking the
/// claim from the others.
pub(crate) fn start(shared: &Arc<Shared>) {
    let host = &shared.host;
    let leads = host.leader_of(&rows::restored(), 0) == Some(host.identity().1);
    if !leads || host.restored() == 0 {
        return;
    }
    let Some(place) = shared.repair_place() else { return };
    let shared = shared.clone();
    let task = async move {
        if let Err(why) = repair_all(&shared).await {
            log::warn!(%why, "the etcd keyspaces are not repaired yet after the restore, and serve nothing until they are");
            shared.host.sleep(PAUSE).await;
        }
        drop(place);
    };
    host.spawn("repair the etcd keyspaces", Box::pin(task));
}

fn is_done(row: Option<&Bytes>, restore: u64) -> bool {
    row.is_some_and(|row| *row == number_value(restore))
}

async fn repair_all(shared: &Shared) -> Result<(), Error> {
    let host = &*shared.host;
    let restore = host.restored();
    let mut fence = Fence { storage: &*shared.storage, row: shared.storage.get(rows::restored()).await? };
    // A higher number shows that this node has not heard of the last restore yet.
    if fence.row.as_ref().is_some_and(|row| *row >= number_value(restore)) {
        return Ok(());
    }
    fence.replace([number_value(0), number_value(host.random())].concat().into()).await?;
    for name in shared.names().await? {
        match Repair::new(shared, &fence, &name).run(restore).await {
            // The keyspace serves nothing, and must keep neither the others nor `ctl restore` waiting.
            Err(why) if why.is(Cause::Torn) => log::error!(keyspace = name, %why, "an etcd keyspace is lost"),
            outcome => outcome?,
        }
    }
    fence.replace(number_value(restore)).await
}

/// Writes on the condition that the restore row is unchanged.
struct Fence<'a> {
    storage: &'a dyn Storage,
    row: Option<Bytes>,
}

impl Fence<'_> {
    async fn replace(&mut self, row: Bytes) -> Result<(), Error> {
        self.write(vec![(rows::restored(), Edit::Put(row.clone()))]).await?;
        self.row = Some(row);
        Ok(())
    }

    async fn write(&self, writes: Vec<(Bytes, Edit)>) -> Result<(), Error> {
        if writes.is_empty() {
            return Ok(());
        }
        let program = Program {
            conditions: vec![(rows::restored(), self.row.clone().map_or(Test::When(When::Absent), Test::Value))],
            then: writes.into_iter().map(|(key, edit)| Step::Write(key, edit, Ttl::Forever)).collect(),
            otherwise: Vec::new(),
        };
        // A full disk needs a compaction, and that needs the repair.
        let ran = self.storage.transact(program, Space::Reserve).await?;
        if ran.is_then { Ok(()) } else { Err(Error::unavailable("another node has taken over the repair")) }
    }
}

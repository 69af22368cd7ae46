//! Serves keep-alives beside the rounds of the sequencer, so that no work of its own delays one or counts as an outage.
//!
//! Invariant: a keep-alive is confirmed only if the head still has the sequencer's name after its timer has restarted.
//! A successor counts from a later time, since it loads the leases after it has written its own name.

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use matrixkv_base::{planted, probe::probe, wire::ScanDetail};
use prost::Message;

use crate::{
    Status,
    call::Reply,
    host::PAGE_ROWS,
    keyspace::{Keyspace, deposed},
    leases::{Leases, seconds},
    proto::LeaseGrantRequest,
};

/// The pause between two reads of the head that look for an outage.
const PULSE: Duration = Duration::from_millis(300);

/// Reads the leases for `sequencer`, whose name must be in the head already. Each gets its full TTL, unless the
/// predecessor has handed over the time that is `remaining`.
pub(crate) async fn load(
    keyspace: &Keyspace,
    sequencer: u64,
    remaining: BTreeMap<i64, Duration>,
) -> Result<(), Status> {
    let (mut range, mut granted) = (keyspace.rows.leases(), Vec::new());
    loop {
        let page =
            keyspace.host().scan(range.clone(), ScanDetail::Values, PAGE_ROWS.get(), keyspace.limits().part_bytes);
        let (rows, next) = page.await?;
        for (_, row) in rows {
            granted.push(LeaseGrantRequest::decode(row).map_err(|_| Status::torn("the row of a lease is malformed"))?);
        }
        let Some(next) = next else { break };
        range.start = next.into();
    }
    let now = keyspace.host().now();
    let mut leases = Leases::new(sequencer, now);
    for LeaseGrantRequest { id, ttl } in granted {
        let left = remaining.get(&id).copied().unwrap_or(seconds(ttl));
        planted!(EtcdExpireAtTakeover, let left = Duration::ZERO);
        leases.start(id, ttl, now + left);
    }
    *keyspace.leases() = leases;
    keyspace.leases_changed.notify_waiters();
    Ok(())
}

/// Renews a lease. The TTL of the reply is zero if the lease is gone.
pub(crate) async fn keep_alive(keyspace: &Keyspace, id: i64) -> Result<Reply, Status> {
    loop {
        // It is made before the look at the leases, so that no change passes unnoticed.
        let changed = keyspace.leases_changed.notified();
        let (sequencer, ttl) = {
            let mut leases = keyspace.leases();
            (leases.sequencer, leases.renew(id, keyspace.host().now()))
        };
        if let Some(ttl) = ttl {
            let head = keyspace.sync().await?;
            let reply = Reply { revision: head.revision, ttl, ..Reply::default() };
            return if head.sequencer == sequencer { Ok(reply) } else { Err(deposed()) };
        }
        if !keyspace.inbox.has_sequencer() {
            return Err(Status::NO_LEADER);
        }
        probe!(Etcd, sequencer != 0, "an etcd keep-alive waits for the commit that grants or ends its lease");
        changed.await;
    }
}

/// Tells the leases again and again that a keep-alive could be confirmed. A gap between two times is an outage.
pub(crate) async fn watch_for_outages(keyspace: &Keyspace, sequencer: u64) -> Infallible {
    loop {
        keyspace.host().sleep(PULSE).await;
        if keyspace.leases().ids().len() == 0 {
            keyspace.leases().confirm(keyspace.host().now());
        } else if keyspace.sync().await.is_ok_and(|head| head.sequencer == sequencer) {
            keyspace.leases().confirm(keyspace.host().now());
            keyspace.inbox.work.notify_one();
        }
    }
}

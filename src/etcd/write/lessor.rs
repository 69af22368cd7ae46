//! Serves keep-alives beside the rounds of the sequencer, so that no work of its own delays one or counts as an outage.
//!
//! Invariant: a keep-alive is confirmed only if the head still has the sequencer's name after its timer has restarted.
//! A successor counts from a later time, since it loads the leases after it has written its own name
//! (test `no_keep_alive_is_confirmed_after_a_takeover`).

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use matrixkv_base::{planted, probe::probe, wire::ScanDetail};
use prost::Message;

use super::{
    leases::{Leases, seconds},
    life::Renewal,
    writer::Writer,
};
use crate::{
    format::{Cause, Error, call::Reply, proto::LeaseGrantRequest},
    host::PAGE_ROWS,
    mvcc::Mirror,
};

/// The pause between two reads of the head that look for an outage.
const PULSE: Duration = Duration::from_millis(300);

/// Reads the leases for a new sequencer, whose name must be in the head already. Each gets its full TTL, unless the
/// predecessor has handed over the time that is `remaining`.
pub(crate) async fn load(mirror: &Mirror, remaining: BTreeMap<i64, Duration>) -> Result<Leases, Error> {
    let (mut range, mut granted) = (mirror.rows.leases(), Vec::new());
    loop {
        let page =
            mirror.storage().scan(range.clone(), ScanDetail::Values, PAGE_ROWS.get(), mirror.limits().part_bytes);
        let (rows, next) = page.await?;
        for (_, row) in rows {
            granted.push(LeaseGrantRequest::decode(row).map_err(|_| Error::torn("the row of a lease is malformed"))?);
        }
        let Some(next) = next else { break };
        range.start = next.into();
    }
    let now = mirror.host().now();
    let mut leases = Leases::new(now);
    for LeaseGrantRequest { id, ttl } in granted {
        let left = remaining.get(&id).copied().unwrap_or(seconds(ttl));
        planted!(EtcdExpireAtTakeover, let left = Duration::ZERO);
        leases.start(id, ttl, now + left);
    }
    Ok(leases)
}

/// Renews a lease. The TTL of the reply is zero if the lease is gone.
pub(super) async fn keep_alive(writer: &Writer, id: i64) -> Result<Reply, Error> {
    loop {
        let changed = writer.changed();
        let now = writer.host().now();
        let renewal = writer.life().renew(id, now);
        match renewal {
            Renewal::NoSequencer => return Err(Cause::NoLeader.into()),
            Renewal::Undecided => {
                probe!(
                    Etcd,
                    writer.life().is_in_round(),
                    "an etcd keep-alive waits for the commit that grants or ends its lease"
                );
                changed.await;
            }
            Renewal::Decided { sequencer, ttl } => {
                let head = writer.mirror.sync().await?;
                planted!(EtcdConfirmAfterTakeover, let sequencer = head.sequencer);
                if head.sequencer != sequencer {
                    return Err(Cause::Deposed.into());
                }
                return Ok(Reply { revision: head.revision, ttl, ..Reply::default() });
            }
        }
    }
}

/// Tells the leases again and again that a keep-alive could be confirmed. A gap between two times is an outage.
pub(super) async fn watch_for_outages(writer: &Writer, sequencer: u64) -> Infallible {
    let host = writer.host();
    loop {
        host.sleep(PULSE).await;
        if writer.life().leases.ids().len() == 0 {
            writer.life().leases.confirm(host.now());
        } else if writer.mirror.sync().await.is_ok_and(|head| head.sequencer == sequencer) {
            writer.life().leases.confirm(host.now());
            writer.wake_sequencer();
        }
    }
}

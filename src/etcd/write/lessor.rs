//! Serves keep-alives beside the rounds of the sequencer, so that no work of its own delays one or counts as an outage.
//!
//! Invariant: a keep-alive is confirmed only if the head still has the sequencer's name after its timer has restarted.
//! A successor counts from a later time, since it loads the leases after it has written its own name
//! (test `no_keep_alive_is_confirmed_after_a_takeover`).

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use matrixkv_base::{
    planted,
    probe::probe,
    wire::{Edit, Program, Step, Test, Ttl},
};
use prost::Message;

use super::{
    leases::{LeaseClock, Leases},
    life::Renewal,
    writer::Writer,
};
use crate::{
    format::{
        Cause, Error,
        call::Reply,
        rows::{Head, LeaseRow, lease_value},
    },
    host::{PAGE_ROWS, Scan, Space},
    mvcc::Mirror,
};

/// The pause between two reads of the head that look for an outage.
const PULSE: Duration = Duration::from_millis(300);

/// The name and the time of the clock with which a new sequencer goes on after `head`; zeros if it keeps no checkpoints.
pub(super) fn clock_after(mirror: &Mirror, head: &Head) -> (u64, u64) {
    if !mirror.limits().has_checkpoints {
        return (0, 0);
    }
    if head.lease_clock == 0 { (mirror.host().random(), 0) } else { (head.lease_clock, head.lease_time) }
}

/// See [`crate::format::rows::Checkpoint::rollbacks`]. `None` if a route is missing.
pub(super) fn rollbacks(mirror: &Mirror, id: i64) -> Option<u64> {
    let host = mirror.host();
    let recoveries = host.recoveries(&mirror.rows.head())? + host.recoveries(&mirror.rows.lease(id))?;
    Some(host.restored().wrapping_add(recoveries))
}

/// Reads the leases for the new sequencer that `head` names. Each gets its full TTL, unless it has a checkpoint or the
/// predecessor has handed over the time that is `remaining`.
pub(super) async fn load(mirror: &Mirror, head: &Head, remaining: BTreeMap<i64, Duration>) -> Result<Leases, Error> {
    let (mut range, mut granted) = (mirror.rows.leases(), Vec::new());
    loop {
        let page = mirror.storage().scan(Scan::values(range.clone(), PAGE_ROWS.get(), mirror.limits().part_bytes));
        let (rows, next) = page.await?;
        for (_, row) in rows {
            granted.push(LeaseRow::decode(row).map_err(|_| Error::torn("the row of a lease is malformed"))?);
        }
        let Some(next) = next else { break };
        range.start = next.into();
    }
    let now = mirror.host().now();
    let clock =
        (head.lease_clock != 0).then_some(LeaseClock { name: head.lease_clock, time: head.lease_time, since: now });
    let mut leases = Leases::new(clock, now);
    for mut row in granted {
        let id = row.id;
        row.checkpoint.take_if(|stored| stored.clock != head.lease_clock);
        if row.checkpoint.is_some() {
            // No keep-alive clears a checkpoint that is taken for void, so a successor must never take it for valid.
            let rollbacks =
                rollbacks(mirror, id).ok_or_else(|| Error::unavailable("the shard of a lease is not known"))?;
            row.checkpoint.take_if(|stored| stored.rollbacks != rollbacks);
        }
        let left = remaining.get(&id).copied();
        probe!(Etcd, left.is_none() && row.checkpoint.is_some(), "an etcd lease goes on from its checkpoint");
        planted!(EtcdExpireAtTakeover, let left = Some(Duration::ZERO));
        leases.start(row, left, now);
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
            Renewal::Blocked(row) => clear_checkpoint(writer, row).await?,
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

/// A row without a checkpoint is always safe, so this write needs no round, and may come late.
async fn clear_checkpoint(writer: &Writer, row: LeaseRow) -> Result<(), Error> {
    probe!(Etcd, "an etcd keep-alive clears the checkpoint of its lease");
    let key = writer.mirror.rows.lease(row.id);
    let program = Program {
        conditions: vec![(key.clone(), Test::Value(row.encode_to_vec().into()))],
        then: vec![Step::Write(key, Edit::Put(lease_value(row.id, row.ttl)), Ttl::Forever)],
        otherwise: Vec::new(),
    };
    writer.mirror.storage().transact(program, Space::Reserve).await?;
    let now = writer.host().now();
    let mut life = writer.life();
    life.leases.forget_checkpoint(row, now);
    // Under the same lock, or a round could store the same checkpoint again, which another keep-alive takes for cleared.
    life.renew(row.id, now);
    Ok(())
}

/// Tells the leases again and again that a keep-alive could be confirmed. A gap between two times is an outage.
pub(super) async fn watch_for_outages(writer: &Writer, sequencer: u64) -> Infallible {
    let host = writer.host();
    loop {
        host.sleep(PULSE).await;
        if writer.life().leases.ids().len() == 0 {
            writer.life().leases.confirm(host.now());
        } else if could_confirm(writer, sequencer).await {
            writer.life().leases.confirm(host.now());
            writer.wake_sequencer();
        }
    }
}

/// Whether the holder of the lease that expires next could renew it now.
async fn could_confirm(writer: &Writer, sequencer: u64) -> bool {
    let mirror = &writer.mirror;
    let blocked = writer.life().leases.next_with_checkpoint();
    // Its keep-alive has to write its row, which may be in another shard than the head.
    let read_row = async {
        let Some(id) = blocked else { return true };
        mirror.storage().get(mirror.rows.lease(id)).await.is_ok()
    };
    let (head, has_row) = tokio::join!(mirror.sync(), read_row);
    has_row && head.is_ok_and(|head| head.sequencer == sequencer)
}

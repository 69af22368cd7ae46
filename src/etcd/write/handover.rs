//! Moves a sequencer to the node that leads the shard of its head.
//!
//! Each new sequencer first asks its predecessor to *resign*, which that does between two rounds: it stops confirming
//! keep-alives, and answers with the time that each lease has left. A predecessor in a long round answers that it is
//! busy, and stays for as long as it makes progress. One that is stalled, as on a hung disk, gives its round up. One that
//! does not answer is replaced by a failover.
//!
//! None of this is needed for safety. After any failure the successor takes over from the rows alone.

use std::{collections::BTreeMap, time::Duration};

use matrixkv_base::{
    buggify::{AnyEnv, buggify},
    probe::probe,
    types::Instant,
};

use super::writer::Writer;
use crate::{
    format::{
        Cause, Error,
        call::{Command, Reply},
        rows::Head,
    },
    mvcc::Mirror,
};

/// The time for a predecessor's node to answer. Each failover from a silent node takes that much longer.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// That node waits so long for the end of its sequencer's round.
pub(super) const ROUND_WAIT: Duration = Duration::from_millis(300);
/// The least time without progress after which a sequencer between near nodes is stalled.
const STALLED_AFTER: Duration = Duration::from_millis(800);
/// A stopping node tries for so long to hand a sequencer over, and beyond that only while it is in a round.
const LEAVE_WITHIN: Duration = Duration::from_secs(2);
/// The pause between two of those tries.
const LEAVE_POLL: Duration = Duration::from_millis(20);

/// Asks the sequencer of `head` to resign, and gives the remaining time of its leases. That is empty for a failover.
/// `head` was read after `began`.
pub(super) async fn depose(writer: &Writer, head: &Head, began: Instant) -> Result<BTreeMap<i64, Duration>, Error> {
    let mirror = &writer.mirror;
    let host = mirror.host();
    if head.node == host.identity().1 {
        return Ok(writer.resign(head.sequencer));
    }
    if head.node == 0 {
        return Ok(BTreeMap::new());
    }
    // A node with a hung disk still takes itself for the leader, and would take the sequencer back again and again.
    if !host.has_led_since(&mirror.rows.head(), began) {
        return Err(Cause::NoLeader.into());
    }
    buggify!(AnyEnv, Etcd, "etcd-resignation-lost", return Ok(BTreeMap::new()));
    match mirror.call(head.node, Command::Resign(head.sequencer), host.patience(ANSWER_WITHIN)).await {
        Ok(Reply { leases, millis_left, .. }) => {
            probe!(Etcd, !leases.is_empty(), "an etcd sequencer hands the timers of its leases over");
            Ok(leases.into_iter().zip(millis_left.into_iter().map(Duration::from_millis)).collect())
        }
        Err(why) if why.is(Cause::Busy) => {
            probe!(Etcd, "an etcd sequencer is too busy to resign");
            Err(why)
        }
        Err(_) => {
            probe!(Etcd, "an etcd sequencer is replaced by a failover");
            Ok(BTreeMap::new())
        }
    }
}

/// Stops the keep-alives on this node, and gives the answer to [`Command::Resign`].
pub(super) fn resign(writer: &Writer, name: u64) -> Reply {
    let remaining = writer.resign(name);
    let (leases, millis_left) = remaining.into_iter().map(|(id, left)| (id, left.as_millis() as u64 + 1)).unzip();
    Reply { leases, millis_left, ..Reply::default() }
}

/// The answer to [`Command::Resign`] that the sequencer has not given within [`ROUND_WAIT`].
pub(super) fn resign_if_stalled(writer: &Writer, name: u64) -> Result<Reply, Error> {
    let host = writer.host();
    let patience = host.patience(STALLED_AFTER);
    let now = host.now();
    let life = writer.life();
    if life.is_in_office(name) && !life.is_stalled(patience, now) {
        return Err(Cause::Busy.into());
    }
    probe!(Etcd, life.is_in_office(name), "a stalled etcd sequencer gives its round up for a successor");
    drop(life);
    Ok(resign(writer, name))
}

/// The node that should have the sequencer, if that is another one.
fn successor(mirror: &Mirror) -> Option<u64> {
    let host = mirror.host();
    host.leader_of(&mirror.rows.head(), 0).filter(|leader| *leader != host.identity().1)
}

/// Starts a sequencer on `node`, if that leads the shard of the head.
async fn invite(mirror: &Mirror, node: u64) {
    // The caller looks again whether it has worked.
    let _ = mirror.call(node, Command::Follow(0), mirror.host().patience(ANSWER_WITHIN)).await;
}

/// Hands the sequencer of a stopping node over. The node may not know yet who has got its leadership, and its answer to
/// the successor must still leave. So it stays until the head names another node.
pub(crate) async fn leave(writer: &Writer) {
    let mirror = &writer.mirror;
    let (host, began) = (mirror.host(), mirror.host().now());
    let is_alone = host.nodes().len() < 2;
    while !is_alone && (writer.life().is_in_round() || host.now().since(began) < LEAVE_WITHIN) {
        if let Some(node) = successor(mirror) {
            probe!(Etcd, "a stopping node hands an etcd sequencer over");
            invite(mirror, node).await;
        }
        if let Some(Ok(head)) = host.within(LEAVE_WITHIN, mirror.sync()).await
            && head.node != host.identity().1
        {
            return;
        }
        host.sleep(LEAVE_POLL).await;
    }
}
